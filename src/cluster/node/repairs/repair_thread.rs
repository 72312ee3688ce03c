//! The life of a repair (D-030): from a damaged directory to one that opens.
//!
//! The thread takes the same queue that the raft thread would: words of peers
//! come by it, and the order to stop. Messages of consensus are dropped, as if
//! this node were down.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::disk::Disk;
use crate::physical::timeline::{EventKind, Timeline};
use crate::raft::Recovered;
use crate::snapshot::{SnapshotError, SnapshotInfo, TableCare};
use crate::store::{self, Ready, Store, View};
use crate::sync::queue::{Nothing, Receiver};
use crate::sync::{Mutex, MutexGuard};
use crate::types::{
    ClusterId, EntryPayload, LogIndex, Membership, NodeId, RepairMessage, SnapshotMeta, Term,
    names_by_suffrage,
};
use crate::wal::{Position, Salvage, WalError, WalOptions, salvage};

use super::repair::{Repair, RepairProgress, Unavailable};
use crate::node::data::identity::DirectoryIdentity;
use crate::node::error::NodeError;
use crate::node::peering::peers::Peers;
use crate::node::runtime::event::{Event, Inbound};
use crate::node::snapshotting::snapshots::Snapshots;

/// A directory whose damage can be repaired.
pub(crate) struct Patient {
    pub repair: Repair,
    pub cluster: ClusterId,
    /// Where the newest membership is that can be read, and who is spoken with:
    /// whom it names, and whom the newest committed one does. Who is being removed
    /// may hold what is lost, and its leaving may never come about.
    pub members: (LogIndex, Membership),
    /// What is known of the log: of its entries, the memberships.
    pub known: Recovered,
    /// A state to unseal from, if the snapshots are quarantined for a corrupt table.
    pub remnant: Option<Store>,
}

impl Patient {
    /// An operator says who is left of the cluster: nobody else is asked.
    pub fn follow(&mut self, own: NodeId, survivors: Membership) {
        let (voters, non_voters) = names_by_suffrage(&survivors);
        tracing::warn!(
            %voters,
            %non_voters,
            "recovering from raft/peers.json: requesting lost entries only from the listed \
             servers"
        );
        let others = survivors.members.keys().copied();
        self.repair.only_among(others.filter(|id| *id != own));
        self.members.1 = survivors;
    }
}

/// Whether a node that does not open for this reason may be repaired.
pub(crate) fn is_damage(error: &NodeError) -> bool {
    matches!(
        error,
        NodeError::Log(WalError::Damaged(_)) | NodeError::Gap { .. }
    )
}

/// Looks at a damaged directory: sets aside snapshots that cannot be read,
/// brings `store` (empty, or what this process already applied) as far as is
/// certain. The log is not touched. Blocks.
///
/// # Errors
/// [`NodeError::Unrepairable`]; another node's log, the disk.
pub(crate) fn examine(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    identity: &DirectoryIdentity,
    options: &WalOptions,
    snapshots: &Snapshots,
    store: &mut Store,
) -> Result<Patient, NodeError> {
    let salvage = salvage(&**disk, directory, None).map_err(unrepairable)?;
    let owner = salvage.identity();
    if (owner.node, owner.incarnation) != identity.log_owner() {
        return Err(NodeError::ForeignLog {
            directory: directory.display().to_string(),
        });
    }
    if snapshots.newest_first().is_empty() {
        let reinstated = snapshots
            .directory()
            .reinstate(|it| it.cluster == owner.cluster);
        reinstated.map_err(NodeError::Snapshots)?;
    }
    let snapshot = newest_snapshot(snapshots, store)?;
    let position = snapshot.map_or(NO_SNAPSHOT, |it| (it.index, it.term));
    salvage.check(position, options).map_err(unrepairable)?;
    apply_certain(&salvage, position, store);
    let known = what_is_known(&salvage, snapshots, position, store.applied_index());
    let members = members(&known);
    let peers = members.1.members.keys().copied();
    let peers: Vec<NodeId> = peers.filter(|id| *id != identity.id).collect();
    if peers.is_empty() && !salvage.missing(position).is_empty() {
        let last = store.applied_index();
        let reason = format!("the log is valid up to entry {last}, and names no other member");
        return Err(NodeError::Unrepairable(reason));
    }
    let remnant = (position == NO_SNAPSHOT).then(|| snapshots.directory().remnant());
    let mut remnant = remnant
        .flatten()
        .filter(|it| store.applied_index() < it.applied_index());
    if let Some(remnant) = &mut remnant {
        let position = (remnant.applied_index(), remnant.applied_term());
        apply_certain(&salvage, position, remnant);
    }
    Ok(Patient {
        remnant,
        repair: Repair::new(salvage, position, peers.into_iter())
            .of_member_since(identity.member_since),
        cluster: owner.cluster,
        members,
        known,
    })
}

