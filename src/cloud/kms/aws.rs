//! AWS Key Management Service.

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Request;
use http::header::CONTENT_TYPE;
use object_store::aws::AwsAuthorizer;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Encrypted, Error, KeyService, Parameters, decode, text};
use crate::discovery::Environment;
use crate::discovery::auto_join::service::Service;
use crate::discovery::credentials::aws::{self, AccessKeys, Account, is_region};

const NAME: &str = "AWS KMS";

struct AwsKms {
    account: Account,
    endpoint: Option<String>,
    key_id: String,
}

/// Validates the parameters without contacting AWS.
pub fn open(parameters: &Parameters) -> Result<Box<dyn KeyService>, Error> {
    let given = match (
        parameters.optional("access_key"),
        parameters.optional("secret_key"),
    ) {
        (Some(access_key_id), Some(secret)) => Some(AccessKeys {
            access_key_id,
            secret_access_key: secret.into(),
            session_token: parameters.optional("session_token").map(Into::into),
        }),
        (None, None) => None,
        _ => return Err("access_key and secret_key must be set together".into()),
    };
    let region = parameters.optional("region");
    if !region.as_deref().is_none_or(is_region) {
        return Err("invalid region: expected a name such as eu-west-1".into());
    }
    let endpoint = parameters.optional("endpoint");
    if let Some(endpoint) = &endpoint {
        Service::at(NAME, endpoint)?;
    }
    Ok(Box::new(AwsKms {
        account: Account::new(region, given, Environment::of_process()),
        endpoint,
        key_id: parameters.required("kms_key_id")?,
    }))
}

impl AwsKms {
    async fn call(&self, action: &str, body: Value) -> Result<Value, Error> {
        let (region, keys) = self.account.region_and_keys().await?;
        let default = aws::endpoint("kms", &region);
        let api = Service::at(NAME, self.endpoint.as_ref().unwrap_or(&default))?;
        // The signer panics on a URL that this parser refuses.
        let url = url::Url::parse(&api.url()).map_err(|_| "invalid endpoint")?;
        let body = Bytes::from(body.to_string());
        let mut signed = Request::post(url.as_str())
            .header(CONTENT_TYPE, "application/x-amz-json-1.1")
            .header("x-amz-target", format!("TrentService.{action}"))
            .body(body.clone().into())?;
        AwsAuthorizer::new(&keys, "kms", &region)
            .try_authorize(&mut signed, None)
            .map_err(|_| "failed to sign the request")?;
        let mut request = Request::post("/");
        for (name, value) in signed.headers() {
            request = request.header(name, value);
        }
        Ok(api.json(request, body).await?)
    }
}

#[async_trait]
impl KeyService for AwsKms {
    async fn encrypt(&self, plaintext: &[u8]) -> Result<Encrypted, Error> {
        let body = json!({"KeyId": self.key_id, "Plaintext": STANDARD.encode(plaintext)});
        let response = self.call("Encrypt", body).await?;
        Ok(Encrypted {
            ciphertext: decode(&STANDARD, &response["CiphertextBlob"])?,
            key_id: text(&response["KeyId"])?.to_owned(),
        })
    }

    async fn decrypt(&self, encrypted: &Encrypted) -> Result<Zeroizing<Vec<u8>>, Error> {
        // No KeyId: after an alias moves, the ciphertext still names the old key.
        let body = json!({"CiphertextBlob": STANDARD.encode(&encrypted.ciphertext)});
        let response = self.call("Decrypt", body).await?;
        decode(&STANDARD, &response["Plaintext"]).map(Zeroizing::new)
    }
}
