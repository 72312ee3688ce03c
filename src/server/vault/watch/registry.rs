//! The open streams, and the decrypted changes that they share.
//!
//! A stream has no queue, only the span of changes that it has yet to read. Without a span it is
//! complete up to the registry's position.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::audience::Span;
use super::message::{Change, Cursor};
use super::subscription::Watcher;
use crate::membership::timestamp::Timestamp;
use crate::vault::{Result, VaultError};

const STREAMS_MAX: usize = 16_384;
const STREAMS_PER_TOKEN_MAX: usize = 1024;
/// Bounds the time under the lock.
const TAKEN_MAX: usize = 256;
const CHECK_INTERVAL: Duration = Duration::from_millis(900);
/// Bounds the work for idle streams.
const CHECKS_PER_SWEEP: usize = 250;
const STALL_MAX: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Registry {
    /// Invariant: holds every change after the index `base`, up to and including `position`.
    changes: VecDeque<Arc<Change>>,
    base: u64,
    position: Cursor,
    streams: BTreeMap<u64, Stream>,
    /// The streams that the dispatcher's audience lacks. Every change wakes them.
    unscoped: BTreeSet<u64>,
    /// The streams that have ended, and that the audience still has.
    ended: Vec<u64>,
    per_token: BTreeMap<u64, usize>,
    next_id: u64,
    next_checked: u64,
    pub(super) is_closed: bool,
}

struct Stream {
    watcher: Arc<Watcher>,
    /// When the ACL that the audience has for it expires.
    until: Option<Timestamp>,
    /// It needs no change up to this index.
    start: u64,
    unread: Option<Span>,
    /// When it was last asked to check its token and report progress, and whether it has yet to.
    checked_at: Instant,
    is_due: bool,
}

/// What a stream has to do.
pub(super) struct Work {
    /// Those that concern it are among these.
    pub(super) changes: Vec<Arc<Change>>,
    /// With these changes, the stream is complete up to here.
    pub(super) cursor: Cursor,
    pub(super) is_due: bool,
    /// The dispatcher vouches for the stream's policies, until this time if there is one.
    pub(super) scoped: Option<Option<Timestamp>>,
}

impl Stream {
    fn mark_unread(&mut self, (first, last): Span) {
        let first = first.max(self.start + 1);
        if first <= last {
            let known = self.unread.unwrap_or((first, last));
            self.unread = Some((first.min(known.0), last.max(known.1)));
            self.watcher.wake.notify_one();
        }
    }
}

impl Registry {
    pub(super) fn count(&self) -> usize {
        self.streams.len()
    }

    pub(super) fn position(&self) -> Cursor {
        self.position
    }

    /// Adds a stream that needs the changes after the index `start`, and returns its id.
    pub(super) fn add(&mut self, watcher: &Arc<Watcher>, start: u64) -> Result<u64> {
        if self.is_closed {
            return Err(VaultError::Sealed);
        }
        if STREAMS_MAX <= self.count() {
            return Err(VaultError::TooMany(
                "this node already serves 16,384 event streams",
            ));
        }
        match self.per_token.entry(watcher.token_hash).or_default() {
            STREAMS_PER_TOKEN_MAX.. => {
                let text = "this token already has 1,024 event streams on this node";
                return Err(VaultError::TooMany(text));
            }
            count => *count += 1,
        }
        let mut stream = Stream {
            watcher: Arc::clone(watcher),
            until: None,
            start,
            unread: None,
            checked_at: Instant::now(),
            is_due: false,
        };
        stream.mark_unread((0, self.position.index));
        self.next_id += 1;
        self.unscoped.insert(self.next_id);
        self.streams.insert(self.next_id, stream);
        Ok(self.next_id)
    }

    pub(super) fn end(&mut self, id: u64, reason: &'static str) {
        let Some(Stream { watcher, .. }) = self.streams.remove(&id) else {
            return;
        };
        self.ended
            .extend((!self.unscoped.remove(&id)).then_some(id));
        watcher.end.get_or_init(|| reason);
        watcher.wake.notify_one();
    }

