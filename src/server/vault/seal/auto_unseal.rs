//! The background work of an auto seal: unsealing, migration, rewrapping and token renewal.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::Seal;
use super::phase::{Cause, Input};
use super::root_key::rotated;
use crate::barrier::STORED_ROOT_KEY_PATH;
use crate::logical::bad;
use crate::physical::Reader;
use crate::types::StoredValue;
use crate::vault::auto_seal::emergency::EMERGENCY_KEY;
use crate::vault::auto_seal::{
    ArchiveSeal, Seals, Unwrapped, Wrapper, copied_recovery_key, emergency, put_wrapped_keys,
};
use crate::vault::storage::seal_config::{SealConfig, stored_seal_config};
use crate::vault::storage::{Batch, Committed, Session};
use crate::vault::tasks::{Backoff, Tasks, Wake, When};
use crate::vault::{Result, VaultError, lock};

const IF_KEY_IS_LOST: &str = "If the seal's key is lost, open each node with `operator unseal \
     -emergency`, and add -migrate to move to a new seal";
const IF_LEAVING_SEAL: &str = "Only to migrate away from that seal, add disabled = \"true\" to it";
const POLL: Duration = Duration::from_millis(250);
/// How often an unsealed node checks the key service while nothing changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// The part of `sys/seal-status` that describes auto-unseal.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AutoSealStatus {
    /// The node is configured with an auto seal.
    pub recovery_seal: bool,
    /// Storage is still under the seal to migrate from.
    pub migration: bool,
    /// Why the last attempt to unseal, migrate or rewrap failed.
    pub warning: Option<String>,
}

#[derive(Default)]
pub(super) struct AutoSealState {
    seals: Seals,
    /// How often the credentials of `seals` were replaced.
    reloads: u64,
    /// Only the disabled seal opens storage. Tells two seals of one type apart.
    needs_disabled_seal: bool,
    pub(super) warning: Option<String>,
}

/// The stored root key and seal, when the keyring was opened, whether the node is active, whether it may
/// unseal itself, and the count of reloads. A change of any of them calls for maintenance.
type Inputs = (
    Option<(StoredValue, SealConfig)>,
    Option<Instant>,
    bool,
    bool,
    u64,
);

/// When a seal's credentials are renewed next; `None` if they never expire.
struct Renewal {
    backoff: Backoff,
    due: Option<Instant>,
    is_failing: bool,
    reloads: u64,
}

impl Default for Renewal {
    fn default() -> Self {
        Self {
            backoff: Backoff::default(),
            due: Some(Instant::now()),
            is_failing: false,
            reloads: 0,
        }
    }
}

impl Renewal {
    /// `slot` is the seal's position in [`Seals::iter`].
    async fn step(&mut self, owner: &Seal, slot: usize) -> Result<()> {
        let reloads = reloads(owner);
        let fresh = Self {
            reloads,
            ..Self::default()
        };
        let Some(seal) = owner.seals().iter().nth(slot).cloned() else {
            return Ok(());
        };
        if self.reloads == reloads && self.due.is_none_or(|due| Instant::now() < due) {
            return Ok(());
        }
        self.reloads = reloads;
        let pause = match seal.renew().await {
            Ok(lifetime) => {
                *self = fresh;
                lifetime.map(|lifetime| lifetime / 3)
            }
            Err(error) => {
                if !std::mem::replace(&mut self.is_failing, true) {
                    tracing::warn!("{error}; will retry");
                }
                Some(self.backoff.next())
            }
        };
        self.due = pause.and_then(|pause| Instant::now().checked_add(pause));
        Ok(())
    }
}