/// Damage that peers cannot help with, or a log too long to be written anew.
fn unrepairable(error: WalError) -> NodeError {
    match error {
        WalError::Damaged(_) | WalError::TooLarge { .. } => {
            NodeError::Unrepairable(error.to_string())
        }
        error => NodeError::Log(error),
    }
}

const NO_SNAPSHOT: Position = (LogIndex(0), Term(0));

/// Loads the newest snapshot that can be read, unless the store is past it;
/// sets aside all that cannot. Once one is sound, no older one stands in the
/// way.
fn newest_snapshot(
    snapshots: &Snapshots,
    store: &mut Store,
) -> Result<Option<SnapshotMeta>, NodeError> {
    let mut sound = Vec::new();
    for info in snapshots.newest_first() {
        match keep_if_sound(snapshots, &info) {
            Ok(is_sound) => sound.extend(is_sound.then_some(info)),
            Err(error) if !sound.is_empty() => {
                tracing::warn!(error = chain(&error), "failed to verify an older snapshot");
            }
            Err(error) => return Err(NodeError::Snapshots(error)),
        }
    }
    for info in sound {
        if info.meta.index <= store.applied_index() {
            return Ok(Some(info.meta));
        }
        match snapshots.load_into(store, &info.meta) {
            Ok(_former) => return Ok(Some(info.meta)),
            Err(error) if error.is_damage() => {
                let set_aside = snapshots.set_aside(&info, error);
                set_aside.map_err(NodeError::Snapshots)?;
            }
            Err(error) => return Err(NodeError::Load(chain(&error))),
        }
    }
    Ok(None)
}

