//! Whether this cluster may change anything outside its log: databases, backup destinations and,
//! in drill mode, other clusters. `docs/internals/outside.md` has the reasons.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::dr::{self, Role};
use super::{Session, Storage};
use crate::logical::{Permit, bad};
use crate::physical::Problem;
use crate::vault::Result;

/// Entries that describe a cluster rather than its data. A restore keeps the cluster's and ignores
/// the snapshot's, even without keys, so they are not encrypted.
pub(crate) const CLUSTER_ENTRIES: &str = "core/raft/local/";
/// Present in drill mode.
pub const DRILL: &str = "core/raft/local/drill";
/// The feature level at which members honour drill mode.
pub(crate) const DRILL_LEVEL: u32 = 6;
/// Which files at the backup destinations are this cluster's.
pub(crate) const BRANCH: &str = "core/raft/local/branch";
/// A restore or promotion has ended the snapshot schedules that protected this data.
pub(crate) const LAPSED_SCHEDULE: &str = "core/raft/local/lapsed-schedule";
/// The same for emergency unseal.
pub(crate) const LAPSED_EMERGENCY_UNSEAL: &str = "core/raft/local/lapsed-emergency-unseal";
/// The value of an entry whose presence is all that counts.
pub(crate) const MARK: &[u8] = b"true";

/// The configurations of the snapshot schedules.
pub(crate) const SCHEDULES: &str = "core/raft/snapshot-auto/config/";

const IN_DRILL: &str = "this cluster is in drill mode, so it runs no database statement, snapshot \
     schedule or DR replication";
const ALONE: &str = "This node has no leader, and connects only to members that got drill = true \
     as it did: set that on every node of a copy, and remove it from a member of production";
const ALONE_AFTER: Duration = Duration::from_secs(3);
const SUPERSEDED: &str = "a DR secondary has taken over from this cluster, so it runs no database \
     statement or snapshot schedule: use the new primary, or revoke that secondary if you have \
     discarded it";
const STAGING: &str = "self-initialization changes nothing in a database or another cluster, because \
     a later failure would lose the result: send this request once the cluster serves";

impl Storage {
    pub(crate) fn is_staging(&self) -> bool {
        self.is_staging.load(Relaxed)
    }

    pub(crate) fn mark_staging(&self) {
        self.is_staging.store(true, Relaxed);
    }

    /// Whether this node's Raft storage has the entry, sealed or not.
    pub(crate) fn has_mark(&self, path: &str) -> bool {
        self.backend.log().is_some() && self.backend.local().has_now(path) == Some(true)
    }

    /// Whether this node's own storage stanza sets drill mode.
    pub(crate) fn has_drill_setting(&self) -> bool {
        self.hosts.is_own_drill()
    }

    /// See `Membership::fork`.
    pub(crate) fn fork(&self) -> u32 {
        self.backend.membership().map_or(0, |it| it.fork())
    }

    /// Makes a value that binds a message to a cluster or a connection bind it to this fork too.
    pub(crate) fn in_fork<const N: usize>(&self, mut binding: [u8; N]) -> [u8; N] {
        (binding.iter_mut().zip(self.fork().to_le_bytes())).for_each(|(byte, it)| *byte ^= it);
        binding
    }

    /// A member whose configuration sets drill mode, which then holds for the whole cluster.
    pub(crate) fn drill_member(&self) -> Option<String> {
        let mut hosts = self.hosts().into_iter();
        hosts.find_map(|(node_id, host)| host.is_drill.then_some(node_id))
    }

    /// Why the cluster is in drill mode, if it is.
    fn drill(&self, is_stored: bool) -> Option<String> {
        let remedy = match self.drill_member() {
            Some(_)
                if self.has_drill_setting()
                    && self.silence().is_some_and(|it| ALONE_AFTER < it) =>
            {
                return Some(format!("{IN_DRILL}. {ALONE}"));
            }
            Some(id) => {
                format!("remove drill = true from the storage stanza of {id:?}, and restart it")
            }
            None if is_stored => "write enabled=false to sys/storage/raft/drill".to_owned(),
            None => return None,
        };
        Some(format!(
            "{IN_DRILL}: if the original cluster is gone, {remedy}"
        ))
    }

    pub(crate) fn drill_problem(&self) -> Option<Problem> {
        self.drill(self.has_mark(DRILL)).map(Problem::warning)
    }

    pub(crate) async fn refuse_in_drill(&self, session: &Session) -> Result<()> {
        if self.is_staging() {
            return bad(STAGING);
        }
        let is_raft = self.backend.log().is_some();
        let is_stored = is_raft && session.stored(DRILL).await?.is_some();
        self.drill(is_stored).map_or(Ok(()), bad)
    }

    /// As [`Self::permit`], for a request that only stores or tests a configuration.
    pub(crate) async fn permit_to_configure(&self, session: &Session) -> Result<Permit> {
        match self.is_staging() {
            true => self.drill(self.has_mark(DRILL)).map_or(Ok(Permit), bad),
            false => self.permit(session).await,
        }
    }

    /// Fails in drill mode, during self-initialization, and on a DR primary that knows its successor.
    /// A primary that may have missed a promotion first waits to hear from its secondaries.
    pub(crate) async fn permit(&self, session: &Session) -> Result<Permit> {
        self.refuse_in_drill(session).await?;
        if session.unsealed.dr_role != Role::Disabled && !self.confirm_in_charge(session).await? {
            return bad(match session.unsealed.dr_role.is_secondary() {
                true => dr::DISABLED,
                false => SUPERSEDED,
            });
        }
        Ok(Permit)
    }
}
