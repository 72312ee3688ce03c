//! Google Cloud KMS, through its REST API.

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Request;
use http::header::AUTHORIZATION;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Encrypted, Error, KeyService, Parameters, decode, send, text};
use crate::discovery::auto_join::service::{Service, encoded};
use crate::discovery::credentials::google::{Identity, Source};
use crate::outbound::Environment;

const ENDPOINT: &str = "https://cloudkms.googleapis.com";
const SCOPE: &str = "https://www.googleapis.com/auth/cloudkms";

struct CloudKms {
    api: Service,
    key_path: String,
    identity: Identity,
}

/// Validates the parameters without contacting Google Cloud.
pub fn open(parameters: &Parameters) -> Result<Box<dyn KeyService>, Error> {
    let environment = Environment::of_process();
    let segment = |name| parameters.required(name).map(|value| encoded(&value));
    let endpoint = parameters.optional("endpoint");
    let given = ["credentials", "credentials_json"].map(|name| parameters.optional(name));
    let source = match given {
        [Some(_), Some(_)] => return Err("set only one of credentials and credentials_json".into()),
        [Some(path), None] if !path.contains('{') => Some(Source::File(path)),
        [one, other] => one.or(other).map(|json| Source::Json(json.into())),
    };
    Ok(Box::new(CloudKms {
        api: Service::at("Cloud KMS", endpoint.as_deref().unwrap_or(ENDPOINT))?,
        key_path: format!(
            "/v1/projects/{}/locations/{}/keyRings/{}/cryptoKeys/{}",
            segment("project")?,
            segment("region")?,
            segment("key_ring")?,
            segment("crypto_key")?
        ),
        identity: Identity::new(source, SCOPE, &environment),
    }))
}

impl CloudKms {
    async fn call(&self, method: &str, body: Value) -> Result<Value, Error> {
        let token = self.identity.token().await?.bearer();
        let request = Request::post(format!("{}:{method}", self.key_path));
        Ok(send(&self.api, request.header(AUTHORIZATION, token), body).await?)
    }
}

#[async_trait]
impl KeyService for CloudKms {
    async fn encrypt(&self, plaintext: &[u8]) -> Result<Encrypted, Error> {
        let body = json!({"plaintext": STANDARD.encode(plaintext)});
        let response = self.call("encrypt", body).await?;
        Ok(Encrypted {
            ciphertext: decode(&STANDARD, &response["ciphertext"])?,
            key_id: text(&response["name"])?.to_owned(),
        })
    }

    async fn decrypt(&self, encrypted: &Encrypted) -> Result<Zeroizing<Vec<u8>>, Error> {
        let body = json!({"ciphertext": STANDARD.encode(&encrypted.ciphertext)});
        let response = self.call("decrypt", body).await?;
        decode(&STANDARD, &response["plaintext"]).map(Zeroizing::new)
    }
}
