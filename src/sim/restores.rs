//! Archives restored while everything else goes on: proposed step by step, as
//! `cluster/node/writes/restore.rs` does it, and to be seen whole or not at all.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::agenda::Moment;
use super::application::{Application, Node};
use super::clients::{ClientValue, Clients, key_name, number_at, payload, value_bytes};
use super::coverage::Mark;
use super::dice::Dice;
use super::server::CLUSTER;
use super::tickets::{Answer, OrderedTicket, Ticket, ticket};
use super::world::{Event, Failure, Step, World};
use crate::store::{Layers, View};
use crate::types::{Command, LogIndex, Outcome, RestoreStep};

/// All restores.
#[derive(Default)]
pub(super) struct Restores {
    /// By number, which is also the id of the restore.
    archives: Vec<Archive>,
    /// By the seat of who conducts it: one at a time, as with a real node.
    under_way: BTreeMap<usize, Restore>,
    newest: Newest,
}

/// What was to be restored.
struct Archive {
    /// Entries that say which archive they are of.
    marked_count: usize,
    /// Entries in each chunk.
    chunks: Vec<u64>,
    /// Who conducted it gave it up in the log, too.
    is_aborted: bool,
}

/// The newest state that any store has shown.
#[derive(Default)]
struct Newest {
    applied: LogIndex,
    epoch: u64,
    half: Option<u128>,
}

/// One restore.
struct Restore {
    number: usize,
    _conducted: Box<dyn Any>,
    /// Microseconds between two steps.
    pace: u64,
    /// To be proposed, in order.
    steps: VecDeque<RestoreStep>,
    /// Proposed, and without a place in the log yet.
    placing: Option<(RestoreStep, OrderedTicket)>,
    refusals: u32,
    outstanding: VecDeque<Ticket<Outcome>>,
    /// Of each key after it.
    values: Vec<ClientValue>,
    /// What clients would say of it, once it may happen.
    writes: Option<Range<usize>>,
    last_news: Moment,
}

/// How far a restore has come.
enum Progress {
    Waits,
    Proposed,
    /// Whether it was done; `None`: nobody knows.
    Ended(Option<bool>),
}

impl<A: Application> World<A> {
    /// Somebody sends an archive to who takes itself for the leader.
    pub fn begin_restore(&mut self, dice: &mut Dice) {
        let Some(seat) = self.leader() else {
            return;
        };
        let server = &self.servers[seat];
        let is_free = server.is_awake(self.now) && server.cluster == CLUSTER;
        let Some(conduct) = server.conductor.as_ref().filter(|_| is_free) else {
            return;
        };
        if self.restores.under_way.contains_key(&seat) {
            return;
        }
        let number = self.restores.archives.len();
        let (archive, values, steps) = draw(number, &mut self.clients, dice);
        self.story.tell(self.now, || {
            let (name, chunks) = (&server.name, archive.chunks.len());
            format!("{name} is to restore archive {number} of {chunks} chunks: {values:?}")
        });
        let restore = Restore {
            number,
            _conducted: conduct(number as u128),
            pace: dice.pick(&[0, 20_000, 300_000]),
            steps,
            placing: None,
            refusals: 0,
            outstanding: VecDeque::new(),
            values,
            writes: None,
            last_news: self.now,
        };
        self.restores.archives.push(archive);
        self.restores.under_way.insert(seat, restore);
        let run = server.run;
        self.agenda.add(self.now, Event::Restore { seat, run });
    }

    /// Who conducts a restore looks how far it is, and goes on.
    pub fn restore_goes_on(&mut self, seat: usize) -> Step {
        let server = &self.servers[seat];
        let (Some(node), Some(restore)) = (&server.node, self.restores.under_way.get_mut(&seat))
        else {
            return Ok(());
        };
        let pause = match restore.advance::<A>(node, self.now, &mut self.clients) {
            Progress::Waits => POLL,
            Progress::Proposed => POLL.max(restore.pace),
            Progress::Ended(is_done) => {
                self.end_restore(seat, is_done);
                return Ok(());
            }
        };
        let run = server.run;
        self.agenda
            .add(self.now.plus(pause), Event::Restore { seat, run });
        self.request_turn(seat);
        Ok(())
    }

