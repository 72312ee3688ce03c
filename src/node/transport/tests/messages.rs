//! Message delivery between members.

use std::time::Instant;

use tokio::io::AsyncReadExt;

use super::*;
use crate::types::{Entry, EntryPayload};

#[tokio::test(flavor = "multi_thread")]
async fn members_exchange_messages_both_ways() {
    let key = key();
    let mut one = Setup::new(&key).start(1);
    let mut two = Setup::new(&key).start(2);
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    two.connected(one.id()).await;
    for context in 0..100 {
        one.transport.send(NodeId(2), heartbeat(context));
    }
    two.transport.send(NodeId(1), heartbeat(1000));
    for context in 0..100 {
        assert_eq!(two.message().await, (NodeId(1), heartbeat(context)));
    }
    assert_eq!(one.message().await, (NodeId(2), heartbeat(1000)));
}

#[tokio::test(flavor = "multi_thread")]
async fn large_message_arrives_intact() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let mut two = Setup::new(&key).start(2);
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    let entries = (1..=8).map(|index| Entry {
        index: LogIndex(index),
        term: Term(1),
        payload: EntryPayload::Command(Arc::from(vec![index as u8; 1 << 20])),
    });
    let message = PeerMessage::Raft(Message::AppendEntries {
        term: Term(1),
        prev_index: LogIndex(0),
        prev_term: Term(0),
        entries: entries.collect(),
        commit_index: LogIndex(0),
        read_context: 1,
    });
    one.transport.send(NodeId(2), message.clone());
    assert_eq!(two.message().await, (NodeId(1), message));
}

