//! An *effect* is a change to a file, or a send by a process that is at work on one. The driver
//! can stop a node just before any of them.

use std::fs::File;
use std::io::Write;
use std::sync::{LazyLock, Mutex, PoisonError};

use crate::turn::Me;
use crate::world::{MILLISECOND, NEVER, State, world};

/// How long a change to a file, or a request that is no `GET`, keeps a process at work.
const BUSY_NANOSECONDS: u64 = 20 * MILLISECOND;

pub fn note_work(me: Me) {
    me.process().busy_until.set(world().after(BUSY_NANOSECONDS));
}

/// Call it before the effect. Returns whether the driver wants the effect's connection reset.
pub fn effect(me: Me, describe: impl Fn() -> String) -> bool {
    let (world, fuse) = (world(), &world().fuse);
    if me.process().node.get() == 0 {
        return false;
    }
    let stalls = world.tuning.stalls.get();
    if 0 < stalls && world.random.below(stalls) == 0 {
        me.sleep((MILLISECOND / 10) << world.random.below(10));
    }
    fuse.effects.set(fuse.effects.get() + 1);
    if world.tuning.is_tracing.get() {
        // The number that a fault at this effect would have.
        let number = match fuse.is_armed.get() {
            true => format!(" {}", fuse.effects.get() - fuse.origin.get()),
            false => String::new(),
        };
        record(me, format!("effect{number}: {}", describe()).as_bytes());
    }
    if fuse.effects.get() != fuse.target.get() {
        return false;
    }
    let mut description = [0; 128];
    let _ = write!(
        &mut description[..],
        "{} {}",
        me.process().node.get(),
        describe()
    );
    fuse.description.set(description);
    fuse.held.set(Some(me.thread));
    world.wake_pollers(Some(0), 0);
    me.block(State::Waiting, 0, NEVER);
    fuse.resets.take()
}

/// Adds `text` to the timeline that all processes share: `NANOSECONDS NODE TEXT` on each line.
pub fn record(me: Me, text: &[u8]) {
    static TIMELINE: LazyLock<Option<File>> = LazyLock::new(|| {
        File::options()
            .append(true)
            .open(std::env::var_os("SCHEDULER_TIMELINE")?)
            .ok()
    });
    let (now, node) = (world().now.get(), me.process().node.get());
    for line in String::from_utf8_lossy(text)
        .lines()
        .filter(|it| !it.is_empty())
    {
        if let Some(mut file) = TIMELINE.as_ref() {
            let _ = file.write_all(format!("{now} {node} {line}\n").as_bytes());
        }
    }
}

/// Records each line of a process's standard error, which may arrive in pieces.
pub fn record_output<'a>(me: Me, bytes: impl Iterator<Item = &'a u8>) {
    static PENDING: Mutex<Vec<u8>> = Mutex::new(Vec::new());
    let lines = {
        let mut pending = PENDING.lock().unwrap_or_else(PoisonError::into_inner);
        pending.extend(bytes);
        let end = pending
            .iter()
            .rposition(|it| *it == b'\n')
            .map_or(0, |it| it + 1);
        Vec::from_iter(pending.drain(..end))
    };
    record(me, &lines);
}
