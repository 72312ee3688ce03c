//! Revocation by the account that has ordered a certificate, or by the certificate's own key.

use serde::Deserialize;
use serde_json::json;

use super::certificates;
use super::problem::{Kind, Outcome, Problem};
use super::request::{Answer, Call};
use super::revocation::Revocation;
use super::{from_base64url, order};
use crate::crypto::x509::Certificate;

#[derive(Deserialize)]
pub(super) struct RevokeRequest {
    certificate: String,
    reason: Option<u64>,
}

impl RevokeRequest {
    pub(super) fn certificate(&self) -> Outcome<Certificate> {
        Ok(Certificate::from_der(&from_base64url(
            &self.certificate,
            "certificate",
        )?)?)
    }
}

pub(super) async fn revoke(call: &Call<'_>) -> Outcome<Answer> {
    let (storage, request) = (call.cx.storage(), call.payload::<RevokeRequest>()?);
    let certificate = request.certificate()?;
    let serial = certificate.serial();
    if certificates::get(storage, &serial).await?.as_ref() != Some(&certificate.der) {
        return Err(Problem::not_found("this mount has not stored the certificate").into());
    }
    let is_entitled = match call.has_own_key() {
        true => call.key.is(&certificate.public_key()?) && !certificate.is_ca(),
        false => storage
            .get(&order::ownership(&call.account().await?.id, &serial))
            .await?
            .is_some(),
    };
    if !is_entitled {
        let mut problem = Kind::Unauthorized
            .problem("sign with the account that has ordered the certificate, or with its key");
        problem.status = 403;
        Err(problem.into())
    } else if request.reason.is_some_and(|it| it != 0) {
        Kind::BadRevocationReason
            .because("the CRL has no reasons, so give none, or 0 for unspecified")
    } else if Revocation::find(storage, &serial).await?.is_some() {
        Kind::AlreadyRevoked.because("the certificate is revoked already")
    } else if certificate.not_after() < call.cx.now() {
        Kind::Malformed.because("the certificate has expired")
    } else {
        let mut shown = Revocation::record(storage, &certificate, call.cx.now())
            .await?
            .shown();
        shown.insert("state".to_owned(), "revoked".into());
        Ok(Answer::json(&json!(shown)).starting_work())
    }
}
