//! Rate-limit quotas. Each node counts the requests that it serves, by client address.
//! Lease-count quotas share their stored form and their precedence.

pub(crate) mod lease_count;
mod limiter;
mod paths;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{fence, put, read};
use crate::logical::Fields;
use crate::vault::mounts::{MountEntry, MountStorage};
use crate::vault::storage::{Batch, Client, Session};
use crate::vault::{Request, Result, lock};
use limiter::{Limiter, Verdict};
pub(crate) use paths::NAME;
pub(super) use paths::routes;

const CONFIG: &str = "sys/quotas/config";
const RULES: &str = "sys/quotas/rate-limit/";
const EXEMPT_BY_DEFAULT: [&str; 7] = [
    "sys/generate-recovery-token/attempt",
    "sys/generate-recovery-token/update",
    "sys/generate-root/attempt",
    "sys/generate-root/update",
    "sys/health",
    "sys/seal-status",
    "sys/unseal",
];

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Config {
    pub(crate) enable_rate_limit_audit_logging: bool,
    pub(crate) enable_rate_limit_response_headers: bool,
    rate_limit_exempt_paths: Option<Vec<String>>,
    /// Vault only. Without namespaces it means the same as the other list.
    #[serde(skip_serializing_if = "Option::is_none")]
    absolute_rate_limit_exempt_paths: Option<Vec<String>>,
}

/// A stored quota. Intervals are in nanoseconds.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Rule {
    id: String,
    pub(crate) name: String,
    namespace_path: String,
    mount_path: String,
    path_suffix: String,
    role: String,
    rate: f64,
    interval: u64,
    block_interval: u64,
    inheritable: bool,
    pub(crate) max_leases: u64,
}

struct Quota {
    rule: Rule,
    limiter: Mutex<Limiter>,
}

pub(crate) struct Quotas {
    pub(crate) config: Config,
    /// The global quota has the empty mount path.
    by_mount: BTreeMap<String, Vec<Arc<Quota>>>,
}

impl Rule {
    fn is_in_root_namespace(&self) -> bool {
        matches!(&*self.namespace_path, "" | "root")
    }

    /// Empty for a global quota.
    pub(crate) fn mount_path(&self) -> &str {
        &self.mount_path
    }

    /// The `path` of its request.
    fn path(&self) -> String {
        let namespace = Some(&*self.namespace_path).filter(|path| *path != "root");
        let namespace = namespace.unwrap_or_default();
        format!("{namespace}{}{}", self.mount_path, self.path_suffix)
    }

    /// How closely it matches a request to its mount; the highest rank applies.
    fn rank(&self, suffix: &str, role: &str) -> Option<usize> {
        match self.path_suffix.strip_suffix('*') {
            _ if !self.role.is_empty() => (self.role.to_lowercase() == role).then_some(usize::MAX),
            Some(prefix) => suffix.starts_with(prefix).then_some(1 + prefix.len()),
            None if self.path_suffix.is_empty() => Some(0),
            None => (self.path_suffix == suffix).then_some(usize::MAX - 1),
        }
    }
}

impl Config {
    fn exempts(&self, path: &str) -> bool {
        let covers =
            |pattern: &str| !pattern.is_empty() && path.starts_with(pattern.trim_end_matches('*'));
        let lists = [
            &self.rate_limit_exempt_paths,
            &self.absolute_rate_limit_exempt_paths,
        ];
        let patterns = || lists.into_iter().flatten().flatten();
        patterns().any(|pattern| covers(pattern))
            && !patterns().any(|pattern| pattern.strip_prefix('!').is_some_and(covers))
    }
}

