//! A node's life: founded or joined once, then started and stopped with each
//! unseal and seal. Consensus runs only between start and stop; in between the
//! store stays readable.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_formats::error::chain;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::watch;

use crate::membership::PeerKeys;
use crate::node::data::sizing;
use crate::node::peering::network::{Alone, Connected, Departures, Greetings, PeerHandler};
use crate::peer::{DurableEnd, Hello, PeerTls, PortServices, Transport, TransportSettings};
use crate::physical::{JoinGrant, PhysicalError};
use crate::store::Store;
use crate::sync::queue::{self, Receiver};
use crate::types::{ClusterId, Incarnation, LogIndex, Member, Membership, NodeId};
use crate::wal::{Damage, Identity, Wal};

use super::background::start_healer;
use super::recovery::{Recovery, recover};
use super::renaming;
use super::survivors::{self, SurvivorsError};
use crate::node::api::batching::Batcher;
use crate::node::api::handle::{Facts, Inner, Network, Running};
use crate::node::data::identity::node_number;
use crate::node::data::purge::Purges;
use crate::node::options::Timings;
use crate::node::peering::belonging::OwnDirectory;
use crate::node::peering::contacts::Contacts;
use crate::node::peering::peers::Peers;
use crate::node::peering::refusals::Refusals;
use crate::node::repairs::healer::Healer;
use crate::node::repairs::repair_thread::{Ending, Patient, RepairThread, examine, is_damage};
use crate::node::runtime::board::Board;
use crate::node::runtime::event::{Event, EventSender};
use crate::node::runtime::threads::{Foundation, Threads, config, durable_end};
use crate::node::snapshotting::stream::Incoming;
use crate::node::status::opening::OpeningBoard;

/// Who owns store and log.
pub(crate) enum Lifecycle {
    /// Sealed. Without a recovery the log is read again at the next start.
    Stopped {
        store: Box<Store>,
        recovery: Option<Box<Recovery>>,
    },
    /// The threads own them.
    Running(Threads),
    /// The log is damaged and being repaired.
    Repairing(Box<Repairing>),
    /// Lost in a failure that was reported.
    Broken,
}

/// A repair under way.
pub(crate) struct Repairing {
    store: Box<Store>,
    events: EventSender,
    network: Network,
    /// Becomes true when nothing touches the directory any more.
    is_over: watch::Receiver<bool>,
    /// Tells one repair from the next.
    token: Arc<()>,
}

/// What reading the log came to.
enum Reading {
    Whole(Box<Store>, Box<Recovery>),
    Damaged(Box<Store>, Box<Patient>),
}

