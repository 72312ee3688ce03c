//! KV v1 load from many clients, recorded as a history. `jepsen load` then reads every key
//! through every node and checks that the history is linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use http::Method;
use jepsen::store::{self, Op, Outcome, Recording};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::Verdict;
use crate::client::Client;
use crate::process::ServerKind;
use crate::run::recorder::Recorder;
use crate::run::request::classify;
use crate::run::testbed::{ClusterArguments, Testbed};
use crate::run::{checker, print_witness};
use crate::statistics::Durations;

/// A KV v1 mount and the nodes that serve it.
#[derive(Clone)]
pub struct Target {
    addresses: Vec<SocketAddr>,
    token: String,
    mount: String,
    is_holdfast: bool,
    clock: Arc<Recorder>,
}

/// What the clients do.
#[derive(Clone, Copy)]
pub struct Plan {
    /// Each has one request open at a time. Client `i` begins with node `i mod n`.
    pub clients: usize,
    /// Requests per second of all clients together, at most.
    pub rate: Option<u32>,
    pub end: End,
    pub access: Access,
    pub value_bytes: usize,
}

/// When the clients stop. They finish their open requests.
#[derive(Clone, Copy)]
pub enum End {
    After(Duration),
    Requests(u64),
}

#[derive(Clone, Copy, Debug)]
pub enum Access {
    /// Each client writes keys of its own, [`WRITES_PER_KEY`] times each.
    Grow,
    /// All clients write the same [`SHARED_KEYS`] keys.
    Write,
    /// All clients read those keys.
    Read,
}

/// What a load did.
#[derive(Default)]
pub struct Report {
    pub history: Vec<Op>,
    pub elapsed: Duration,
}

pub const SHARED_KEYS: usize = 1000;
/// Exercises both overwriting and many keys.
const WRITES_PER_KEY: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(10);
/// A server that refuses requests must not cause a busy loop.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(20);
/// Fills a value up to its size. The history holds values without it.
const PADDING: &str = "~";

impl Target {
    /// The `kv/` mount on these nodes of a testbed.
    pub fn of(bed: &Testbed, nodes: impl IntoIterator<Item = usize>) -> anyhow::Result<Self> {
        Ok(Self {
            addresses: nodes
                .into_iter()
                .map(|node| bed.nodes[node].address)
                .collect(),
            token: bed.credentials()?.root_token.clone(),
            mount: "kv".to_owned(),
            is_holdfast: bed.server.is_holdfast(),
            clock: Arc::clone(&bed.recorder),
        })
    }

    /// Runs the clients to the end of the plan.
    pub async fn load(&self, plan: Plan) -> Report {
        let (begun, requests) = (Instant::now(), Arc::new(AtomicU64::new(0)));
        let mut clients = JoinSet::new();
        for number in 0..plan.clients {
            let requests = Arc::clone(&requests);
            let is_over = move || match plan.end {
                End::After(duration) => duration <= begun.elapsed(),
                End::Requests(count) => count <= requests.fetch_add(1, Ordering::Relaxed),
            };
            clients.spawn(self.clone().run_client(number, plan, is_over));
        }
        let histories = clients.join_all().await;
        Report {
            elapsed: begun.elapsed(),
            history: histories.into_iter().flatten().collect(),
        }
    }

    async fn run_client(self, number: usize, plan: Plan, is_over: impl Fn() -> bool) -> Vec<Op> {
        let (mut node, mut client) = (number, self.client(number));
        let (mut history, mut next_start) = (Vec::new(), Instant::now());
        let (mut key_number, mut writes_to_key) = (0, 0);
        let prefix = format!("load-{}-c{number}", std::process::id());
        for sequence in (0..).take_while(|_| !is_over()) {
            if let Some(rate) = plan.rate {
                // A late request does not cause a burst.
                sleep_until(next_start.into()).await;
                let interval = Duration::from_secs(plan.clients as u64) / rate;
                next_start = (next_start + interval).max(Instant::now());
            }
            let key = match plan.access {
                Access::Grow => format!("{prefix}-k{key_number}"),
                _ => format!("bench-{}", (number * 7 + sequence) % SHARED_KEYS),
            };
            let write = match plan.access {
                Access::Read => None,
                _ => Some((format!("{prefix}-w{sequence}"), plan.value_bytes)),
            };
            let op = self.perform(&mut client, key, write).await;
            if !op.is_ok() {
                node += 1;
                client = self.client(node);
                sleep(PAUSE_AFTER_FAILURE).await;
            }
            writes_to_key += 1;
            // An unknown write may take effect late, which could excuse the loss of a later one.
            if writes_to_key == WRITES_PER_KEY || op.outcome == Outcome::Info {
                (key_number, writes_to_key) = (key_number + 1, 0);
            }
            history.push(op);
        }
        history
    }

    fn client(&self, node: usize) -> Client {
        let address = self.addresses[node % self.addresses.len()];
        Client::new(address, Some(&self.token), TIMEOUT)
    }

