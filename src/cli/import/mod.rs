//! `holdfast operator import`: moves a running OpenBao or Vault cluster.
//!
//! Nothing changes before the final snapshot is verified and on disk. From then on the
//! [`Journal`] records each step, so that another run can finish an interrupted one.

mod audit;
mod changes;
mod final_snapshot;
mod journal;
mod source;
mod target;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use holdfast_server::vault::{Survey, survey_snapshot};
use hyper::Method;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::client::{Client, Connection, SourceConnection, variable};
use super::snapshot::{download, effects, readable_bytes, send_archive, unsupported};
use final_snapshot::FinalSnapshot;
use journal::{Journal, Phase};
use source::Source;
use target::Target;

pub(super) const HELP: &str = "\
The command rehearses first, and changes nothing until you confirm that the clients are held. It
then takes a final snapshot, seals the source, restores the snapshot, unseals and verifies. The
target's data, tokens and keys are replaced by the source's.

It asks for a root token of the source, unless HOLDFAST_FROM_TOKEN is set, and for the source's
unseal keys, unless it has an auto seal. Without a terminal it reads one line for each from
standard input.

To finish an interrupted import, run the command again with the same -work-dir.";

/// The time for which no client may write before the source is sealed.
const QUIET: Duration = Duration::from_millis(200);
const SNAPSHOT_ATTEMPTS: usize = 10;
const SEALING_RETRIES: usize = 10;
/// For sealing the source and an election on the target.
const PAUSE_FIXED: Duration = Duration::from_secs(3);
const UNFINISHED: &str = "the import is unfinished: keep the clients held and run the command \
                          again, or unseal the source to go back";
const NOT_RESTORED: &str = "nothing was restored: first unseal the source's sealed nodes, and \
                            check that every client is held";

#[derive(Args, Debug)]
pub(super) struct Import {
    /// Only rehearse.
    #[arg(long)]
    dry_run: bool,
    /// Continue although Holdfast does not serve some of the source's features.
    #[arg(long)]
    allow_unsupported: bool,
    /// Continue although the target has mounts, whose data is lost.
    #[arg(long)]
    overwrite: bool,
    /// Do not check that the target's nodes can use the source's audit devices.
    #[arg(long)]
    skip_audit_check: bool,
    /// Do not ask before the cutover: the clients are already held.
    #[arg(long)]
    yes: bool,
    /// Folder for the final snapshot and the record of progress.
    #[arg(long, value_name = "DIR", default_value = "holdfast-import")]
    work_dir: PathBuf,
    #[command(flatten)]
    source: SourceConnection,
    #[command(flatten)]
    target: Connection,
}

/// The unseal keys of the source; none under an auto seal.
type Keys = Vec<Zeroizing<String>>;

pub(super) async fn run(flags: &Import) -> anyhow::Result<()> {
    let token = match variable("FROM_TOKEN") {
        Some(token) => Zeroizing::new(token),
        None => read_secret("root token of the source")?,
    };
    let from = flags.source.client()?.with_token(&token);
    let to = flags.target.client()?;
    let keys;
    let (mut journal, last, begun) = match interrupted(flags, &from, &to).await? {
        Some((journal, is_sealed)) => {
            keys = (resume(flags, &journal, is_sealed).await).context(UNFINISHED)?;
            (journal, None, None)
        }
        None => {
            let (source, target);
            (source, target, keys) = rehearse(flags, &from, &to).await?;
            if flags.dry_run {
                return Ok(());
            }
            if !flags.yes {
                confirm("Hold all clients of the source now. When they are held")?;
            }
            let begun = Instant::now();
            let taken = take_final_snapshot(flags, &from, &to, (source, target, &keys)).await;
            let (journal, last) =
                taken.context("nothing was changed, and the source still serves")?;
            (journal, Some(last), Some(begun))
        }
    };
    let moved = cut_over(&mut journal, last, &from, &to, &keys).await;
    moved.context(UNFINISHED)?;
    if let Some(begun) = begun {
        println!("The cutover took {:.1} s.", begun.elapsed().as_secs_f64());
    }
    println!("Success! Release the clients to {}.", to.address());
    print_way_back(&journal);
    Ok(())
}

/// The journal of an earlier run that has begun to seal the source, unless the source serves again.
/// Also returns whether the source is known to be sealed.
async fn interrupted(
    flags: &Import,
    from: &Client,
    to: &Client,
) -> anyhow::Result<Option<(Journal, bool)>> {
    let Some(journal) = Journal::read(&flags.work_dir)? else {
        return Ok(None);
    };
    ensure!(
        (&journal.source.address, &journal.target.address) == (&from.address(), &to.address()),
        "{} belongs to the import from {} to {}: use those addresses, or another -work-dir",
        flags.work_dir.display(),
        journal.source.address,
        journal.target.address
    );
    match journal.source.serves(from).await? {
        Some(true) if Phase::Restored <= journal.phase => bail!(
            "the source serves again after it was imported, so both clusters may hold new \
             writes. Seal the source to keep the target, or use another -work-dir to replace \
             the target's data"
        ),
        None if journal.phase == Phase::Done => bail!(
            "{} holds an import that has finished: use another -work-dir for a new one",
            flags.work_dir.display()
        ),
        Some(true) => Ok(None),
        serves => Ok(Some((journal, serves.is_some()))),
    }
}

