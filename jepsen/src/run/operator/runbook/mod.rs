//! The operator: the runbooks' commands, and the keys and tokens that they need.
//!
//! A step has two parts. [`Operator::begin`] runs the commands that the server may refuse.
//! The model then changes, and [`Operator::finish`] runs the rest, which must succeed.

mod backup;
mod copies;
mod database;
mod disturbances;
mod divergence;
mod emergency;
mod faults;
mod keys;
mod members;
mod nodes;
mod point_in_time;
mod receipts;
mod replication;
mod schedules;
mod shell;
mod sickness;
mod upkeep;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::SystemTime;

use serde_json::json;

use super::machine::{Host, Machine, Site};
use super::model::{Cluster, Id, Model, Response, State};
use super::step::{Action, Step};
use crate::run::request::Request;
pub use database::{CONNECTION, Lease, MANUAL_ROLE};
pub use faults::Struck;
pub use point_in_time::writes_in;
pub use schedules::{ARCHIVE, PLAIN, RETAIN, Schedule};

/// A token of every cluster that uses its engines and reads its backups.
pub const CLIENT: &str = "client";
/// A token of every cluster that can read only while its entity may.
pub const ENTITY: &str = "entity";
/// A secret of every cluster that names the `init` which its data comes from.
pub const WORLD: &str = "kv/world";

/// A root token of every cluster, which the operator does not have.
pub const ROOT: &str = "clients";
/// A token of every cluster that gets the events of `kv/`, except for names that begin with [`HIDDEN`].
pub const WATCHER: &str = "subscriber";
pub const HIDDEN: [char; 2] = ['1', '4'];

/// What the operator has seen during a step with faults.
#[derive(Default)]
pub struct Doubt {
    is_present: bool,
    /// What a restore would do, by its dry run.
    pub forecast: Response,
    /// Key shares that may or may not be valid.
    shares: BTreeMap<Id, Trial>,
}

/// How the nodes have responded to some key shares.
#[derive(Default)]
struct Trial {
    /// The numbers of the hosts that have refused them.
    refusers: BTreeSet<usize>,
    has_unsealed: bool,
    is_discarded: bool,
}

/// A clone is a second operator, with the same keys and tokens.
#[derive(Clone)]
pub struct Operator<'a> {
    pub machine: &'a Machine,
    pub site: Rc<Site>,
    /// Whether commands go through a standby.
    pub prefers_standby: bool,
    /// The second operator repairs no node, because their model lacks the first one's step.
    is_second: bool,
    pub doubt: Rc<RefCell<Doubt>>,
    pub model: Model,
    /// The commands so far, as a person would type them.
    pub transcript: Rc<RefCell<Vec<String>>>,
    /// A threshold of each set of key shares.
    shares: Rc<RefCell<BTreeMap<Id, Vec<String>>>>,
    /// Root and DR operation tokens, the latest last.
    tokens: Rc<RefCell<Vec<String>>>,
    /// The stream and time of each of the model's points.
    points: Rc<RefCell<[(String, String); 3]>>,
    /// A root token that each `revoke-root` step revoked.
    pub revoked_roots: Rc<RefCell<BTreeMap<Id, String>>>,
    /// The step and time at which each write was acknowledged.
    pub acknowledgements: Rc<RefCell<BTreeMap<u64, (Id, SystemTime)>>>,
    /// The database accounts that the client holds, until it has seen them end.
    pub leases: Rc<RefCell<Vec<Lease>>>,
}

impl<'a> Operator<'a> {
    pub fn new(machine: &'a Machine) -> anyhow::Result<Self> {
        Ok(Self {
            machine,
            site: machine.site()?.into(),
            prefers_standby: false,
            is_second: false,
            doubt: Rc::default(),
            model: machine.model(),
            transcript: Rc::default(),
            shares: Rc::default(),
            tokens: Rc::default(),
            points: Rc::default(),
            revoked_roots: Rc::default(),
            acknowledgements: Rc::default(),
            leases: Rc::default(),
        })
    }

