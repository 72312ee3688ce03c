//! The seal: init, unseal, seal, and every change of the keys that open storage.
//!
//! `docs/internals/owners.md` has the lock order.

mod absence;
mod auto_unseal;
mod bootstrap;
mod consent;
pub(super) mod emergency_unseal;
mod farewell;
pub(super) mod handover;
mod init;
mod join;
pub(super) mod key_rotation;
mod migration;
pub(super) mod new_shares;
mod opening;
mod pending_rekey;
mod phase;
pub(super) mod root_generation;
pub(super) mod root_key;
pub(super) mod seal_proof;
mod self_init;
mod status;
pub(super) mod successor;
mod takeover;
mod unseal;

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::physical::PhysicalError;
use crate::physical::parts::Lifecycle;
use crate::vault::events::{Event, Subscriber};
use crate::vault::join::Joiner;
use crate::vault::members::Members;
use crate::vault::storage::{SERVING_WITHIN, Storage, Unsealed};
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::{Result, VaultError, lock};
use absence::Absence;
use auto_unseal::AutoSealState;
pub use auto_unseal::AutoSealStatus;
use consent::Consents;
pub use migration::{MIGRATION, refuse_migrating};
pub(super) use opening::{OpenError, open_keyring};
use phase::{Cause, Input, Phase};
use successor::follow_successor;
pub(super) use unseal::decode_share;
#[cfg(test)]
pub(super) use {bootstrap::open_without_keyring, unseal::open_local};

type Call = crate::vault::call::Call<Arc<Seal>>;
type Route = crate::logical::Route<Call>;

/// How long handing over leadership may delay sealing.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Seal {
    this: Weak<Self>,
    storage: Arc<Storage>,
    backend: Arc<dyn Lifecycle>,
    members: Arc<Members>,
    joiner: Arc<Joiner>,
    /// Held to change the keys, or to start or stop Raft. A request takes it only to follow a
    /// new keyring.
    transition: tokio::sync::Mutex<()>,
    init_turn: tokio::sync::Mutex<()>,
    auto_seal_turn: tokio::sync::Mutex<()>,
    state: Mutex<SealState>,
    auto_seal: Mutex<AutoSealState>,
    consents: Mutex<Consents>,
    last_known: status::LastKnown,
}

#[derive(Default)]
struct SealState {
    phase: Phase,
    absence: Absence,
    was_removed: bool,
}

impl SealState {
    fn apply(&mut self, input: Input) {
        if matches!(input, Input::Opened | Input::Closed(_) | Input::Abandoned) {
            self.absence = Absence::default();
        }
        self.phase = std::mem::take(&mut self.phase).next(input);
    }
}

impl Subscriber for Seal {
    fn on_event(&self, event: Event) {
        match event {
            // A secondary may take copy after copy, and must still yield an operation token.
            Event::StateReplaced if self.storage.dr_role().is_secondary() => {}
            Event::Sealed | Event::SteppedDown | Event::StateReplaced => {
                *lock(&self.consents) = Consents::default()
            }
            // `follow_keyring` has dropped the shares together with the old role.
            Event::DrRoleChanged => {}
            Event::Unsealed | Event::BecameActive => {}
        }
    }
}

impl Seal {
    #[cfg(test)]
    pub(super) async fn delay_transitions(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.transition.lock().await
    }

    pub(super) fn new(
        storage: &Arc<Storage>,
        members: &Arc<Members>,
        joiner: &Arc<Joiner>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            storage: Arc::clone(storage),
            backend: Arc::clone(storage.backend()),
            members: Arc::clone(members),
            joiner: Arc::clone(joiner),
            transition: tokio::sync::Mutex::default(),
            init_turn: tokio::sync::Mutex::default(),
            auto_seal_turn: tokio::sync::Mutex::default(),
            state: Mutex::new(SealState {
                was_removed: storage.is_removed(),
                ..SealState::default()
            }),
            auto_seal: Mutex::default(),
            consents: Mutex::default(),
            last_known: status::LastKnown::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let task = ("seal", When::Always, Wake::OnLeadership);
        tasks.spawn(task, self, |seal, ()| Box::pin(seal.follow_cluster()));
        let task = ("key rotation", When::Active, Wake::OnLeadership);
        tasks.spawn(task, self, |seal, is_failing| {
            Box::pin(key_rotation::maintain(seal, is_failing))
        });
        let task = ("key notices", When::Always, Wake::Every(TICK));
        tasks.spawn(task, self, |seal, state| {
            Box::pin(absence::maintain(seal, state))
        });
    }

    /// Seals a node that was removed or whose storage was superseded, or else follows the keyring.
    async fn follow_cluster(&self) -> Result<()> {
        let is_removed = self.storage.is_removed();
        let was_removed = std::mem::replace(&mut lock(&self.state).was_removed, is_removed);
        if !was_removed && is_removed {
            tracing::warn!("this node was removed from the cluster: sealing");
            let _guard = self.transition.lock().await;
            self.close_barrier(Cause::Start);
            self.backend.stop().await;
        } else if let Some(held) = self.storage.keys()
            && !follow_successor(self, &held).await
            && let Err(error) = self.follow_storage().await
// Health reports a database that is down or wrong.
&& !matches!(error, VaultError::Physical(PhysicalError::Unavailable { .. }))
        {
            tracing::warn!(%error, "failed to check the keyring in storage");
        }
        Ok(())
    }

    /// Transfers leadership, seals, and stops Raft.
    pub(super) async fn shutdown(&self) {
        let _guard = self.transition.lock().await;
        if let Some(membership) = self
            .backend
            .membership()
            .filter(|_| self.storage.is_active())
        {
            let handed_over = tokio::time::timeout(HAND_OVER_WITHIN, membership.step_down());
            if let Ok(Err(error)) = handed_over.await {
                tracing::info!(%error, "sealing without transferring leadership");
            }
        }
        self.close_barrier(Cause::Request);
        self.backend.stop().await;
        tracing::info!("vault is sealed");
    }

    fn apply(&self, input: Input) {
        lock(&self.state).apply(input);
    }

    fn opened(&self, keys: Unsealed) {
        self.apply(Input::Opened);
        self.storage.set_keys(Some(Arc::new(keys)));
        self.storage.announce(Event::Unsealed);
        tracing::info!("vault is unsealed");
    }

    fn close_barrier(&self, cause: Cause) {
        self.storage.set_keys(None);
        self.apply(Input::Closed(cause));
        self.storage.announce(Event::Sealed);
    }

    /// Whether the node has its key, and unseals when the cluster's storage has arrived.
    fn is_awaiting_storage(&self) -> bool {
        self.joiner.is_joining() || lock(&self.state).phase.is_catching_up()
    }
}

/// Waits for `work` up to [`SERVING_WITHIN`]; after that it continues in the background.
async fn wait_briefly(work: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
    match tokio::time::timeout(SERVING_WITHIN, tokio::spawn(work)).await {
        Ok(Ok(result)) => result,
        Ok(Err(error)) => Err(VaultError::Internal(error.to_string())),
        Err(_) => Ok(()),
    }
}
