//! One walk: takes steps amid writes, checks after each, and heals the clusters at the end.

mod interrupted;

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use serde_json::json;

use super::checks::{self, Backups, Cursors};
use super::clients::Clients;
use super::fault::Kind;
use super::machine::Machine;
use super::model::{Model, State};
use super::runbook::{Operator, ROOT};
use super::step::{Action, CLUSTERS, NODES, Step};
use super::violation::{Invariant, Refused};
use crate::run::request::Request;
use crate::scheduler;

const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// A leader starts the lineage of a restored state that has none within this time.
const LINEAGE_START: Duration = Duration::from_secs(1);
/// The active node stores the drill mode of its stanza within this time. No request shows whether
/// it has done so, because the stanza alone gives the same responses.
const DRILL_STORED_WITHIN: Duration = Duration::from_secs(2);

/// Steps that may discard a write that their cluster acknowledges meanwhile.
const DISCARDING: [Step; 8] = [
    Step::Import,
    Step::Restore,
    Step::ForceRestore,
    Step::RestoreDatabase,
    Step::MigrateStorage,
    Step::Recover,
    Step::Lose,
    Step::DrAdd,
];

pub struct Walk<'a> {
    operator: Operator<'a>,
    /// The actions so far, including refused ones and a last one that failed.
    pub actions: Vec<Action>,
    pub is_healing: bool,
    write_count: Cell<u64>,
    backups: Backups,
    cursors: Cursors,
    /// Whether a client writes through every node during each step.
    pub has_writer: bool,
    /// The workloads of `jepsen run` that use cluster A, separated by commas.
    pub workloads: String,
    clients: Option<Clients>,
    /// The cluster and number of each write that was acknowledged during a step with faults.
    doubtful_writes: Vec<(usize, u64)>,
    /// How many faults have met their effect.
    pub fault_count: usize,
    /// The effects of the last step with faults.
    pub effect_count: u64,
}

impl<'a> Walk<'a> {
    pub fn new(machine: &'a Machine) -> anyhow::Result<Self> {
        Ok(Self {
            operator: Operator::new(machine)?,
            actions: Vec::new(),
            is_healing: false,
            write_count: Cell::new(0),
            backups: Backups::default(),
            cursors: Cursors::default(),
            has_writer: true,
            workloads: String::new(),
            clients: None,
            doubtful_writes: Vec::new(),
            fault_count: 0,
            effect_count: 0,
        })
    }

    pub fn model(&self) -> &Model {
        &self.operator.model
    }

    /// Takes those of the actions that the model allows.
    pub async fn replay(&mut self, actions: &[Action]) -> anyhow::Result<()> {
        for action in actions {
            match self.model().allows(action) {
                Ok(()) => drop(self.take(action).await?),
                Err(unmet) => {
                    (self.operator).note(format!("\n# skipped {action}: needs {}", unmet.need))
                }
            }
        }
        Ok(())
    }

    /// Takes one step and checks the invariants. Returns the server's reason if it refused.
    pub async fn take(&mut self, action: &Action) -> anyhow::Result<Option<Refused>> {
        self.direct_clients(!ends_history(action)).await?;
        self.actions.push(action.clone());
        self.operator.model.now += 1;
        self.operator.prefers_standby = action.uses_standby;
        (self.operator).note(format!("\n# {}. {action}", self.model().now));
        let refusal = match action.faults.is_empty() {
            true => self.take_undisturbed(action).await?,
            false => self.take_under_faults(action).await?,
        };
        if matches!(action.step, Step::ForceRestore | Step::Import) && scheduler::is_active() {
            // Only then can a member recognize its cluster after it has missed a rekey.
            tokio::time::sleep(LINEAGE_START).await;
        }
        checks::check_outside(&mut self.operator, &mut self.backups).await?;
        if action.step == Step::CopyVolumes && action.has("drill") {
            // The model expects the mode to outlast the stanza's setting from the next step on.
            tokio::time::sleep(DRILL_STORED_WITHIN).await;
        }
        for at in (0..CLUSTERS.len()).filter(|&at| self.operator.checks_mounts_and_events(at)) {
            self.cursors.check(&self.operator, at).await?;
        }
        Ok(refusal)
    }

