//! Azure Key Vault: `wrapkey` and `unwrapkey` with an RSA key.

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Request;
use http::header::AUTHORIZATION;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Encrypted, Error, KeyService, Parameters, UNEXPECTED, decode, send, text};
use crate::discovery::auto_join::azure::{Client, managed_identity, metadata_url};
use crate::discovery::auto_join::service::{Service, bearer, encoded};
use crate::outbound::Environment;

struct KeyVault {
    api: Service,
    key: String,
    resource: String,
    client: Option<Client>,
    client_id: Option<String>,
    metadata_url: String,
}

/// Validates the parameters without contacting Azure.
pub fn open(parameters: &Parameters) -> Result<Box<dyn KeyService>, Error> {
    let optional = |name| parameters.optional(name);
    let cloud = optional("environment").unwrap_or_default().to_lowercase();
    let (domain, authority) = match cloud.as_str() {
        "" | "azurecloud" | "azurepubliccloud" => {
            ("vault.azure.net", "https://login.microsoftonline.com")
        }
        "azureusgovernment" | "azureusgovernmentcloud" => (
            "vault.usgovcloudapi.net",
            "https://login.microsoftonline.us",
        ),
        "azurechinacloud" => ("vault.azure.cn", "https://login.chinacloudapi.cn"),
        _ => return Err("environment is not a known Azure cloud".into()),
    };
    let domain = optional("resource").unwrap_or_else(|| domain.to_owned());
    let name = encoded(&parameters.required("vault_name")?);
    let url = optional("endpoint").unwrap_or_else(|| format!("https://{name}.{domain}"));
    let environment = Environment::of_process();
    let [tenant, id, secret] = ["tenant_id", "client_id", "client_secret"].map(optional);
    if secret.is_some() && (tenant.is_none() || id.is_none()) {
        return Err("client_secret requires tenant_id and client_id".into());
    }
    Ok(Box::new(KeyVault {
        api: Service::at("Azure Key Vault", &url)?,
        key: encoded(&parameters.required("key_name")?),
        resource: format!("https://{domain}"),
        client: Client::new(tenant, id.clone(), secret, authority, &environment),
        client_id: id,
        metadata_url: metadata_url(&environment),
    }))
}

impl KeyVault {
    async fn call(&self, operation: &str, value: &[u8]) -> Result<Value, Error> {
        let client_id = self.client_id.as_deref();
        let token = match &self.client {
            Some(client) => client.token(&self.resource).await?,
            None => managed_identity(&self.metadata_url, &self.resource, client_id).await?,
        };
        let path = format!("/keys/{}/{operation}?api-version=7.4", self.key);
        let request = Request::post(path).header(AUTHORIZATION, bearer(&token)?);
        let body = json!({"alg": "RSA-OAEP-256", "value": URL_SAFE_NO_PAD.encode(value)});
        Ok(send(&self.api, request, body).await?)
    }
}

#[async_trait]
impl KeyService for KeyVault {
    async fn encrypt(&self, plaintext: &[u8]) -> Result<Encrypted, Error> {
        let response = self.call("wrapkey", plaintext).await?;
        let (_, version) = text(&response["kid"])?.rsplit_once('/').ok_or(UNEXPECTED)?;
        Ok(Encrypted {
            ciphertext: decode(&URL_SAFE_NO_PAD, &response["value"])?,
            key_id: version.to_owned(),
        })
    }

    async fn decrypt(&self, encrypted: &Encrypted) -> Result<Zeroizing<Vec<u8>>, Error> {
        let Encrypted { ciphertext, key_id } = encrypted;
        // The version may come from an uploaded snapshot, and becomes a path segment.
        if key_id.is_empty() || !key_id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err("the data names an invalid key version".into());
        }
        // Older Vault releases stored the wrapped key in base64.
        let decoded = URL_SAFE_NO_PAD.decode(ciphertext);
        let wrapped = decoded.as_ref().unwrap_or(ciphertext);
        let response = self.call(&format!("{key_id}/unwrapkey"), wrapped).await?;
        decode(&URL_SAFE_NO_PAD, &response["value"]).map(Zeroizing::new)
    }
}
