//! Tables in the simulator: who uses them, when they are merged, and their corruption.

use std::path::Path;

use crate::disk::BLOCK_BYTES;
use crate::node::manual::{discard_state, enable_tables, flawed_tables, merge_tables};
use crate::store::Layers;

use super::coverage::PathMark;
use super::processes::Ending;
use super::world::{Event, Failure, Step, World};

impl World {
    /// Servers switch to tables at different starts, so that most clusters are mixed for a while.
    pub fn begin_tables(&mut self, seat: usize, salt: u64) {
        self.hit_if_incremental(seat, PathMark::TablesLoaded);
        if let Some(node) = &self.servers[seat].node
            && !self.plan.seed.is_multiple_of(4)
            && salt.is_multiple_of(2)
        {
            enable_tables(node);
        }
        self.plan_merge(seat);
    }

    pub fn hit_if_incremental(&mut self, seat: usize, mark: PathMark) {
        let node = self.servers[seat].node.as_ref();
        if node.is_some_and(|node| node.view().is_incremental()) {
            self.coverage.hit_path(mark);
        }
    }

    pub fn plan_merge(&mut self, seat: usize) {
        let server = &mut self.servers[seat];
        if !std::mem::replace(&mut server.is_merging, true) {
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
        let flawed = flawed_tables(node);
        let goes_on = merge_tables(node, bytes);
        if flawed_tables(node) < flawed {
            self.coverage.hit_path(PathMark::TableRewritten);
        }
        if goes_on {
            server.apply_is_due = true;
            self.coverage.hit_path(PathMark::TablesMerged);
            self.plan_merge(seat);
        }
        self.settle(seat)
    }

    /// Overwrites a whole table. Its process ends, because clients may hold views of it.
    pub fn destroy_table(&mut self, seat: usize, path: &Path, blocks: u64) -> Step {
        let server = &mut self.servers[seat];
        server.is_rotten = true;
        let _ = server
            .disk
            .overwrite(path, 0, &vec![0xA5; blocks as usize * BLOCK_BYTES]);
        let name = server.name.clone();
        self.story.tell(self.now, || {
            format!("* {name}: {} is destroyed", path.display())
        });
        if self.servers[seat].node.is_none() || self.discards_damaged_state(seat)? {
            return Ok(());
        }
        self.restart_later(seat);
        self.crash(seat, Ending::AnyDisk)
    }

    /// Reads a server's whole state. If that fails, it discards the state and restarts, as
    /// `mending.rs` has a real node do.
    pub fn discards_damaged_state(&mut self, seat: usize) -> Result<bool, Failure> {
        let server = &self.servers[seat];
        let Some(node) = server
            .node
            .as_ref()
            .filter(|_| !server.rotten_tables.is_empty())
        else {
            return Ok(false);
        };
        let view = node.view();
        let read = view
            .parts()
            .flat_map(|part| part.scan())
            .find_map(Result::err);
        let Some(error) = read.or(view.damage()) else {
            return Ok(false);
        };
        discard_state(node);
        let name = server.name.clone();
        self.story
            .tell(self.now, || format!("{name} discards its state: {error}"));
        self.coverage.hit_path(PathMark::TableLost);
        self.restart_later(seat);
        self.crash(seat, Ending::KeptDisk).map(|()| true)
    }
}
