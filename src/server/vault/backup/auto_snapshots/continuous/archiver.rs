//! Copies the feed to the open stream, on the active node.
//!
//! The destination is the only record of how far a stream is archived, so a batch costs no commit.
//! A new leader continues from the last batch there. Batches are named by their range of indexes:
//! one that a deposed leader finishes late only overlaps another, with the same changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::format::{self, Batch, Change, Write, batch_name, last_batch};
use super::listing::Listing;
use super::stream::{CLOCK_WENT_AHEAD, End, Position, Stream};
use super::writer::{new_mark, put_mark, read_mark, remove_marks};
use super::{Progress, continuous_name, failed, microseconds, now, open};
use crate::clock;
use crate::codec::decode_command;
use crate::depot::{Found, Objects};
use crate::physical::feed::{Applied, DR_STATE_PATH, timestamp_of};
use crate::types::{Command, Operation, StoredValue};
use crate::vault::backup::auto_snapshots::Schedules;
use crate::vault::backup::auto_snapshots::config::Config;
use crate::vault::backup::auto_snapshots::{CONFIGS, read_config};
use crate::vault::storage::Unsealed;
use crate::vault::storage::standing::is_in_charge;
use crate::vault::{Result, blocking, lock};

/// The time between batches, which is about how much the loss of all nodes loses.
const INTERVAL: Duration = Duration::from_secs(2);
/// The time between checks of the writer's mark on an idle cluster.
const MARK_INTERVAL: Duration = Duration::from_secs(10);
/// A listing that keeps failing must not keep a stream from opening.
const LISTING_RETRIES: u8 = 3;
/// A batch ends with the transaction that takes it past this size.
const BATCH_BYTES: usize = 4 << 20;
/// How far the clock may go back within a stream, in microseconds.
const CLOCK_SKEW_MAX: u64 = 1_000_000;

const RESTORED: &str = "a snapshot was restored";
const NOT_TIMED: &str = "continuous archiving was off, or an older version was the leader";
const NOT_IN_MEMORY: &str = "the active node no longer had the next changes, after an outage of \
                             the destination, a restart, or a time without continuous=true";
const DIVERGED: &str = "the cluster lost changes that are archived, as after a forced recovery";
const BRANCHED: &str = "the cluster began a new branch: it is a copy, has one, or has lost changes";
const NOT_IN_CHARGE: &str = "the cluster was a DR secondary, or another had taken over from it";
const CLOCK_WENT_BACK: &str = "the leader's clock went back";
const RENAMED: &str = "file_prefix was changed";
const NOT_FOUND: &str = "the active node did not find the earlier batches at the destination";

/// The task's state.
pub(crate) struct Archiver {
    /// The configuration that `objects` was opened with, as stored.
    config: StoredValue,
    objects: Objects,
    head: Option<Head>,
    /// A stream that failed to open. The next attempt uses it again, because the destination may
    /// have kept its files.
    opening: Option<Head>,
    failed_listings: u8,
    last_attempt: Option<Instant>,
}

/// The end of the open stream.
struct Head {
    stream: Stream,
    position: Position,
    /// Empty if the destination refused to give the last batch.
    digest: Vec<u8>,
    /// This leader's mark, unless the destination refused it, and when it was last checked.
    claim: Option<(Option<String>, Instant)>,
    /// The clock's last step when this node began to write.
    last_step: Option<Instant>,
}

/// One step's view of the cluster.
struct Round {
    name: String,
    config: Config,
    objects: Objects,
    keys: Arc<Unsealed>,
    position: Position,
    digest: Vec<u8>,
    last_step: Option<Instant>,
    /// The space for the snapshots that are due before retention frees any.
    headroom: u64,
}

