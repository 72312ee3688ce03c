//! Requests and responses, independent of HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::VaultError;

/// What a client wants done with a path. PUT and POST are `Update`; `LIST` and
/// `GET ?list=true` are `List`; `GET ?help=1` is `Help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// GET.
    Read,
    /// LIST, or GET with `list=true`.
    List,
    /// PUT or POST.
    Update,
    /// DELETE.
    Delete,
    /// PATCH.
    Patch,
    /// GET with `help=1`.
    Help,
    /// RECOVER, or PUT and POST that name a loaded snapshot.
    Recover,
}

/// One request to a logical path.
pub struct Request {
    /// What to do.
    pub method: Method,
    /// After `/v1/`, percent-decoded; a `List` path ends in `/`.
    pub path: String,
    /// Query parameters; `X-Vault-Recover-Snapshot-Id` and `-Source-Path` are
    /// `recover_snapshot_id` and `recover_source_path`.
    pub query: BTreeMap<String, String>,
    /// The parsed JSON object, if a body was sent.
    pub body: Option<Map<String, Value>>,
    /// From `X-Vault-Token` or `Authorization: Bearer`.
    pub token: Option<Zeroizing<String>>,
    /// It came from another node over the cluster port.
    pub forwarded: bool,
    /// Nobody can listen to request and reply: TLS, or the same machine.
    pub is_private: bool,
    /// Whoever has enough key shares may make a root token without having one.
    pub may_generate_root: bool,
    /// The reply is to be kept, for so long, for whoever shows the token that is
    /// sent instead.
    pub wrap_ttl: Option<Duration>,
}

/// A logical reply; `http` wraps it in the envelope.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Response {
    /// `data`; with no data, auth and warnings the reply is 204.
    pub data: Option<Map<String, Value>>,
    /// `auth`.
    pub auth: Option<Value>,
    /// `warnings`.
    pub warnings: Vec<String>,
    /// `lease_duration` in seconds (KV version 1 answers 2764800).
    pub lease_duration: u64,
    /// Where the fields of `data` are in the body.
    pub shape: Shape,
    /// A status other than 200 or 204, for the few paths that have one.
    pub status: Option<u16>,
}

/// What the body of a reply with data looks like.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Shape {
    /// The envelope, with the fields in `data`.
    #[default]
    Enveloped,
    /// The same, and the fields at the top level, too: some `sys` paths.
    Repeated,
    /// The fields alone. `warnings` is among them if there are any.
    Bare,
}

/// A reply with data.
pub fn data(data: Map<String, Value>) -> Response {
    Response {
        data: Some(data),
        ..Response::default()
    }
}

/// A reply with data, repeated at the top level.
pub fn data_twice(data: Map<String, Value>) -> Response {
    Response {
        data: Some(data),
        shape: Shape::Repeated,
        ..Response::default()
    }
}

/// A reply without the envelope, in which no field is missing: what clients read of
/// paths that are older than it, and that OpenBao has given other names.
pub fn for_older_clients(mut response: Response, absent: Value) -> Response {
    if let Some(data) = &mut response.data {
        for (name, value) in object(absent) {
            data.entry(name).or_insert(value);
        }
    }
    response.shape = Shape::Bare;
    response
}

/// The response to a list; `NotFound` if it is empty.
pub fn keys(names: Vec<String>) -> Result<Response, VaultError> {
    match names.is_empty() {
        true => Err(VaultError::NotFound),
        false => Ok(data(Map::from_iter([("keys".to_owned(), names.into())]))),
    }
}

/// The fields of a JSON object written in place.
pub fn object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(map) => map,
        other => unreachable!("not an object: {}", kind(&other)),
    }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}
