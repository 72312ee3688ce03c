//! Finds out what a corrupt data directory has lost, and which peers to ask for it.

use std::sync::Arc;

use holdfast_formats::error::chain;

use super::protocol::Repair;
use crate::directory::Directory;
use crate::directory::error::NodeError;
use crate::extension::{Extension, State};
use crate::machine::StateMachine;
use crate::raft::Recovered;
use crate::recovery::Loader;
use crate::snapshots::Snapshots;
use crate::types::{EntryPayload, LogIndex, Membership, NodeId, names_by_suffrage};
use crate::wal::{Position, Salvage, WalError, salvage};

/// Corruption that peers may be able to repair.
pub struct Diagnosis<M> {
    pub repair: Repair,
    /// The index of the newest readable membership, and the nodes to ask: its members and those of
    /// the newest committed one. A member whose removal is uncommitted may hold what is lost.
    pub members: (LogIndex, Membership),
    /// What is readable of the log. Of the entries, it has only the memberships.
    pub known: Recovered,
    /// A peer's snapshot is of use beyond this index. A persistent state may be further, beyond the
    /// lost entries that the snapshot must cover.
    pub covered: LogIndex,
    /// A damaged state to read from meanwhile, if all snapshots are quarantined.
    pub remnant: Option<State<M>>,
}

impl<M: StateMachine> Diagnosis<M> {
    /// Quarantines corrupt snapshots, and brings `state` as far as is certain. Leaves the log as
    /// it is. Blocks.
    pub fn of(loader: &Loader<M>, state: &mut State<M>) -> Result<Self, NodeError> {
        let (directory, snapshots) = (loader.directory, loader.snapshots);
        let explain = |error| unrepairable(directory, error);
        let salvage = salvage(&*directory.disk, &directory.wal_path(), None).map_err(explain)?;
        directory.check_owner(salvage.identity())?;
        let cluster = salvage.identity().cluster;
        if snapshots.files.all().is_empty() {
            let reinstated = snapshots.files.reinstate(|it| it.cluster == cluster);
            reinstated.map_err(NodeError::Snapshots)?;
        }
        let snapshot = load_newest_valid(loader, state)?;
        let position = snapshot.unwrap_or_default();
        salvage.check(position, &directory.wal).map_err(explain)?;
        apply_certain(loader.extension, &salvage, position, state);
        let last = state.meta.index;
        let known = readable(&salvage, snapshots, position.0, last);
        let members = members(&known);
        let peers = members.1.members.keys().copied();
        let peers = Vec::from_iter(peers.filter(|id| *id != directory.identity.id));
        if peers.is_empty() && !salvage.missing(position).is_empty() {
            let reason = format!("the log is valid up to entry {last}, and names no other member");
            return Err(directory.unrepairable(reason));
        }
        let remnant = snapshot.is_none().then(|| loader.extension.remnant());
        let mut remnant = remnant.flatten().filter(|it| last < it.meta.index);
        if let Some(it) = &mut remnant {
            let position = (it.meta.index, it.meta.term);
            apply_certain(loader.extension, &salvage, position, it);
        }
        let mut contents = directory.contents();
        contents.cluster = Some(cluster);
        let repair = Repair::new(salvage, position, peers.into_iter());
        Ok(Self {
            repair: repair.of_member_since(contents.member_since),
            members,
            known,
            covered: if loader.extension.is_persistent() {
                position.0
            } else {
                last
            },
            remnant,
        })
    }

    /// Asks only the servers that an operator has listed.
    pub fn restrict_to(&mut self, own: NodeId, survivors: Membership) {
        let (voters, non_voters) = names_by_suffrage(&survivors);
        tracing::warn!(%voters, %non_voters,
            "recovering from raft/peers.json: requesting lost entries only from the listed servers");
        let others = survivors.members.keys().copied();
        self.repair.only_among(others.filter(|id| *id != own));
        self.members.1 = survivors;
    }
}

