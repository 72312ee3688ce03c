//! `sys/storage/raft/join` and `join/status`: the only raft paths that are
//! answered without the envelope, by the node that is asked. The others are
//! logical paths of the vault.

use std::sync::Arc;

use holdfast_server::vault::{self, JoinBody, VaultError};
use hyper::{Method, StatusCode};
use serde_json::json;
use zeroize::Zeroizing;

use super::body::empty;
use super::errors as refusals;
use super::errors::Spelling;
use super::fields::Fields;
use super::json::JsonError;
use super::reply::{Reply, bare, errors};
use super::request::{Arrival, Call, token};
use super::router::{Router, to_its_end, wrong_method};
use super::urlencoded;

pub(super) async fn join(router: &Router, call: Call, arrival: &Arrival) -> Reply {
    if !matches!(call.method, Method::PUT | Method::POST) {
        return wrong_method();
    }
    let call = match call.buffer(arrival).await {
        Ok(call) => call,
        Err(error) => return refusals::unread(&error),
    };
    let fields = match call.object() {
        Ok(map) => Fields::new("JoinRequest", map),
        Err(refusal) => return *refusal,
    };
    let body = match parse(&fields) {
        Ok(body) => body,
        Err(error) => return refusals::malformed(&error),
    };
    let vault = Arc::clone(&router.vault);
    match to_its_end(async move { vault.join(body).await }).await {
        Ok(joined) => bare(StatusCode::OK, &json!({ "joined": joined })),
        Err(error) => refusals::reply(&error, Spelling::Bare),
    }
}

/// A real server answers 200 with nothing in it. `?force=true` takes a token, or
/// one key share per request.
pub(super) async fn bootstrap(router: &Router, call: Call, arrival: &Arrival) -> Reply {
    if !matches!(call.method, Method::PUT | Method::POST) {
        return errors(StatusCode::BAD_REQUEST, &[]);
    }
    let query = urlencoded::query(call.uri.query().unwrap_or_default());
    let force = query.get("force").is_some_and(|value| value == "true");
    let call = match call.buffer(arrival).await {
        Ok(call) => call,
        Err(error) => return refusals::unread(&error),
    };
    let body = force.then(|| call.object().ok()).flatten();
    match Fields::new("BootstrapRequest", body.flatten()).string("key") {
        Ok(key) if key.is_empty() => {}
        Ok(key) => return bootstrap_with_share(router, Zeroizing::new(key)).await,
        Err(error) => return refusals::malformed(&error),
    }
    let (vault, token) = (Arc::clone(&router.vault), token(&call.headers));
    match to_its_end(async move { vault.raft_bootstrap(token, force).await }).await {
        Ok(()) => Reply::new(empty()),
        Err(error) => refusals::reply(&error, Spelling::Bare),
    }
}

async fn bootstrap_with_share(router: &Router, key: Zeroizing<String>) -> Reply {
    let service = Arc::clone(&router.vault);
    let given = to_its_end(async move {
        let vault = service.as_vault().ok_or(VaultError::UnsupportedOperation)?;
        vault::bootstrap_with_share(vault, &key).await
    });
    match given.await {
        Ok((progress, required)) if progress < required => {
            let body = json!({"progress": progress, "required": required});
            bare(StatusCode::ACCEPTED, &body)
        }
        Ok(_) => Reply::new(empty()),
        Err(error) => refusals::reply(&error, Spelling::Bare),
    }
}

pub(super) async fn join_status(router: &Router, call: Call) -> Reply {
    if call.method != Method::GET {
        return wrong_method();
    }
    bare(StatusCode::OK, &router.vault.join_status().await)
}

fn parse(fields: &Fields) -> Result<JoinBody, JsonError> {
    let port = fields.unsigned("auto_join_port")?;
    let auto_join_port = u16::try_from(port).map_err(|_| {
        JsonError(format!(
            "invalid auto_join_port {port}: expected 0 to 65535"
        ))
    })?;
    Ok(JoinBody {
        auto_join_scheme: fields.string("auto_join_scheme")?,
        auto_join_port,
        leader_api_addr: fields.string("leader_api_addr")?,
        leader_ca_cert: fields.string("leader_ca_cert")?,
        leader_client_cert: fields.string("leader_client_cert")?,
        leader_client_key: Zeroizing::new(fields.string("leader_client_key")?),
        leader_tls_servername: fields.string("leader_tls_servername")?,
        retry: fields.boolean("retry")?,
        non_voter: fields.boolean("non_voter")?,
        auto_join: fields.string("auto_join")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::json::decode_object;

    #[test]
    fn port_that_is_none_is_refused() {
        let parsed = |port: &str| {
            let body = format!("{{\"auto_join_port\": {port}}}");
            let map = decode_object(body.as_bytes()).expect("valid");
            parse(&Fields::new("JoinRequest", map)).map(|body| body.auto_join_port)
        };
        assert_eq!(parsed("8200").ok(), Some(8200));
        let refused = parsed("70000").expect_err("too large");
        assert_eq!(
            refused.0,
            "invalid auto_join_port 70000: expected 0 to 65535"
        );
        assert!(parsed("-1").is_err());
    }
}