    /// A stream that has ended counts for its token until its connection lets go of it.
    pub(super) fn remove(&mut self, id: u64, watcher: &Watcher) {
        self.end(id, "");
        if let Some(count @ 2..) = self.per_token.remove(&watcher.token_hash) {
            self.per_token.insert(watcher.token_hash, count - 1);
        }
    }

    /// Ends every stream, and forgets the changes.
    pub(super) fn clear(&mut self, reason: &'static str) {
        while let Some((&id, _)) = self.streams.first_key_value() {
            self.end(id, reason);
        }
        (self.changes, self.base, self.position) = Default::default();
    }

    /// The streams that have ended since the last call, and that the audience still has.
    pub(super) fn take_ended(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.ended)
    }

    /// Counts `outdated` as missing from the audience, and returns all streams that are.
    pub(super) fn unscope(&mut self, outdated: &BTreeSet<u64>) -> Vec<(u64, Arc<Watcher>)> {
        let open = outdated.iter().filter(|id| self.streams.contains_key(id));
        self.unscoped.extend(open);
        let pair = |id: &u64| (*id, Arc::clone(&self.streams[id].watcher));
        self.unscoped.iter().map(pair).collect()
    }

    /// Notes that the audience is empty.
    pub(super) fn unscope_all(&mut self) {
        (self.unscoped, self.ended) = (self.streams.keys().copied().collect(), Vec::new());
    }

    /// Notes that the audience has the stream, with an ACL that expires at `until`.
    pub(super) fn scope(&mut self, id: u64, until: Option<Timestamp>) {
        match self.streams.get_mut(&id) {
            Some(stream) => stream.until = until,
            None => self.ended.push(id),
        }
        self.unscoped.remove(&id);
    }

    /// Adds all changes after `from`, up to and including `to`, and drops those up to `oldest`.
    /// `spans` are the audience's streams that they concern.
    pub(super) fn append(
        &mut self,
        [oldest, from, to]: [Cursor; 3],
        changes: Vec<Change>,
        spans: Vec<(u64, Span)>,
    ) {
        if from != self.position {
            // A stream that needs the missing changes ends when it tries to read them.
            let missing = (from.index.min(self.position.index + 1), from.index);
            self.streams
                .values_mut()
                .for_each(|it| it.mark_unread(missing));
            (self.changes, self.base) = (VecDeque::new(), from.index);
        }
        let all = changes.first().zip(changes.last());
        let all = all.map(|(first, last)| (first.cursor.index, last.cursor.index));
        let unscoped = self.unscoped.iter().map_while(|id| Some((*id, all?)));
        for (id, span) in spans.into_iter().chain(unscoped) {
            self.streams.entry(id).and_modify(|it| it.mark_unread(span));
        }
        self.changes.extend(changes.into_iter().map(Arc::new));
        (self.base, self.position) = (self.base.max(oldest.index.min(from.index)), to);
        let dropped = self
            .changes
            .partition_point(|it| it.cursor.index <= self.base);
        self.changes.drain(..dropped);
    }

    /// `None` if the stream has ended.
    pub(super) fn take(&mut self, id: u64) -> Option<Work> {
        if self
            .streams
            .get(&id)?
            .unread
            .is_some_and(|(first, _)| first <= self.base)
        {
            self.end(id, "this node no longer has the next events");
        }
        let stream = self.streams.get_mut(&id)?;
        let (mut changes, mut cursor) = (Vec::new(), self.position);
        if let Some((first, last)) = stream.unread.take() {
            let start = self.changes.partition_point(|it| it.cursor.index < first);
            let unread = self
                .changes
                .range(start..)
                .take_while(|it| it.cursor.index <= last);
            changes.extend(unread.take(TAKEN_MAX).cloned());
            if let Some(change) = changes.get(TAKEN_MAX - 1) {
                cursor = change.cursor;
                stream.mark_unread((cursor.index + 1, last));
            }
        }
        Some(Work {
            changes,
            cursor,
            is_due: std::mem::take(&mut stream.is_due),
            scoped: (!self.unscoped.contains(&id)).then_some(stream.until),
        })
    }

    /// Makes the stream read again the changes that it has taken but not sent.
    pub(super) fn put_back(&mut self, id: u64, span: Span) {
        self.streams.entry(id).and_modify(|it| it.mark_unread(span));
    }

    /// Has the next streams in turn check their tokens and report progress.
    pub(super) fn sweep(&mut self, now: Instant) {
        let (mut next, mut stalled) = (self.streams.range_mut(self.next_checked..), Vec::new());
        for (id, stream) in next.by_ref().take(CHECKS_PER_SWEEP) {
            let elapsed = now.saturating_duration_since(stream.checked_at);
            if stream.is_due {
                stalled.extend((STALL_MAX <= elapsed).then_some(*id));
            } else if CHECK_INTERVAL <= elapsed {
                (stream.is_due, stream.checked_at) = (true, now);
                stream.watcher.wake.notify_one();
            }
        }
        self.next_checked = next.next().map_or(0, |(id, _)| *id);
        for id in stalled {
            self.end(id, "the client reads too slowly");
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn watcher(token_hash: u64) -> Arc<Watcher> {
        Arc::new(Watcher {
            token_hash,
            ..Watcher::default()
        })
    }

    /// The first stream wants every 30th index.
    fn append(registry: &mut Registry, indexes @ [_, from, to]: [u64; 3]) {
        let cursor = |index| Cursor { index, digest: 0 };
        let change = |index: u64| Change {
            cursor: cursor(index),
            ..Change::default()
        };
        let spans = (from + 1..=to).filter(|it| it % 30 == 0);
        let spans = spans.map(|it| (1, (it, it))).collect();
        let changes = (from + 1..=to).map(change).collect();
        registry.append(indexes.map(cursor), changes, spans);
    }

    proptest! {
        #[test]
        fn stream_is_complete_up_to_its_cursor_or_ends(
            (begun, start) in (0..60_u64, 0..90_u64),
            steps in proptest::collection::vec((0..20_u8, 1..300_u64), 0..40),
        ) {
            let mut registry = Registry::default();
            append(&mut registry, [0, 0, begun]);
            let id = registry.add(&watcher(0), start).unwrap();
            let (mut read, mut lost) = (start, 0);
            for (action, count) in steps {
                if action == 7 {
                    registry.scope(id, None);
                }
                let from = registry.position.index + u64::from(action == 0);
                if action < 8 {
                    let oldest = from.saturating_sub(500);
                    lost = lost.max(if action == 0 { from } else { oldest });
                    append(&mut registry, [oldest, from, from + count]);
                } else if let Some(work) = registry.take(id) {
                    let wanted = (read + 1..=work.cursor.index).filter(|it| it % 30 == 0);
                    let taken = Vec::from_iter(work.changes.iter().map(|it| it.cursor.index));
                    prop_assert!(taken.iter().copied().filter(|it| it % 30 == 0).eq(wanted));
                    prop_assert!(work.cursor.index == from || taken.len() == TAKEN_MAX);
                    read = read.max(work.cursor.index);
                    if let (8, [sent, .., last]) = (action, &taken[..]) {
                        registry.put_back(id, (sent + 1, *last));
                        read = *sent;
                    }
                } else {
                    prop_assert!(read < lost);
                }
            }
        }
    }

    #[test]
    fn stalled_stream_ends_and_a_reading_one_stays() {
        let (mut registry, slow) = (Registry::default(), watcher(0));
        registry.add(&slow, 0).unwrap();
        let (reading, now) = (registry.add(&watcher(0), 0).unwrap(), Instant::now());
        for seconds in 1..=16 {
            assert_eq!(slow.end.get(), None);
            registry.sweep(now + Duration::from_secs(seconds));
            assert!(registry.take(reading).unwrap().is_due);
        }
        assert_eq!(slow.end.get(), Some(&"the client reads too slowly"));
    }

    #[test]
    fn streams_are_limited_by_token_and_by_node() {
        let mut registry = Registry::default();
        for token in 0..17 {
            let watcher = watcher(token);
            let added = (0..2000).filter(|_| registry.add(&watcher, 0).is_ok());
            assert_eq!(added.count(), if token < 16 { 1024 } else { 0 });
        }
        registry.end(1, "");
        assert!(registry.add(&watcher(0), 0).is_err());
        registry.remove(1, &watcher(0));
        assert!(registry.add(&watcher(1), 0).is_err() && registry.add(&watcher(0), 0).is_ok());
    }
}
