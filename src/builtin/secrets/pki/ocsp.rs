//! The OCSP responder (RFC 6960). Any node serves it, from the revocations themselves.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use x509_cert::der::asn1::{GeneralizedTime, Null, OctetString};
use x509_cert::der::oid::AssociatedOid as _;
use x509_cert::der::oid::db::rfc5912;
use x509_cert::der::{Any, Decode as _, Encode as _, Tagged as _};
use x509_ocsp::{
    BasicOcspResponse, CertId, CertStatus, OcspGeneralizedTime, OcspRequest, OcspResponse,
    OcspResponseStatus, ResponderId, ResponseBytes, ResponseData, RevokedInfo, SingleResponse,
};

use super::crl::{Config, duration};
use super::invalid;
use super::issuers::{Authority, Issuer, Named as _, OCSP_SIGNING};
use super::revocation::Revocation;
use crate::crypto::x509::{self, Certificate, Signer, serial_text};
use crate::crypto::{Hash, from_base64};
use crate::logical::fairness::compute;
use crate::logical::{Context, Deferred, Output, Raw, Reply, VaultError};
use crate::stored::unix_seconds;

/// In base64.
const REQUEST_BYTES_MAX: usize = 4096;

pub(super) async fn respond(cx: Context) -> Result<Reply, VaultError> {
    let (storage, config) = (cx.storage(), Config::read(cx.storage()).await?);
    let text = if cx.param("req").is_empty() {
        cx.fields().text("req")?
    } else {
        cx.param("req").to_owned()
    };
    let der = from_base64(&text, "").ok().filter(|der| {
        text.len() <= REQUEST_BYTES_MAX && crate::crypto::x509::is_cheap_to_parse(der)
    });
    let request = der.and_then(|der| {
        OcspRequest::from_der(&der)
            .ok()?
            .tbs_request
            .request_list
            .into_iter()
            .next()
    });
    let Some(id) = request.map(|it| it.req_cert) else {
        return raw(400, &OcspResponse::malformed_request()).map(Reply::from);
    };
    let mut named = Issuer::all(storage).await?;
    named.retain(|it| it.parsed().is_ok_and(|it| is_named(&it, &id)));
    let revocation = Revocation::find(storage, &serial_text(&id.serial_number)).await?;
    let status = match revocation {
        _ if named.is_empty() => CertStatus::Unknown(Null),
        // Serial numbers are random, so the record is about this certificate.
        Some(revocation) => CertStatus::Revoked(RevokedInfo {
            revocation_time: time(revocation.revocation_time)?,
            revocation_reason: None,
        }),
        None => CertStatus::Good(Null),
    };
    if named.is_empty() {
        named.extend(Issuer::find(storage, "").await?);
    }
    for issuer in named.iter().filter(|_| !config.ocsp_disable) {
        if let Some(issuer) = Authority::of(storage, Arc::clone(issuer), OCSP_SIGNING).await? {
            let times = (cx.now(), duration(&config.ocsp_expiry));
            let signing = compute(cx.source(), move || {
                sign(&issuer, id, status, times).map(Output::Raw)
            });
            return Ok(Reply::Defer(Deferred(Box::pin(signing))));
        }
    }
    raw(401, &OcspResponse::unauthorized()).map(Reply::from)
}

fn is_named(issuer: &Certificate, id: &CertId) -> bool {
    let hash = match id.hash_algorithm.oid {
        rfc5912::ID_SHA_1 => Hash::Sha1,
        rfc5912::ID_SHA_256 => Hash::Sha256,
        rfc5912::ID_SHA_384 => Hash::Sha384,
        rfc5912::ID_SHA_512 => Hash::Sha512,
        _ => return false,
    };
    let key = issuer
        .tbs
        .subject_public_key_info
        .subject_public_key
        .raw_bytes();
    hash.digest(key) == id.issuer_key_hash.as_bytes()
        // Version 0.2.0 sorted the issuer's name in the certificates that it signed.
        && [issuer.subject.to_der(), issuer.tbs.subject.to_der()]
            .iter()
            .flatten()
            .any(|it| hash.digest(it) == id.issuer_name_hash.as_bytes())
}

fn sign(
    issuer: &Authority,
    cert_id: CertId,
    cert_status: CertStatus,
    (now, lifetime): (SystemTime, Duration),
) -> Result<Raw, VaultError> {
    let (key, now) = (issuer.key.parsed()?, unix_seconds(now));
    // Many clients cannot verify PSS in a response.
    let signer = Signer::new(&key, issuer.revocation_scheme().0, false)?;
    let mut content = x509::fields(&ResponseData {
        version: Default::default(),
        responder_id: ResponderId::ByName(Default::default()),
        produced_at: time(now)?,
        responses: vec![SingleResponse {
            cert_id,
            cert_status,
            this_update: time(now)?,
            next_update: (!lifetime.is_zero())
                .then(|| time(now + lifetime.as_secs()))
                .transpose()?,
            single_extensions: None,
        }],
        response_extensions: None,
    })?;
    let name = issuer.certificate.subject.to_der();
    content[0] = name
        .and_then(|it| Any::new(content[0].tag(), it))
        .map_err(invalid)?;
    let response = OcspResponse {
        response_status: OcspResponseStatus::Successful,
        response_bytes: Some(ResponseBytes {
            response_type: BasicOcspResponse::OID,
            response: OctetString::new(signer.sign(&content)?).map_err(invalid)?,
        }),
    };
    raw(200, &response)
}

fn time(seconds: u64) -> Result<OcspGeneralizedTime, VaultError> {
    let time = GeneralizedTime::from_unix_duration(Duration::from_secs(seconds));
    time.map(OcspGeneralizedTime).map_err(invalid)
}

fn raw(status: u16, response: &OcspResponse) -> Result<Raw, VaultError> {
    Ok(Raw {
        status,
        content_type: "application/ocsp-response",
        body: response.to_der().map_err(invalid)?,
    })
}
