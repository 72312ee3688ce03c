//! The processes, volumes and services that a walk runs on.

mod host;
mod key_service;
mod volume;

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;

use super::model::{Id, Model};
use super::step::{CLUSTERS, NODES};
use crate::directory::Directory;
use crate::run::testbed::Database;
pub use host::Host;
pub use key_service::KeyService;
use volume::Volume;

/// What all walks of a campaign share.
pub struct Machine {
    pub program: PathBuf,
    /// How long a cluster may take for what it must eventually do.
    pub timeout: Duration,
    database: Option<Database>,
    has_volumes: bool,
    keeps_data: bool,
    site_count: Cell<u32>,
}

/// The hosts and key services of one walk. Dropping it removes them.
pub struct Site {
    /// By cluster and node.
    pub hosts: Vec<Vec<Host>>,
    pub key_services: Vec<KeyService>,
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
        let report = |what| move |error: &anyhow::Error| eprintln!("skipping {what}: {error:#}");
        Self {
            database: database.await.inspect_err(report("HA-only mode")).ok(),
            has_volumes: volume.inspect_err(report("full disks")).is_ok(),
            site_count: Cell::new(0),
            program,
            timeout,
            keeps_data,
        }
    }

    /// The model before the first step.
    pub fn model(&self) -> Model {
        Model {
            lacks_volumes: !self.has_volumes,
            lacks_postgresql: self.database.is_none(),
            ..Model::default()
        }
    }

    pub fn database(&self) -> anyhow::Result<&Database> {
        self.database.as_ref().context("PostgreSQL is missing")
    }

    /// Prepares a walk's hosts, without starting a server.
    pub fn site(&self) -> anyhow::Result<Site> {
        let mut site = Site {
            hosts: Vec::new(),
            key_services: Vec::new(),
            number: self.site_count.replace(self.site_count.get() + 1),
            directory: Directory::create(self.keeps_data)?,
        };
        for cluster in CLUSTERS {
            let service = KeyService::start()?;
            let host = |node| Host::new(format!("{cluster}{node}"), self, &site, &service);
            let hosts = NODES.iter().map(host).collect::<Result<_, _>>()?;
            site.hosts.push(hosts);
            site.key_services.push(service);
        }
        Ok(site)
    }
}

impl Site {
    /// The name of a table in the database that all sites share.
    pub fn table(&self, id: Id) -> String {
        format!("site{}_step{id}", self.number)
    }
}
