//! The handshake refuses every client that is not a member.

use std::time::Instant;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::*;

/// The next refusal on `node`'s connection to `peer`.
async fn refusal(node: &mut Node, peer: u64) -> Goodbye {
    let (id, goodbye, _) = expect(node.refused.recv()).await;
    assert_eq!(id, NodeId(peer));
    goodbye
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_of_another_key_is_refused_by_tls() {
    let mut one = Setup::new(&key()).start(1);
    let mut two = Setup::new(&key()).start(2);
    join(1, &[&one, &two]);
    failure(&one, 2, "TLS handshake").await;
    failure(&two, 1, "TLS handshake").await;
    one.transport.send(NodeId(2), heartbeat(1));
    sleep(Duration::from_millis(200)).await;
    assert!(one.messages.try_recv().is_err());
    assert!(two.messages.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_is_refused_with_the_reason() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let mut setup = Setup::new(&key);
    setup.incarnation = 8;
    let mut two = setup.start(2);
    let mut joined = two.member();
    joined.1.incarnation = Incarnation(7);
    let members = BTreeMap::from([one.member(), joined]);
    one.transport.set_members(LogIndex(1), members);
    two.transport.learn(NodeId(1), &one.hello.cluster_address);
    let expected = Goodbye::WrongIncarnation {
        name: "n2".to_owned(),
        expected: Incarnation(7),
        found: Incarnation(8),
        proof: None,
    };
    assert_eq!(refusal(&mut two, 1).await, expected);
    // The member that dials it finds out as well.
    failure(&one, 2, "let the node join again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_another_cluster_is_refused_with_the_reason() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let mut setup = Setup::new(&key);
    setup.cluster = 2;
    let mut two = setup.start(2);
    join(1, &[&one, &two]);
    assert_eq!(refusal(&mut two, 1).await, Goodbye::WrongCluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_is_disconnected_and_refused_with_the_reason() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let mut two = Setup::new(&key).start(2);
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    two.connected(one.id()).await;
    one.transport
        .set_members(LogIndex(2), BTreeMap::from([one.member()]));
    assert_eq!(
        refusal(&mut two, 1).await,
        Goodbye::NotMember { proof: None }
    );
    assert!(one.transport.peer_states().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn member_removed_during_its_handshake_is_disconnected_and_not_dialed() {
    let key = key();
    let mut setup = Setup::new(&key);
    // Otherwise the client's silence would close the connection.
    setup.change = |settings| settings.timing.ping_interval = Duration::from_secs(60);
    let one = setup.start(1);
    // With another key, its own connections end before the handshake.
    let two = Setup::new(&super::key()).start(2);
    join(1, &[&one, &two]);
    let (shared, alone) = (Arc::downgrade(&one.transport.shared), one.member());
    one.on_accept.get_or_init(|| {
        Box::new(move || {
            let members = BTreeMap::from([alone.clone()]);
            crate::transport::members::set(&shared.upgrade().unwrap(), LogIndex(2), members);
        })
    });
    let mut stream = connect_as(&one, &key, &two.hello).await;
    let closed = timeout(Duration::from_secs(10), stream.read_u8()).await;
    let dialed = one.transport.peer_states();
    assert!(
        matches!(closed, Ok(Err(_))) && dialed.is_empty(),
        "{closed:?}, {dialed:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_node_at_an_address_is_refused() {
    let key = key();
    let mut one = Setup::new(&key).start(1);
    let two = Setup::new(&key).start(2);
    let mut misled = two.member();
    misled.0 = NodeId(3);
    let members = BTreeMap::from([one.member(), misled, two.member()]);
    two.transport.set_members(LogIndex(1), members.clone());
    one.transport.set_members(LogIndex(1), members);
    let wrong = Goodbye::WrongNode { found: NodeId(2) };
    assert_eq!(refusal(&mut one, 3).await, wrong);
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_by_the_handler_reaches_the_peer() {
    let key = key();
    let mut one = Setup::new(&key).start(1);
    let mut setup = Setup::new(&key);
    setup.is_stopping = true;
    let two = setup.start(2);
    join(1, &[&one, &two]);
    let reason = "stopping".to_owned();
    assert_eq!(refusal(&mut one, 2).await, Goodbye::Unavailable { reason });
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_on_the_port_does_not_affect_members() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let mut two = Setup::new(&key).start(2);
    for garbage in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0; 4096],
        &[0x16, 3, 1, 255, 255],
    ] {
        let mut client = TcpStream::connect(two.transport.local_address())
            .await
            .expect("connects");
        client.write_all(garbage).await.expect("writes");
        client.shutdown().await.expect("closes");
        let mut response = Vec::new();
        let _ = client.read_to_end(&mut response).await;
        assert!(response.len() < 64, "{response:?}");
    }
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    one.transport.send(NodeId(2), heartbeat(1));
    assert_eq!(two.message().await, (NodeId(1), heartbeat(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_handshake_times_out() {
    let mut setup = Setup::new(&key());
    setup.change = |settings| settings.timing.handshake = Duration::from_millis(300);
    let node = setup.start(1);
    let started = Instant::now();
    let mut client = TcpStream::connect(node.transport.local_address())
        .await
        .expect("connects");
    let mut response = Vec::new();
    let read = timeout(Duration::from_secs(5), client.read_to_end(&mut response)).await;
    assert_eq!(read.expect("closed").expect("reads"), 0);
    assert!(Duration::from_millis(250) < started.elapsed());
}

/// Silent clients must not keep members out by occupying every handshake until its timeout.
#[tokio::test(flavor = "multi_thread")]
async fn member_connects_while_silent_clients_hold_every_handshake() {
    let key = key();
    let mut setup = Setup::new(&key);
    setup.change = |settings| {
        settings.handshakes_max = 2;
        settings.timing.handshake = Duration::from_secs(60);
    };
    let node = setup.start(1);
    let mut idle = Vec::new();
    for _ in 0..2 {
        let address = node.transport.local_address();
        idle.push(TcpStream::connect(address).await.expect("connects"));
    }
    sleep(Duration::from_millis(100)).await;
    let member = Setup::new(&key).start(2);
    join(1, &[&node, &member]);
    member.connected(node.id()).await;
    let mut response = Vec::new();
    let read = timeout(Duration::from_secs(5), idle[0].read_to_end(&mut response)).await;
    assert!(read.is_ok(), "the oldest is closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_client_does_not_evict_a_slow_member() {
    let key = key();
    let mut setup = Setup::new(&key);
    setup.change = |settings| settings.handshakes_max = 1;
    let node = setup.start(1);
    let mut member = connect_tls(&node, &key).await;
    sleep(Duration::from_millis(100)).await;
    let address = node.transport.local_address();
    let _client = TcpStream::connect(address).await.expect("connects");
    sleep(Duration::from_millis(100)).await;
    let mut hello = node.hello.clone();
    hello.node = NodeId(2);
    let sent = hello::send_hello(&mut member, &hello).await;
    sent.expect("the connection is open");
    let response = hello::receive_hello(&mut member).await;
    assert!(response.is_ok(), "{response:?}");
}

/// Sends `bytes` after a member's handshake. Returns all that arrives until the connection closes.
async fn send_as_member(to: &Node, key: &Key, bytes: &[u8]) -> Vec<u8> {
    let mut hello = to.hello.clone();
    hello.node = NodeId(2);
    let mut stream = connect_as(to, key, &hello).await;
    stream.write_all(bytes).await.expect("writes");
    stream.flush().await.expect("flushes");
    let mut response = Vec::new();
    let read = timeout(Duration::from_secs(10), stream.read_to_end(&mut response)).await;
    let _ = read.expect("the connection is closed");
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_frames_of_a_member_end_the_connection() {
    let key = key();
    let mut node = Setup::new(&key).start(1);
    let mut oversized = frame::header(frame::FrameKind::Message, &[]);
    oversized[8..12].copy_from_slice(&(32_u32 << 20).to_le_bytes());
    let checksum = crate::codec::crc32(0, &oversized[..16]);
    oversized[16..20].copy_from_slice(&checksum.to_le_bytes());
    send_as_member(&node, &key, &oversized).await;
    send_as_member(&node, &key, b"no frame at all, but long enough").await;

    let undecodable = frame::encode(frame::FrameKind::Message, &[0xff; 40]);
    let response = send_as_member(&node, &key, &undecodable).await;
    let goodbye = hello::decode_goodbye(&response[frame::HEADER_BYTES..]);
    assert!(matches!(goodbye, Goodbye::Protocol { .. }), "{goodbye}");
    let misplaced = frame::encode(frame::FrameKind::SnapshotEnd, &[]);
    let response = send_as_member(&node, &key, &misplaced).await;
    let goodbye = hello::decode_goodbye(&response[frame::HEADER_BYTES..]);
    assert!(matches!(goodbye, Goodbye::Protocol { .. }), "{goodbye}");
    assert!(node.messages.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_credentials_neither_accepts_nor_dials() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let two = Setup::new(&key).start(2);
    TlsConfigs::install(None, &two.transport.shared.credentials);
    join(1, &[&one, &two]);
    failure(&one, 2, "TLS handshake").await;
    failure(&two, 1, "no TLS credentials").await;
    two.install(&[&key]);
    two.connected(one.id()).await;
    one.connected(two.id()).await;
}

#[tokio::test]
async fn unspecified_address_is_not_advertised() {
    let hello = Hello {
        cluster_address: "0.0.0.0:8201".to_owned(),
        ..Setup::new(&key()).start(1).hello
    };
    let (messages, _) = mpsc::unbounded_channel();
    let (unreachable, _) = mpsc::unbounded_channel();
    let (refused, _) = mpsc::unbounded_channel();
    let handler = Recorder {
        on_accept: AcceptHook::default(),
        messages,
        unreachable,
        refused,
        is_stopping: false,
        sink: None,
    };
    let settings = TransportSettings::new("127.0.0.1:0".parse().expect("address"));
    let error = Transport::start(
        &Handle::current(),
        settings,
        hello,
        Arc::default(),
        Arc::new(handler),
        Arc::new(()),
        PeerNames::default(),
    );
    assert_eq!(
        error.err().expect("refused").to_string(),
        "cannot use unspecified IP with raft storage: 0.0.0.0:8201"
    );
}