async fn resume(flags: &Import, journal: &Journal, is_sealed: bool) -> anyhow::Result<Keys> {
    let state = if is_sealed {
        "is sealed"
    } else {
        "is not responding"
    };
    let taken = &journal.taken;
    eprintln!("the source {state}: continuing the import of its snapshot of {taken}");
    ensure!(!flags.dry_run, "-dry-run cannot finish it");
    let keys = read_keys(journal.source.key_count)?;
    survey(&journal.snapshot(), &keys).await?;
    // A source that does not answer here may still serve its clients.
    if journal.phase != Phase::Done && !(flags.yes && is_sealed) {
        confirm("If the source is sealed or stopped, and no client has written to it since then")?;
    }
    Ok(keys)
}

/// Changes neither side.
async fn rehearse(
    flags: &Import,
    from: &Client,
    to: &Client,
) -> anyhow::Result<(Source, Target, Keys)> {
    let source = Source::discover(from).await.context("source")?;
    let target = Target::discover(to).await.context("target")?;
    ensure!(
        source.seal_type == target.seal_type,
        "the source has a {} seal and the target a {} seal: give the target the source's seal, \
         and migrate to another one afterwards",
        source.seal_type,
        target.seal_type
    );
    ensure!(
        target.mounts.is_empty() || flags.overwrite,
        "the import would replace the target's data, including {}: save a snapshot of the \
         target and pass -overwrite",
        target.mounts.join(", ")
    );
    let keys = read_keys(source.key_count)?;
    journal::create_folder(&flags.work_dir)?;
    let file = tempfile::NamedTempFile::new_in(&flags.work_dir).context("-work-dir")?;
    let begun = Instant::now();
    let saving = async { download(&source.active(from).await?, "", file.path()).await };
    let (length, _) = saving.await.context("save a snapshot of the source")?;
    let mut items = survey(file.path(), &keys).await?.unsupported;
    let saved = begun.elapsed();
    let examined = send_archive(to, file.path(), true, true).await;
    let (mut examined, _) = examined.context("rehearse the restore")?;
    // A restore reads the archive as a dry run does, and then replicates it.
    let pause = QUIET + saved + 3 * (begun.elapsed() - saved) + PAUSE_FIXED;
    if keys.is_empty() {
        ensure!(
            examined["seals"] == false,
            "the target does not open the source's snapshot: initialize it with the same seal \
             key as the source"
        );
        items = examined["unsupported"].take();
    }
    println!(
        "Rehearsal: {} entries ({}) from a cluster of {} to one of {}. Expect a pause of about {} s.",
        examined["entries"],
        readable_bytes(length),
        source.nodes.len(),
        target.nodes.len(),
        pause.as_secs_f64().ceil()
    );
    print!("{}", effects(&examined));
    if items.is_array() {
        print!("{}", unsupported(&json!({"unsupported": items})));
    }
    check_support(flags, &items)?;
    if !flags.skip_audit_check {
        for failure in audit::check(from, to, &target).await? {
            println!("will accept no record: {failure}");
        }
    }
    Ok((source, target, keys))
}

fn check_support(flags: &Import, items: &Value) -> anyhow::Result<()> {
    // Vault creates this mount by itself.
    let is_used = |item: &Value| item["kind"] != "agent_registry secrets engine";
    match items.as_array() {
        _ if flags.allow_unsupported => Ok(()),
        Some(items) if !items.iter().any(is_used) => Ok(()),
        Some(_) => bail!(
            "the source uses features that Holdfast does not serve, so nothing was changed: \
             remove them, or pass -allow-unsupported"
        ),
        None => bail!(
            "the source's tables, policies and identities are too large to check for unsupported \
             features: pass -allow-unsupported"
        ),
    }
}

