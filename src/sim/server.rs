//! One simulated server: a disk, a clock, and a process that comes and goes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_node::directory::identity::node_number;
use holdfast_node::settings::Settings;
use holdfast_node::stepped::{Port, Setup, SteppedRepair};
use holdfast_node::transport::hello::{Roll, judge};
use holdfast_node::transport::{DurableEnd, Goodbye, Hello, MembershipProof, Run};

use super::agenda::Moment;
use super::application::{Application, Conductor, Node};
use super::clients::Ask;
use super::clock::Clock;
use super::history::Life;
use super::joins::{Admission, Joining};
use super::options::NodeSettings;
use super::requests::Held;
use super::world::Event;
use crate::disk::{AppendMode, MemoryDisk};
use crate::raft::{Config, Input, ReadMode};
use crate::types::{
    ClusterId, Incarnation, LogIndex, Member, Membership, Millis, NodeId, SnapshotMeta,
};
use crate::wal::WalOptions;

/// The cluster that all is about.
pub(super) const CLUSTER: ClusterId = ClusterId([0x5C; 16]);

/// How a server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// It is in no cluster, and has no core until a leader has let it in.
    Out,
    /// Its process runs (or stands still).
    Up,
    /// Its process runs, has no core, and repairs its log.
    Repairing,
    /// Its process ended; another start is planned.
    Down,
    /// Its process ended and does not start until all is healed.
    Held,
    /// Its directory is gone or refused: down until an operator acts.
    Lost,
}

/// What a process is writing when it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ambush {
    /// The log.
    Write,
    /// A snapshot.
    Snapshot,
}

/// One server.
pub(super) struct Server<A: Application> {
    /// Where it is reached; its name may be given to another.
    host: String,
    pub name: String,
    pub id: NodeId,
    pub incarnation: Incarnation,
    /// Of its directory.
    pub cluster: ClusterId,
    pub disk: MemoryDisk,
    /// How often the disk was replaced by an empty one or a copy.
    replacements: u64,
    pub clock: Clock,
    pub presence: Presence,
    pub node: Option<Node<A>>,
    /// Only the store has one.
    pub conductor: Option<Conductor>,
    /// Instead of a node.
    pub repair: Option<SteppedRepair<A::Machine>>,
    /// Counts processes, so that events meant for a former one are known.
    pub run: u64,
    /// When the raft thread gets its next turn.
    pub wake_at: Option<Moment>,
    pub apply_is_due: bool,
    /// Its raft thread will ask the apply thread for a snapshot.
    pub wants_snapshot: bool,
    /// Counts durable writes, so that idleness is noticed.
    pub writes: u64,
    /// The process ends in the middle of what it writes next.
    pub ambush: Option<Ambush>,
    pub paused_until: Moment,
    /// What it does first when it goes on after a pause.
    pub deferred: Vec<Event>,
    pub stalled_until: Moment,
    /// Something on its disk was made to decay.
    pub is_rotten: bool,
    /// The tables that have a corrupt page.
    pub rotten_tables: std::collections::BTreeSet<std::path::PathBuf>,
    /// Its snapshotter has a step of a merge ahead.
    pub is_merging: bool,
    /// Its healer has a step ahead.
    pub is_healing: bool,
    /// The disk has failed a call on purpose, or has no room.
    pub is_faulty: bool,
    /// Nothing on the disk could be mistaken for a torn write when it decays.
    pub is_marked: bool,
    /// Its process runs on a copy of another's directory, or on an older state
    /// of its own: what it does proves nothing about the code.
    pub is_impostor: bool,
    /// Processes that greeted the present one: their seats and runs.
    pub met: BTreeSet<(usize, u64)>,
    /// Processes that it does not speak with, because one of both refused the
    /// other: no connection brings what those say.
    pub shunned: BTreeSet<(usize, u64)>,
    pub book: Book,
    /// As its process last knew it.
    pub membership: Arc<Membership>,
    pub asks: Vec<Ask<A>>,
    /// The requests of `asks` that have not reached the Raft thread yet.
    pub held: Held<A>,
    /// It asks to be let in.
    pub joining: Option<Joining>,
    /// Its directory has a log, though perhaps nothing in it.
    pub is_prepared: bool,
    /// A leader let it in since its process began.
    pub is_granted: bool,
    /// Joiners that this leader is letting in.
    pub admissions: Vec<Admission>,
    /// Its process derives the challenges for joiners from this.
    pub salt: u64,
    /// It gets a twentieth of a processor until then.
    pub starves_until: Moment,
    /// That goes on.
    pub is_starving: bool,
    /// It has learned that it was removed.
    pub is_removed: bool,
    /// What a story told last of its state.
    pub told: String,
}

