//! Rebuilds an earlier state from a base snapshot and the batches after it.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};

use aws_lc_rs::digest::{Context, SHA256};
use futures_util::{StreamExt as _, stream};

use super::archiver::digest_bytes;
use super::failed;
use super::format::{Batch, batch_name, batch_range, fetch, name_before};
use super::stream::{Base, Point, Position, Window, outside};
use crate::depot::Objects;
use crate::logical::bad;
use crate::physical::{ArchiveSource, ServerInfo};
use crate::snapshot::archive::{ArchiveReader, ArchiveServer};
use crate::types::Pair;
use crate::vault::backup::overlay::Overlay;
use crate::vault::backup::snapshots::{Captured, until_failure};
use crate::vault::{Result, Scratch, VaultError, blocking};

const DOWNLOADS_MAX: usize = 8;
/// After one base: four years of batches, in 1 GiB.
const BATCHES_MAX: usize = 64 << 20;

/// The `after` and `last` of a batch.
type Range = (u64, u64);

/// The state at `point`, from the first base of `window` that can be read. `memory_max` limits the
/// changed keys.
pub(super) async fn rebuild(
    objects: &Objects,
    window: &Window<'_>,
    point: Point,
    limits: (&Arc<Scratch>, usize),
) -> Result<Captured> {
    let mut failure = None;
    for base in window.bases_for(point) {
        match download(objects, &base, limits.0).await {
            Ok(captured) => return replay(objects, window, (&base, captured), point, limits).await,
            Err(error) => drop(failure.get_or_insert(error)),
        }
    }
    failure.map_or_else(|| bad(outside(point, std::slice::from_ref(window))), Err)
}

/// Applies the changes after `base` to its state, up to `point`.
pub(super) async fn replay(
    objects: &Objects,
    window: &Window<'_>,
    (base, mut captured): (&Base, Captured),
    point: Point,
    (scratch, memory_max): (&Arc<Scratch>, usize),
) -> Result<Captured> {
    captured.time = Some(base.time);
    let (stream, end) = (window.stream, window.end.index);
    let add = move |ranges: &mut Vec<_>, name: &str| {
        ranges.extend(
            batch_range(name).filter(|(after, _)| *after < end && ranges.len() < BATCHES_MAX),
        );
    };
    let ranges = objects
        .scan((&stream.folder, &name_before(base.index)), Vec::new(), add)
        .await;
    let (ranges, hole) = chain(ranges.map_err(failed)?, base.index, end);
    let fetch = |(after, last)| fetch(objects, stream, batch_name(after, last));
    let mut batches = stream::iter(ranges).map(fetch).buffered(DOWNLOADS_MAX);
    let mut overlay = Overlay::new(scratch, memory_max)?;
    let (mut position, mut digest) = (base.index, None);
    let mut is_reached = point == Point::Index(base.index);
    while !is_reached && let Some(batch) = batches.next().await {
        let mut batch: Batch = batch?.map_err(VaultError::Internal)?;
        let reached = batch.end();
        batch.changes.retain(|change| position < change.index);
        // The state ends before the first change that is too late, whatever follows it.
        let late = batch.changes.iter().position(|change| {
            let (index, time) = (change.index, change.time);
            end < index || point.is_before(Position { index, time })
        });
        batch.changes.truncate(late.unwrap_or(usize::MAX));
        (position, is_reached) = (
            reached.index,
            late.is_some() || point.is_at_or_before(reached),
        );
        if let Some(last) = batch.changes.last() {
            (captured.source.index, captured.source.term) = (last.index, last.term);
            (captured.time, digest) = (Some(last.time), Some(last.digest.clone()));
        }
        let writes = batch.changes.into_iter().flat_map(|change| change.writes);
        let writes = writes.map(|write| (write.key, write.value));
        overlay = blocking(move || overlay.write(writes).map(|()| overlay)).await?;
    }
    if let (false, Some(hole)) = (is_reached, hole) {
        return refuse(window, point, hole, &objects.place());
    }
    match point {
        Point::Index(index) => captured.source.index = index,
        Point::Time(time) => captured.time = Some(time),
    }
    let captured = overlay.over(captured);
    match digest {
        Some(digest) => blocking(move || verified(captured, &digest)).await,
        None => Ok(captured),
    }
}

/// Says why no batch at `place` has the changes of `hole`.
fn refuse<T>(window: &Window<'_>, point: Point, (after, last): Range, place: &str) -> Result<T> {
    if last == window.end.index && window.may_be_ahead_of_batches() {
        return bad(format!(
            "{point} is outside the recoverable window: the changes after index {after} are not \
             archived yet; try again in a few seconds"
        ));
    }
    Err(VaultError::Internal(format!(
        "the changes from index {} to {last} are missing: {place}{} has no batch such as {}",
        after + 1,
        window.stream.folder,
        batch_name(after, last)
    )))
}

/// The batches that lead from index `from` towards `to`, and the first range that none covers.
fn chain(mut ranges: Vec<Range>, from: u64, to: u64) -> (Vec<Range>, Option<Range>) {
    ranges.sort_unstable_by_key(|&(after, last)| (last, after));
    let (mut chain, mut position, mut next) = (Vec::new(), from, to);
    for &(after, last) in &ranges {
        if last <= position || to <= position {
            continue;
        } else if after <= position {
            (position, next) = (last, to);
            chain.push((after, last));
        } else {
            // A longer batch that overlaps this one may still follow.
            next = next.min(after);
        }
    }
    if chain.is_empty() && from < to {
        // The batch before the hole says until which time the state at `from` was current.
        chain.extend(ranges.iter().rfind(|(_, last)| *last == from));
    }
    (chain, (position < to).then_some((position, next)))
}

