//! Compares the present state with a snapshot's, and carries over what `preserve_external` and
//! `preserve_revocations` keep. `docs/internals/outside.md` says why that is atomic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::runtime::Handle;

use super::archived::OpeningEntries;
use super::external::{Report, is_own};
use super::loaded_snapshot::entries::LoadedReader;
use super::restore::Plan;
use super::{Backups, credentials};
use crate::logical::{
    Backend, COMPARED_FOLDERS, Consequence, External, PASSWORD_POLICIES, Rollback, bad,
};
use crate::physical::{PhysicalError, Reader, RestoreEntries};
use crate::vault::mounts::{MountStorage, MountTable, StoredMount};
use crate::vault::replication::new_fence;
use crate::vault::storage::restore_status::RestoreTurn;
use crate::vault::storage::{Batch, Committed, Session, keys_below};
use crate::vault::tokens::LEASES;
use crate::vault::tokens::rollback::{LEASE, compare_leases};
use crate::vault::{Result, blocking, internal};

/// The two states, and what the restore takes from the first.
pub(super) struct Comparison {
    pub(super) live: Arc<Session>,
    pub(super) restored: Arc<Session>,
    /// Storage keys of live entries, which are read only while they are restored.
    pub(super) kept: Vec<String>,
    /// Encrypted for the restored state. They replace entries of `kept`.
    pub(super) merged: Vec<(String, Vec<u8>)>,
    /// Keys of the archive's entries, which `kept` and `merged` may set again.
    pub(super) dropped: BTreeSet<String>,
    /// As in a [`Rollback`].
    managed: Arc<BTreeMap<String, String>>,
    /// As in a [`Rollback`], of all mounts.
    password_policies: BTreeSet<String>,
}

/// How a preserving restore changes the archive's entries.
#[derive(Default)]
pub(super) struct Preserved {
    added: Option<RestoreEntries>,
    dropped: BTreeSet<String>,
}

impl Preserved {
    pub(super) fn apply(self, entries: RestoreEntries) -> RestoreEntries {
        let Self { added, dropped } = self;
        let entries =
            entries.filter(move |it| !matches!(it, Ok((key, _)) if dropped.contains(key)));
        Box::new(entries.chain(added.into_iter().flatten()))
    }
}

impl Backups {
    /// Completes the plan's report. `turn` is `None` in a dry run.
    pub(super) async fn compare(
        &self,
        plan: &mut Plan,
        turn: Option<&RestoreTurn>,
    ) -> Result<Preserved> {
        let term = self.backend.leadership().borrow().term;
        let preserves = plan.report.options.preserving().is_some();
        let comparison = match self.comparison(plan, turn).await {
            Ok(comparison) if preserves => comparison,
            outcome => {
                plan.report.require(preserves, outcome.map(drop))?;
                return Ok(Preserved::default());
            }
        };
        let Comparison {
            live,
            restored,
            kept,
            merged,
            dropped,
            ..
        } = comparison;
        let (runtime, leadership) = (Handle::current(), self.backend.leadership());
        let kept = kept.into_iter().filter_map(move |key| {
            let plaintext = runtime.block_on(live.value(&key)).transpose()?;
            let stored = plaintext.map(|it| restored.unsealed.barrier.encrypt(&key, &it));
            Some(
                stored
                    .map(|stored| (key, stored))
                    .map_err(|it| refused(&it.to_string())),
            )
        });
        // Only this leader has paused its writes. The log keeps a restore within one term.
        let last = std::iter::once_with(move || {
            let is_same_term = leadership.borrow().term == term;
            (!is_same_term).then(|| Err(refused("the leader changed during the restore")))
        });
        let added = kept.chain(merged.into_iter().map(Ok)).chain(last.flatten());
        let added = Some(Box::new(added) as RestoreEntries);
        Ok(Preserved { added, dropped })
    }

