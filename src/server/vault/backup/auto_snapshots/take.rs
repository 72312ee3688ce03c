//! Takes the snapshots that are due, one at a time, on the active node.
//!
//! An attempt is recorded after its read view is taken and before it writes a file. A snapshot thus
//! has no record of itself, and a cluster that restores it does not delete it as a leftover. A
//! deposed leader can finish its file but not record that; the next leader finds it by name.

use std::io;
use std::io::Read;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{Context, SHA256};
use tokio_util::sync::CancellationToken;

use super::config::Config;
use super::continuous::{Base, Stream, add_base, continuous_name, microseconds, presence, prune};
use super::record::{Record, Snapshot, milliseconds};
use super::{CONFIGS, RECORDS, read_config};
use crate::clock;
use crate::depot::{Depot, DepotError, Objects, Parcel, Place, Probe};
use crate::snapshot::archive::ArchiveReader;
use crate::vault::auto_seal::ArchiveSeal;
use crate::vault::backup::auto_snapshots::Schedules;
use crate::vault::backup::snapshots::Captured;
use crate::vault::storage::Committed;
use crate::vault::storage::outside::BRANCH;
use crate::vault::{PreparedSnapshot, Result, SnapshotSource, VaultError, internal};

/// How often a running snapshot checks that this node is still active.
const POLL: Duration = Duration::from_secs(1);
const CONFLICTS_MAX: usize = 5;

impl Schedules {
    /// Takes the snapshot that is due.
    pub(crate) async fn take_due(&self) -> Result<()> {
        let due = self.snapshot_due().await;
        if let Ok(Some(name)) = &due {
            self.take_while_active(name).await;
        }
        due.map(drop)
    }

    /// The schedule that is most overdue.
    async fn snapshot_due(&self) -> Result<Option<String>> {
        if !self.storage.serves_clients() {
            return Ok(None);
        }
        self.follow_branch().await?;
        let session = self.storage.local_session().await?;
        if self.storage.permit(&session).await.is_err() {
            return Ok(None);
        }
        let now = milliseconds(clock::now());
        let continuous = continuous_name(&session).await?;
        let (mut first, mut has_inherited): (Option<(u64, String)>, _) = (None, false);
        for name in session.reader.list(CONFIGS).await? {
            // An unreadable schedule does not block the others.
            let Ok(Some((config, _))) = read_config(&session, &name).await else {
                continue;
            };
            let (record, _) = self.read_record(&session, &name).await.unwrap_or_default();
            has_inherited |= record.has_inherited();
            let mut due = record.due(config.interval_seconds, now);
            if continuous.as_ref() == Some(&name) {
                // A snapshot from before the archiver has found its stream would be no base.
                // A restore carries over the record that it read, and would forget the snapshot.
                let folder = self.archiving.folder();
                let Some(folder) = folder.filter(|_| !self.storage.is_restoring()) else {
                    continue;
                };
                let early = folder.and_then(|folder| {
                    record.base_due(&folder, now, |it| self.archiving.has_base(it))
                });
                due = due.min(early.unwrap_or(due));
            }
            if due <= now && first.as_ref().is_none_or(|(other, _)| due < *other) {
                first = Some((due, name));
            }
        }
        self.has_inherited.store(has_inherited, Ordering::Relaxed);
        Ok(first.map(|(_, name)| name))
    }

    async fn take_while_active(&self, name: &str) {
        let term = self.backend.leadership().borrow().term;
        let stop = CancellationToken::new();
        let mut taking = pin!(self.take(name, &stop));
        let outcome = loop {
            tokio::select! {
                outcome = &mut taking => break outcome,
                () = tokio::time::sleep(POLL) => {
                    let leads = self.storage.is_active() && self.backend.leadership().borrow().term == term;
                    if !leads {
                        stop.cancel();
                    }
                }
            }
        };
        if let Err(error) = outcome {
            tracing::warn!(name, %error, "failed to record automated snapshot status");
        }
    }

