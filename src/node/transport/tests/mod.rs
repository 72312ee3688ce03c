//! Transports on real loopback sockets.

mod copies;
mod messages;
mod refusals;
mod snapshots;
mod tls;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_tls::{Pinned, Verifier};
use rustls::sign::CertifiedKey;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::*;
use crate::raft::message::Message;
use crate::types::{ClusterId, Incarnation, LogIndex, Member, NodeId, Term};

type SinkOpener =
    Box<dyn Fn(&SnapshotOffer) -> Result<Box<dyn SnapshotSink>, SinkError> + Send + Sync>;

/// Runs in an inbound handshake, after the membership check.
type AcceptHook = Arc<std::sync::OnceLock<Box<dyn Fn() + Send + Sync>>>;

/// A handler that hands everything to its test.
struct Recorder {
    messages: mpsc::UnboundedSender<(NodeId, PeerMessage)>,
    unreachable: mpsc::UnboundedSender<NodeId>,
    refused: mpsc::UnboundedSender<(NodeId, Goodbye, Refuser)>,
    is_stopping: bool,
    sink: Option<SinkOpener>,
    on_accept: AcceptHook,
}

impl Handler for Recorder {
    fn message(&self, from: NodeId, _incarnation: Incarnation, message: PeerMessage) {
        let _ = self.messages.send((from, message));
    }

    fn unreachable(&self, peer: NodeId) {
        let _ = self.unreachable.send(peer);
    }

    fn refused(&self, peer: NodeId, goodbye: &Goodbye, refuser: Refuser) {
        let _ = self.refused.send((peer, goodbye.clone(), refuser));
    }

    fn accept(&self, _hello: &Hello, _service: Service) -> Result<(), Goodbye> {
        if let Some(hook) = self.on_accept.get() {
            hook();
        }
        if self.is_stopping {
            let reason = "stopping".to_owned();
            return Err(Goodbye::Unavailable { reason });
        }
        Ok(())
    }

    fn snapshot(
        &self,
        _from: NodeId,
        offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SinkError> {
        match &self.sink {
            Some(open) => open(offer),
            None => Err(SinkError("no space".to_owned())),
        }
    }
}

struct Forwarder;

impl Services for Forwarder {
    fn forward(&self, hello: Hello, mut stream: PeerStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let response = format!("hello {}", hello.name);
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
        })
    }
}

/// A transport under test, and what its handler received.
struct Node {
    transport: Transport,
    hello: Hello,
    messages: mpsc::UnboundedReceiver<(NodeId, PeerMessage)>,
    unreachable: mpsc::UnboundedReceiver<NodeId>,
    refused: mpsc::UnboundedReceiver<(NodeId, Goodbye, Refuser)>,
    on_accept: AcceptHook,
}

/// How a [`Node`] differs from the usual one.
struct Setup {
    credentials: Arc<Credentials>,
    cluster: u8,
    incarnation: u64,
    run: Run,
    durable: DurableEnd,
    listen: String,
    is_stopping: bool,
    sink: Option<SinkOpener>,
    change: fn(&mut TransportSettings),
}

impl Setup {
    fn new(key: &Key) -> Self {
        let credentials = Credentials::default();
        TlsConfigs::install(Some(configs(&[key])), &credentials);
        Self::with(credentials)
    }

    fn with(credentials: Credentials) -> Self {
        Self {
            credentials: Arc::new(credentials),
            cluster: 1,
            incarnation: 7,
            run: Run { number: 1, id: 1 },
            durable: DurableEnd::default(),
            listen: "127.0.0.1:0".to_owned(),
            is_stopping: false,
            sink: None,
            change: |_| {},
        }
    }