impl Seal {
    /// Installs the configured seals and starts unsealing.
    pub(crate) fn start_auto_unseal(self: &Arc<Self>, seals: Seals, tasks: &Tasks) {
        // Without a stanza the only work is to report a missing one.
        let interval = if seals.is_empty() { 20 * POLL } else { POLL };
        let count = seals.iter().count();
        lock(&self.auto_seal).seals = seals;
        for slot in 0..count {
            let task = ("seal credentials", When::Always, Wake::Every(POLL));
            tasks.spawn(task, self, move |seal, renewal: &mut Renewal| {
                Box::pin(renewal.step(seal, slot))
            });
        }
        let task = ("auto-unseal", When::Always, Wake::Every(interval));
        tasks.spawn(task, self, |seal, state| {
            Box::pin(maintain_if_due(seal, state))
        });
    }

    /// Takes the credentials of each stanza that still names the same key. Another key or
    /// type needs a restart, which checks that it opens storage.
    pub(crate) fn reload_credentials(&self, mut new: Seals) {
        let mut state = lock(&self.auto_seal);
        state.reloads += 1;
        let Seals { current, disabled } = &mut state.seals;
        for (held, new) in [
            (current, new.current.take()),
            (disabled, new.disabled.take()),
        ] {
            match (held, new) {
                (Some(held), Some(new)) if held.has_key_of(&new) => *held = new,
                (None, None) => {}
                _ => tracing::warn!("the seal stanza names another key; restart to apply it"),
            }
        }
    }

    pub(crate) fn seals(&self) -> Seals {
        lock(&self.auto_seal).seals.clone()
    }

    /// Never contacts the key service.
    pub(crate) async fn auto_seal_status(&self) -> AutoSealStatus {
        let migration = is_migration_pending(self).await;
        let state = lock(&self.auto_seal);
        AutoSealStatus {
            recovery_seal: state.seals.current.is_some(),
            migration,
            warning: state.warning.clone(),
        }
    }

    /// The auto seal that protects storage, which is the old one until a migration
    /// commits; `None` for Shamir.
    pub(crate) async fn seal_in_use(&self, session: &Session) -> Result<Option<Wrapper>> {
        let unwrapped = unwrap_or_advise(self, session.reader.as_ref()).await?;
        Ok(unwrapped.map(|unwrapped| unwrapped.seal))
    }

    /// The seal for archives of the storage in `session`.
    pub(crate) async fn archive_seal(&self, session: &Session) -> Result<ArchiveSeal> {
        let stored = session.stored(STORED_ROOT_KEY_PATH).await?;
        let has_opened = |seal: &&Wrapper| stored.as_deref().is_some_and(|it| seal.has_opened(it));
        let key = &session.unsealed.unseal_key;
        let is_enabled = emergency::is_enabled(&*session.reader, &session.unsealed).await?;
        let fallback = is_enabled.then(|| emergency::derived_key(key));
        if let Some(seal) = self.seals().iter().find(has_opened) {
            return Ok(ArchiveSeal::Auto(seal.clone(), Handle::current(), fallback));
        }
        match self.seal_in_use(session).await {
            Ok(Some(seal)) => Ok(ArchiveSeal::Auto(seal, Handle::current(), fallback)),
            Ok(None) => Ok(ArchiveSeal::Shamir(key.clone())),
            Err(error) => fallback.map(ArchiveSeal::Shamir).ok_or(error),
        }
    }
}

fn reloads(seal: &Seal) -> u64 {
    lock(&seal.auto_seal).reloads
}

async fn maintain_if_due(
    seal: &Seal,
    (backoff, last): &mut (Backoff, Option<(Inputs, Instant)>),
) -> Result<()> {
    let stored = seal.backend.local().value(STORED_ROOT_KEY_PATH).await?;
    let stored = stored.zip(SealConfig::read(&*seal.backend.local()).await?);
    let opened_at = seal.storage.keys().map(|held| held.since);
    let inputs = (
        stored,
        opened_at,
        seal.storage.is_active(),
        may_auto_unseal(seal),
        reloads(seal),
    );
    if last
        .as_ref()
        .is_none_or(|(known, due)| *known != inputs || *due <= Instant::now())
    {
        let is_done = maintain_seal(seal).await;
        let pause = if is_done {
            *backoff = Backoff::default();
            CHECK_INTERVAL
        } else {
            backoff.next()
        };
        *last = Some((inputs, Instant::now() + pause));
    }
    Ok(())
}

