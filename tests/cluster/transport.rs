//! The released `peer::Transport` on loopback sockets, with Holdfast's keyring and services.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast::membership::{Keyring, MemberKey, PeerKeys};
use holdfast::peer::link::{Acceptor, Trust};
use holdfast::peer::*;
use holdfast::raft::message::Message;
use holdfast::types::{
    ClusterId, Incarnation, LogIndex, Member, NodeId, RepairMessage, SnapshotMeta, Term,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

struct Recorder {
    messages: UnboundedSender<(NodeId, Message)>,
    repairs: UnboundedSender<RepairMessage>,
    unreachable: UnboundedSender<NodeId>,
    primary: Arc<Primary>,
}

impl Handler for Recorder {
    fn message(&self, from: NodeId, _incarnation: Incarnation, message: Message) {
        let _ = self.messages.send((from, message));
    }

    fn repair(&self, _from: NodeId, message: RepairMessage) {
        let _ = self.repairs.send(message);
    }

    fn unreachable(&self, peer: NodeId) {
        let _ = self.unreachable.send(peer);
    }

    fn accept(&self, hello: &Hello, _service: Service) -> Result<(), Goodbye> {
        (hello.name != "n9")
            .then_some(())
            .ok_or(Goodbye::Superseded)
    }

    fn link_acceptor(&self) -> Option<Arc<dyn Acceptor>> {
        Some(self.primary.clone())
    }

    fn forward(&self, hello: Hello, stream: PeerStream) -> BoxFuture<'static, ()> {
        Box::pin(respond(stream, hello.name.into()))
    }
}

/// Accepts a secondary that presents the same certificate, and echoes it.
struct Primary(Trust);

impl Acceptor for Primary {
    fn trust(&self) -> BoxFuture<'_, Option<Trust>> {
        Box::pin(std::future::ready(Some(Trust {
            certificate: self.0.certificate.clone(),
            private_key: self.0.private_key.clone(),
            pinned: vec![self.0.certificate.clone()],
        })))
    }

    fn serve(&self, stream: PeerStream, certificate: Vec<u8>) -> BoxFuture<'_, ()> {
        Box::pin(respond(stream, certificate))
    }
}

async fn respond(mut stream: PeerStream, bytes: Vec<u8>) {
    let _ = stream.write_all(&bytes).await;
    let _ = stream.shutdown().await;
}

async fn response(mut stream: PeerStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.expect("reads");
    bytes
}

struct Zeros;

impl SnapshotSource for Zeros {
    fn offer(&self) -> SnapshotOffer {
        let meta = SnapshotMeta::default();
        let id = SnapshotId {
            index: meta.index,
            term: meta.term,
            sha256: [0; 32],
        };
        SnapshotOffer { id, bytes: 8, meta }
    }

    fn read(&self, _offset: u64, buffer: &mut [u8]) -> Result<(), SourceError> {
        buffer.fill(0);
        Ok(())
    }
}

struct Node {
    transport: Transport,
    options: TransportOptions,
    hello: Hello,
    messages: UnboundedReceiver<(NodeId, Message)>,
    repairs: UnboundedReceiver<RepairMessage>,
    unreachable: UnboundedReceiver<NodeId>,
    primary: Arc<Primary>,
}

fn start(keys: &PeerKeys, id: u64) -> Node {
    let (messages, repairs, unreachable) = (
        unbounded_channel(),
        unbounded_channel(),
        unbounded_channel(),
    );
    let primary = Arc::new(Primary(Trust::generate().expect("generates")));
    let handler = Arc::new(Recorder {
        messages: messages.0,
        repairs: repairs.0,
        unreachable: unreachable.0,
        primary: primary.clone(),
    });
    let mut hello = Hello {
        cluster: ClusterId([1; 16]),
        node: NodeId(id),
        name: format!("n{id}"),
        incarnation: Incarnation(7),
        run: Run { number: 1, id: 1 },
        durable: DurableEnd::default(),
        api_address: String::new(),
        cluster_address: "127.0.0.1:1".to_owned(),
        version: "0.1.0".to_owned(),
        membership_index: LogIndex(0),
    };
    let mut options = TransportOptions::new("127.0.0.1:0".parse().expect("address"));
    options.timing.handshake = Duration::from_secs(2);
    options.timing.ping_interval = Duration::from_millis(200);
    let tls = Arc::new(PeerTls::new(keys.clone()).expect("keyring"));
    let transport = Transport::start(
        &Handle::current(),
        options.clone(),
        hello.clone(),
        tls,
        handler,
    )
    .expect("listens");
    hello.cluster_address = transport.local_address().to_string();
    transport.set_own(hello.clone());
    Node {
        transport,
        options,
        hello,
        messages: messages.1,
        repairs: repairs.1,
        unreachable: unreachable.1,
        primary,
    }
}

