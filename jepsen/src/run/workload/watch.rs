//! Writers race on KV version 2 secrets, while subscribers follow the events from node to node.
//!
//! Each node's reader is a subscriber. One connection is one `follow` operation, which ends with
//! the response's headers and holds the messages that came later.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use fastrand::Rng;
use futures_util::future::join_all;
use jepsen::store::{Op, Outcome};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use super::{BACKOFF, Client, Counter, Workload};
use crate::client::{self, Lines};
use crate::run::Options;
use crate::run::checker::watch::{Connection, Content, Message};
use crate::run::recorder::lock;
use crate::run::request::Request;
use crate::run::testbed::Testbed;

const FOLDER: &str = "watch/data/";
const WRITES_PER_KEY: u64 = 8;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than most faults, and than a node serves streams without a quorum.
const LONG_STAY: Duration = Duration::from_secs(7);

pub struct Watch {
    /// A restore makes versions repeat, so each secret then gets only one write.
    restores: bool,
    writes: Counter,
    /// The keys of indeterminate writes.
    in_doubt: Mutex<BTreeSet<String>>,
    subscribers: Vec<tokio::sync::Mutex<Subscriber>>,
}

#[async_trait]
impl Workload for Watch {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        let mount = json!({"type": "kv", "options": {"version": "2"}});
        bed.provision(Request::put("sys/mounts/watch", mount)).await
    }

    async fn warm_up(&self, client: &mut Client) {
        for subscriber in &self.subscribers[client.bed.all()] {
            let mut subscriber = subscriber.lock().await;
            subscriber.follow(client, Duration::ZERO, None).await;
        }
    }

    fn solo_steps(&self) -> usize {
        4
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        if client.is_reader() {
            let stay = match client.rng.u8(..8) {
                0 => LONG_STAY,
                _ => client.rng.u32(1..15) * BACKOFF,
            };
            let mut subscriber = self.subscribers[client.home].lock().await;
            subscriber.follow(client, stay, None).await;
            // The next node then has events to replay.
            sleep(client.rng.u32(..4) * BACKOFF).await;
            return Ok(());
        }
        client.await_beat(2 * BACKOFF).await;
        let per_key = if self.restores { 1 } else { WRITES_PER_KEY };
        let (key, other) = (client.key(self.writes.next() / per_key), client.target());
        if self.restores || client.rng.bool() {
            self.put(client, client.home, &key, None).await;
        } else if let Some(version) = get(client, other, &key).await {
            // Both can pass the handler's check. The loser's precondition then fails in the log.
            let rivals = [client.home, other];
            join_all(rivals.map(|node| self.put(client, node, &key, Some(version)))).await;
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        2
    }

    /// Resolves this node's share of the indeterminate writes. Then its subscriber must reach
    /// one more write, which proves that the stream is complete.
    async fn final_read(&self, client: &Client, object: u64) -> Option<()> {
        if object == 0 {
            let keys = lock(&self.in_doubt).clone().into_iter();
            for key in keys.skip(client.home).step_by(client.bed.nodes.len()) {
                get(client, client.home, &key).await?;
            }
            return Some(());
        }
        let last = format!("{}-last", client.key(self.writes.next()));
        self.put(client, client.home, &last, None).await?;
        let mut subscriber = self.subscribers[client.home].lock().await;
        subscriber.follow(client, LONG_STAY, Some(&last)).await
    }
}

impl Watch {
    pub fn new(options: &Options, restores: bool) -> Self {
        let mut rng = Rng::with_seed(options.seed);
        let subscriber = |number| Subscriber {
            name: format!("subscriber-{number}"),
            rng: rng.fork(),
            position: None,
            refusers: BTreeSet::new(),
        };
        Self {
            restores,
            writes: Counter::default(),
            in_doubt: Mutex::default(),
            // The spare node has one too.
            subscribers: (0..=options.nodes)
                .map(subscriber)
                .map(Into::into)
                .collect(),
        }
    }

    /// Records the version that a write created.
    async fn put(&self, client: &Client, node: usize, key: &str, cas: Option<u64>) -> Option<()> {
        let options = cas.map_or(json!({}), |cas| json!({"cas": cas}));
        let body = json!({"data": {"value": 1}, "options": options});
        let mut op = client.begin_at(node, "put", key);
        let reply = op.send(Request::put([FOLDER, key].concat(), body)).await;
        if op.outcome() == Outcome::Info {
            lock(&self.in_doubt).insert(key.to_owned());
        }
        op.succeed(reply.filter(|it| it.is_success())?.json()["data"]["version"].take());
        Some(())
    }
}

/// Records a secret's version, which is 0 before its first write.
async fn get(client: &Client, node: usize, key: &str) -> Option<u64> {
    let version = |data: &Value| data["metadata"]["version"].as_u64().unwrap_or(0).into();
    let request = Request::get([FOLDER, key].concat());
    let op = client.begin_at(node, "get", key);
    op.read(request, version).await?.as_u64()
}

