//! The cluster flags of the subcommands other than `run`.

use std::path::PathBuf;
use std::sync::Arc;

use clap::{Args, Parser};

use super::{Equipment, Server, Testbed, Wiring};
use crate::process::ServerKind;
use crate::run::Options;
use crate::run::recorder::Recorder;

/// Which servers an experiment runs.
#[derive(Args, Clone, Debug)]
pub struct ClusterArguments {
    /// Server implementation to test.
    #[arg(long, value_enum, default_value = "holdfast")]
    pub server: ServerKind,
    /// Server executable. Defaults to `holdfast` in this program's directory, or `bao`
    /// on PATH.
    #[arg(long)]
    pub program: Option<PathBuf>,
    /// The servers' `performance_multiplier` (their own default if absent).
    #[arg(long)]
    pub performance_multiplier: Option<u32>,
    /// Keep data directories and logs after the run, and print where they are.
    #[arg(long)]
    pub keep: bool,
}

impl ClusterArguments {
    /// The server executable.
    pub fn program(&self) -> anyhow::Result<PathBuf> {
        self.program
            .clone()
            .map_or_else(|| self.server.default_program(), Ok)
    }

    /// Prepares a testbed of voters with the servers' default settings.
    pub fn prepare(&self, nodes: usize, wiring: Wiring) -> anyhow::Result<Arc<Testbed>> {
        anyhow::ensure!(0 < nodes, "a cluster needs at least one node");
        let options = Options {
            nodes,
            non_voters: Some(0),
            performance_multiplier: self.performance_multiplier.unwrap_or(0),
            uses_server_defaults: true,
            keep: self.keep,
            ..Options::parse_from(["run"])
        };
        let server = Server::identify(Some(&self.program()?))?;
        let recorder = Arc::new(Recorder::new(options.rate));
        let equipment = Equipment {
            wiring,
            ..Equipment::default()
        };
        Testbed::new("n", options, server, equipment, recorder)
    }

    /// Forms a cluster without proxies, and waits until every node accepts writes.
    pub async fn form(&self, nodes: usize) -> anyhow::Result<Arc<Testbed>> {
        let bed = self.prepare(nodes, Wiring::Direct)?;
        bed.form().await?;
        bed.converge().await?;
        Ok(bed)
    }
}