impl Node {
    fn id(&self) -> NodeId {
        self.hello.node
    }

    fn member(&self) -> (NodeId, Member) {
        let member = Member {
            name: self.hello.name.clone(),
            address: self.hello.cluster_address.clone(),
            incarnation: self.hello.incarnation,
            non_voter: false,
        };
        (self.id(), member)
    }

    async fn message(&mut self) -> (NodeId, Message) {
        expect(self.messages.recv()).await
    }

    async fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..500 {
            if condition(self) {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
        panic!("{what}: {:?}", self.transport.peer_states());
    }

    async fn connected(&self, to: NodeId) {
        let up = |node: &Self| {
            let states = node.transport.peer_states();
            states.get(&to).is_some_and(|state| state.connected)
        };
        self.until("connected", up).await;
    }
}

/// Makes nodes members of one membership at log position `index`.
fn join(index: u64, nodes: &[&Node]) {
    let members: BTreeMap<_, _> = nodes.iter().map(|node| node.member()).collect();
    for node in nodes {
        node.transport.set_members(LogIndex(index), members.clone());
    }
}

async fn expect<T>(waiting: impl Future<Output = Option<T>>) -> T {
    timeout(Duration::from_secs(10), waiting)
        .await
        .expect("within ten seconds")
        .expect("channel is open")
}

fn heartbeat(context: u64) -> Message {
    Message::Heartbeat {
        term: Term(3),
        commit_index: LogIndex(9),
        read_context: context,
        agreed: None,
    }
}

/// Every state of a keyring while its key is renewed, in order.
fn steps() -> [PeerKeys; 4] {
    let made = |_| Keyring::parse(&generate_keyring().expect("generates")).expect("parses");
    let [old, mut new] = [(); 2].map(made);
    let offered = old.offering(new.keys.remove(0), 1);
    let activated = offered.activated();
    let retired = activated.retired();
    let mut as_of = 0;
    [old, offered, activated, retired].map(|keyring| {
        as_of += 1;
        PeerKeys {
            keyring: keyring.to_stored(),
            as_of: LogIndex(as_of),
            member_key: Some(MemberKey::derived_from(b"unseal key")),
            succession: Vec::new(),
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn released_handler_and_options_reach_the_transport() {
    let [keys, ..] = steps();
    let (mut one, mut two) = (start(&keys, 1), start(&keys, 2));
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    one.transport
        .send_repair(two.id(), RepairMessage::AskSnapshot);
    assert_eq!(expect(two.repairs.recv()).await, RepairMessage::AskSnapshot);

    let (stream, _) = one.transport.dial_forward(two.id()).await.expect("dials");
    assert_eq!(response(stream).await, b"n1");
    let trust = two.primary.trust().await.expect("trusts");
    let stream = trust.dial(&two.hello.cluster_address).await.expect("dials");
    assert_eq!(response(stream).await, trust.certificate);

    two.options.is_full.store(true, Ordering::Relaxed);
    let is_full = |node: &Node| node.transport.has_room(NodeId(2)) == Some(false);
    one.until("full", is_full).await;
    two.transport.shutdown().await;
    assert_eq!(expect(one.unreachable.recv()).await, two.id());
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_have_their_released_variants() {
    let [keys, ..] = steps();
    let (one, two, refused) = (start(&keys, 1), start(&keys, 2), start(&keys, 9));
    join(1, &[&one, &two, &refused]);
    let error = refused.transport.dial_forward(two.id()).await.unwrap_err();
    assert_eq!(error.goodbye(), Some((&Goodbye::Superseded, Refuser::Peer)));
    let error = one
        .transport
        .send_snapshot(two.id(), Arc::new(Zeros))
        .await
        .unwrap_err();
    assert!(matches!(error, SnapshotSendError::Refused { .. }));
    assert!(error.to_string().ends_with("does not accept snapshots"));

    one.transport.clear_keyring();
    let (done, mut outcome) = unbounded_channel();
    one.transport
        .send_snapshot_in_background(two.id(), Arc::new(Zeros), move |it| drop(done.send(it)));
    let Err(SnapshotSendError::Dial { source, .. }) = expect(outcome.recv()).await else {
        panic!("a sealed node dialed its peer");
    };
    assert!(matches!(source, DialError::NoKeyring { .. }), "{source}");
    assert!(one.transport.install_keyring(keys).expect("usable"));
    one.transport.dial_forward(two.id()).await.expect("dials");
}

#[tokio::test(flavor = "multi_thread")]
async fn key_rotates_without_an_interruption() {
    let [old, offered, activated, retired] = steps();
    let mut one = start(&old, 1);
    let mut two = start(&old, 2);
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    two.connected(one.id()).await;
    while one.unreachable.try_recv().is_ok() || two.unreachable.try_recv().is_ok() {}
    let mut context = 0;
    for keys in [offered, activated, retired] {
        let digest = Keyring::parse(&keys.keyring).expect("parses").digest();
        for node in [&one, &two] {
            // One of them is a step ahead for a while.
            node.transport
                .install_keyring(keys.clone())
                .expect("usable");
            sleep(Duration::from_millis(300)).await;
            one.transport.send(NodeId(2), heartbeat(context));
            two.transport.send(NodeId(1), heartbeat(context));
            context += 1;
        }
        // Each acknowledges it to the other.
        for (node, other) in [(&one, &two), (&two, &one)] {
            let follows = |node: &Node| {
                let states = node.transport.peer_states();
                states[&other.id()].keyring == Some(digest)
            };
            node.until("the other follows", follows).await;
        }
    }
    assert!(one.unreachable.try_recv().is_err() && two.unreachable.try_recv().is_err());
    one.transport.send(NodeId(2), heartbeat(1000));
    while two.message().await != (NodeId(1), heartbeat(1000)) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_missed_a_rotation_requests_the_keyring() {
    let [old, .., retired] = steps();
    let mut late = start(&old, 1);
    let mut others = start(&retired, 2);
    join(1, &[&late, &others]);
    late.connected(others.id()).await;
    others.connected(late.id()).await;
    others.transport.send(NodeId(1), heartbeat(1));
    assert_eq!(late.message().await, (NodeId(2), heartbeat(1)));
    late.transport.send(NodeId(2), heartbeat(2));
    assert_eq!(others.message().await, (NodeId(1), heartbeat(2)));
    // An older keyring from storage does not replace the adopted one.
    assert!(!late.transport.install_keyring(old).expect("usable"));
}

#[tokio::test(flavor = "multi_thread")]
async fn keyring_is_not_sent_without_proof_of_the_unseal_key() {
    let [mut old, .., retired] = steps();
    old.member_key = Some(MemberKey::derived_from(b"another key"));
    let outsider = start(&old, 1);
    let member = start(&retired, 2);
    join(1, &[&outsider, &member]);
    sleep(Duration::from_secs(2)).await;
    let connected = |node: &Node| node.transport.peer_states().values().any(|s| s.connected);
    assert!(!connected(&outsider) && !connected(&member));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_a_former_unseal_key_receives_its_succession() {
    let [mut old, .., mut retired] = steps();
    old.member_key = Some(MemberKey::derived_from(b"former key"));
    retired.succession = b"sealed".to_vec();
    let former = start(&old, 1);
    let member = start(&retired, 2);
    join(1, &[&former, &member]);
    let has_succession = |node: &Node| node.transport.successions() == [b"sealed".to_vec()];
    former.until("succession", has_succession).await;
    assert!(member.transport.successions().is_empty());
    let states = former.transport.peer_states();
    assert!(!states[&member.id()].connected);
}
