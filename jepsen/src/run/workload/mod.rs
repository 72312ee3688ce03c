//! Workloads generate client operations. To add one, implement [`Workload`] in a new file
//! and list it in [`catalogue`].

mod accounts;
mod cas;
mod episodes;
mod identity;
mod kv2;
mod limited_writes;
mod membership;
mod pki;
mod point_in_time;
mod register;
mod removals;
mod revocations;
mod set;
mod snapshot;
mod ssh;
mod token_trees;
mod tokens;
mod transit;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use fastrand::Rng;
use futures_util::future::try_join_all;

use super::request::Invocation;
use super::testbed::{Equipment, Server, Testbed, eventually};
use super::{Options, Tasks};
use episodes::Episodes;
use revocations::Revocations;

/// Keeps clients from spinning on a node that refuses connections.
const BACKOFF: Duration = Duration::from_millis(100);
const SOLO_CLIENTS: usize = 4;
/// Solo steps take seconds, which a shorter run cannot spare.
const SOLO_TIME_LIMIT_MIN: u32 = 60;

/// A kind of client traffic. All clients of a workload share one instance.
#[async_trait]
trait Workload: Send + Sync {
    /// Asks for what it needs in the testbed.
    fn equip(&self, _equipment: &mut Equipment) {}

    /// Creates mounts and policies, before any fault.
    async fn set_up(&self, _bed: &Testbed) -> anyhow::Result<()> {
        Ok(())
    }

    /// Creates its first objects through one client, after `set_up` and before any fault.
    async fn warm_up(&self, _client: &mut Client) {}

    /// How many steps a few clients take before the other workloads start. Any write to a
    /// policy or an identity empties some caches, which would hide that they go stale.
    fn solo_steps(&self) -> usize {
        0
    }

    /// Issues a few operations. A failed operation is history, not an error.
    async fn step(&self, client: &mut Client) -> anyhow::Result<()>;

    /// How many objects to read through every node after healing.
    fn objects(&self) -> u64 {
        0
    }

    /// Reads one of them; `None` if the read failed.
    async fn final_read(&self, _client: &Client, _object: u64) -> Option<()> {
        Some(())
    }
}

type Named = (&'static str, Arc<dyn Workload>);

fn catalogue(options: &Options) -> Vec<Named> {
    // A restore rolls back the data of every other workload.
    let allows_restores = |name: &String| matches!(&**name, "snapshot" | "membership" | "watch");
    let named = &options.workload;
    let restores = named.iter().any(|it| it == "snapshot") && named.iter().all(allows_restores);
    // Checking a key takes time exponential in the number of its concurrent clients.
    let keys = (options.nodes * options.concurrency / 4).max(4) as u64;
    vec![
        ("register", Arc::new(register::Register::new(keys))),
        ("set", Arc::new(set::Set::default())),
        ("cas", Arc::new(cas::Cas::new(cas::Api::Policy, keys))),
        ("cas-kv2", Arc::new(cas::Cas::new(cas::Api::Kv2, keys))),
        ("kv2", Episodes::<kv2::Secret>::shared()),
        ("tokens", Arc::new(tokens::Tokens::new(tokens::TOKENS))),
        ("token-trees", Episodes::<token_trees::Tree>::shared()),
        (
            "limited-writes",
            Episodes::<limited_writes::Writer>::shared(),
        ),
        (
            "secret-ids",
            Arc::new(tokens::Tokens::new(tokens::SECRET_IDS)),
        ),
        ("identity", Episodes::<identity::Team>::shared()),
        ("transit", Arc::new(transit::Transit::default())),
        ("crl", Revocations::<pki::Crl>::shared()),
        ("krl", Revocations::<ssh::Krl>::shared()),
        ("lease-quota", Arc::new(pki::LeaseQuota)),
        ("watch", Arc::new(watch::Watch::new(options, restores))),
        ("snapshot", Arc::new(snapshot::Snapshot::new(restores))),
        (
            "point-in-time",
            Arc::new(point_in_time::PointInTime::default()),
        ),
        ("accounts", Arc::new(accounts::Accounts::default())),
        ("membership", Arc::new(membership::Membership)),
        ("removals", Arc::new(removals::Removals::default())),
    ]
}

/// Why a workload cannot run in this configuration.
fn obstacle(name: &str, options: &Options, server: &Server) -> Option<&'static str> {
    let moves_clocks = |it: &String| {
        ["clock", "all", "rootless"]
            .iter()
            .any(|name| it.starts_with(name))
    };
    let is_old = server.version.contains(" v0.1.") || server.version.contains(" v0.2.");
    match name {
        "accounts" if !options.workload.iter().any(|it| it == name) => {
            Some("it needs PostgreSQL, so it runs only when named")
        }
        "point-in-time" if options.workload != [name] => Some("it restores, so it must run alone"),
        "point-in-time"
            if options.nemesis.is_empty() || options.nemesis.iter().any(moves_clocks) =>
        {
            Some("it needs true clocks, so name the other nemeses")
        }
        "snapshot" | "point-in-time" if options.is_ha_only() => {
            Some("HA-only mode has no snapshots")
        }
        "watch" if options.is_ha_only() => Some("HA-only mode serves no events"),
        "watch" if options.old_server.is_some() || is_old => Some("an old server has no events"),
        "membership" | "removals" | "krl" | "lease-quota" | "watch" if !server.is_holdfast() => {
            Some("it needs a Holdfast server")
        }
        // Removing one of an even number of voters never costs a quorum that exists.
        "removals" if options.voters() < 3 || options.voters().is_multiple_of(2) => {
            Some("it needs an odd number of voters, at least three")
        }
        "kv2" | "token-trees" | "limited-writes" | "identity" | "removals" | "lease-quota"
            if options.old_server.is_some() =>
        {
            Some("the old server may lack what it checks")
        }
        "cas-kv2" | "secret-ids" | "transit" | "crl" | "krl" if options.old_server.is_some() => {
            Some("the old server lacks the backend")
        }
        _ => None,
    }
}

