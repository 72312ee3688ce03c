//! The command line: the server and its development modes, the API client's
//! commands, and tools for the files of a stopped server.
//!
//! Flags are Go's: one dash or two, `-flag=value` or `-flag value`.

mod client;
mod cluster;
mod commands;
mod completions;
mod connect;
mod descriptors;
mod dev;
mod dev_tls;
mod diagnose;
mod ending;
mod flag;
mod foreign;
mod import;
mod log_file;
mod logging;
mod memory;
mod migrate;
mod named_file;
mod node_headers;
mod node_id;
mod output;
mod raft_join;
mod recover;
mod seal_config;
mod server;
mod signals;
mod snapshot;
mod storage;
mod usage;
mod wal;

#[cfg(test)]
pub(crate) use connect::DiscoveredLeader;
pub use memory::{defer_huge_pages, use_large_pages};

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use futures_util::future::BoxFuture;

/// Runs the command that the arguments name.
///
/// # Errors
/// What made it fail, with its causes.
pub async fn run(arguments: impl Iterator<Item = OsString>) -> anyhow::Result<ExitCode> {
    boxed_dispatch(normalised(arguments)).await
}

/// A future is compiled in the crate that polls it. Unboxed, much of the server would be
/// compiled a second time for `main`.
#[inline(never)]
fn boxed_dispatch(arguments: Vec<OsString>) -> BoxFuture<'static, anyhow::Result<ExitCode>> {
    Box::pin(dispatch(arguments))
}