    fn start(self, id: u64) -> Node {
        let (messages_sender, messages) = mpsc::unbounded_channel();
        let (unreachable_sender, unreachable) = mpsc::unbounded_channel();
        let (refused_sender, refused) = mpsc::unbounded_channel();
        let on_accept = AcceptHook::default();
        let handler = Recorder {
            messages: messages_sender,
            unreachable: unreachable_sender,
            refused: refused_sender,
            is_stopping: self.is_stopping,
            sink: self.sink,
            on_accept: Arc::clone(&on_accept),
        };
        let mut hello = Hello {
            cluster: ClusterId([self.cluster; 16]),
            node: NodeId(id),
            name: format!("n{id}"),
            incarnation: Incarnation(self.incarnation),
            run: self.run,
            durable: DurableEnd::default(),
            api_address: String::new(),
            cluster_address: "127.0.0.1:1".to_owned(),
            version: "0.1.0".to_owned(),
            membership_index: LogIndex(0),
        };
        let mut settings = TransportSettings::new(self.listen.parse().expect("address"));
        settings.timing.handshake = Duration::from_secs(2);
        settings.timing.ping_interval = Duration::from_millis(200);
        settings.durable.set(self.durable);
        (self.change)(&mut settings);
        let handle = Handle::current();
        let transport = Transport::start(
            &handle,
            settings,
            hello.clone(),
            self.credentials,
            Arc::new(handler),
            Arc::new(Forwarder),
            PeerNames::default(),
        )
        .expect("listens");
        hello.cluster_address = transport.local_address().to_string();
        transport.set_own(hello.clone());
        Node {
            transport,
            hello,
            messages,
            unreachable,
            refused,
            on_accept,
        }
    }
}

impl Node {
    fn id(&self) -> NodeId {
        self.hello.node
    }

    fn install(&self, keys: &[&Key]) {
        TlsConfigs::install(Some(configs(keys)), &self.transport.shared.credentials);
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

    async fn message(&mut self) -> (NodeId, PeerMessage) {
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

/// Gives all nodes one membership at log index `index`.
fn join(index: u64, nodes: &[&Node]) {
    let members: BTreeMap<_, _> = nodes.iter().map(|node| node.member()).collect();
    for node in nodes {
        node.transport.set_members(LogIndex(index), members.clone());
    }
}

/// Opens a Raft connection with the handshake `hello`.
async fn connect_as(to: &Node, key: &Key, hello: &Hello) -> PeerStream {
    let mut stream = connect_tls(to, key).await;
    hello::send_hello(&mut stream, hello).await.expect("sends");
    hello::receive_hello(&mut stream).await.expect("receives");
    stream
}

/// Completes TLS as a member, and sends nothing.
async fn connect_tls(to: &Node, key: &Key) -> PeerStream {
    let loaded = configs(&[key]);
    let tcp = tokio::net::TcpStream::connect(to.transport.local_address())
        .await
        .expect("connects");
    let connector = tokio_rustls::TlsConnector::from(loaded.client(Service::Raft));
    let connected = connector.connect(loaded.server_name("").expect("name"), tcp);
    connected.await.expect("TLS").into()
}

async fn expect<T>(waiting: impl Future<Output = Option<T>>) -> T {
    timeout(Duration::from_secs(10), waiting)
        .await
        .expect("within ten seconds")
        .expect("channel is open")
}

/// A key that all members share, with its name.
type Key = (String, Arc<CertifiedKey>);

fn key() -> Key {
    let name = format!("key-{}", jitter());
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    let params = rcgen::CertificateParams::new([name.clone()]).unwrap();
    let chain = vec![params.self_signed(&pair).unwrap().der().clone()];
    let secret = pair.serialize_der().try_into().unwrap();
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let key = CertifiedKey::from_der(chain, secret, &provider).unwrap();
    (name, Arc::new(key))
}

/// Pins all `keys`. The first is the active one.
fn configs(keys: &[&Key]) -> TlsConfigs {
    let pins = keys.iter().map(|(_, key)| key.cert[0].to_vec());
    let verifier = Verifier::for_peers(Pinned(pins.collect()));
    let (name, active) = keys[0].clone();
    let certificates = Certificates {
        active,
        server_verifier: verifier.clone(),
        client_verifier: verifier,
        shared: Some(SharedKeys {
            active_name: name.try_into().unwrap(),
            keys: keys.iter().copied().cloned().collect(),
        }),
        fingerprint: [0; 8],
    };
    TlsConfigs::new(certificates).unwrap()
}

fn heartbeat(context: u64) -> PeerMessage {
    PeerMessage::Raft(Message::Heartbeat {
        term: Term(3),
        commit_index: LogIndex(9),
        read_context: context,
        agreed: None,
    })
}

async fn failure(node: &Node, peer: u64, needle: &str) {
    let fails = |node: &Node| {
        let error = node.transport.peer_states()[&NodeId(peer)]
            .last_error
            .clone();
        error.is_some_and(|error| error.contains(needle))
    };
    node.until(needle, fails).await;
    assert!(!node.transport.peer_states()[&NodeId(peer)].connected);
}

type Shared<T> = Arc<Mutex<T>>;
