//! Access tokens of Google Cloud: for the service account whose key a file
//! holds, or for the one that the instance has, from its metadata.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeyPair;
use aws_lc_rs::signature::RSA_PKCS1_SHA256;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::Request;
use http::header::{CONTENT_TYPE, HeaderValue};
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::{Value, json};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use super::super::service::{Service, bearer, form};
use super::super::{Environment, FindError};
use crate::outbound::read_bounded;

/// Who asks.
pub(crate) enum Credentials {
    /// A service account, with its key in this file.
    File(PathBuf),
    OfTheInstance,
}

/// The metadata service of an instance.
pub(crate) struct Metadata {
    url: String,
}

/// Reading is all that is asked for.
pub(super) const SCOPE: &str = "https://www.googleapis.com/auth/compute.readonly";

impl Credentials {
    pub fn new(file: Option<String>, environment: &Environment) -> Self {
        let file = file.or_else(|| environment.get("GOOGLE_APPLICATION_CREDENTIALS"));
        file.map_or(Self::OfTheInstance, |file| Self::File(file.into()))
    }

    /// A token as the `Authorization` header has it.
    pub async fn token(&self, metadata: &Metadata, scope: &str) -> Result<HeaderValue, FindError> {
        let answer = match self {
            Self::File(path) => of_file(path, scope).await?,
            Self::OfTheInstance => {
                let service = metadata.service()?;
                let path = "/computeMetadata/v1/instance/service-accounts/default/token";
                service.json(metadata.get(path), Bytes::new()).await?
            }
        };
        bearer(&answer)
    }
}

impl Metadata {
    pub fn new(environment: &Environment) -> Self {
        let host = environment.first(&["GCE_METADATA_HOST"], "metadata.google.internal");
        Self {
            url: format!("http://{host}"),
        }
    }

    pub async fn project(&self) -> Result<String, FindError> {
        let request = self.get("/computeMetadata/v1/project/project-id");
        self.service()?.line(request).await
    }

    fn service(&self) -> Result<Service, FindError> {
        Service::at("the Compute Engine metadata service", &self.url)
    }

    fn get(&self, path: &str) -> http::request::Builder {
        Request::get(path).header("metadata-flavor", "Google")
    }
}

/// What is used of a service account's file.
#[derive(Deserialize, ZeroizeOnDrop)]
struct Account {
    client_email: String,
    private_key: String,
    token_uri: String,
}

/// A token for a signed statement of who asks (RFC 7523).
async fn of_file(path: &Path, scope: &str) -> Result<Value, FindError> {
    let unusable = |reason: &str| FindError::Unprepared(format!("{}: {reason}", path.display()));
    let text = read_bounded(path).map(Zeroizing::new);
    let text = text.map_err(|error| unusable(&error.to_string()))?;
    // The parser's word might quote the key.
    let account: Account =
        serde_json::from_str(&text).map_err(|_| unusable("not a JSON service account key"))?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = now.unwrap_or_default().as_secs();
    let assertion = account.assertion(now, scope);
    let assertion = assertion.ok_or_else(|| unusable("invalid private_key"))?;
    let (service, path) = Service::of("the Google Cloud token endpoint", &account.token_uri)?;
    let grant = "urn:ietf:params:oauth:grant-type:jwt-bearer";
    let body = form(&[("grant_type", grant), ("assertion", &assertion)]);
    let request = Request::post(path).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    service.json(request, Bytes::from(body)).await
}

impl Account {
    /// Signed by its key: it asks for a token now.
    fn assertion(&self, now: u64, scope: &str) -> Option<String> {
        let header = json!({"alg": "RS256", "typ": "JWT"});
        let claims = json!({
            "iss": self.client_email, "scope": scope, "aud": self.token_uri,
            "iat": now, "exp": now + 600,
        });
        let part = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let text = format!("{}.{}", part(&header), part(&claims));
        let key = PrivatePkcs8KeyDer::from_pem_slice(self.private_key.as_bytes()).ok()?;
        let key = KeyPair::from_pkcs8(key.secret_pkcs8_der()).ok()?;
        let mut signature = vec![0; key.public_modulus_len()];
        let random = SystemRandom::new();
        key.sign(&RSA_PKCS1_SHA256, &random, text.as_bytes(), &mut signature)
            .ok()?;
        Some(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}
