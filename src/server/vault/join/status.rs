//! `GET sys/storage/raft/join/status`, served by the node itself. It needs no token: it reveals no
//! secret, and a node that has not joined cannot check one.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::SystemTime;

use serde_json::{Map, Value, json};
use tokio::task::AbortHandle;

use super::Joiner;
use crate::physical::RaftStatus;
use crate::vault::printable::printable;
use crate::vault::{LeaderApiError, lock, object, rfc3339};

const TARGETS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinPhase {
    /// No join was requested, or every attempt failed.
    NotJoining,
    /// The node is requesting a challenge.
    Searching,
    WaitingForShares,
    /// The node is proving that it has the key.
    Answering,
    /// The node is a member and is receiving storage.
    Receiving,
    /// The node has all that it needs to unseal.
    Joined,
    Removed,
}

impl JoinPhase {
    fn name(self) -> &'static str {
        match self {
            Self::NotJoining => "not_joining",
            Self::Searching => "searching",
            Self::WaitingForShares => "waiting_for_shares",
            Self::Answering => "answering",
            Self::Receiving => "receiving",
            Self::Joined => "joined",
            Self::Removed => "removed",
        }
    }
}

/// Why a request to a join target failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinFailure {
    /// Its name does not resolve.
    Dns,
    /// The connection was refused, or the host is unreachable.
    Tcp,
    /// It does not speak TLS, or its certificate is not trusted.
    Tls,
    /// Its certificate is for another name.
    TlsName,
    /// It did not respond in time.
    TimedOut,
    /// Its response does not follow the join protocol.
    Protocol,
    /// It is sealed.
    Sealed,
    /// It is not a member of a cluster.
    Uninitialized,
    /// Its seal has another type or an invalid configuration.
    WrongSeal,
    /// It responded with another error.
    Refused,
    /// The target is invalid as specified.
    Target,
}

impl JoinFailure {
    fn name(self) -> &'static str {
        match self {
            Self::Dns => "dns",
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::TlsName => "tls_name",
            Self::TimedOut => "timed_out",
            Self::Protocol => "protocol",
            Self::Sealed => "sealed",
            Self::Uninitialized => "uninitialized",
            Self::WrongSeal => "wrong_seal",
            Self::Refused => "refused",
            Self::Target => "target",
        }
    }

    pub(crate) fn of(error: &LeaderApiError) -> Self {
        match error {
            LeaderApiError::Unreachable { kind, .. } => *kind,
            LeaderApiError::Refused { text, .. } if text.contains("Vault is sealed") => {
                Self::Sealed
            }
            LeaderApiError::Refused { text, .. } if text.contains("not initialized") => {
                Self::Uninitialized
            }
            LeaderApiError::Refused { .. } => Self::Refused,
        }
    }
}

/// The join attempts and their results.
#[derive(Default)]
pub(crate) struct JoinTrace {
    targets: BTreeMap<String, Tried>,
    /// The number of searches in progress.
    searching: usize,
    /// A background task is retrying the join.
    pub(crate) retrying: bool,
    /// The value in the last join request.
    pub(crate) non_voter: bool,
    /// The task that a request with `retry` started.
    pub(crate) requested: Option<AbortHandle>,
}

struct Tried {
    attempts: u64,
    at: SystemTime,
    /// `None`: the last attempt succeeded.
    failure: Option<(JoinFailure, String)>,
}

impl JoinTrace {
    /// Records an attempt. `address` must come from [`crate::vault::printable::shown`].
    pub(crate) fn note(&mut self, address: &str, failure: Option<(JoinFailure, String)>) {
        let address = printable(address);
        let failure = failure.map(|(kind, reason)| (kind, printable(&reason)));
        if TARGETS_MAX <= self.targets.len() && !self.targets.contains_key(&address) {
            self.forget_oldest();
        }
        let tried = self.targets.entry(address).or_insert(Tried {
            attempts: 0,
            at: SystemTime::UNIX_EPOCH,
            failure: None,
        });
        tried.attempts += 1;
        tried.at = SystemTime::now();
        tried.failure = failure;
    }

