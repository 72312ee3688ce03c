//! From a path to who answers it, after the token was looked at.

use serde_json::{Map, Value};

use super::loaded_snapshot::is_about_snapshot;
use super::member_paths::refuse_dr_operation_token;
use super::mounts::MountTable;
use super::raft_paths::ACTIVE_ONLY;
use super::storage::Session;
use super::tokens::{Visitor, is_for_others};
use super::unseal::bad;
use super::{Method, Request, Response, Shape, Vault, VaultError, object, unsupported};

/// How often a request is tried again after somebody wrote in between.
pub(super) const CONFLICTS_MAX: usize = 5;

impl Vault {
    /// Serves one logical request.
    ///
    /// Order of checks, as a real server's: sealed, then (for what only the
    /// active node may do) standby, then the token, then the path.
    ///
    /// # Errors
    /// See [`VaultError`]. `Standby` asks the caller to forward; a request
    /// that was forwarded already gets `NoActiveNode` instead.
    pub async fn handle(&self, request: Request) -> Result<Response, VaultError> {
        if self.unsealed.load().is_none() {
            return self
                .founding_status(&request)
                .await
                .ok_or(VaultError::Sealed);
        }
        if let Some(step) = request.path.strip_prefix("sys/storage/raft/bootstrap/") {
            return self.bootstrap_step(step, &request).await;
        }
        if let Some(step) = request.path.strip_prefix("sys/generate-root/")
            && ["attempt", "update"].contains(&step)
        {
            return self.open_root_generation(step, &request).await;
        }
        if needs_active(&request) {
            self.refuse_on_standby(&request)?;
        }
        let mut visitor = Visitor::default();
        for _ in 0..CONFLICTS_MAX {
            let answered = self.try_once(&request, &mut visitor).await;
            let Some(mut response) = answered.map_err(|error| visitor.failure(error))? else {
                continue;
            };
            if request.method == Method::List {
                take_page(&request, &mut response, visitor.page_max)?;
            }
            return match request.wrap_ttl {
                Some(ttl) => {
                    let wrapped = self.wrap(&request, &visitor, response, ttl).await;
                    wrapped.map_err(|error| reply_lost(&request, error))
                }
                None => Ok(response),
            };
        }
        Err(VaultError::Internal(
            "storage changed under this request too often: try again".to_owned(),
        ))
    }

    async fn try_once(
        &self,
        request: &Request,
        visitor: &mut Visitor,
    ) -> Result<Option<Response>, VaultError> {
        let session = self.session().await?;
        self.route(&session, request, visitor).await
    }

    pub(super) fn refuse_on_standby(&self, request: &Request) -> Result<(), VaultError> {
        match (self.is_active(), request.forwarded) {
            (true, _) => Ok(()),
            (false, false) => Err(VaultError::Standby),
            (false, true) => Err(VaultError::NoActiveNode),
        }
    }

    // `None`: somebody wrote in between, ask again with a newer picture.
    async fn route(
        &self,
        session: &Session,
        request: &Request,
        visitor: &mut Visitor,
    ) -> Result<Option<Response>, VaultError> {
        let path = request.path.as_str();
        if let Some(response) = self.without_token(session, request).await? {
            return Ok(Some(response));
        }
        if let Some(answered) = self.login(session, request).await? {
            return Ok(answered);
        }
        if let Some(step) = path.strip_prefix("sys/wrapping/") {
            return self.wrapping_path(session, step, request, visitor).await;
        }
        if path.starts_with("sys/storage/raft/") {
            // Who sends it sends no token, and would not learn why that is missed.
            refuse_dr_operation_token(request)?;
        }
        let table = MountTable::read(session).await?;
        if let Some((mount, rest)) = table.route(path)
            && !mount.entry.is_served()
            && unsupported::is_public(&mount.entry, rest)
        {
            return Err(unsupported::refusal(&mount.entry));
        }
        let token = self.identify(session, request, visitor).await?;
        let permit = &self.permit(session, &token, request).await?;
        visitor.page_max = permit.page_max();
        if is_about_snapshot(request) {
            return self.answer_from_snapshot(session, permit, request).await;
        }
        if let Some(rest) = path.strip_prefix("sys/") {
            return self.sys_path(session, permit, rest, request).await;
        }
        if let Some(rest) = path.strip_prefix("auth/token/") {
            return self.token_path(session, &token, rest, request).await;
        }
        let Some((mount, rest)) = table.route(path) else {
            return Err(table.no_route(path));
        };
        if mount.entry.kind() == "cubbyhole" {
            return self
                .cubbyhole((session, permit), &token, rest, request)
                .await;
        }
        if mount.entry.kind() == "userpass" {
            return self.userpass_path(session, mount, rest, request).await;
        }
        if mount.entry.is_kv_version_1() {
            return self
                .kv_version_1((session, permit), mount, rest, request)
                .await;
        }
        Err(unsupported::refusal(&mount.entry))
    }
}

/// Of a request that was carried out, and whose reply could not be kept: whoever gets
/// this must not try it again as if nothing had happened.
fn reply_lost(request: &Request, error: VaultError) -> VaultError {
    let is_read = [Method::Read, Method::List].contains(&request.method);
    match !is_read && is_for_others(&error) {
        true => VaultError::Internal(format!("done, but the reply is lost: {error}")),
        false => error,
    }
}

/// `after` and `limit` of a list, as OpenBao has them; `page_max` is what policies
/// allow at most, if it is not 0.
fn take_page(request: &Request, response: &mut Response, page_max: u64) -> Result<(), VaultError> {
    let asked = match request.query.get("limit").map(String::as_str) {
        None | Some("" | "max") => 0,
        Some(text) => match text.parse::<i64>() {
            Ok(limit) => u64::try_from(limit).unwrap_or(0),
            Err(_) => return bad("limit is no number"),
        },
    };
    let limits = [asked, page_max].into_iter().filter(|limit| 0 < *limit);
    let limit = limits.min().and_then(|limit| usize::try_from(limit).ok());
    let after = request.query.get("after").filter(|after| !after.is_empty());
    // Policies are listed under two names.
    for name in ["keys", "policies"] {
        let names = response.data.as_mut().and_then(|data| data.get_mut(name));
        let Some(Value::Array(names)) = names else {
            continue;
        };
        if let Some(after) = after {
            names.retain(|key| key.as_str().is_none_or(|key| after.as_str() < key));
        }
        names.truncate(limit.unwrap_or(usize::MAX));
    }
    Ok(())
}

fn needs_active(request: &Request) -> bool {
    matches!(
        request.method,
        Method::Update | Method::Delete | Method::Patch
    ) || request.wrap_ttl.is_some()
        || is_about_snapshot(request)
        || ACTIVE_ONLY
            .iter()
            .any(|prefix| request.path.starts_with(prefix))
}

/// A reply with data.
pub(super) fn data(data: Map<String, Value>) -> Response {
    Response {
        data: Some(data),
        ..Response::default()
    }
}

/// A reply with data, repeated at the top level.
pub(super) fn data_twice(data: Map<String, Value>) -> Response {
    Response {
        data: Some(data),
        shape: Shape::Repeated,
        ..Response::default()
    }
}

/// A reply without the envelope, in which no field is missing: what clients read of
/// paths that are older than it, and that OpenBao has given other names.
pub(super) fn for_older_clients(mut response: Response, absent: Value) -> Response {
    if let Some(data) = &mut response.data {
        for (name, value) in object(absent) {
            data.entry(name).or_insert(value);
        }
    }
    response.shape = Shape::Bare;
    response
}
