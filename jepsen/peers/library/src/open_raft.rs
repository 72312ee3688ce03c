//! openraft with streamed appends, an asynchronous log flush and the settings of its own benchmark.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fmt, future, io};

use anyhow::Result;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{SinkExt, Stream, StreamExt, TryStreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest,
    VoteResponse,
};
use openraft::storage::{
    EntryResponder, IOFlushed, LogState, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder,
    RaftStateMachine,
};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{BasicNode, Config, EntryPayload, Raft, SnapshotPolicy, StoredMembership};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::engine::{Change, Writer};
use crate::replica::{HEARTBEAT_MS, LEADER, Replica, SNAPSHOT_ENTRIES, Site, until};
use crate::wire::{self, Connection, decode, encode};

fn config() -> Config {
    Config {
        // The same timing as raft-rs.
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: 10 * HEARTBEAT_MS,
        election_timeout_max: 20 * HEARTBEAT_MS,
        // `Config::heartbeat_min_interval`: appends replace heartbeats under load.
        heartbeat_min_interval: Some(HEARTBEAT_MS),
        // These two are the values of openraft's `benchmarks/minimal`.
        max_payload_entries: 1024,
        purge_batch_size: 1024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
        max_in_snapshot_log_to_keep: SNAPSHOT_ENTRIES,
        // Replication starts as soon as the entries are readable.
        broadcast_submitted_on_append: Some(true),
        // The defaults batch up to 4,096 proposals into one append.
        ..Config::default()
    }
}

pub struct Openraft(Raft<Types, Store>, Store);

impl Replica for Openraft {
    async fn start(site: &Site) -> Result<Self> {
        let store = Store {
            writer: Writer::open(site)?,
            log: Arc::default(),
            counter: Arc::default(),
        };
        let (listener, addresses) = site.listen().await?;
        let config = Arc::new(config().validate()?);
        let raft = Raft::new(site.id, config, Network, store.clone(), store.clone()).await?;
        let server = raft.clone();
        tokio::spawn(wire::accept(listener, move |it| serve(it, server.clone())));
        if site.id == LEADER {
            let members = addresses.iter().map(|(id, at)| (*id, BasicNode::new(at)));
            raft.initialize(BTreeMap::from_iter(members)).await?;
        }
        until(|| lock(&store.counter).meta.last_log_id.is_some()).await;
        Ok(Self(raft, store))
    }

    async fn propose(&self, command: &[u8]) -> Result<()> {
        let command = Command(Bytes::copy_from_slice(command));
        Ok(self.0.client_write(command).await.map(drop)?)
    }

    fn count(&self) -> u64 {
        lock(&self.1.counter).count
    }
}

// The default responder has a second channel, which reports the commit before the apply.
openraft::declare_raft_types!(
    Types: D = Command, R = (), Responder<T> = openraft::impls::OneshotResponder<Self, T>
);

type Snapshot = SnapshotOf<Types, u64>;
type Rpc<T> = Result<T, RPCError<Types>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Command(Bytes);

impl fmt::Display for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

#[derive(Clone)]
struct Store {
    writer: Writer,
    log: Arc<Mutex<Log>>,
    counter: Arc<Mutex<Counter>>,
}

#[derive(Default)]
struct Log {
    vote: Option<VoteOf<Types>>,
    purged: Option<LogIdOf<Types>>,
    entries: VecDeque<EntryOf<Types>>,
}

impl Log {
    /// How many cached entries precede this index.
    fn position(&self, index: u64) -> usize {
        let first = self.purged.map_or(0, |id| id.index + 1);
        self.entries.len().min(index.saturating_sub(first) as usize)
    }
}

#[derive(Default)]
struct Counter {
    count: u64,
    meta: SnapshotMetaOf<Types>,
    snapshot: Option<Snapshot>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic ends the process")
}

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let log = lock(&self.log);
        let start = log.position(match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index + 1,
            Bound::Unbounded => 0,
        });
        let entries = log.entries.range(start..);
        Ok(entries
            .take_while(|it| range.contains(&it.log_id.index))
            .cloned()
            .collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(lock(&self.log).vote)
    }
}

// Without the optional `save_committed`, which would add a write to each commit.
impl RaftLogStorage<Types> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = lock(&self.log);
        Ok(LogState {
            last_purged_log_id: log.purged,
            last_log_id: log.entries.back().map(|it| it.log_id).or(log.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.writer.persist(Change::Put("vote", encode(vote))).await;
        lock(&self.log).vote = Some(*vote);
        Ok(())
    }

    // `RaftLogStorage::append`: return once the entries are in memory, and flush in the background.
    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>>,
    {
        let entries = Vec::from_iter(entries);
        // raft-engine stores protobuf messages, and counts from 1.
        let records = entries.iter().map(|entry| raft::eraftpb::Entry {
            index: entry.log_id.index + 1,
            data: encode(entry),
            ..Default::default()
        });
        let changes = vec![Change::Append(records.collect())];
        lock(&self.log).entries.extend(entries);
        self.writer.submit(changes, || flushed.io_completed(Ok(())));
        Ok(())
    }

    // raft-engine drops its copies when the next append overlaps them.
    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let mut log = lock(&self.log);
        let kept = log.position(last.map_or(0, |id| id.index + 1));
        log.entries.truncate(kept);
        Ok(())
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let mut log = lock(&self.log);
        let purged = log.position(last.index + 1);
        log.entries.drain(..purged);
        log.purged = Some(last);
        let changes = vec![
            Change::Put("purged", encode(&last)),
            Change::Compact(last.index + 2),
        ];
        self.writer.submit(changes, || ());
        Ok(())
    }
}

