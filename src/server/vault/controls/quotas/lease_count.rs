//! The rules of lease-count quotas, stored as Vault Enterprise stores them. `tokens` counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::Rule;
use super::paths::{refuse_duplicate, scope};
use crate::logical::{bad, object};
use crate::vault::call::Call;
use crate::vault::controls::{change, put, read};
use crate::vault::storage::Session;
use crate::vault::{Response, Result, VaultError, uuid};

pub(crate) const RULES: &str = "sys/quotas/lease-count/";
/// The longest `path` or `role`.
const SCOPE_BYTES_MAX: usize = 4096;

/// The lease-count quotas in one view.
#[derive(Default)]
pub(crate) struct LeaseQuotas {
    /// The view's applied index; 0 on shared storage.
    pub(crate) index: u64,
    /// The global quota has the empty mount path. Suffixes and roles are in lowercase, so that no
    /// spelling of a user or role escapes its quota.
    by_mount: BTreeMap<String, Vec<Arc<Rule>>>,
}

impl LeaseQuotas {
    pub(crate) async fn load(session: &Session) -> Result<Self> {
        let mut by_mount = BTreeMap::<_, Vec<_>>::new();
        for name in session.reader.list(RULES).await? {
            if let Some(mut rule) = stored(session, &name).await?
                && rule.is_in_root_namespace()
            {
                rule.path_suffix = rule.path_suffix.to_lowercase();
                rule.role = rule.role.to_lowercase();
                let rules = by_mount.entry(rule.mount_path.clone()).or_default();
                rules.push(Arc::new(rule));
            }
        }
        let index = session.reader.applied_index();
        Ok(Self { index, by_mount })
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Rule>> {
        self.by_mount.values().flatten()
    }

    pub(super) fn of(&self, mount: &str) -> &[Arc<Rule>] {
        self.by_mount.get(mount).map_or(&[], Vec::as_slice)
    }

    /// The one quota that covers a token issued at `path` for `role`, which is in lowercase.
    pub(crate) fn closest(&self, path: &str, role: &str) -> Option<Arc<Rule>> {
        let ends = path.rmatch_indices('/').map(|(slash, _)| slash + 1);
        ends.chain([0]).find_map(|end| {
            let rules = self.by_mount.get(&path[..end])?.iter();
            let suffix = path[end..].trim_end_matches('/').to_lowercase();
            let ranked = rules.filter_map(|rule| Some((rule.rank(&suffix, role)?, rule)));
            // Restored quotas may tie.
            let closest = ranked.max_by_key(|(rank, rule)| (*rank, u64::MAX - rule.max_leases));
            closest.map(|(_, rule)| Arc::clone(rule))
        })
    }
}

/// An unreadable quota becomes a global one that allows nothing. An error would fail every
/// request, including the one that deletes it.
async fn stored(session: &Session, name: &str) -> Result<Option<Rule>> {
    let rule = match read(session, &format!("{RULES}{name}")).await {
        Err(VaultError::Internal(_)) => Some(Rule::default()),
        rule => rule?,
    };
    let name = name.to_owned();
    Ok(rule.map(|rule| Rule { name, ..rule }))
}

/// The response to a read, without `counter`.
pub(crate) async fn shown(session: &Session, name: &str) -> Result<Map<String, Value>> {
    let rule = stored(session, name).await?.ok_or(VaultError::NotFound)?;
    Ok(object(json!({
        "type": "lease-count",
        "name": rule.name,
        "path": rule.path(),
        "role": rule.role,
        "max_leases": rule.max_leases,
        "inheritable": rule.inheritable,
    })))
}

pub(crate) async fn write<O>(call: &Call<O>) -> Result<Option<Response>> {
    let (fields, name) = (call.fields(), call.param("name"));
    let (max_leases, role) = (fields.integer("max_leases")?, fields.text("role")?);
    if max_leases <= 0 {
        return bad("'max_leases' must be a positive integer");
    }
    if SCOPE_BYTES_MAX < role.len().max(fields.text("path")?.len()) {
        return bad(format!(
            "'path' and 'role' must be at most {SCOPE_BYTES_MAX} bytes"
        ));
    }
    let former = stored(&call.session, name).await?;
    // A restored quota applies at any level, so an operator must be able to raise it.
    if former.is_none() {
        call.storage.require_level(3, "a lease-count quota")?;
    }
    // Raising a limit must not make the quota global.
    let kept = former.filter(|it| it.is_in_root_namespace());
    let kept = kept.filter(|_| !fields.has("path") && !fields.has("role"));
    let ((mount, suffix), role, inheritable) = match kept {
        Some(it) => (
            (it.mount_path, it.path_suffix),
            it.role,
            Some(it.inheritable),
        ),
        None => (scope(call, &role).await?, role, None),
    };
    let quotas = LeaseQuotas::load(&call.session).await?;
    let others = quotas.of(&mount).iter().map(Arc::as_ref);
    refuse_duplicate(others, name, (&suffix.to_lowercase(), &role.to_lowercase()))?;
    let stored = json!({
        "id": uuid(),
        "type": "lease-count",
        "name": name,
        "namespace_path": "root",
        "mount_path": mount,
        "path_suffix": suffix,
        "role": role,
        "max_leases": max_leases,
        "inheritable": fields.boolean("inheritable")?.or(inheritable).unwrap_or(mount.is_empty()),
    });
    change(call, |batch| put(batch, &format!("{RULES}{name}"), &stored)).await
}

pub(crate) async fn delete<O>(call: &Call<O>) -> Result<Option<Response>> {
    change(call, |batch| {
        batch.begin_removal();
        batch.delete(&format!("{RULES}{}", call.param("name")));
    })
    .await
}
