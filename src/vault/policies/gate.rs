//! The one entrance behind which requests are served: whether the policies of a token
//! allow them.

use std::borrow::Cow;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::acl::{Acl, Ask, Operation, Verdict};
use super::canonical::{is_extended_user, spellings};
use crate::vault::cubbyhole;
use crate::vault::mounts::MountTable;
use crate::vault::storage::Session;
use crate::vault::tokens::Token;
use crate::vault::unseal::bad;
use crate::vault::userpass::key_of_user;
use crate::vault::{Method, Request, Vault, VaultError};

/// What needs `sudo` besides: OpenBao's list, and the schedules of Vault Enterprise.
/// A `*` at the end stands for any text.
const SUDO: [&str; 26] = [
    "auth/token/accessors*",
    "auth/token/revoke-orphan/*",
    "sys/audit",
    "sys/audit/*",
    "sys/auth/*",
    "sys/config/auditing/*",
    "sys/config/cors",
    "sys/config/ui/headers/*",
    "sys/internal/inspect/*",
    "sys/leases",
    "sys/leases/lookup/*",
    "sys/leases/revoke-force/*",
    "sys/leases/revoke-prefix/*",
    "sys/plugins/catalog/*",
    "sys/raw",
    "sys/raw/*",
    "sys/remount",
    "sys/revoke-force/*",
    "sys/revoke-prefix/*",
    "sys/rotate",
    "sys/rotate/keyring",
    "sys/rotate/root",
    "sys/seal",
    "sys/step-down",
    "sys/storage/raft/snapshot-auto/config",
    "sys/storage/raft/snapshot-auto/config/*",
];

/// Answered to every token, with what that one may see.
const SHOWN_TO_ALL: [&str; 2] = ["sys/internal/ui/mounts", "sys/internal/ui/mounts/*"];

/// Leave to do one thing. Only this file gives it.
#[must_use]
pub(in crate::vault) struct Permit {
    acl: Arc<Acl>,
    is_for_new: bool,
    page_max: u64,
}

impl Permit {
    /// What else its holder may do.
    pub(in crate::vault) fn acl(&self) -> &Acl {
        &self.acl
    }

    /// How much of a list may be told; 0: all.
    pub(in crate::vault) fn page_max(&self) -> u64 {
        self.page_max
    }

    /// Nothing may be written over.
    pub(in crate::vault) fn is_for_new(&self) -> bool {
        self.is_for_new
    }
}

impl Vault {
    /// Leave to do what a request asks for, with a token of these policies.
    ///
    /// # Errors
    /// `NotAllowed`.
    pub(in crate::vault) async fn permit(
        &self,
        session: &Session,
        token: &Token,
        request: &Request,
    ) -> Result<Permit, VaultError> {
        let acl = self.acl(session, &token.entry).await?;
        let is_shown = SHOWN_TO_ALL.iter().any(|shown| fits(shown, &request.path));
        if acl.is_root() || is_shown || request.method == Method::Help {
            return Ok(Permit {
                acl,
                is_for_new: false,
                page_max: 0,
            });
        }
        if matches!(request.method, Method::Update | Method::Patch) && request.path.ends_with('/') {
            return bad("cannot write to a path ending in '/'");
        }
        if request.path.split('/').any(|segment| segment == ".") {
            return bad("relative paths not supported");
        }
        if request.path.starts_with("sys/auth/")
            && request.path.trim_end_matches('/').ends_with("/tune")
            && request.path.ends_with('/')
        {
            return Err(VaultError::UnsupportedPath);
        }
        let operation = match request.method {
            Method::Read | Method::Help => Operation::Read,
            Method::List => Operation::List,
            Method::Delete => Operation::Delete,
            Method::Patch => Operation::Patch,
            Method::Update | Method::Recover => {
                match exists(session, token, &request.path).await? {
                    true => Operation::Update,
                    false => Operation::Create,
                }
            }
        };
        let source = request.query.get("recover_source_path");
        if let Some(source) = source.filter(|_| request.method == Method::Recover) {
            // What is copied can be read afterwards.
            check(&acl, &Ask::new(Operation::Read, source))?;
        }
        let table = MountTable::read(session).await?;
        let [canonical, reference] = spellings(&table, request.method, &request.path);
        let mut ask = Ask {
            operation,
            path: &canonical,
            parameters: parameters(request),
            wrap_ttl: request.wrap_ttl,
        };
        let verdict = check(&acl, &ask)?;
        ask.path = &reference;
        if is_extended_user(&table, &request.path) && operation == Operation::Create {
            ask.operation = Operation::Update;
        }
        check(&acl, &ask)?;
        Ok(Permit {
            acl,
            is_for_new: operation == Operation::Create,
            page_max: verdict.page_max,
        })
    }

