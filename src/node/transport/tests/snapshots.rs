//! Snapshots arrive intact, and interrupted streams resume.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use super::*;
use crate::lock::Lock;
use crate::types::SnapshotMeta;

const BYTES: usize = 5 << 20;

struct Memory {
    bytes: Vec<u8>,
    read: AtomicU64,
}

impl Memory {
    fn new() -> Arc<Self> {
        let bytes = (0..BYTES).map(|i| (i / 251) as u8 ^ i as u8).collect();
        Arc::new(Self {
            bytes,
            read: AtomicU64::new(0),
        })
    }
}

impl SnapshotSource for Memory {
    fn offer(&self) -> SnapshotOffer {
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &self.bytes);
        let meta = SnapshotMeta {
            index: LogIndex(40),
            term: Term(3),
            ..SnapshotMeta::default()
        };
        SnapshotOffer {
            id: SnapshotId {
                index: meta.index,
                term: meta.term,
                sha256: digest.as_ref().try_into().expect("SHA-256 has 32 bytes"),
            },
            bytes: self.bytes.len() as u64,
            meta,
        }
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), SourceError> {
        let start = offset as usize;
        buffer.copy_from_slice(&self.bytes[start..start + buffer.len()]);
        self.read.fetch_add(buffer.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}

/// What a receiver holds across streams.
#[derive(Default)]
struct Held {
    bytes: Vec<u8>,
    offsets: Vec<u64>,
    staged: bool,
}

struct Staging {
    held: Shared<Held>,
    /// Breaks the connection when this much is held.
    interrupt_at: Option<(usize, Box<dyn Fn() + Send>)>,
    fail_at: Option<usize>,
}

impl SnapshotSink for Staging {
    fn held(&self) -> u64 {
        let held = self.held.locked();
        held.bytes.len() as u64
    }

    fn append(&mut self, offset: u64, bytes: &[u8]) -> Result<(), SinkError> {
        let mut held = self.held.locked();
        assert_eq!(offset, held.bytes.len() as u64);
        if self.fail_at.is_some_and(|at| at <= held.bytes.len()) {
            return Err(SinkError("no space left on device".to_owned()));
        }
        held.bytes.extend_from_slice(bytes);
        if let Some((at, interrupt)) = &self.interrupt_at
            && *at <= held.bytes.len()
        {
            interrupt();
            self.interrupt_at = None;
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), SinkError> {
        let mut held = self.held.locked();
        if self.fail_at == Some(held.bytes.len()) {
            return Err(SinkError("checksum differs".to_owned()));
        }
        held.staged = true;
        Ok(())
    }
}

/// A receiver that calls `interrupt` once its first stream reaches `interrupt_at` bytes.
fn receiver(
    held: &Shared<Held>,
    interrupt_at: usize,
    interrupt: impl Fn() + Send + Clone + Sync + 'static,
    fail_at: Option<usize>,
) -> SinkOpener {
    let held = Arc::clone(held);
    Box::new(move |_offer| {
        let mut now = held.locked();
        let offset = now.bytes.len() as u64;
        now.offsets.push(offset);
        let first = offset == 0;
        Ok(Box::new(Staging {
            held: Arc::clone(&held),
            interrupt_at: first.then(|| {
                (
                    interrupt_at,
                    Box::new(interrupt.clone()) as Box<dyn Fn() + Send>,
                )
            }),
            fail_at,
        }))
    })
}

async fn send(from: &Node, source: &Arc<Memory>) -> Result<(), SnapshotSendError> {
    let source: Arc<dyn SnapshotSource> = Arc::clone(source) as Arc<dyn SnapshotSource>;
    let sending = from.transport.send_snapshot(NodeId(2), source);
    timeout(Duration::from_secs(30), sending)
        .await
        .expect("within thirty seconds")
}

/// A relay to `target` that closes all its connections whenever `disconnected` changes.
async fn relay(target: std::net::SocketAddr, disconnected: watch::Receiver<u32>) -> String {
    let relay = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("binds");
    let address = relay.local_addr().expect("address").to_string();
    tokio::spawn(async move {
        loop {
            let (mut near, _) = relay.accept().await.expect("accepts");
            let mut disconnected = disconnected.clone();
            disconnected.mark_unchanged();
            tokio::spawn(async move {
                let mut far = tokio::net::TcpStream::connect(target).await.expect("dials");
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    _ = disconnected.changed() => {}
                }
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_arrives_intact() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let held = Shared::<Held>::default();
    let mut setup = Setup::new(&key);
    setup.sink = Some(receiver(&held, usize::MAX, || {}, None));
    let two = setup.start(2);
    join(1, &[&one, &two]);
    let source = Memory::new();
    send(&one, &source).await.expect("delivered");
    let held = held.lock().expect("lock");
    assert!(held.staged);
    assert_eq!(held.bytes, source.bytes);
    assert_eq!(held.offsets, [0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_stream_resumes_at_its_offset() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let held = Shared::<Held>::default();
    // The sender reaches the receiver through a relay that disconnects.
    let (disconnect, disconnected) = watch::channel(0_u32);
    let disconnect = Arc::new(disconnect);
    let mut setup = Setup::new(&key);
    setup.sink = Some(receiver(
        &held,
        BYTES / 2,
        move || disconnect.send_modify(|count| *count += 1),
        None,
    ));
    let two = setup.start(2);
    let relay_address = relay(two.transport.local_address(), disconnected).await;
    let mut through = two.member();
    through.1.address = relay_address;
    let members = BTreeMap::from([one.member(), through]);
    one.transport.set_members(LogIndex(1), members);

    let source = Memory::new();
    send(&one, &source).await.expect("delivered after resuming");
    let held = held.lock().expect("lock");
    assert!(held.staged);
    assert_eq!(held.bytes, source.bytes);
    assert_eq!(held.offsets.len(), 2, "{:?}", held.offsets);
    assert!(BYTES as u64 / 2 <= held.offsets[1], "{:?}", held.offsets);
    // What the peer held already was not sent twice.
    let read = source.read.load(Ordering::Relaxed);
    assert!(read < 2 * BYTES as u64, "{read}");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_is_reported_to_the_sender() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let held = Shared::<Held>::default();
    let mut setup = Setup::new(&key);
    setup.sink = Some(receiver(&held, usize::MAX, || {}, Some(1 << 20)));
    let two = setup.start(2);
    join(1, &[&one, &two]);
    let error = send(&one, &Memory::new()).await.expect_err("refused");
    assert_eq!(
        error.to_string(),
        "failed to send snapshot to 0000000000000002: the peer refused: the snapshot was not accepted: no space left on device"
    );
    assert_eq!(held.lock().expect("lock").offsets, [0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_offer_is_reported_to_the_sender() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let two = Setup::new(&key).start(2);
    join(1, &[&one, &two]);
    let error = send(&one, &Memory::new()).await.expect_err("refused");
    assert!(error.to_string().ends_with("no space"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_receiver_fails_the_transfer() {
    let one = Setup::new(&key()).start(1);
    one.transport.learn(NodeId(2), "127.0.0.1:1");
    let error = send(&one, &Memory::new()).await.expect_err("unreachable");
    assert!(matches!(error, SnapshotSendError::Dial { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_stream_supersedes_the_older() {
    let key = key();
    let mut slow = Setup::new(&key);
    slow.change = |settings| settings.snapshot_bytes_per_second = Some(1 << 20);
    let slow = slow.start(1);
    let fast = Setup::new(&key).start(3);
    let held = Shared::<Held>::default();
    let mut setup = Setup::new(&key);
    setup.sink = Some(receiver(&held, usize::MAX, || {}, None));
    let two = setup.start(2);
    join(1, &[&slow, &two, &fast]);
    let source = Memory::new();
    let started = Arc::clone(&held);
    let older = send(&slow, &source);
    let newer = async {
        while started.lock().expect("lock").bytes.is_empty() {
            sleep(Duration::from_millis(10)).await;
        }
        send(&fast, &source).await
    };
    let (older, newer) = tokio::join!(older, newer);
    newer.expect("delivered");
    let goodbye = match older.expect_err("superseded") {
        SnapshotSendError::Refused { goodbye, .. } => goodbye,
        other => panic!("{other}"),
    };
    assert_eq!(goodbye, Goodbye::Superseded);
    let held = held.lock().expect("lock");
    assert_eq!(held.bytes, source.bytes);
    assert_eq!(held.offsets.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_rejection_of_a_complete_file_suggests_corruption() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let source = Memory::new();
    let all = source.bytes.len();
    for (id, fail_at, is_doubtful) in [(2, all, true), (3, all / 2, false)] {
        let mut setup = Setup::new(&key);
        setup.sink = Some(receiver(
            &Shared::default(),
            usize::MAX,
            || {},
            Some(fail_at),
        ));
        let two = setup.start(id);
        join(id, &[&one, &two]);
        let outcome = one
            .transport
            .send_snapshot(NodeId(id), source.clone())
            .await;
        let error = outcome.expect_err("refused");
        assert_eq!(error.casts_doubt_on_the_file(), is_doubtful, "{error}");
    }
}

/// Interrupts the stream at each of the ascending offsets.
fn receiver_interrupted_at(
    held: &Shared<Held>,
    points: Vec<usize>,
    interrupt: impl Fn() + Send + Clone + Sync + 'static,
) -> SinkOpener {
    let held = Arc::clone(held);
    Box::new(move |_offer| {
        let mut now = held.locked();
        let offset = now.bytes.len();
        now.offsets.push(offset as u64);
        let next = points.iter().copied().find(|point| offset < *point);
        Ok(Box::new(Staging {
            held: Arc::clone(&held),
            interrupt_at: next.map(|at| (at, Box::new(interrupt.clone()) as Box<dyn Fn() + Send>)),
            fail_at: None,
        }))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_interrupted_at_random_points_arrives_intact() {
    let replay = std::env::var("HOLDFAST_SEED").ok();
    let seed = replay.map_or(1_u64, |seed| seed.parse().expect("a number"));
    println!("seed {seed}: replay with HOLDFAST_SEED={seed} cargo test --lib random_points");
    let mut points: Vec<usize> = (1..=5_u64)
        .map(|number| {
            seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(11 * number as u32)
        })
        .map(|random| 1 + random as usize % (BYTES - 1))
        .collect();
    points.sort_unstable();
    let key = key();
    let one = Setup::new(&key).start(1);
    let held = Shared::<Held>::default();
    let (disconnect, disconnected) = watch::channel(0_u32);
    let disconnect = Arc::new(disconnect);
    let mut setup = Setup::new(&key);
    let interrupt = move || disconnect.send_modify(|count| *count += 1);
    setup.sink = Some(receiver_interrupted_at(&held, points, interrupt));
    let two = setup.start(2);
    let mut through = two.member();
    through.1.address = relay(two.transport.local_address(), disconnected).await;
    let members = BTreeMap::from([one.member(), through]);
    one.transport.set_members(LogIndex(1), members);
    let source = Memory::new();
    send(&one, &source).await.expect("delivered after resuming");
    let held = held.lock().expect("lock");
    assert!(held.staged);
    assert_eq!(held.bytes, source.bytes);
    assert!(held.offsets.is_sorted(), "{:?}", held.offsets);
    assert!(2 <= held.offsets.len(), "{:?}", held.offsets);
}

// The leader stops during a stream, and the next leader has the same snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn another_leader_continues_the_stream_and_its_progress_is_seen() {
    let key = key();
    let mut slow = Setup::new(&key);
    slow.change = |settings| settings.snapshot_bytes_per_second = Some(1 << 20);
    let first = slow.start(1);
    let next = Setup::new(&key).start(3);
    let held = Shared::<Held>::default();
    let mut setup = Setup::new(&key);
    setup.sink = Some(receiver(&held, usize::MAX, || {}, None));
    let two = setup.start(2);
    join(1, &[&first, &two, &next]);
    let source = Memory::new();
    let sent = Arc::clone(&source) as Arc<dyn SnapshotSource>;
    first
        .transport
        .send_snapshot_in_background(NodeId(2), sent, |_| {});
    let half_way = |node: &Node| {
        let state = node.transport.peer_states().remove(&NodeId(2));
        let progress = state.and_then(|state| state.snapshot);
        progress.is_some_and(|progress| 1 << 20 <= progress.held && progress.bytes == BYTES as u64)
    };
    first.until("progress is seen", half_way).await;
    let arriving = |node: &Node, applied| node.transport.arriving_snapshot(LogIndex(applied));
    let seen = arriving(&two, 39).expect("the receiver sees it, too");
    assert!(1 << 20 <= seen.held && seen.held < seen.bytes, "{seen:?}");
    assert_eq!(seen.bytes, BYTES as u64);
    first.transport.shutdown().await;

    let again = Memory::new();
    send(&next, &again).await.expect("delivered");
    assert_eq!(next.transport.peer_states()[&NodeId(2)].snapshot, None);
    let complete = arriving(&two, 39).expect("it is still to be applied");
    assert_eq!(complete.held, complete.bytes);
    assert_eq!(arriving(&two, 40), None);
    let held = held.lock().expect("lock");
    assert_eq!(held.bytes, source.bytes);
    assert!(1 << 20 <= held.offsets[1], "{:?}", held.offsets);
    let read = again.read.load(Ordering::Relaxed);
    assert_eq!(read, BYTES as u64 - held.offsets[1]);
}