/// Whether the operator asked to leave a seal that no longer opens storage.
fn leaves_lost_seal(seal: &Seal) -> bool {
    let intent = lock(&seal.state).phase.opened_with();
    intent.is_emergency && intent.may_migrate
}

async fn is_migration_pending(owner: &Seal) -> bool {
    let seals = owner.seals();
    if leaves_lost_seal(owner) {
        return true;
    }
    if seals.is_empty() {
        return false;
    }
    match owner.last_known.seal_config(&*owner.backend).await {
        Ok(Some(stored)) if !stored.is_auto() => seals.current.is_some(),
        Ok(Some(stored)) if stored.kind == seals.kind() => {
            lock(&owner.auto_seal).needs_disabled_seal
        }
        Ok(Some(stored)) => seals.disabled.is_some_and(|seal| seal.kind == stored.kind),
        _ => false,
    }
}

/// Checks the `migrate` field of `sys/unseal`. It stays acceptable after the
/// migration, so that one procedure works whether or not a crash interrupted it.
pub(super) async fn check_migrate_option(seal: &Seal, migrate: bool) -> Result<()> {
    if migrate && seal.seals().is_empty() {
        return bad("can't perform a seal migration, no migration seal found");
    }
    // The cluster may have completed the migration while this node was away.
    let current = lock(&seal.state).absence.seal().map(SealConfig::is_auto);
    let is_over = current == Some(false) && seal.seals().current.is_none();
    let is_sealed = seal.storage.is_sealed();
    if !migrate && !is_over && is_sealed && is_migration_pending(seal).await {
        return bad("migrate option not provided and seal migration is pending");
    }
    Ok(())
}

/// Unwraps the root key. An error names emergency unseal, if that is a way out.
pub(super) async fn unwrap_or_advise(
    seal: &Seal,
    reader: &dyn Reader,
) -> Result<Option<Unwrapped>> {
    let seals = seal.seals();
    let mut error = match seals.unwrap_root_key(reader).await {
        Err(error) => error,
        unwrapped => return unwrapped,
    };
    // An unsealed node lacks the stanza because the cluster has just migrated to that seal.
    let lacks_stanza = |stored: SealConfig| !seals.has(&stored.kind);
    if seal.storage.is_sealed() && SealConfig::read(reader).await?.is_some_and(lacks_stanza) {
        error = VaultError::Internal(format!("{error}. {IF_LEAVING_SEAL}"));
    }
    if reader.value(EMERGENCY_KEY).await?.is_some() {
        error = VaultError::Internal(format!("{error}. {IF_KEY_IS_LOST}"));
    }
    Err(error)
}

async fn unwrap_and_note(seal: &Seal, reader: &dyn Reader) -> Result<Option<Unwrapped>> {
    let unwrapped = unwrap_or_advise(seal, reader).await?;
    lock(&seal.auto_seal).needs_disabled_seal = unwrapped.as_ref().is_some_and(|it| it.is_disabled);
    seal.apply(Input::SealWorks);
    Ok(unwrapped)
}

async fn auto_unseal(seal: &Seal) -> Result<()> {
    if !may_auto_unseal(seal) {
        return Ok(());
    }
    let local = seal.backend.local();
    let unwrapped = unwrap_and_note(seal, local.as_ref()).await?;
    if is_migration_pending(seal).await {
        seal.apply(Input::MigrationFound);
        return Ok(());
    }
    let Some(unwrapped) = unwrapped else {
        return Ok(());
    };
    let recovery_key = unwrapped.recovery_key(local.as_ref()).await?;
    drop(local);
    let _guard = seal.transition.lock().await;
    if seal.storage.is_sealed() && may_auto_unseal(seal) {
        seal.apply(Input::Emergency(false));
        seal.open(recovery_key).await?;
    }
    Ok(())
}

