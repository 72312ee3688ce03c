//! Finds tokens by accessor, which identifies a token without granting its access.

use std::sync::Arc;

use serde::Deserialize;
use serde_json::json;

use super::{
    ACCESSOR_PREFIX, Call, Session, Token, TokenEntry, Tokens, VaultError, Zeroized, find, lease,
    malformed, object, present_salt, salted,
};
use crate::clock;
use crate::logical::{Response, data};
use crate::vault::Result;

#[derive(Deserialize)]
pub(super) struct Accessor {
    pub(super) token_id: Zeroized,
    accessor_id: String,
}

/// A `BadRequest` in the format that Vault and OpenBao use on these paths.
pub(super) fn refused<T>(text: &str) -> Result<T> {
    Err(VaultError::BadRequest(format!(
        "1 error occurred:\n\t* {text}\n\n"
    )))
}

/// `LIST auth/token/accessors`.
pub(super) async fn list(session: &Session) -> Result<Response> {
    let mut keys = Vec::new();
    for name in session.reader.list(ACCESSOR_PREFIX).await? {
        if let Some(accessor) = read(session, &name).await? {
            keys.push(accessor.accessor_id);
        }
        tokio::task::consume_budget().await;
    }
    // Paging compares the accessors, which storage orders by their hashes.
    keys.sort_unstable();
    Ok(data(object(json!({"keys": keys}))))
}

pub(super) async fn read(session: &Session, name: &str) -> Result<Option<Accessor>> {
    let path = format!("{ACCESSOR_PREFIX}{name}");
    let Some(json) = session.value(&path).await? else {
        return Ok(None);
    };
    let accessor = serde_json::from_slice(&json);
    accessor.map(Some).map_err(|_| malformed(ACCESSOR_PREFIX))
}

impl Tokens {
    /// The entry of the valid token with this accessor.
    pub(crate) async fn entry_of_accessor(
        &self,
        session: &Session,
        accessor: &str,
    ) -> Result<Option<Arc<TokenEntry>>> {
        let salt = present_salt(session).await?;
        let Some(found) = read(session, &salted(&salt, accessor)).await? else {
            return Ok(None);
        };
        let token = self.live_token(session, found.token_id.as_str()).await?;
        Ok(token.map(|token| token.entry))
    }

    /// The token whose accessor the request names, whether or not it is still valid.
    pub(super) async fn token_of_accessor(&self, call: &Call) -> Result<Option<Token>> {
        let session = &call.session;
        let accessor = call.fields().text("accessor")?;
        if accessor.is_empty() {
            return refused("missing accessor");
        }
        let salt = present_salt(session).await?;
        match read(session, &salted(&salt, &accessor)).await? {
            Some(found) => find(session, found.token_id.as_str()).await,
            None => Ok(None),
        }
    }

    /// As [`Self::token_of_accessor`], but fails unless the token is valid.
    pub(super) async fn live_token_of_accessor(&self, call: &Call) -> Result<Token> {
        let session = &call.session;
        match self.token_of_accessor(call).await? {
            Some(token) if self.is_live(session, &token).await? => Ok(token),
            _ => refused("invalid accessor"),
        }
    }

    pub(super) async fn look_up_accessor(&self, call: &Call) -> Result<Response> {
        let session = &call.session;
        let token = self.live_token_of_accessor(call).await?;
        let lifetime = lease::lifetime(session, &token).await?;
        let mut shown = token.entry.lookup(lifetime.as_deref(), clock::now());
        shown.insert("id".to_owned(), json!(""));
        Ok(data(shown))
    }
}