    /// Checks the clients' history if it must end, and starts them if they are `wanted` and can work.
    async fn direct_clients(&mut self, wanted: bool) -> anyhow::Result<()> {
        let operator = &self.operator;
        let wanted = wanted && !self.is_healing && !self.workloads.is_empty();
        if let Some(clients) = self
            .clients
            .take_if(|it| !wanted || it.is_outdated(operator))
        {
            operator.note("# checking the clients' history");
            clients.finish(operator).await?;
        }
        if wanted && self.clients.is_none() && operator.checks_mounts_and_events(0) {
            self.clients = Some(Clients::start(operator, &self.workloads).await?);
        }
        Ok(())
    }

    async fn take_undisturbed(&mut self, action: &Action) -> anyhow::Result<Option<Refused>> {
        let (outcome, mut writes) = self
            .amid_writes(held(action), self.operator.begin(action))
            .await;
        if DISCARDING.contains(&action.step) {
            writes.retain(|(at, _)| *at != action.cluster);
        }
        let refusal = match outcome {
            Ok(response) => {
                self.operator.model.apply(action, &response)?;
                self.backups.excuse(&self.operator.model, action);
                self.acknowledge(writes);
                // A new secondary can receive its primary's shares before the step kills it.
                self.operator.model.expect_replication(action.cluster);
                let (outcome, writes) = self
                    .amid_writes(None, self.operator.finish(action, &response))
                    .await;
                outcome.or_else(|error| fail_procedure(error.downcast()?))?;
                self.acknowledge(writes);
                None
            }
            Err(error) => {
                let refusal = error.downcast::<Refused>()?;
                self.operator.note(format!("# refused: {refusal}"));
                self.acknowledge(writes);
                self.operator.open(action.cluster).await?;
                Some(refusal)
            }
        };
        if action.step == Step::MigrateStorage {
            // A migration may keep or drop the DR role, as long as the cluster stays usable.
            let role = checks::reported_role(&self.operator, action.cluster).await?;
            self.operator.model.clusters[action.cluster].stored.dr.role = role;
        }
        self.check().await.map(|()| refusal)
    }

    async fn check(&mut self) -> anyhow::Result<()> {
        let write = self.write_count.get();
        self.write_count.set(write + CLUSTERS.len() as u64);
        checks::check(&mut self.operator, write).await
    }

    /// Follows the runbooks until every cluster serves clients, and restarts all nodes.
    pub async fn heal(&mut self) -> anyhow::Result<()> {
        self.is_healing = true;
        self.direct_clients(false).await?;
        for at in 0..CLUSTERS.len() {
            let start = |node| Action {
                words: vec![node],
                ..Action::new(Step::Start, at)
            };
            let repairs = [Step::KeyServiceUp, Step::FreeDisk].map(|step| Action::new(step, at));
            // A node that must rejoin has to wait for the others to start.
            for action in repairs
                .into_iter()
                .chain(NODES.repeat(2).into_iter().map(start))
            {
                if self.model().allows(&action).is_ok() {
                    self.take(&action).await?.map_or(Ok(()), fail_procedure)?;
                }
            }
        }
        for (at, name) in CLUSTERS.iter().enumerate() {
            let Some(survivor) = self.operator.cluster(at).nodes(State::Up).next() else {
                continue;
            };
            if !self.operator.cluster(at).has_quorum() {
                let recover = format!("recover {name} {}", NODES[survivor]);
                self.take(&recover.parse()?)
                    .await?
                    .map_or(Ok(()), fail_procedure)?;
            }
            let cluster = self.operator.cluster(at);
            // A secondary without a complete copy cannot be promoted, but can be disabled.
            if cluster.is_secondary()
                && self
                    .take(&Action::new(Step::DrForcePromote, at))
                    .await?
                    .is_some()
            {
                let refusal = self.take(&Action::new(Step::DrDisable, at)).await?;
                refusal.map_or(Ok(()), fail_procedure)?;
            }
            while self.operator.cluster(at).is_drill() {
                let refusal = self.take(&Action::new(Step::EndDrill, at)).await?;
                refusal.map_or(Ok(()), fail_procedure)?;
            }
            self.take(&Action::new(Step::Kill, at)).await?;
        }
        for at in (0..CLUSTERS.len()).filter(|_| scheduler::is_active()) {
            self.follow_warnings(at).await?;
            checks::check_no_warning(&self.operator, at).await?;
        }
        checks::check_logs(&self.operator)
    }