/// Takes snapshots until no client has written between the last two.
async fn take_final_snapshot<'a>(
    flags: &Import,
    from: &Client,
    to: &'a Client,
    (source, target, keys): (Source, Target, &'a Keys),
) -> anyhow::Result<(Journal, FinalSnapshot<'a>)> {
    let path = Journal::begin(&flags.work_dir)?;
    let mut last = FinalSnapshot::take(&source.active(from).await?, path, keys, to).await?;
    for _ in 0..SNAPSHOT_ATTEMPTS {
        let active = source.active(from).await?;
        let (inventory, ()) = tokio::join!(inventory(&active), tokio::time::sleep(QUIET));
        // A device may have failed, or been added, since the rehearsal.
        if !flags.skip_audit_check {
            audit::check(from, to, &target).await?;
        }
        if let Some(place) = last.refresh(&active).await? {
            eprintln!("a client has written to {place} in the source; checking again");
            continue;
        }
        let is_ready = !target.is_replaced(to).await.context("target")?;
        ensure!(is_ready, "the target was sealed or initialized meanwhile");
        if !keys.is_empty() {
            check_support(flags, &last.survey.unsupported)?;
        }
        let found = (inventory?, last.survey.is_from_vault);
        let journal = Journal::create(&flags.work_dir, source, target, found)?;
        return Ok((journal, last));
    }
    bail!("the source keeps changing: hold every client, and run the command again")
}

/// Seals the source so that `last` holds all that it has served. Returns the standbys that refuse.
async fn seal_source(
    journal: &Journal,
    from: &Client,
    mut last: Option<FinalSnapshot<'_>>,
) -> anyhow::Result<Vec<String>> {
    let check = |written: Option<String>| match written {
        None => Ok(()),
        Some(place) => Err(anyhow!(
            "the source changed after the final snapshot, because a client wrote to {place}"
        )),
    };
    // A change to a source that stood still is probably a client's, so look before any sealing.
    if let Some(last) = last.as_mut().filter(|last| !last.is_source_busy) {
        check(last.refresh(&journal.source.active(from).await?).await?)?;
    }
    let mut reason = String::new();
    for round in 0..journal.source.nodes.len() + SEALING_RETRIES {
        let active = match journal.source.seal_standbys(from).await? {
            ControlFlow::Continue(active) => active,
            ControlFlow::Break(_) if round == 0 && last.is_some() => {
                bail!("the source stopped serving before its last check")
            }
            ControlFlow::Break(unsealed) => return Ok(unsealed),
        };
        if let Some(last) = &mut last
            && !last.is_current(&active).await?
        {
            // If this run ends now, the next must not restore the outdated snapshot.
            journal.discard()?;
            check(last.refresh_and_seal(&active).await?)?;
        } else if let Err(error) = source::seal_node(&active).await {
            reason = format!(": {error:#}");
            tokio::time::sleep(QUIET).await;
        }
    }
    bail!("failed to seal a majority of the source's voters{reason}")
}

/// `last` is `None` if an earlier run took the final snapshot.
async fn cut_over(
    journal: &mut Journal,
    last: Option<FinalSnapshot<'_>>,
    from: &Client,
    to: &Client,
    keys: &Keys,
) -> anyhow::Result<()> {
    if journal.phase == Phase::Sealing {
        eprintln!("sealing the source");
        let is_resumed = last.is_none();
        let mut unsealed = seal_source(journal, from, last).await;
        if unsealed.is_err() && !is_resumed {
            journal.discard()?;
            unsealed = unsealed.context(NOT_RESTORED);
        }
        for address in unsealed? {
            eprintln!("{address} cannot be sealed. It has no quorum; stop it when convenient");
        }
        journal.advance(Phase::Restoring)?;
    }
    // Once clients may have written to the target, it must never be restored again. But one that
    // still has an id of its own was only sealed when an earlier run looked.
    let has_own_id = journal.target.cluster_id != journal.source.cluster_id;
    let may_restore =
        journal.phase == Phase::Restoring || (journal.phase < Phase::Done && has_own_id);
    if may_restore && !journal.target.is_replaced(to).await? {
        eprintln!("restoring the snapshot");
        let restored = send_archive(to, &journal.snapshot(), true, false).await;
        restored.context("restore the snapshot")?;
        journal.advance(Phase::Restored)?;
    } else if journal.phase == Phase::Restoring {
        // The source's keys and token would open the earlier data too.
        ensure!(
            has_own_id,
            "the target is sealed and may still hold an earlier copy of the source: unseal every \
             node of the target first"
        );
        journal.advance(Phase::Restored)?;
    }
    let to = to.with_token(from.token());
    // An unseal restarts Raft, so first every node must have received the restore. A later run
    // cannot wait for that again: a node that is unsealed alone has no quorum to serve with.
    if journal.phase == Phase::Restored {
        journal.target.await_restore(&to, keys).await?;
        journal.advance(Phase::Unsealing)?;
    }
    journal.target.unseal(&to, keys).await?;
    if journal.phase == Phase::Unsealing {
        let found = inventory(&to).await.context("verify the target")?;
        let differing = differences(&found, &journal.inventory);
        ensure!(
            differing.is_empty(),
            "the target differs from the source in {}, which another run will not change",
            differing.join(", ")
        );
        if let Err(error) = target::rotate_due_passwords(&to).await {
            eprintln!("a static role's password may be outdated until it is rotated: {error:#}");
        }
        journal.advance(Phase::Done)?;
    }
    Ok(())
}

