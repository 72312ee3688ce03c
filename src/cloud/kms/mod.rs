//! Clients of the key services behind auto-unseal.
//!
//! Errors never quote a parameter's value or a response body: they appear in
//! the unauthenticated `sys/seal-status`.

pub mod aws;
pub mod azure;
pub mod gcp;
pub mod transit;

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine;
use http::header::CONTENT_TYPE;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::discovery::FindError;
use crate::discovery::auto_join::service::Service;

/// Why a key service could not be configured or called.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Encrypts short secrets under a key that it does not reveal.
#[async_trait]
pub trait KeyService: Send + Sync {
    /// Encrypts under the current key version.
    async fn encrypt(&self, plaintext: &[u8]) -> Result<Encrypted, Error>;

    /// Decrypts under any key version that the service still has.
    async fn decrypt(&self, encrypted: &Encrypted) -> Result<Zeroizing<Vec<u8>>, Error>;

    /// Renews the credentials and returns their lifetime, or `None` if they need no renewal.
    async fn renew(&self) -> Result<Option<Duration>, Error> {
        Ok(None)
    }
}

/// A key service's ciphertext.
pub struct Encrypted {
    pub ciphertext: Vec<u8>,
    /// Changes when the key is rotated.
    pub key_id: String,
}

/// The non-empty parameters of a `seal` stanza.
#[derive(Default)]
pub struct Parameters(pub BTreeMap<&'static str, Zeroizing<String>>);

impl Parameters {
    pub fn optional(&self, name: &str) -> Option<String> {
        self.0.get(name).map(|value| value.to_string())
    }

    pub fn required(&self, name: &str) -> Result<String, Error> {
        self.optional(name)
            .ok_or_else(|| format!("{name} is required").into())
    }
}

async fn send(
    api: &Service,
    request: http::request::Builder,
    body: Value,
) -> Result<Value, FindError> {
    let request = request.header(CONTENT_TYPE, "application/json");
    api.json(request, body.to_string().into()).await
}

const UNEXPECTED: &str = "unexpected response from the key service";

fn text(field: &Value) -> Result<&str, Error> {
    Ok(field.as_str().ok_or(UNEXPECTED)?)
}

fn decode(engine: &impl Engine, field: &Value) -> Result<Vec<u8>, Error> {
    Ok(engine.decode(text(field)?).map_err(|_| UNEXPECTED)?)
}