/// Whether a snapshot can be loaded; one that cannot is set aside.
fn keep_if_sound(snapshots: &Snapshots, info: &SnapshotInfo) -> Result<bool, SnapshotError> {
    match snapshots.directory().verify_loadable(info) {
        Ok(()) => Ok(true),
        Err(error) if error.is_about_content() => {
            snapshots.directory().set_aside(info, &error)?;
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Executes what is committed and here, up to the first loss: enough, with
/// luck, to unseal this node.
fn apply_certain(salvage: &Salvage, snapshot: Position, store: &mut Store) {
    let commit = salvage.hard_state().commit_index;
    if !salvage.continues(snapshot) {
        return;
    }
    while store.applied_index() < commit
        && let Some(entry) = salvage.entry(store.applied_index().next())
    {
        if store::try_apply(store, Ready::new(entry)).is_err() {
            return;
        }
    }
}

/// What anything readable tells of the log, a snapshot whose content is lost
/// included: it says who the members are, no more.
fn what_is_known(
    salvage: &Salvage,
    snapshots: &Snapshots,
    snapshot: Position,
    applied_index: LogIndex,
) -> Recovered {
    let covers = snapshots.directory().covers().into_iter();
    let behind = (snapshot.0.0 + 1..=salvage.last().0.0).map(LogIndex);
    let entries = behind.filter_map(|index| salvage.entry(index));
    let memberships = entries.filter(|it| matches!(it.payload, EntryPayload::Membership(_)));
    Recovered {
        hard_state: salvage.hard_state(),
        snapshot: covers.max_by_key(|meta| meta.index),
        entries: memberships.cloned().collect(),
        applied_index,
    }
}

/// See [`Patient::members`].
fn members(known: &Recovered) -> (LogIndex, Membership) {
    let covered = known.snapshot.as_ref().map_or(LogIndex(0), |it| it.index);
    // The log learns of commits only with its next write.
    let committed = known.hard_state.commit_index.max(known.applied_index);
    let (_, former) = newest_membership(known, committed.max(covered));
    let (index, newest) = newest_membership(known, LogIndex(u64::MAX));
    let mut all = Membership::clone(&newest);
    for (id, member) in &former.members {
        all.members.entry(*id).or_insert_with(|| member.clone());
    }
    (index, all)
}

/// The newest membership up to a position.
fn newest_membership(known: &Recovered, last: LogIndex) -> (LogIndex, Arc<Membership>) {
    let covered = known.snapshot.iter();
    let covered = covered.map(|meta| (meta.membership_index, &meta.membership));
    let entries = known.entries.iter().filter_map(|it| match &it.payload {
        EntryPayload::Membership(membership) => Some((it.index, membership)),
        _ => None,
    });
    let until = covered.chain(entries).filter(|(index, _)| *index <= last);
    let newest = until.max_by_key(|(index, _)| *index);
    newest.map_or_else(Default::default, |(index, it)| (index, Arc::clone(it)))
}

/// Where a repair shows how far it is.
#[derive(Default)]
pub(crate) struct RepairBoard(Mutex<Option<RepairProgress>>, Arc<Timeline>);

impl RepairBoard {
    pub fn new(timeline: Arc<Timeline>) -> Self {
        Self(Mutex::default(), timeline)
    }

    /// `None`: nothing is being repaired.
    pub fn newest(&self) -> Option<RepairProgress> {
        *self.lock()
    }

    pub fn set(&self, progress: Option<RepairProgress>) {
        let message = match (std::mem::replace(&mut *self.lock(), progress), progress) {
            (None, Some(_)) => "this node began to repair its log from its peers",
            (Some(_), None) => "this node is no longer repairing its log",
            _ => return,
        };
        self.1.record(EventKind::Repair, message.to_owned());
    }

    fn lock(&self) -> MutexGuard<'_, Option<RepairProgress>> {
        // Every change is one store: a panic elsewhere left it whole.
        self.0
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// Everything the thread owns.
pub(crate) struct RepairThread {
    pub repair: Repair,
    pub events: Receiver<Event>,
    pub peers: Arc<dyn Peers>,
    pub snapshots: Arc<Snapshots>,
    pub board: Arc<RepairBoard>,
    /// What is readable of the state. It may have the last copy of a peer's lost value.
    pub view: View,
    pub disk: Arc<dyn Disk>,
    pub directory: PathBuf,
    pub options: WalOptions,
}

/// How a repair ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The directory opens.
    Whole,
    /// The node is being sealed.
    Stopped,
}

impl RepairThread {
    /// Asks until nothing is missing, then writes the log anew.
    ///
    /// # Errors
    /// The disk failed; the damaged log is as it was.
    pub fn run(mut self) -> Result<Ending, String> {
        let mut next_round = Instant::now();
        while !self.repair.is_complete() {
            let now = Instant::now();
            if next_round <= now {
                next_round = now + ROUND;
                self.round()?;
                continue;
            }
            match self.events.recv_timeout(next_round - now) {
                Ok(Event::Stop) | Err(Nothing::Ever) => return Ok(Ending::Stopped),
                Ok(event) => self.handle(event)?,
                Err(Nothing::Yet) => {}
            }
        }
        self.finish()?;
        Ok(Ending::Whole)
    }

    /// Asks everybody again, and takes a snapshot that has arrived.
    ///
    /// # Errors
    /// The disk failed, or what is known by now cannot be written anew.
    pub fn round(&mut self) -> Result<(), String> {
        if let Some(meta) = self.snapshots.publish_staged(self.repair.snapshot().0)? {
            tracing::info!(index = meta.index.0, "received a snapshot from a peer");
            self.repair.use_snapshot((meta.index, meta.term));
        }
        let (salvage, snapshot) = (self.repair.salvage(), self.repair.snapshot());
        salvage
            .check(snapshot, &self.options)
            .map_err(|error| chain(&unrepairable(error)))?;
        match self.repair.settle_lost() {
            None => {}
            Some(Unavailable::Truncated(first)) => tracing::error!(
                first = first.0,
                "no surviving server has this entry; truncating the log before it"
            ),
            Some(Unavailable::Committed(first)) => {
                return Err(NodeError::NoSurvivorHas(first).to_string());
            }
        }
        let words = self.repair.round();
        self.send(words);
        let progress = self.repair.progress();
        self.show(progress);
        if progress.idle_rounds > 0 && progress.idle_rounds.is_multiple_of(LONG_ROUNDS) {
            tracing::warn!(
                %progress,
                "{IDLE_ADVICE}"
            );
        }
        Ok(())
    }

    /// Something was queued.
    ///
    /// # Errors
    /// This node was removed from its cluster: nobody will help it.
    pub fn handle(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Repair {
                from,
                message: RepairMessage::AskSnapshot,
                ..
            } => self.peers.stream_snapshot(from, LogIndex(0)),
            Event::Repair { from, message, .. } => {
                let words = self.repair.handle(from, message);
                self.send(words);
                self.show(self.repair.progress());
            }
            Event::Storage(Inbound { from, message, .. }) => {
                if let Some(answer) = message.answer(&self.view) {
                    self.peers.send_storage(from, answer);
                }
            }
            Event::Message { from, .. } => self.repair.hear(from),
            Event::Excluded(proof) if self.repair.is_removed_by(proof.index) => {
                return Err(format!(
                    "this node is damaged, and was removed from its cluster by the membership at \
                     log index {}: empty its data directory and let it join again",
                    proof.index
                ));
            }
            // As if this node were down.
            _ => {}
        }
        Ok(())
    }

    /// Writes the log anew; blocks.
    ///
    /// # Errors
    /// The disk failed, or has no room; the damaged log is as it was.
    pub fn finish(&self) -> Result<(), String> {
        let (salvage, snapshot) = (self.repair.salvage(), self.repair.snapshot());
        let progress = self.repair.progress();
        tracing::info!(%progress, last = salvage.last().0.0, "writing the repaired log");
        salvage
            .rewrite(&self.disk, &self.directory, snapshot, &self.options)
            .map_err(|error| chain(&unrepairable(error)))
    }

    fn send(&self, words: super::repair::Outbox) {
        for (to, message) in words {
            self.peers.send_repair(to, message);
        }
    }

    fn show(&self, progress: RepairProgress) {
        let before = self.board.newest();
        if before.map(|before| before.missing) != Some(progress.missing) {
            tracing::info!(%progress, "repairing the log from peers");
        }
        self.board.set(Some(progress));
    }
}

/// What helps if nobody has what is lost.
const IDLE_ADVICE: &str = "no peer has supplied the entries that this node lost: start the other \
     members. If all other copies are permanently lost and the other members have a leader, \
     remove this node from the cluster (`operator raft remove-peer`), empty its data directory, \
     and let it join again. If they cannot elect a leader without this node (they are lost, or \
     lost the same entries), stop it and recover the cluster from the members with valid logs: \
     `holdfast operator recover`. If no log is valid, or this node has entries that the others \
     lack, list it in their raft/peers.json too: it then asks only the listed servers and \
     discards entries that none of them has";

/// How often everybody is asked again.
pub(crate) const ROUND: Duration = Duration::from_millis(200);
/// After so many rounds without progress it is said aloud.
const LONG_ROUNDS: u64 = 150;