    async fn take(&self, name: &str, stop: &CancellationToken) -> Result<()> {
        let session = self.storage.session().await?;
        let Some((config, _)) = read_config(&session, name).await? else {
            return Ok(());
        };
        self.storage.permit(&session).await?;
        let seal = self.seal.archive_seal(&session).await;
        let (before, _) = self.read_record(&session, name).await.unwrap_or_default();
        drop(session);
        // Taken before the view, so that the stream has every change after it.
        let folder = self.archiving.folder().flatten().unwrap_or_default();
        let captured = Captured::from(&self.storage).await?;
        let (started, index) = (clock::now(), captured.source.index);
        let now = milliseconds(started);
        let since = started.duration_since(SystemTime::UNIX_EPOCH);
        let (prefix, nanoseconds) = (&config.destination.file_prefix, since.unwrap_or_default());
        let file = format!("{prefix}-{:019}.snap", nanoseconds.as_nanos());
        let depot = match Depot::open(&config.destination, &config.credentials) {
            Ok(depot) => depot,
            Err(error) => {
                let outcome = Err(error.to_string());
                let failed = self.record(name, |record| record.end(now, "", &outcome));
                return failed.await.map(drop);
            }
        };
        // A snapshot that a wrong clock made due must not push an earlier one out.
        let interval = Duration::from_secs(config.interval_seconds);
        let has_stepped =
            clock::last_step().is_some_and(|at| at.elapsed() < interval) || before.is_ahead_of(now);
        let next = Snapshot {
            name: file.clone(),
            node_id: self.keeper(&config),
            is_extra: has_stepped || now < before.due(config.interval_seconds, now),
            ..Snapshot::default()
        };
        let place = depot.place();
        let begun = |record: &mut Record| record.begin(now, &place, next.clone());
        let Some(record) = self.record(name, begun).await? else {
            return Ok(());
        };
        for left in record.unfinished_names() {
            depot.sweep(left).await;
        }
        let objects = record.own_allowance(&Objects::new(depot), prefix);
        let stored = match seal {
            Ok(seal) => {
                let source = SnapshotSource::new(captured, seal.clone());
                store(&objects, source, &file, seal, stop).await
            }
            Err(error) => Err(DepotError::Settings(error.to_string())),
        };
        let unverified = stored.as_ref().ok().and_then(|it| it.1.clone());
        let base = stored.map(|(sha256, _)| Base {
            name: file.clone(),
            index,
            time: microseconds(started),
            sha256: hex::encode(sha256),
            earlier: Vec::new(),
        });
        let streams = record.streams(&place);
        let mut own = streams.iter().filter(|it| !it.is_inherited);
        let stream = own.find(|it| it.folder == folder);
        let outcome = (with_base(&objects, base, stream, streams).await, stream);
        self.end_attempt((name, &config), &objects, (&file, unverified), outcome)
            .await
    }

    /// Records the outcome of storing `file`, as a base of `stream` if there is one.
    async fn end_attempt(
        &self,
        (name, config): (&str, &Config),
        objects: &Objects,
        (file, unverified): (&str, Option<String>),
        (stored, stream): (Result<Base, DepotError>, Option<&Stream>),
    ) -> Result<()> {
        match &stored {
            Ok(_) if unverified.is_some() => {
                let error = unverified.as_deref();
                tracing::warn!(name, error, "automated snapshot stored, but not verified");
            }
            Ok(_) => tracing::info!(
                name,
                destination = objects.place(),
                file,
                "automated snapshot stored"
            ),
            Err(DepotError::Interrupted) => return Err(VaultError::Standby),
            Err(error) => tracing::warn!(name, %error, "automated snapshot failed"),
        }
        let outcome = stored.as_ref().map(drop).map_err(ToString::to_string);
        let is_full = matches!(stored, Err(DepotError::Allowance { .. }));
        let ended = milliseconds(clock::now());
        // The record that a restore carries over must not name what retention deleted meanwhile.
        let may_retire =
            (stored.is_ok() || is_full) && (stream.is_none() || !self.storage.is_restoring());
        let (record, _) = self
            .read_record(&self.storage.session().await?, name)
            .await?;
        let names = record.snapshot_names();
        let names = names.filter(|it| may_retire && it != file);
        let names = Vec::from_iter(names.map(|it| (it, Probe::Metadata)));
        let (keeper, found) = (self.keeper(config), presence(objects, names).await);
        let record = self.record(name, |record| {
            match unverified.as_ref().filter(|_| stored.is_ok()) {
                Some(reason) => record.end_unverified(ended, file, reason),
                None => record.end(ended, file, &outcome),
            }
            if let (Ok(base), Some(stream)) = (&stored, stream)
                && let Some(stream) = record.stream_mut(&stream.folder)
            {
                stream.bases.push(base.clone());
            }
            if may_retire {
                if is_full {
                    record.end_extras();
                }
                record.follow((&keeper, &found), config.retain);
            }
        });
        match record.await?.filter(|_| may_retire) {
            Some(record) => {
                let leftovers = is_full.then(|| record.leftovers(config.retain, (&keeper, &found)));
                self.retire(
                    (name, config),
                    objects,
                    &record,
                    leftovers.unwrap_or_default(),
                )
                .await
            }
            None => Ok(()),
        }
    }

