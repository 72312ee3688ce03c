//! A restore's report of its effects on clients and other systems: `external` and `preserved`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::Backups;
use super::archived::Archived;
use super::auto_snapshots::{CONFIGS, continuous_name, destinations};
use super::restore::Plan;
use crate::builtin::REGISTRY;
use crate::logical::{Backend, Consequence, bad};
use crate::vault::auto_seal::emergency::{self, EMERGENCY_KEY};
use crate::vault::mounts::{MountStorage, MountTable};
use crate::vault::storage::outside::{
    CLUSTER_ENTRIES, DRILL, LAPSED_EMERGENCY_UNSEAL, LAPSED_SCHEDULE, MARK,
};
use crate::vault::storage::restore_status::{RestoreOptions, RestoreTurn};
use crate::vault::storage::seal_config::read_seal_config;
use crate::vault::storage::{Session, Unsealed, keys_below};
use crate::vault::tokens::rollback::{LEASE, RENEWAL};
use crate::vault::{Result, object};

/// Further items of a kind are only counted.
const ITEMS_MAX: usize = 1000;
const DATABASE: &str = "database";
const DESTINATION: &str = "snapshot destination";
const ON_DATABASE: &str = "this cluster will rotate passwords and drop accounts";
const ON_DESTINATION: &str = "this cluster will write snapshots";
const ENCRYPTED: &str = "the address is encrypted until the cluster is unsealed";

#[derive(Default)]
pub(super) struct Items(BTreeMap<&'static str, (Vec<Consequence>, usize)>);

pub(super) struct Report {
    pub(super) options: RestoreOptions,
    pub(super) external: Items,
    pub(super) preserved: Items,
    /// The snapshot is another cluster's, and has snapshot schedules.
    pub(super) inherits_schedules: bool,
    /// The restore sets these entries of [`CLUSTER_ENTRIES`].
    marks: BTreeSet<&'static str>,
}

impl Items {
    pub(super) fn add(&mut self, item: Consequence) {
        let (items, count) = self.0.entry(item.kind).or_default();
        *count += 1;
        if *count <= ITEMS_MAX {
            items.push(item);
        }
    }

    pub(super) fn push(&mut self, kind: &'static str, name: &str, effect: impl Into<String>) {
        self.add(Consequence::new(kind, name, effect));
    }

    pub(super) fn incomplete(&mut self, reason: &str) {
        self.push("unreadable entry", reason, "this list is incomplete");
    }

    pub(super) fn shown(&self) -> Vec<Value> {
        let mut shown = Vec::new();
        for (kind, (items, count)) in &self.0 {
            let item =
                |name: &str, effect: &str| json!({"kind": kind, "name": name, "effect": effect});
            shown.extend(items.iter().map(|it| item(&it.name, &it.effect)));
            if items.len() < *count {
                shown.push(item("…", &format!("and {} more", count - items.len())));
            }
        }
        shown
    }
}

impl Report {
    pub(super) fn new(options: RestoreOptions) -> Self {
        Self {
            options,
            external: Items::default(),
            preserved: Items::default(),
            inherits_schedules: false,
            marks: options.drill.then_some(DRILL).into_iter().collect(),
        }
    }

    pub(super) fn is_drill(&self) -> bool {
        self.options.drill
    }

    /// A failed comparison fails a restore that preserves its results. Any other goes on, because a
    /// restore is also the remedy for a state that cannot be read.
    pub(super) fn require(&mut self, is_preserved: bool, outcome: Result<()>) -> Result<()> {
        match outcome {
            Err(error) if !is_preserved => self.external.incomplete(&error.to_string()),
            outcome => outcome?,
        }
        Ok(())
    }

    pub(super) fn marks(&self) -> Vec<(String, Vec<u8>)> {
        (self.marks.iter())
            .map(|path| ((*path).to_owned(), MARK.to_vec()))
            .collect()
    }

    pub(super) fn shown(&self) -> Map<String, Value> {
        object(json!({
            "drill": self.is_drill(),
            "preserve_revocations": self.options.preserve_revocations,
            "external": self.external.shown(),
            "preserved": self.preserved.shown(),
        }))
    }

    /// Puts the report in the restore's status, and a summary in the log. Neither gets a whole
    /// lease id, with which any token can shorten the lease.
    pub(super) fn announce(mut self, turn: &RestoreTurn) {
        let kinds = self.external.0.iter_mut().chain(&mut self.preserved.0);
        let leases = kinds.filter(|(kind, _)| [LEASE, RENEWAL].contains(kind));
        for lease in leases.flat_map(|(_, (items, _))| items) {
            if let Some((role, id)) = lease.name.rsplit_once('/').filter(|(_, id)| !id.is_empty()) {
                lease.name = format!("{role}/{}…", String::from_iter(id.chars().take(6)));
            }
        }
        turn.report(self.shown());
        for (kind, (items, count)) in &self.external.0 {
            match *kind {
                DATABASE | DESTINATION => items.iter().for_each(|it| {
                    tracing::warn!(kind, name = it.name, "after this restore, {}", it.effect);
                }),
                _ => tracing::warn!(kind, count, "this restore has effects outside the cluster"),
            }
        }
    }

    /// Names the databases and destinations that a cluster with the archive's state acts on.
    pub(super) async fn name_targets(&mut self, archived: &Archived, keys: Option<Arc<Unsealed>>) {
        let Some(metadata) = archived.metadata.clone() else {
            let effect =
                "the snapshot is too large to examine, and may have databases and destinations";
            return self.external.push(DATABASE, "…", effect);
        };
        let Some(keys) = keys else {
            return self.guess_targets(metadata.keys());
        };
        if let Err(error) = self
            .read_targets(Arc::new(Session::new(metadata, keys)))
            .await
        {
            self.external.incomplete(&error.to_string());
        }
    }

    async fn read_targets(&mut self, restored: Arc<Session>) -> Result<()> {
        for (name, place) in destinations(&restored).await? {
            (self.external).push(DESTINATION, &name, format!("{ON_DESTINATION} to {place}"));
        }
        let table = MountTable::read(&restored).await?;
        for mount in table.secrets().map(|mount| &mount.entry) {
            let Some(databases) = mount.backend().and_then(Backend::databases) else {
                continue;
            };
            for (path, address) in
                (databases.list)(MountStorage::of(restored.clone(), mount)).await?
            {
                let effect = format!("{ON_DATABASE} in {address}");
                self.external
                    .push(DATABASE, &(mount.api_path() + &path), effect);
            }
        }
        Ok(())
    }

    /// Storage keys are not encrypted, but mount paths are.
    fn guess_targets<'a>(&mut self, keys: impl Iterator<Item = &'a str>) {
        let mut mounts = BTreeMap::<&str, Vec<&str>>::new();
        for key in keys {
            if let Some(name) = key.strip_prefix(CONFIGS) {
                (self.external).push(DESTINATION, name, format!("{ON_DESTINATION}; {ENCRYPTED}"));
            } else if let Some((mount, key)) = key
                .strip_prefix("logical/")
                .and_then(|it| it.split_once('/'))
            {
                mounts.entry(mount).or_default().push(key);
            }
        }
        for databases in REGISTRY.iter().filter_map(Backend::databases) {
            for path in mounts.values().flat_map(|keys| (databases.guess)(keys)) {
                (self.external).push(DATABASE, &path, format!("{ON_DATABASE}; {ENCRYPTED}"));
            }
        }
    }
}