/// Checks the result against the digest that the cluster had at that point. Blocks.
fn verified(captured: Captured, expected: &[u8]) -> Result<Captured> {
    let hashes = (captured.source.entries)().map(|it| xxhash_rust::xxh3::xxh3_128(it.as_bytes()));
    let digest = digest_bytes(hashes.fold(0, u128::wrapping_add));
    match captured.failure.get() {
        Some(error) => Err(VaultError::Internal(error.clone())),
        None if digest != expected => Err(VaultError::Internal(format!(
            "the archived changes do not lead to the state that the cluster had at index {}",
            captured.source.index
        ))),
        None => Ok(captured),
    }
}

pub(super) async fn download(
    objects: &Objects,
    base: &Base,
    scratch: &Arc<Scratch>,
) -> Result<Captured> {
    let (scratch, expected) = (Arc::clone(scratch), base.sha256.clone());
    let keep = move |input: &mut dyn Read| {
        let file = Arc::new(scratch.keep(input).map_err(|error| error.to_string())?);
        let (mut input, mut sha256) = (ReadAt(Arc::clone(&file), 0), Context::new(&SHA256));
        let mut buffer = vec![0; 1 << 16];
        while let count @ 1.. = input.read(&mut buffer).map_err(|error| error.to_string())? {
            sha256.update(&buffer[..count]);
        }
        if hex::encode(sha256.finish()) != expected {
            return Err("the snapshot was altered: its checksum does not match".to_owned());
        }
        let archive = ArchiveReader::verify_unsealed(ReadAt(Arc::clone(&file), 0));
        Ok(captured(file, archive.map_err(|error| error.to_string())?))
    };
    objects.read(&base.name, keep).await.map_err(failed)
}

fn captured(file: Arc<File>, archive: ArchiveReader) -> Captured {
    let server = |server: &ArchiveServer| ServerInfo {
        node_id: server.id.clone(),
        address: server.address.clone(),
        leader: false,
        voter: server.voter,
        non_voter: false,
    };
    let (meta, failure) = (archive.meta().clone(), Arc::<OnceLock<String>>::default());
    let shared = Arc::clone(&failure);
    let entries = move || match archive.entries(ReadAt(Arc::clone(&file), 0)) {
        Ok(entries) => {
            let pairs = entries.map(|it| it.map(|(key, value)| Pair::new(&key, &value)));
            until_failure(pairs, &shared)
        }
        Err(error) => until_failure(std::iter::once(Err(error)), &shared),
    };
    let source = ArchiveSource {
        index: meta.index,
        term: meta.term,
        servers: meta.servers.iter().map(server).collect(),
        membership_index: meta.configuration_index,
        entries: Arc::new(entries),
    };
    Captured {
        source,
        failure,
        time: None,
        sizes: None,
    }
}

/// Reads a shared file from an offset of its own.
struct ReadAt(Arc<File>, u64);

impl Read for ReadAt {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read_at(buffer, self.1)?;
        self.1 += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::super::stream::Stream;
    use super::*;

    #[test]
    fn changes_that_await_their_batch_are_not_reported_missing() {
        let base = |index| Base {
            index,
            time: index,
            ..Base::default()
        };
        let stream = Stream {
            bases: vec![base(10), base(50)],
            ..Stream::default()
        };
        let says = |head, hole| {
            let window = stream.window(head).unwrap();
            let refusal = refuse::<()>(&window, Point::Index(45), hole, "");
            refusal.unwrap_err().to_string()
        };
        assert!(says(None, (40, 50)).contains("not archived yet"));
        assert!(says(None, (20, 30)).contains("missing"));
        assert!(says(Some(base(60).position()), (40, 60)).contains("missing"));
    }

    #[test]
    fn batch_that_ends_at_the_base_is_read_only_before_a_hole() {
        let found = |next| chain(vec![(1, 4), next], 4, 12);
        assert_eq!(found((8, 12)), (vec![(1, 4)], Some((4, 8))));
        assert_eq!(found((4, 12)), (vec![(4, 12)], None));
    }

    #[test]
    fn chain_passes_overlaps_and_stops_at_a_hole() {
        let check = |ranges: &[(u64, u64)], expected: &[(u64, u64)], hole| {
            let (chain, found) = chain(ranges.to_vec(), 4, 12);
            assert_eq!((&chain[..], found), (expected, hole));
        };
        check(
            &[(1, 1), (1, 6), (6, 12), (12, 15)],
            &[(1, 6), (6, 12)],
            None,
        );
        check(&[(1, 6), (1, 8), (8, 12)], &[(1, 6), (1, 8), (8, 12)], None);
        check(&[(1, 6), (8, 9), (6, 12)], &[(1, 6), (6, 12)], None);
        check(&[(1, 6), (8, 9), (9, 12)], &[(1, 6)], Some((6, 8)));
        check(&[(1, 6)], &[(1, 6)], Some((6, 12)));
    }
}
