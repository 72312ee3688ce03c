//! Connects the released [`Backend`] to the [parts](super::parts), in both directions: Holdfast's
//! storages implement `Backend` through their parts, and a program's own `Backend` gets parts.

use std::any::Any;
use std::future::ready;
use std::sync::Arc;

use tokio::sync::watch;

use super::feed::{Applied, AppliedCommand};
use super::gossip::Gossip;
use super::measure::Metric;
use super::notes::Noted;
use super::parts::{History, Lifecycle, Log, Membership, Notice, Pending};
use super::timeline::{Event, EventKind};
use super::verification::{Step, Verification};
use super::{
    ArchiveSource, Backend, BoxFuture, JoinGrant, JoinRequest, Leadership, MemberWish,
    NoticeSource, Physical, PhysicalError, Problem, RaftRole, RaftStatus, Reader, RestoreEntries,
    ServerInfo,
};
use crate::membership::{
    AutopilotConfig, ClusterHealth, Forecast, KeyringDigest, Labels, PeerKeys,
};
use crate::types::{Outcome, Term, Transaction};

/// The error of a storage without a [`Membership`].
pub(crate) const NO_RAFT: &str = "raft backend not in use";
const NO_LOG: &str = "raft storage is not in use";

/// The parts of `backend`.
pub fn parts_of(backend: Arc<dyn Backend>) -> Arc<dyn Lifecycle> {
    let own = Arc::clone(&backend).parts();
    match own.and_then(|it| it.downcast().ok()) {
        Some(own) => *own,
        None => Arc::new(Foreign(backend)),
    }
}

/// A storage that implements only the released trait.
struct Foreign(Arc<dyn Backend>);

fn refused<T>(reason: &str) -> Result<T, PhysicalError> {
    let reason = reason.to_owned();
    Err(PhysicalError::Refused { reason })
}

fn failed<'a, T: Send + 'a>(reason: &str) -> Pending<'a, T> {
    Box::pin(ready(refused(reason)))
}

/// After `=` comes the result of a storage that lacks the part.
macro_rules! bridge {
    (
        Physical { $($p:ident($($pa:ident: $pt:ty),*) -> $pr:ty;)* }
        Lifecycle { $($l:ident($($la:ident: $lt:ty),*) -> $lr:ty;)* }
        Membership { $($m:ident($($ma:ident: $mt:ty),*) -> $mr:ty = $m_absent:expr;)* }
        Log { $($g:ident($($ga:ident: $gt:ty),*) -> $gr:ty = $g_absent:expr;)* }
    ) => {
        impl<T: Lifecycle> Backend for T {
            fn parts(self: Arc<Self>) -> Option<Box<dyn Any>> {
                Some(Box::new(self as Arc<dyn Lifecycle>))
            }
            fn raft_role(&self) -> RaftRole {
                match (self.membership(), self.log()) {
                    (None, _) => RaftRole::None,
                    (_, None) => RaftRole::Election,
                    _ => RaftRole::Storage,
                }
            }
            $(fn $l(&self, $($la: $lt),*) -> $lr { Lifecycle::$l(self, $($la),*) })*
            $(fn $m(&self, $($ma: $mt),*) -> $mr {
                match self.membership() { Some(it) => it.$m($($ma),*), None => $m_absent }
            })*
            $(fn $g(&self, $($ga: $gt),*) -> $gr {
                match self.log() { Some(it) => it.$g($($ga),*), None => $g_absent }
            })*
        }

        impl Physical for Foreign {
            $(fn $p(&self, $($pa: $pt),*) -> $pr { self.0.$p($($pa),*) })*
        }

        impl Lifecycle for Foreign {
            fn membership(&self) -> Option<&dyn Membership> {
                (self.0.raft_role() != RaftRole::None).then_some(self)
            }
            fn log(&self) -> Option<&dyn Log> {
                (self.0.raft_role() == RaftRole::Storage).then_some(self)
            }
            fn history(&self) -> Option<&dyn History> {
                None
            }
            fn local_view(&self) -> Pending<'_, Arc<dyn Reader>> {
                Box::pin(ready(Ok(self.0.local())))
            }
            $(fn $l(&self, $($la: $lt),*) -> $lr { self.0.$l($($la),*) })*
        }

        impl Membership for Foreign {
            fn fork(&self) -> u32 {
                0
            }
            fn keep_fork(&self, number: u32) -> Pending<'_, ()> {
                match number {
                    0 => Box::pin(ready(Ok(()))),
                    _ => failed("this storage cannot join a copy that was made for a drill"),
                }
            }
            fn peer_keys(&self) -> Option<PeerKeys> {
                None
            }
            fn add_to_timeline(&self, _: EventKind, _: &str) {}
            $(fn $m(&self, $($ma: $mt),*) -> $mr { self.0.$m($($ma),*) })*
        }

        impl Log for Foreign {
            fn unapplied_writes<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Vec<Transaction>> {
                Box::pin(ready(Vec::new()))
            }
            fn verify(&self, _: Step) -> Pending<'_, Verification> {
                failed("this storage has no raft state to verify")
            }
            $(fn $g(&self, $($ga: $gt),*) -> $gr { self.0.$g($($ga),*) })*
        }
    };
}

