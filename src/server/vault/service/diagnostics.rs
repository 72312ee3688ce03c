//! What the diagnostic handlers in `http` need of the vault.

use serde_json::{Map, Value, json};

use super::ambient;
use crate::physical::timeline::{Event, EventKind};
use crate::vault::pipeline::{Exchange, RequestContext};
use crate::vault::policies::Operation;
use crate::vault::{Method, Result, Vault, VaultError, rfc3339};

/// Authorizes and audits the current request.
pub async fn authorize(
    vault: &Vault,
    token: Option<&str>,
    method: Method,
    body: &Map<String, Value>,
) -> Result<RequestContext> {
    let context = ambient::current();
    let exchange = context.exchange.clone();
    let exchange = exchange.ok_or(VaultError::UnsupportedPath)?;
    exchange.body.get_or_init(|| body.clone());
    let operation = match method {
        Method::Read => Operation::Read,
        Method::Update => Operation::Update,
        Method::Delete => Operation::Delete,
        _ => return Err(VaultError::UnsupportedOperation),
    };
    let path = exchange.path.as_str();
    match (token, method) {
        (None, _) => authorize_locally(vault, token, (operation, path)).await?,
        (_, Method::Read) => authorize_without_quorum(vault, token, (operation, path)).await?,
        _ => {
            let session = vault.storage.session().await?;
            vault.authorize(&session, token, operation, &[path]).await?;
        }
    }
    Ok(context)
}

/// Fails once the node is sealed, or the token would no longer be allowed to begin its stream.
pub async fn reauthorize(
    vault: &Vault,
    context: &RequestContext,
    token: Option<&str>,
) -> Result<()> {
    vault.pipeline.reauthorize(context, token).await
}

/// Diagnostics and sealing matter most without a quorum, so they then rely on the node's own state.
pub(super) async fn authorize_without_quorum(
    vault: &Vault,
    token: Option<&str>,
    (operation, path): (Operation, &str),
) -> Result<()> {
    if !vault.storage.is_cut_off() {
        match vault.storage.session().await {
            Err(VaultError::Physical(_) | VaultError::NoActiveNode) => {}
            session => return vault.authorize(&session?, token, operation, &[path]).await,
        }
    }
    authorize_locally(vault, token, (operation, path)).await
}

async fn authorize_locally(
    vault: &Vault,
    token: Option<&str>,
    asked: (Operation, &str),
) -> Result<()> {
    let context = ambient::current();
    (vault
        .pipeline
        .authorize_locally(&context, token, asked)
        .await)
        .map(drop)
}

/// Adds this version to `sys/version-history` whenever the node leads a cluster that lacks it.
/// Only the program calls this, so a vault in a library makes no such write.
pub fn record_version(vault: &Vault) {
    crate::vault::system::versions::start(&vault.storage, &vault.tasks);
}

/// The id that a request's response and audit records share.
pub fn request_id(exchange: &Exchange) -> &str {
    exchange.id()
}

/// The data of `sys/storage/raft/events`.
pub fn events(vault: &Vault) -> Result<Value> {
    let events = vault.storage.membership()?.timeline();
    let shown = |event: Event| {
        let kind = match event.kind {
            EventKind::Election => "election",
            EventKind::Join => "join",
            EventKind::Removal => "removal",
            EventKind::Restore => "restore",
            EventKind::Repair => "repair",
            _ => "membership",
        };
        json!({"time": rfc3339(event.time), "kind": kind, "message": event.message})
    };
    Ok(json!({"events": Vec::from_iter(events.into_iter().map(shown))}))
}
