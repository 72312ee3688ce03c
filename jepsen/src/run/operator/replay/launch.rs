//! Starts a driver under the scheduler, watches it from outside, and collects what it leaves.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::time::{ClockId, clock_gettime};

use super::super::step::{self, CLUSTERS, NODES};
use super::driver::{Ending, PROGRESS, REPORT, Report, TASK, Task};
use super::plan::Plan;
use crate::scheduler::CLI_NODE;

/// No computation takes this long, even in a debug build.
const STUCK: Duration = Duration::from_secs(60);
/// The same for a thread that sleeps in the kernel.
const BLOCKED: Duration = Duration::from_secs(5);
/// A run of months has a tenth of this.
const SWITCHES_MAX: u64 = 100_000_000;
/// Turns off RDRAND in AWS-LC.
const WITHOUT_RDRAND: &str = "~0x4000000000000000";

/// A finished run. Dropping it removes its files.
pub struct Run {
    /// With the actions that the run has begun.
    pub plan: Plan,
    pub report: Report,
    /// Covers the schedule and the start of everything that was written or sent.
    pub hash: u64,
    folder: PathBuf,
    _lock: File,
}

impl Run {
    pub fn execute(plan: &Plan, task: &Task) -> anyhow::Result<Self> {
        let (folder, lock) = claim_folder(plan.seed)?;
        let mut run = Self {
            plan: plan.clone(),
            report: Report::default(),
            hash: 0,
            folder,
            _lock: lock,
        };
        let (file, task) = (
            |name| run.folder.join(name),
            Task {
                plan: plan.to_string(),
                ..task.clone()
            },
        );
        fs::write(file(TASK), serde_json::to_vec(&task)?)?;
        let (world, _) = (
            File::create_new(file("world"))?,
            File::create(file("timeline"))?,
        );
        let mut driver = Command::new(std::env::current_exe()?)
            .arg("drive")
            .current_dir(&run.folder)
            .env_clear()
            .envs([
                ("PATH", "/usr/bin:/bin"),
                ("OPENSSL_ia32cap", WITHOUT_RDRAND),
            ])
            .envs([
                ("TMPDIR", &run.folder),
                ("HOME", &run.folder),
                ("LD_PRELOAD", &library()?),
            ])
            .envs([
                ("SCHEDULER_FILE", file("world")),
                ("SCHEDULER_TIMELINE", file("timeline")),
            ])
            .env("SCHEDULER_SEED", plan.seed.to_string())
            .stdin(task.pause.map_or_else(Stdio::null, |_| Stdio::inherit()))
            .spawn()?;
        let hang = watch(&mut driver, &world, task.pause.is_some());
        let _ = (driver.kill(), driver.wait());
        run.report = match hang? {
            Some(ending) => Report {
                ending,
                ..Report::default()
            },
            None => serde_json::from_slice(
                &fs::read(file(REPORT)).with_context(|| format!("the driver failed on\n{plan}"))?,
            )?,
        };
        run.hash = header(&world)[1];
        run.plan.actions = step::parse(&fs::read_to_string(file(PROGRESS)).unwrap_or_default())?;
        Ok(run)
    }

    /// The operator's commands, the faults and the logs of all nodes, in the order in which they happened.
    pub fn timeline(&self) -> anyhow::Result<String> {
        let (mut timeline, mut start) = (String::new(), None);
        for line in String::from_utf8_lossy(&fs::read(self.folder.join("timeline"))?).lines() {
            let [time, node, text] = Vec::from_iter(line.splitn(3, ' '))[..] else {
                continue;
            };
            let time: u64 = time.parse()?;
            let seconds = (time - *start.get_or_insert(time)) as f64 / 1e9;
            let name = name_of(node.parse()?);
            let receiver = text.rsplit_once("send to node ");
            let text = match receiver.and_then(|(start, node)| Some((start, node.parse().ok()?))) {
                Some((start, node)) => &format!("{start}send to {}", name_of(node)),
                None => text,
            };
            // A log line begins with the time on its node's clock.
            let stamped = text
                .split_once("Z ")
                .filter(|(stamp, _)| stamp.starts_with("20") && stamp.len() < 30);
            writeln!(
                timeline,
                "{seconds:>11.6} {name:<3} {}",
                stamped.map_or(text, |it| it.1)
            )?;
        }
        Ok(timeline)
    }
}

