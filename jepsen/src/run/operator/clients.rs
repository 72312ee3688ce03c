//! Runs workloads of `jepsen run` against cluster A, while the operator takes steps.
//!
//! A history is checked, and another begins, whenever the cluster may lose data or has other nodes.

use std::sync::Arc;

use anyhow::bail;
use clap::Parser;
use jepsen::store::Verdict;

use super::model::State;
use super::runbook::{Operator, ROOT};
use super::violation::Invariant;
use crate::run::recorder::Recorder;
use crate::run::testbed::{Stuck, Testbed};
use crate::run::workload::Workloads;
use crate::run::{Options, Tasks, checker, join, observer};

/// Operations in each second of virtual time.
const RATE: &str = "60";

pub struct Clients {
    /// The nodes that were up at the start.
    nodes: Vec<usize>,
    bed: Arc<Testbed>,
    workloads: Workloads,
    tasks: Tasks,
    _observers: Tasks,
}

impl Clients {
    pub async fn start(operator: &Operator<'_>, workloads: &str) -> anyhow::Result<Self> {
        let nodes = Vec::from_iter(operator.cluster(0).nodes(State::Up));
        let (count, seed) = (nodes.len().to_string(), fastrand::u32(..).to_string());
        let arguments = [
            "run",
            "--workload",
            workloads,
            "--nodes",
            &count,
            "--seed",
            &seed,
        ];
        let arguments = [
            &arguments[..],
            &["--concurrency", "2", "--rate", RATE, "--time-limit", "0"],
        ];
        let options = Options::try_parse_from(arguments.concat())?;
        let recorder = Arc::new(Recorder::new(options.rate));
        let bed = attach(operator, &nodes, options, recorder)?;
        let workloads = Workloads::select(&bed.options, &bed.server)?;
        workloads.set_up(&bed).await.map_err(stuck)?;
        let (mut tasks, mut observers) = (Tasks::new(), Tasks::new());
        for node in bed.all() {
            observers.spawn(observer::follow_role(Arc::clone(&bed), node));
        }
        workloads.start(
            &bed,
            &mut fastrand::Rng::with_seed(bed.options.seed),
            &mut tasks,
        );
        Ok(Self {
            nodes,
            bed,
            workloads,
            tasks,
            _observers: observers,
        })
    }

    pub fn is_outdated(&self, operator: &Operator<'_>) -> bool {
        !operator
            .cluster(0)
            .nodes(State::Up)
            .eq(self.nodes.iter().copied())
    }

    /// Reads the final state through the nodes that are up, and checks the history.
    pub async fn finish(mut self, operator: &Operator<'_>) -> anyhow::Result<()> {
        let (cluster, recorder) = (operator.cluster(0), Arc::clone(&self.bed.recorder));
        self.workloads.stop();
        join(&mut self.tasks).await.map_err(stuck)?;
        if cluster.serves_clients() {
            let up = Vec::from_iter(cluster.nodes(State::Up));
            let nodes = self
                .nodes
                .iter()
                .map(|it| if up.contains(it) { *it } else { up[0] });
            let options = self.bed.options.clone();
            let bed = attach(
                operator,
                &Vec::from_iter(nodes),
                options,
                Arc::clone(&recorder),
            )?;
            let now = recorder.now();
            recorder.recording().manifest.healed = Some(now);
            self.workloads.finish(&bed).await.map_err(stuck)?;
        }
        let results = checker::check_clients(&recorder.so_far());
        // Release 0.3.0 resets every stream when any mount is disabled or moved.
        let is_excused = |summary: &str| cluster.is_mixed && summary.contains("explains a reset");
        let mut findings = (results.checkers.iter()).filter(|it| !is_excused(&it.1.summary));
        if let Some((name, finding)) = findings.find(|it| it.1.verdict == Verdict::Invalid) {
            let lines = finding
                .witness
                .iter()
                .map(|op| format!("\n    {}", crate::run::describe(op)));
            let detail = format!("{name}: {}{}", finding.summary, String::from_iter(lines));
            bail!(Invariant::Clients.broken("the clients' history is invalid", detail));
        }
        Ok(())
    }
}

fn attach(
    operator: &Operator<'_>,
    nodes: &[usize],
    options: Options,
    recorder: Arc<Recorder>,
) -> anyhow::Result<Arc<Testbed>> {
    let hosts = nodes.iter().map(|&node| &operator.site.hosts[0][node]);
    let nodes = Vec::from_iter(hosts.map(|host| (host.name.clone(), host.address())));
    Testbed::attach(&nodes, ROOT, options, recorder)
}

fn stuck(error: anyhow::Error) -> anyhow::Error {
    match error.is::<Stuck>() {
        true => Invariant::Clients
            .broken("a cluster does not serve its clients", format!("{error:#}"))
            .into(),
        false => error,
    }
}
