//! `operator diagnose`: checks a configuration and its host without starting a server.
//!
//! It never opens storage and leaves no file behind.

mod certificates;
mod storage;

use std::fmt::Display;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;
use serde_json::json;

use super::client::{one_line, variable};
use super::output::{Format, Output};
use super::server::self_init;
use crate::config::{self, Config, Extras, HostPort};

pub(super) const HELP: &str = "\
Run it as the server's user, with the server's environment.

Exit codes:
  0  every check passed
  1  a check failed
  2  there are warnings, or the arguments are invalid";

const CHECKS: [&str; 8] = [
    "configuration",
    "certificates",
    "ports",
    "seal",
    "initialize",
    "permissions",
    "memory",
    "disk",
];

#[derive(Args, Debug)]
pub(super) struct Diagnose {
    /// Configuration file or directory; may be repeated.
    #[arg(long, value_name = "PATH")]
    config: Vec<PathBuf>,
    /// Checks to leave out; may be repeated.
    #[arg(long, value_name = "CHECK", value_delimiter = ',', value_parser = CHECKS)]
    skip: Vec<String>,
    /// Output format (BAO_FORMAT; default: table).
    #[arg(long, value_enum)]
    format: Option<Format>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    Warning,
    Failure,
}

#[derive(Serialize)]
struct Finding {
    check: &'static str,
    status: Status,
    message: String,
    /// What to change; empty if the status is `Ok`.
    advice: String,
}

#[derive(Default)]
struct Report {
    /// The check that is running.
    check: &'static str,
    findings: Vec<Finding>,
}

impl Diagnose {
    pub async fn run(&self) -> anyhow::Result<ExitCode> {
        let output = Output::new(Format::resolve(self.format)?, None);
        let mut paths = self.config.clone();
        if paths.is_empty() {
            paths.extend(variable("CONFIG_PATH").map(PathBuf::from));
        }
        let mut report = Report::default();
        match config::load_with_extras(&paths, &|name| std::env::var(name).ok(), None) {
            Ok((config, extras)) => {
                for check in CHECKS
                    .into_iter()
                    .filter(|check| !self.skip.iter().any(|it| it == check))
                {
                    report.check = check;
                    match check {
                        "configuration" => configuration(&mut report, &config),
                        "certificates" => certificates::check(&mut report, &config, &extras),
                        "ports" => ports(&mut report, &config, &extras),
                        "seal" => seal(&mut report, &extras).await,
                        "initialize" => initialize(&mut report, &config, &extras),
                        "permissions" => permissions(&mut report, &config, &paths),
                        "memory" => memory(&mut report, &config),
                        _ => storage::check_disk(&mut report, &config),
                    }
                }
            }
            Err(error) => {
                report.check = CHECKS[0];
                report.fail(
                    error,
                    "correct the configuration; the other checks depend on it",
                );
            }
        }
        let worst = report.findings.iter().map(|finding| finding.status).max();
        let worst = worst.unwrap_or(Status::Ok);
        output.data(&json!({"status": worst, "checks": report.findings}), || {
            report.lines()
        })?;
        Ok(ExitCode::from(match worst {
            Status::Ok => 0,
            Status::Failure => 1,
            Status::Warning => 2,
        }))
    }
}

impl Report {
    fn pass(&mut self, message: impl Display) {
        self.add(Status::Ok, message, "");
    }

    fn warn(&mut self, message: impl Display, advice: impl Display) {
        self.add(Status::Warning, message, advice);
    }

    fn fail(&mut self, message: impl Display, advice: impl Display) {
        self.add(Status::Failure, message, advice);
    }

    fn add(&mut self, status: Status, message: impl Display, advice: impl Display) {
        self.findings.push(Finding {
            check: self.check,
            status,
            message: one_line(&message.to_string()),
            advice: advice.to_string(),
        });
    }

    fn lines(&self) -> String {
        let line = |Finding {
                        check,
                        status,
                        message,
                        advice,
                    }: &Finding| match status {
            Status::Ok => format!("ok       {check:<14} {message}"),
            Status::Warning => format!("warning  {check:<14} {message}\n{:24}{advice}", ""),
            Status::Failure => format!("FAILURE  {check:<14} {message}\n{:24}{advice}", ""),
        };
        self.findings
            .iter()
            .map(line)
            .collect::<Vec<_>>()
            .join("\n")
    }
}

fn configuration(report: &mut Report, config: &Config) {
    report.pass(format!(
        "valid; storage is {}",
        super::storage::name(config)
    ));
    if let Err(foreign) = super::foreign::check_server(config) {
        report.fail(foreign.finding(), foreign.remedy());
    }
    for warning in &config.warnings {
        report.warn(warning, "correct or remove the setting");
    }
}