impl Schedules {
    pub(crate) async fn archive_changes(&self, archiver: &mut Option<Archiver>) -> Result<()> {
        let local = self.storage.local_session().await?;
        let may_archive = self.storage.permit(&local).await.is_ok();
        let Some(name) = continuous_name(&local).await?.filter(|_| may_archive) else {
            *archiver = None;
            self.archiving.clear();
            return Ok(());
        };
        let recent = archiver.as_ref().and_then(|it| it.last_attempt);
        if recent.is_some_and(|at| at.elapsed() < INTERVAL) {
            return Ok(());
        }
        // The lag grows while the first round waits for the destination, too.
        let first = || Progress {
            caught_up: now(),
            ..Progress::default()
        };
        lock(&self.archiving.progress)
            .get_or_insert_with(first)
            .round_begun = Some(Instant::now());
        let path = format!("{CONFIGS}{name}");
        let config = local.stored(&path).await?;
        drop(local);
        let outcome = tokio::select! {
            outcome = self.archive_round(archiver) => outcome,
            // A destination that hangs must not keep the operator from choosing another.
            changed = self.until_changed(&path, config) => return changed,
        };
        if let (Some(archiver), Err(_)) = (archiver.as_mut(), &outcome) {
            archiver.last_attempt = Some(Instant::now());
        }
        let unverified = match archiver.as_ref() {
            Some(archiver) => archiver.objects.unverified().await,
            None => None,
        };
        let head = archiver.as_ref().and_then(|it| it.head.as_ref());
        let error = outcome.as_ref().err().map(ToString::to_string);
        let mut progress = lock(&self.archiving.progress);
        let was_failing = progress.as_ref().is_some_and(|it| !it.error.is_empty());
        match (&error, was_failing) {
            (Some(error), false) => tracing::warn!(error, "failed to archive changes; will retry"),
            (None, true) => tracing::info!("archiving changes again"),
            _ => {}
        }
        if let Some(error) = &unverified
            && progress.as_ref().is_none_or(|it| it.unverified.is_none())
        {
            tracing::warn!(error, "archiving changes without verifying them");
        }
        let before = progress.as_ref().map_or_else(now, |it| it.caught_up);
        *progress = self.storage.serves_clients().then(|| Progress {
            head: head.map(|head| (head.stream.folder.clone(), head.position)),
            caught_up: (head.filter(|head| self.archiving.has_base(&head.stream)))
                .map_or(before, |head| head.position.time),
            error: error.unwrap_or_default(),
            unverified,
            has_attempted: true,
            round_begun: None,
        });
        outcome
    }

