//! Policies as OpenBao 2.7 stores them: JSON at `sys/policy/NAME`.
//!
//! `root` is in no storage. `response-wrapping` belongs to the server, whatever is
//! stored. `default` is written when a cluster is made, and can be changed; where it
//! is missing it counts as it was then.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::acl::Acl;
use super::rules::{Pattern, Policy, Rule};
use super::template::{Rendered, could_match, render};
use crate::membership::timestamp::Timestamp;
use crate::types::StoredValue;
use crate::vault::identity::Identity;
use crate::vault::storage::{Batch, Session, keys_below, malformed};
use crate::vault::{Result, VaultError, lock};

pub(crate) const POLICIES: &str = "sys/policy/";

pub(super) const ROOT: &str = "root";
pub(super) const DEFAULT: &str = "default";
pub(super) const RESPONSE_WRAPPING: &str = "response-wrapping";

const DEFAULT_TEXT: &str = include_str!("default.hcl");
const RESPONSE_WRAPPING_TEXT: &str = include_str!("response-wrapping.hcl");

/// A cache with more entries than this starts over.
const CACHED_MAX: usize = 1024;
/// What Go writes for no time.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// One entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct StoredPolicy {
    pub(super) data_version: i64,
    #[serde(rename = "CASRequired")]
    pub(super) cas_required: bool,
    /// As it was written.
    pub(super) raw: String,
    #[serde(rename = "Type")]
    pub(super) kind: u32,
    pub(super) templated: bool,
    pub(super) expiration: String,
    pub(super) modified: String,
    pub(super) allow_wildcards_in_identity_templates: bool,
    pub(super) allow_slashes_in_identity_templates: bool,
}

impl Default for StoredPolicy {
    fn default() -> Self {
        Self {
            data_version: 0,
            cas_required: false,
            raw: String::new(),
            kind: 0,
            templated: false,
            expiration: NEVER.to_owned(),
            modified: NEVER.to_owned(),
            allow_wildcards_in_identity_templates: false,
            allow_slashes_in_identity_templates: false,
        }
    }
}

impl StoredPolicy {
    /// The first version of a policy of the server's.
    fn built_in(text: &str, now: Timestamp) -> Self {
        let policy = Policy::parse(text).expect("the server's own policies are sound");
        Self {
            data_version: 1,
            raw: text.to_owned(),
            templated: policy.is_templated(),
            modified: now.to_string(),
            ..Self::default()
        }
    }

    pub(super) fn to_json(&self) -> Vec<u8> {
        let mut json = serde_json::to_vec(self).expect("plain fields always encode");
        json.push(b'\n');
        json
    }

    pub(super) fn expires(&self) -> Option<Timestamp> {
        let expires = Timestamp::parse(&self.expiration);
        expires.filter(|_| self.expiration != NEVER)
    }

    /// The characters that a template value may not contain.
    fn blocked_in_templates(&self) -> &'static [char] {
        match (
            self.allow_wildcards_in_identity_templates,
            self.allow_slashes_in_identity_templates,
        ) {
            (false, false) => &['*', '+', '/'],
            (false, true) => &['*', '+'],
            (true, false) => &['/'],
            (true, true) => &[],
        }
    }

    fn is_over(&self, now: Timestamp) -> bool {
        self.expires().is_some_and(|expires| expires <= now)
    }
}

/// Of a new cluster.
pub(crate) fn put_built_in(batch: &mut Batch<'_>) {
    let now = now();
    for (name, text) in [
        (DEFAULT, DEFAULT_TEXT),
        (RESPONSE_WRAPPING, RESPONSE_WRAPPING_TEXT),
    ] {
        let policy = StoredPolicy::built_in(text, now);
        batch.put(&path_of(name), &policy.to_json());
    }
}

pub(super) fn path_of(name: &str) -> String {
    format!("{POLICIES}{name}")
}

pub(crate) fn now() -> Timestamp {
    let since_epoch = crate::clock::now().duration_since(SystemTime::UNIX_EPOCH);
    let since_epoch = since_epoch.unwrap_or_default();
    Timestamp {
        seconds: i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX),
        nanoseconds: since_epoch.subsec_nanos(),
    }
}

/// The policy of a name, in lower case, and the bytes it was read from; `None` also
/// when its time is over.
pub(super) async fn find(
    session: &Session,
    name: &str,
) -> Result<(Option<StoredPolicy>, Option<StoredValue>)> {
    let stored = session.stored(&path_of(name)).await?;
    Ok((decode(session, name, stored.as_ref())?, stored))
}