/// The workloads of a run.
pub struct Workloads {
    selected: Vec<Named>,
    is_stopped: Arc<AtomicBool>,
}

impl Workloads {
    /// Resolves `--workload`.
    pub fn select(options: &Options, server: &Server) -> anyhow::Result<Self> {
        let mut selected = catalogue(options);
        let known: Vec<_> = selected.iter().map(|(name, _)| *name).collect();
        for name in &options.workload {
            let expected = known.join(", ");
            ensure!(
                known.contains(&&**name),
                "unknown workload {name:?}: expected {expected}"
            );
            if let Some(obstacle) = obstacle(name, options, server) {
                anyhow::bail!("cannot run workload {name}: {obstacle}");
            }
        }
        selected.retain(|(name, _)| match options.workload.is_empty() {
            true => obstacle(name, options, server).is_none(),
            false => options.workload.iter().any(|wanted| wanted == name),
        });
        Ok(Self {
            selected,
            is_stopped: Arc::default(),
        })
    }

    pub fn names(&self) -> Vec<String> {
        self.selected
            .iter()
            .map(|(name, _)| (*name).to_owned())
            .collect()
    }

    pub fn equip(&self, equipment: &mut Equipment) {
        self.selected
            .iter()
            .for_each(|(_, workload)| workload.equip(equipment));
    }

    pub async fn set_up(&self, bed: &Arc<Testbed>) -> anyhow::Result<()> {
        for (name, workload) in &self.selected {
            workload
                .set_up(bed)
                .await
                .with_context(|| format!("set up workload {name}"))?;
            let mut rng = Rng::with_seed(bed.options.seed);
            let mut writer = |home| Client {
                is_solo: true,
                ..Client::new(bed, name, home, READER_SLOT + 1, rng.fork())
            };
            workload.warm_up(&mut writer(0)).await;
            let solo = async |mut client| {
                let is_short = bed.options.time_limit < SOLO_TIME_LIMIT_MIN;
                for _ in (0..workload.solo_steps()).filter(|_| !is_short) {
                    workload.step(&mut client).await?;
                }
                anyhow::Ok(())
            };
            try_join_all(bed.all().take(SOLO_CLIENTS).map(writer).map(solo)).await?;
        }
        Ok(())
    }

    /// Spawns the clients.
    pub fn start(&self, bed: &Arc<Testbed>, rng: &mut Rng, tasks: &mut Tasks) {
        for (name, workload) in &self.selected {
            for home in bed.all() {
                for slot in 0..bed.options.concurrency {
                    let client = Client::new(bed, name, home, slot, rng.fork());
                    tasks.spawn(client.run(Arc::clone(workload), Arc::clone(&self.is_stopped)));
                }
            }
        }
    }