    pub fn cluster(&self, at: usize) -> &Cluster {
        &self.model.clusters[at]
    }

    /// Those checks write, and need the tokens that a cluster gets under the scheduler.
    pub fn checks_mounts_and_events(&self, at: usize) -> bool {
        let cluster = self.cluster(at);
        cluster.serves_clients() && !cluster.is_disk_full && !self.model.lacks_scheduler
    }

    /// The hosts of a cluster's nodes that are in one state.
    pub fn hosts(&self, at: usize, state: State) -> impl Iterator<Item = &Host> {
        let nodes = self.cluster(at).nodes(state);
        nodes.map(move |node| &self.site.hosts[at][node])
    }

    /// Runs the first part of a step. Fails with `Refused` if the server declines.
    pub async fn begin(&self, action: &Action) -> anyhow::Result<Response> {
        let at = action.cluster;
        match action.step {
            Step::Restore | Step::ForceRestore => return self.restore(action).await,
            Step::DrPromote | Step::DrForcePromote => return self.promote(action).await,
            Step::UseKeys => return self.use_keys(action).await,
            Step::UseDatabase => self.use_database(action).await?,
            Step::Init | Step::Rebuild | Step::Lose => self.clear(at)?,
            Step::Save => self.save(action).await?,
            Step::Schedule => self.write_schedule(action).await?,
            Step::Adopt => self.adopt(action).await?,
            Step::DisturbDestination => self.disturb_destination(action).await?,
            Step::JumpClock => self.jump_clock(action).await?,
            Step::CopyVolumes => self.copy_volumes(action).await?,
            Step::EndDrill => self.end_drill(at).await?,
            Step::DrillSnapshot => self.drill_snapshot(action).await?,
            Step::SavePoint => self.save_point(action).await?,
            Step::Import => self.import(action).await?,
            Step::ConfigureEmergency => self.configure_emergency(action).await?,
            Step::LoseSealKey => self.lose_seal_key(at).await?,
            Step::Prioritize => self.prioritize(action),
            Step::BackUpDatabase | Step::RestoreDatabase => self.copy_table(action).await?,
            Step::MigrateStorage => self.migrate_storage(at).await?,
            Step::Rekey => self.rekey(action).await?,
            Step::RotateKey => self.trigger(at, "sys/rotate").await?,
            Step::RotateRoot => self.trigger(at, "sys/rotate/root").await?,
            Step::RotatePeerKey => self.rotate_peer_key(at).await?,
            Step::RotateWrappingKey | Step::MigrateSeal => {}
            Step::KeyServiceDown | Step::KeyServiceUp => {
                let is_down = action.step == Step::KeyServiceDown;
                self.site.key_services[at].set_down(is_down);
            }
            Step::RevokeRoot => self.revoke_root(at).await?,
            Step::ChangeAccess => self.change_access(action).await?,
            Step::Kill if action.has("all") => {
                self.hosts(at, State::Up).for_each(|host| self.kill(host));
            }
            Step::Kill | Step::Stop => self.kill(&self.site.hosts[at][action.node()]),
            Step::Start => {}
            Step::Join | Step::Rejoin | Step::Replace => self.prepare_join(action).await?,
            Step::Remove => self.remove(action).await?,
            Step::Recover => self.recover(action).await?,
            Step::TakeOver => self.site.hosts[at]
                .iter()
                .try_for_each(|it| self.wipe(it))?,
            Step::FillDisk => self.fill_disk(action).await?,
            Step::FreeDisk => self.free_disk(at).await?,
            Step::Mount => self.change_mount(action).await?,
            Step::Purge => self.purge(at).await?,
            Step::Restart => self.restart_gracefully(action).await?,
            Step::SwitchVersion => self.switch_version(action),
            Step::Pass => self.pass_time(action).await?,
            Step::Sicken => self.sicken(action).await?,
            Step::Diverge => Box::pin(self.diverge(action)).await?,
            Step::DrToken => self.create_operation_token(at).await?,
            Step::DrEnable => self.trigger_dr(at, "primary/enable").await?,
            Step::DrDemote => self.trigger_dr(at, "primary/demote").await?,
            Step::DrAdd | Step::DrRepoint => self.activate(action).await?,
            Step::DrRevoke => self.revoke_secondary(action).await?,
            Step::DrReindex => self.trigger_dr(at, "secondary/reindex").await?,
            Step::DrDisable => self.disable_replication(at).await?,
        }
        Ok(Response::default())
    }