/// As [`find`], for an entry that the caller has read.
fn decode(
    session: &Session,
    name: &str,
    stored: Option<&StoredValue>,
) -> Result<Option<StoredPolicy>> {
    let policy = match stored {
        _ if name == RESPONSE_WRAPPING => Some(StoredPolicy::built_in(
            RESPONSE_WRAPPING_TEXT,
            Timestamp::default(),
        )),
        Some(stored) => Some(decrypted(session, &path_of(name), stored)?),
        None if name == DEFAULT => {
            let policy = StoredPolicy::built_in(DEFAULT_TEXT, Timestamp::default());
            Some(StoredPolicy {
                data_version: 0,
                ..policy
            })
        }
        None => None,
    };
    let now = now();
    Ok(policy.filter(|policy| !policy.is_over(now)))
}

/// Whether a name, in lower case, grants or denies anything.
pub(crate) async fn policy_exists(session: &Session, name: &str) -> Result<bool> {
    Ok(name == ROOT || find(session, name).await?.0.is_some())
}

/// The stored policies that deny more here than in Vault, each with the reason.
pub(crate) async fn unenforceable_policies(session: &Session) -> Result<Vec<(String, String)>> {
    let mut found = Vec::new();
    for path in keys_below(session, POLICIES.to_owned()).await? {
        let name = &path[POLICIES.len()..];
        let Some(stored) = find(session, name).await?.0 else {
            continue;
        };
        let reasons = match Policy::parse(&stored.raw) {
            Ok(policy) => policy.warnings,
            Err(reason) => vec![format!(
                "its tokens are refused because it does not parse: {reason}"
            )],
        };
        found.extend(reasons.into_iter().map(|reason| (name.to_owned(), reason)));
        tokio::task::coop::consume_budget().await;
    }
    Ok(found)
}

fn decrypted(session: &Session, path: &str, stored: &StoredValue) -> Result<StoredPolicy> {
    let json = session.decrypt(path, stored)?;
    serde_json::from_slice(&json).map_err(|_| malformed(path))
}

/// What sets of policies mean, beside the entries they were read from.
#[derive(Default)]
struct AclCache {
    acls: Mutex<BTreeMap<AclKey, CachedAcl>>,
    /// By name. They make the ACL of each entity with templates cheap to build.
    policies: Mutex<BTreeMap<String, Arc<ParsedPolicy>>>,
}

struct ParsedPolicy {
    entry: Option<StoredValue>,
    stored: StoredPolicy,
    rules: Vec<Rule>,
}

/// Policy names, how many of them may grant, and the identity that templates were resolved for.
type AclKey = (Vec<String>, usize, Option<String>);

