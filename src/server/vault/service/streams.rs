//! What the handler of event streams in `http` needs of the vault.

use std::collections::BTreeMap;

use super::ambient;
use crate::vault::policies::Operation;
pub use crate::vault::watch::{Cursor, Gone, Message, Subscription};
use crate::vault::{Result, Vault};

/// Authorizes and audits the current request, and begins its stream.
pub async fn subscribe(
    vault: &Vault,
    token: Option<&str>,
    types: &str,
    query: &BTreeMap<String, String>,
) -> Result<Result<Subscription, Gone>> {
    let session = vault.storage.first_session_here().await?;
    let session = session.for_client(&ambient::current().client);
    let path = format!("sys/events/subscribe/{types}");
    vault
        .authorize(&session, token, Operation::Read, &[&path])
        .await?;
    (vault.watch)
        .subscribe(&session, token.unwrap_or_default(), types, query)
        .await
}

/// Ends all streams for good, so that the listeners can drain.
pub fn close(vault: &Vault) {
    vault.watch.close();
}