    /// It was done, or was not, or nobody knows: also because the process is
    /// gone that conducted it.
    pub fn end_restore(&mut self, seat: usize, is_done: Option<bool>) {
        let leads = self.leader() == Some(seat);
        let Some(restore) = self.restores.under_way.remove(&seat) else {
            return;
        };
        let number = restore.number;
        let is_begun = restore.steps.len() <= self.restores.archives[number].chunks.len();
        // Without a commit there is nothing to doubt.
        let is_done = is_done.or(restore.writes.is_none().then_some(false));
        if let Some(writes) = restore.writes {
            self.clients.replaced_all(writes, is_done);
        }
        if is_done != Some(true) && is_begun && !leads {
            self.hit(Mark::RestoreLostLeader);
        }
        self.hit(match is_done {
            Some(true) => Mark::RestoreDone,
            Some(false) => Mark::RestoreBrokenOff,
            None => Mark::RestoreUnknown,
        });
        self.story.tell(self.now, || {
            format!("archive {number} is restored: {is_done:?}")
        });
        if let Some(node) = self.servers[seat].node.as_ref().filter(|_| leads)
            && is_done == Some(false)
        {
            // Best effort, as with a real node.
            let id = number as u128;
            propose::<A>(node, RestoreStep::Abort { id });
            self.restores.archives[number].is_aborted = true;
            self.request_turn(seat);
        }
    }

    /// A store shows one archive, whole, or none; what it has gathered is the
    /// beginning of one.
    ///
    /// # Errors
    /// It shows something else.
    pub fn look_for_archives(&mut self, seat: usize, is_restored: bool) -> Step {
        if self.restores.archives.is_empty() || !self.servers[seat].is_judged() {
            return Ok(());
        }
        let view = &self.store_view(seat).expect("only the store has archives");
        if let Err(details) = self.restores.judge(view) {
            let name = &self.servers[seat].name;
            return Err(Failure {
                kind: "RestoreWhole".into(),
                details: format!("{name} at {:?}: {details}", view.applied_index()),
            });
        }
        if is_restored && 0 < view.header().staged_count {
            self.hit(Mark::RestoreInstalled);
        }
        if let Some(mark) = self.restores.follow(view) {
            self.hit(mark);
        }
        Ok(())
    }
}

impl Restores {
    fn judge(&self, view: &View) -> Result<(), String> {
        if view.damage().is_some() {
            return Ok(());
        }
        let header = view.header();
        let names = view.list(MARKED);
        let numbers = names.iter().map(|name| number_at(view, &marked(name)));
        let mut numbers: Vec<Option<u64>> = numbers.collect();
        numbers.dedup();
        let is_whole = match numbers[..] {
            [] => header.restore_epoch == 0,
            [Some(number)] => {
                let archive = usize::try_from(number).map(|number| &self.archives[number]);
                0 < header.restore_epoch
                    && archive.is_ok_and(|archive| archive.marked_count == names.len())
            }
            _ => false,
        };
        if !is_whole {
            let (epoch, count) = (header.restore_epoch, names.len());
            return Err(format!(
                "after {epoch} restores it shows {count} entries of archives {numbers:?}"
            ));
        }
        let expected = header.restore.map_or(0, |half| {
            let archive = usize::try_from(half.id).map(|number| &self.archives[number]);
            let chunks = archive.iter().flat_map(|archive| &archive.chunks);
            chunks
                .zip(0..half.chunk_count)
                .map(|(count, _)| count)
                .sum()
        });
        if header.staged_count != expected {
            let (half, count) = (header.restore, header.staged_count);
            return Err(format!(
                "{half:?} has gathered {count} entries of {expected}"
            ));
        }
        Ok(())
    }

    /// What became of half a restore, when a store is the first to show it.
    fn follow(&mut self, view: &View) -> Option<Mark> {
        if view.applied_index() <= self.newest.applied {
            return None;
        }
        let header = view.header();
        let newest = Newest {
            applied: view.applied_index(),
            epoch: header.restore_epoch,
            half: header.restore.map(|half| half.id),
        };
        let before = std::mem::replace(&mut self.newest, newest);
        let id = before.half.filter(|_| before.epoch == self.newest.epoch)?;
        let archive = self.archives.get(usize::try_from(id).ok()?)?;
        match self.newest.half {
            Some(half) if half == id => None,
            Some(_) => Some(Mark::RestoreSuperseded),
            None if archive.is_aborted => None,
            None => Some(Mark::RestoreDiscarded),
        }
    }
}