    async fn until_changed(&self, path: &str, stored: Option<StoredValue>) -> Result<()> {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.backend.local().value(path).await? != stored {
                return Ok(());
            }
        }
    }

    async fn archive_round(&self, slot: &mut Option<Archiver>) -> Result<()> {
        self.follow_branch().await?;
        // The time comes first: the view then holds every write acknowledged before it.
        let (last_step, time, session) = (clock::last_step(), now(), self.storage.session().await?);
        self.storage.permit(&session).await?;
        let name = continuous_name(&session).await?.unwrap_or_default();
        let Some((config, stored)) = read_config(&session, &name).await? else {
            *slot = None;
            return Ok(());
        };
        let archiver = match slot.take().filter(|it| it.config == stored) {
            Some(archiver) => slot.insert(archiver),
            None => slot.insert(Archiver {
                config: stored,
                objects: open(&config)?,
                head: None,
                opening: None,
                failed_listings: 0,
                last_attempt: None,
            }),
        };
        let (record, _) = self.read_record(&session, &name).await?;
        let index = session.reader.applied_index();
        let snapshot_bytes = session.reader.state_bytes().unwrap_or(0) / 8 * 9;
        let round = Round {
            headroom: snapshot_bytes.saturating_mul(record.until_retention(config.retain) as u64),
            objects: record.own_allowance(&archiver.objects, &config.destination.file_prefix),
            keys: Arc::clone(&session.unsealed),
            name,
            config,
            position: Position { index, time },
            last_step,
            digest: digest_bytes(session.reader.digest().unwrap_or_default()),
        };
        drop(session);
        let streams = record.streams(&round.objects.place());
        let stream = streams.last().filter(|stream| stream.is_open());
        let folder = stream.map(|stream| &stream.folder);
        archiver
            .head
            .take_if(|it| Some(&it.stream.folder) != folder);
        if let Some(stream) = stream {
            archiver.opening = None;
            let end = self.continue_stream(archiver, stream, &round).await?;
            let is_renamed = !Stream::is_of(&stream.folder, &round.config.destination.file_prefix);
            let head = archiver.head.as_ref().filter(|_| is_renamed);
            let Some(end) = end.or(head.map(|head| head.end(RENAMED))) else {
                return Ok(());
            };
            archiver.head = None;
            self.close_stream(&round.name, stream, end).await?;
        }
        self.open_stream(archiver, &round).await
    }

    /// Archives up to the round's position. Returns the stream's end if it cannot continue.
    async fn continue_stream(
        &self,
        archiver: &mut Archiver,
        stream: &Stream,
        round: &Round,
    ) -> Result<Option<End>> {
        let head = match &mut archiver.head {
            Some(head) => head,
            none => match resume(&round.objects, stream).await? {
                Ok(head) => none.insert(head),
                Err(end) => return Ok(Some(end)),
            },
        };
        head.stream.clone_from(stream);
        if stream.is_inherited {
            let branch = self.branch(&self.storage.session().await?).await?;
            return Ok(Some(head.end_by(branch.since, BRANCHED)));
        }
        let (base, last) = (head.position.index, round.position.index);
        // A deposed leader would see its successor's batches too, but cannot record an end.
        if last < base && base <= self.storage.session().await?.reader.applied_index() {
            return Ok(None);
        }
        let applied = self.storage.log()?.applied_after(base, last);
        let previous = applied.as_ref().map(|applied| {
            (applied.first()).map_or_else(
                || round.digest.clone(),
                |it| digest_bytes(it.previous_digest),
            )
        });
        if let Some(digest) = previous.as_ref().filter(|_| head.digest.is_empty()) {
            head.digest.clone_from(digest);
        }
        if last < base || previous.is_some_and(|digest| digest != head.digest) {
            self.branch_off("its stream has changes that its log lacks")
                .await?;
            let since = microseconds(self.storage.active_since());
            return Ok(Some(head.end_by(since, DIVERGED)));
        } else if !self.holds_stream(head, round).await? {
            return Ok(Some(head.end(BRANCHED)));
        } else if round.position.time.saturating_add(CLOCK_SKEW_MAX) < head.position.time {
            return Ok(Some(head.end(CLOCK_WENT_BACK)));
        } else if head.last_step != clock::last_step() {
            return Ok(Some(head.end(CLOCK_WENT_AHEAD)));
        }
        let Some(applied) = applied else {
            return Ok(Some(head.end(NOT_IN_MEMORY)));
        };
        if base == last {
            head.position = round.position;
            return Ok(None);
        }
        archiver.last_attempt = Some(Instant::now());
        append(head, applied, round).await
    }

    /// Checks the writer's mark, and stores this leader's if it is not there.
    async fn holds_stream(&self, head: &mut Head, round: &Round) -> Result<bool> {
        let is_idle = head.position.index == round.position.index;
        let claim = head.claim.as_ref();
        if claim.is_some_and(|(_, checked)| is_idle && checked.elapsed() < MARK_INTERVAL) {
            return Ok(true);
        }
        let (name, place) = (&round.name, (&round.objects, &head.stream));
        // Going on without this check could overwrite another cluster's batches.
        let found = read_mark(place.0, place.1).await?;
        let is_own = claim.is_some_and(|(mark, _)| *mark == found);
        if !is_own && self.yields_to(name, place, found.as_ref()).await? {
            return Ok(false);
        }
        let mark = match claim {
            Some((mark, _)) if is_own || mark.is_none() => mark.clone(),
            claim => {
                // The destination has lost the mark, so it may have lost more.
                if claim.is_some() {
                    self.archiving.inventories.expire();
                }
                self.claim(name, place, found.as_ref()).await?
            }
        };
        head.claim = Some((mark, Instant::now()));
        Ok(true)
    }

    async fn close_stream(&self, name: &str, stream: &Stream, end: End) -> Result<()> {
        self.record(name, |record| {
            if let Some(own) = record.stream_mut(&stream.folder) {
                own.end = Some(end.clone());
            }
        })
        .await?;
        tracing::warn!(
            name,
            last_index = end.position.index,
            "the archive of changes has a gap until the next snapshot, which is due now: {}",
            end.reason
        );
        Ok(())
    }

    /// An old image of the cluster may no longer find the stream that would show it to be one.
    async fn branch_if_outdated(&self, archiver: &mut Archiver, round: &Round) -> Result<()> {
        let prefix = &round.config.destination.file_prefix;
        let names = match round.objects.top_level(prefix).await {
            Ok(names) => names,
            Err(error) if archiver.failed_listings < LISTING_RETRIES => {
                archiver.failed_listings += 1;
                return Err(failed(error));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to check the destination for newer streams of changes");
                return Ok(());
            }
        };
        archiver.failed_listings = 0;
        let session = self.storage.session().await?;
        let (branch, index) = (self.branch(&session).await?, session.reader.applied_index());
        let mut streams = names
            .iter()
            .filter_map(|it| Stream::origin(it, prefix)?.branch);
        match streams.any(|(id, start)| id == branch.short_id() && index < start) {
            true => self.branch_off("it has a stream that its log lacks").await,
            false => Ok(()),
        }
    }

    /// Begins a stream with an empty batch, so that the next leader finds its position.
    async fn open_stream(&self, archiver: &mut Archiver, round: &Round) -> Result<()> {
        self.branch_if_outdated(archiver, round).await?;
        let branch = self.branch(&self.storage.session().await?).await?;
        let (prefix, objects) = (&*round.config.destination.file_prefix, &round.objects);
        let is_current = |head: &Head| {
            let origin = Stream::origin(&head.stream.folder, prefix).and_then(|it| it.branch);
            origin.is_some_and(|(id, _)| id == branch.short_id())
        };
        let earlier = archiver.opening.take().filter(is_current);
        let head = archiver.opening.insert(earlier.unwrap_or_else(|| {
            let (name, keeper) = ((prefix, branch.short_id()), self.keeper(&round.config));
            Head {
                stream: Stream::new(name, keeper, round.position),
                position: round.position,
                digest: round.digest.clone(),
                claim: None,
                last_step: round.last_step,
            }
        }));
        let mark = new_mark(&branch);
        head.stream.writers = vec![mark.clone()];
        let (stream, Position { index, time }) = (&head.stream, head.position);
        // Without permission to list, nobody could read the stream.
        Listing::read(objects, &stream.folder, 0)
            .await
            .map_err(failed)?;
        let batch = Batch {
            last: index,
            until: time,
            digest: head.digest.clone(),
            changes: Vec::new(),
        };
        let name = batch_name(index, index);
        let (path, bytes) = (
            (&*stream.folder, &*name),
            format::encode(stream, &name, &batch),
        );
        let opening = async {
            let stored = objects.put(path, bytes, round.headroom).await;
            stored.map_err(failed)?;
            let (is_marked, place) = (put_mark(objects, stream, &mark).await, objects.place());
            let recorded = self.record(&round.name, |it| it.add_stream(&place, stream));
            recorded.await.map(|_| is_marked)
        };
        match opening.await {
            Ok(is_marked) => {
                head.claim = Some((is_marked.then_some(mark), Instant::now()));
                archiver.head = archiver.opening.take();
                Ok(())
            }
            Err(error) => {
                let is_removed = objects.remove(path).await.is_ok();
                let _ = remove_marks(objects, &stream.folder).await;
                objects.remove_folder(&stream.folder).await;
                archiver.opening.take_if(|_| is_removed);
                Err(error)
            }
        }
    }
}