    fn forget_oldest(&mut self) {
        let oldest = self.targets.iter().min_by_key(|(_, tried)| tried.at);
        if let Some(address) = oldest.map(|(address, _)| address.clone()) {
            self.targets.remove(&address);
        }
    }

    fn is_searching(&self) -> bool {
        0 < self.searching || self.retrying
    }

    fn targets_json(&self) -> Vec<Value> {
        let target = |(address, tried): (&String, &Tried)| {
            let failure = tried.failure.as_ref();
            json!({
                "leader_api_addr": address,
                "attempts": tried.attempts,
                "last_attempt": rfc3339(tried.at),
                "last_error_kind": failure.map(|(kind, _)| kind.name()),
                "last_error": failure.map(|(_, text)| text),
            })
        };
        self.targets.iter().map(target).collect()
    }
}

/// Counts a search as in progress until it is dropped, because its task may be aborted.
pub(crate) struct Search<'a>(&'a Mutex<JoinTrace>);

impl<'a> Search<'a> {
    pub(crate) fn begin(trace: &'a Mutex<JoinTrace>) -> Self {
        lock(trace).searching += 1;
        Self(trace)
    }
}

impl Drop for Search<'_> {
    fn drop(&mut self) {
        lock(self.0).searching -= 1;
    }
}

impl Joiner {
    /// `is_catching_up`: the node is a member that waits for the cluster's current storage.
    pub(crate) fn status(&self, is_catching_up: bool) -> Map<String, Value> {
        let (held, joining) = {
            let state = lock(&self.state);
            (
                state.join.as_ref().map(|join| join.non_voter),
                state.joining || is_catching_up,
            )
        };
        let member = self.backend.is_member();
        let trace = lock(&self.trace);
        let phase = if self.storage.is_removed() && held.is_none() && !trace.is_searching() {
            JoinPhase::Removed
        } else if joining && self.backend.cluster_id().is_some() {
            JoinPhase::Receiving
        } else if joining {
            JoinPhase::Answering
        } else if held.is_some() {
            JoinPhase::WaitingForShares
        } else if member && !self.storage.is_removed() {
            JoinPhase::Joined
        } else if trace.is_searching() {
            JoinPhase::Searching
        } else {
            JoinPhase::NotJoining
        };
        let status = self.backend.status();
        let mut shown = object(json!({
            "phase": phase.name(),
            "retry": trace.retrying,
            "non_voter": held.unwrap_or(trace.non_voter),
            "targets": trace.targets_json(),
        }));
        let is_free = matches!(phase, JoinPhase::NotJoining | JoinPhase::Searching);
        if is_free && !member && self.backend.cluster_id().is_none() {
            // Servers with the same configuration use the name to choose which of them bootstraps.
            // A node whose join was interrupted is not a candidate.
            shown.insert("node_id".to_owned(), self.backend.node_id().into());
            if let Some(state) = &*lock(&self.self_init) {
                shown.insert("self_init".to_owned(), json!(state));
            }
        }
        if matches!(phase, JoinPhase::Receiving | JoinPhase::Joined) {
            shown.insert("progress".to_owned(), progress_json(&status));
        }
        if phase == JoinPhase::Joined && !self.storage.is_sealed() {
            // Lets members find each other after all their addresses have changed.
            let address = self.options.cluster_address.as_str();
            shown.insert("cluster_addr".to_owned(), address.into());
        }
        if let Some(repair) = status.repair {
            let repair = json!({
                "lost": repair.lost,
                "missing": repair.missing,
                "fetched": repair.fetched,
            });
            shown.insert("repair".to_owned(), repair);
        }
        shown
    }
}