impl Inner {
    pub(crate) async fn bootstrap(
        self: &Arc<Self>,
        cluster: [u8; 16],
    ) -> Result<(), PhysicalError> {
        let mut lifecycle = self.lifecycle.lock().await;
        if self.cluster().is_some() {
            return Err(PhysicalError::Refused {
                reason: "this node already belongs to a cluster".into(),
            });
        }
        self.create_log(ClusterId(cluster), Some(self.alone()))
            .await?;
        let (store, _) = take_stopped(&mut lifecycle)?;
        let Reading::Whole(store, recovery) = self.recover(store, &mut lifecycle).await? else {
            return Err(PhysicalError::NotRunning);
        };
        let recovery = (store, recovery);
        let greetings = Greetings::new(&self.hello(ClusterId(cluster)));
        let (events, receiver) = EventSender::new();
        let alone = Arc::new(Alone { greetings });
        // Nobody mends the log of a node that is about to be sealed again.
        let (flaws, _) = unbounded_channel();
        let foundation = self.foundation(Timings::alone(), alone, events, flaws);
        self.run(&mut lifecycle, foundation, receiver, recovery, None)?;
        let mut leadership = self.leadership.subscribe();
        let leads = leadership.wait_for(|leadership| leadership.is_leader);
        match tokio::time::timeout(BOOTSTRAP_WAIT, leads).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(self.failure.error().unwrap_or(PhysicalError::Unavailable {
                reason: "the first leader was not elected in time".into(),
            })),
        }
    }

    pub(crate) async fn start(self: &Arc<Self>, keys: PeerKeys) -> Result<(), PhysicalError> {
        let mut lifecycle = self.lifecycle.lock().await;
        let running = self.running.load_full();
        if running.is_some_and(|running| running.network.is_some()) {
            return self.set_tls_keyring(keys);
        }
        self.stop_threads(&mut lifecycle).await;
        if self.cluster().is_none() {
            return Err(PhysicalError::NotRunning);
        }
        if let Some(index) = self.identity.removed_at {
            return Err(PhysicalError::Refused {
                reason: format!(
                    "this node was removed from its cluster by the membership at log index \
                     {index}: let it join again"
                ),
            });
        }
        self.start_network(&mut lifecycle, keys, &[]).await
    }

    pub(crate) async fn start_joined(
        self: &Arc<Self>,
        grant: JoinGrant,
    ) -> Result<(), PhysicalError> {
        let mut lifecycle = self.lifecycle.lock().await;
        let granted = ClusterId(grant.cluster_id);
        let refused = |reason: &str| {
            Err(PhysicalError::Refused {
                reason: reason.into(),
            })
        };
        if self.is_member() || self.running.load().is_some() {
            return refused("this node already belongs to a cluster");
        }
        match self.cluster() {
            // A join that was interrupted before anything arrived.
            Some(cluster) if cluster == granted => {}
            Some(_) => {
                return refused(
                    "the data directory was prepared for another cluster: use an empty one",
                );
            }
            None => self.create_log(granted, None).await?,
        }
        self.remember_join(LogIndex(grant.member_since)).await?;
        let peers: Vec<(NodeId, String)> = grant
            .peers
            .iter()
            .map(|peer| (node_number(&peer.node_id), peer.cluster_address.clone()))
            .collect();
        self.start_network(&mut lifecycle, grant.tls_keyring, &peers)
            .await
    }

    /// Before anything arrives: some of it may be of a time when this node had
    /// been removed.
    async fn remember_join(&self, index: LogIndex) -> Result<(), PhysicalError> {
        let (disk, directory, identity) = (
            Arc::clone(&self.disk),
            self.directory.clone(),
            self.identity.clone(),
        );
        let marked = tokio::task::spawn_blocking(move || {
            identity.mark_joined(disk.as_ref(), &directory, index)
        });
        let marked = marked.await.map_err(|error| failed(&error))?;
        marked.map_err(|error| failed(&error))?;
        self.member_since.store(index.0, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) async fn stop(&self) {
        let mut lifecycle = self.lifecycle.lock().await;
        self.stop_threads(&mut lifecycle).await;
    }

    /// Opens the cluster port and runs; stays stopped when that fails.
    pub(crate) async fn start_network(
        self: &Arc<Self>,
        lifecycle: &mut Lifecycle,
        keys: PeerKeys,
        peers: &[(NodeId, String)],
    ) -> Result<(), PhysicalError> {
        let tls = Arc::new(PeerTls::new(keys).map_err(|error| refused(&error))?);
        let (store, recovery) = take_stopped(lifecycle)?;
        let recovery = match recovery {
            Some(recovery) => (store, recovery),
            None => match self.recover(store, lifecycle).await? {
                Reading::Whole(store, recovery) => (store, recovery),
                Reading::Damaged(store, mut patient) => {
                    if let Err(error) = self.follow_survivors(&mut patient) {
                        let recovery = None;
                        *lifecycle = Lifecycle::Stopped { store, recovery };
                        return Err(error);
                    }
                    return self.start_repair(lifecycle, tls, store, *patient);
                }
            },
        };
        let recovery = self.force_membership(lifecycle, recovery)?;
        // The greeting says how far the log reaches, from the first one on.
        self.durable.set(durable_end(&recovery.1.recovered));
        let own = self.hello(recovery.1.cluster);
        let (events, receiver) = EventSender::new();
        let (network, connected) = match self.open_port(own, tls, &events, &self.board) {
            Ok(opened) => opened,
            Err(error) => {
                let (store, recovery) = recovery;
                *lifecycle = Lifecycle::Stopped {
                    store,
                    recovery: Some(recovery),
                };
                return Err(error);
            }
        };
        for (peer, address) in peers {
            network.transport.learn(*peer, address);
        }
        let (timings, connected) = (self.options.timings, Arc::new(connected));
        let (flaws, found) = unbounded_channel();
        let foundation = self.foundation(timings, connected, events, flaws);
        self.run(lifecycle, foundation, receiver, recovery, Some(network))?;
        tokio::spawn(Self::mend(Arc::downgrade(self), found));
        Ok(())
    }

    /// Listens on the cluster port; what peers say goes to `events`.
    fn open_port(
        &self,
        own: Hello,
        tls: Arc<PeerTls>,
        events: &EventSender,
        board: &Arc<Board>,
    ) -> Result<(Network, Connected), PhysicalError> {
        let (greetings, incoming) = (Greetings::new(&own), Incoming::default());
        let runtime = self
            .peer_runtime
            .handle()
            .map_err(|error| refused(&error))?;
        let handler = PeerHandler {
            events: events.clone(),
            snapshots: Arc::clone(&self.snapshots),
            board: Arc::clone(board),
            greetings: greetings.clone(),
            incoming: incoming.clone(),
            refusals: Refusals::new(
                self.identity.clone(),
                Arc::clone(&self.durable),
                Arc::clone(&self.failure),
                events.clone(),
            ),
        };
        let names = handler.refusals.names.clone();
        let services = Arc::new(PortServices::new(tls.clone(), self.forward.clone()));
        let transport = Transport::start(
            &runtime,
            self.transport_options(),
            own,
            tls.credentials(),
            Arc::new(handler),
            services.clone(),
            names,
        );
        let transport = Arc::new(transport.map_err(|error| refused(&error))?);
        let connected = Connected {
            transport: Arc::clone(&transport),
            events: events.clone(),
            snapshots: Arc::clone(&self.snapshots),
            greetings,
            runtime,
            departures: Departures::default(),
            incoming,
            streams: Arc::default(),
        };
        let keeper = tokio::spawn(Arc::clone(&self.witness_file).keep());
        let network = Network {
            transport,
            tls,
            services,
            keeper: keeper.abort_handle(),
        };
        Ok((network, connected))
    }

    /// Begins to repair the damaged log (D-030); consensus starts when that is
    /// done. Does not wait.
    fn start_repair(
        self: &Arc<Self>,
        lifecycle: &mut Lifecycle,
        tls: Arc<PeerTls>,
        store: Box<Store>,
        patient: Patient,
    ) -> Result<(), PhysicalError> {
        let salvage = patient.repair.salvage();
        // What it acknowledged it still stands by.
        self.durable.set(DurableEnd {
            term: salvage.hard_state().term,
            index: salvage.last().0.max(patient.repair.snapshot().0),
        });
        let (events, receiver) = EventSender::new();
        let own = self.hello(patient.cluster);
        // The published view may be newer but damaged, and must not make a snapshot seem needless.
        let board = Arc::new(Board::new(store.view()));
        let opened = self.open_port(own, Arc::clone(&tls), &events, &board);
        let (network, connected) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                let recovery = None;
                *lifecycle = Lifecycle::Stopped { store, recovery };
                return Err(error);
            }
        };
        let (index, members) = &patient.members;
        connected.set_members(*index, members);
        let thread = RepairThread {
            repair: patient.repair,
            events: receiver,
            peers: Arc::new(connected),
            snapshots: Arc::clone(&self.snapshots),
            board: Arc::clone(&self.repair),
            view: store.view(),
            disk: Arc::clone(&self.disk),
            directory: self.wal_path.clone(),
            options: sizing::initial(self.options.wal),
        };
        let token = Arc::new(());
        let (over, is_over) = watch::channel(false);
        let work = tokio::task::spawn_blocking(move || {
            let ending = thread.run();
            over.send_replace(true);
            ending
        });
        let inner = Arc::clone(self);
        let waiter_token = Arc::clone(&token);
        tokio::spawn(async move {
            let ending = work.await;
            let ending = ending.unwrap_or_else(|_| Err("the repair thread panicked".into()));
            inner.end_repair(ending, waiter_token, tls).await;
        });
        *lifecycle = Lifecycle::Repairing(Box::new(Repairing {
            store,
            events,
            network,
            is_over,
            token,
        }));
        Ok(())
    }

    /// A repair has ended: the node starts, unless it was sealed meanwhile.
    fn end_repair(
        self: Arc<Self>,
        ending: Result<Ending, String>,
        token: Arc<()>,
        tls: Arc<PeerTls>,
    ) -> BoxFuture<'static, ()> {
        // Boxed: starting may begin another repair.
        Box::pin(async move {
            let Some(keys) = tls.keys() else { return };
            let mut lifecycle = self.lifecycle.lock().await;
            let is_current = match &*lifecycle {
                Lifecycle::Repairing(repairing) => Arc::ptr_eq(&repairing.token, &token),
                _ => false,
            };
            if !is_current {
                return;
            }
            self.stop_threads(&mut lifecycle).await;
            match ending {
                Ok(Ending::Stopped) => {}
                Ok(Ending::Whole) => {
                    tracing::info!("log repair completed");
                    if let Err(error) = self.start_network(&mut lifecycle, keys, &[]).await {
                        // It must not stay out of service unnoticed.
                        let reason =
                            format!("failed to start on the repaired log: {}", chain(&error));
                        self.failure.report(&reason);
                    }
                }
                Err(reason) => self.failure.report(&reason),
            }
        })
    }

    /// A repair asks those that an operator says are left, if he says so.
    fn follow_survivors(&self, patient: &mut Patient) -> Result<(), PhysicalError> {
        let (disk, identity) = (&*self.disk, &self.identity);
        let named = survivors::named(disk, &self.directory, identity, &patient.known);
        if let Some(named) = self.note_peers_file(named)? {
            self.witness_file.reset();
            patient.follow(identity.id, named);
        }
        Ok(())
    }

    /// Takes up what an operator says of the survivors of a lost quorum.
    fn force_membership(
        &self,
        lifecycle: &mut Lifecycle,
        (store, mut recovery): (Box<Store>, Box<Recovery>),
    ) -> Result<(Box<Store>, Box<Recovery>), PhysicalError> {
        let recovered = &recovery.recovered;
        let forced = survivors::forced(&self.disk, &self.directory, &self.identity, recovered);
        let forced = self.note_peers_file(forced).and_then(|forced| {
            renaming::commit(
                &*self.disk,
                &self.directory,
                &self.identity,
                forced.is_some(),
            )
            .map_err(|error| refused(&error))?;
            if forced.is_some() {
                let term = self.facts_mut().storage_term;
                recovery.raise_term(term).map_err(|error| failed(&error))?;
            }
            Ok(forced)
        });
        match forced {
            Ok(forced) => {
                if forced.is_some() {
                    // Safe although a directory may have been rolled back: the first
                    // election needs every voter, so the most complete log wins.
                    self.witness_file.reset();
                }
                recovery.forced = forced;
                Ok((store, recovery))
            }
            Err(error) => {
                *lifecycle = Lifecycle::Stopped {
                    store,
                    recovery: Some(recovery),
                };
                Err(error)
            }
        }
    }

    fn note_peers_file<T>(&self, read: Result<T, SurvivorsError>) -> Result<T, PhysicalError> {
        let read = read.map_err(|error| survivors::explain(&error, &self.directory));
        self.facts_mut().peers_file_error = read.as_ref().err().cloned();
        read.map_err(|reason| PhysicalError::Refused { reason })
    }

    fn transport_options(&self) -> TransportSettings {
        TransportSettings {
            snapshot_bytes_per_second: self.options.snapshot_bytes_per_second,
            witness: Arc::clone(self.witness_file.witness()),
            durable: Arc::clone(&self.durable),
            is_full: self.space.low_mark(),
            ..TransportSettings::new(self.options.cluster_listen)
        }
    }

    fn own_directory(&self) -> OwnDirectory {
        let (disk, directory, identity) = (
            Arc::clone(&self.disk),
            self.directory.clone(),
            self.identity.clone(),
        );
        OwnDirectory {
            incarnation: self.identity.incarnation,
            member_since: LogIndex(self.member_since.load(Ordering::Relaxed)),
            durable: Arc::clone(&self.durable),
            remember_removal: Arc::new(move |index| {
                let marked = identity.mark_removed(disk.as_ref(), &directory, index);
                marked.map_err(|error| chain(&error))
            }),
        }
    }

    fn foundation(
        &self,
        timings: Timings,
        peers: Arc<dyn Peers>,
        events: EventSender,
        flaws: UnboundedSender<Damage>,
    ) -> Foundation {
        Foundation {
            config: config(
                (self.identity.id, self.identity.incarnation),
                timings,
                self.options.trailing_entries,
                self.options.read_mode,
            ),
            thresholds: self.options.snapshot,
            checkpoint_interval: self.options.checkpoint_interval.max(1),
            autopilot: self.autopilot(),
            autopilot_is_off: self.options.autopilot_is_off,
            labels: self.recorded_labels(),
            board: Arc::clone(&self.board),
            snapshots: Arc::clone(&self.snapshots),
            failure: Arc::clone(&self.failure),
            status: Arc::clone(&self.status),
            tally: Arc::clone(&self.tally),
            leadership: Arc::clone(&self.leadership),
            peers,
            events,
            flaws,
            healer: queue::channel().0,
            directory: self.own_directory(),
        }
    }

    fn run(
        self: &Arc<Self>,
        lifecycle: &mut Lifecycle,
        mut foundation: Foundation,
        queue: Receiver<Event>,
        (store, recovery): (Box<Store>, Box<Recovery>),
        network: Option<Network>,
    ) -> Result<(), PhysicalError> {
        let events = foundation.events.clone();
        let (sender, inbox) = queue::channel();
        foundation.healer = sender;
        let purges = Purges::new(Contacts::of(&foundation));
        let upkeep = self.begin_upkeep(&recovery, &foundation, &purges);
        let healer = Healer::new(&foundation, recovery.wal.reader(), Arc::clone(&purges));
        match Threads::spawn(&foundation, queue, *store, *recovery, self.clock) {
            Ok(threads) => {
                *lifecycle = Lifecycle::Running(threads);
                self.running.store(Some(Arc::new(Running {
                    reads: Batcher::for_reads(events.clone()),
                    writes: Batcher::for_writes(events.clone()),
                    events,
                    network,
                    purges,
                    _upkeep: upkeep,
                })));
                start_healer(self, healer, inbox);
                Ok(())
            }
            Err(reason) => {
                self.failure.report(&reason);
                Err(PhysicalError::Failed { reason })
            }
        }
    }

    pub(crate) async fn stop_threads(&self, lifecycle: &mut Lifecycle) {
        let threads = match std::mem::replace(lifecycle, Lifecycle::Broken) {
            Lifecycle::Running(threads) => threads,
            Lifecycle::Repairing(repairing) => {
                *lifecycle = self.stop_repair(*repairing).await;
                return;
            }
            other => {
                *lifecycle = other;
                return;
            }
        };
        let running = self.running.swap(None);
        if let Some(running) = &running {
            // The core first: its last word is that it no longer leads.
            running.events.send(Event::Stop);
            if let Some(network) = &running.network {
                network.keeper.abort();
                network.transport.shutdown().await;
            }
        }
        drop(running);
        let witness_file = Arc::clone(&self.witness_file);
        // Without the file the guard is weaker, and nothing else.
        let _ = tokio::task::spawn_blocking(move || witness_file.write()).await;
        let store = tokio::task::spawn_blocking(move || threads.join()).await;
        match store {
            Ok(Some(store)) => {
                *lifecycle = Lifecycle::Stopped {
                    store: Box::new(store),
                    recovery: None,
                };
            }
            _ => self.failure.report("a node thread panicked"),
        }
    }

    async fn stop_repair(&self, repairing: Repairing) -> Lifecycle {
        let Repairing {
            store,
            events,
            network,
            mut is_over,
            ..
        } = repairing;
        events.send(Event::Stop);
        // An error: the thread is gone.
        let _ = is_over.wait_for(|is_over| *is_over).await;
        network.keeper.abort();
        network.transport.shutdown().await;
        self.repair.set(None);
        let recovery = None;
        Lifecycle::Stopped { store, recovery }
    }

    /// Makes a log for a cluster, with the first membership if this node
    /// founds it.
    async fn create_log(
        &self,
        cluster: ClusterId,
        founder: Option<Membership>,
    ) -> Result<(), PhysicalError> {
        let (node, incarnation) = self.identity.log_owner();
        let identity = Identity {
            cluster,
            node,
            incarnation,
        };
        let (disk, path, options) = (
            Arc::clone(&self.disk),
            self.wal_path.clone(),
            sizing::initial(self.options.wal),
        );
        let founded = founder.is_some();
        let created = tokio::task::spawn_blocking(move || {
            let mut wal = Wal::create(disk, &path, identity, options)?;
            if let Some(membership) = founder {
                wal.append(&[crate::raft::bootstrap(membership)])?;
            }
            wal.mark_idle()
        });
        let created = created.await.map_err(|error| failed(&error))?;
        created.map_err(|error| failed(&error))?;
        *self.facts_mut() = Facts {
            cluster: Some(cluster),
            has_storage: founded,
            ..Facts::default()
        };
        self.snapshots.set_cluster(cluster);
        Ok(())
    }

    /// Reads the log again; on failure the node is broken, and says why.
    async fn recover(
        &self,
        mut store: Box<Store>,
        lifecycle: &mut Lifecycle,
    ) -> Result<Reading, PhysicalError> {
        *lifecycle = Lifecycle::Broken;
        let (disk, path, identity, options, snapshots) = (
            Arc::clone(&self.disk),
            self.wal_path.clone(),
            self.identity.clone(),
            sizing::initial(self.options.wal),
            Arc::clone(&self.snapshots),
        );
        let (served, mut nobody) = (self.board.newest(), OpeningBoard::default());
        nobody.feed = Arc::clone(&self.board.feed);
        let recovered = tokio::task::spawn_blocking(move || {
            let recovered = recover(
                &disk, &path, &identity, &options, &snapshots, &mut store, &nobody,
            );
            match recovered {
                Ok(Some(mut recovery)) => {
                    recovery.catch_up(&mut store, &served)?;
                    Ok(Ok(Reading::Whole(store, Box::new(recovery))))
                }
                Ok(None) => Ok(Err(store)),
                Err(error) if is_damage(&error) => {
                    tracing::error!(error = chain(&error), "the log will be repaired from peers");
                    let patient =
                        examine(&disk, &path, &identity, &options, &snapshots, &mut store)?;
                    Ok(Ok(Reading::Damaged(store, Box::new(patient))))
                }
                Err(error) => Err(error),
            }
        });
        let recovered = recovered.await.map_err(|error| failed(&error))?;
        match recovered {
            Ok(Ok(reading)) => {
                match &reading {
                    // Until the repair ends, the keys come from what is readable of the old state.
                    Reading::Damaged(store, _) if store.applied_index() < self.board.applied() => {}
                    Reading::Whole(store, _) | Reading::Damaged(store, _) => {
                        self.board.publish(Arc::new(store.view()));
                    }
                }
                Ok(reading)
            }
            Ok(Err(store)) => {
                *lifecycle = Lifecycle::Stopped {
                    store,
                    recovery: None,
                };
                Err(PhysicalError::NotRunning)
            }
            Err(error) => {
                let reason = chain(&error);
                self.failure.report(&reason);
                Err(PhysicalError::Failed { reason })
            }
        }
    }

    fn hello(&self, cluster: ClusterId) -> Hello {
        Hello {
            cluster,
            node: self.identity.id,
            name: self.identity.name.clone(),
            incarnation: self.identity.incarnation,
            run: self.identity.run,
            durable: self.durable.now(),
            api_address: self.options.api_address.clone(),
            cluster_address: self.options.cluster_address.clone(),
            version: self.handshake_text(),
            membership_index: LogIndex(0),
        }
    }

    /// The membership of a cluster of one.
    fn alone(&self) -> Membership {
        let member = Member {
            name: self.identity.name.clone(),
            address: self.options.cluster_address.clone(),
            incarnation: Incarnation(self.identity.incarnation.0),
            non_voter: false,
        };
        Membership {
            voters: [self.identity.id].into(),
            members: [(self.identity.id, member)].into(),
            ..Membership::default()
        }
    }
}

type StoppedParts = (Box<Store>, Option<Box<Recovery>>);

fn take_stopped(lifecycle: &mut Lifecycle) -> Result<StoppedParts, PhysicalError> {
    match std::mem::replace(lifecycle, Lifecycle::Broken) {
        Lifecycle::Stopped { store, recovery } => Ok((store, recovery)),
        other => {
            *lifecycle = other;
            Err(PhysicalError::Failed {
                reason: "the node cannot be started in this state".into(),
            })
        }
    }
}

pub(crate) fn refused(error: &dyn std::error::Error) -> PhysicalError {
    PhysicalError::Refused {
        reason: chain(error),
    }
}

fn failed(error: &dyn std::error::Error) -> PhysicalError {
    PhysicalError::Failed {
        reason: chain(error),
    }
}

/// For a node alone to elect itself.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(10);
