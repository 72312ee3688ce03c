//! What a secondary serves, and its operation tokens.

use zeroize::Zeroizing;

use super::keys::has_shares;
use super::state::{Blob, Edit, State, changed};
use super::{Call, Replication};
use crate::logical;
use crate::logical::{Access, Fields, Secondary, bad};
use crate::physical::BoxFuture;
use crate::vault::seal::root_generation::OperationTokens;
use crate::vault::storage::Session;
use crate::vault::storage::dr::DISABLED;
use crate::vault::tokens::ROOT_TOKEN_BYTES;
use crate::vault::{Method, Request, Result, VaultError, random_text};

const FIELD: &str = "dr_operation_token";
/// Generating one more revokes the oldest.
const TOKENS_MAX: usize = 64;

/// How the pipeline authorizes a request on a secondary.
pub(crate) enum Admission {
    /// The path is public, or the token was made from key shares.
    Granted,
    /// As this request, which presents the token in the usual way.
    As(Box<Request>),
}

/// Admits a request only if its route is declared with `on_secondary`.
/// `route` is the route of `sys/` that the path names exactly, if there is one.
pub(crate) async fn admit<C>(
    session: &Session,
    route: Option<&logical::Route<C>>,
    request: &Request,
) -> Result<Admission> {
    let is_served = |route: &&logical::Route<C>| match route.secondary {
        Secondary::Disabled => false,
        Secondary::Served | Secondary::PreferringToken => request.method != Method::Help,
        Secondary::WriteOnly => request.method == Method::Update,
    };

    match route
        .filter(is_served)
        .filter(|_| request.wrap_ttl.is_none())
    {
        None => return bad(DISABLED),
        Some(route) if route.access == Access::Unauthenticated => return Ok(Admission::Granted),
        Some(_) => {}
    }
    if has_operation_token(session, request).await? {
        return Ok(Admission::Granted);
    }
    let token = operation_token(request)?;
    // Without key shares, a stored token may be the only way in.
    if !token.starts_with("b.") && !token.starts_with("hvb.") && has_shares(session).await? {
        return Err(VaultError::Forbidden(
            "permission denied: missing or invalid DR operation token",
        ));
    }
    let mut body = request.body.clone();
    if let Some(body) = &mut body {
        body.remove(FIELD);
    }
    Ok(Admission::As(Box::new(Request {
        path: request.path.clone(),
        query: request.query.clone(),
        body,
        token: Some(token),
        ..*request
    })))
}

/// Whether the request presents a token that was made from key shares.
pub(crate) async fn has_operation_token(session: &Session, request: &Request) -> Result<bool> {
    let hash = Blob::sha256(operation_token(request)?.as_bytes());
    Ok(State::read(session).await?.operation_tokens.contains(&hash))
}

/// From the body, or else from the token header.
fn operation_token(request: &Request) -> Result<Zeroizing<String>> {
    let token = Zeroizing::new(Fields::of(request.body.as_ref()).text(FIELD)?);
    match token.is_empty() {
        true => Ok(request.token.clone().unwrap_or_default()),
        false => Ok(token),
    }
}

pub(super) async fn delete_operation_token(call: Call) -> Result<()> {
    let hash = Blob::sha256(operation_token(&call.request)?.as_bytes());
    let mut edit = Edit::begin(&call.owner).await?;
    if !edit.state.operation_tokens.contains(&hash) {
        return bad("batch tokens cannot be revoked");
    }
    edit.state.operation_tokens.retain(|known| *known != hash);
    edit.save().await
}

impl OperationTokens for Replication {
    fn issue<'a>(&'a self, session: &'a Session) -> BoxFuture<'a, Result<Zeroizing<String>>> {
        Box::pin(self.new_operation_token(session))
    }
}

impl Replication {
    async fn new_operation_token(&self, session: &Session) -> Result<Zeroizing<String>> {
        let mut edit = Edit::begin(self).await?;
        if edit.session.unsealed.keyring_stored != session.unsealed.keyring_stored {
            return Err(changed());
        }
        let token = Zeroizing::new(format!("s.{}", random_text::<{ ROOT_TOKEN_BYTES - 2 }>()));
        let tokens = &mut edit.state.operation_tokens;
        tokens.insert(0, Blob::sha256(token.as_bytes()));
        tokens.truncate(TOKENS_MAX);
        edit.save().await?;
        tracing::info!("generated a DR operation token");
        Ok(token)
    }
}