impl Restore {
    fn advance<A: Application>(
        &mut self,
        node: &Node<A>,
        now: Moment,
        clients: &mut Clients,
    ) -> Progress {
        if self.last_news.plus_milliseconds(OUTCOME_MILLISECONDS) < now {
            return Progress::Ended(None);
        }
        if let Some((step, mut ticket)) = self.placing.take() {
            match ticket.place.poll() {
                None => {
                    self.placing = Some((step, ticket));
                    return Progress::Waits;
                }
                Some(Answer::Done(())) => self.outstanding.push_back(ticket.outcome),
                // The log may be busy.
                Some(Answer::Refused) if self.refusals < REFUSALS_MAX => {
                    self.refusals += 1;
                    self.steps.push_front(step);
                }
                Some(Answer::Refused) => return Progress::Ended(Some(false)),
                Some(Answer::Unknown) => return Progress::Ended(None),
            }
        }
        while let Some(answer) = self.outstanding.front_mut().and_then(Ticket::poll) {
            match answer {
                Answer::Done(Outcome::Applied) => self.outstanding.pop_front(),
                Answer::Done(_) | Answer::Refused => return Progress::Ended(Some(false)),
                Answer::Unknown => return Progress::Ended(None),
            };
            self.last_news = now;
        }
        let is_settled = self.outstanding.is_empty();
        match self.steps.front() {
            None if is_settled => Progress::Ended(Some(true)),
            None => Progress::Waits,
            Some(RestoreStep::Commit { .. }) if !is_settled => Progress::Waits,
            Some(step) => {
                if matches!(step, RestoreStep::Commit { .. }) && self.writes.is_none() {
                    self.writes = Some(clients.replace_all(&self.values));
                }
                let ticket = propose::<A>(node, step.clone());
                self.placing = self.steps.pop_front().map(|step| (step, ticket));
                Progress::Proposed
            }
        }
    }
}

fn propose<A: Application>(node: &Node<A>, step: RestoreStep) -> OrderedTicket {
    let (place, outcome) = (node.session.events).propose_in_order(payload(&Command::Restore(step)));
    let (place, outcome) = (ticket(Ok(place), drop), ticket(Ok(outcome), A::outcome));
    OrderedTicket { place, outcome }
}

/// An archive, what each key will be, and the steps that restore it.
fn draw(
    number: usize,
    clients: &mut Clients,
    dice: &mut Dice,
) -> (Archive, Vec<ClientValue>, VecDeque<RestoreStep>) {
    let id = number as u128;
    let values = clients.draw_values(dice);
    let marked_count = 1 + dice.index(8);
    let marks = (0..marked_count).map(|mark| (marked(&mark.to_string()), number as u64));
    let keys = (0..).zip(&values);
    let keys = keys.filter_map(|(key, value)| Some((key_name(key), (*value)?)));
    let mut chunks = vec![Vec::new(); 1 + dice.index(5)];
    for (key, value) in marks.chain(keys) {
        let chunk = dice.index(chunks.len());
        chunks[chunk].push((key, value_bytes(value)));
    }
    chunks.retain(|chunk| !chunk.is_empty());
    let archive = Archive {
        marked_count,
        chunks: chunks.iter().map(|chunk| chunk.len() as u64).collect(),
        is_aborted: false,
    };
    let chunk_count = chunks.len() as u64;
    let chunks = (0..)
        .zip(chunks)
        .map(|(sequence, entries)| RestoreStep::Chunk {
            id,
            sequence,
            entries,
        });
    let steps = [RestoreStep::Begin { id }].into_iter().chain(chunks);
    let steps = steps.chain([RestoreStep::Commit { id, chunk_count }]);
    (archive, values, steps.collect())
}

fn marked(name: &str) -> String {
    format!("{MARKED}{name}")
}

/// Only archives have entries here.
const MARKED: &str = "archive/";
/// Microseconds between two looks.
const POLL: u64 = 10_000;
/// Steps refused before a restore is given up.
const REFUSALS_MAX: u32 = 50;
/// As a real node waits.
const OUTCOME_MILLISECONDS: u64 = 30_000;
