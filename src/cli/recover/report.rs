//! What one survivor's directory says: everything a plan needs, nothing that
//! is secret.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail};
use holdfast_cluster::node::{DataDirectory, former_name, log_owner};
use serde::{Deserialize, Serialize};

use super::history::{History, PeerRecord};
use crate::cli::{foreign, named_file};
use crate::codec::decode_payload;
use crate::types::{EntryPayload, LogIndex, Membership, SnapshotMeta, Term};
use crate::wal::{Identity, Outcome, Seen, owner, survey};

/// More than this is no report.
const FILE_BYTES_MAX: u64 = 1 << 20;
const VERSION: u32 = 1;

/// One survivor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    version: u32,
    /// Its configured name.
    pub node_id: String,
    /// The life of its directory, 16 hex digits.
    pub incarnation: String,
    /// Its cluster, 32 hex digits.
    pub cluster_id: String,
    /// Its term.
    pub term: u64,
    /// End of its log.
    pub last_index: u64,
    /// Term of the last entry.
    pub last_term: u64,
    /// What it knows to be committed (it may be more).
    pub commit_index: u64,
    /// Where the newest membership that names it stands.
    pub membership_index: u64,
    /// A newer one in its log does not. Whether that was ever committed is not known.
    #[serde(default)]
    pub is_left_out: bool,
    /// That membership.
    pub members: Vec<Known>,
    /// How many times a server has started on the directory.
    #[serde(default)]
    pub starts: Option<u64>,
    /// What it remembers of its peers.
    #[serde(default)]
    pub peers_seen: Vec<PeerRecord>,
    /// An outline of its log.
    #[serde(default)]
    pub history: History,
    /// The member that it was, if its log does not record its rename yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Known>,
    /// It has found its state to be wrong. Its log is valid.
    #[serde(default)]
    pub has_wrong_state: bool,
}

/// A member, as a log knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Known {
    /// Its configured name.
    pub node_id: String,
    /// Its cluster address.
    pub address: String,
    /// The life of its directory, 16 hex digits.
    pub incarnation: String,
    /// It votes, in the incoming half of a joint membership.
    pub voter: bool,
    /// It votes in the half that is being left.
    pub leaving: bool,
}

impl Report {
    /// Of a stopped server on this machine.
    pub(super) fn of_directory(path: &Path) -> anyhow::Result<Self> {
        foreign::check_data_directory(path)?;
        let directory = DataDirectory::lock(path)?;
        if let Some(index) = directory.removed_at() {
            bail!(
                "this node was removed from its cluster at log index {index}: leave it out of \
                 the recovery"
            );
        }
        let Some(((node, incarnation), log_owner)) = directory.owner().zip(log_owner(&directory))
        else {
            bail!("node.json is missing: cannot identify the node that owns this directory");
        };
        let (disk, wal) = (&**directory.disk(), directory.wal());
        let expected = owner(disk, &wal)
            .context("failed to read log")?
            .map(|found| Identity {
                node: log_owner.0,
                incarnation: log_owner.1,
                ..found
            });
        let newest = directory
            .newest_snapshot()
            .context("failed to read snapshots")?;
        let mut log = Log::default();
        let found = survey(disk, &wal, expected, &mut |seen| log.see(seen))
            .context("failed to read log")?;
        check_usable(&found.outcome)?;
        if let Some(flaw) = log.flaw {
            return Err(flaw);
        }
        let mut commit = found.hard_state.commit_index;
        if let Some(meta) = newest {
            commit = commit.max(meta.index);
            log.cover(&meta);
        }
        let Some(identity) = found.identity else {
            bail!("the log contains no node identity");
        };
        let Some(newest) = log.memberships.last() else {
            bail!("the log contains no membership: this node never finished joining");
        };
        let mut known_to_it = log.memberships.iter().rev();
        let naming_it = known_to_it.find(|(_, membership)| membership.members.contains_key(&node));
        let (membership_index, membership) = naming_it.unwrap_or(newest);
        Ok(Self {
            version: VERSION,
            node_id: directory.node_name().unwrap_or_default().to_owned(),
            incarnation: format!("{:016x}", incarnation.0),
            cluster_id: hex(&identity.cluster.0),
            term: found.hard_state.term.0,
            last_index: log.end.0.0,
            last_term: log.end.1.0,
            commit_index: commit.0,
            membership_index: membership_index.0,
            is_left_out: *membership_index < newest.0,
            previous: previous(&directory, membership).filter(|_| naming_it.is_none()),
            members: known(membership),
            starts: Some(directory.starts()),
            peers_seen: peers_seen(&directory),
            history: log.history,
            has_wrong_state: directory.has_wrong_state(),
        })
    }

    /// Printed on another machine.
    pub(super) fn of_file(path: &Path) -> anyhow::Result<Self> {
        let mut bytes = Vec::new();
        let mut file = named_file::open(path)?.take(FILE_BYTES_MAX + 1);
        if FILE_BYTES_MAX < file.read_to_end(&mut bytes)? as u64 {
            bail!("the file exceeds the limit for a report, {FILE_BYTES_MAX} bytes");
        }
        let report: Self = holdfast_formats::text::decode(&bytes)
            .and_then(|text| Ok(serde_json::from_str(&text)?))
            .context("expected a data directory or a file written by -report")?;
        if report.version != VERSION {
            bail!("unsupported version {}: expected {VERSION}", report.version);
        }
        Ok(report)
    }

    /// Where the log ends, as elections compare it.
    pub(super) fn end(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }
}

