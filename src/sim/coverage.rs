//! What happened at least once: a fault that never struck, or a path that was
//! never taken, proves nothing.

use std::fmt;

macro_rules! marks {
    ($(#[$attribute:meta])* enum $kind:ident; $($name:ident: $text:literal,)*) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $kind { $(#[doc = $text] $name,)* }

        impl $kind {
            /// All of them, in order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];
        }

        impl fmt::Display for $kind {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Self::$name => $text,)* })
            }
        }
    };
}

marks! {
    /// Something a campaign must have seen.
    enum Mark;
    WriteDone: "write acknowledged",
    WriteRefused: "write refused",
    WriteUnknown: "write with unknown outcome",
    CasFailed: "precondition failed",
    FollowerRead: "read served by a follower",
    LearnerRead: "read served by a learner",
    NonVoterRead: "read served by a permanent non-voter",
    ReadRefused: "read refused",
    ClientGaveUp: "client gave up waiting",
    Elected: "leader elected",
    CrashBetweenEffects: "process ended between two effects",
    LeaderCrashedBeforeAck: "leader ended between append and acknowledgement",
    PowerCut: "power failed in a disk call",
    PowerCutInWrite: "power failed with a log write under way",
    PowerCutInSnapshot: "power failed with a snapshot under way",
    TornTail: "torn log tail cut at start",
    Paused: "process stood still",
    LeaderPaused: "leader stood still",
    Partitioned: "network parted",
    LeaderIsolated: "leader in the minority of a partition",
    Bridged: "two sides connected by one node",
    OneWay: "link failed in one direction",
    DeafLeader: "leader could send and not receive",
    Slowed: "links of a node slow",
    Stalled: "disk stalled",
    LeaderStalled: "leader's disk stalled",
    DiskError: "disk call failed: node stopped",
    SnapshotGivenUp: "disk call failed: only a snapshot given up",
    DiskFull: "disk full",
    Rotten: "durable block decayed",
    Misdirected: "durable block overwritten by another",
    DamageDetected: "damage detected at start",
    RepairFetched: "lost entries fetched from a peer",
    RepairLocal: "damaged log written anew from what was there",
    RepairLeaderless: "lost entries fetched with no leader",
    RepairFromPatient: "lost entries given by a node that lost others",
    RepairSnapshot: "lost entries replaced by a peer's snapshot",
    RepairCrashed: "process ended during a repair",
    SnapshotSetAside: "rotten snapshot set aside, the one before it served",
    SentSnapshotSetAside: "rotten snapshot set aside after a peer did not take it",
    Wiped: "data directory lost",
    Copied: "copy of a directory started beside it",
    CopyRefused: "copy refused: its process ended for good",
    RolledBack: "directory replaced by an older state of itself",
    RollbackRefused: "older state refused: its process ended for good",
    Replaced: "lost member replaced by a new life",
    HelloRefused: "peer refused by the rule of greetings",
    Joined: "server let in",
    NonVoterJoined: "server let in as a permanent non-voter",
    JoinedTogether: "server let in while another waited to be",
    JoinedThroughFollower: "server let in that had asked a follower",
    JoinedWhileParted: "server let in while the network was parted",
    JoinedDuringSnapshot: "server let in while a snapshot was installed",
    JoinedStarving: "server let in that got next to no processor",
    JoinRepeated: "member let in again that had not heard of it",
    JoinInterrupted: "joiner ended before anything arrived",
    AnswerToAnother: "leader lost between challenge and answer",
    NameRefused: "id refused to a second address",
    NameTaken: "id of a silent member taken over from another address",
    Starved: "process got next to no processor",
    StarvingStayed: "starving joiner caught up and stayed a member (L8)",
    DeadRemoved: "silent server removed by policy",
    Bootstrapped: "second cluster founded",
    ForeignRefused: "message between two clusters refused",
    ForeignChallenge: "challenge of another cluster not answered",
    ClockRate: "clock rate changed",
    ClockJump: "clock jumped",
    LostMessage: "message lost",
    DoubledMessage: "message doubled",
    OvertakenMessage: "message overtaken",
    SnapshotTaken: "snapshot written",
    SnapshotStreamed: "snapshot streamed and staged",
    SnapshotCut: "snapshot stream cut",
    SnapshotResumed: "snapshot stream resumed",
    SnapshotSuperseded: "snapshot stream replaced by a newer one",
    SnapshotRestored: "store restored from a received snapshot",
    RestoreDone: "state replaced by an archive",
    RestoreBrokenOff: "restore broken off, the old state kept",
    RestoreUnknown: "restore with unknown outcome",
    RestoreLostLeader: "leader lost in the middle of a restore",
    RestorePictured: "snapshot taken in the middle of a restore",
    RestoreInstalled: "half a restore installed with a snapshot",
    RestoreDiscarded: "half a restore discarded by another leader",
    RestoreSuperseded: "half a restore discarded by the next one",
    ReadFromLog: "entries sent from the log on disk",
    ReadDamage: "entries for a follower damaged on the leader's disk",
    LogPurged: "log purged",
    LogTruncated: "log truncated",
    MembershipChanged: "membership change completed",
    MembershipRefused: "membership change refused",
    JointEntered: "joint membership entered",
    JointLeftByOther: "joint membership left by another leader than entered it",
    AutopilotPromoted: "learner promoted by policy",
    Removed: "member learnt that it was removed",
    TransferStarted: "leadership transfer begun",
    TransferDone: "leadership transferred",
    TransferHeldWrite: "write refused during a transfer",
    RestartedWithSnapshot: "node restarted from a snapshot",
    CoreServed: "quorum served with the rest broken (L1)",
    BridgeServed: "leader found across a bridge (L2)",
    MajorityRepaired: "majority with damaged logs served again (L7)",
    StallMoved: "writes moved from a stalled leader (L3)",
    Converged: "healed cluster converged (L0)",
    Quiet: "quiescent cluster kept its term (L6)",
}

