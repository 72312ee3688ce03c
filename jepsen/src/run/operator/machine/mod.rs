//! The processes, volumes and services that a walk runs on.

mod destination;
mod host;
mod key_service;
mod volume;

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use crate::scheduler;
use tokio::sync::Notify;

use anyhow::Context;

use super::model::{Id, Model};
use super::step::{CLUSTERS, NODES};
use crate::directory::Directory;
use crate::loop_disk::run;
use crate::run::testbed::{Database, clock};
pub use destination::{CLOCK_JUMP, Destination, File};
pub use host::{HUNG_UP, Host};
pub use key_service::KeyService;
use volume::Volume;

/// A site's link to the library. The nodes' clock files lie beside it.
const CLOCK_LIBRARY: &str = "clock.so";

/// What all walks of a campaign share.
pub struct Machine {
    pub program: PathBuf,
    /// Release 0.3.0.
    pub old_program: Option<PathBuf>,
    /// How long a cluster may take for what it must eventually do.
    pub timeout: Duration,
    database: Option<Database>,
    /// The library that shifts a node's clock, and the directory that holds it.
    clock_library: Option<(PathBuf, Directory)>,
    has_volumes: bool,
    has_drills: bool,
    keeps_data: bool,
    site_count: Cell<u32>,
}

/// The hosts, key services and destination of one walk. Dropping it removes them.
pub struct Site {
    /// By cluster and node.
    pub hosts: Vec<Vec<Host>>,
    pub key_services: Vec<KeyService>,
    pub destination: Destination,
    /// Makes the operator's clients close their connections.
    pub hang_up: Rc<Notify>,
    number: u32,
    // Declared last, so it is removed after the processes and mounts in it.
    pub directory: Directory,
}

impl Machine {
    /// Uses what this machine has, and reports what it lacks.
    pub async fn probe(program: PathBuf, timeout: Duration, keeps_data: bool) -> Self {
        let database = async {
            let database = Database::unproxied()?;
            database.start().await.map(|()| database)
        };
        let volume = Directory::create(false).and_then(|it| Volume::mount(it.path()).map(drop));
        let clock_library =
            Directory::create(false).and_then(|it| Ok((clock::compile(it.path())?, it)));
        let help = ["operator", "raft", "snapshot", "drill", "-help"].map(AsRef::as_ref);
        let drills = run(&program.to_string_lossy(), &help)
            .ok()
            .context("the server lacks them");
        let report = |what| move |error: &anyhow::Error| eprintln!("skipping {what}: {error:#}");
        Self {
            database: database
                .await
                .inspect_err(report("HA-only mode and the database engine"))
                .ok(),
            clock_library: clock_library.inspect_err(report("clock jumps")).ok(),
            has_drills: drills
                .inspect_err(report("drill mode, -preserve-external and adoption"))
                .is_ok(),
            has_volumes: volume.inspect_err(report("full disks")).is_ok(),
            site_count: Cell::new(0),
            program,
            old_program: None,
            timeout,
            keeps_data,
        }
    }

    /// The scheduler provides the clocks and volumes, and runs no database.
    pub fn scheduled(program: PathBuf, old_program: Option<PathBuf>, timeout: Duration) -> Self {
        Self {
            program,
            old_program,
            timeout,
            database: None,
            clock_library: None,
            has_volumes: true,
            has_drills: true,
            keeps_data: false,
            site_count: Cell::new(0),
        }
    }

    /// The model before the first step.
    pub fn model(&self) -> Model {
        Model {
            lacks_volumes: !self.has_volumes,
            lacks_postgresql: self.database.is_none(),
            lacks_clocks: self.clock_library.is_none() && !scheduler::is_active(),
            lacks_scheduler: !scheduler::is_active(),
            lacks_old_server: self.old_program.is_none(),
            lacks_drills: !self.has_drills,
            ..Model::default()
        }
    }

    pub fn database(&self) -> anyhow::Result<&Database> {
        self.database.as_ref().context("PostgreSQL is missing")
    }

    /// Prepares a walk's hosts, without starting a server.
    pub fn site(&self) -> anyhow::Result<Site> {
        let directory = Directory::create(self.keeps_data)?;
        if let Some((library, _)) = &self.clock_library {
            std::os::unix::fs::symlink(library, directory.path().join(CLOCK_LIBRARY))?;
        }
        let mut site = Site {
            destination: Destination::create(directory.path())?,
            hang_up: Rc::default(),
            hosts: Vec::new(),
            key_services: Vec::new(),
            number: self.site_count.replace(self.site_count.get() + 1),
            directory,
        };
        for cluster in CLUSTERS {
            let service = KeyService::start()?;
            let numbers = 1 + site.hosts.len() * NODES.len()..;
            let host = |(node, number)| {
                Host::new((format!("{cluster}{node}"), number), self, &site, &service)
            };
            let hosts = NODES
                .iter()
                .zip(numbers)
                .map(host)
                .collect::<Result<_, _>>()?;
            site.hosts.push(hosts);
            site.key_services.push(service);
        }
        Ok(site)
    }
}

impl Site {
    /// A name for a step's table or accounts, in the database that all sites share.
    pub fn table(&self, id: Id) -> String {
        format!("site{}_step{id}", self.number)
    }
}
