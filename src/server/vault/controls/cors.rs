//! `sys/config/cors`: the origins from which browsers may call the API.

use hyper::header::HeaderName;
use serde::Deserialize;
use serde_json::json;

use super::{Call, Controls, Route, change, put};
use crate::logical::{Access, Schema, bad, data, object};
use crate::vault::{Response, Result, VaultError};

pub(super) const CONFIG: &str = "sys/config/cors";
const STANDARD_HEADERS: [&str; 10] = [
    "Content-Type",
    "Authorization",
    "X-Vault-Token",
    "X-Vault-MFA",
    "X-Vault-No-Request-Forwarding",
    "X-Vault-Wrap-Format",
    "X-Vault-Wrap-TTL",
    "X-Requested-With",
    "X-Vault-AWS-IAM-Server-ID",
    "X-Vault-Policy-Override",
];

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub struct Cors {
    enabled: Option<u32>,
    pub allowed_origins: Vec<String>,
    pub allowed_headers: Vec<String>,
    pub allow_credentials: bool,
}

impl Controls {
    /// The settings, if CORS is enabled and this node is unsealed. Needs no quorum.
    pub(crate) async fn cors(&self) -> Result<Option<Cors>> {
        let loaded = match self.storage.local_session().await {
            Ok(session) => self.of(&session).await?,
            Err(VaultError::Sealed) => return Ok(None),
            // A browser must be able to read health while the database is down.
            Err(error) => self.last().ok_or(error)?,
        };
        let cors = &loaded.cors;
        Ok((cors.enabled == Some(1)).then(|| cors.clone()))
    }
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new("config/cors")
            .access(Access::Sudo)
            .read("cors-read-configuration", "Read the CORS settings.")
            .returns(SETTINGS)
            .run(show)
            .write("cors-configure", "Enable CORS.")
            .takes(REQUEST)
            .run(enable)
            .delete("cors-delete-configuration", "Disable CORS.")
            .run(disable),
    ]
}

async fn show(call: Call) -> Result<Response> {
    let cors = &call.controls().await?.cors;
    Ok(data(object(match cors.enabled {
        Some(1) => json!({
            "enabled": true,
            "allowed_origins": cors.allowed_origins,
            "allowed_headers": cors.allowed_headers,
            "allow_credentials": cors.allow_credentials,
        }),
        _ => json!({"enabled": false}),
    })))
}

async fn enable(call: Call) -> Result<Option<Response>> {
    let fields = call.fields();
    let origins = fields.comma_texts("allowed_origins")?.unwrap_or_default();
    if origins.is_empty() || 1 < origins.len() && origins.iter().any(|origin| origin == "*") {
        return bad("allowed_origins must be a list of origins, or \"*\" alone");
    }
    let mut headers = STANDARD_HEADERS.map(str::to_owned).to_vec();
    headers.extend(fields.comma_texts("allowed_headers")?.unwrap_or_default());
    if let Some(name) = headers
        .iter()
        .find(|name| name.parse::<HeaderName>().is_err())
    {
        return bad(format!("invalid header name {name:?}"));
    }
    let stored = json!({
        "enabled": 1,
        "allowed_origins": origins,
        "allowed_headers": headers,
        "allow_credentials": fields.boolean("allow_credentials")? == Some(true),
    });
    change(&call, |batch| put(batch, CONFIG, &stored)).await
}

async fn disable(call: Call) -> Result<Option<Response>> {
    change(&call, |batch| batch.delete(CONFIG)).await
}

const REQUEST: Schema = Schema::new(
    "CorsRequest",
    "allowed_origins    [string]!  Origins, or * alone.
     allowed_headers    [string]   Allowed in addition to the standard headers.
     allow_credentials  boolean    Let browsers send cookies and client certificates.
     enable             boolean    A write always enables CORS, and a delete disables it.",
);
const SETTINGS: Schema = Schema::new(
    "Cors",
    "enabled            boolean!
     allowed_origins    [string]
     allowed_headers    [string]
     allow_credentials  boolean",
);