    /// Reads a key, or writes a value that is padded to the given size.
    async fn perform(
        &self,
        client: &mut Client,
        key: String,
        write: Option<(String, usize)>,
    ) -> Op {
        let (f, method, body) = match &write {
            Some((value, bytes)) => {
                let body = json!({"value": padded(value, *bytes)}).to_string();
                ("write", Method::PUT, Some(body.into()))
            }
            None => ("read", Method::GET, None),
        };
        let path = format!("/v1/{}/{key}", self.mount);
        let start = self.clock.now();
        let response = client.send(method, &path, body).await;
        let mut op = Op {
            end: self.clock.now(),
            start,
            node: client.address().to_string(),
            f: f.to_owned(),
            key,
            ..Op::default()
        };
        classify(&mut op, &response, self.is_holdfast);
        match (write, response) {
            (Some((value, _)), _) => op.value = value.into(),
            (None, Ok(reply)) if reply.is_absent() => (op.outcome, op.error) = (Outcome::Ok, None),
            (None, Ok(reply)) => {
                let (body, unpadded) = (reply.json(), |it: &str| {
                    it.trim_end_matches(PADDING).to_owned()
                });
                op.value = body["data"]["value"].as_str().map(unpadded).into();
            }
            (None, Err(_)) => {}
        }
        op
    }

    /// Reads each key through each node. A failed read is repeated for a minute.
    async fn read_back(&self, keys: &[&str]) -> anyhow::Result<Vec<Op>> {
        const READERS_PER_NODE: usize = 8;
        const LIMIT: Duration = Duration::from_secs(60);
        let reader = async |number: usize| {
            let (mut client, mut reads) = (self.client(number / READERS_PER_NODE), Vec::new());
            for &key in keys
                .iter()
                .skip(number % READERS_PER_NODE)
                .step_by(READERS_PER_NODE)
            {
                let deadline = Instant::now() + LIMIT;
                reads.push(loop {
                    let op = self.perform(&mut client, key.to_owned(), None).await;
                    let Some(error) = &op.error else { break op };
                    ensure!(
                        Instant::now() < deadline,
                        "read {key} for {LIMIT:?}: {error}"
                    );
                    sleep(PAUSE_AFTER_FAILURE).await;
                });
            }
            Ok(reads)
        };
        let readers = (0..self.addresses.len() * READERS_PER_NODE).map(reader);
        Ok(try_join_all(readers).await?.concat())
    }
}

impl Report {
    /// The requests that wrote or found a value.
    pub fn successes(&self) -> impl Iterator<Item = &Op> {
        self.history
            .iter()
            .filter(|op| op.is_ok() && !op.value.is_null())
    }

    /// Successes per second.
    pub fn rate(&self) -> f64 {
        self.successes().count() as f64 / self.elapsed.as_secs_f64().max(f64::MIN_POSITIVE)
    }

    /// The median and the 99th percentile of the successes' latency, in milliseconds.
    pub fn latency(&self) -> [f64; 2] {
        let latency = |op: &Op| Duration::from_micros(op.end - op.start);
        let latencies = Durations::new(self.successes().map(latency).collect());
        [0.5, 0.99].map(|fraction| latencies.quantile(fraction).as_secs_f64() * 1000.0)
    }

    fn print(&self) {
        let count = |outcome| {
            self.history
                .iter()
                .filter(|op| op.outcome == outcome)
                .count()
        };
        let [ok, refused, unknown] = [Outcome::Ok, Outcome::Fail, Outcome::Info].map(count);
        let ([p50, p99], rate, seconds) = (self.latency(), self.rate(), self.elapsed.as_secs_f64());
        println!(
            "writes: {ok} acknowledged, {refused} refused, {unknown} with unknown outcome; \
             {rate:.0}/s over {seconds:.1} s; p50 {p50:.1} ms, p99 {p99:.1} ms"
        );
        let mut reasons = BTreeMap::new();
        for reason in self.history.iter().filter_map(|op| op.error.as_ref()) {
            *reasons.entry(reason).or_insert(0) += 1;
        }
        for (reason, count) in reasons.iter().take(8) {
            println!("  {count} × {reason}");
        }
    }
}

/// A value of `bytes` bytes, unless `value` is longer.
fn padded(value: &str, bytes: usize) -> String {
    value.to_owned() + &PADDING.repeat(bytes.saturating_sub(value.len()))
}

/// Arguments of `jepsen load`.
#[derive(Args)]
pub struct LoadArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Use these nodes of a running cluster instead of starting one. Requires --token.
    #[arg(long, value_delimiter = ',', requires = "token")]
    addresses: Vec<SocketAddr>,
    /// Token for the running cluster.
    #[arg(long)]
    token: Option<String>,
    /// KV v1 mount in the running cluster; created if missing.
    #[arg(long, default_value = "jepsen")]
    mount: String,
    /// Concurrent clients.
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// How long to write, unless --count is given.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Number of writes.
    #[arg(long)]
    count: Option<u64>,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
}

