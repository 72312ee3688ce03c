//! One credential chain for each cloud, shared by seals, automated snapshots and discovery.
//!
//! Errors never quote a value: clients without a token can read them in `sys/seal-status`
//! and in the response to a join.

pub(crate) mod aws;
pub(crate) mod azure;
pub(crate) mod google;

use std::time::{Duration, SystemTime};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeyPair;
use aws_lc_rs::signature::RSA_PKCS1_SHA256;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Request;
use http::header::{CONTENT_TYPE, HeaderValue};
use rustls_pki_types::PrivateKeyDer;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::FindError;
use super::auto_join::service::{Service, form};

/// The longest that a replaced credentials file or a revoked token stays in use.
const REUSE_MAX: Duration = Duration::from_secs(300);

/// An OAuth 2 access token.
#[derive(Clone)]
pub(crate) struct Token(Zeroizing<String>);

impl Token {
    /// The token in an endpoint's response, and how long it may be reused.
    fn of(response: &Value) -> Result<(Self, Duration), FindError> {
        let is_printable = |token: &&str| token.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        let token = response["access_token"].as_str().filter(is_printable);
        let token = token.ok_or(FindError::Unexpected("the token endpoint"))?;
        let seconds = |name: &str| {
            let field = &response[name];
            field.as_u64().or_else(|| field.as_str()?.parse().ok())
        };
        let left = seconds("expires_in").or_else(|| seconds("expires_on")?.checked_sub(now()));
        let reuse = Duration::from_secs(left.unwrap_or(0) / 2);
        Ok((Self(token.to_owned().into()), reuse))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The value of an `Authorization` header.
    pub(crate) fn bearer(&self) -> HeaderValue {
        let text = Zeroizing::new(format!("Bearer {}", *self.0));
        let mut value = HeaderValue::from_str(&text).expect("a token is printable");
        value.set_sensitive(true);
        value
    }
}

/// Keeps the result of a sign-in for the time that it gives, up to [`REUSE_MAX`].
struct Cached<T>(Mutex<Option<(T, Instant)>>);

impl<T: Clone> Cached<T> {
    fn new() -> Self {
        Self(Mutex::new(None))
    }

    async fn get(
        &self,
        fetch: impl Future<Output = Result<(T, Duration), FindError>>,
    ) -> Result<T, FindError> {
        let mut held = self.0.lock().await;
        let now = Instant::now();
        if let Some((value, _)) = held.as_ref().filter(|(_, until)| now < *until) {
            return Ok(value.clone());
        }
        let (value, reuse) = fetch.await?;
        *held = Some((value.clone(), now + reuse.min(REUSE_MAX)));
        Ok(value)
    }
}

/// Posts a form to a token endpoint.
async fn post_form(
    what: &'static str,
    url: &str,
    fields: &[(&str, &str)],
) -> Result<Value, FindError> {
    let (service, path) = Service::of(what, url)?;
    let request = Request::post(path).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    service.json(request, form(fields).into()).await
}

/// A JWT signed with the RSA key in `pem`.
fn sign(mut header: Value, claims: &Value, pem: &str) -> Result<Zeroizing<String>, String> {
    const NOT_RSA: &str = "the private key is not a usable RSA key";
    let key = match holdfast_tls::pem::private_key(pem)? {
        PrivateKeyDer::Pkcs1(key) => KeyPair::from_der(key.secret_pkcs1_der()),
        key => KeyPair::from_pkcs8(key.secret_der()),
    };
    let key = key.map_err(|_| NOT_RSA)?;
    (header["alg"], header["typ"]) = ("RS256".into(), "JWT".into());
    let part = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
    let text = format!("{}.{}", part(&header), part(claims));
    let mut signature = vec![0; key.public_modulus_len()];
    key.sign(
        &RSA_PKCS1_SHA256,
        &SystemRandom::new(),
        text.as_bytes(),
        &mut signature,
    )
    .map_err(|_| NOT_RSA)?;
    Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)).into())
}

/// `name` is the setting or variable that holds the path.
fn read(name: &str, path: &str) -> Result<Zeroizing<String>, FindError> {
    holdfast_formats::text::read(path)
        .map_err(|error| FindError::Unprepared(format!("read {name}: {error}")))
}

/// Unix time in seconds.
fn now() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}