async fn dispatch(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let matches = match parser().try_get_matches_from(&arguments) {
        Ok(matches) => matches,
        Err(error) if error.use_stderr() => return usage::report(&error, &arguments),
        Err(error) => error.exit(),
    };
    if let Some(code) = commands::run(&matches).await? {
        return Ok(code);
    }
    let command = Arguments::from_arg_matches(&matches)?.command;
    if matches!(command, Command::Server(_) | Command::Dev { .. }) {
        memory::use_huge_pages_once_large();
        memory::return_free_pages_periodically()?;
        descriptors::raise_limit();
    }
    match command {
        Command::Server(flags) if flags.is_dev() => dev::run(&flags).await?,
        Command::Server(flags) => server::run(&flags).await?,
        Command::Dev { dr } => cluster::run(dr).await?,
        Command::Version => println!("{}", version()),
        Command::Completions { shell } => output::print(&completions::script(shell, parser())?)?,
        Command::Wal { command } => return Ok(wal::run(&command)?.into()),
        Command::Operator {
            command:
                Operator::Raft {
                    command: Raft::Snapshot { command },
                },
        } => return Ok(snapshot::run(&command).await.map_err(flattened)?.into()),
        Command::Operator {
            command: Operator::Raft {
                command: Raft::Join(join),
            },
        } => join
            .run()
            .await
            .map_err(flattened)
            .context("join the raft cluster")?,
        Command::Operator {
            command: Operator::Diagnose(command),
        } => return command.run().await,
        Command::Operator {
            command: Operator::Recover(command),
        } => return Ok(recover::run(&command)?.into()),
        Command::Operator {
            command: Operator::Migrate(command),
        } => migrate::run(&command).await.context("migrate")?,
        Command::Operator {
            command: Operator::Import(command),
        } => import::run(&command).await.map_err(flattened)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The commands declared here, and those of the [`commands`] table.
fn parser() -> clap::Command {
    let operator = |operator: clap::Command| {
        let operator = operator.mut_subcommand("raft", flag::with_go_switches);
        operator.mut_subcommand("import", flag::with_go_switches)
    };
    commands::add_to(Arguments::command().mut_subcommand("operator", operator))
}

/// Keeps an error that may quote a server on one line.
fn flattened(error: anyhow::Error) -> anyhow::Error {
    anyhow::Error::msg(client::one_line(&format!("{error:#}")))
}

/// `Holdfast v0.4.0 (API of OpenBao 2.7.2)`.
fn version() -> String {
    format!(
        "Holdfast v{} (API of OpenBao {})",
        env!("CARGO_PKG_VERSION"),
        crate::vault::COMPATIBLE_VERSION
    )
}

#[derive(Debug, Parser)]
#[command(name = "holdfast", about = "A highly available secrets store")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a server.
    Server(ServerFlags),
    /// Start a three-node development cluster on loopback. Its data is deleted on exit.
    Dev {
        /// Also start a three-node disaster recovery secondary.
        #[arg(long)]
        dr: bool,
    },
    /// Print the version.
    Version,
    /// Print a completion script for a shell.
    Completions { shell: clap_complete::Shell },
    /// Inspect, verify or repair the write-ahead log (WAL) of a stopped server.
    #[command(after_help = ending::HELP)]
    Wal {
        #[command(subcommand)]
        command: wal::WalCommand,
    },
    /// Manage clusters and storage.
    Operator {
        #[command(subcommand)]
        command: Operator,
    },
}

#[derive(Debug, Subcommand)]
enum Operator {
    /// Manage raft storage.
    Raft {
        #[command(subcommand)]
        command: Raft,
    },
    /// Check a server's configuration and host before starting it.
    #[command(after_help = diagnose::HELP)]
    Diagnose(diagnose::Diagnose),
    /// Recover a cluster from the surviving servers after permanent loss of quorum.
    #[command(after_help = recover::HELP)]
    Recover(recover::Recover),
    /// Copy all data between storage backends while the servers are stopped.
    #[command(after_help = migrate::HELP)]
    Migrate(migrate::Migrate),
    /// Move a running OpenBao or Vault cluster to this cluster.
    #[command(after_help = import::HELP)]
    Import(Box<import::Import>),
}

#[derive(Debug, Subcommand)]
enum Raft {
    /// Join a server to an existing cluster.
    #[command(after_help = raft_join::HELP)]
    Join(Box<raft_join::Join>),
    /// Save and restore snapshots, or inspect and verify snapshot files offline without
    /// keys.
    #[command(after_help = ending::HELP)]
    Snapshot {
        #[command(subcommand)]
        command: Box<snapshot::SnapshotCommand>,
    },
}

/// Flags of `server`.
#[derive(Args, Clone, Debug, Default)]
struct ServerFlags {
    /// Configuration file, or directory of *.hcl and *.json files; may be repeated.
    #[arg(long, value_name = "PATH")]
    config: Vec<PathBuf>,
    /// Log level: trace, debug, info, warn or error.
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// Log format: standard or json.
    #[arg(long, value_name = "FORMAT", value_parser = ["standard", "json"])]
    log_format: Option<String>,
    /// Also write the log to this file.
    #[arg(long, value_name = "PATH")]
    log_file: Option<PathBuf>,
    /// Start an initialized, unsealed in-memory server. Do not use it for real secrets.
    #[arg(long)]
    dev: bool,
    /// Listen address of the development server [default: BAO_DEV_LISTEN_ADDRESS, or 127.0.0.1:8200].
    #[arg(long, value_name = "ADDRESS")]
    dev_listen_address: Option<String>,
    /// Root token of the development server [default: BAO_DEV_ROOT_TOKEN_ID, or random].
    /// The flag also selects KV version 2.
    #[arg(long, value_name = "TOKEN")]
    dev_root_token_id: Option<String>,
    /// Start a development server with KV version 1 at secret/.
    #[arg(long, conflicts_with = "dev_kv_v2")]
    dev_kv_v1: bool,
    /// Start a development server with KV version 2 at secret/.
    #[arg(long)]
    dev_kv_v2: bool,
    /// Start a development server with TLS, and a certificate for this run.
    #[arg(long)]
    dev_tls: bool,
    /// Existing directory for that certificate [default: a temporary one].
    #[arg(long, value_name = "PATH", requires = "dev_tls")]
    dev_tls_cert_dir: Option<PathBuf>,
    /// Further host name or address for that certificate; may be repeated.
    #[arg(long, value_name = "HOST", requires = "dev_tls")]
    dev_tls_san: Vec<String>,
    /// Accepted for compatibility; the token is never stored in a file.
    #[arg(long, hide = true)]
    dev_no_store_token: bool,
    /// Exit when standard input closes, and remove this development cluster directory.
    #[arg(long, value_name = "FOLDER", hide = true)]
    exit_with_parent: Option<PathBuf>,
}

impl ServerFlags {
    fn is_dev(&self) -> bool {
        self.dev || self.dev_kv_v1 || self.dev_kv_v2 || self.dev_tls
    }
}

/// Go's flags as clap's: `-config` is `--config`, `-v` is `version`.
fn normalised(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut normalised = Vec::new();
    let mut flags_ended = false;
    for (position, argument) in arguments.enumerate() {
        let text = argument.to_str().unwrap_or_default();
        flags_ended |= text == "--";
        let one_dash = text.starts_with('-') && !text.starts_with("--");
        let word = one_dash && text[1..].starts_with(|first: char| first.is_ascii_alphabetic());
        normalised.push(match text {
            "-v" | "-version" | "--version" if position == 1 => "version".into(),
            _ if word && text.len() > 2 && !flags_ended => {
                let mut longer = OsString::from("-");
                longer.push(&argument);
                longer
            }
            _ => argument,
        });
    }
    normalised
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &[&str]) -> Result<Command, clap::Error> {
        let arguments = std::iter::once("holdfast").chain(arguments.iter().copied());
        let arguments = normalised(arguments.map(OsString::from));
        Arguments::try_parse_from(arguments).map(|arguments| arguments.command)
    }

    fn server(arguments: &[&str]) -> ServerFlags {
        match parse(arguments) {
            Ok(Command::Server(flags)) => flags,
            other => panic!("{arguments:?}: {other:?}"),
        }
    }

    #[test]
    fn command_table_is_consistent() {
        parser().debug_assert();
    }

    #[test]
    fn flags_with_one_dash_or_two() {
        for arguments in [
            &["server", "-config=a.hcl", "-config", "b"][..],
            &["server", "--config=a.hcl", "--config", "b"][..],
        ] {
            let flags = server(arguments);
            assert_eq!(flags.config, [PathBuf::from("a.hcl"), PathBuf::from("b")]);
            assert!(!flags.dev);
        }
        let flags = server(&[
            "server",
            "-dev",
            "-dev-listen-address=127.0.0.1:9",
            "-log-level=debug",
        ]);
        assert!(flags.dev);
        assert_eq!(flags.dev_listen_address.unwrap(), "127.0.0.1:9");
        assert_eq!(flags.log_level.as_deref(), Some("debug"));
    }

    #[test]
    fn version_in_its_spellings_and_errors() {
        for spelling in ["version", "-v", "-version", "--version"] {
            assert!(
                matches!(parse(&[spelling]), Ok(Command::Version)),
                "{spelling}"
            );
        }
        assert!(matches!(parse(&["dev"]), Ok(Command::Dev { dr: false })));
        assert!(parse(&["server", "-cofnig=x"]).is_err());
        assert!(parse(&["sever"]).is_err());
        assert!(parse(&[]).is_err());
    }
}