/// The operator and their clients are node 0.
fn name_of(node: usize) -> String {
    match node {
        0 => "$".to_owned(),
        CLI_NODE => "cli".to_owned(),
        _ => [
            CLUSTERS[(node - 1) / NODES.len()],
            NODES[(node - 1) % NODES.len()],
        ]
        .concat(),
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// The folder that all of this user's campaigns share.
fn shared_folder() -> anyhow::Result<PathBuf> {
    let parent = std::env::temp_dir().join(format!(
        "holdfast-replay-{}",
        rustix::process::getuid().as_raw()
    ));
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&parent)?;
    Ok(parent.canonicalize()?)
}

/// One of `cpus` that no job of any campaign has, for as long as the file is open.
pub fn claim_cpu(cpus: &[usize]) -> anyhow::Result<Option<(usize, File)>> {
    for &cpu in cpus {
        let lock = File::create(shared_folder()?.join(format!("cpu-{cpu}.lock")))?;
        if lock.try_lock().is_ok() {
            return Ok(Some((cpu, lock)));
        }
    }
    Ok(None)
}

/// Paths end up in what servers send and store, so a seed gets the same folder whenever that is free.
fn claim_folder(seed: u64) -> anyhow::Result<(PathBuf, File)> {
    let parent = shared_folder()?;
    for slot in 0..1000 {
        let folder = parent.join(format!("{:03}", (seed % 1000 + slot) % 1000));
        let lock = File::create(folder.with_extension("lock"))?;
        if lock.try_lock().is_ok() {
            let _ = fs::remove_dir_all(&folder);
            fs::create_dir(&folder)?;
            return Ok((folder, lock));
        }
    }
    bail!("{} has no free folder", parent.display())
}

/// Cargo builds the scheduler as a dependency of this program, in a folder for each configuration.
fn library() -> anyhow::Result<PathBuf> {
    let parent = std::env::current_exe()?.with_file_name("build/scheduler");
    let builds = fs::read_dir(&parent).into_iter().flatten().flatten();
    let paths = builds.map(|it| it.path().join("out/libscheduler.so"));
    let dated = paths.filter_map(|it| Some((it.metadata().ok()?.modified().ok()?, it)));
    let newest = dated.max().map(|(_, path)| path);
    newest.with_context(|| format!("{} has no libscheduler.so", parent.display()))
}

/// The number of switches, the hash, and the process and thread that have the turn.
fn header(world: &File) -> [u64; 4] {
    let mut bytes = [[0; 8]; 4];
    let _ = world.read_at(bytes.as_flattened_mut(), 0);
    bytes.map(u64::from_ne_bytes)
}

/// Waits for the driver to exit. Returns a violation if a thread keeps the turn instead.
///
/// While the turn stays, this thread spins and measures its own CPU time. It has the run's CPU and
/// priority, so a busy host slows both alike and causes no false alarm.
fn watch(driver: &mut Child, world: &File, is_debugged: bool) -> anyhow::Result<Option<Ending>> {
    let exit = pidfd_open(Pid::from_child(driver), PidfdFlags::empty())?;
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime));
    let (mut last, mut since, mut pause) = (u64::MAX, cpu_time()?, Timespec::default());
    while poll(&mut [PollFd::new(&exit, PollFlags::IN)], Some(&pause))? == 0 {
        let [switches, _, pid, tid] = header(world);
        pause.tv_sec = 0;
        if std::mem::replace(&mut last, switches) != switches || is_debugged {
            (since, pause.tv_sec) = (cpu_time()?, 1);
        }
        let elapsed = cpu_time()? - since;
        let read = |name| {
            fs::read_to_string(Path::new(&format!("/proc/{pid}/task/{tid}")).join(name))
                .unwrap_or_default()
        };
        let state = read("stat")
            .rsplit(") ")
            .next()
            .and_then(|it| it.chars().next());
        let claim = match state {
            _ if SWITCHES_MAX < switches => "threads wake each other without end",
            None | Some('Z') if BLOCKED < elapsed => "a process crashes",
            Some('S') if BLOCKED < elapsed => "a thread blocks outside the scheduler",
            _ if STUCK < elapsed => "a thread spins outside the scheduler",
            _ => continue,
        };
        let (name, command, call) = (
            read("comm"),
            read("cmdline").replace('\0', " "),
            read("syscall"),
        );
        let call = call.split(' ').next().unwrap_or_default().trim();
        let detail = format!(
            "thread {:?} of `{}`, in system call {call} ({})",
            name.trim(),
            command.trim(),
            read("wchan")
        );
        return Ok(Some(Ending::Invalid {
            claim: claim.to_owned(),
            detail,
        }));
    }
    Ok(None)
}
