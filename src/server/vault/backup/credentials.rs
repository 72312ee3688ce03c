//! Finds the credentials that a restore would bring back, and carries over what
//! `preserve_revocations` keeps. A credential that the present state lacks counts as ended.

use std::sync::Arc;

use super::external::Report;
use super::rollback::Comparison;
use crate::logical::{Consequence, Rollback};
use crate::vault::controls::quotas;
use crate::vault::mounts::{MountEntry, MountStorage, MountTable, StoredMount};
use crate::vault::storage::{Batch, keys_below};
use crate::vault::tokens::revival::{self, Revival};
use crate::vault::{Result, identity};

const AUTH_METHOD: &str = "auth method";

/// Whether the comparison reads the snapshot's entry at `key`.
pub(super) fn is_compared(key: &str) -> bool {
    let mut segments = key.split('/');
    match segments.next() {
        Some("auth") => true,
        Some("logical") => segments.nth(1) == Some("packer"),
        _ => revival::is_compared(key) || key.starts_with("sys/quotas/"),
    }
}

impl Comparison {
    pub(super) async fn compare_credentials(&mut self, report: &mut Report) -> Result<()> {
        let (live, restored) = (Arc::clone(&self.live), Arc::clone(&self.restored));
        let batch = || Batch::new(&restored.unsealed.barrier);
        let mut tokens = Revival::new(&live, &restored);
        for name in tokens.names().await? {
            let (mut writes, mut kept) = (batch(), Vec::new());
            let undone = tokens.compare(&name, &mut writes, &mut kept).await?;
            self.record(report, undone, writes, kept);
        }
        if let Some(lockout) = tokens
            .lockout()
            .filter(|_| report.options.preserve_revocations)
        {
            report.external.add(lockout);
        }
        let (mut writes, mut kept) = (batch(), Vec::new());
        let mut undone = tokens.compare_roles(&mut writes, &mut kept).await?;
        let (revived, blocked) =
            identity::rollback::compare((&live, &restored), &mut writes).await?;
        undone.extend(revived);
        blocked.into_iter().for_each(|it| report.external.add(it));
        self.record(report, undone, writes, kept);
        let now = MountTable::read(&live).await?;
        let then = MountTable::read(&restored).await?;
        for mount in then.auths().filter(|it| !it.entry.is_tainted()) {
            let mut enabled = now
                .auths()
                .map(|it| &it.entry)
                .filter(|it| !it.is_tainted());
            match enabled.find(|it| it.uuid() == mount.entry.uuid()) {
                Some(mount) => self.compare_method(mount, report).await?,
                None => self.disable_again(mount, then.is_legacy, report).await?,
            }
        }
        Ok(())
    }

    async fn compare_method(&mut self, mount: &MountEntry, report: &mut Report) -> Result<()> {
        // Nobody can log in to a method that Holdfast does not serve, or change it.
        let Some(method) = mount.auth_method() else {
            return Ok(());
        };
        let restored = MountStorage::of(Arc::clone(&self.restored), mount);
        let live = MountStorage::of(Arc::clone(&self.live), mount);
        let mut found = (method.rollback)(Rollback::new(live, restored.clone())).await?;
        let keys = Arc::clone(&self.restored.unsealed);
        let mut writes = Batch::new(&keys.barrier);
        restored.drain_into(&mut writes);
        for item in &mut found.undone {
            item.name.insert_str(0, &mount.api_path());
        }
        let kept = found.kept.iter().map(|key| mount.data_prefix() + key);
        self.record(report, found.undone, writes, kept.collect());
        Ok(())
    }

    /// Its tokens were revoked with it, so they need nothing here.
    async fn disable_again(
        &mut self,
        mount: &StoredMount,
        is_legacy: bool,
        report: &mut Report,
    ) -> Result<()> {
        let (restored, path) = (Arc::clone(&self.restored), mount.entry.api_path());
        let mut writes = Batch::new(&restored.unsealed.barrier);
        let folders = mount.entry.lockout_folders().into_iter();
        for folder in folders.chain([mount.entry.data_prefix()]) {
            for key in keys_below(&restored, folder).await? {
                writes.delete(&key);
            }
        }
        if !is_legacy {
            writes.delete(&mount.storage_path);
            quotas::follow_mount(&restored, &mut writes, &path, None).await?;
        } else if report.options.preserve_revocations {
            let effect =
                "it comes back empty, because the snapshot's mount table has Vault's format";
            (report.external).add(Consequence::new(AUTH_METHOD, &path, effect));
        }
        let effect = "it was disabled, and admits logins again";
        let undone = vec![Consequence::new(AUTH_METHOD, path, effect)];
        self.record(report, undone, writes, Vec::new());
        Ok(())
    }

    /// Reports `undone`. With `preserve_revocations`, `writes` and the live entries `kept` prevent it.
    fn record(
        &mut self,
        report: &mut Report,
        undone: Vec<Consequence>,
        writes: Batch<'_>,
        kept: Vec<String>,
    ) {
        if !report.options.preserve_revocations {
            return undone.into_iter().for_each(|it| report.external.add(it));
        }
        for mut item in undone {
            item.effect.insert_str(0, "prevented: ");
            report.preserved.add(item);
        }
        self.dropped.extend(writes.deleted());
        self.merged.extend(writes.into_puts());
        self.kept.extend(kept);
    }
}
