//! Renewal information (RFC 9773): when a client should replace a certificate.

use std::time::Duration;

use serde_json::json;
use x509_cert::ext::pkix::AuthorityKeyIdentifier;

use super::certificates;
use super::issuers::{Issuer, Named as _};
use super::problem::{Kind, Outcome, Problem};
use super::request::Answer;
use super::revocation::Revocation;
use super::{from_base64url, seconds_text};
use crate::crypto::x509::{Certificate, colon_hex};
use crate::logical::Context;

const ID_BYTES_MAX: usize = 256;
const POLL_MIN: Duration = Duration::from_secs(60);
const POLL_MAX: Duration = Duration::from_secs(6 * 3600);

/// The issuer's key identifier and the serial number in a certificate's id.
pub(super) fn parse_id(id: &str) -> Outcome<(Vec<u8>, String)> {
    let Some((key_id, serial)) = id.split_once('.').filter(|_| id.len() <= ID_BYTES_MAX) else {
        return Kind::Malformed.because(
            "a certificate's id is its authority key identifier, a dot and its serial number",
        );
    };
    let serial = from_base64url(serial, "the serial number")?;
    let serial = colon_hex(serial.strip_prefix(&[0]).unwrap_or(&serial));
    Ok((from_base64url(key_id, "the key identifier")?, serial))
}

pub(super) async fn read(cx: &Context) -> Outcome<Answer> {
    let (storage, (key_id, serial)) = (cx.storage(), parse_id(cx.param("id"))?);
    let stored = certificates::get(storage, &serial).await?;
    let certificate = stored
        .and_then(|der| Certificate::from_der(&der).ok())
        .filter(|it| {
            let own = it
                .extension::<AuthorityKeyIdentifier>()
                .and_then(|it| it.key_identifier);
            own.is_some_and(|own| own.as_bytes() == key_id)
        });
    let certificate = certificate
        .ok_or_else(|| Problem::not_found("this mount has not stored the certificate"))?;
    let mut issuers = Issuer::all(storage).await?;
    issuers.retain(|it| {
        it.parsed()
            .is_ok_and(|it| it.tbs.subject == certificate.tbs.issuer)
    });
    let is_revoked = Revocation::find(storage, &serial).await?.is_some()
        || (!issuers.is_empty() && issuers.iter().all(|it| it.revoked));
    let begin = certificate.tbs.validity.not_before.to_system_time();
    let twelfth = certificate
        .not_after()
        .duration_since(begin)
        .unwrap_or_default()
        / 12;
    let (start, end) = match is_revoked {
        // A window in the past means at once.
        true => (cx.now() - 2 * POLL_MAX, cx.now() - POLL_MAX),
        false => (
            begin + 8 * twelfth,
            begin + 9 * twelfth + Duration::from_secs(1),
        ),
    };
    let window = json!({"start": seconds_text(start), "end": seconds_text(end)});
    let poll = twelfth.clamp(POLL_MIN, POLL_MAX).as_secs();
    Ok(Answer::json(&json!({"suggestedWindow": window})).header("retry-after", poll.to_string()))
}
