//! `raft/peers.json`, in which an operator lists the survivors of a permanent loss of quorum.
//!
//! ```text
//! [{"id":"n1","address":"host:8201","non_voter":false}]
//! ```
//!
//! The operator gives every stopped survivor the same file. A starting node takes the members'
//! incarnations from its log, and converts the file to `raft/survivors.json`, which adds the
//! current term. That file applies at every start until the log records its commit (see
//! [`crate::raft::Raft::force_membership`]), and is then removed.

mod syntax;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_formats::error::chain;
use serde::{Deserialize, Serialize};
use syntax::Listed;
pub use syntax::Survivor;

use super::identity::{DirectoryIdentity, node_number, renamed_incarnation, replace_file};
use crate::disk::{Disk, DiskError};
use crate::raft::Recovered;
use crate::transport::{AddressError, check_advertised};
use crate::types::{
    EntryPayload, Incarnation, LogIndex, Member, Membership, Term, names_by_suffrage,
};

/// Relative to the data directory.
pub const FOLDER: &str = "raft";
const OPERATORS_FILE: &str = "peers.json";
const OWN_FILE: &str = "survivors.json";
const FILE_BYTES_MAX: u64 = 1 << 20;
const VERSION: u32 = 1;

/// A membership that overrides the log's.
#[derive(Clone)]
pub struct Forced {
    pub membership: Arc<Membership>,
    /// The commit index when the node started with it.
    pub since: LogIndex,
    /// This node's term when it first read the file.
    pub term: Term,
    /// Removes the file, once the log records the membership's commit.
    pub forget: Arc<dyn Fn() -> Result<(), String> + Send + Sync>,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u32,
    /// The term when it was first read.
    term: u64,
    peers: Vec<Listed>,
}

/// Why `peers.json` is invalid. The node does not start until the file is corrected or removed.
#[derive(Debug, thiserror::Error)]
pub enum SurvivorsError {
    /// The file is malformed or contradicts itself.
    #[error("read {path}: {reason}")]
    Malformed { path: String, reason: String },
    /// A server that the log does not name.
    #[error(
        "raft/peers.json names {0:?}, which is not a member in this node's log: name only \
         members of the lost cluster, and let other servers join afterwards. For a renamed \
         member, add \"previous_id\" with its former node_id"
    )]
    Unknown(String),
    /// A server is listed twice.
    #[error("raft/peers.json names {0:?} twice")]
    Twice(String),
    /// No server could be elected.
    #[error("raft/peers.json names no voter")]
    NoVoter,
    /// This node is not listed.
    #[error(
        "raft/peers.json does not name this node, {0:?}: shut it down permanently, or add it to \
         the file on every survivor"
    )]
    NotThisNode(String),
    /// Another data directory has since joined under this node's name.
    #[error(
        "the member {0:?} in the log has a different data directory: empty this one and let it \
         join again"
    )]
    FormerLife(String),
    /// An address that peers could not use.
    #[error("raft/peers.json, {id:?}")]
    Address { id: String, source: AddressError },
    /// The disk failed.
    #[error("failed to read raft/peers.json")]
    Disk(#[from] DiskError),
}

/// The membership that an operator forces on this node, if any.
pub fn forced(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    identity: &DirectoryIdentity,
    recovered: &Recovered,
) -> Result<Option<Forced>, SurvivorsError> {
    let folder = directory.join(FOLDER);
    let Some((stored, is_new)) = load(disk.as_ref(), &folder, recovered)? else {
        return Ok(None);
    };
    // Validate the file before converting it.
    let membership = membership(&stored.peers, identity, recovered)?;
    if is_new {
        let bytes = serde_json::to_vec_pretty(&stored).unwrap_or_default();
        replace_file(disk.as_ref(), &folder, OWN_FILE, &bytes)?;
        disk.remove(&folder.join(OPERATORS_FILE))?;
        disk.sync_dir(&folder)?;
    }
    let disk = Arc::clone(disk);
    let forget = Arc::new(move || {
        let removed = disk.remove(&folder.join(OWN_FILE));
        let removed = removed.and_then(|()| disk.sync_dir(&folder));
        tracing::info!("the recovered membership is now in the log");
        removed.map_err(|error| chain(&error))
    });
    if is_in_log(recovered, &stored) {
        if let Err(reason) = forget() {
            tracing::warn!(reason, "failed to remove raft/survivors.json");
        }
        return Ok(None);
    }
    let (voters, non_voters) = names_by_suffrage(&membership);
    tracing::warn!(
        %voters,
        %non_voters,
        "recovering from raft/peers.json: entries held only by unlisted servers are lost"
    );
    let known = known_members(recovered);
    for Member { name, .. } in membership.members.values() {
        if !known.contains_key(name.as_str()) {
            tracing::warn!(
                node_id = name,
                "raft/peers.json gives a member this new name"
            );
        }
    }
    Ok(Some(Forced {
        membership: Arc::new(membership),
        since: committed(recovered),
        term: Term(stored.term),
        forget,
    }))
}

