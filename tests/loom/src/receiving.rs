//! A snapshot from the leader: staged by the transport, claimed by the raft
//! thread, published by the WAL thread.

use std::sync::Arc;

use holdfast_disk::MemoryDisk;
use holdfast_node::snapshots::Snapshots;
use holdfast_node::snapshots::content::{self, Target};
use holdfast_node::snapshots::transfer::{Incoming, Outgoing};
use holdfast_node::transport::{SnapshotSink, SnapshotSource};

use super::Model;
use super::scene::{meta, owners};
use crate::sync::queue;
use crate::sync::thread::spawn;
use crate::types::{LogIndex, SnapshotMeta};

pub const MODELS: &[Model] = &[Model {
    name: "snapshot_once_claimed_is_there_to_publish",
    preemptions: 2,
    scene: claimed_is_published,
}];

/// A stream that has delivered all bytes of a snapshot.
fn received(index: u64, to: &Arc<Snapshots>) -> Box<dyn SnapshotSink> {
    let (snapshots, meta) = (&owners(&MemoryDisk::new(), |_| {}).snapshots, &meta(index));
    let target = Target {
        snapshots,
        meta,
        cluster: Default::default(),
        is_stopping: &|| false,
    };
    content::write(&target, |_| Ok(())).unwrap();
    let source = Outgoing::open(&snapshots.files, snapshots.find(meta).unwrap()).unwrap();
    let mut bytes = vec![0; source.offer().bytes as usize];
    source.read(0, &mut bytes).unwrap();
    let mut sink = Incoming::default().begin(to, &source.offer()).unwrap();
    sink.append(0, &bytes).unwrap();
    sink
}

/// The leader sends 5, and 6 before anybody has asked for 5; its messages that
/// name them arrive twice. Whatever the core was allowed to install is there
/// when its log is to begin after it.
fn claimed_is_published() {
    let snapshots = owners(&MemoryDisk::new(), |_| {}).snapshots;
    let (install, installs) = queue::channel::<SnapshotMeta>();
    let (durable, durables) = queue::channel::<LogIndex>();
    let streams = [5, 6].map(|index| received(index, &snapshots));
    let transport = spawn(move || streams.map(|sink| sink.finish().unwrap()));
    let writer = {
        let snapshots = Arc::clone(&snapshots);
        spawn(move || {
            while let Some(meta) = installs.recv() {
                snapshots
                    .publish_claimed(&meta, &|_| Ok(()))
                    .expect("it was claimed");
                durable.send(meta.index).expect("the core waits");
            }
        })
    };
    // What the core has decided, and what was applied of it.
    let (mut decided, mut applied) = (LogIndex(0), LogIndex(0));
    for index in [5, 6, 5, 6] {
        applied = durables.try_recv().unwrap_or(applied);
        if snapshots.claim(&meta(index), applied) && decided < LogIndex(index) {
            install.send(meta(index)).expect("the writer waits");
            decided = LogIndex(index);
        }
    }
    drop(install);
    transport.join().expect("staged");
    writer.join().expect("published");
    assert_eq!(
        snapshots.newest_first().first().map(|info| info.meta.index),
        (LogIndex(0) < decided).then_some(decided)
    );
}
