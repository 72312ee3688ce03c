//! `sys/capabilities…`: reports a token's capabilities on paths.

use serde_json::{Map, Value, json};

use super::accessors::refused;
use super::{Call, Route};
use crate::logical::{Schema, bad, data_twice};
use crate::vault::policies::Acl;
use crate::vault::{Request, Response, Result, internal};

/// The limits of one request: paths, and their total bytes.
const PATHS_MAX: usize = 1000;
const PATHS_BYTES_MAX: usize = 1 << 20;

const BY_PATH: Schema = Schema::inline("{[string]}");

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("capabilities")
            .write("query-token-capabilities", "Query a token's capabilities.")
            .takes(CAPABILITIES_REQUEST)
            .returns(BY_PATH)
            .run(of_token),
        Route::new("capabilities-self")
            .write("query-token-self-capabilities", "Query your capabilities.")
            .takes(OWN_CAPABILITIES_REQUEST)
            .returns(BY_PATH)
            .run(async |call| told(&call.owner.acl, &call.request)),
        Route::new("capabilities-accessor")
            .write(
                "query-token-accessor-capabilities",
                "Query them by accessor.",
            )
            .takes(ACCESSOR_CAPABILITIES_REQUEST)
            .returns(BY_PATH)
            .run(of_accessor),
    ]
}

async fn of_token(call: Call) -> Result<Response> {
    let token = zeroize::Zeroizing::new(call.fields().text("token")?);
    if token.is_empty() {
        return internal("no token found");
    }
    match call.tokens().live_token(&call.session, &token).await? {
        Some(token) => told(&*token.entry.acl(&call.session).await?, &call.request),
        None => refused("invalid token"),
    }
}

async fn of_accessor(call: Call) -> Result<Response> {
    let accessor = call.fields().text("accessor")?;
    if accessor.is_empty() {
        return bad("missing accessor");
    }
    let (tokens, session) = (call.tokens(), &call.session);
    match tokens.entry_of_accessor(session, &accessor).await? {
        Some(entry) => told(&*entry.acl(session).await?, &call.request),
        None => refused("invalid accessor"),
    }
}

fn told(acl: &Acl, request: &Request) -> Result<Response> {
    let paths = paths_of(request.body.as_ref())?;
    let mut told = Map::new();
    for path in &paths {
        told.insert(path.clone(), json!(acl.capabilities(path)));
    }
    if let [path] = paths.as_slice() {
        told.insert("capabilities".to_owned(), told[path].clone());
    }
    Ok(data_twice(told))
}

/// Reads `paths`, or the older `path`: a list or a comma-separated string.
fn paths_of(body: Option<&Map<String, Value>>) -> Result<Vec<String>> {
    let given = |name: &str| -> Vec<String> {
        let (list, text) = match body.and_then(|body| body.get(name)) {
            Some(Value::Array(paths)) => (paths.as_slice(), ""),
            Some(Value::String(paths)) => (&[][..], paths.as_str()),
            _ => (&[][..], ""),
        };
        let paths = list.iter().filter_map(Value::as_str);
        let paths = paths.chain(text.split(',').map(str::trim));
        let paths = paths.filter(|path| !path.is_empty());
        // One extra path is enough to detect too many.
        paths.take(PATHS_MAX + 1).map(str::to_owned).collect()
    };
    let mut paths = given("paths");
    if paths.is_empty() {
        paths = given("path");
    }
    if PATHS_BYTES_MAX < paths.iter().map(String::len).sum() {
        return bad(format!("paths exceed {PATHS_BYTES_MAX} bytes"));
    }
    match paths.len() {
        0 => bad("paths must be supplied"),
        count if PATHS_MAX < count => bad(format!("more than {PATHS_MAX} paths")),
        _ => Ok(paths),
    }
}

const CAPABILITIES_REQUEST: Schema = Schema::new(
    "CapabilitiesRequest",
    "token  string!    The token to check.
     paths  [string]!  The paths to check.
     path   [string]   Their older name.",
);
const OWN_CAPABILITIES_REQUEST: Schema = Schema::new(
    "OwnCapabilitiesRequest",
    "paths  [string]!  The paths to check.
     path   [string]   Their older name.
     token  string     Not used: the request's own token is checked.",
);
const ACCESSOR_CAPABILITIES_REQUEST: Schema = Schema::new(
    "AccessorCapabilitiesRequest",
    "accessor  string!    The accessor of the token to check.
     paths     [string]!  The paths to check.
     path      [string]   Their older name.",
);