/// The listed survivors, which are the only peers that a log repair may ask. Changes no file.
/// `known` is the readable part of the log.
pub fn named(
    disk: &dyn Disk,
    directory: &Path,
    identity: &DirectoryIdentity,
    known: &Recovered,
) -> Result<Option<Membership>, SurvivorsError> {
    let stored = load(disk, &directory.join(FOLDER), known)?;
    match stored.filter(|(stored, _)| !is_in_log(known, stored)) {
        Some((stored, _)) => membership(&stored.peers, identity, known).map(Some),
        None => Ok(None),
    }
}

pub fn operators_file(directory: &Path) -> PathBuf {
    directory.join(FOLDER).join(OPERATORS_FILE)
}

/// Whether an operator's file is present or still being applied.
pub fn has_file(disk: &dyn Disk, directory: &Path) -> Result<bool, DiskError> {
    Ok(disk.exists(&operators_file(directory))?
        || disk.exists(&directory.join(FOLDER).join(OWN_FILE))?)
}

/// The listed survivors, and whether the file has yet to be converted.
fn load(
    disk: &dyn Disk,
    folder: &Path,
    recovered: &Recovered,
) -> Result<Option<(Contents, bool)>, SurvivorsError> {
    let (theirs, own) = (folder.join(OPERATORS_FILE), folder.join(OWN_FILE));
    if disk.exists(&theirs)? {
        let stored = Contents {
            version: VERSION,
            term: recovered.hard_state.term.0,
            peers: syntax::parse(&read(disk, &theirs)?)
                .map_err(|reason| malformed(&theirs, reason))?,
        };
        return Ok(Some((stored, true)));
    }
    if !disk.exists(&own)? {
        return Ok(None);
    }
    let stored = serde_json::from_slice::<Contents>(&read(disk, &own)?);
    let stored = stored.map_err(|error| malformed(&own, error.to_string()))?;
    if stored.version != VERSION {
        let reason = format!("unsupported version {}: expected {VERSION}", stored.version);
        return Err(malformed(&own, reason));
    }
    Ok(Some((stored, false)))
}

fn committed(recovered: &Recovered) -> LogIndex {
    let covered = recovered.snapshot.as_ref().map(|meta| meta.index);
    let known = recovered.hard_state.commit_index;
    known
        .max(recovered.applied_index)
        .max(covered.unwrap_or_default())
}

/// Whether a leader of a later term has committed the membership, as its first entry does.
fn is_in_log(recovered: &Recovered, stored: &Contents) -> bool {
    let is_later = |term: Term| Term(stored.term) < term;
    let by_snapshot = recovered.snapshot.as_ref();
    let by_snapshot = by_snapshot.is_some_and(|meta| is_later(meta.term));
    let commit = committed(recovered);
    let by_entry = recovered.entries.iter().any(|entry| {
        let is_membership = matches!(entry.payload, EntryPayload::Membership(_));
        is_membership && is_later(entry.term) && entry.index <= commit
    });
    by_snapshot || by_entry
}

