//! The log of both peers: raft-engine behind a thread that commits writes in groups.
//!
//! No node restarts, and each caches its whole log in memory, so nothing reads the files.

use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{iter, thread};

use anyhow::Result;
use bytes::Bytes;
use raft::eraftpb::Entry;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};
use tokio::sync::oneshot;

use crate::replica::Site;

pub enum Change {
    /// Replaces the log from the first of these entries on.
    Append(Vec<Entry>),
    Put(&'static str, Bytes),
    /// Removes the entries before this index.
    Compact(u64),
}

#[derive(Clone)]
pub struct Writer(mpsc::Sender<Job>);

impl Writer {
    pub fn open(site: &Site) -> Result<Self> {
        let engine = Arc::new(Engine::open(Config {
            dir: site.path("node", site.id).display().to_string(),
            // raft-engine's `Config`: a sync that overwrites a prepared file allocates no blocks.
            enable_log_recycle: true,
            prefill_for_recycle: true,
            // Scaled down from 128 MiB and 10 GiB, so that a turn can prefill all its files.
            target_file_size: ReadableSize::mb(64),
            purge_threshold: ReadableSize::mb(128),
            prefill_limit: Some(ReadableSize::mb(192)),
            // Holdfast does not compress, and the constant commands would shrink to nothing.
            batch_compression_threshold: ReadableSize(0),
            ..Config::default()
        })?);
        let (purger, (sender, jobs)) = (Arc::clone(&engine), mpsc::channel());
        thread::spawn(move || write_groups(&engine, &jobs).expect("failed to write the log"));
        // raft-engine's README: the application purges periodically.
        thread::spawn(move || {
            loop {
                thread::sleep(Duration::from_millis(200));
                purger
                    .purge_expired_files()
                    .expect("failed to purge the log");
            }
        });
        Ok(Self(sender))
    }

    /// Calls `done` once these changes and all earlier ones are durable.
    pub fn submit(&self, changes: Vec<Change>, done: impl FnOnce() + Send + 'static) {
        self.0
            .send((changes, Box::new(done)))
            .expect("the writer outlives its senders");
    }

    pub async fn persist(&self, change: Change) {
        let (done, durable) = oneshot::channel();
        self.submit(vec![change], || _ = done.send(()));
        durable.await.expect("the writer completes every job");
    }
}

fn write_groups(engine: &Engine, jobs: &mpsc::Receiver<Job>) -> Result<()> {
    let (mut batch, mut callbacks) = (LogBatch::default(), Vec::new());
    for first in jobs {
        for (changes, done) in iter::once(first).chain(jobs.try_iter()) {
            for change in changes {
                match change {
                    Change::Append(entries) => batch.add_entries::<Record>(GROUP, &entries)?,
                    Change::Put(key, value) => batch.put(GROUP, key.into(), value.into())?,
                    Change::Compact(index) => batch.add_command(GROUP, Command::Compact { index }),
                }
            }
            callbacks.push(done);
        }
        // One write and one fdatasync, or neither for an empty batch.
        engine.write(&mut batch, true)?;
        callbacks.drain(..).for_each(|done| done());
    }
    Ok(())
}

type Job = (Vec<Change>, Box<dyn FnOnce() + Send>);

struct Record;

impl MessageExt for Record {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

const GROUP: u64 = 1;