    /// Tells the clients to stop after their current step.
    pub fn stop(&self) {
        self.is_stopped.store(true, SeqCst);
    }

    /// Reads the final state through every node.
    pub async fn finish(&self, bed: &Arc<Testbed>) -> anyhow::Result<()> {
        let read_all = async |(name, workload): &Named, home| {
            let client = Client::new(bed, name, home, READER_SLOT, Rng::with_seed(0));
            let what = format!("a final {name} read through {}", bed.nodes[home].name);
            for object in 0..workload.objects() {
                let read = || async {
                    workload
                        .final_read(&client, object)
                        .await
                        .context("it failed")
                };
                eventually(&what, read).await?;
            }
            anyhow::Ok(())
        };
        let pairs = self
            .selected
            .iter()
            .flat_map(|it| bed.all().map(move |home| (it, home)));
        try_join_all(pairs.map(|(named, home)| read_all(named, home)))
            .await
            .map(drop)
    }
}

/// Each node's client in this slot only reads. Writers block on a deposed leader just when
/// its stale reads would show.
const READER_SLOT: usize = 0;

/// One client. It stays with its home node through every fault, so that each node always
/// has traffic.
struct Client {
    bed: Arc<Testbed>,
    workload: &'static str,
    home: usize,
    slot: usize,
    /// Whether this step waits for the server's own verdict on its requests.
    is_patient: bool,
    /// Whether it runs before the other workloads and the faults, which wait for it.
    is_solo: bool,
    rng: Rng,
}

impl Client {
    fn new(bed: &Arc<Testbed>, workload: &'static str, home: usize, slot: usize, rng: Rng) -> Self {
        Self {
            bed: Arc::clone(bed),
            workload,
            home,
            slot,
            is_patient: true,
            is_solo: false,
            rng,
        }
    }

    async fn run(
        mut self,
        workload: Arc<dyn Workload>,
        is_stopped: Arc<AtomicBool>,
    ) -> anyhow::Result<()> {
        while !is_stopped.load(SeqCst) {
            self.is_patient = match self.is_reader() {
                // Shows what a node that is cut off does when its own timeout expires.
                true => !self.bed.nodes[self.home].is_responsive() && self.rng.bool(),
                // Abandoned writes test cancellation, but too many overload a slow server.
                false => self.rng.u8(..3) != 0,
            };
            workload.step(&mut self).await?;
            let home = &self.bed.nodes[self.home];
            if !home.is_responsive() || !home.is_serving() {
                // Readers return sooner, to catch a node that serves before it has caught up.
                let factor = if self.is_reader() {
                    1
                } else {
                    self.rng.u32(1..8)
                };
                tokio::time::sleep(factor * BACKOFF).await;
            }
            self.bed.recorder.pace().await;
        }
        Ok(())
    }

    fn is_reader(&self) -> bool {
        self.slot == READER_SLOT
    }

    /// Sleeps until the next multiple of `period`, so that the clients' next requests race.
    async fn await_beat(&self, period: Duration) {
        let period = period.as_micros() as u64;
        let left = period - self.bed.recorder.now() % period;
        tokio::time::sleep(Duration::from_micros(left)).await;
    }

    /// A random node that is serving requests, rightly or not.
    fn any_node(&mut self) -> usize {
        let responsive = self
            .bed
            .all()
            .filter(|&node| self.bed.nodes[node].is_responsive());
        self.rng
            .choice(Vec::from_iter(responsive))
            .unwrap_or(self.home)
    }

    /// Opens an operation through a node.
    fn begin(&self, node: usize, f: &str, key: &str) -> Invocation<'_> {
        Invocation::begin(&self.bed, node, self.workload, f, key).patient(self.is_patient)
    }

    /// The key of an object of this workload.
    fn key(&self, object: u64) -> String {
        format!("{}{}-{object}", self.workload, self.bed.key_suffix)
    }
}

/// Hands out unique numbers, starting at 1.
#[derive(Default)]
struct Counter(AtomicU64);

impl Counter {
    fn next(&self) -> u64 {
        self.0.fetch_add(1, SeqCst) + 1
    }

    fn last(&self) -> u64 {
        self.0.load(SeqCst)
    }
}