/// Adds the remedy for corruption that peers cannot repair, and for a log too long to rewrite.
pub(super) fn unrepairable(directory: &Directory, error: WalError) -> NodeError {
    match error {
        WalError::Damaged(_) | WalError::TooLarge { .. } => directory.unrepairable(error),
        error => NodeError::Log(error),
    }
}

/// Verifies all snapshots. Once one is valid, a disk error in an older one does not matter.
fn load_newest_valid<M: StateMachine>(
    loader: &Loader<M>,
    state: &mut State<M>,
) -> Result<Option<Position>, NodeError> {
    let mut valid = Vec::new();
    for info in loader.snapshots.newest_first() {
        match loader.snapshots.quarantine_if_corrupt(&info.meta) {
            Ok(is_corrupt) => valid.extend((!is_corrupt).then_some(info)),
            Err(error) if valid.is_empty() => return Err(NodeError::Snapshots(error)),
            Err(it) => tracing::warn!(error = chain(&it), "failed to verify an older snapshot"),
        }
    }
    for info in valid {
        if loader.load(state, &info)?.is_ok() {
            return Ok(Some((info.meta.index, info.meta.term)));
        }
    }
    Ok(None)
}

/// Applies the committed entries up to the first lost one. The application may need them to start
/// the node.
fn apply_certain<M: StateMachine>(
    extension: &dyn Extension<M>,
    salvage: &Salvage,
    snapshot: Position,
    state: &mut State<M>,
) {
    // Only the repaired log shows whether a persistent state belongs to it.
    let continues = salvage.continues(snapshot) && !extension.is_persistent();
    while continues
        && state.meta.index < salvage.hard_state().commit_index
        && let Some(entry) = salvage.entry(state.meta.index.next())
    {
        if (extension.replay(state, std::slice::from_ref(entry), &|| {})).is_err() {
            // The state machine may have applied half of the command.
            if !extension.is_damaged(&state.machine) {
                state.forget(extension);
            }
            return;
        }
    }
}

/// Even a snapshot whose content is lost names the members.
fn readable(
    salvage: &Salvage,
    snapshots: &Snapshots,
    base: LogIndex,
    applied: LogIndex,
) -> Recovered {
    let entries = (base.0 + 1..=salvage.last().0.0).filter_map(|it| salvage.entry(LogIndex(it)));
    let memberships = entries.filter(|it| matches!(it.payload, EntryPayload::Membership(_)));
    Recovered {
        hard_state: salvage.hard_state(),
        snapshot: (snapshots.files.covers().into_iter()).max_by_key(|meta| meta.index),
        entries: memberships.cloned().collect(),
        applied_index: applied,
    }
}

/// See [`Diagnosis::members`].
fn members(known: &Recovered) -> (LogIndex, Membership) {
    let covered = known.snapshot.as_ref().map_or(LogIndex(0), |it| it.index);
    // The log records a commit only with its next write.
    let committed = known.hard_state.commit_index.max(known.applied_index);
    let (_, former) = newest_membership(known, committed.max(covered));
    let (index, newest) = newest_membership(known, LogIndex(u64::MAX));
    let mut all = Membership::clone(&newest);
    for (id, member) in &former.members {
        all.members.entry(*id).or_insert_with(|| member.clone());
    }
    (index, all)
}

fn newest_membership(known: &Recovered, last: LogIndex) -> (LogIndex, Arc<Membership>) {
    let covered = (known.snapshot.iter()).map(|meta| (meta.membership_index, &meta.membership));
    let entries = known.entries.iter().filter_map(|it| match &it.payload {
        EntryPayload::Membership(membership) => Some((it.index, membership)),
        _ => None,
    });
    let until = covered.chain(entries).filter(|(index, _)| *index <= last);
    let newest = until.max_by_key(|(index, _)| *index);
    newest.map_or_else(Default::default, |(index, it)| (index, Arc::clone(it)))
}
