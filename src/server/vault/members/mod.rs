//! The cluster's members: admission, membership changes, autopilot, and the peer keyring.

pub(super) mod admission;
pub(super) mod advertisement;
pub(super) mod autopilot_paths;
mod autopilot_state;
pub(super) mod drill;
pub(super) mod forming;
pub(super) mod key_notice;
pub(super) mod labels;
pub(super) mod lineage;
pub(super) mod member_paths;
mod peer_keyring;
pub(super) mod raft_paths;
pub(super) mod rollback;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use zeroize::Zeroizing;

use crate::barrier::random_bytes;
use crate::membership::AutopilotConfig;
use crate::physical::measure::{Measured, Series};
use crate::physical::parts::Lifecycle;
use crate::types::StoredValue;
use crate::vault::events::{Event, Subscriber};
use crate::vault::storage::Storage;
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::{Result, VaultOptions, lock};
use admission::Rates;
use peer_keyring::PeerKeyringState;

type Call = crate::vault::call::Call<Arc<Members>>;
type Route = crate::logical::Route<Call>;

pub(super) struct Members {
    storage: Arc<Storage>,
    backend: Arc<dyn Lifecycle>,
    options: Arc<VaultOptions>,
    generate_peer_keyring: fn() -> Vec<u8>,
    peer_keyring: Mutex<PeerKeyringState>,
    challenge_seed: Zeroizing<[u8; 32]>,
    challenge_rates: Mutex<Rates>,
    /// The configuration file's settings, which apply until storage holds some.
    autopilot_initial: AutopilotConfig,
    /// Locked while the stored entry is read and applied.
    autopilot: tokio::sync::Mutex<autopilot_paths::Followed>,
    /// The stored labels that the backend was last given.
    labels: Mutex<Option<StoredValue>>,
    /// The term in which this node stored its address.
    advertised: Mutex<Option<u64>>,
    /// The leader's samples of the time since it last heard from a member.
    silence: Series,
    /// Spares each request a lookup of [`forming::FORMING`].
    has_formed: AtomicBool,
}

impl Members {
    pub(super) fn new(storage: &Arc<Storage>, generate_peer_keyring: fn() -> Vec<u8>) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            backend: Arc::clone(storage.backend()),
            options: Arc::clone(storage.options()),
            generate_peer_keyring,
            peer_keyring: Mutex::default(),
            challenge_seed: random_bytes(),
            challenge_rates: Mutex::default(),
            autopilot_initial: (storage.backend().membership())
                .map_or_else(Default::default, |it| it.autopilot()),
            autopilot: tokio::sync::Mutex::default(),
            labels: Mutex::default(),
            advertised: Mutex::default(),
            silence: Series::default(),
            has_formed: AtomicBool::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        if let Some(log) = self.backend.log() {
            log.serve_notices(key_notice::source(Arc::downgrade(&self.storage)));
        }
        let task = ("member settings", When::Unsealed, Wake::OnLeadership);
        tasks.spawn(task, self, |members, ()| {
            Box::pin(members.follow_settings())
        });
        let task = ("peer keyring", When::Unsealed, Wake::Every(TICK));
        tasks.spawn(task, self, |members, ()| Box::pin(members.maintain_keys()));
        let task = ("drill mode", When::Unsealed, Wake::OnLeadership);
        tasks.spawn(task, self, |members, is_kept| {
            Box::pin(drill::maintain(members, is_kept))
        });
        let task = ("cluster formation", When::Active, Wake::OnLeadership);
        tasks.spawn(task, self, |members, ()| Box::pin(members.finish_forming()));
    }

    async fn follow_settings(&self) -> Result<()> {
        if self.backend.membership().is_none() {
            return Ok(());
        }
        if self.storage.is_active() {
            let silences = self
                .backend
                .status()
                .peers
                .into_values()
                .filter_map(|(_, silence)| silence);
            silences.for_each(|milliseconds| self.silence.note(milliseconds as f64));
        }
        let session = self.storage.local_session().await?;
        self.follow_autopilot(&session.unsealed).await;
        self.follow_labels(&session).await;
        drop(session);
        self.advertise().await;
        Ok(())
    }

    /// `vault.raft.leader.lastContact`.
    pub(super) fn last_contact(&self) -> Measured {
        Measured::Summary(self.silence.read())
    }
}

impl Subscriber for Members {
    fn on_event(&self, event: Event) {
        match event {
            Event::Sealed => {
                lock(&self.peer_keyring).forget_live();
                self.has_formed.store(false, Ordering::Relaxed);
            }
            // The peer keyring in use survives, so that a rollback cannot bring back a retired key.
            Event::StateReplaced => *lock(&self.advertised) = None,
            _ => {}
        }
    }
}