impl Quotas {
    /// Unchanged quotas keep the counts that they have in `held`.
    pub(super) async fn load(session: &Session, held: Option<&Self>) -> Result<Self> {
        let mut by_mount = BTreeMap::<_, Vec<_>>::new();
        for name in session.reader.list(RULES).await? {
            let rule = read::<Rule>(session, &format!("{RULES}{name}")).await?;
            let Some(rule) = rule.filter(Rule::is_in_root_namespace) else {
                continue;
            };
            let known = held.and_then(|held| {
                held.of(&rule.mount_path)
                    .iter()
                    .find(|quota| quota.rule == rule)
            });
            let quotas = by_mount.entry(rule.mount_path.clone()).or_default();
            quotas.push(known.cloned().unwrap_or_else(|| {
                Arc::new(Quota {
                    rule,
                    limiter: Mutex::default(),
                })
            }));
        }
        let config = read(session, CONFIG).await?.unwrap_or_else(|| Config {
            rate_limit_exempt_paths: Some(EXEMPT_BY_DEFAULT.map(str::to_owned).to_vec()),
            ..Config::default()
        });
        Ok(Self { config, by_mount })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_mount.is_empty()
    }

    fn of(&self, mount: &str) -> &[Arc<Quota>] {
        self.by_mount.get(mount).map_or(&[], Vec::as_slice)
    }

    /// Counts a request against the quota that matches it most closely, if any does. `prefix` is
    /// the part of its path that names `mount`, and `canonical` the route's spelling of the rest.
    pub(crate) async fn charge(
        &self,
        (client, session): (&Client, Option<&Session>),
        (mount, prefix, canonical): (Option<&MountEntry>, &str, Option<&str>),
        request: &Request,
    ) -> Result<Option<Verdict>> {
        if self.by_mount.is_empty() || self.config.exempts(&request.path) {
            return Ok(None);
        }
        let quotas = self.of(&format!("{}/", prefix.trim_end_matches('/')));
        let sent = request.path.get(prefix.len()..).unwrap_or_default();
        let canonical = canonical.unwrap_or(sent);
        let [sent, canonical] = [sent, canonical].map(|suffix| suffix.trim_end_matches('/'));
        let has_roles =
            canonical == "login" && quotas.iter().any(|quota| !quota.rule.role.is_empty());
        let role = match mount.zip(session) {
            Some((mount, session)) if has_roles => {
                login_role(session, mount, request).await?.to_lowercase()
            }
            _ => String::new(),
        };
        let rank = |rule: &Rule| rule.rank(canonical, &role).max(rule.rank(sent, &role));
        let ranked = quotas
            .iter()
            .filter_map(|quota| Some((rank(&quota.rule)?, quota)));
        let closest = ranked.max_by_key(|(rank, _)| *rank).map(|(_, quota)| quota);
        let quota = closest.or(self.of("").first());
        Ok(quota
            .map(|quota| lock(&quota.limiter).take(&quota.rule, client.address, Instant::now())))
    }
}

/// The role that a login asks for, before its credentials are checked.
async fn login_role(session: &Session, mount: &MountEntry, request: &Request) -> Result<String> {
    let Some(find) = mount.auth_method().and_then(|method| method.login_role) else {
        return Ok(String::new());
    };
    let storage = MountStorage::of(Arc::new(session.clone()), mount);
    find(
        &*storage,
        Fields::of(request.body.as_ref()),
        session.client.chain.as_ref(),
    )
    .await
}

/// Moves the quotas of the mount at `from` along with it, or deletes them with it.
pub(crate) async fn follow_mount(
    session: &Session,
    batch: &mut Batch<'_>,
    from: &str,
    to: Option<&str>,
) -> Result<()> {
    let (rates, leases) = (
        Quotas::load(session, None).await?,
        lease_count::LeaseQuotas::load(session).await?,
    );
    let rates = rates.of(from).iter().map(|quota| (RULES, &quota.rule.name));
    let leases = (leases.of(from).iter()).map(|rule| (lease_count::RULES, &rule.name));
    let paths: Vec<String> = (rates.chain(leases))
        .map(|(folder, name)| format!("{folder}{name}"))
        .collect();
    for path in &paths {
        match to.zip(read::<Map<String, Value>>(session, path).await?) {
            Some((to, mut stored)) => {
                stored.insert("mount_path".to_owned(), json!(to));
                put(batch, path, &stored.into());
            }
            None => batch.delete(path),
        }
    }
    match paths.is_empty() {
        true => Ok(()),
        false => fence(session, batch).await,
    }
}