    async fn comparison(&self, plan: &mut Plan, turn: Option<&RestoreTurn>) -> Result<Comparison> {
        let (live, options) = (self.storage.session().await?, plan.report.options);
        let own_keys = plan.opened.clone().filter(|keys| is_own(&live, keys));
        let is_own = own_keys.is_some();
        let held = Arc::clone(&live.unsealed);
        drop(live);
        // Another cluster's snapshot has nothing of this one's.
        let mut entries: Arc<dyn Reader> = Arc::new(OpeningEntries::default());
        if is_own {
            let (all, scratch) = (plan.archived.entries()?, Arc::clone(&self.scratch));
            let wanted = all.filter(|it| it.as_ref().map_or(true, |(key, _)| is_compared(key)));
            entries = Arc::new(blocking(move || LoadedReader::extract(&scratch, 0, wanted)).await?);
        }
        if let Some(turn) = turn.filter(|_| options.preserving().is_some()) {
            self.pause_writes(turn).await?;
        }
        let mut comparison = Comparison {
            live: Arc::new(self.storage.session().await?),
            restored: Arc::new(Session::detached(entries, own_keys.unwrap_or(held))),
            kept: Vec::new(),
            merged: Vec::new(),
            dropped: BTreeSet::new(),
            managed: Arc::default(),
            password_policies: BTreeSet::new(),
        };
        let report = &mut plan.report;
        let engines = comparison.compare_engines(report).await;
        if !options.preserve_external {
            (comparison.kept, comparison.merged, comparison.dropped) = Default::default();
        }
        report.require(options.preserve_external, engines)?;
        if is_own {
            let credentials = comparison.compare_credentials(report).await;
            report.require(options.preserve_revocations, credentials)?;
        }
        Ok(comparison)
    }

    /// Afterwards a view has every write that will be acknowledged before the restore. A write that
    /// passed the pause has the old fence, so it precedes this commit or fails.
    async fn pause_writes(&self, turn: &RestoreTurn) -> Result<()> {
        turn.pause_writes();
        let session = self.storage.session().await?;
        let (barrier, mut batch) = (&session.unsealed.barrier, session.batch());
        for (path, stored) in new_fence(barrier, barrier.keyring()) {
            batch.put_plain(&path, stored);
        }
        batch.begin_removal();
        match self.storage.commit(batch).await? {
            Committed::Applied => Ok(()),
            Committed::Conflict => internal("the keyring changed during the restore: try again"),
        }
    }
}

impl Comparison {
    async fn compare_engines(&mut self, report: &mut Report) -> Result<()> {
        let live = MountTable::read(&self.live).await?;
        let restored = MountTable::read(&self.restored).await?;
        let (now, then) = (external_mounts(&live), external_mounts(&restored));
        self.managed = Arc::new(self.managed_accounts(&live).await?);
        let disabled = then.iter().filter(|(uuid, _)| !now.contains_key(*uuid));
        for (uuid, (mount, external)) in now.iter().chain(disabled) {
            let (before, is_new) = (
                (self.kept.len(), self.merged.len()),
                !then.contains_key(uuid),
            );
            let moved_from = then.get(uuid).map(|(it, _)| it.entry.api_path());
            let moved_from = moved_from.filter(|it| *it != mount.entry.api_path());
            let undoes_any = self.compare_mount(mount, external, report).await?;
            if !undoes_any && is_new {
                self.kept.truncate(before.0);
                self.merged.truncate(before.1);
            } else if is_new && report.options.preserve_external {
                self.merged.truncate(before.1);
                self.keep_path(mount, (&live, &restored))?;
                (self.kept).extend(keys_below(&self.live, mount.entry.data_prefix()).await?);
            } else if let Some(path) = moved_from.filter(|_| report.options.preserve_external)
                && self.kept[before.0..]
                    .iter()
                    .any(|it| it.starts_with(LEASES))
            {
                self.keep_path(mount, (&live, &restored))?;
                let effect = format!("the mount stays here with its leases, instead of at {path}");
                let name = mount.entry.api_path();
                (report.external).add(Consequence::new(LEASE, name, effect));
            }
        }
        match report.options.preserve_external {
            true => self.keep_password_policies(report).await,
            false => Ok(()),
        }
    }

    /// Without its policy, a kept connection or role could make no password.
    async fn keep_password_policies(&mut self, report: &mut Report) -> Result<()> {
        for name in self.password_policies.iter().filter(|it| !it.is_empty()) {
            let key = format!("{PASSWORD_POLICIES}{name}");
            let item = |effect| {
                Consequence::new(
                    "password policy",
                    format!("sys/policies/password/{name}"),
                    effect,
                )
            };
            match (self.restored.value(&key).await?, self.live.value(&key).await?) {
                (None, Some(_)) => {
                    report.preserved.add(item("kept"));
                    self.kept.push(key);
                }
                (Some(then), Some(now)) if then != now => report.external.add(item(
                    "it goes back to the snapshot's rules, also for the connections and roles that stay",
                )),
                _ => {}
            }
        }
        Ok(())
    }

