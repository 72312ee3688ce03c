//! Azure Key Vault: `wrapkey` and `unwrapkey` with an RSA key.

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http::Request;
use http::header::AUTHORIZATION;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Encrypted, Error, KeyService, Parameters, UNEXPECTED, decode, send, text};
use crate::discovery::auto_join::service::{Service, encoded};
use crate::discovery::credentials::azure::{Identity, Proof, Settings};
use crate::outbound::Environment;

struct KeyVault {
    api: Service,
    key: String,
    identity: Identity,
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
    Ok(Box::new(KeyVault {
        api: Service::at("Azure Key Vault", &url)?,
        key: encoded(&parameters.required("key_name")?),
        identity: identity(parameters, authority, &format!("https://{domain}"))?,
    }))
}

/// Fails rather than sign in as another identity than the stanza describes.
fn identity(parameters: &Parameters, authority: &str, resource: &str) -> Result<Identity, Error> {
    let (optional, environment) = (|name| parameters.optional(name), Environment::of_process());
    let secret = optional("client_secret").map(|secret| Proof::Secret(secret.into()));
    let certificate = optional("cert_bytes").map(|text| {
        let decoded = STANDARD
            .decode(&text)
            .ok()
            .and_then(|pem| String::from_utf8(pem).ok());
        Proof::Certificate(decoded.unwrap_or(text).into())
    });
    let certificate = certificate.or(optional("cert_path").map(Proof::CertificateFile));
    let mut settings = Settings {
        tenant: optional("tenant_id"),
        client_id: optional("client_id"),
        proof: None,
        selector: optional("resource_id").map(|id| ("msi_res_id", id)),
    };
    let method = optional("auth_method").unwrap_or_default().to_lowercase();
    settings.proof = match method.as_str() {
        "managed_identity" => return Ok(Identity::managed(settings, resource, &environment)),
        "" | "default" | "environment" => secret.or(certificate),
        "client_secret" => Some(secret.ok_or("client_secret is required")?),
        "certificate" => Some(certificate.ok_or("cert_path or cert_bytes is required")?),
        "workload_identity" => {
            Some(Proof::of_workload(&environment).ok_or("AZURE_FEDERATED_TOKEN_FILE is not set")?)
        }
        _ => return Err("auth_method is not a known method".into()),
    };
    let needs_application = settings.proof.is_some() || method == "environment";
    match Identity::new(settings, authority, resource, &environment) {
        identity if needs_application && identity.is_managed() => {
            Err("an application needs tenant_id, client_id, and a secret or certificate".into())
        }
        identity => Ok(identity),
    }
}

impl KeyVault {
    async fn call(&self, operation: &str, value: &[u8]) -> Result<Value, Error> {
        let token = self.identity.token().await?;
        let path = format!("/keys/{}/{operation}?api-version=7.4", self.key);
        let request = Request::post(path).header(AUTHORIZATION, token.bearer());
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
