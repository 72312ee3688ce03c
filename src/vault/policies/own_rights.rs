//! `sys/capabilities…`: what a token may do with a path, without doing it.

use serde_json::{Map, Value, json};

use super::acl::Acl;
use super::gate::Permit;
use crate::vault::fields::Fields;
use crate::vault::router::data_twice;
use crate::vault::storage::Session;
use crate::vault::sys_paths::only;
use crate::vault::unseal::bad;
use crate::vault::{Method, Request, Response, Vault, VaultError};

/// So many paths are looked at in one request.
const PATHS_MAX: usize = 1000;
/// And so long, all of them.
const PATHS_BYTES_MAX: usize = 1 << 20;

impl Vault {
    /// `sys/capabilities`, `…-self` and `…-accessor`.
    pub(in crate::vault) async fn capabilities_path(
        &self,
        session: &Session,
        permit: &Permit,
        path: &str,
        request: &Request,
    ) -> Result<Response, VaultError> {
        only(request, Method::Update)?;
        let fields = Fields::of(request.body.as_ref());
        let token = match path {
            "capabilities-self" => return told(permit.acl(), request),
            "capabilities-accessor" => {
                let accessor = fields.text("accessor")?;
                if accessor.is_empty() {
                    return bad("missing accessor");
                }
                let entry = self.entry_of_accessor(session, &accessor).await?;
                entry.ok_or_else(|| refused("invalid accessor"))?
            }
            "capabilities" => {
                let token = fields.text("token")?;
                if token.is_empty() {
                    return Err(VaultError::Internal("no token found".to_owned()));
                }
                let found = self.live_token(session, &token).await?;
                let found = found.ok_or_else(|| refused("invalid token"))?;
                found.entry
            }
            _ => return Err(VaultError::UnsupportedPath),
        };
        told(&*self.acl(session, &token).await?, request)
    }
}

fn told(acl: &Acl, request: &Request) -> Result<Response, VaultError> {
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

fn refused(text: &str) -> VaultError {
    VaultError::BadRequest(format!("1 error occurred:\n\t* {text}\n\n"))
}

/// `paths`, or the older `path`: a list, or texts with commas between.
fn paths_of(body: Option<&Map<String, Value>>) -> Result<Vec<String>, VaultError> {
    let given = |name: &str| -> Vec<String> {
        let (list, text) = match body.and_then(|body| body.get(name)) {
            Some(Value::Array(paths)) => (paths.as_slice(), ""),
            Some(Value::String(paths)) => (&[][..], paths.as_str()),
            _ => (&[][..], ""),
        };
        let paths = list.iter().filter_map(Value::as_str);
        let paths = paths.chain(text.split(',').map(str::trim));
        let paths = paths.filter(|path| !path.is_empty());
        // One more tells that there are too many.
        paths.take(PATHS_MAX + 1).map(str::to_owned).collect()
    };
    let mut paths = given("paths");
    if paths.is_empty() {
        paths = given("path");
    }
    if PATHS_BYTES_MAX < paths.iter().map(String::len).sum() {
        return bad(format!("paths take more than {PATHS_BYTES_MAX} bytes"));
    }
    match paths.len() {
        0 => bad("paths must be supplied"),
        count if PATHS_MAX < count => bad(format!("more than {PATHS_MAX} paths")),
        _ => Ok(paths),
    }
}
