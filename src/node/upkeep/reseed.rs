//! Fetches a peer's snapshot for a node whose state is wrong. Raft runs on meanwhile, because the
//! log is valid and the quorum may need it. Nothing is discarded before the snapshot has arrived.

use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::health::report::HealthMessage;
use crate::machine::StateMachine;
use crate::session::Session;
use crate::snapshot::{SnapshotInfo, TableCare};
use crate::transport::PeerMessage;
use crate::types::{LogIndex, RepairMessage};

/// A source reads its whole state for each request, so they become rare if none helps.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(120);
/// How long the log is kept for one snapshot, which its source must first read to the end.
const PIN_MAX: Duration = Duration::from_secs(900);

const NO_SPACE: &str = "this node needs free space for two copies of another member's state \
    to replace its own: enlarge the disk, or delete the older folders in diverged/";

pub struct Reseed<'a, M: StateMachine> {
    session: &'a Session<M>,
    requests: usize,
    next_request: Instant,
    /// The least index that the requests name, and since when.
    wanted: Option<(LogIndex, Instant)>,
    /// The disk had no space to load the last snapshot. This has its size and that of its tables.
    lacking: Option<SnapshotInfo>,
    has_warned: bool,
}

impl<'a, M: StateMachine> Reseed<'a, M> {
    pub fn new(session: &'a Session<M>) -> Self {
        Self {
            session,
            requests: 0,
            next_request: Instant::now(),
            wanted: None,
            lacking: None,
            has_warned: false,
        }
    }

    /// Persists the verdict, and acts on it. Returns whether a replacement has arrived.
    pub fn step(&mut self) -> bool {
        let (verdict, snapshots) = (&self.session.directory.verdict, &self.session.snapshots);
        let error = verdict.write().err();
        if let Some(error) = error.as_ref().filter(|_| !self.has_warned) {
            tracing::warn!(
                error = chain(error),
                "failed to record the verdict; will retry"
            );
        }
        self.has_warned = error.is_some();
        let Some(verdict) = verdict.current().filter(|it| it.doubt.needs_replacement()) else {
            self.withdraw();
            return false;
        };
        let covers =
            |it: &SnapshotInfo| self.wanted.is_some_and(|(least, _)| least <= it.meta.index);
        if let Some(mut arrived) = snapshots.staged_info().filter(covers) {
            // The old files stay, so the replacement frees nothing.
            if snapshots.files.has_room_to_import(&arrived) {
                return true;
            }
            tracing::warn!(arrived.bytes, "{NO_SPACE}");
            snapshots.discard_staged();
            self.withdraw();
            arrived.bytes = arrived.bytes.saturating_mul(2);
            self.lacking = Some(arrived);
        }
        self.lacking
            .take_if(|it| snapshots.files.has_room_to_import(it));
        // Another request would replace the snapshot that is on its way.
        if self.next_request <= Instant::now() && self.lacking.is_none() && !snapshots.is_arriving()
        {
            self.ask(verdict.index);
        }
        false
    }

    /// Asks the other members in turn. The cause may be an entry of this log, so the snapshot must
    /// cover the index at which the state was found wrong.
    fn ask(&mut self, found_at: LogIndex) {
        let (session, snapshots) = (self.session, &self.session.snapshots);
        let (status, _) = session.monitor.status.newest();
        let members = status.membership.members.keys().copied();
        let others = Vec::from_iter(members.filter(|id| *id != session.id()));
        let Some(round) = self.requests.checked_div(others.len()) else {
            return self.withdraw();
        };
        // A higher index would refuse the snapshot that a source is still preparing.
        let base = session.log.bounds().0.previous();
        let may_wait = |(least, since): &(LogIndex, Instant)| {
            base <= *least && since.elapsed() < PIN_MAX && !session.directory.space.is_low()
        };
        let (least, since) = self.wanted.filter(may_wait).unwrap_or_else(|| {
            snapshots.pin_log(None);
            let floor = snapshots.purge_floor();
            snapshots.pin_log(Some(floor));
            (found_at.max(floor).max(base), Instant::now())
        });
        snapshots.want_from(Some(least));
        let to = others[self.requests % others.len()];
        // An older release understands only the second, and sends whatever snapshot it has.
        match round % 3 {
            2 => (session.peers).send(to, PeerMessage::Repair(RepairMessage::AskSnapshot)),
            _ => (session.peers).send_health(to, HealthMessage::NeedState(least)),
        }
        (self.wanted, self.requests) = (Some((least, since)), self.requests + 1);
        self.next_request = Instant::now() + PAUSE_MAX.min(PAUSE_MIN * (1 << round.min(16)));
    }

    fn withdraw(&mut self) {
        if self.wanted.take().is_some() {
            self.session.snapshots.pin_log(None);
            self.session.snapshots.want_from(None);
        }
    }
}

impl<M: StateMachine> Drop for Reseed<'_, M> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
