//! The transit secrets engine of another Vault-compatible server.

use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderMap, HeaderValue, Request};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Encrypted, Error, KeyService, Parameters, UNEXPECTED, decode, send, text};
use crate::discovery::FindError;
use crate::discovery::auto_join::service::{Service, encoded};
use crate::outbound::{ClientError, Pem, Trust};

/// The parameter that holds `*_TLS_SERVER_NAME`. No stanza can set it.
pub const AMBIENT_SERVER_NAME: &str = "ambient server name";
const FILES: [&str; 4] = [
    "tls_ca_cert",
    "tls_ca_path",
    "tls_client_cert",
    "tls_client_key",
];

struct Transit {
    address: String,
    server_name: Option<String>,
    ambient_server_name: Option<String>,
    /// The paths that [`FILES`] hold.
    files: [String; 4],
    headers: HeaderMap,
    mount: String,
    key: String,
    key_id_prefix: String,
    renews: bool,
}

/// Validates the parameters without contacting the server.
pub fn open(parameters: &Parameters) -> Result<Box<dyn KeyService>, Error> {
    let optional = |name| parameters.optional(name).unwrap_or_default();
    let mut headers = HeaderMap::new();
    for (name, header) in [
        ("token", "x-vault-token"),
        ("namespace", "x-vault-namespace"),
    ] {
        if let Some(value) = parameters.optional(name) {
            let value = HeaderValue::from_bytes(value.as_bytes());
            let mut value = value.map_err(|_| format!("invalid {name}"))?;
            value.set_sensitive(true);
            headers.insert(header, value);
        }
    }
    let mount = parameters.required("mount_path")?;
    let mount: Vec<_> = mount.trim_matches('/').split('/').map(encoded).collect();
    let transit = Transit {
        address: parameters.required("address")?,
        server_name: Some(optional("tls_server_name")).filter(|name| !name.is_empty()),
        ambient_server_name: parameters.optional(AMBIENT_SERVER_NAME),
        files: FILES.map(optional),
        renews: headers.contains_key("x-vault-token") && optional("disable_renewal") != "true",
        headers,
        mount: mount.join("/"),
        key: encoded(&parameters.required("key_name")?),
        key_id_prefix: optional("key_id_prefix"),
    };
    transit.api()?;
    Ok(Box::new(transit))
}

impl Transit {
    /// Reads the certificate files each time, so that renewed ones take effect.
    fn api(&self) -> Result<Service, FindError> {
        let socket = self.address.strip_prefix("unix://");
        let url = socket.map_or(&*self.address, |_| "http://localhost");
        let mut api = Service::at("the transit server", url)?;
        api.remote.socket = socket.map(str::to_owned);
        let read = |file: usize| {
            let path = &self.files[file];
            let pem = (!path.is_empty()).then(|| match FILES[file] {
                name @ "tls_ca_path" => Pem::read_directory(name, path),
                name => Pem::read(name, path),
            });
            (pem.transpose())
                .map_err(|error| FindError::Unprepared(format!("read {path}: {error}")))
        };
        let authorities = read(0)
            .transpose()
            .or_else(|| read(1).transpose())
            .transpose()?;
        let (certificates, key) = (read(2)?, read(3)?);
        if certificates.is_some() != key.is_some() {
            let reason = "tls_client_cert and tls_client_key must be set together";
            return Err(FindError::Unprepared(reason.to_owned()));
        }
        api.remote.tls.server_name.clone_from(&self.server_name);
        api.remote.tls.trust = authorities.map_or(Trust::System, Trust::Authorities);
        api.remote.tls.identity = certificates.zip(key);
        Ok(api)
    }

    async fn put(&self, path: &str, body: Value) -> Result<Value, FindError> {
        let request = || {
            let request = Request::put(format!("/v1/{path}")).header("x-vault-request", "true");
            let headers = self.headers.iter();
            headers.fold(request, |request, (name, value)| {
                request.header(name, value)
            })
        };
        let mut api = self.api()?;
        match send(&api, request(), body.clone()).await {
            // The variable may be meant for the CLI on this host, so it is the second choice.
            Err(
                error @ FindError::Unreachable {
                    source: ClientError::Tls { .. },
                    ..
                },
            ) if self.server_name.is_none() && self.ambient_server_name.is_some() => {
                api.remote
                    .tls
                    .server_name
                    .clone_from(&self.ambient_server_name);
                match send(&api, request(), body).await {
                    Err(FindError::Unreachable { .. }) => Err(error),
                    result => result,
                }
            }
            result => result,
        }
    }
}

#[async_trait]
impl KeyService for Transit {
    async fn encrypt(&self, plaintext: &[u8]) -> Result<Encrypted, Error> {
        let path = format!("{}/encrypt/{}", self.mount, self.key);
        let body = json!({"plaintext": STANDARD.encode(plaintext)});
        let response = self.put(&path, body).await?;
        let ciphertext = text(&response["data"]["ciphertext"])?;
        let version = ciphertext.split(':').nth(1).ok_or(UNEXPECTED)?;
        Ok(Encrypted {
            ciphertext: ciphertext.into(),
            key_id: format!("{}{version}", self.key_id_prefix),
        })
    }

    async fn decrypt(&self, encrypted: &Encrypted) -> Result<Zeroizing<Vec<u8>>, Error> {
        let path = format!("{}/decrypt/{}", self.mount, self.key);
        let body = json!({"ciphertext": String::from_utf8_lossy(&encrypted.ciphertext)});
        let response = self.put(&path, body).await?;
        decode(&STANDARD, &response["data"]["plaintext"]).map(Zeroizing::new)
    }

    async fn renew(&self) -> Result<Option<Duration>, Error> {
        if !self.renews {
            return Ok(None);
        }
        let seconds = match self.put("auth/token/renew-self", json!({})).await {
            // The token is not renewable, may not renew itself, or is invalid.
            Err(FindError::Refused {
                status: 400 | 403, ..
            }) => None,
            response => response?["auth"]["lease_duration"].as_u64(),
        };
        Ok(seconds
            .filter(|&seconds| seconds != 0)
            .map(Duration::from_secs))
    }
}