fn ports(report: &mut Report, config: &Config, extras: &Extras) {
    let tcp = extras
        .listeners
        .iter()
        .filter(|listener| listener.socket.is_none());
    let mut addresses: Vec<(&str, &HostPort)> =
        tcp.map(|it| ("address", &it.base.address)).collect();
    addresses.extend(
        config
            .has_raft
            .then_some(("cluster_address", &config.cluster_listen)),
    );
    // Holding the sockets reveals two settings that name the same port.
    let mut held = Vec::new();
    for (key, address) in addresses {
        match address.resolve().and_then(TcpListener::bind) {
            Ok(socket) => {
                held.push(socket);
                report.pass(format!("{address} is free"));
            }
            Err(error) => {
                let other = match error.kind() {
                    ErrorKind::AddrInUse => {
                        "or stop what uses it; for a running server, pass -skip=ports"
                    }
                    ErrorKind::PermissionDenied => "or grant CAP_NET_BIND_SERVICE",
                    _ => "to an address of this host",
                };
                report.fail(
                    format!("cannot listen on {address}: {error}"),
                    format!("change the listener's {key} {other}"),
                );
            }
        }
    }
    if config.has_raft
        && let Err(error) = config.cluster_addr.resolve()
    {
        let message = format!(
            "cluster_addr {} does not resolve: {error}",
            config.cluster_addr
        );
        report.warn(
            message,
            "set it to an address that the other nodes can reach",
        );
    }
}

async fn seal(report: &mut Report, extras: &Extras) {
    let seals = &extras.seals;
    if seals.current.is_none() {
        report.pass("shamir: each start needs `holdfast operator unseal`");
    }
    let stanzas = [
        (&seals.current, seals.kind(), Status::Failure),
        (&seals.disabled, "disabled", Status::Warning),
    ];
    for (wrapper, name, severity) in stanzas {
        let Some(wrapper) = wrapper else { continue };
        match wrapper.seal(b"holdfast operator diagnose").await {
            Ok(_) => report.pass(format!("the {name} seal encrypts and decrypts")),
            Err(error) => report.add(
                severity,
                error,
                "check the seal stanza's address, key and credentials",
            ),
        }
    }
}

fn initialize(report: &mut Report, config: &Config, extras: &Extras) {
    if extras.initialize.is_empty() {
        return;
    }
    if config.shared.is_none() && super::storage::seems_initialized(config) {
        return report.pass("the data directory has a cluster, so the requests will not run");
    }
    let (requests, warnings) = match self_init::preview(&extras.initialize.steps) {
        Ok(found) => found,
        Err(reason) => return report.fail(reason, "provide the value, or correct the stanza"),
    };
    let count = requests.len();
    report.pass(format!("{count} requests have their values; none was sent"));
    for warning in warnings {
        report.warn(warning, "set it, and add require_present = true");
    }
    for warning in self_init::lockout_warnings(&requests) {
        report.warn(
            warning,
            "correct the requests or their values before the first start",
        );
    }
}

fn permissions(report: &mut Report, config: &Config, paths: &[PathBuf]) {
    for path in paths {
        forbid_mode(report, path, 0o002, "writable by every user", "o-w");
    }
    for files in config
        .listeners
        .iter()
        .filter_map(|listener| listener.tls.as_ref())
    {
        forbid_mode(report, &files.key, 0o006, "open to every user", "o-rw");
    }
    storage::check_access(report, config);
}

/// Warns if `path` has any of the mode `bits`.
fn forbid_mode(report: &mut Report, path: &Path, bits: u32, problem: &str, change: &str) {
    if path
        .metadata()
        .is_ok_and(|metadata| metadata.mode() & bits != 0)
    {
        let path = path.display();
        report.warn(
            format!("{path} is {problem}"),
            format!("run `chmod {change} {path}`"),
        );
    }
}

fn memory(report: &mut Report, config: &Config) {
    let has_swap =
        std::fs::read_to_string("/proc/swaps").is_ok_and(|list| 1 < list.lines().count());
    match (config.disable_mlock, super::memory::lock_limit()) {
        (false, None) => report.pass("the memory lock limit is unlimited"),
        (false, Some(bytes)) => report.warn(
            format!("memory cannot be locked: the limit is {bytes} bytes"),
            "grant CAP_IPC_LOCK, or set LimitMEMLOCK=infinity or `ulimit -l unlimited`; without swap, set disable_mlock = true",
        ),
        (true, _) if has_swap => report.warn(
            "disable_mlock is set and the host has swap, so secrets may reach the disk",
            "remove disable_mlock, or disable or encrypt the swap",
        ),
        (true, _) => report.pass("disable_mlock is set and the host has no swap"),
    }
}