/// Whether the keys `restored` descend from the same initialization as those of `live`.
pub(super) fn is_own(live: &Session, restored: &Unsealed) -> bool {
    (live.unsealed.barrier.keyring()).shares_key_with(restored.barrier.keyring(), 1)
}

/// The cluster's [`CLUSTER_ENTRIES`].
pub(super) async fn cluster_entries(live: &Session) -> Result<Vec<(String, Vec<u8>)>> {
    let mut entries = Vec::new();
    for key in keys_below(live, CLUSTER_ENTRIES.to_owned()).await? {
        entries.extend(live.stored(&key).await?.map(|value| (key, value.to_vec())));
    }
    Ok(entries)
}

impl Backups {
    /// Reports what the restore means besides the engines' data.
    pub(super) async fn name_effects(&self, live: &Session, plan: &mut Plan) -> Result<()> {
        let Plan {
            archived,
            opened,
            overrides,
            report,
        } = plan;
        let (held, keys) = (&live.unsealed, opened.as_deref());
        if let Some(option) = report.options.preserving()
            && !keys.is_some_and(|keys| is_own(live, keys))
        {
            return bad(format!("{option} needs a snapshot of this cluster"));
        }
        let was_drill = self.storage.refuse_in_drill(live).await.is_err();
        report.options.drill |= was_drill;
        let is_foreign = keys.is_none_or(|keys| keys.cluster.id != held.cluster.id);
        // A DR secondary keeps its id, and takes another cluster's keys and data.
        let is_replaced = keys.is_some_and(|keys| !is_own(live, keys));
        if !report.is_drill() && (is_foreign || is_replaced) {
            report.name_targets(archived, opened.clone()).await;
        }
        if report.is_drill() && !was_drill && !is_foreign {
            let effect =
                "the snapshot is this cluster's own, which stops its backups and database work";
            report
                .external
                .push("drill mode", &held.cluster.name, effect);
        }
        if keys.is_none_or(|keys| !keys.unseal_key.matches(held.unseal_key.as_bytes())) {
            let name = match read_seal_config(live).await?.is_auto() {
                true => "recovery keys",
                false => "unseal keys",
            };
            let effect =
                "the present ones stop working, and those of the snapshot's time are valid";
            report.external.push("key shares", name, effect);
        }
        let has_emergency_unseal = match keys {
            Some(_) => overrides.iter().any(|(key, _)| key == EMERGENCY_KEY),
            None => archived.opening.has_emergency_key(),
        };
        if !has_emergency_unseal && emergency::is_enabled(&*live.reader, held).await? {
            let effect = "it ends, so recovery keys no longer open the cluster";
            report
                .external
                .push("emergency unseal", "sys/config/emergency-unseal", effect);
            report.marks.insert(LAPSED_EMERGENCY_UNSEAL);
        }
        // An unreadable entry must not block the restore that replaces it.
        let continuous = continuous_name(live)
            .await
            .unwrap_or_default()
            .filter(|_| keys.is_some());
        let stored = archived.metadata.iter().flat_map(|it| it.keys());
        let mut remaining = BTreeSet::from_iter(stored.filter_map(|it| it.strip_prefix(CONFIGS)));
        report.inherits_schedules = is_foreign && !remaining.is_empty();
        remaining.extend(continuous.as_deref());
        for name in live.reader.list(CONFIGS).await.unwrap_or_default() {
            if archived.metadata.is_some() && !remaining.contains(name.as_str()) {
                let effect = "it ends, because the snapshot lacks it: write it again";
                report.external.push("snapshot schedule", &name, effect);
                report
                    .marks
                    .extend(remaining.is_empty().then_some(LAPSED_SCHEDULE));
            }
        }
        Ok(())
    }
}
