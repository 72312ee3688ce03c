//! `sys/init`.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::{Method, StatusCode};
use serde::Serialize;
use serde_json::json;

use super::errors::{self, Spelling};
use super::fields::Fields;
use super::json::JsonError;
use super::reply::{Reply, bare};
use super::request::{Arrival, BufferedCall, Call};
use super::router::{Router, to_its_end, wrong_method};
use crate::vault::{InitRequest, InitResponse};

pub(super) async fn serve(router: &Router, call: Call, arrival: &Arrival) -> Reply {
    match call.method {
        Method::GET => {
            let initialized = router.vault.initialized().await;
            bare(StatusCode::OK, &json!({ "initialized": initialized }))
        }
        Method::PUT | Method::POST => match call.buffer(arrival).await {
            Ok(call) => init(router, &call).await,
            Err(error) => errors::unread(&error),
        },
        _ => wrong_method(),
    }
}

async fn init(router: &Router, call: &BufferedCall) -> Reply {
    let fields = match call.object() {
        Ok(map) => Fields::new("InitRequest", map),
        Err(refusal) => return *refusal,
    };
    let is_auto = router.vault.auto_seal_status().await.recovery_seal;
    let request = match parse(&fields, is_auto) {
        Ok(request) => request,
        Err(error) => return errors::malformed(&error),
    };
    let vault = Arc::clone(&router.vault);
    match to_its_end(async move { vault.init(request).await }).await {
        Ok(response) => bare(StatusCode::OK, &InitBody::new(&response, is_auto)),
        Err(error) => errors::reply(&error, Spelling::Bare),
    }
}

fn parse(fields: &Fields, is_auto: bool) -> Result<InitRequest, JsonError> {
    // A negative count becomes one that is out of range; zero recovery shares are valid.
    let invalid = if is_auto { u64::MAX } else { 0 };
    let count = |name| Ok(u64::try_from(fields.integer(name)?).unwrap_or(invalid));
    let (shares, threshold, others): (_, _, &[&str]) = match is_auto {
        true => (
            "recovery_shares",
            "recovery_threshold",
            &["secret_shares", "secret_threshold"],
        ),
        false => (
            "secret_shares",
            "secret_threshold",
            &["stored_shares", "recovery_shares", "recovery_threshold"],
        ),
    };
    let mut unsupported = Vec::new();
    for &name in others {
        if fields.integer(name)? != 0 {
            unsupported.push(name.to_owned());
        }
    }
    for name in ["pgp_keys", "recovery_pgp_keys"] {
        if !fields.strings(name)?.is_empty() {
            unsupported.push(name.to_owned());
        }
    }
    if !fields.string("root_token_pgp_key")?.is_empty() {
        unsupported.push("root_token_pgp_key".to_owned());
    }
    Ok(InitRequest {
        secret_shares: count(shares)?,
        secret_threshold: count(threshold)?,
        unsupported,
    })
}

#[derive(Serialize)]
struct InitBody {
    keys: Vec<String>,
    keys_base64: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    recovery_keys: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    recovery_keys_base64: Vec<String>,
    root_token: String,
}

impl InitBody {
    fn new(response: &InitResponse, is_auto: bool) -> Self {
        let (unseal, recovery) =
            response
                .shares
                .split_at(if is_auto { 0 } else { response.shares.len() });
        let base64 = |share| STANDARD.encode(share);
        Self {
            keys: unseal.iter().map(hex::encode).collect(),
            keys_base64: unseal.iter().map(base64).collect(),
            recovery_keys: recovery.iter().map(hex::encode).collect(),
            recovery_keys_base64: recovery.iter().map(base64).collect(),
            root_token: response.root_token.to_string(),
        }
    }
}