#[tokio::test(flavor = "multi_thread")]
async fn joiner_without_membership_responds_to_its_leader() {
    let key = key();
    let mut leader = Setup::new(&key).start(1);
    let mut joiner = Setup::new(&key).start(2);
    let members = BTreeMap::from([leader.member(), joiner.member()]);
    leader.transport.set_members(LogIndex(5), members);
    leader.connected(joiner.id()).await;
    leader.transport.send(NodeId(2), heartbeat(1));
    assert_eq!(joiner.message().await, (NodeId(1), heartbeat(1)));
    // The joiner learned the address from the handshake.
    joiner.connected(leader.id()).await;
    joiner.transport.send(NodeId(1), heartbeat(2));
    assert_eq!(leader.message().await, (NodeId(2), heartbeat(2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_member_accepts_an_unknown_leader() {
    let key = key();
    let mut behind = Setup::new(&key).start(1);
    let gone = Setup::new(&key).start(2);
    let leader = Setup::new(&key).start(3);
    join(5, &[&behind, &gone]);
    let members = BTreeMap::from([behind.member(), leader.member()]);
    leader.transport.set_members(LogIndex(9), members);
    leader.connected(behind.id()).await;
    leader.transport.send(NodeId(1), heartbeat(1));
    assert_eq!(behind.message().await, (NodeId(3), heartbeat(1)));
}

/// The follower has replayed the leader's removal, but not yet its return.
#[tokio::test(flavor = "multi_thread")]
async fn leader_gets_responses_while_an_old_membership_omits_it() {
    let key = key();
    let behind = Setup::new(&key).start(1);
    let mut leader = Setup::new(&key).start(2);
    let both = BTreeMap::from([behind.member(), leader.member()]);
    leader.transport.set_members(LogIndex(9), both.clone());
    leader.connected(behind.id()).await;
    behind.transport.set_members(LogIndex(1), both);
    let alone = BTreeMap::from([behind.member()]);
    behind.transport.set_members(LogIndex(3), alone);
    behind.connected(leader.id()).await;
    behind.transport.send(NodeId(2), heartbeat(4));
    assert_eq!(leader.message().await, (NodeId(1), heartbeat(4)));
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_change_keeps_the_address_of_a_moved_peer() {
    let key = key();
    let mut one = Setup::new(&key).start(1);
    let two = Setup::new(&key).start(2);
    let members = BTreeMap::from([one.member(), two.member()]);
    join(1, &[&one, &two]);
    two.connected(one.id()).await;
    two.transport.send(one.id(), heartbeat(1));
    one.message().await;
    two.transport.shutdown().await;
    let moved = Setup::new(&key).start(2);
    let address = &moved.hello.cluster_address;
    // With another key it sends no handshake, which would record the address again.
    moved.install(&[&super::key()]);
    one.transport.learn(moved.id(), address);
    one.transport.set_members(LogIndex(2), members);
    let book = one.transport.shared.roster.book.load();
    assert!(book.candidates(moved.id()).contains(address));
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_peer_is_dialed_again() {
    let key = key();
    let mut one = Setup::new(&key).start(1);
    let mut setup = Setup::new(&key);
    // No other test binds this address, so none takes the port during the restart.
    setup.listen = "127.0.0.2:0".to_owned();
    let two = setup.start(2);
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    let listen = two.transport.local_address().to_string();
    two.transport.shutdown().await;
    assert_eq!(expect(one.unreachable.recv()).await, NodeId(2));

    // The port is free again at once.
    let mut setup = Setup::new(&key);
    setup.listen = listen;
    let mut two = setup.start(2);
    one.connected(two.id()).await;
    one.transport.send(NodeId(2), heartbeat(5));
    assert_eq!(two.message().await, (NodeId(1), heartbeat(5)));
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_peer_is_found_at_its_advertised_address() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let mut two = Setup::new(&key).start(2);
    let mut stale = two.member();
    stale.1.address = "127.0.0.1:1".to_owned();
    let members = BTreeMap::from([one.member(), stale]);
    one.transport.set_members(LogIndex(1), members.clone());
    two.transport.set_members(LogIndex(1), members);
    one.connected(two.id()).await;
    one.transport.send(NodeId(2), heartbeat(5));
    assert_eq!(two.message().await, (NodeId(1), heartbeat(5)));
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_of_an_unreachable_peer_overflows_without_blocking() {
    let key = key();
    let mut setup = Setup::new(&key);
    setup.change = |settings| settings.queue_messages_max = 10;
    let one = setup.start(1);
    let (_, mut absent) = one.member();
    absent.address = "127.0.0.1:1".to_owned();
    let members = BTreeMap::from([one.member(), (NodeId(2), absent)]);
    one.transport.set_members(LogIndex(1), members);
    // Nothing drains the queue, so a blocking send would never return.
    for context in 0..100_000 {
        one.transport.send(NodeId(2), heartbeat(context));
    }
    let dropped =
        |node: &Node| node.transport.peer_states()[&NodeId(2)].messages_dropped == 100_000;
    one.until("all dropped", dropped).await;
    one.transport.send(NodeId(3), heartbeat(0));
    assert_eq!(one.transport.unroutable_count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_peer_times_out() {
    let key = key();
    let mut setup = Setup::new(&key);
    setup.change = |settings| {
        settings.timing.ping_interval = Duration::from_millis(50);
        settings.timing.liveness = Duration::from_millis(300);
    };
    let mut one = setup.start(1);
    let two = Setup::new(&key).start(2);
    // A proxy that stops passing anything on, but keeps its sockets open.
    let proxy = Proxy::start(two.transport.local_address()).await;
    let mut through = two.member();
    through.1.address = proxy.address.clone();
    let members = BTreeMap::from([one.member(), through]);
    one.transport.set_members(LogIndex(1), members);
    one.connected(two.id()).await;
    one.until("round trip", |node| {
        node.transport.peer_states()[&NodeId(2)]
            .round_trip
            .is_some()
    })
    .await;
    proxy.freeze();
    assert_eq!(expect(one.unreachable.recv()).await, NodeId(2));
    let silent = |node: &Node| {
        let error = node.transport.peer_states()[&NodeId(2)].last_error.clone();
        error.is_some_and(|error| error.contains("silent"))
    };
    one.until("silence is named", silent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarding_connection_is_handed_over_authenticated() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let two = Setup::new(&key).start(2);
    join(1, &[&one, &two]);
    let (mut stream, hello) = one.transport.dial_forward(NodeId(2)).await.expect("dials");
    assert_eq!(hello.name, "n2");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("reads");
    assert_eq!(response, "hello n1");
    let error = one.transport.dial_forward(NodeId(9)).await.err();
    assert_eq!(
        error.expect("unknown").to_string(),
        "the address of node 0000000000000009 is not known"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_are_replaced_while_running() {
    let (old, new) = (key(), key());
    let one = Setup::new(&old).start(1);
    let mut two = Setup::new(&new).start(2);
    two.install(&[&new, &old]);
    join(1, &[&one, &two]);
    // One knows the old key only; two dials with the new and accepts both.
    one.connected(two.id()).await;
    one.transport.send(NodeId(2), heartbeat(1));
    assert_eq!(two.message().await, (NodeId(1), heartbeat(1)));
    two.until("two is refused", |node| {
        node.transport.peer_states()[&NodeId(1)]
            .last_error
            .is_some()
    })
    .await;
    one.install(&[&new, &old]);
    two.connected(one.id()).await;
}

/// Prints the round-trip times, without asserting a bound.
#[tokio::test(flavor = "multi_thread")]
async fn echoed_messages_return_in_order() {
    const ROUNDS: u32 = 2000;
    let key = key();
    let mut one = Setup::new(&key).start(1);
    let mut two = Setup::new(&key).start(2);
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    two.connected(one.id()).await;
    let echo = tokio::spawn(async move {
        while let Some((from, message)) = two.messages.recv().await {
            two.transport.send(from, message);
        }
    });
    let mut trips = Vec::new();
    for context in 0..u64::from(ROUNDS) {
        let started = Instant::now();
        one.transport.send(NodeId(2), heartbeat(context));
        assert_eq!(one.message().await, (NodeId(2), heartbeat(context)));
        trips.push(started.elapsed());
    }
    echo.abort();
    trips.sort();
    let at = |share: usize| trips[trips.len() * share / 1000];
    println!(
        "round trip over TLS: median {:?}, p90 {:?}, p99 {:?}, max {:?}",
        at(500),
        at(900),
        at(990),
        trips[trips.len() - 1]
    );
}

/// Relays bytes until it is frozen.
struct Proxy {
    address: String,
    frozen: tokio::sync::watch::Sender<bool>,
}

impl Proxy {
    async fn start(target: std::net::SocketAddr) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.expect("binds");
        let address = listener.local_addr().expect("address").to_string();
        let (frozen, watch) = tokio::sync::watch::channel(false);
        tokio::spawn(async move {
            loop {
                let (mut near, _) = listener.accept().await.expect("accepts");
                let mut watch = watch.clone();
                tokio::spawn(async move {
                    let mut far = tokio::net::TcpStream::connect(target).await.expect("dials");
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                        _ = watch.changed() => std::future::pending::<()>().await,
                    }
                });
            }
        });
        Self { address, frozen }
    }

    fn freeze(&self) {
        self.frozen.send_replace(true);
    }
}
