//! Tables in the simulator: who uses them, when they are merged, and their corruption.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::application::Application;
use super::clients::payload;
use super::coverage::PathMark;
use super::dice::Dice;
use super::processes::Ending;
use super::world::{Event, Step, World};
use crate::disk::{BLOCK_BYTES, Disk, MemoryDisk};
use crate::snapshot::TableCare;
use crate::store::{Layered, Layers, View};
use crate::types::{Command, Operation, Transaction};

impl<A: Application> World<A> {
    /// Servers switch to tables at different starts, so that most clusters are mixed for a while.
    pub fn begin_tables(&mut self, seat: usize, salt: u64) {
        self.hit_if_incremental(seat, PathMark::TablesLoaded);
        if A::IS_STORE && !self.plan.seed.is_multiple_of(4) && salt.is_multiple_of(2) {
            self.enable_tables(seat);
        }
        self.plan_merge(seat);
    }

    /// Switches a node to tables, as a completed upgrade would.
    fn enable_tables(&self, seat: usize) {
        if let Some(node) = &self.servers[seat].node {
            // After a failure the node keeps writing full snapshots.
            let _ = node.session.snapshots.files.enable_tables();
        }
    }

    /// `None` if the server has no node, or runs another state machine.
    pub fn store_view(&self, seat: usize) -> Option<Arc<View>> {
        A::as_store(&self.servers[seat].node.as_ref()?.view()).cloned()
    }

    pub fn hit_if_incremental(&mut self, seat: usize, mark: PathMark) {
        if self.store_view(seat).is_some_and(|it| it.is_incremental()) {
            self.coverage.hit_path(mark);
        }
    }

    pub fn plan_merge(&mut self, seat: usize) {
        let server = &mut self.servers[seat];
        if A::IS_STORE && !std::mem::replace(&mut server.is_merging, true) {
            let time = self.disk_dice.below(self.plan.options.disk.snapshot_max);
            let (at, run) = (self.now.max(server.stalled_until).plus(time), server.run);
            self.agenda.add(at, Event::Merge { seat, run });
        }
    }

    /// Steps are tiny, so that checkpoints, snapshots from peers and faults fall between them.
    pub fn merge(&mut self, seat: usize) -> Step {
        let bytes = self.disk_dice.pick(&[1, 100, 10_000]);
        let server = &mut self.servers[seat];
        server.is_merging = false;
        let Some(node) = &server.node else {
            return Ok(());
        };
        let flawed = node.session.snapshots.files.flawed_tables().len();
        let goes_on = node.merge(bytes);
        if node.session.snapshots.files.flawed_tables().len() < flawed {
            self.coverage.hit_path(PathMark::TableRewritten);
        }
        if goes_on {
            server.apply_is_due = true;
            self.coverage.hit_path(PathMark::TablesMerged);
            self.plan_merge(seat);
        }
        self.settle(seat)
    }

    /// Overwrites a whole table or mirror, and sometimes the other of the two.
    pub fn destroy_table(
        &mut self,
        seat: usize,
        path: &Path,
        blocks: u64,
        dice: &mut Dice,
    ) -> Step {
        self.overwrite(seat, path, 0..blocks);
        let other = path.with_extension(dice.pick(&["tbl", "keys"]));
        if let Ok(bytes) = self.servers[seat]
            .disk
            .open(&other)
            .and_then(|it| it.length())
        {
            self.overwrite(seat, &other, 0..bytes / BLOCK_BYTES as u64);
        }
        self.servers[seat].is_rotten = true;
        self.settle(seat)
    }

    fn overwrite(&mut self, seat: usize, path: &Path, blocks: impl Iterator<Item = u64>) {
        let server = &mut self.servers[seat];
        for block in blocks {
            let _ = (server.disk).overwrite(path, block * BLOCK_BYTES as u64, &[0xA5; BLOCK_BYTES]);
        }
        server.rotten_tables.insert(path.to_owned());
        self.story.tell(self.now, || {
            format!("* {}: {} is damaged", server.name, path.display())
        });
    }

    /// Whether a server's state needs a damaged table. It reads all entries, as clients would.
    pub fn has_damage(&self, seat: usize) -> bool {
        let is_suspect = !self.servers[seat].rotten_tables.is_empty();
        let view = is_suspect.then(|| self.store_view(seat));
        view.flatten().is_some_and(|view| {
            view.damage().is_some() || view.parts().flat_map(Layered::scan).any(|it| it.is_err())
        })
    }

    pub fn plan_healing(&mut self, seat: usize) {
        if !self.servers[seat].is_healing && self.has_damage(seat) {
            self.servers[seat].is_healing = true;
            let (at, run) = (self.now.plus_milliseconds(50), self.servers[seat].run);
            self.agenda.add(at, Event::Heal { seat, run });
        }
    }

