//! The one place that authenticates a client and checks its ACL.

use std::borrow::Cow;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::Pipeline;
use super::host::storage_prefix;
use super::recovery::{READ_FROM, RECOVER_FROM, snapshot_id};
use super::routing::Target;
use crate::logical::{Access, bad, is_scan};
use crate::vault::policies::{Acl, Ask, Fold, Operation};
use crate::vault::replication::Admission;
use crate::vault::storage::Session;
use crate::vault::tokens::{Token, Visitor};
use crate::vault::{Method, Request, Result, SnapshotVariant, VaultError, replication};

const NEEDS_TOKEN: &str = "permission denied: this listener sets \
                           disable_unauthed_dr_operation_token_endpoints, so send a valid token";
const NEEDS_RECOVER: &str = "permission denied: the policy constrains this path's parameters, so \
                             recovering it needs the recover capability";

/// A listener adds this header to close the tokenless DR routes, so that it survives forwarding.
/// A client that sends it only restricts itself.
pub const REQUIRES_TOKEN: &str = "x-holdfast-requires-token";

/// The result of authorizing one attempt.
#[derive(Default)]
pub(super) struct Permit {
    pub(super) token: Option<Token>,
    pub(super) acl: Arc<Acl>,
    /// The entry that the write was allowed to create, and so must not overwrite.
    pub(super) creates: Option<String>,
    /// A route that only prefers a token got a valid one.
    pub(super) has_preferred_token: bool,
}

impl Pipeline {
    pub(super) async fn authorize(
        &self,
        session: &Session,
        target: &Target,
        request: &Request,
        visitor: &mut Visitor,
    ) -> Result<Permit> {
        if target.prefers_token() && request.method != Method::Help {
            return Box::pin(self.authorize_preferring_token(session, target, request, visitor))
                .await;
        }
        let with_batch_token = match session.unsealed.dr_role.is_secondary() {
            false => None,
            true => {
                match Box::pin(replication::admit(session, target.system_route(), request)).await? {
                    Admission::Granted => return Ok(Permit::default()),
                    Admission::As(request) => Some(request),
                }
            }
        };
        let request = with_batch_token.as_deref().unwrap_or(request);
        let access = target.access(request.method);
        let needs_token = match access {
            Access::Token | Access::Sudo | Access::AnyToken => true,
            // Wrapping a response is a write, which an anonymous client may not cause.
            Access::OptionalToken => request.token.is_some() || request.wrap_ttl.is_some(),
            Access::WrappingToken if request.method != Method::Update => true,
            Access::WrappingToken => {
                let (_, is_own) =
                    Box::pin(self.owners.tokens.wrapping_token(session, request)).await?;
                !is_own
            }
            Access::Login(_) | Access::Unauthenticated => false,
        };
        if !needs_token {
            return Ok(Permit::default());
        }
        let tokens = &self.owners.tokens;
        // The CLI asks these routes before the real request, so they spend no use.
        let is_preflight = matches!(access, Access::AnyToken | Access::OptionalToken)
            && request.method != Method::Help
            && request.wrap_ttl.is_none();
        let token = match is_preflight {
            true => (tokens.identify_without_use(session, request, visitor)).await?,
            false => tokens.identify(session, request, visitor).await?,
        };
        // A recovery also checks its source, which the client may name freely.
        let acl = match target.is_backend() && request.method != Method::Recover {
            true => token.entry.engine_acl(session).await?,
            false => token.entry.acl(session).await?,
        };
        if !acl.is_root() && request.path.split('/').any(|segment| segment == ".") {
            return bad("relative paths not supported");
        }
        let mut creates = None;
        if !acl.is_root() && !matches!(access, Access::AnyToken | Access::OptionalToken) {
            (visitor.page_max, creates) =
                check_entry(session, &acl, target, request, &token).await?;
        }
        Ok(Permit {
            token: Some(token),
            acl,
            creates,
            has_preferred_token: false,
        })
    }

    /// An invalid token counts as none, because the CLI sends whichever one it has.
    async fn authorize_preferring_token(
        &self,
        session: &Session,
        target: &Target,
        request: &Request,
        visitor: &mut Visitor,
    ) -> Result<Permit> {
        if !session.unsealed.dr_role.is_secondary() {
            return Ok(Permit::default());
        }
        replication::admit(session, target.system_route(), request).await?;
        let tokens = &self.owners.tokens;
        let mut is_valid = replication::has_operation_token(session, request).await?;
        // A secondary cannot count uses.
        if !is_valid
            && let Ok(token) = tokens.identify_without_use(session, request, visitor).await
            && !token.entry.is_limited()
            && let Ok(acl) = token.entry.acl(session).await
        {
            is_valid = check_request(&acl, target, request, Operation::Update).is_ok();
        }
        if visitor.needs_token && !is_valid {
            return Err(VaultError::Forbidden(NEEDS_TOKEN));
        }
        Ok(Permit {
            has_preferred_token: is_valid,
            ..Permit::default()
        })
    }
}

/// As [`check_request`]. Also returns the entry that a write may only create.
async fn check_entry(
    session: &Session,
    acl: &Acl,
    target: &Target,
    request: &Request,
    token: &Token,
) -> Result<(u64, Option<String>)> {
    let check = |write| check_request(acl, target, request, write);
    if matches!(request.method, Method::Update | Method::Recover) {
        // A client that may both create and update needs no lookup.
        if let Ok(page_max) = check(Operation::Upsert) {
            return Ok((page_max, None));
        }
        if let Some((mount, key)) = target.mount.as_ref().zip(target.locate(session).await?) {
            let key = storage_prefix(mount, Some(token))? + &key;
            if !session.reader.is_lost(&key).await && session.stored(&key).await?.is_none() {
                return Ok((check(Operation::Create)?, Some(key)));
            }
        }
    }
    Ok((check(Operation::Update)?, None))
}