bridge! {
    Physical {
        confirmed() -> Pending<'_, Arc<dyn Reader>>;
        first_view() -> Pending<'_, Arc<dyn Reader>>;
        local() -> Arc<dyn Reader>;
        tentative() -> BoxFuture<'_, Option<Arc<dyn Reader>>>;
        commit(transaction: Transaction) -> Pending<'_, Outcome>;
        commit_removal(transaction: Transaction) -> Pending<'_, Outcome>;
        commit_in(term: Term, transaction: Transaction) -> Pending<'_, Outcome>;
        commit_removal_in(term: Term, transaction: Transaction) -> Pending<'_, Outcome>;
    }
    Lifecycle {
        bootstrap(cluster_id: [u8; 16]) -> Pending<'_, ()>;
        disown() -> Pending<'_, ()>;
        start(tls_keyring: PeerKeys) -> Pending<'_, ()>;
        start_joined(grant: JoinGrant) -> Pending<'_, ()>;
        begin_anew() -> Pending<'_, ()>;
        stop() -> BoxFuture<'_, ()>;
        set_tls_keyring(tls_keyring: PeerKeys) -> Result<(), PhysicalError>;
        serve_gossip(gossip: Arc<dyn Gossip>) -> ();
        node_id() -> String;
        cluster_id() -> Option<[u8; 16]>;
        is_member() -> bool;
        leadership() -> watch::Receiver<Leadership>;
        servers() -> (u64, Vec<ServerInfo>);
        status() -> RaftStatus;
        metrics() -> Vec<Metric>;
        problems() -> Vec<Problem>;
    }
    Membership {
        incarnation() -> u64 = 0;
        take_bootstrap_permit() -> Pending<'_, bool> = failed(NO_RAFT);
        note_storage_term(term: u64) -> () = ();
        peers_file_error() -> Option<String> = None;
        suggest_addresses(addresses: Vec<String>) -> () = ();
        admit(joiner: JoinRequest) -> Pending<'_, ()> = failed(NO_RAFT);
        remove(node_id: String, force: bool) -> Pending<'_, ()> = failed(NO_RAFT);
        change_vote(node_id: String, votes: bool, force: bool) -> Pending<'_, ()> = failed(NO_RAFT);
        forecast(node_id: &str, wish: MemberWish) -> Result<Forecast, PhysicalError> = refused(NO_RAFT);
        step_down() -> Pending<'_, ()> = failed(NO_RAFT);
        hand_over(node_id: String) -> Pending<'_, ()> = failed(NO_RAFT);
        committed_servers() -> Pending<'_, (u64, Vec<ServerInfo>)> = failed(NO_RAFT);
        members_without(keyring: KeyringDigest) -> Vec<String> = Vec::new();
        api_address_of(node_id: &str) -> Option<String> = None;
        cluster_health() -> Result<ClusterHealth, PhysicalError> = refused(NO_RAFT);
        autopilot() -> AutopilotConfig = AutopilotConfig::default();
        set_autopilot(config: AutopilotConfig) -> () = ();
        labels() -> Labels = Labels::default();
        set_labels(labels: Labels) -> () = ();
        timeline() -> Vec<Event> = Vec::new();
    }
    Log {
        applied_between(base: u64, last: u64) -> Option<Vec<AppliedCommand>> = None;
        applied_after(base: u64, last: u64) -> Option<Vec<Applied>> = None;
        notes_from(first: u64, view: &dyn Reader, limit: usize) -> Vec<Noted> = Vec::new();
        await_applied(index: u64) -> Pending<'_, ()> = Box::pin(ready(Err(PhysicalError::NotRunning)));
        archive_source() -> Pending<'_, ArchiveSource> = failed(NO_LOG);
        check_room_to_found(state_bytes: u64) -> Result<(), PhysicalError> = Ok(());
        found(cluster_id: [u8; 16], entries: RestoreEntries) -> Pending<'_, ()> = failed(NO_LOG);
        check_room_to_restore(state_bytes: u64) -> Result<(), PhysicalError> = Ok(());
        restore(entries: RestoreEntries) -> Pending<'_, ()> = failed(NO_LOG);
        has_enabled_tables() -> bool = false;
        enable_tables() -> Pending<'_, ()> = Box::pin(ready(Ok(())));
        purge(index: u64) -> Result<Vec<String>, PhysicalError> = refused(NO_LOG);
        successions() -> Vec<Vec<u8>> = Vec::new();
        serve_notices(source: NoticeSource) -> () = ();
        request_notice(address: String, anchor: [u8; 32]) -> BoxFuture<'_, Option<Notice>> = Box::pin(ready(None));
    }
}