/// What a survey shows of a log, batch after batch.
#[derive(Default)]
struct Log {
    end: (LogIndex, Term),
    memberships: Vec<(LogIndex, Arc<Membership>)>,
    flaw: Option<anyhow::Error>,
    is_cut: bool,
    history: History,
}

impl Log {
    fn see(&mut self, seen: &Seen<'_>) {
        self.is_cut |= matches!(seen, Seen::Cut);
        match seen {
            // What a server would cut at its start.
            _ if self.is_cut => {}
            Seen::Batch { header, .. } => {
                let previous = (header.prev_term.0, header.prev_index.0);
                self.history.continue_from(self.end.0.0, previous);
                self.end = match header.first_index <= header.last_index {
                    true => (header.last_index, header.term),
                    false => (header.prev_index, header.prev_term),
                };
                let end = self.end.0;
                self.memberships.retain(|(index, _)| *index <= end);
            }
            Seen::Entry { header, payload } => {
                self.memberships.retain(|(index, _)| *index < header.index);
                let position = (header.term.0, header.index.0);
                self.history.append(position);
                match decode_payload(header.kind, payload) {
                    Ok(EntryPayload::Membership(membership)) => {
                        self.memberships.push((header.index, membership));
                    }
                    Ok(EntryPayload::Command(_)) => self.history.last_write = position,
                    Ok(EntryPayload::Noop) => {}
                    Err(error) => self.flaw = Some(anyhow!("entry {}: {error}", header.index)),
                }
            }
            _ => {}
        }
    }

    /// A snapshot reaches at least so far.
    fn cover(&mut self, meta: &SnapshotMeta) {
        let term = self.history.term_at(meta.index.0);
        if self.end.0 < meta.index || term.is_some_and(|term| term != meta.term.0) {
            // The server resets its log to this snapshot when it starts.
            self.history
                .continue_from(self.end.0.0, (meta.term.0, meta.index.0));
            self.end = (meta.index, meta.term);
        }
        let index = meta.membership_index;
        if let Err(place) = self.memberships.binary_search_by_key(&index, |it| it.0) {
            let membership = Arc::clone(&meta.membership);
            self.memberships.insert(place, (index, membership));
        }
    }
}

/// Fails, with advice, for a log that a recovery cannot start from.
fn check_usable(outcome: &Outcome) -> anyhow::Result<()> {
    match outcome {
        Outcome::Clean | Outcome::TornTail { .. } => Ok(()),
        Outcome::Foreign { .. } => bail!(
            "the log belongs to another data directory: see holdfast wal verify. Leave this \
                 node out"
        ),
        outcome => bail!(
            "the log is {outcome}: see holdfast wal verify. Leave this node out; or, if the \
                 others may lack what it holds, add it to their raft/peers.json by hand: it is \
                 then repaired from the servers named there"
        ),
    }
}

fn previous(directory: &DataDirectory, membership: &Membership) -> Option<Known> {
    let (name, (first_id, _)) = former_name(directory).zip(log_owner(directory))?;
    // After two renames that did not commit, the log may still have the first name.
    let first = membership.members.get(&first_id).map(|it| it.name.as_str());
    let find = |name: &str| known(membership).into_iter().find(|it| it.node_id == name);
    find(name).or_else(|| find(first?))
}

fn peers_seen(directory: &DataDirectory) -> Vec<PeerRecord> {
    let records = directory.peers_seen().into_values().map(|seen| PeerRecord {
        incarnation: format!("{:016x}", seen.incarnation.0),
        starts: seen.run.number,
        acknowledged: (seen.acknowledged.term.0, seen.acknowledged.index.0),
    });
    records.collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn known(membership: &Membership) -> Vec<Known> {
    let member = |(id, member): (&crate::types::NodeId, &crate::types::Member)| Known {
        node_id: member.name.clone(),
        address: member.address.clone(),
        incarnation: format!("{:016x}", member.incarnation.0),
        voter: membership.voters.contains(id),
        leaving: membership.voters_outgoing.contains(id),
    };
    let mut known: Vec<Known> = membership.members.iter().map(member).collect();
    known.sort_by(|one, other| one.node_id.cmp(&other.node_id));
    known
}

#[cfg(test)]
impl Report {
    /// A survivor of a cluster of these voters.
    pub(super) fn made_up(name: &str, end: (u64, u64), commit: u64, voters: &[&str]) -> Self {
        let known = |name: &&str| Known {
            node_id: (*name).to_owned(),
            address: format!("{name}:8201"),
            incarnation: format!("life of {name}"),
            voter: true,
            leaving: false,
        };
        Self {
            version: VERSION,
            node_id: name.to_owned(),
            incarnation: format!("life of {name}"),
            cluster_id: "c".to_owned(),
            term: end.0,
            last_index: end.1,
            last_term: end.0,
            commit_index: commit,
            membership_index: 1,
            is_left_out: false,
            members: voters.iter().map(known).collect(),
            starts: None,
            peers_seen: Vec::new(),
            history: History::default(),
            previous: None,
            has_wrong_state: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode_payload;
    use crate::wal::format::RecordHeader;

    #[test]
    fn what_follows_a_cut_is_not_counted() {
        let membership = EntryPayload::Membership(Arc::default());
        let (kind, payload) = encode_payload(&membership);
        let see = |log: &mut Log, index| {
            let header = RecordHeader {
                kind,
                payload_bytes: 0,
                index: LogIndex(index),
                term: Term(1),
                payload_crc: 0,
            };
            let payload = &payload;
            log.see(&Seen::Entry { header, payload });
        };
        let mut log = Log::default();
        see(&mut log, 1);
        see(&mut log, 2);
        log.see(&Seen::Cut);
        see(&mut log, 3);
        assert_eq!(log.memberships.len(), 2);
    }
}
