//! `cubbyhole/…`: a token's private secrets, which are deleted with it. The layout is OpenBao's.

use std::sync::Arc;

use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::Token;
use crate::logical;
use crate::logical::{Context, Schema, bad, data, keys};
use crate::vault::mounts::{MountTable, StoredMount};
use crate::vault::storage::{Session, malformed};
use crate::vault::{Response, Result, VaultError, internal};

/// The key of a wrapped response.
pub(crate) const RESPONSE: &str = "response";

const OLD_WAY: &str = "Reading from 'cubbyhole/response' is deprecated. Please use \
                       sys/wrapping/unwrap to unwrap responses, as it provides additional \
                       security checks and other benefits.";

/// The storage prefix of a token's cubbyhole.
pub(crate) async fn prefix(session: &Session, token: &Token) -> Result<String> {
    let mount = mount(session).await?;
    let name = token.cubbyhole(mount.entry.uuid());
    Ok(format!("{}{name}/", mount.entry.data_prefix()))
}

/// As [`prefix`], for the cubbyhole with this name.
pub(crate) async fn prefix_of(session: &Session, name: &str) -> Result<String> {
    let mount = mount(session).await?;
    Ok(format!("{}{name}/", mount.entry.data_prefix()))
}

async fn mount(session: &Session) -> Result<Arc<StoredMount>> {
    let table = MountTable::read(session).await?;
    let mount = table.at("cubbyhole/").map(Arc::clone);
    mount.ok_or_else(|| malformed("core/local-mounts"))
}

pub(crate) fn routes() -> Vec<logical::Route<Context>> {
    let route = logical::Route::new("{*path}")
        .stored_at(|params| params.get("path").to_owned())
        .read("cubbyhole-read", "Read a secret of the token.")
        .returns(Schema::OBJECT)
        .run(read)
        .list("", "List the keys in a folder.")
        .run(async |cx| keys(cx.storage().list(cx.param("path")).await?))
        .write("cubbyhole-write", "Create or replace a secret.")
        .takes(Schema::OBJECT)
        .may_return(Schema::NO_DATA)
        .run(write)
        .delete("cubbyhole-delete", "Delete a secret.")
        .run(async |cx| {
            cx.storage().delete(cx.param("path"));
            Ok(())
        });
    vec![route]
}

async fn write(cx: Context) -> Result<()> {
    let path = cx.param("path");
    if path.is_empty() || path.ends_with('/') {
        return bad("cannot write to a path ending in '/'");
    }
    let Some(body) = cx.body() else {
        return internal("missing data fields");
    };
    let json = serde_json::to_vec(body).expect("JSON values always encode");
    cx.storage().put(path, &Zeroizing::new(json));
    Ok(())
}

async fn read(cx: Context) -> Result<Response> {
    let path = cx.param("path");
    if path.is_empty() {
        return internal("missing path");
    }
    let json = cx.storage().get(path).await?.ok_or(VaultError::NotFound)?;
    let fields: Map<String, Value> =
        serde_json::from_slice(&json).map_err(|_| malformed("cubbyhole/"))?;
    let warnings = (path == RESPONSE).then(|| OLD_WAY.to_owned());
    Ok(Response {
        warnings: warnings.into_iter().collect(),
        ..data(fields)
    })
}
