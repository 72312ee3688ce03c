//! Each subscriber's resumed stream equals the committed history.
//!
//! Streams are compared with each other by log index. That misses what every node gets wrong, so
//! they are also compared with what writers and readers saw: a secret at version N has had exactly
//! the changes 1 to N, acknowledged or not.

use std::collections::{BTreeMap, BTreeSet};

use jepsen::store::{Finding, Micros, Op, Outcome, Recording, Verdict};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Checker, finding, violation};

pub struct Watch;

/// The value of a `follow`, whose key names the subscriber.
#[derive(Default, Deserialize, Serialize)]
pub struct Connection {
    /// The index at which it resumes. Without one, it starts a new segment.
    pub after: Option<u64>,
    /// From a response with status 410.
    pub oldest_index: Option<u64>,
    /// The response's headers count as a first report of progress.
    pub messages: Vec<Message>,
}

#[derive(Deserialize, Serialize)]
pub struct Message {
    pub time: Micros,
    pub index: u64,
    pub content: Content,
}

#[derive(PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Content {
    Progress,
    Reset,
    Write {
        key: String,
        version: u64,
        /// A hash of the whole line.
        digest: u32,
    },
    Unexpected(String),
}

impl Checker for Watch {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let history = || recording.history.iter();
        let ops = Vec::from_iter(history().filter(|op| op.workload == "watch"));
        if ops.is_empty() {
            return Ok(None);
        }
        let may_restore = |op: &&Op| op.f == "restore" && op.outcome != Outcome::Fail;
        let restores = Vec::from_iter(history().filter(may_restore));
        let segments = segments(&ops)?;
        segments.iter().try_for_each(|it| check_indexes(it))?;
        let log = merge(&segments)?;
        let mut changes = changes(&ops, &log)?;
        excuse_lost_keys(recording, &restores, &mut changes);
        check_order(&log, &changes, &restores)?;
        for segment in &segments {
            check_complete(segment, &log, &changes, &restores)?;
        }
        check_reads(&ops, &segments, &changes, &restores)?;
        coverage(&ops, &segments, &log, changes.len()).map(Some)
    }
}

/// A message and the `follow` that received it.
struct Delivery<'a> {
    op: &'a Op,
    message: Message,
}

/// What one subscriber received from a new subscription on, across all of its resumptions.
type Segment<'a> = Vec<Delivery<'a>>;
/// The events of all segments, by index.
type Log<'a> = BTreeMap<u64, &'a Delivery<'a>>;
/// The committed writes, by key and version.
type Changes<'a> = BTreeMap<(&'a str, u64), Change<'a>>;

struct Change<'a> {
    /// The change committed after this write began.
    put: &'a Op,
    /// When a client first knew that it had committed.
    known: Micros,
    /// Whether a stream may lack its event.
    is_excused: bool,
}

impl Delivery<'_> {
    fn change(&self) -> Option<(&str, u64)> {
        match &self.message.content {
            Content::Write { key, version, .. } => Some((key, *version)),
            _ => None,
        }
    }

    fn is_event(&self) -> bool {
        self.message.content != Content::Progress
    }

    /// The `follow`, reduced to this message.
    fn witness(&self) -> Op {
        Op {
            value: json!(self.message),
            end: self.message.time,
            ..self.op.clone()
        }
    }
}

fn segments<'a>(ops: &[&'a Op]) -> Result<Vec<Segment<'a>>, Finding> {
    let (mut ended, mut open) = (Vec::new(), BTreeMap::<&str, Segment>::new());
    for &op in ops.iter().filter(|op| op.f == "follow") {
        // A connection that is still open has no value yet.
        let connection = Connection::deserialize(&op.value).unwrap_or_default();
        if connection.oldest_index.is_some() && connection.oldest_index <= connection.after {
            return violation("a node refused a cursor within its history", &[op]);
        }
        if op.is_ok() && connection.after.is_none() {
            ended.extend(open.remove(&*op.key));
        }
        for message in connection.messages {
            let delivery = Delivery { op, message };
            if let Content::Unexpected(_) = delivery.message.content {
                return violation("an unexpected message arrived", &[&delivery.witness()]);
            }
            open.entry(&op.key).or_default().push(delivery);
        }
    }
    ended.extend(open.into_values());
    Ok(ended)
}

fn check_indexes(segment: &[Delivery]) -> Result<(), Finding> {
    for (position, (one, next)) in segment.iter().zip(&segment[1..]).enumerate() {
        if one.message.index + u64::from(next.is_event()) <= next.message.index {
            continue;
        }
        let is_same = |it: &Delivery| it.is_event() && it.message.index == next.message.index;
        let summary = match (one.is_event(), next.is_event()) {
            (_, false) => "progress went backwards",
            _ if segment[..=position].iter().any(is_same) => "an event arrived twice",
            (false, true) => "progress ran ahead of an event",
            (true, true) => "events arrived out of log order",
        };
        return violation(summary, &[&one.witness(), &next.witness()]);
    }
    Ok(())
}