/// Runs `jepsen load`.
pub async fn run(arguments: LoadArguments) -> anyhow::Result<Verdict> {
    let bed;
    let target = match &arguments.token {
        Some(token) => attach(&arguments, token).await?,
        None => {
            bed = arguments.cluster.form(3).await?;
            Target::of(&bed, bed.all())?
        }
    };
    let timed = End::After(Duration::from_secs(arguments.seconds));
    let plan = Plan {
        clients: arguments.clients,
        rate: None,
        end: arguments.count.map_or(timed, End::Requests),
        access: Access::Grow,
        value_bytes: arguments.value_bytes,
    };
    let report = target.load(plan).await;
    report.print();
    ensure!(
        0 < report.successes().count(),
        "no write was acknowledged: nothing to check"
    );

    let begun = Instant::now();
    let keys = Vec::from_iter(BTreeSet::from_iter(
        report.history.iter().map(|op| &*op.key),
    ));
    let reads = target.read_back(&keys).await?;
    let (nodes, seconds) = (target.addresses.len(), begun.elapsed().as_secs_f64());
    println!(
        "read back: {} keys through {nodes} nodes in {seconds:.1} s",
        keys.len()
    );
    judge(report.history.into_iter().chain(reads).collect())
}

/// Mounts KV v1 in a running cluster, unless the path is in use.
async fn attach(arguments: &LoadArguments, token: &str) -> anyhow::Result<Target> {
    arguments
        .addresses
        .first()
        .context("--token needs --addresses")?;
    let target = Target {
        addresses: arguments.addresses.clone(),
        token: token.to_owned(),
        mount: arguments.mount.clone(),
        is_holdfast: arguments.cluster.server == ServerKind::Holdfast,
        clock: Arc::new(Recorder::new(1)),
    };
    let path = format!("/v1/sys/mounts/{}", target.mount);
    let body = json!({"type": "kv", "options": {"version": "1"}}).to_string();
    let reply = target
        .client(0)
        .send(Method::POST, &path, Some(body.into()))
        .await?;
    ensure!(
        reply.is_success() || reply.says("already in use"),
        "{path}: {reply}"
    );
    Ok(target)
}

fn judge(history: Vec<Op>) -> anyhow::Result<Verdict> {
    let recording = Recording {
        history,
        ..Recording::default()
    };
    let Err(finding) = checker::check_registers(&recording) else {
        println!("the history is linearizable");
        return Ok(Verdict::Valid);
    };
    if finding.verdict != store::Verdict::Invalid {
        bail!("the history is undecided: {}", finding.summary);
    }
    println!("VIOLATION {}", finding.summary);
    print_witness(&finding.witness);
    Ok(Verdict::Invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_has_the_length_asked_for_and_keeps_the_id() {
        let value = padded("load-c1-w2", 64);
        assert_eq!(value.len(), 64);
        assert_eq!(value.trim_end_matches(PADDING), "load-c1-w2");
        assert_eq!(padded("abc", 1), "abc");
        assert_eq!(padded("abc", 1 << 20).len(), 1 << 20);
    }

    /// The verdict when "a", "b" and "c" are written in turn with these outcomes, and a
    /// read then returns `found`.
    fn verdict(outcomes: &[Outcome], found: Option<&str>) -> Verdict {
        let writes = outcomes.iter().zip(["a", "b", "c"]);
        let ops = writes.map(|(&outcome, value)| ("write", Some(value), outcome));
        let ops = ops.chain([("read", found, Outcome::Ok)]).zip(1..);
        let history = ops.map(|((f, value, outcome), step)| Op {
            f: f.to_owned(),
            value: value.into(),
            outcome,
            start: 2 * step,
            end: 2 * step + 1,
            ..Op::default()
        });
        judge(history.collect()).unwrap()
    }

    #[test]
    fn key_holds_its_last_acknowledged_or_an_unknown_write() {
        use Outcome::{Fail, Info, Ok};
        use Verdict::{Invalid, Valid};
        for (outcomes, found, expected) in [
            (&[Ok, Ok, Fail][..], Some("b"), Valid),
            (&[Ok, Ok], None, Invalid),
            (&[Ok, Ok], Some("a"), Invalid),
            (&[Ok, Info], Some("a"), Valid),
            (&[Ok, Info], Some("b"), Valid),
            (&[Ok, Info], None, Invalid),
            (&[Info], None, Valid),
            (&[Info], Some("a"), Valid),
            (&[Ok, Fail], Some("b"), Invalid),
            (&[Ok], Some("z"), Invalid),
            (&[], Some("z"), Invalid),
        ] {
            assert_eq!(verdict(outcomes, found), expected, "{outcomes:?} {found:?}");
        }
    }
}