/// Checks both spellings of the path. Returns the page size for a list; 0 is unlimited. A write
/// counts as the operation `write`.
pub(super) fn check_request(
    acl: &Acl,
    target: &Target,
    request: &Request,
    write: Operation,
) -> Result<u64> {
    if matches!(request.method, Method::Update | Method::Patch) && request.path.ends_with('/') {
        return bad("cannot write to a path ending in '/'");
    }
    check_source(acl, request)?;
    check_spellings(acl, target, request, write)
}

/// Checks the path as it was sent, as its route spells it, and as OpenBao would.
fn check_spellings(acl: &Acl, target: &Target, request: &Request, write: Operation) -> Result<u64> {
    let path = request.path.as_str();
    let parameters = parameters(request);
    let check_in = |acl: &Acl, mut path: Cow<'_, str>, write: Operation| {
        if request.method == Method::List && !path.ends_with('/') {
            path.to_mut().push('/');
        }
        let ask = Ask {
            operation: operation_of(request, write),
            path: &path,
            parameters: Cow::Borrowed(&parameters),
            wrap_ttl: request.wrap_ttl,
        };
        let page_max = check(acl, &ask, access_of(target, request))?;
        if matches!(request.method, Method::Read | Method::List) {
            check_snapshot_read(acl, &path, request)?;
        }
        if request.method == Method::Recover && !acl.allows_recovery(&path) {
            return Err(VaultError::Forbidden(NEEDS_RECOVER));
        }
        Ok(page_max)
    };
    let sent = &path[target.prefix.len()..];
    let whole = |rest: &str| match rest == sent {
        true => Cow::Borrowed(path),
        false => Cow::Owned(format!("{}{rest}", target.prefix)),
    };
    let check_as = |rest: &str, write: Operation| check_in(acl, whole(rest), write);
    let Some(matched) = &target.matched else {
        return check_as(sent, Operation::Update);
    };
    let is_list = request.method == Method::List;
    // A list has the same rules with and without its final slash.
    let as_checked = |path: &str| match is_list && !path.ends_with('/') {
        true => format!("{path}/"),
        false => path.to_owned(),
    };
    let is_canonical = matched.reference.as_ref().is_some_and(|reference| {
        *reference == matched.canonical || as_checked(reference) == as_checked(&matched.canonical)
    });
    let mut own_max = 0;
    if let Some(name) = matched.route.caseless_segments(&target.prefix) {
        // The narrowest rule for any spelling applies too. The first fold keeps a grant on
        // a similar name from lifting a deny.
        for (fold, is_due) in [(Fold::Letters, false), (Fold::Variants, !is_canonical)] {
            let caseless = acl.caseless(name, fold);
            let path = fold.apply(&whole(&matched.canonical), name);
            if is_due || caseless.has_denial(&path, is_list) {
                own_max = check_in(&caseless.rules, path.into(), write)?;
            }
        }
    } else if !is_canonical {
        own_max = check_as(&matched.canonical, write)?;
    }
    // Without a route, OpenBao checks the path as it was sent, and every write as an update.
    let reference = matched.reference.as_deref().map(|it| check_as(it, write));
    let reference_max = reference.unwrap_or_else(|| check_as(sent, Operation::Update))?;
    let limits = [own_max, reference_max].into_iter().filter(|max| 0 < *max);
    let page_max = limits.min().unwrap_or(0);
    match matched.has_extra_slash {
        true => Err(VaultError::UnsupportedPath),
        false => Ok(page_max),
    }
}

/// The client can read a recovered copy afterwards, so it must be able to read the source.
fn check_source(acl: &Acl, request: &Request) -> Result<()> {
    match request.query.get("recover_source_path") {
        Some(source) if request.method == Method::Recover => {
            check(acl, &Ask::new(Operation::Read, source), Access::Token)?;
            check_snapshot_read(acl, source, request)
        }
        _ => Ok(()),
    }
}

/// A partial snapshot names the lost entries, as `lost-keys` does, so it needs `sudo` too.
fn access_of(target: &Target, request: &Request) -> Access {
    let is_partial = || SnapshotVariant::parse(&request.query).is_ok_and(|it| it.is_partial);
    match request.method {
        Method::Read if request.path == "sys/storage/raft/snapshot" && is_partial() => Access::Sudo,
        method => target.access(method),
    }
}

/// A rule that denies `read_snapshot_id` covers every way to read `path` from a snapshot: under
/// the other parameter's name, in a list, and as the source of a recovery.
fn check_snapshot_read(acl: &Acl, path: &str, request: &Request) -> Result<()> {
    match snapshot_id(request) {
        Some(id) if acl.denies_parameter(path, [READ_FROM, RECOVER_FROM], id) => {
            Err(VaultError::NotAllowed)
        }
        _ => Ok(()),
    }
}

fn operation_of(request: &Request, write: Operation) -> Operation {
    match request.method {
        Method::Read | Method::Help => Operation::Read,
        Method::List if is_scan(request) => Operation::Scan,
        Method::List => Operation::List,
        Method::Delete => Operation::Delete,
        Method::Patch => Operation::Patch,
        Method::Update | Method::Recover => write,
    }
}

fn check(acl: &Acl, ask: &Ask<'_>, access: Access) -> Result<u64> {
    let verdict = acl.judge(ask);
    match verdict.is_allowed && (verdict.has_sudo || access != Access::Sudo) {
        true => Ok(verdict.page_max),
        false => Err(verdict
            .unenforceable
            .map_or(VaultError::NotAllowed, VaultError::Forbidden)),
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
