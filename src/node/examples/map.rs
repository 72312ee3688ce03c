//! A replicated map behind a minimal HTTP router. The crate's README shows how to run it.
//!
//! The router has no authentication, so bind it to a loopback address.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use holdfast_node::{
    Command, Error, Node, Options, SnapshotReader, SnapshotWriter, StateMachine, Suffrage, TlsFiles,
};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::TcpListener;

const BODY_BYTES_MAX: usize = 1 << 20;

/// A persistent map, so that a view is a cheap clone.
type Entries = imbl::OrdMap<String, String>;

#[derive(Default)]
struct Map(Entries);

#[derive(Serialize, Deserialize)]
enum Change {
    Put(String, String),
    Delete(String),
}

impl StateMachine for Map {
    type View = Entries;
    /// The previous value, or why the command is invalid.
    type Output = serde_json::Result<Option<String>>;

    fn apply(&mut self, command: Command<'_>) -> io::Result<Self::Output> {
        let change = serde_json::from_slice(command.bytes());
        Ok(change.map(|change| match change {
            Change::Put(key, value) => self.0.insert(key, value),
            Change::Delete(key) => self.0.remove(&key),
        }))
    }

    fn view(&self) -> Entries {
        self.0.clone()
    }

    fn save(view: &Entries, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        let mut pairs = view.iter();
        Ok(pairs.try_for_each(|pair| serde_json::to_writer(&mut *to, &pair))?)
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        let pairs = serde_json::Deserializer::from_reader(from).into_iter::<(String, String)>();
        self.0 = pairs.collect::<Result<_, _>>()?;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [name, raft_address, http_address] = &arguments[..] else {
        return Err("usage: map NAME RAFT_ADDRESS HTTP_ADDRESS".into());
    };
    let tls = TlsFiles::new("ca.pem", format!("{name}.pem"), format!("{name}.key"));
    let mut options = Options::new(name, format!("{name}.data"), raft_address, tls);
    options.api_address = format!("http://{http_address}");
    // Far below the default, so that a short trial sees snapshots.
    options.snapshot_entries = 100;

    let listener = TcpListener::bind(http_address).await?;
    let node = Arc::new(Node::open(options, Map::default).await?);
    loop {
        let (stream, _) = tokio::select! {
            accepted = listener.accept() => accepted?,
            error = node.failure() => return Err(error.into()),
        };
        let node = Arc::clone(&node);
        let service = service_fn(move |request| respond(Arc::clone(&node), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn respond(
    node: Arc<Node<Map>>,
    request: Request<Incoming>,
) -> Result<Response<String>, Infallible> {
    let (path, mut response) = (request.uri().path().to_owned(), Response::builder());
    let (status, body) = match route(&node, request).await {
        Ok(Some(value)) => (200, value),
        Ok(None) => (404, json!({ "error": "not found" })),
        Err(error) => {
            let status = match (&error, node.leader().and_then(|it| it.api_address)) {
                (Error::NotLeader, Some(leader)) => {
                    response = response.header("location", leader + &path);
                    307
                }
                (Error::Refused(_) | Error::CostsQuorum(_) | Error::UnknownMember(_), _) => 400,
                // The write may have happened, so the client must not blindly repeat it.
                (Error::OutcomeUnknown(_), _) => 500,
                _ => 503,
            };
            (status, json!({ "error": error.to_string() }))
        }
    };
    let response = response.status(status).body(format!("{body}\n"));
    Ok(response.expect("an address and a path make a valid header"))
}

async fn route(node: &Node<Map>, request: Request<Incoming>) -> Result<Option<Value>, Error> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
    let body = String::from_utf8(body.map_err(invalid)?.to_bytes().into()).map_err(invalid)?;
    let path: Vec<&str> = head.uri.path().split('/').skip(1).collect();
    Ok(Some(match (head.method.as_str(), &path[..]) {
        ("GET", ["keys", key]) => return Ok(node.read().await?.get(*key).map(|it| json!(it))),
        ("PUT", ["keys", key]) => write(node, Change::Put(key.to_string(), body)).await?,
        ("DELETE", ["keys", key]) => write(node, Change::Delete(key.to_string())).await?,
        ("POST", ["bootstrap"]) => node.bootstrap().await.map(|()| json!("bootstrapped"))?,
        // A join takes three steps: on the new node, on the leader, and on the new node again.
        ("GET", ["join", "voter"]) => json!(node.join_request(Suffrage::Voter)),
        ("GET", ["join", "non-voter"]) => json!(node.join_request(Suffrage::NonVoter)),
        ("POST", ["members"]) => json!(node.admit(parse(&body)?).await?),
        ("POST", ["join"]) => node.join(parse(&body)?).await.map(|()| json!("joined"))?,
        ("GET", ["members"]) => json!(node.members()),
        ("PUT", ["members", name]) => {
            node.set_suffrage(name, parse(&body)?).await?;
            json!("changed")
        }
        ("DELETE", ["members", name]) => node.remove(name).await.map(|()| json!("removed"))?,
        _ => return Ok(None),
    }))
}

async fn write(node: &Node<Map>, change: Change) -> Result<Value, Error> {
    let command = serde_json::to_vec(&change).map_err(invalid)?;
    let previous = node.propose(command).await?.map_err(invalid)?;
    Ok(json!({ "previous": previous }))
}

fn parse<'a, T: Deserialize<'a>>(body: &'a str) -> Result<T, Error> {
    serde_json::from_str(body).map_err(invalid)
}

fn invalid(error: impl std::fmt::Display) -> Error {
    Error::Refused(format!("invalid request: {error}"))
}