    async fn managed_accounts(&self, live: &MountTable) -> Result<BTreeMap<String, String>> {
        let mut managed = BTreeMap::new();
        for mount in live.secrets().map(|mount| &mount.entry) {
            if let Some(databases) = mount.backend().and_then(Backend::databases) {
                let roles = (databases.accounts)(MountStorage::of(Arc::clone(&self.live), mount));
                let by_account = |(role, account): (String, _)| (account, mount.api_path() + &role);
                managed.extend(roles.await?.into_iter().map(by_account));
            }
        }
        Ok(managed)
    }

    /// Returns whether an exact restore would undo anything.
    async fn compare_mount(
        &mut self,
        mount: &StoredMount,
        external: &External,
        report: &mut Report,
    ) -> Result<bool> {
        let (mount, path) = (&mount.entry, mount.entry.api_path());
        let restored = MountStorage::of(Arc::clone(&self.restored), mount);
        let live = MountStorage::of(Arc::clone(&self.live), mount);
        let mut rollback = Rollback::new(live, restored.clone());
        rollback.managed = Arc::clone(&self.managed);
        let mut found = (external.compare)(rollback).await?;
        let mut batch = Batch::new(&self.restored.unsealed.barrier);
        restored.drain_into(&mut batch);
        self.dropped.extend(batch.deleted());
        self.merged.extend(batch.into_puts());
        (self.kept).extend(found.kept.iter().map(|key| mount.data_prefix() + key));
        if external.databases.is_some() {
            let states = (&*self.live, &*self.restored);
            found
                .undone
                .extend(compare_leases(states, &path, &mut self.kept).await?);
        }
        let undoes_any = !found.undone.is_empty();
        self.password_policies.append(&mut found.password_policies);
        let named = |item: Consequence| Consequence {
            name: format!("{path}{}", item.name),
            ..item
        };
        for item in found.undone.into_iter().map(named) {
            match report.options.preserve_external {
                true => report.preserved.add(Consequence {
                    effect: "kept".to_owned(),
                    ..item
                }),
                false => report.external.add(item),
            }
        }
        if report.options.preserve_external {
            found.unavoidable.append(&mut found.side_effects);
        }
        (found.unavoidable.into_iter().map(named)).for_each(|it| report.external.add(it));
        Ok(undoes_any)
    }

    /// Keeps the mount table's entry of a mount that was enabled or moved after the snapshot.
    fn keep_path(
        &mut self,
        mount: &StoredMount,
        (live, restored): (&MountTable, &MountTable),
    ) -> Result<()> {
        let path = mount.entry.api_path();
        if let Some(other) = restored
            .conflict(&path)
            .filter(|it| it.uuid() != mount.entry.uuid())
        {
            return bad(format!(
                "preserve_external cannot keep the mount {path}, because the snapshot has another \
                 at {}. Move it with `secrets move`, which revokes its leases and so drops their \
                 database accounts, or restore without preserve_external, which loses its keys, \
                 passwords and leases",
                other.api_path()
            ));
        } else if live.is_legacy || restored.is_legacy {
            return bad(format!(
                "preserve_external cannot add the mount {path} to a mount table in Vault's format"
            ));
        }
        self.kept.push(mount.storage_path.clone());
        Ok(())
    }
}

/// By UUID, which stays when a mount moves.
fn external_mounts(table: &MountTable) -> BTreeMap<&str, (&StoredMount, &'static External)> {
    let mounts = table.secrets().filter(|mount| !mount.entry.is_tainted());
    let mounts = mounts.filter_map(|mount| {
        let external = mount.entry.backend()?.engine()?.external.as_ref()?;
        Some((mount.entry.uuid(), (&**mount, external)))
    });
    mounts.collect()
}

/// Whether a comparison reads the snapshot's entry at `key`.
fn is_compared(key: &str) -> bool {
    let mut segments = key.split('/');
    let is_of_engine = match segments.next() {
        Some("core") => true,
        Some("logical") => segments
            .nth(1)
            .is_some_and(|it| COMPARED_FOLDERS.contains(&it)),
        _ => key.starts_with(LEASES) || key.starts_with(PASSWORD_POLICIES),
    };
    is_of_engine || credentials::is_compared(key)
}

fn refused(reason: &str) -> PhysicalError {
    let reason = format!("failed to preserve the present state: {reason}");
    PhysicalError::Refused { reason }
}