/// Stores `applied` in batches. Returns the stream's end if it cannot continue.
async fn append(head: &mut Head, applied: Vec<Applied>, round: &Round) -> Result<Option<End>> {
    let mut rest = applied.into_iter();
    loop {
        let (from, to) = ((head.position, head.digest.clone()), round.position);
        let (stream, keys) = (head.stream.clone(), Arc::clone(&round.keys));
        let cutting = move || {
            let (after, (mut batch, stop)) = (from.0.index, cut(&mut rest, from, to, &keys));
            let name = batch_name(after, batch.last);
            let bytes = format::encode(&stream, &name, &batch);
            batch.changes.clear();
            Ok((rest, batch, stop, name, bytes))
        };
        let (left, batch, stop, name, bytes) = blocking(cutting).await?;
        let path = (head.stream.folder.as_str(), name.as_str());
        let stored = round.objects.put(path, bytes, round.headroom).await;
        stored.map_err(failed)?;
        (rest, head.position, head.digest) = (left, batch.end(), batch.digest);
        match stop {
            Stop::Full => {}
            Stop::Done => return Ok(None),
            Stop::Broken(reason) => return Ok(Some(head.end(reason))),
        }
    }
}

impl Head {
    /// The original of a copy goes on archiving, but lacks the copy's writes from `time` on.
    fn end_by(&self, time: u64, reason: &str) -> End {
        let mut end = self.end(reason);
        end.position.time = end.position.time.min(time);
        end
    }

    fn end(&self, reason: &str) -> End {
        End {
            position: self.position,
            reason: reason.to_owned(),
        }
    }
}