/// Who a process speaks with, and what it says of itself.
pub(super) struct Book {
    pub hello: Arc<Hello>,
    /// Whom the active membership names.
    active: BTreeMap<NodeId, Member>,
    /// These, whom the committed one still names, and those that left a moment ago.
    pub members: BTreeMap<NodeId, Member>,
    pub departed: BTreeSet<NodeId>,
    /// The newest membership known to be committed.
    pub committed: Option<MembershipProof>,
    /// Known from the join answer, or because they called.
    pub learned: BTreeSet<NodeId>,
}

impl<A: Application> Server<A> {
    pub fn new(seat: usize, incarnation: Incarnation, clock: Clock) -> Self {
        let name = format!("n{}", seat + 1);
        let id = node_number(&name);
        Self {
            book: Book::new(&name, id, incarnation, CLUSTER),
            host: name.clone(),
            name,
            id,
            incarnation,
            cluster: CLUSTER,
            disk: MemoryDisk::new(),
            replacements: 0,
            clock,
            presence: Presence::Down,
            node: None,
            conductor: None,
            repair: None,
            run: 0,
            wake_at: None,
            apply_is_due: false,
            wants_snapshot: false,
            writes: 0,
            ambush: None,
            paused_until: Moment(0),
            deferred: Vec::new(),
            stalled_until: Moment(0),
            is_rotten: false,
            rotten_tables: Default::default(),
            is_merging: false,
            is_healing: false,
            is_faulty: false,
            is_marked: true,
            is_impostor: false,
            met: BTreeSet::new(),
            shunned: BTreeSet::new(),
            membership: Arc::default(),
            asks: Vec::new(),
            held: Held::new(),
            joining: None,
            is_prepared: false,
            is_granted: false,
            admissions: Vec::new(),
            salt: 0,
            starves_until: Moment(0),
            is_starving: false,
            is_removed: false,
            told: String::new(),
        }
    }

    /// What history calls it.
    pub fn life(&self) -> Life {
        Life {
            node: self.id,
            incarnation: self.incarnation,
        }
    }

    /// Its record in a membership.
    pub fn member(&self) -> Member {
        Member {
            name: self.name.clone(),
            address: format!("{}:8201", self.host),
            incarnation: self.incarnation,
            non_voter: false,
        }
    }

    /// What it is opened with; `salt` differs from start to start.
    pub fn setup(&self, settings: &NodeSettings, salt: u64) -> Setup {
        Setup {
            disk: Arc::new(self.disk.clone()),
            path: PathBuf::from("/data"),
            name: self.name.clone(),
            settings: Settings {
                raft: config(self.life(), settings, salt),
                snapshot_entries: settings.snapshot_entries,
                snapshot_bytes: 1 << 20,
                digest_interval: settings.checkpoint_interval,
                takes_forwarded: !A::IS_STORE,
                ..Settings::default()
            },
            wal: WalOptions {
                segment_bytes: settings.segment_bytes,
                batch_bytes_max: 4096,
                prepare_in_background: false,
                salt_seed: salt,
                append: if settings.maps_log {
                    AppendMode::Mapped
                } else {
                    AppendMode::Direct
                },
            },
            run_id: salt,
        }
    }

    pub fn replace_disk(&mut self, disk: MemoryDisk) {
        (self.disk, self.replacements) = (disk, self.replacements + 1);
    }

    /// Names its disk, for the real files that belong with it.
    pub fn volume(&self) -> String {
        format!("{}-{}", self.host, self.replacements)
    }

    /// What its process says of itself now.
    pub fn hello(&self) -> Hello {
        let directory = self.node.as_ref().map(|it| &it.session.directory);
        Hello {
            run: directory.map(|it| it.identity.run).unwrap_or_default(),
            durable: directory.map(|it| it.durable.now()).unwrap_or_default(),
            ..Hello::clone(&self.book.hello)
        }
    }

    /// Whether what it does proves something about the cluster.
    pub fn is_judged(&self) -> bool {
        !self.is_impostor && self.cluster == CLUSTER
    }

    /// Whether it has a process.
    pub fn is_running(&self) -> bool {
        self.node.is_some() || self.repair.is_some()
    }

