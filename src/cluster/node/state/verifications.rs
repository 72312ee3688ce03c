//! The commands at which all members verify their states, and the results of the latest.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use holdfast_node::lock::Lock;

use crate::codec::encode_command;
use crate::physical::verification::{Finding, Verification};
use crate::store::View;
use crate::types::{Command, LogIndex, Membership, NodeId, Precondition, Transaction};

/// A member that was still running and has been silent for this long has no result.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// At this command every member verifies its state.
pub(crate) static VERIFY: LazyLock<Arc<[u8]>> = LazyLock::new(|| marker("core/raft/verify"));
/// At this one they compare their digests.
pub(crate) static COMPARE: LazyLock<Arc<[u8]>> = LazyLock::new(|| marker("core/raft/compare"));

/// A transaction whose precondition fails, so that it changes nothing in any release.
fn marker(key: &str) -> Arc<[u8]> {
    let (key, expected) = (key.to_owned(), Some(Vec::new()));
    encode_command(&Command::Transaction(Transaction {
        preconditions: vec![Precondition { key, expected }],
        operations: Vec::new(),
    }))
}

/// The latest verification that the leader has asked for.
#[derive(Default)]
pub(crate) struct Verifications(Mutex<Latest>);

#[derive(Default)]
struct Latest {
    index: LogIndex,
    /// The state at that index, until the verifier takes it.
    view: Option<View>,
    own: Option<Finding>,
    others: BTreeMap<NodeId, (Finding, Instant)>,
}

impl Verifications {
    /// Takes the state at a [`VERIFY`].
    pub fn begin(&self, view: View) {
        *self.0.locked() = Latest {
            index: view.applied_index(),
            view: Some(view),
            own: Some(Finding::Running),
            others: BTreeMap::new(),
        };
    }

    pub fn own(&self, index: LogIndex) -> Option<Finding> {
        let latest = self.0.locked();
        latest.own.filter(|_| latest.index == index)
    }

    pub fn note(&self, from: NodeId, index: LogIndex, finding: Finding) {
        let mut latest = self.0.locked();
        if latest.index == index {
            latest.others.insert(from, (finding, Instant::now()));
        }
    }

    /// Returns what is known, and calls `ask` for the members that have not finished.
    pub fn poll(
        &self,
        membership: &Membership,
        own: NodeId,
        ask: impl Fn(NodeId, LogIndex),
    ) -> Verification {
        let latest = self.0.locked();
        let of = |id: NodeId| match latest.others.get(&id) {
            _ if id == own => latest.own,
            Some((finding, _)) if *finding != Finding::Running => Some(*finding),
            heard => {
                ask(id, latest.index);
                heard
                    .filter(|it| it.1.elapsed() < SILENCE_MAX)
                    .map(|it| it.0)
            }
        };
        let members = membership.members.iter();
        let mut members = Vec::from_iter(members.map(|(id, it)| (it.name.clone(), of(*id))));
        members.sort_by(|one, other| one.0.cmp(&other.0));
        Verification {
            index: latest.index.0,
            members,
        }
    }

    /// The state that waits for the verifier.
    pub fn take_view(&self) -> Option<View> {
        self.0.locked().view.take()
    }

    pub fn finish(&self, index: LogIndex, finding: Option<Finding>) {
        let mut latest = self.0.locked();
        if latest.index == index && latest.view.is_none() {
            latest.own = finding;
        }
    }
}
