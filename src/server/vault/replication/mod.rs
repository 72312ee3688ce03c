//! Disaster recovery (DR) replication between clusters. `docs/internals/replication.md`
//! argues the guarantees.
//!
//! Invariants: a secondary changes replicated entries only to reach a state that its primary
//! committed, and every change of role or primary rewrites the stored keyring, which fails
//! all transactions prepared before it.

mod access;
mod activation;
mod copy;
mod follower;
pub(super) mod fuzzing;
mod health;
mod history;
mod keys;
mod promotion;
mod retry;
mod roles;
mod routes;
mod scope;
mod source;
mod state;
mod status;
mod wire;

use std::sync::{Arc, Mutex};

use crate::physical::parts::Lifecycle;
use crate::vault::events::{Event, Subscriber};
use crate::vault::seal::Seal;
use crate::vault::storage::Storage;
use crate::vault::storage::dr::Role;
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::{VaultError, VaultOptions, lock};
pub(super) use access::{Admission, admit, has_operation_token};
pub(super) use health::problem;
pub(super) use routes::routes;
pub(super) use scope::without_dr_state;
pub(super) use state::new_fence;

type Call = crate::vault::call::Call<Arc<Replication>>;
type Route = crate::logical::Route<Call>;

/// A node's part in replication. Everything durable is in [`state`].
pub(super) struct Replication {
    storage: Arc<Storage>,
    backend: Arc<dyn Lifecycle>,
    options: Arc<VaultOptions>,
    seal: Arc<Seal>,
    activity: Mutex<status::Activity>,
    history: history::History,
}

impl Subscriber for Replication {
    fn on_event(&self, event: Event) {
        if matches!(event, Event::Sealed | Event::SteppedDown) {
            let mut activity = lock(&self.activity);
            activity.reset_upstream();
            activity.secondaries.clear();
        }
    }
}

impl Replication {
    pub(super) fn new(storage: &Arc<Storage>, seal: &Arc<Seal>) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            backend: Arc::clone(storage.backend()),
            options: Arc::clone(storage.options()),
            seal: Arc::clone(seal),
            activity: Mutex::default(),
            history: history::History::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let task = (
            "DR replication",
            When::Unsealed,
            Wake::Every(retry::RETRY_INTERVAL),
        );
        tasks.spawn(task, self, |this, ()| Box::pin(follower::step(this)));
        let task = ("DR announcements", When::Active, Wake::Every(2 * TICK));
        tasks.spawn(task, self, |this, due| {
            Box::pin(promotion::announce(this, due))
        });
    }

    /// `replication_dr_mode` of `sys/health`.
    pub(super) async fn dr_mode(&self) -> &'static str {
        if self.backend.log().is_none() {
            return Role::Disabled.name();
        }
        // Not through a session: a health check must not wait for the lifecycle lock.
        let stored = match self.storage.keys() {
            Some(held) => Role::read(self.backend.local().as_ref(), &held.barrier)
                .await
                .ok(),
            None => None,
        };
        stored.unwrap_or_else(|| self.storage.dr_role()).name()
    }
}

fn failed(error: impl ToString) -> VaultError {
    VaultError::Internal(error.to_string())
}