    /// Runs the rest of an accepted step, and brings up the nodes that should be running.
    pub async fn finish(&self, action: &Action, response: &Response) -> anyhow::Result<()> {
        let at = action.cluster;
        match action.step {
            Step::Init => self.initialize(action).await?,
            Step::Rebuild => self.rebuild(action).await?,
            Step::MigrateStorage | Step::TakeOver => self.bootstrap(action).await?,
            Step::RotateWrappingKey => self.rotate_wrapping_key(at).await?,
            Step::MigrateSeal => self.migrate_seal(at).await?,
            Step::LoseSealKey => self.leave_lost_seal(at).await?,
            _ => {}
        }
        if action.kills && !response.seals {
            self.kill(self.active(at).await?);
        }
        self.open(at).await?;
        if action.has("drill") && self.model.lacks_drills {
            self.delete_schedules(at).await?;
        }
        match action.step {
            Step::Init | Step::Join | Step::Rejoin | Step::Replace | Step::Start => {
                self.await_voters(at).await
            }
            Step::Prioritize => self.await_leader(action).await,
            Step::ForceRestore | Step::KeyServiceUp => self.migrate_restored_seal(at).await,
            _ => Ok(()),
        }
    }

    /// Starts all nodes with `initialize` stanzas, which give the operator a root token.
    async fn self_initialize(&self, at: usize) -> anyhow::Result<()> {
        let join = |host: &Host| format!("retry_join {{ leader_api_addr = {:?} }}\n", host.url());
        let (joins, token) = (
            String::from_iter(self.hosts(at, State::Up).map(join)),
            format!("root-{}", self.model.now),
        );
        let raft = format!(
            "{joins}bootstrap_expect = {}",
            self.cluster(at).member_count()
        );
        let request = format!(
            r#"operation = "update", path = "auth/token/create-orphan", data = {{ id = "{token}" }}"#
        );
        let top = format!(r#"initialize "a" {{ request "b" {{ {request} }} }}"#);
        self.hosts(at, State::Up)
            .for_each(|it| drop(it.settings.replace([raft.clone(), top.clone()])));
        self.keep_token(&json!(token))?;
        self.open(at).await?;
        self.provision(at).await?;
        self.hosts(at, State::Up)
            .for_each(|it| drop(it.settings.take()));
        Ok(())
    }

    async fn initialize(&self, action: &Action) -> anyhow::Result<()> {
        let (at, host) = (action.cluster, &self.site.hosts[action.cluster][0]);
        for (node, host) in self.site.hosts[at].iter().enumerate() {
            host.is_old.set(action.has("mixed") && node % 2 == 0);
            host.has_default_periods.set(action.has("default-periods"));
        }
        if action.has("self-init") {
            return self.self_initialize(at).await;
        }
        let (shares, threshold) = if action.has("shares") { (3, 2) } else { (0, 0) };
        let body = match self.cluster(at).stored.seal.kind {
            None => json!({"secret_shares": shares, "secret_threshold": threshold}),
            Some(_) => json!({"recovery_shares": shares, "recovery_threshold": threshold}),
        };
        self.start(at, 0).await?;
        let created = self.command(host, Request::put("sys/init", body)).await?;
        self.keep_shares(&created, threshold);
        self.keep_token(&created["root_token"])?;
        self.open_node(at, 0).await?;
        self.provision(at).await?;
        (self.hosts(at, State::Up).skip(1)).for_each(|host| host.is_joining.set(true));
        Ok(())
    }

    /// Creates the mounts, policies and tokens that the checks use.
    async fn provision(&self, at: usize) -> anyhow::Result<()> {
        let policy = |paths: &[&str]| {
            let rule = |path| format!(r#"path "{path}" {{ capabilities = [{CAPABILITIES}] }}"#);
            json!({"policy": Vec::from_iter(paths.iter().map(rule)).join("\n")})
        };
        let dr = [
            "sys/replication/dr/secondary/*",
            "sys/storage/raft/*",
            "sys/step-down",
        ];
        let outside = [
            "transit/*",
            "pki/*",
            "database/*",
            "sys/leases/*",
            "sys/storage/raft/snapshot*",
        ];
        let role = json!({"orphan": true, "allowed_entity_aliases": ENTITY});
        let client = json!({"id": CLIENT, "policies": ["kv", "outside"]});
        let entity = json!({"id": ENTITY, "policies": ["default"], "entity_alias": ENTITY});
        let (host, token) = (self.active(at).await?, self.token(at).await?);
        let write = |path: &str, body| host.call(Request::put(path, body).with_token(&token));
        write("sys/mounts/kv", json!({"type": "kv"})).await?;
        if !self.model.lacks_scheduler {
            let denials = HIDDEN
                .map(|it| format!(r#"path "kv/{it}*" {{ capabilities = ["deny"] }}"#))
                .join("\n");
            // The tokens must outlast `pass`.
            write(
                "sys/auth/token/tune",
                json!({"default_lease_ttl": "9000d", "max_lease_ttl": "9000d"}),
            )
            .await?;
            write(
                "sys/policy/subscriber",
                json!({"policy": format!("{SUBSCRIBER}\n{denials}")}),
            )
            .await?;
            write(
                "auth/token/create-orphan",
                json!({"id": WATCHER, "policies": [WATCHER]}),
            )
            .await?;
            write(
                "auth/token/create-orphan",
                json!({"id": ROOT, "policies": ["root"]}),
            )
            .await?;
        }
        write("sys/policy/kv", policy(&["kv/*"])).await?;
        write("sys/policy/outside", policy(&outside)).await?;
        write("sys/policy/dr-operator", policy(&dr)).await?;
        write("auth/token/roles/walk", role).await?;
        write("auth/token/roles/filler", json!({"orphan": true})).await?;
        write("auth/token/create/walk", client).await?;
        let id = write("auth/token/create/walk", entity).await?["auth"]["entity_id"].take();
        let path = format!("identity/entity/id/{}", id.as_str().unwrap_or_default());
        write(&path, json!({"name": ENTITY})).await?;
        write(WORLD, json!({"id": self.model.now})).await?;
        for (path, body) in receipts::setup()
            .into_iter()
            .chain(self.prepare_database().await?)
        {
            write(&path, body).await?;
        }
        Ok(())
    }

    async fn change_access(&self, action: &Action) -> anyhow::Result<()> {
        let body = match action.words[0] {
            "grant" => json!({"policies": ["kv"]}),
            "withdraw" => json!({"policies": []}),
            word => json!({"disabled": word == "disable"}),
        };
        let path = format!("identity/entity/name/{ENTITY}");
        self.write(action.cluster, &path, body).await.map(drop)
    }
}

const CAPABILITIES: &str = r#""create", "read", "update", "delete", "list", "sudo""#;
const SUBSCRIBER: &str = r#"path "sys/events/subscribe/*" { capabilities = ["read"] }
path "kv/*" { capabilities = ["list", "subscribe"], subscribe_event_types = ["*"] }"#;