/// A template, the characters that its values may not contain, and the result.
type Substitution = (String, &'static [char], Option<Rendered>);

#[derive(Clone)]
pub(crate) struct CachedAcl {
    entries: Arc<[Option<StoredValue>]>,
    /// The digest of all policies in the last view that had these entries.
    digest: Option<u128>,
    pub(crate) acl: Arc<Acl>,
    pub(crate) needs_identity: bool,
    substitutions: Arc<[Substitution]>,
}

impl CachedAcl {
    /// The templated paths that lack a value, and that some value could make match `path`.
    pub(crate) fn unfilled_templates(&self, path: &str) -> impl Iterator<Item = &str> {
        let unfilled = (self.substitutions.iter())
            .filter(|(.., result)| matches!(result, None | Some(Rendered::Unassigned(_))));
        let templates = unfilled.map(|(template, ..)| template.as_str());
        templates.filter(move |template| could_match(template, path))
    }

    fn fits(&self, identity: Option<&Identity>) -> bool {
        self.substitutions
            .iter()
            .all(|(template, blocked, result)| render(template, identity, blocked) == *result)
    }

    fn is_of(&self, entries: &[Option<StoredValue>]) -> bool {
        let same = |pair: (&Option<StoredValue>, &Option<StoredValue>)| match pair {
            (Some(one), Some(other)) => one.is_same(other) || one == other,
            (None, None) => true,
            _ => false,
        };
        self.entries.len() == entries.len() && self.entries.iter().zip(entries).all(same)
    }
}

/// `rule` as it applies to `identity`. Records what the result depends on.
fn substituted(
    rule: Rule,
    identity: Option<&Identity>,
    policy: &StoredPolicy,
    record: &mut Vec<Substitution>,
) -> Option<Rule> {
    let Pattern::Template(template) = &rule.pattern else {
        return Some(rule);
    };
    let blocked = policy.blocked_in_templates();
    record.push((
        template.clone(),
        blocked,
        render(template, identity, blocked),
    ));
    rule.resolved(record.last()?.2.as_ref()?)
}

/// The ACL of these policies, of which only the first `granting` may grant. Templates are resolved
/// for `identity`.
pub(crate) async fn cached_acl(
    session: &Session,
    (policies, granting): (Vec<String>, usize),
    identity: Option<&Identity>,
) -> Result<CachedAcl> {
    let (now, digest) = (now(), session.reader.folder_digest(POLICIES));
    let key = (policies, granting, identity.map(Identity::cache_key));
    let cache = &session.cache::<AclCache>().acls;
    let cached = lock(cache).get(&key).cloned();
    let mut cached = cached
        .filter(|cached| cached.acl.until.is_none_or(|until| now < until) && cached.fits(identity));
    if let Some(cached) = cached.take_if(|cached| digest.is_some() && cached.digest == digest) {
        return Ok(cached);
    }
    let mut entries = Vec::with_capacity(key.0.len());
    for name in &key.0 {
        entries.push(session.stored(&path_of(name)).await?);
    }
    let cached = match cached.filter(|cached| cached.is_of(&entries)) {
        Some(cached) => CachedAcl { digest, ..cached },
        None => merge(session, &key, entries, identity)?,
    };
    insert_bounded(cache, key, cached.clone());
    Ok(cached)
}

/// As [`cached_acl`], for lists of policies that a client chooses. Those must not evict the ACLs
/// that requests need.
pub(crate) async fn uncached_acl(
    session: &Session,
    (policies, granting): (Vec<String>, usize),
    identity: Option<&Identity>,
) -> Result<CachedAcl> {
    let mut entries = Vec::with_capacity(policies.len());
    for name in &policies {
        entries.push(session.stored(&path_of(name)).await?);
    }
    merge(session, &(policies, granting, None), entries, identity)
}

/// Builds the ACL of `key`, whose policies are stored as `entries`.
fn merge(
    session: &Session,
    (names, granting, _): &AclKey,
    entries: Vec<Option<StoredValue>>,
    identity: Option<&Identity>,
) -> Result<CachedAcl> {
    let (mut rules, mut expirations, mut needs_identity) = (Vec::new(), Vec::new(), false);
    let (mut substitutions, now) = (Vec::new(), now());
    for (position, (name, entry)) in names.iter().zip(&entries).enumerate() {
        let policy = parsed(session, name, entry.as_ref())?;
        let Some(policy) = policy.filter(|policy| !policy.stored.is_over(now)) else {
            continue;
        };
        expirations.extend(policy.stored.expires());
        for rule in &policy.rules {
            if rule.expires.is_none_or(|expires| now < expires) {
                expirations.extend(rule.expires);
                needs_identity |= rule.needs_identity();
                let rule = substituted(rule.clone(), identity, &policy.stored, &mut substitutions);
                rules.extend(match position < *granting {
                    true => rule,
                    false => rule.and_then(Rule::denial_only),
                });
            }
        }
    }
    let mut acl = Acl::of(&rules);
    acl.until = expirations.into_iter().min();
    Ok(CachedAcl {
        entries: entries.into(),
        digest: session.reader.folder_digest(POLICIES),
        acl: Arc::new(acl),
        needs_identity,
        substitutions: substitutions.into(),
    })
}

/// The policy `name`, which is stored as `entry`. It may have expired since it was cached.
fn parsed(
    session: &Session,
    name: &str,
    entry: Option<&StoredValue>,
) -> Result<Option<Arc<ParsedPolicy>>> {
    let cache = &session.cache::<AclCache>().policies;
    let cached = lock(cache).get(name).cloned();
    if let Some(cached) = cached.filter(|cached| cached.entry.as_ref() == entry) {
        return Ok(Some(cached));
    }
    let Some(stored) = decode(session, name, entry)? else {
        return Ok(None);
    };
    let Policy { rules, .. } = Policy::parse(&stored.raw).map_err(|reason| {
        tracing::error!(name, reason, "failed to parse a stored policy");
        VaultError::Internal(format!("policy {name:?} in storage cannot be read"))
    })?;
    let policy = Arc::new(ParsedPolicy {
        entry: entry.cloned(),
        stored,
        rules,
    });
    insert_bounded(cache, name.to_owned(), Arc::clone(&policy));
    Ok(Some(policy))
}

fn insert_bounded<K: Ord, V>(cache: &Mutex<BTreeMap<K, V>>, key: K, value: V) {
    let mut cache = lock(cache);
    if CACHED_MAX <= cache.len() && !cache.contains_key(&key) {
        cache.clear();
    }
    cache.insert(key, value);
}