    /// Deletes the snapshots beyond the schedule's `retain`, and the changes that need them, and
    /// `leftovers`.
    async fn retire(
        &self,
        (name, config): (&str, &Config),
        objects: &Objects,
        record: &Record,
        leftovers: Vec<Snapshot>,
    ) -> Result<()> {
        let (keeper, mut outcomes) = (self.keeper(config), Vec::new());
        let session = self.storage.session().await?;
        self.storage.permit(&session).await?;
        let is_continuous = continuous_name(&session).await?.as_deref() == Some(name);
        drop(session);
        let streams = record.streams(&objects.place());
        match self.is_contested(name, objects, streams).await {
            Ok(false) => {}
            Ok(true) => return Ok(()),
            Err(error) => {
                return self
                    .record(name, |it| it.forget(&[], &error.to_string()))
                    .await
                    .map(drop);
            }
        }
        // The changes go first, so that no reader finds a base whose snapshot is gone.
        for stream in streams.iter().filter(|it| !it.is_inherited) {
            let pruned = prune(objects, stream, is_continuous && stream.is_open(), &keeper).await;
            outcomes.push(pruned.map(|is_gone| is_gone.then(|| stream.folder.clone())));
        }
        for snapshot in record
            .surplus(config.retain, &keeper)
            .into_iter()
            .chain(leftovers)
        {
            let removed = objects.depot().remove(&snapshot.name).await;
            outcomes.push(removed.map(|()| Some(snapshot.name)));
        }
        let (mut gone, mut retention_error) = (Vec::new(), String::new());
        for outcome in outcomes {
            match outcome {
                Ok(name) => gone.extend(name),
                Err(error) => {
                    tracing::warn!(name, %error, "failed to remove old snapshot");
                    retention_error = error.to_string();
                }
            }
        }
        let forgotten = self.record(name, |record| record.forget(&gone, &retention_error));
        forgotten.await.map(drop)
    }

    /// The node whose disk holds the snapshots; empty for cloud storage.
    pub(super) fn keeper(&self, config: &Config) -> String {
        match config.destination.place {
            Place::Local(_) => self.backend.node_id(),
            _ => String::new(),
        }
    }

    /// Updates the record on the leader, and returns it; `None` if the schedule was deleted.
    pub(super) async fn record(
        &self,
        name: &str,
        change: impl Fn(&mut Record),
    ) -> Result<Option<Record>> {
        for _ in 0..CONFLICTS_MAX {
            let session = self.storage.session().await?;
            let config = format!("{CONFIGS}{name}");
            let Some(present) = session.stored(&config).await? else {
                return Ok(None);
            };
            let (mut record, stored) = self.read_record(&session, name).await?;
            change(&mut record);
            let path = format!("{RECORDS}{name}");
            let mut batch = session.batch();
            batch.expect(&config, Some(&present));
            batch.expect(&path, stored.as_deref());
            batch.expect(BRANCH, session.stored(BRANCH).await?.as_deref());
            let json = serde_json::to_vec(&record).expect("plain fields always encode");
            batch.put(&path, &json);
            if self.storage.commit(batch).await? == Committed::Applied {
                return Ok(Some(record));
            }
        }
        let text = "the schedule changed too often";
        internal(text)
    }
}

/// Makes a stored snapshot a base of `stream`, if there is one.
async fn with_base(
    objects: &Objects,
    base: Result<Base, DepotError>,
    stream: Option<&Stream>,
    history: &[Stream],
) -> Result<Base, DepotError> {
    let base = base?;
    if let Some(stream) = stream {
        add_base(objects, (stream, history), &base).await?;
    }
    Ok(base)
}

/// Returns the file's SHA-256, and why it could not be verified.
async fn store(
    objects: &Objects,
    source: SnapshotSource,
    file: &str,
    seal: ArchiveSeal,
    stop: &CancellationToken,
) -> Result<([u8; 32], Option<String>), DepotError> {
    let prepared = tokio::task::spawn_blocking(move || source.prepare()).await;
    let Ok(Ok(prepared)) = prepared else {
        return Err(DepotError::Settings(
            "failed to create the archive".to_owned(),
        ));
    };
    let PreparedSnapshot { bytes, sha256, .. } = prepared;
    let parcel = Parcel {
        name: file.to_owned(),
        bytes,
        write: Box::new(move |output| prepared.write_to(output)),
        verify: Box::new(move |input| verify(input, bytes, sha256, &seal)),
    };
    let verified = objects.store(parcel, stop).await?;
    Ok((sha256, verified.err().map(|it| it.to_string())))
}

/// Checks that `input` matches the bytes that were written, and is a restorable archive.
fn verify(
    input: &mut dyn Read,
    bytes: u64,
    sha256: [u8; 32],
    seal: &ArchiveSeal,
) -> Result<(), String> {
    let mut input = Digested {
        input,
        bytes: 0,
        sha256: Context::new(&SHA256),
    };
    let open = |sealed: &[u8]| seal.open(sealed).map(|sums| sums.to_vec());
    let archive = ArchiveReader::verify(&mut input, open);
    archive.map_err(|error| error.to_string())?;
    let rest = io::copy(&mut input, &mut io::sink());
    rest.map_err(|error| error.to_string())?;
    if input.bytes != bytes {
        return Err(format!("{} bytes instead of {bytes}", input.bytes));
    }
    if input.sha256.finish().as_ref() != sha256 {
        return Err("its SHA-256 does not match the data written".to_owned());
    }
    Ok(())
}

struct Digested<'a> {
    input: &'a mut dyn Read,
    bytes: u64,
    sha256: Context,
}

impl Read for Digested<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.bytes += count as u64;
        self.sha256.update(&buffer[..count]);
        Ok(count)
    }
}