fn merge<'a>(segments: &'a [Segment<'a>]) -> Result<Log<'a>, Finding> {
    let mut log = Log::new();
    for event in segments.iter().flatten().filter(|it| it.is_event()) {
        let first = log.entry(event.message.index).or_insert(event);
        if first.message.content != event.message.content {
            let witness = [&first.witness(), &event.witness()];
            return violation("two streams differ at one index", &witness);
        }
        if event.message.time < first.message.time {
            *first = event;
        }
    }
    Ok(log)
}

/// Finds a write for each version that any client saw.
fn changes<'a>(ops: &[&'a Op], log: &Log<'a>) -> Result<Changes<'a>, Finding> {
    let mut acknowledged = BTreeMap::new();
    let mut in_doubt: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    let mut sightings = Vec::new();
    for &op in ops.iter().rev() {
        if let Some(version) = op.value.as_u64().filter(|_| op.is_ok()) {
            sightings.push((op.end, (&*op.key, version), op, None));
            acknowledged.extend((op.f == "put").then_some(((&*op.key, version), op)));
        } else if op.f == "put" && op.outcome == Outcome::Info {
            in_doubt.entry(&op.key).or_default().push(op);
        }
    }
    for &event in log.values() {
        let sighting = |change| (event.message.time, change, event.op, Some(event));
        sightings.extend(event.change().map(sighting));
    }
    sightings.sort_by_key(|(time, ..)| *time);
    let mut changes = Changes::new();
    for (known, (key, last), op, event) in sightings {
        for id in (last.min(1)..=last).map(|version| (key, version)) {
            if changes.contains_key(&id) || last == 0 && event.is_none() {
                continue;
            }
            // The Nth unacknowledged version needs N indeterminate writes to have begun.
            let put = acknowledged.remove(&id);
            let put = put.or_else(|| in_doubt.get_mut(key)?.pop());
            let Some(put) = put.filter(|put| put.start < known) else {
                let summary = format!("only a failed write explains version {} of {key}", id.1);
                let witness = event.map_or_else(|| op.clone(), Delivery::witness);
                return violation(summary, &[&witness]);
            };
            changes.insert(
                id,
                Change {
                    put,
                    known,
                    is_excused: false,
                },
            );
        }
    }
    Ok(changes)
}

/// A restore that undoes a key rotation removes the key of the events in between.
fn excuse_lost_keys(recording: &Recording, restores: &[&Op], changes: &mut Changes) {
    for save in recording.history.iter().filter(|op| op.f == "save") {
        let mut rotations = recording.faults.iter().filter(|it| it.mode == "barrier");
        if let Some(restore) = restores.iter().find(|op| op.key == save.key)
            && let Some(rotation) = rotations.find(|it| save.start < it.end)
            && rotation.start < restore.end
        {
            for change in changes.values_mut() {
                change.is_excused |=
                    rotation.start < change.known && change.put.start < restore.end;
            }
        }
    }
}

/// The log has each change once, in an order that agrees with real time, and no spare `reset`.
fn check_order(log: &Log, changes: &Changes, restores: &[&Op]) -> Result<(), Finding> {
    let (mut by_key, mut restores) = (BTreeMap::new(), restores.iter());
    let mut latest: Option<(&Op, &Delivery)> = None;
    for &event in log.values() {
        let Some(id) = event.change() else {
            match restores.next() {
                Some(restore) if restore.start < event.message.time => continue,
                _ => return violation("no restore explains a reset", &[&event.witness()]),
            }
        };
        if let Some(earlier) = by_key.insert(id.0, event)
            && Some(id) <= earlier.change()
        {
            let witness = [&earlier.witness(), &event.witness()];
            return violation("an event did not raise its secret's version", &witness);
        }
        let Change { put, known, .. } = changes[&id];
        match latest {
            Some((later, ahead)) if known < later.start => {
                let witness = [put, later, &ahead.witness(), &event.witness()];
                return violation("an event precedes that of an earlier write", &witness);
            }
            Some((later, _)) if put.start < later.start => {}
            _ => latest = Some((put, event)),
        }
    }
    Ok(())
}