impl RaftStateMachine<Types> for Store {
    type SnapshotData = u64;
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let meta = lock(&self.counter).meta.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let (mut counter, id) = (lock(&self.counter), Some(entry.log_id));
            counter.meta.last_log_id = id;
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(_) => counter.count += 1,
                EntryPayload::Membership(members) => {
                    counter.meta.last_membership = StoredMembership::new(id, members);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        count: u64,
    ) -> io::Result<()> {
        {
            let mut counter = lock(&self.counter);
            (counter.meta, counter.count) = (meta.clone(), count);
        }
        self.build_snapshot().await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(lock(&self.counter).snapshot.clone())
    }
}

impl RaftSnapshotBuilder<Types> for Store {
    type SnapshotData = u64;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = {
            let mut counter = lock(&self.counter);
            let (meta, snapshot) = (counter.meta.clone(), counter.count);
            counter.snapshot.insert(Snapshot { meta, snapshot }).clone()
        };
        let bytes = encode(&(&snapshot.meta, snapshot.snapshot));
        self.writer.persist(Change::Put("snapshot", bytes)).await;
        Ok(snapshot)
    }
}

/// The first frame of a connection.
#[derive(Serialize, Deserialize)]
enum Call {
    /// Any number of appends follow.
    Appends,
    Vote(VoteRequest<Types>),
    Snapshot(VoteOf<Types>, SnapshotMetaOf<Types>, u64),
}

async fn serve(mut connection: Connection, raft: Raft<Types, Store>) -> Result<()> {
    let response = match receive(&mut connection).await? {
        Call::Vote(request) => encode(&raft.vote(request).await?),
        Call::Snapshot(vote, meta, snapshot) => {
            let snapshot = Snapshot { meta, snapshot };
            encode(&raft.install_full_snapshot(vote, snapshot).await?)
        }
        Call::Appends => {
            let (sink, frames) = connection.split();
            let requests = frames.scan((), |_, it| {
                future::ready(it.and_then(|it| decode(&it)).ok())
            });
            let responses = raft.stream_append(requests).map_ok(|result| {
                let result: StreamAppendResult<Types> = result.map_err(Into::into);
                encode(&result)
            });
            return Ok(responses.map_err(io::Error::other).forward(sink).await?);
        }
    };
    Ok(connection.send(response).await?)
}

async fn receive<T: DeserializeOwned>(connection: &mut Connection) -> io::Result<T> {
    let frame = connection.try_next().await?;
    decode(&frame.ok_or(io::ErrorKind::UnexpectedEof)?)
}

struct Network;

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, _: u64, node: &BasicNode) -> Peer {
        Peer {
            address: node.addr.clone(),
            idle: None,
        }
    }
}

struct Peer {
    address: String,
    /// The connection of the last stream of appends, if all of them succeeded.
    idle: Option<Connection>,
}

impl Peer {
    async fn connect(&self, call: Call) -> io::Result<Connection> {
        let mut connection = wire::connect(&self.address).await?;
        connection.send(encode(&call)).await?;
        Ok(connection)
    }

    async fn call<T: DeserializeOwned>(&self, call: Call) -> Rpc<T> {
        let mut connection = self.connect(call).await.map_err(rpc_error)?;
        receive(&mut connection).await.map_err(rpc_error)
    }
}

fn rpc_error(error: io::Error) -> RPCError<Types> {
    Unreachable::new(&error).into()
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = u64;

    // `RaftNetworkV2` recommends this override: the default waits for each response.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let connection = match self.idle.take() {
                Some(connection) => connection,
                None => self.connect(Call::Appends).await.map_err(rpc_error)?,
            };
            let state = (self, connection, input.ready_chunks(64), 0);
            let responses = stream::try_unfold(state, |state| async move {
                let (peer, mut connection, mut input, mut inflight) = state;
                loop {
                    tokio::select! {
                        Some(requests) = input.next() => {
                            inflight += requests.len();
                            let frames = requests.iter().map(encode).map(Ok);
                            connection.send_all(&mut stream::iter(Vec::from_iter(frames))).await?;
                        }
                        result = receive(&mut connection), if 0 < inflight => {
                            let result: StreamAppendResult<Types> = result?;
                            // The follower closes the connection after a rejection.
                            inflight -= usize::from(result.is_ok());
                            let state = (peer, connection, input, inflight);
                            return Ok(Some((result.map_err(Into::into), state)));
                        }
                        else => break,
                    }
                }
                peer.idle = Some(connection);
                Ok(None)
            });
            Ok(responses.map_err(rpc_error).boxed())
        })
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        let mut responses = self.stream_append(stream::iter([request]), option).await?;
        responses.next().await.expect("a request has a result")
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<Types>> {
        self.call(Call::Vote(request)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        Snapshot { meta, snapshot }: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.call(Call::Snapshot(vote, meta, snapshot)).await?)
    }
}
