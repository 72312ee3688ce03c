//! `holdfast operator raft snapshot drill`: proves a backup on a temporary node.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use holdfast_server::vault::{Proof, RestoreOptions, emergency_unseal, snapshots};
use zeroize::Zeroizing;

use super::transfer::lines;
use super::{key_file, print_table, source};
use crate::cli::ending::Ending;
use crate::cli::server::Server;
use crate::cli::signals::Signals;
use crate::cli::{dev, logging, memory, seal_config};
use crate::config::{Extras, LogFormat};
use crate::vault::{Seals, UnsealRequest, Vault};

/// Long enough for the retries of one call to a key service.
const AUTO_UNSEAL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(50);

/// Flags of `drill`.
#[derive(Args, Debug)]
pub struct Drill {
    /// A snapshot archive, or - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// A file with unseal keys or the output of `operator init`, or - for standard input;
    /// repeatable. Default: read a pipe, or prompt for them.
    #[arg(long, value_name = "FILE")]
    unseal_key_file: Vec<PathBuf>,
    /// For an auto seal: a server configuration, or a file with only its seal stanza.
    #[arg(long, value_name = "PATH")]
    config: Vec<PathBuf>,
}

pub(super) async fn drill(flags: &Drill) -> anyhow::Result<Ending> {
    let mut signals = Signals::listen(false)?;
    memory::disable_core_dumps().context("disable core dumps")?;
    let inputs = flags.unseal_key_file.iter().chain([&flags.file]);
    ensure!(
        inputs.filter(|it| *it == Path::new("-")).count() <= 1,
        "standard input can give either the snapshot or its keys: name a file for the other"
    );
    let input = source::input(&flags.file)?;
    let folder = tempfile::Builder::new().prefix("holdfast-drill-").tempdir();
    let folder = folder.context("create the node's directory in TMPDIR")?;
    let server = start(folder.path(), seals(&flags.config)?).await?;
    let proof = tokio::select! {
        proof = prove(&server.vault, input.path(), flags) => proof,
        _ = signals.exit() => Err(anyhow::anyhow!("interrupted")),
    };
    server.close().await;
    folder.close().context("remove the node's directory")?;
    Ok(report(&proof?))
}

/// Nothing else of a server's configuration applies to the temporary node.
fn seals(paths: &[PathBuf]) -> anyhow::Result<Seals> {
    if paths.is_empty() {
        return Ok(Seals::default());
    }
    let (current, disabled) = seal_config::read(paths).context("-config")?;
    let current = Some(current);
    Ok(Seals { current, disabled })
}

/// The node has no API listener, so no other process can use it.
async fn start(folder: &Path, seals: Seals) -> anyhow::Result<Server> {
    let free = std::net::TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr());
    let port = free.context("find a free port on loopback")?.port();
    let mut config = dev::config(&format!("127.0.0.1:{}", port - 1), "error")?;
    config.storage.path = Some(folder.join("data"));
    config.listeners.clear();
    let mut extras = Extras::default();
    (extras.is_drill, extras.seals) = (true, seals);
    Server::start(
        config,
        extras,
        logging::start("error", LogFormat::Standard)?,
    )
    .await
}

async fn prove(vault: &Vault, path: &Path, flags: &Drill) -> anyhow::Result<Proof> {
    let open = || File::open(path).with_context(|| format!("read {}", flags.file.display()));
    let options = RestoreOptions {
        drill: true,
        ..RestoreOptions::default()
    };
    let restoring = async |file| {
        vault
            .snapshot_apply(snapshots::accept(vault, None, file, options).await?)
            .await
    };
    let examined = snapshots::examine(vault, None, open()?, options).await;
    let examined = examined.map_err(|error| match error.to_string().contains("seal stanza") {
        true => anyhow::anyhow!("{error}: pass it with -config"),
        false => error.into(),
    });
    let examined = examined.context("restore the snapshot")?.data;
    let is_auto = examined.is_some_and(|it| it.get("seal_type").is_some_and(|it| it != "shamir"));
    restoring(open()?).await.context("restore the snapshot")?;
    match is_auto && !flags.config.is_empty() {
        true => auto_unseal(vault).await?,
        false => unseal(vault, flags, is_auto).await?,
    }
    Ok(snapshots::prove(vault, open()?).await?)
}

async fn auto_unseal(vault: &Vault) -> anyhow::Result<()> {
    let begun = Instant::now();
    while vault.seal_status().await.sealed {
        if let Some(reason) = vault.auto_seal_status().await.warning {
            bail!("the seal does not open the snapshot: {reason}");
        }
        ensure!(
            begun.elapsed() < AUTO_UNSEAL_TIMEOUT,
            "the seal did not open the snapshot in time"
        );
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Recovery keys open a snapshot that was saved with emergency unseal.
async fn unseal(vault: &Vault, flags: &Drill, is_emergency: bool) -> anyhow::Result<()> {
    let (files, mut shares) = (flags.unseal_key_file.clone(), Vec::new());
    let is_piped = files.is_empty() && flags.file != Path::new("-") && !io::stdin().is_terminal();
    for path in files.iter().cloned().chain(is_piped.then(|| "-".into())) {
        // A pipe may block, and a signal must still end the drill.
        shares.extend(tokio::task::spawn_blocking(move || key_file::read(&path)).await??);
    }
    let (mut shares, mut status) = (shares.into_iter(), vault.seal_status().await);
    while status.sealed {
        let key = match shares.next() {
            Some(share) => share,
            None if files.is_empty() && io::stdin().is_terminal() => {
                let prompt = format!(
                    "Key {} of {} (hidden): ",
                    status.progress + 1,
                    status.threshold
                );
                let share =
                    tokio::task::spawn_blocking(|| rpassword::prompt_password(prompt)).await?;
                Zeroizing::new(share.context("read the key")?)
            }
            None => bail!(
                "the snapshot needs {} different keys, and {} were given: put them in -unseal-key-file",
                status.threshold,
                status.progress
            ),
        };
        let request = UnsealRequest {
            key: Some(key),
            ..UnsealRequest::default()
        };
        let unsealed = match is_emergency {
            true => emergency_unseal(vault, request).await,
            false => vault.unseal(request).await,
        };
        status = unsealed.context(
            "the keys do not open the snapshot: give those of the time when it was saved",
        )?;
    }
    Ok(())
}

fn report(proof: &Proof) -> Ending {
    let rows = proof
        .mounts
        .iter()
        .map(|((path, kind), [entries, bytes, failed])| {
            let row = [
                kind.clone(),
                entries.to_string(),
                bytes.to_string(),
                failed.to_string(),
            ];
            (path.escape_debug().to_string(), row)
        });
    print_table(["mount", "type", "entries", "bytes", "unreadable"], rows);
    print!("\n{}", lines("not supported", &proof.unsupported));
    print!("{}", lines("warning", &proof.audit_devices));
    if !proof.is_sealed {
        println!(
            "its checksums are not sealed with these keys, so a running cluster restores it only with -force"
        );
    }
    proof
        .failures
        .iter()
        .for_each(|key| println!("cannot be decrypted: {key:?}"));
    match proof.failures.is_empty() {
        true => println!("usable: the snapshot restores and unseals, and every entry decrypts"),
        false => println!("damaged: the snapshot restores, but has entries that do not decrypt"),
    }
    if proof.failures.is_empty() {
        Ending::Fine
    } else {
        Ending::Damaged
    }
}