marks! {
    /// Something that a campaign must have seen of requests and tables.
    #[doc(hidden)]
    #[non_exhaustive]
    enum PathMark;
    TentativeCommitted: "tentative write committed in its view's term",
    TentativeWaited: "tentative view waited for the commit index to be applied",
    TentativeStale: "tentative view was stale",
    TentativeRefused: "tentative write refused",
    TentativeOutlived: "tentative write reached its leader in a later term of office",
    TentativeConfirmed: "tentative result without a commit confirmed by ReadIndex",
    TentativeDiscarded: "tentative result without a commit discarded in a later term",
    NoTentativeView: "write to a leader that had no tentative view",
    BatchOfWrites: "batch with several writes",
    BatchOfReads: "batch with several reads",
    BatchLost: "process ended while it held a batch",
    TablesWritten: "checkpoint written to tables",
    TablesLoaded: "node restarted from tables",
    TablesImported: "received snapshot copied into tables",
    TablesMerged: "step of a merge",
    PowerCutInMerge: "power failed with a merge under way",
    TableRewritten: "table with a corrupt page rewritten from parity",
    TableLost: "state reloaded for a table that lost both copies of its keys",
    TableHealed: "damaged table replaced while the node served",
    AllTablesHealed: "cluster healed with a damaged table on every member (L9)",
    SlowLinkServed: "member caught up over a link of low bandwidth (L10)",
}

/// How often each mark was hit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Coverage([u64; Mark::ALL.len()], [u64; PathMark::ALL.len()]);

impl Default for Coverage {
    fn default() -> Self {
        Self([0; Mark::ALL.len()], [0; PathMark::ALL.len()])
    }
}

impl Coverage {
    pub(super) fn hit(&mut self, mark: Mark) {
        self.0[mark as usize] += 1;
    }

    pub(super) fn hit_path(&mut self, mark: PathMark) {
        self.1[mark as usize] += 1;
    }

    /// How often that happened.
    #[must_use]
    pub fn count(&self, mark: Mark) -> u64 {
        self.0[mark as usize]
    }
}

impl PathMark {
    /// How often it happened.
    #[must_use]
    pub fn count(self, coverage: &Coverage) -> u64 {
        coverage.1[self as usize]
    }
}