    /// A turn of the healer.
    pub fn heal_tables(&mut self, seat: usize) -> Step {
        let server = &mut self.servers[seat];
        let Some(node) = &mut server.node else {
            return Ok(());
        };
        (server.is_healing, server.wants_snapshot) = (false, true);
        if node.heal(server.clock.read(self.now)) {
            self.story
                .tell(self.now, || format!("{} reloads its state", server.name));
            self.coverage.hit_path(PathMark::TableLost);
            self.agenda.add(self.now, Event::Start { seat });
            return self.crash(seat, Ending::KeptDisk);
        }
        if !self.has_damage(seat) {
            self.coverage.hit_path(PathMark::TableHealed);
        }
        self.plan_merge(seat);
        self.request_turn(seat);
        self.settle(seat)
    }

    /// L9: every member loses other values of its largest table, and all of them heal.
    pub fn damage_every_member(&mut self, dice: &mut Dice) -> Step {
        let (leader, seats) = self.calm_members()?;
        if seats.len() < 2 || seats.iter().any(|seat| self.servers[*seat].is_rotten) {
            return Ok(());
        }
        seats.iter().for_each(|seat| self.enable_tables(*seat));
        self.write_bulk(leader, 0..BULK_KEYS, dice.roll());
        // Each member could heal alone from its log, so these writes and snapshots remove the
        // segment that holds the values.
        let settings = &self.plan.options.node;
        let small = std::iter::repeat_n(0, settings.trailing_entries as usize);
        for bytes in [settings.segment_bytes as usize].into_iter().chain(small) {
            self.run_until(self.now.plus_milliseconds(100))?;
            let (key, value) = ("padding".to_owned(), vec![0; bytes]);
            let put = Operation::Put {
                key: key.clone(),
                value,
            };
            self.write_operations(leader, vec![put, Operation::Delete { key }]);
        }
        for _ in 0..3 {
            self.await_service("L9: a calm cluster takes no write")?;
            for seat in &seats {
                self.servers[*seat].want_snapshot();
                self.request_turn(*seat);
            }
            self.await_convergence()?;
        }
        // Often only the two members that are asked last keep the values of one parity group each.
        let count = seats.len() as u64;
        let are_scarce = 3 < count || dice.percent(50);
        for (number, &seat) in (0..).zip(&seats) {
            let Some(table) = largest_table(&self.servers[seat].disk) else {
                continue;
            };
            // No value has a part in two of these groups.
            let groups = match count - number {
                _ if !are_scarce => vec![2 * number],
                1 => vec![1],
                2 => vec![4],
                _ => vec![1, 4],
            };
            // Parity restores one page of a group.
            self.overwrite(seat, &table, groups.into_iter().flat_map(|it| [it, it + 8]));
            if number == 0 && dice.percent(50) {
                self.overwrite(seat, &table.with_extension("keys"), 0..2);
            }
            if dice.percent(30) {
                self.crash(seat, Ending::KeptDisk)?;
            }
        }
        if dice.percent(50) {
            // The first member has lost this key, and perhaps its hash too.
            self.write_bulk(leader, 0..1, dice.roll());
        }
        self.heal()?;
        self.await_convergence()?;
        self.coverage.hit_path(PathMark::AllTablesHealed);
        Ok(())
    }

    /// Proposes values of about a page each, in one entry. Clients do not use their keys.
    pub fn write_bulk(&mut self, seat: usize, keys: Range<u64>, salt: u64) {
        let put = |key: u64| Operation::Put {
            key: format!("bulk/{key:02}"),
            value: (salt ^ key).to_le_bytes().repeat(BULK_BYTES as usize / 8),
        };
        self.write_operations(seat, keys.map(put).collect());
    }

    fn write_operations(&mut self, seat: usize, operations: Vec<Operation>) {
        let command = Command::Transaction(Transaction {
            preconditions: Vec::new(),
            operations,
        });
        if let Some(node) = &self.servers[seat].node {
            let _ = node.session.events.propose(payload(&command));
        }
        self.request_turn(seat);
    }
}

/// The length of a value of [`World::write_bulk`].
pub(super) const BULK_BYTES: u64 = 4000;
const BULK_KEYS: u64 = 14;

/// The newest table that is large enough to hold the bulk.
fn largest_table(disk: &MemoryDisk) -> Option<PathBuf> {
    let folder = Path::new("/data/snapshots");
    let paths = disk
        .list(folder)
        .ok()?
        .into_iter()
        .map(|it| folder.join(it));
    let tables = paths.filter(|path| path.extension().is_some_and(|it| it == "tbl"));
    let length = |path: &PathBuf| disk.open(path).and_then(|it| it.length()).unwrap_or(0);
    tables
        .filter(|it| BULK_KEYS * BULK_BYTES < length(it))
        .max()
}