fn check_complete(
    segment: &[Delivery],
    log: &Log,
    changes: &Changes,
    restores: &[&Op],
) -> Result<(), Finding> {
    for (one, next) in segment.iter().zip(&segment[1..]) {
        let end = next.message.index + u64::from(!next.is_event());
        let mut between = log.range(one.message.index + 1..end).map(|(_, it)| *it);
        let is_owed = |it: &&Delivery| it.change().is_none_or(|id| !changes[&id].is_excused);
        if let Some(missed) = between.find(is_owed) {
            let witness = [&one.witness(), &missed.witness(), &next.witness()];
            return violation("a stream skipped an event that another has", &witness);
        }
    }
    // An event proves that the stream has passed all that committed before its write began.
    let began = |it: &Delivery| it.change().map_or(0, |id| changes[&id].put.start);
    let passed = |time| segment.iter().position(|it| time < began(it));
    let held = BTreeSet::from_iter(segment.iter().filter_map(Delivery::change));
    let (opened, horizon) = (segment[0].op.end, segment.iter().map(began).max());
    for (id, &Change { put, known, .. }) in changes.iter().filter(|it| !it.1.is_excused) {
        if opened < put.start
            && Some(known) < horizon
            && !held.contains(id)
            && let Some(proof) = passed(known)
        {
            let summary = format!("a stream lacks version {} of {}", id.1, id.0);
            return violation(summary, &[put, &segment[proof].witness()]);
        }
    }
    let mut unmatched = 0;
    for &restore in restores.iter().filter(|op| op.is_ok() && opened < op.start) {
        let Some(proof) = passed(restore.end) else {
            continue;
        };
        let is_reset = |it: &Message| it.content == Content::Reset && restore.start < it.time;
        let Some(reset) = (unmatched..proof).find(|&it| is_reset(&segment[it].message)) else {
            let witness = [restore, &segment[proof].witness()];
            return violation("a stream lacks the reset of a restore", &witness);
        };
        unmatched = reset + 1;
    }
    Ok(())
}

/// A read sees every change up to the greatest index that any stream has reported.
fn check_reads(
    ops: &[&Op],
    segments: &[Segment],
    changes: &Changes,
    restores: &[&Op],
) -> Result<(), Finding> {
    let mut deliveries = Vec::from_iter(segments.iter().flatten());
    deliveries.sort_by_key(|it| (it.message.index, !it.is_event()));
    let (mut announced, mut earliest) = (BTreeMap::new(), None::<&Delivery>);
    for delivery in deliveries.into_iter().rev() {
        earliest.take_if(|it| delivery.message.time < it.message.time);
        let earliest = *earliest.get_or_insert(delivery);
        announced.extend(delivery.change().map(|id| (id, earliest)));
    }
    for &read in ops.iter().filter(|op| op.f == "get" && op.is_ok()) {
        let newer = (&*read.key, read.value.as_u64().unwrap_or(0) + 1)..=(&*read.key, u64::MAX);
        if let Some((id, delivery)) = announced.range(newer).next()
            && delivery.message.time < read.start
        {
            let put = changes[id].put;
            let may_undo = |op: &&Op| op.start < read.end && (!op.is_ok() || put.start < op.end);
            if !restores.iter().any(may_undo) {
                let witness = [put, &delivery.witness(), read];
                return violation("a read missed a change that a stream had passed", &witness);
            }
        }
    }
    Ok(())
}

/// A server that refuses every cursor would pass all other rules.
fn coverage(
    ops: &[&Op],
    segments: &[Segment],
    log: &Log,
    changes: usize,
) -> Result<String, Finding> {
    let follows = ops.iter().filter(|op| op.f == "follow");
    let subscribers = BTreeSet::from_iter(follows.map(|op| &op.key));
    let deliveries = || segments.iter().flatten();
    let received = |name: &&String| {
        let own = deliveries().filter(|it| it.op.key == **name);
        own.filter_map(Delivery::change).count()
    };
    let least = subscribers.iter().map(received).min().unwrap_or(0);
    let pairs = segments.iter().flat_map(|it| it.windows(2));
    let resumptions = Vec::from_iter(pairs.filter(|it| it[0].op.start != it[1].op.start));
    let hops = resumptions
        .iter()
        .filter(|it| it[0].op.node != it[1].op.node);
    let summary = format!(
        "{} subscribers each received at least {least} of {changes} changes, in {} segments with \
         {} resumptions, {} on another node; {} resets",
        subscribers.len(),
        segments.len(),
        resumptions.len(),
        hops.count(),
        log.values().filter(|it| it.change().is_none()).count(),
    );
    if 2 * least <= changes || resumptions.len() < segments.len() {
        let needs = "a run needs most changes for each subscriber, and a resumption per segment";
        return Err(finding(
            Verdict::Insufficient,
            format!("{summary} ({needs})"),
        ));
    }
    Ok(summary)
}
