//! The driver's commands. It reads them as links, such as `/scheduler/arm 7`, and so needs no
//! unsafe code.

use std::ffi::CStr;
use std::io::Write;

use libc::c_char;

use crate::turn::Me;
use crate::world::{NEVER, Sickness, State, world};

hook! {
    fn readlink(path: *const c_char, buffer: *mut c_char, length: usize) -> isize = |me, real| {
        let text = CStr::from_ptr(path).to_string_lossy();
        let Some(command) = text.strip_prefix("/scheduler/") else {
            return real(path, buffer, length);
        };
        let mut buffer = std::slice::from_raw_parts_mut(buffer.cast(), length);
        buffer.write(execute(me, command).as_bytes()).unwrap_or(0) as isize
    };
}

/// Durations are in nanoseconds.
fn execute(me: Me, command: &str) -> String {
    let (world, fuse, tuning) = (world(), &world().fuse, &world().tuning);
    let (name, text) = command.split_once(' ').unwrap_or((command, ""));
    let numbers = Vec::from_iter(text.split(' ').map_while(|it| it.parse::<i64>().ok()));
    let node = |number: i64| &world.nodes[number as usize];
    match (name, &numbers[..]) {
        ("note", _) => crate::effects::record(me, text.as_bytes()),
        ("effects", []) => return fuse.effects.get().to_string(),
        ("tune", &[disk, network, stalls]) => {
            tuning.disk.set(disk as u64);
            tuning.network.set(network as u64);
            tuning.stalls.set(stalls as u64);
        }
        ("trace", []) => tuning.is_tracing.set(true),
        ("arm", &[effect]) => {
            fuse.target.set(effect as u64 + fuse.effects.get());
            fuse.origin.set(fuse.effects.get());
            fuse.is_armed.set(true);
        }
        // Returns the node and the effect, unless the fuse is released first.
        ("await", []) => {
            while fuse.is_armed.get() && fuse.held.get().is_none() {
                me.block(State::Polling, 0, NEVER);
            }
            if fuse.held.get().is_some() {
                return String::from_utf8_lossy(&fuse.description.get()).replace('\0', "");
            }
        }
        ("release", &[stall, resets]) => {
            fuse.target.set(0);
            fuse.is_armed.set(false);
            fuse.resets.set(resets != 0);
            if let Some(thread) = fuse.held.take() {
                world.threads[thread]
                    .deadline
                    .set(world.after(stall as u64));
            }
            world.wake_pollers(Some(0), 0);
        }
        ("pass", &[duration]) => world.now.set(world.after(duration as u64)),
        ("clock", &[at, offset]) => node(at).clock_offset.set(offset),
        ("slow-disk", &[at, delay]) => node(at).disk_delay.set(delay as u64),
        ("fail-disk", &[at, is_on]) => node(at).is_disk_failing.set(is_on != 0),
        ("sicken", &[at]) => node(at).sickness.set(match text.rsplit(' ').next() {
            Some("hung-disk") => Sickness::HungDisk,
            Some("hung-reads") => Sickness::HungReads,
            Some("hung-checkpoints") => Sickness::HungCheckpoints,
            Some("failed-checkpoints") => Sickness::FailedCheckpoints,
            Some("stuck-apply") => Sickness::StuckApply,
            _ => Sickness::None,
        }),
        ("fill", &[at, left]) => {
            let folder = text.splitn(3, ' ').last().unwrap_or_default();
            node(at)
                .capacity
                .set(crate::disk::used_bytes(folder.as_ref()) + left as u64);
        }
        ("free", &[at]) => node(at).capacity.set(0),
        ("deafen", &[at, senders]) => {
            node(at).deaf_to.set(senders as u32);
            world.wake_pollers(None, 0);
        }
        // It reads in real time, so nothing else runs meanwhile.
        ("pause", []) => drop(std::io::stdin().read_line(&mut String::new())),
        _ => panic!("unknown command {command:?}"),
    }
    String::new()
}