    /// Does what the warnings advise that outlast a failover or a recovery.
    async fn follow_warnings(&mut self, at: usize) -> anyhow::Result<()> {
        for other in CLUSTERS {
            let revocation: Action = format!("dr-revoke {} {other}", CLUSTERS[at]).parse()?;
            if self.model().allows(&revocation).is_ok() {
                self.take(&revocation)
                    .await?
                    .map_or(Ok(()), fail_procedure)?;
            }
        }
        if self.operator.cluster(at).serves_clients() {
            let health = self.operator.ask(at, Request::get("sys/health")).await?;
            if health.says("snapshot-auto/adopt") {
                self.operator
                    .begin(&format!("adopt {} force", CLUSTERS[at]).parse()?)
                    .await?;
            }
            if health.says("delete any name there") {
                let request = Request::delete("sys/storage/raft/snapshot-auto/config/none");
                let host = self.operator.active(at).await?;
                self.operator
                    .command(host, request.with_token(ROOT))
                    .await?;
            }
            if health.says("write enabled=true or false") {
                let request =
                    Request::put("sys/config/emergency-unseal", json!({"enabled": false}));
                let host = self.operator.active(at).await?;
                self.operator
                    .command(host, request.with_token(ROOT))
                    .await?;
            }
        }
        Ok(())
    }

    /// A line for each server, with its process id.
    pub fn processes(&self) -> String {
        let hosts = self.operator.site.hosts.iter().flatten();
        hosts
            .filter_map(|host| Some(format!("{}: gdb -p {}\n", host.name, host.pid()?)))
            .collect()
    }

    /// The commands so far.
    pub fn transcript(&self) -> String {
        self.operator.transcript.borrow().join("\n") + "\n"
    }

    pub fn save_logs(&self, directory: &Path) -> anyhow::Result<()> {
        for host in self.operator.site.hosts.iter().flatten() {
            let log = host.log();
            if !log.is_empty() {
                std::fs::write(directory.join(format!("{}.log", host.name)), log)?;
            }
        }
        Ok(())
    }

    /// Runs `work` while a client writes through every node that serves and is not `held`. Also returns the
    /// cluster and number of each acknowledged write.
    async fn amid_writes<T>(
        &self,
        held: Option<usize>,
        work: impl Future<Output = T>,
    ) -> (T, Vec<(usize, u64)>) {
        let (operator, mut acknowledged) = (&self.operator, Vec::new());
        let serving = (0..CLUSTERS.len()).filter(|&at| {
            self.has_writer && Some(at) != held && operator.cluster(at).serves_clients()
        });
        let hosts = |at| operator.hosts(at, State::Up).map(move |host| (at, host));
        let targets = Vec::from_iter(serving.flat_map(hosts));
        let client = async {
            for &(at, host) in targets.iter().cycle() {
                let number = self.write_count.replace(self.write_count.get() + 1);
                if checks::write(operator, host, number).await.is_ok() {
                    acknowledged.push((at, number));
                }
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            std::future::pending().await
        };
        let outcome = tokio::select! {
            outcome = work => outcome,
            outcome = client => outcome,
        };
        (outcome, acknowledged)
    }

    fn acknowledge(&mut self, writes: Vec<(usize, u64)>) {
        for (at, number) in writes {
            let data = &mut self.operator.model.clusters[at].stored.data;
            data.writes.insert(number);
        }
    }
}

/// An operator holds the clients of a cluster that is being imported.
fn held(action: &Action) -> Option<usize> {
    (action.step == Step::Import).then(|| action.other())
}

/// Whether the workloads' models do not describe what cluster A does during the action.
fn ends_history(action: &Action) -> bool {
    let moves_clocks = |it: &super::fault::Fault| it.kind() == Some(Kind::JumpClock);
    let others = [Step::FillDisk, Step::JumpClock, Step::DrDemote];
    let concerns_a = action.cluster == 0 || held(action) == Some(0);
    concerns_a && (DISCARDING.contains(&action.step) || others.contains(&action.step))
        || action.step == Step::Pass && action.words[0].ends_with('d')
        || action
            .faults
            .iter()
            .any(|it| moves_clocks(it) || it.companion().is_some_and(ends_history))
}

/// The server refused a command that the operator cannot do without.
fn fail_procedure(refusal: Refused) -> anyhow::Result<()> {
    bail!(Invariant::Recovery.broken("a documented procedure fails", refusal.0))
}