async fn update_stored_seal(seal: &Seal) -> Result<()> {
    if (seal.seals().is_empty() && !leaves_lost_seal(seal)) || !seal.storage.is_active() {
        // Warns if this node could not unseal after a restart.
        return unwrap_and_note(seal, seal.backend.local().as_ref())
            .await
            .map(drop);
    }
    let session = seal.storage.session().await?;
    let unwrapped = match unwrap_and_note(seal, session.reader.as_ref()).await {
        Err(_) if leaves_lost_seal(seal) => None,
        unwrapped => unwrapped?,
    };
    if is_migration_pending(seal).await {
        return migrate_seal(seal, &session).await;
    }
    match unwrapped {
        Some(unwrapped) => rewrap(seal, &session, &unwrapped.seal).await,
        None => Ok(()),
    }
}

/// One transaction replaces every seal entry, so a crash leaves one seal or the other.
async fn migrate_seal(owner: &Seal, session: &Session) -> Result<()> {
    if !lock(&owner.state).phase.opened_with().may_migrate {
        return bad("a seal migration is pending: restart and unseal this node with -migrate");
    }
    owner.storage.require_upgraded_cluster("seal migration")?;
    let (seals, held) = (owner.seals(), &session.unsealed);
    let shares = stored_seal_config(session).await?;
    let batch = rotated(session, seals.current.as_ref(), &held.unseal_key, &shares).await?;
    commit_seal(owner, batch).await?;
    lock(&owner.auto_seal).needs_disabled_seal = false;
    owner.apply(Input::SealWorks);
    tracing::info!(
        from = shares.kind,
        to = seals.kind(),
        "seal migration complete"
    );
    Ok(())
}

/// Moves the stored keys to the latest version of the wrapping key.
async fn rewrap(owner: &Seal, session: &Session, seal: &Wrapper) -> Result<()> {
    let held = &session.unsealed;
    let stored = session.stored(STORED_ROOT_KEY_PATH).await?;
    let copy = copied_recovery_key(session.reader.as_ref(), &held.barrier).await?;
    if copy.is_some()
        && seal
            .is_latest(stored.as_deref().unwrap_or_default())
            .await?
    {
        return Ok(());
    }
    let mut batch = session.batch();
    batch.expect(STORED_ROOT_KEY_PATH, stored.as_deref());
    let root_key = held.barrier.keyring().root_key();
    put_wrapped_keys(seal, &mut batch, root_key, &held.unseal_key).await?;
    commit_seal(owner, batch).await?;
    tracing::info!("rewrapped the stored keys with the latest seal key");
    Ok(())
}

async fn commit_seal(seal: &Seal, batch: Batch<'_>) -> Result<()> {
    seal.storage.refuse_during_restore()?;
    if seal.storage.commit(batch).await? == Committed::Conflict {
        return bad("the stored keys changed during the operation");
    }
    seal.storage.make_known().await;
    Ok(())
}

pub(super) fn may_auto_unseal(seal: &Seal) -> bool {
    let is_allowed = (lock(&seal.state).phase.cause()).is_none_or(Cause::allows_auto_unseal);
    is_allowed && !seal.is_awaiting_storage() && !seal.storage.is_removed()
}

/// Unseals, migrates or rewraps as needed. Reports a failure in the log and in
/// `sys/seal-status`, and returns whether it succeeded.
pub(super) async fn maintain_seal(seal: &Seal) -> bool {
    let _turn = seal.auto_seal_turn.lock().await;
    let is_sealed = seal.storage.is_sealed();
    let (action, result) = if is_sealed {
        ("auto-unseal", auto_unseal(seal).await)
    } else {
        ("seal maintenance", update_stored_seal(seal).await)
    };
    let warning = result
        .as_ref()
        .err()
        .map(|error| format!("{action} failed, will retry: {error}"));
    if let Some(warning) = &warning {
        tracing::warn!("{warning}");
    }
    lock(&seal.auto_seal).warning = warning;
    result.is_ok()
}
