//! Restores archives of the whole state, with checks against restoring a wrong file.

use std::fs::File;
use std::sync::Arc;

use serde_json::json;

use super::archived::{Archived, PeerKeyringAfter};
use super::external::{Report, cluster_entries};
use super::kept_keys::kept_keys;
use super::variants::keeps_shares;
use super::{Backups, drill, unsupported};
use crate::logical::{bad, data};
use crate::physical::RestoreEntries;
use crate::vault::auto_seal::Seals;
use crate::vault::members::{labels, lineage};
use crate::vault::replication::without_dr_state;
use crate::vault::seal::OpenError;
use crate::vault::storage::restore_status::{Progress, RestoreOptions, RestoreTurn, Restoring};
use crate::vault::storage::seal_config::{SealConfig, read_seal_config};
use crate::vault::storage::{PEER_KEYRING, SUCCESSION, Session, Unsealed};
use crate::vault::{Response, Result, VaultError, blocking, object};

/// A verified archive. No other is accepted until it is applied or dropped.
pub struct AcceptedSnapshot {
    entries: RestoreEntries,
    turn: RestoreTurn,
}

/// What a restore and its dry run both work out.
pub(super) struct Plan {
    pub(super) archived: Archived,
    /// The keys that this node will hold afterwards. `None`: the archive is another cluster's, and
    /// the node will seal itself.
    pub(super) opened: Option<Arc<Unsealed>>,
    /// Entries that replace the archive's.
    pub(super) overrides: Vec<(String, Vec<u8>)>,
    pub(super) report: Report,
}

/// On an error, records it as the outcome of the restore.
pub(crate) fn accepted(
    entries: Result<RestoreEntries>,
    turn: RestoreTurn,
) -> Result<AcceptedSnapshot> {
    match entries {
        Ok(entries) => Ok(AcceptedSnapshot { entries, turn }),
        Err(error) => {
            turn.end(Some(&error));
            Err(error)
        }
    }
}

impl Backups {
    pub(crate) async fn accept(
        &self,
        spooled: File,
        options: RestoreOptions,
    ) -> Result<AcceptedSnapshot> {
        let founds = false;
        let turn = self.storage.begin_restore(Restoring { options, founds })?;
        let entries = self.entries_to_restore(spooled, options, &turn).await;
        accepted(entries, turn)
    }

