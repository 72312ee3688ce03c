//! `cubbyhole/…`: secrets of one token, which nobody else sees and which go with
//! it. Stored as OpenBao does, below a name that the token has for this.

use std::sync::Arc;

use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::mounts::{MountTable, StoredMount};
use super::policies::Permit;
use super::router::data;
use super::storage::{Committed, Session, malformed};
use super::tokens::Token;
use super::unseal::bad;
use super::{Method, Request, Response, Vault, VaultError, object};

/// Where wrapped replies are kept.
pub(super) const RESPONSE: &str = "response";

const OLD_WAY: &str = "Reading from 'cubbyhole/response' is deprecated. Please use \
                       sys/wrapping/unwrap to unwrap responses, as it provides additional \
                       security checks and other benefits.";

/// Before the keys of a token's cubbyhole.
pub(super) async fn prefix(session: &Session, token: &Token) -> Result<String, VaultError> {
    let mount = mount(session).await?;
    let name = token.cubbyhole(mount.entry.uuid());
    Ok(format!("{}{name}/", mount.entry.data_prefix()))
}

/// The same of one whose name is known.
pub(super) async fn prefix_of(session: &Session, name: &str) -> Result<String, VaultError> {
    let mount = mount(session).await?;
    Ok(format!("{}{name}/", mount.entry.data_prefix()))
}

async fn mount(session: &Session) -> Result<Arc<StoredMount>, VaultError> {
    let table = MountTable::read(session).await?;
    let mount = table.at("cubbyhole/").map(Arc::clone);
    mount.ok_or_else(|| malformed("core/local-mounts"))
}

impl Vault {
    /// `path` is what follows `cubbyhole/`; `None` asks for another try.
    pub(super) async fn cubbyhole(
        &self,
        (session, permit): (&Session, &Permit),
        token: &Token,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        if token.entry.is_batch() {
            return bad("cubbyhole operations are only supported by 'service' type tokens");
        }
        let prefix = prefix(session, token).await?;
        let key = format!("{prefix}{path}");
        let names_folder = path.is_empty() || path.ends_with('/');
        let mut batch = session.batch();
        match request.method {
            Method::Read if path.is_empty() => return internal("missing path"),
            Method::Read => return read(session, &key, path).await.map(Some),
            Method::List => {
                let keys = session.reader.list(&key).await?;
                if keys.is_empty() {
                    return Err(VaultError::NotFound);
                }
                return Ok(Some(data(object(json!({"keys": keys})))));
            }
            Method::Update if names_folder => {
                return bad("cannot write to a path ending in '/'");
            }
            Method::Update => {
                let Some(body) = request.body.as_ref().filter(|body| !body.is_empty()) else {
                    return internal("missing data fields");
                };
                let json = serde_json::to_vec(body).expect("JSON values always encode");
                if permit.is_for_new() {
                    batch.expect(&key, None);
                }
                batch.put(&key, &Zeroizing::new(json));
            }
            Method::Delete => batch.delete(&key),
            Method::Patch | Method::Help | Method::Recover => {
                return Err(VaultError::UnsupportedOperation);
            }
        }
        // Not after the cubbyhole was emptied: nobody would do it again.
        token.fence(&mut batch);
        match self.commit(batch).await? {
            Committed::Applied => Ok(Some(Response::default())),
            Committed::Conflict => Ok(None),
        }
    }
}

async fn read(session: &Session, key: &str, path: &str) -> Result<Response, VaultError> {
    let json = session.value(key).await?.ok_or(VaultError::NotFound)?;
    let fields: Map<String, Value> =
        serde_json::from_slice(&json).map_err(|_| malformed("cubbyhole/"))?;
    let warnings = (path == RESPONSE).then(|| OLD_WAY.to_owned());
    Ok(Response {
        warnings: warnings.into_iter().collect(),
        ..data(fields)
    })
}

// The status real servers have for it.
fn internal<T>(text: &str) -> Result<T, VaultError> {
    Err(VaultError::Internal(text.to_owned()))
}