/// Finds the end of `stream` at the destination.
async fn resume(objects: &Objects, stream: &Stream) -> Result<Result<Head, End>> {
    let base = stream.bases.last().map(|base| base.position());
    let (mut batch, mut flaw) = (None, None);
    for from in [base.unwrap_or_default().index, 0] {
        if batch.is_none() {
            let listing = Listing::read(objects, &stream.folder, from).await;
            let listing = listing.map_err(failed)?;
            (batch, flaw) = match last_batch(objects, stream, &listing).await {
                Ok(found) => found,
                Err(error) => (
                    Some(unread(objects, stream, &listing).await.ok_or(error)?),
                    None,
                ),
            };
        }
    }
    Ok(match (batch, flaw) {
        (Some(batch), None) => Ok(Head {
            stream: stream.clone(),
            position: batch.end(),
            digest: batch.digest,
            claim: None,
            last_step: clock::last_step(),
        }),
        (batch, flaw) => Err(End {
            position: batch.map(|it| it.end()).or(base).unwrap_or_default(),
            reason: flaw.unwrap_or_else(|| NOT_FOUND.to_owned()),
        }),
    })
}

/// What the name of the last batch says about it, if the destination refuses to give it.
async fn unread(objects: &Objects, stream: &Stream, listing: &Listing) -> Option<Batch> {
    let (name, last) = listing.last_batches().next().zip(listing.last_index())?;
    let found = objects.find((&stream.folder, &name), 0).await;
    let base = stream.bases.iter().rfind(|it| it.index <= last);
    matches!(found, Ok(Found::Refused)).then(|| Batch {
        last,
        until: base.map_or(stream.opened, |it| it.time),
        ..Batch::default()
    })
}

/// Why a batch ends.
#[derive(Debug, PartialEq)]
enum Stop {
    Full,
    Done,
    /// The stream ends with it.
    Broken(&'static str),
}

/// The next batch after `from`. `applied` holds what took effect from there up to `to`.
fn cut(
    applied: &mut impl Iterator<Item = Applied>,
    (from, digest): (Position, Vec<u8>),
    to: Position,
    keys: &Unsealed,
) -> (Batch, Stop) {
    let mut batch = Batch {
        last: from.index,
        until: from.time,
        digest,
        changes: Vec::new(),
    };
    let mut bytes = 0;
    for entry in applied {
        batch.last = entry.index - 1;
        let Some(command) = entry.command else {
            return (batch, Stop::Broken(RESTORED));
        };
        // The steps of an unfinished restore change nothing.
        let Ok(Command::Transaction(transaction)) = decode_command(&command) else {
            continue;
        };
        let time = match timestamp_of(&transaction) {
            Some(time) => time,
            // The node appends such entries itself, so that it can take another snapshot.
            None if transaction.operations.is_empty() => continue,
            None => return (batch, Stop::Broken(NOT_TIMED)),
        };
        // From then on another cluster acknowledges the writes, and they arrive here later or never.
        let gives_up_charge = |operation: &Operation| {
            matches!(operation, Operation::Put { key, value } if key == DR_STATE_PATH
                && !keys.barrier.decrypt(key, value).is_ok_and(|state| is_in_charge(&state)))
        };
        if transaction.operations.iter().any(gives_up_charge) {
            return (batch, Stop::Broken(NOT_IN_CHARGE));
        }
        let write = |operation| match operation {
            Operation::Put { key, value } => Write {
                key,
                value: Some(value),
            },
            Operation::Delete { key } => Write { key, value: None },
        };
        // A write that was acknowledged before this one was proposed precedes it in the log.
        (batch.last, batch.until) = (entry.index, batch.until.max(time));
        batch.digest = digest_bytes(entry.digest);
        batch.changes.push(Change {
            index: entry.index,
            term: entry.term,
            time,
            digest: batch.digest.clone(),
            writes: transaction.operations.into_iter().map(write).collect(),
        });
        bytes += command.len();
        if BATCH_BYTES <= bytes && entry.index < to.index {
            return (batch, Stop::Full);
        }
    }
    (batch.last, batch.until) = (to.index, batch.until.max(to.time));
    (batch, Stop::Done)
}

pub(super) fn digest_bytes(digest: u128) -> Vec<u8> {
    digest.to_be_bytes().to_vec()
}