    pub(crate) async fn apply(&self, accepted: AcceptedSnapshot) -> Result<()> {
        let AcceptedSnapshot { entries, turn } = accepted;
        tracing::info!("restoring a snapshot");
        turn.replace();
        let founds = turn.founds;
        let restored = match founds {
            true => self.found(without_dr_state(entries)).await,
            false => self
                .storage
                .log()?
                .restore(entries)
                .await
                .map_err(VaultError::from),
        };
        turn.end(restored.as_ref().err());
        restored?;
        tracing::info!("snapshot restored");
        // Follow a changed keyring and cluster name now, rather than in the next request.
        match self.seal.follow_storage().await {
            // Until the members record the restore, the snapshot's keys unseal none of them.
            Err(VaultError::Sealed) if !founds => match self.storage.make_known().await.pop() {
                Some(warning) => Err(VaultError::Internal(warning)),
                None => Ok(()),
            },
            Ok(_) | Err(VaultError::Sealed) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn examine(&self, spooled: File, options: RestoreOptions) -> Result<Response> {
        let mut plan = self.plan(spooled, options, &Arc::default()).await?;
        (self.replication)
            .dr_state_after_restore(plan.opened.as_deref(), true)
            .await?;
        drop(self.compare(&mut plan, None).await?);
        examined(plan).await
    }

    async fn plan(
        &self,
        spooled: File,
        options: RestoreOptions,
        progress: &Arc<Progress>,
    ) -> Result<Plan> {
        if options.drill {
            self.storage.require_level(drill::LEVEL, "drill mode")?;
        }
        let (archived, mut opened) = self.verified(spooled, options, progress).await?;
        let mut overrides = Vec::new();
        if let Some(opened) = &mut opened {
            overrides = kept_keys(self, &archived.opening, opened, options.force).await?;
        }
        let mut plan = Plan {
            archived,
            opened: opened.map(Arc::new),
            overrides,
            report: Report::new(options),
        };
        // Verification may have taken minutes, during which leadership may have changed.
        self.name_effects(&self.storage.session().await?, &mut plan)
            .await?;
        (plan.report.external)
            .name_audit_devices(&self.storage, &plan.archived, plan.opened.clone())
            .await;
        Ok(plan)
    }

    async fn entries_to_restore(
        &self,
        spooled: File,
        options: RestoreOptions,
        turn: &RestoreTurn,
    ) -> Result<RestoreEntries> {
        let mut plan = self.plan(spooled, options, &turn.progress).await?;
        let dr_state = self
            .replication
            .dr_state_after_restore(plan.opened.as_deref(), false)
            .await?;
        let preserved = self.compare(&mut plan, Some(turn)).await?;
        let Plan {
            archived,
            opened,
            mut overrides,
            report,
        } = plan;
        overrides.extend(dr_state);
        let session = self.storage.session().await?;
        if let Some(opened) = &opened {
            let schedule = self.schedules.kept_schedule(&session, &opened.barrier);
            overrides.extend(schedule.await?);
            overrides.extend(labels::after_restore(&session, &opened.barrier).await);
        }
        overrides.extend(cluster_entries(&session).await?);
        let branch = self.schedules.branch_after_restore(
            &session,
            archived.opening.branch(),
            report.inherits_schedules,
        );
        overrides.extend(branch.await?);
        overrides.extend(report.marks());
        let lineage = lineage::after_restore(
            &self.storage,
            &session,
            &archived.opening,
            opened.as_deref(),
        );
        overrides.extend(lineage.await?);
        let peer_keyring = session.value(PEER_KEYRING).await?.unwrap_or_default();
        let (peer_keyring, succession) = match opened {
            Some(opened) => {
                let peer_keyring = opened.barrier.encrypt(PEER_KEYRING, &peer_keyring);
                let succession = session.stored(SUCCESSION).await?;
                // The successor record describes the current shares, so keep it only with them.
                let root_key = archived.opening.sealed_root_key();
                let unseal_key = &session.unsealed.unseal_key;
                let has_same_shares = unseal_key.open_root_key(root_key).is_ok();
                let succession = succession.filter(|_| has_same_shares);
                let succession = succession.map(|word| word.to_vec());
                (PeerKeyringAfter::Present(peer_keyring), succession)
            }
            None => {
                let succession = self.seal.succession(
                    &session,
                    archived.opening.sealed_root_key(),
                    archived.opening.seal_config(),
                );
                (PeerKeyringAfter::OfArchive, succession)
            }
        };
        report.announce(turn);
        let progress = Arc::clone(&turn.progress);
        let entries =
            blocking(move || archived.into_entries(peer_keyring, succession, &progress)).await?;
        let overrides = overrides.into_iter().map(Ok);
        Ok(preserved.apply(Box::new(without_dr_state(entries).chain(overrides))))
    }

    /// The archive, and its keys if this node can open it.
    async fn verified(
        &self,
        spooled: File,
        options: RestoreOptions,
        progress: &Arc<Progress>,
    ) -> Result<(Archived, Option<Unsealed>)> {
        let session = self.storage.session().await?;
        let seal = match options.force {
            true => None,
            false => Some(self.seal.archive_seal(&session).await?),
        };
        let held = Arc::clone(&session.unsealed);
        // A forced restore also repairs a cluster whose seal configuration is unreadable.
        let has_auto_seal = (read_seal_config(&session).await).is_ok_and(|it| it.is_auto());
        drop(session);
        let archived = verified_archive(spooled, progress).await?;
        archived.check_whole(options)?;
        if let Some(seal) = seal
            && let Err(error) = archived.check_seal(seal).await
            && !self.has_former_seal(&held, &archived).await
        {
            return Err(error);
        }
        let config = archived.opening.seal_config();
        match SealConfig::parse(config) {
            // Every member has the feature already, even one that this leader has never heard from.
            Some(config) if config.is_auto() && has_auto_seal => {}
            Some(config) if config.is_auto() => {
                self.storage.require_upgraded_cluster("auto-unseal")?
            }
            _ => check_seal(config, &self.seal.seals())?,
        }
        self.storage.log()?.check_room_to_restore(archived.bytes)?;
        // The present seal replaces that of an archive that the node opens, so only others need theirs.
        let error = match self.seal.reopen_or_unwrap(&held, &archived.opening).await {
            Ok(opened) => return Ok((archived, Some(opened))),
            Err(error) => error,
        };
        check_seal(config, &self.seal.seals())?;
        match error {
            OpenError::WrongRootKey => Ok((archived, None)),
            // After such a restore the node could neither open storage nor seal.
            OpenError::Other(error) => bad(format!(
                "refused to restore: the restored data could not be decrypted: {error}"
            )),
        }
    }

    /// Whether the archive is this cluster's, under an auto seal that is still configured.
    async fn has_former_seal(&self, held: &Unsealed, archived: &Archived) -> bool {
        let checking = async {
            let keys = self.seal.reopen(held, &archived.opening).await.ok()?;
            let then = Session::new(Arc::new(archived.opening.clone()), Arc::new(keys));
            keeps_shares(held, &then).await.ok().filter(|it| *it)?;
            archived
                .check_seal(self.seal.archive_seal(&then).await.ok()?)
                .await
                .ok()
        };
        checking.await.is_some()
    }
}

/// The response of a dry run.
pub(super) async fn examined(plan: Plan) -> Result<Response> {
    let Plan {
        mut archived,
        opened,
        overrides,
        report,
    } = plan;
    for (key, value) in overrides {
        archived.opening.keep(key, &value);
    }
    let unsupported = match archived.metadata.zip(opened.clone()) {
        Some((entries, unsealed)) => {
            Some(unsupported::report(&Session::new(entries, unsealed)).await?)
        }
        None => None,
    };
    let config = SealConfig::read(&archived.opening).await?;
    let config = config.as_ref();
    let cluster = opened.as_ref().map(|opened| &opened.cluster);
    let meta = archived.archive.meta();
    let servers: Vec<&str> = meta.servers.iter().map(|server| &*server.id).collect();
    let mut shown = object(json!({
        "dry_run": true,
        "index": meta.index,
        "term": meta.term,
        "servers": servers,
        "entries": archived.archive.entry_count(),
        "bytes": archived.bytes,
        "seal_type": config.map(|config| &config.kind),
        "secret_shares": config.map(|config| config.secret_shares),
        "secret_threshold": config.map(|config| config.secret_threshold),
        // Another cluster's name and id are readable only with its keys.
        "cluster_name": cluster.map(|cluster| &cluster.name),
        "cluster_id": cluster.map(|cluster| &cluster.id),
        "seals": opened.is_none(),
        "unsupported": unsupported,
    }));
    shown.extend(report.shown());
    Ok(data(shown))
}

/// Runs the checks that need no keys.
pub(crate) async fn verified_archive(spooled: File, progress: &Arc<Progress>) -> Result<Archived> {
    let progress = Arc::clone(progress);
    blocking(move || Archived::verify(spooled, &progress)).await
}

/// Refuses an archive whose type of seal this node is not configured with.
pub(super) fn check_seal(config: &[u8], seals: &Seals) -> Result<()> {
    let refuse = |why: &str| {
        let text = format!("refused to restore: Holdfast could not unseal the snapshot: {why}");
        Err(VaultError::BadRequest(text))
    };
    match SealConfig::parse(config) {
        Some(config) if !config.is_auto() || seals.has(&config.kind) => Ok(()),
        Some(config) => refuse(&format!(
            "its seal type is {:?}, and this node has no such seal stanza",
            config.kind
        )),
        None => refuse("its seal configuration is invalid"),
    }
}

#[cfg(test)]
mod seal_tests {
    use super::*;

    #[test]
    fn archive_is_taken_only_if_shares_can_unseal_it() {
        let config = |kind: &str, threshold: u8| {
            let config = json!({"type": kind, "secret_shares": 3, "secret_threshold": threshold});
            config.to_string()
        };
        for sound in [config("shamir", 2), config("", 3)] {
            assert!(
                check_seal(sound.as_bytes(), &Seals::default()).is_ok(),
                "{sound}"
            );
        }
        for (unsound, says) in [
            (config("awskms", 1), "its seal type is \"awskms\""),
            (config("shamir", 4), "configuration is invalid"),
            ("{}".to_owned(), "configuration is invalid"),
        ] {
            let refused = check_seal(unsound.as_bytes(), &Seals::default())
                .unwrap_err()
                .to_string();
            assert!(refused.contains(says), "{refused}");
        }
    }
}