/// The listed members, with their latest incarnations in the log.
fn membership(
    peers: &[Listed],
    identity: &DirectoryIdentity,
    recovered: &Recovered,
) -> Result<Membership, SurvivorsError> {
    let known = known_members(recovered);
    let mut membership = Membership::default();
    for listed in peers {
        let peer = &listed.server;
        let incarnation = incarnation_of(listed, peers, identity, &known)?;
        check_advertised(&peer.address).map_err(|source| SurvivorsError::Address {
            id: peer.id.clone(),
            source,
        })?;
        let id = node_number(&peer.id);
        let member = Member {
            name: peer.id.clone(),
            address: peer.address.clone(),
            incarnation,
            non_voter: peer.non_voter,
        };
        if membership.members.insert(id, member).is_some() {
            return Err(SurvivorsError::Twice(peer.id.clone()));
        }
        match peer.non_voter {
            true => membership.learners.insert(id),
            false => membership.voters.insert(id),
        };
    }
    assert!(membership.voters.is_disjoint(&membership.learners));
    if membership.voters.is_empty() {
        return Err(SurvivorsError::NoVoter);
    }
    let own = membership.members.get(&identity.id);
    match own.map(|member| member.incarnation == identity.incarnation) {
        Some(true) => Ok(membership),
        Some(false) if identity.former.is_some() => Err(contradiction(format!(
            "the node_id {:?} has belonged to another data directory: choose one that the \
             cluster has never used",
            identity.name
        ))),
        Some(false) => Err(SurvivorsError::FormerLife(identity.name.clone())),
        None => Err(SurvivorsError::NotThisNode(identity.name.clone())),
    }
}

/// The directory that an entry means. A name that the log does not know is a mistake unless
/// something shows that it is a member's new name.
fn incarnation_of(
    listed: &Listed,
    all: &[Listed],
    identity: &DirectoryIdentity,
    known: &BTreeMap<&str, &Member>,
) -> Result<Incarnation, SurvivorsError> {
    let Survivor { id, address, .. } = &listed.server;
    if let Some(member) = known.get(id.as_str()) {
        return Ok(member.incarnation);
    }
    let is_listed = |name: &str| all.iter().any(|other| other.server.id == name);
    let own_former = identity.former.as_ref();
    let own_former = own_former.filter(|_| !known.contains_key(identity.name.as_str()));
    let own_previous = own_former.filter(|_| *id == identity.name);
    let own_previous = own_previous.map(|former| &former.node_id);
    for previous in own_previous.into_iter().chain(&listed.previous_id) {
        let claims = all
            .iter()
            .filter(|it| it.previous_id.as_ref() == Some(previous));
        if is_listed(previous) || 1 < claims.count() {
            return Err(contradiction(format!(
                "the directory of {previous:?} is listed under two names, one of them {id:?}"
            )));
        }
    }
    let is_renamed = own_former.is_some()
        || match &listed.previous_id {
            Some(previous) => known.contains_key(previous.as_str()),
            None => known
                .values()
                .any(|member| member.address == *address && !is_listed(&member.name)),
        };
    match is_renamed {
        true => Ok(renamed_incarnation(id)),
        false => Err(SurvivorsError::Unknown(id.clone())),
    }
}

fn contradiction(reason: String) -> SurvivorsError {
    malformed(&Path::new(FOLDER).join(OPERATORS_FILE), reason)
}

/// The latest record of every member that the log names.
pub fn known_members(recovered: &Recovered) -> BTreeMap<&str, &Member> {
    let snapshot = recovered.snapshot.as_ref().map(|meta| &meta.membership);
    let logged = recovered.entries.iter().filter_map(|it| match &it.payload {
        EntryPayload::Membership(membership) => Some(membership),
        _ => None,
    });
    let members = (snapshot.into_iter().chain(logged)).flat_map(|it| it.members.values());
    let mut known = BTreeMap::new();
    known.extend(members.map(|member| (member.name.as_str(), member)));
    known
}

fn malformed(path: &Path, reason: String) -> SurvivorsError {
    SurvivorsError::Malformed {
        path: path.display().to_string(),
        reason,
    }
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, SurvivorsError> {
    // Mapping needs no write permission: the file often belongs to root.
    let file = disk.map(path)?;
    let length = file.bytes().len() as u64;
    if FILE_BYTES_MAX < length {
        let reason = format!("{length} bytes exceeds the limit of {FILE_BYTES_MAX}");
        return Err(malformed(path, reason));
    }
    file.load(0..file.bytes().len())
        .map_err(|error| malformed(path, error.to_string()))?;
    Ok(file.bytes().to_vec())
}

#[cfg(test)]
mod tests;