struct Subscriber {
    name: String,
    rng: Rng,
    /// The index and the cursor of the last message.
    position: Option<(u64, String)>,
    /// The nodes that responded to this position with 410.
    refusers: BTreeSet<usize>,
}

impl Subscriber {
    /// Follows a random node for a while. Returns `Some` as soon as the key `last` changes.
    async fn follow(&mut self, client: &Client, stay: Duration, last: Option<&str>) -> Option<()> {
        let bed = &client.bed;
        if self.refusers.len() == bed.nodes.len() {
            self.refusers.clear();
            self.position = None;
        }
        let candidates = bed.all().filter(|node| !self.refusers.contains(node));
        let node = self.rng.choice(Vec::from_iter(candidates))?;
        let after = match &self.position {
            Some((index, _)) if self.rng.bool() => format!("&after={index}"),
            Some((_, cursor)) => format!("&after={cursor}"),
            None => String::new(),
        };
        let path = format!("/v1/sys/events/subscribe/kv*?prefix={FOLDER}{after}");
        let token = &bed.credentials().ok()?.root_token;
        let http = client::Client::new(bed.nodes[node].address, Some(token), CONNECT_TIMEOUT);
        let mut connection = Connection {
            after: self.position.as_ref().map(|(index, _)| *index),
            ..Connection::default()
        };
        let mut op = Op {
            node: bed.nodes[node].name.clone(),
            workload: client.workload.to_owned(),
            f: "follow".to_owned(),
            key: self.name.clone(),
            outcome: Outcome::Fail,
            ..Op::default()
        };
        bed.recorder.open(&mut op);
        let (response, mut reached) = (http.stream(&path).await, None);
        op.end = bed.recorder.now();
        match response {
            Ok(Ok(lines)) => {
                op.outcome = Outcome::Ok;
                self.refusers.clear();
                let messages = &mut connection.messages;
                reached = self.receive(client, lines, stay, last, messages).await;
            }
            Ok(Err(reply)) => {
                self.refusers.extend((reply.status == 410).then_some(node));
                connection.oldest_index = reply.json()["oldest_index"].as_u64();
                op.error = Some(reply.to_string());
            }
            Err(error) => op.error = Some(error.to_string()),
        }
        op.value = json!(connection);
        bed.recorder.close(op);
        reached
    }

    async fn receive(
        &mut self,
        client: &Client,
        mut lines: Lines,
        stay: Duration,
        last: Option<&str>,
        messages: &mut Vec<Message>,
    ) -> Option<()> {
        let headers = json!({
            "index": lines.header("x-holdfast-index").and_then(|it| it.parse::<u64>().ok()),
            "cursor": lines.header("x-holdfast-cursor"),
            "data": {"event_type": "progress"},
        });
        messages.push(self.accept(client, &headers.to_string()));
        let (deadline, mut next_read) = (Instant::now() + stay, Instant::now() + BACKOFF);
        loop {
            let line = timeout_at(deadline, lines.next()).await.ok()??;
            messages.push(self.accept(client, &line));
            let Content::Write { key, .. } = &messages.last()?.content else {
                continue;
            };
            if Some(key.as_str()) == last {
                return Some(());
            }
            // A read after every event would leave the subscriber ever further behind.
            if next_read < Instant::now() {
                get(client, self.rng.usize(client.bed.all()), key).await;
                next_read = Instant::now() + BACKOFF;
            }
        }
    }

    /// Parses a line and moves the position to it.
    fn accept(&mut self, client: &Client, line: &str) -> Message {
        let time = client.bed.recorder.now();
        let parsed = parse(line).map(|(index, cursor, content)| {
            self.position = Some((index, cursor));
            (index, content)
        });
        let (index, content) = parsed.unwrap_or_else(|| (0, Content::Unexpected(line.to_owned())));
        Message {
            time,
            index,
            content,
        }
    }
}

/// A message's index, cursor and content.
fn parse(line: &str) -> Option<(u64, String, Content)> {
    let message: Value = serde_json::from_str(line).ok()?;
    let metadata = &message["data"]["event"]["metadata"];
    let content = match message["data"]["event_type"].as_str()? {
        "progress" | "end" => Content::Progress,
        "reset" => Content::Reset,
        "kv-v2/data-write" => Content::Write {
            key: metadata["path"].as_str()?.strip_prefix(FOLDER)?.to_owned(),
            version: metadata["current_version"].as_str()?.parse().ok()?,
            digest: BuildHasherDefault::<DefaultHasher>::new().hash_one(line) as u32,
        },
        _ => return None,
    };
    let cursor = message["cursor"].as_str()?.to_owned();
    Some((message["index"].as_u64()?, cursor, content))
}