/// While a snapshot arrives the indexes do not advance, so only bytes show progress.
fn progress_json(status: &RaftStatus) -> Value {
    let mut progress = json!({
        "applied_index": status.applied_index,
        "commit_index": status.commit_index,
    });
    if let Some(snapshot) = status.arriving_snapshot {
        progress["snapshot_bytes_received"] = snapshot.received_bytes.into();
        progress["snapshot_bytes_offered"] = snapshot.offered_bytes.into();
    }
    progress
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::physical::ArrivingSnapshot;
    use crate::vault::printable::SHOWN_MAX;
    use crate::vault::printable::shown;

    #[test]
    fn progress_tells_the_bytes_of_a_snapshot_while_there_is_one() {
        let mut status = RaftStatus::default();
        let entries = json!({"applied_index": 0, "commit_index": 0});
        assert_eq!(progress_json(&status), entries);
        status.arriving_snapshot = Some(ArrivingSnapshot {
            received_bytes: 3,
            offered_bytes: 8,
        });
        let expected = json!({
            "applied_index": 0, "commit_index": 0,
            "snapshot_bytes_received": 3, "snapshot_bytes_offered": 8,
        });
        assert_eq!(progress_json(&status), expected);
    }

    #[test]
    fn trace_shows_the_last_error_of_each_target() {
        let mut trace = JoinTrace::default();
        trace.note(
            "https://a:8200",
            Some((JoinFailure::Dns, "no such name".into())),
        );
        trace.note(
            "https://a:8200",
            Some((JoinFailure::Sealed, "Vault is sealed".into())),
        );
        trace.note("https://b:8200", None);
        let mut shown = trace.targets_json();
        for target in &mut shown {
            assert!(target["last_attempt"].take().is_string());
        }
        let expected = [
            json!({
                "leader_api_addr": "https://a:8200", "attempts": 2, "last_attempt": null,
                "last_error_kind": "sealed", "last_error": "Vault is sealed",
            }),
            json!({
                "leader_api_addr": "https://b:8200", "attempts": 1, "last_attempt": null,
                "last_error_kind": null, "last_error": null,
            }),
        ];
        assert_eq!(shown, expected);
    }

    #[test]
    fn trace_is_bounded() {
        let mut trace = JoinTrace::default();
        for number in 0..1000 {
            trace.note(&format!("https://h{number}:8200"), None);
        }
        assert_eq!(trace.targets.len(), TARGETS_MAX);
    }

    #[test]
    fn trace_forgets_the_oldest_targets_first() {
        let mut trace = JoinTrace::default();
        for number in 0..TARGETS_MAX {
            trace.note(&format!("https://junk{number}:8200"), None);
        }
        trace.note("https://real:8200", None);
        assert!(trace.targets.contains_key("https://real:8200"));
        assert!(!trace.targets.contains_key("https://junk0:8200"));
    }

    #[test]
    fn trace_remembers_the_beginning_of_long_texts() {
        let mut trace = JoinTrace::default();
        let long = "\u{fc}".repeat(100_000);
        trace.note(&long, Some((JoinFailure::Target, long.clone())));
        let (address, tried) = trace.targets.first_key_value().expect("noted");
        assert_eq!(address.chars().count(), SHOWN_MAX);
        let (_, reason) = tried.failure.as_ref().expect("it failed");
        assert_eq!(reason.chars().count(), SHOWN_MAX);
    }

    #[test]
    fn address_is_shown_without_credentials() {
        for (address, expected) in [
            ("https://user:password@h:8200/x?token=t", "https://h:8200/x"),
            ("https://h:8200", "https://h:8200"),
            ("https://h:8200?token=t", "https://h:8200"),
            ("https://h:8200#token", "https://h:8200"),
            ("https://h?token=a@b", "https://***"),
            ("https://user:pass/word@h", "https://***"),
            ("user:password@h", "h"),
            ("h:8200?token=t", "h:8200"),
            ("", ""),
        ] {
            assert_eq!(shown(address), expected);
        }
    }

    #[test]
    fn address_is_shown_on_one_line() {
        assert_eq!(
            shown("https://h\n\u{1b}[1mERROR"),
            "https://h\\n\\u{1b}[1mERROR"
        );
        assert_eq!(shown(&"x".repeat(1 << 20)).len(), SHOWN_MAX);
    }

    #[test]
    fn refusals_are_told_apart() {
        let refused = |text: &str| LeaderApiError::Refused {
            status: 503,
            text: text.to_owned(),
        };
        assert_eq!(
            JoinFailure::of(&refused("Vault is sealed")),
            JoinFailure::Sealed
        );
        assert_eq!(
            JoinFailure::of(&refused("Vault is not initialized")),
            JoinFailure::Uninitialized
        );
        assert_eq!(
            JoinFailure::of(&refused("invalid answer given")),
            JoinFailure::Refused
        );
    }
}