    /// Checks that a token is valid without spending a use, so that the HTTP layer
    /// can reject a request before it buffers a large body.
    pub(crate) async fn check_token(&self, token: Option<&str>) -> Result<(), VaultError> {
        let session = self.session().await?;
        self.presented(&session, token).await.map(drop)
    }

    /// Leave to do something that is no logical request, for whoever sent a token.
    ///
    /// # Errors
    /// `PermissionDenied` without a valid token; `NotAllowed`.
    pub(in crate::vault) async fn permit_to(
        &self,
        session: &Session,
        token: Option<&str>,
        operation: Operation,
        path: &str,
    ) -> Result<Permit, VaultError> {
        let token = self.authenticate(session, token).await?;
        let acl = self.acl(session, &token).await?;
        let verdict = check(&acl, &Ask::new(operation, path))?;
        Ok(Permit {
            acl,
            is_for_new: false,
            page_max: verdict.page_max,
        })
    }
}

fn check(acl: &Acl, ask: &Ask<'_>) -> Result<Verdict, VaultError> {
    let verdict = acl.judge(ask);
    let needs_sudo = SUDO.iter().any(|path| fits(path, ask.path));
    match verdict.is_allowed && (verdict.has_sudo || !needs_sudo) {
        true => Ok(verdict),
        false => Err(verdict
            .unenforceable
            .map_or(VaultError::NotAllowed, VaultError::Forbidden)),
    }
}

fn fits(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix),
        None => path.trim_end_matches('/') == pattern,
    }
}

// Of reads the query is what a body is of writes.
fn parameters(request: &Request) -> Cow<'_, Map<String, Value>> {
    match (&request.body, request.method) {
        (Some(body), Method::Update | Method::Patch) => Cow::Borrowed(body),
        (_, Method::Read | Method::List) => {
            let query = request.query.iter();
            let query = query.map(|(name, text)| (name.clone(), Value::from(text.as_str())));
            Cow::Owned(query.collect())
        }
        _ => Cow::default(),
    }
}

/// Whether a write would replace something. Where nobody can tell, it counts as if.
async fn exists(session: &Session, token: &Token, path: &str) -> Result<bool, VaultError> {
    let table = MountTable::read(session).await?;
    let key = match table.route(path) {
        _ if path.starts_with("auth/token/roles/") => {
            path.replacen("auth/token/roles/", "sys/token/roles/", 1)
        }
        Some((mount, rest)) if mount.entry.is_kv_version_1() => {
            format!("{}{rest}", mount.entry.data_prefix())
        }
        Some((mount, rest)) if mount.entry.kind() == "cubbyhole" => {
            format!("{}{rest}", cubbyhole::prefix(session, token).await?)
        }
        Some((mount, rest)) => match key_of_user(mount, rest) {
            Some(key) => key,
            None => return Ok(true),
        },
        None => return Ok(true),
    };
    Ok(session.stored(&key).await?.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_need_sudo_are_openbaos() {
        let needs = |path: &str| SUDO.iter().any(|pattern| fits(pattern, path));
        for path in [
            "sys/auth/x",
            "sys/auth/x/tune",
            "sys/remount",
            "sys/rotate",
            "sys/seal",
            "sys/leases/",
            "auth/token/accessors/",
        ] {
            assert!(needs(path), "{path}");
        }
        for path in [
            "sys/auth",
            "sys/remount/status/x",
            "sys/rotate/root/init",
            "sys/mounts/x",
            "sys/policies/acl/x",
            "sys/leases/renew",
            "auth/token/create",
        ] {
            assert!(!needs(path), "{path}");
        }
    }
}
