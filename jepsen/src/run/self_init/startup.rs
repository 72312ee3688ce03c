//! One start-up: faults while the cluster forms, and then a lost volume.
//!
//! The stanzas lead to three or five nodes. `n0` has the same configuration and the first name, but
//! no stanza leads to it, as with a node that an operator adds.

use std::fs;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use fastrand::Rng;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::sleep;

use super::client::{STANZAS, Sightings, Violation, probe};
use crate::directory::Directory;
use crate::process::{Placement, Process, free_address};
use crate::run::testbed::{LIVENESS_LIMIT, Link, Network};

const FOUNDER: usize = 1;
const ADMISSION: &str = "peer is joining";
/// What the founder logs as the cluster forms, and the milliseconds that the next part may take.
const STAGES: [(&str, u64); 4] = [
    ("running the requests", 600),
    ("has created the cluster", 1500),
    (ADMISSION, 600),
    ("is now a voter", 50),
];
const STAGE_TIMEOUT: Duration = Duration::from_secs(8);

pub struct Startup {
    nodes: Vec<Process>,
    /// The proxies of the API ports, and those of the cluster ports.
    networks: Rc<[Network; 2]>,
    rng: Rng,
    sightings: Sightings,
    begun: Instant,
    pub events: Vec<(Duration, &'static str, String)>,
    _directory: Directory,
}

impl Startup {
    pub fn new(program: &Path, seed: u64, keep: bool) -> Result<Self> {
        let (mut rng, directory) = (Rng::with_seed(seed), Directory::create(keep)?);
        let expected = if rng.u8(..5) == 0 { 5 } else { 3 };
        let networks = Rc::<[Network; 2]>::default();
        let (mut nodes, mut addresses) = (Vec::new(), Vec::new());
        for index in 0..=expected {
            let name = format!("n{index}");
            let node = Process::prepare(&name, program, directory.path(), Placement::default())?;
            addresses.push(networks[0].expose(index, node.address())?);
            nodes.push(node);
        }
        let stanza = |it| format!("retry_join {{ leader_api_addr = \"http://{it}\" }}\n");
        let stanzas = String::from_iter(addresses[1..].iter().map(stanza));
        for (index, node) in nodes.iter().enumerate() {
            let (path, api, cluster) = (node.data_directory(), node.address(), free_address()?);
            node.set_configuration(&format!(
                "storage \"raft\" {{ path = {path:?}, node_id = \"n{index}\"
                 bootstrap_expect = {expected}\n{stanzas}}}
                 listener \"tcp\" {{ address = \"{api}\", cluster_address = \"{cluster}\"
                 tls_disable = true }}
                 api_addr = \"http://{}\"\ncluster_addr = \"https://{}\"
                 disable_mlock = true\n{STANZAS}",
                addresses[index],
                networks[1].expose(index, cluster)?
            ))?;
        }
        Ok(Self {
            nodes,
            networks,
            rng,
            sightings: Sightings::default(),
            begun: Instant::now(),
            events: Vec::new(),
            _directory: directory,
        })
    }

    pub async fn run(&mut self) -> Result<()> {
        let mut early = Vec::from_iter(self.rng.usize(..2)..self.nodes.len());
        self.rng.shuffle(&mut early);
        for &node in &early {
            self.start(node)?;
            self.pause(300).await?;
        }
        // The first fault may begin before the nodes have seen each other.
        for stage in [None].into_iter().chain(STAGES.map(Some)) {
            if self.rng.bool() && stage != STAGES.last().copied() {
                continue;
            }
            if let Some((line, milliseconds)) = stage {
                let is_due = |it: &Self| it.nodes[FOUNDER].log().contains(line);
                self.observe(STAGE_TIMEOUT, is_due).await?;
                self.pause(milliseconds).await?;
            }
            self.fault().await?;
            early.iter().try_for_each(|node| self.start(*node))?;
        }
        self.converge().await?;
        self.lose_volume().await?;
        (0..self.nodes.len()).try_for_each(|node| self.start(node))?;
        self.converge().await
    }

    async fn fault(&mut self) -> Result<()> {
        let (count, networks) = (self.nodes.len(), Rc::clone(&self.networks));
        let (some, mut links) = (self.rng.u32(1..(1 << count) - 1), Vec::new());
        let is_chosen = |node: usize| some >> node & 1 == 1;
        match self.rng.u8(..6) {
            0 => self.kill(FOUNDER),
            1 => (0..count)
                .filter(|it| is_chosen(*it))
                .for_each(|it| self.kill(it)),
            2 => (0..count).for_each(|it| self.kill(it)),
            3 => {
                self.kill(FOUNDER);
                // After an admission, losing the only voter would need an operator.
                if !self.nodes[FOUNDER].log().contains(ADMISSION) {
                    self.wipe(FOUNDER)?;
                    self.sightings.clusters.retain(|_, node| node != "n1");
                }
            }
            4 => links = self.links(|from, to| is_chosen(from) && !is_chosen(to)),
            _ => links = self.links(|from, to| is_chosen(from) != is_chosen(to)),
        }
        let _cuts = networks.each_ref().map(|it| it.cut(links.clone()));
        self.pause(if links.is_empty() { 1000 } else { 4000 }).await
    }

    /// An empty node and `n0` see each other, but none of the others.
    async fn lose_volume(&mut self) -> Result<()> {
        let (count, networks) = (self.nodes.len(), Rc::clone(&self.networks));
        let victim = self.rng.usize(..count).max(FOUNDER);
        let is_apart = |node: usize| node == 0 || node == victim;
        let mut links = Vec::new();
        match self.rng.bool() {
            true => links = self.links(|from, to| is_apart(from) != is_apart(to)),
            false => (0..count).for_each(|node| self.kill(node)),
        }
        let _cuts = networks.each_ref().map(|it| it.cut(links.clone()));
        self.wipe(victim)?;
        self.start(victim).and(self.start(0))?;
        // Longer than a node waits for a silent one.
        self.observe(Duration::from_secs(4), |_| false).await
    }

    /// Waits until every running node serves the secret.
    async fn converge(&mut self) -> Result<()> {
        let deadline = Instant::now() + LIVENESS_LIMIT;
        loop {
            let running = Vec::from_iter(self.nodes.iter().filter(|it| it.pid().is_some()));
            let probes = join_all(running.iter().map(|it| probe(it.address()))).await;
            let mut late = Vec::new();
            for (node, probe) in running.iter().zip(probes) {
                let serves = self.sightings.check(node.name(), probe)?;
                late.extend((!serves).then(|| node.name()));
            }
            if late.is_empty() {
                return Ok(());
            }
            let violation = Violation(format!("{late:?} did not serve after the faults"));
            ensure!(Instant::now() < deadline, violation);
            sleep(Duration::from_millis(250)).await;
        }
    }

    async fn pause(&mut self, milliseconds_max: u64) -> Result<()> {
        let length = Duration::from_millis(self.rng.u64(..milliseconds_max));
        self.observe(length, |_| false).await
    }

    /// Probes all nodes for `length`, or until `is_due`.
    async fn observe(&mut self, length: Duration, is_due: impl Fn(&Self) -> bool) -> Result<()> {
        let (end, addresses) = (
            Instant::now() + length,
            Vec::from_iter(self.nodes.iter().map(Process::address)),
        );
        let next = async |node: usize, milliseconds| {
            sleep(Duration::from_millis(milliseconds)).await;
            (node, probe(addresses[node]).await)
        };
        let mut probes = FuturesUnordered::from_iter((0..addresses.len()).map(|it| next(it, 0)));
        while Instant::now() < end && !is_due(self) {
            let seen = tokio::time::timeout(Duration::from_millis(10), probes.next()).await;
            if let Ok(Some((node, probe))) = seen {
                self.sightings.check(self.nodes[node].name(), probe)?;
                probes.push(next(node, 150));
            }
        }
        for node in &mut self.nodes {
            if let Some(status) = node.collect_exit() {
                bail!(Violation(format!("{} ended: {status}", node.name())));
            }
        }
        Ok(())
    }

    fn start(&mut self, node: usize) -> Result<()> {
        if self.nodes[node].pid().is_none() {
            self.nodes[node].start()?;
            (self.networks.iter()).for_each(|it| it.register(node, self.nodes[node].pid()));
            self.record("start", format!("n{node}"));
        }
        Ok(())
    }

    fn kill(&mut self, node: usize) {
        if self.nodes[node].pid().is_some() {
            self.nodes[node].kill();
            self.record("kill", format!("n{node}"));
        }
    }

    fn wipe(&mut self, node: usize) -> Result<()> {
        self.kill(node);
        self.record("wipe", format!("n{node}"));
        let path = self.nodes[node].data_directory();
        Ok(fs::remove_dir_all(&path).and_then(|()| fs::create_dir(&path))?)
    }

    fn links(&mut self, is_cut: impl Fn(usize, usize) -> bool) -> Vec<Link> {
        let count = self.nodes.len();
        let all = (0..count * count).map(|it| (it / count, it % count));
        let links = Vec::from_iter(all.filter(|(from, to)| is_cut(*from, *to)));
        self.record("partition", format!("{links:?}"));
        links
    }

    fn record(&mut self, kind: &'static str, subject: String) {
        self.events.push((self.begun.elapsed(), kind, subject));
    }

    pub fn save(&self, folder: &Path) -> Result<()> {
        fs::create_dir_all(folder)?;
        let save = |it: &Process| fs::write(folder.join(format!("{}.log", it.name())), it.log());
        Ok(self.nodes.iter().try_for_each(save)?)
    }
}