/// The mounts and policies that only one inventory has.
fn differences(one: &Value, other: &Value) -> Vec<String> {
    let items = |inventory: &Value| -> BTreeSet<String> {
        let mounts = inventory["mounts"].as_object().into_iter().flatten();
        let policies = inventory["policies"].as_array().into_iter().flatten();
        // Vault stores this policy, and does not list it.
        let policies = policies.filter(|name| *name != "control-group");
        let mounts = mounts.map(|(path, accessor)| format!("mount {path} {accessor}"));
        mounts
            .chain(policies.map(|name| format!("policy {name}")))
            .collect()
    };
    items(one)
        .symmetric_difference(&items(other))
        .cloned()
        .collect()
}

fn print_way_back(journal: &Journal) {
    let (program, format) = match journal.is_from_vault {
        true => ("vault", " -format=vault"),
        false => ("bao", ""),
    };
    println!(
        "
The source's unseal keys and tokens now apply to Holdfast. Keep the source sealed or stopped;
under an auto seal, a restart unseals it. Its last state is in {}.

To go back, hold the clients and then:
  1. holdfast operator raft snapshot save{format} back.snap
  2. Seal or stop Holdfast, and unseal the source's nodes.
  3. {program} operator raft snapshot restore -address={} -force back.snap
If no client has written to Holdfast, step 2 is enough.",
        journal.snapshot().display(),
        journal.source.address
    );
}

/// The mounts with their accessors, and the names of the policies.
async fn inventory(client: &Client) -> anyhow::Result<Value> {
    let mut mounts = mounts(client).await?;
    for mount in mounts.values_mut() {
        *mount = mount["accessor"].clone();
    }
    let listed = get(client, "sys/policies/acl?list=true").await?;
    let names = listed["data"]["keys"].as_array().into_iter().flatten();
    let mut policies: Vec<&str> = names.filter_map(Value::as_str).collect();
    policies.sort_unstable();
    Ok(json!({"mounts": mounts, "policies": policies}))
}

/// The secrets engines and auth methods, by path.
async fn mounts(client: &Client) -> anyhow::Result<Map<String, Value>> {
    let mut mounts = Map::new();
    for (table, prefix) in [("sys/mounts", ""), ("sys/auth", "auth/")] {
        let listed = get(client, table).await?;
        for (path, mount) in listed["data"].as_object().into_iter().flatten() {
            mounts.insert(format!("{prefix}{path}"), mount.clone());
        }
    }
    Ok(mounts)
}

async fn get(client: &Client, path: &str) -> anyhow::Result<Value> {
    client.call(Method::GET, path, &Value::Null).await
}

async fn survey(path: &Path, keys: &Keys) -> anyhow::Result<Survey> {
    let file = File::open(path).with_context(|| format!("read {}", path.display()))?;
    let surveyed = survey_snapshot(file, keys).await;
    surveyed.context("check the source's snapshot")
}

fn read_keys(count: u64) -> anyhow::Result<Keys> {
    let read = |number| read_secret(&format!("source's unseal key {number} of {count}"));
    (1..=count).map(read).collect()
}

fn read_secret(name: &str) -> anyhow::Result<Zeroizing<String>> {
    let secret = match io::stdin().is_terminal() {
        true => rpassword::prompt_password(format!("Enter the {name} (hidden): ")).map(Into::into),
        false => read_line(),
    };
    let secret: Zeroizing<String> = secret.with_context(|| format!("read the {name}"))?;
    ensure!(!secret.trim().is_empty(), "the {name} is missing");
    Ok(secret.trim().to_owned().into())
}

fn read_line() -> io::Result<Zeroizing<String>> {
    use io::{BufRead, Read};
    let mut line = Zeroizing::new(String::with_capacity(4096));
    io::stdin().lock().take(4096).read_line(&mut line)?;
    Ok(line)
}

fn confirm(condition: &str) -> anyhow::Result<()> {
    eprintln!("{condition}, type yes:");
    let answer = read_line().context("read the answer")?;
    ensure!(answer.trim() == "yes", "canceled");
    Ok(())
}

/// The command seals and unseals each node, which it cannot do through a load balancer.
fn check_distinct<'a>(addresses: impl Iterator<Item = &'a String>) -> anyhow::Result<()> {
    let mut seen = BTreeSet::new();
    for address in addresses.filter(|address| !address.is_empty()) {
        ensure!(
            seen.insert(address),
            "several nodes have the api_addr {address}: give each its own"
        );
    }
    Ok(())
}