    /// The cluster port of its node or its repair.
    pub fn port(&self) -> Option<&Port<A::Machine>> {
        let node = self.node.as_ref().map(|it| &it.port);
        node.or(self.repair.as_ref().map(|it| &it.port))
    }

    /// There is no snapshot that a peer could begin with.
    pub fn want_snapshot(&mut self) {
        if let Some(node) = &self.node {
            (node.session.events).send(holdfast_node::events::Event::TakeSnapshot);
            self.wants_snapshot = true;
        }
    }

    /// Reports the end of a snapshot stream to its node.
    pub fn streamed(&self, to: NodeId, delivered: Option<SnapshotMeta>) {
        if let Some(node) = &self.node {
            (node.session.events).input(Input::SnapshotStreamed { to, delivered });
        }
    }

    /// Whether its process can do something now.
    pub fn is_awake(&self, now: Moment) -> bool {
        self.node.is_some() && self.paused_until <= now
    }
}

impl Book {
    pub fn new(name: &str, id: NodeId, incarnation: Incarnation, cluster: ClusterId) -> Self {
        Self {
            hello: Arc::new(Hello {
                cluster,
                node: id,
                name: name.to_owned(),
                incarnation,
                run: Run::default(),
                durable: DurableEnd::default(),
                api_address: String::new(),
                cluster_address: String::new(),
                version: String::new(),
                membership_index: LogIndex(0),
            }),
            active: BTreeMap::new(),
            members: BTreeMap::new(),
            departed: BTreeSet::new(),
            committed: None,
            learned: BTreeSet::new(),
        }
    }

    /// Takes a new membership; whether anybody left.
    pub fn change(&mut self, index: LogIndex, members: BTreeMap<NodeId, Member>) -> bool {
        let mut hello = Hello::clone(&self.hello);
        hello.membership_index = index;
        self.hello = Arc::new(hello);
        self.active = members;
        self.follow()
    }

    /// The same with what is committed.
    pub fn commit(&mut self, proof: MembershipProof) -> bool {
        self.committed = Some(proof);
        self.follow()
    }

    fn follow(&mut self) -> bool {
        let committed = self.committed.as_ref();
        let mut members =
            committed.map_or_else(BTreeMap::new, |proof| proof.membership.members.clone());
        members.extend(self.active.clone());
        let before = std::mem::replace(&mut self.members, members);
        for (id, member) in before {
            if let std::collections::btree_map::Entry::Vacant(free) = self.members.entry(id) {
                free.insert(member);
                self.learned.remove(&id);
                self.departed.insert(id);
            } else {
                self.departed.remove(&id);
            }
        }
        !self.departed.is_empty()
    }

    /// Those that left are spoken with no longer; who they are.
    pub fn forget_departed(&mut self) -> BTreeSet<NodeId> {
        let departed = std::mem::take(&mut self.departed);
        for id in &departed {
            self.members.remove(id);
        }
        departed
    }

    /// Whether it calls that node at all.
    pub fn can_call(&self, id: NodeId) -> bool {
        self.members.contains_key(&id) || self.learned.contains(&id)
    }

    /// Whether it speaks with whoever greets so.
    ///
    /// # Errors
    /// What it says instead.
    pub fn judge(&self, hello: &Hello) -> Result<(), Goodbye> {
        let roll = Roll {
            members: &self.members,
            committed: self.committed.as_ref(),
        };
        judge(&self.hello, roll, hello)
    }
}

fn config(life: Life, settings: &NodeSettings, seed: u64) -> Config {
    Config {
        id: life.node,
        incarnation: life.incarnation,
        election_timeout_max: ELECTION_MAX,
        inflight_messages_max: settings.inflight_messages_max,
        inflight_bytes_max: settings.inflight_bytes_max,
        message_bytes_max: settings.message_bytes_max,
        uncommitted_bytes_max: settings.uncommitted_bytes_max,
        cache_bytes_max: settings.cache_bytes_max,
        trailing_entries: settings.trailing_entries,
        read_mode: match settings.lease_drift {
            0 => ReadMode::Quorum,
            drift_permille => ReadMode::Lease { drift_permille },
        },
        disk_stall_timeout: Millis(settings.stall_milliseconds),
        seed,
        ..Settings::default().raft
    }
}

/// Seconds of silence after which policy removes a server.
pub const DEAD_SECONDS: i64 = 8;
/// The longest election timeout.
pub(super) const ELECTION_MAX: Millis = Millis(1000);
