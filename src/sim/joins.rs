//! A joiner's side of the join, on a network that loses answers: it asks any
//! server for a challenge, waits for its shares, answers, and asks anew
//! whenever patience ends. A process that was let in and ended before anything
//! arrived asks again, in the same life.

use std::collections::BTreeSet;

use holdfast_node::directory::identity::node_number;

use super::agenda::Moment;
use super::application::Application;
use super::coverage::Mark;
use super::dice::Dice;
pub(super) use super::doors::Admission;
use super::server::{CLUSTER, Presence};
use super::world::{Event, Step, World};
use crate::disk::MemoryDisk;
use crate::types::{ClusterId, Incarnation, LogIndex, Member, Membership, NodeId};

/// The answer to a challenge.
type Answer = Vec<u8>;

/// A server that asks to be let in.
pub(super) struct Joining {
    /// The name it gives: its own, or by mistake another's.
    name: String,
    non_voter: bool,
    /// Counts questions: what comes to an earlier one comes too late.
    question: u64,
    /// Who gave a challenge, and what answers it.
    challenge: Option<(usize, Answer)>,
    /// The answer was sent.
    is_answered: bool,
    /// An answer was sent, and nobody said what became of it.
    pub is_in_doubt: bool,
}

impl Joining {
    /// Its people see that the name was another's.
    pub fn mind_name(&mut self, own: &str) {
        own.clone_into(&mut self.name);
    }
}

/// What a joiner asks.
#[derive(Clone)]
pub(super) struct Question {
    pub joiner: usize,
    pub number: u64,
    /// Who it says it is.
    pub member: Member,
    /// What answers the challenge; absent: it asks for one.
    pub answer: Option<Answer>,
    /// Who was asked: one that does not lead asks the leader in its place.
    pub asked: usize,
}

/// What a joiner is told.
pub(super) enum Reply {
    /// The secret of a cluster: only who holds its keys can read it.
    Challenge(ClusterId, Answer),
    /// It is one of these members, by the membership at that position.
    Granted(LogIndex, BTreeSet<NodeId>),
    /// It is not.
    Refused(String),
}

/// What happens while servers join.
pub(super) enum JoinEvent {
    /// A joiner asks, unless its last question was answered.
    Knock { seat: usize, question: u64 },
    /// A question arrives at a server.
    Asked(usize, Box<Question>),
    /// What came of it arrives at the joiner.
    Told(Box<Question>, Reply),
}

impl<A: Application> World<A> {
    pub fn join_goes_on(&mut self, event: JoinEvent) -> Step {
        match event {
            JoinEvent::Knock { seat, question } => self.knock(seat, question),
            JoinEvent::Asked(at, question) => self.asked(at, question),
            JoinEvent::Told(question, reply) => return self.told(question, reply),
        }
        Ok(())
    }

    fn knock_at(&mut self, when: Moment, seat: usize, question: u64) {
        let event = JoinEvent::Knock { seat, question };
        self.agenda.add(when, Event::Join(event));
    }

    /// Somebody asks one server that is in no cluster to join, or all of them.
    pub fn wish_join(&mut self, dice: &mut Dice) {
        let idle = |seat: &usize| {
            let server = &self.servers[*seat];
            server.presence == Presence::Out && server.joining.is_none()
        };
        let mut seats: Vec<usize> = (0..self.servers.len()).filter(idle).collect();
        if seats.is_empty() {
            return;
        }
        if dice.percent(50) {
            seats = vec![dice.pick(&seats)];
        }
        for seat in seats {
            let name = self.draw_name(seat, dice);
            if dice.percent(20) {
                self.starve(seat, dice.within(2000, 20_000));
            }
            self.begin_join(seat, name, dice.percent(30));
        }
    }

    /// Its own name mostly. By mistake another's, if that one could be spared
    /// should it lose its name.
    fn draw_name(&self, seat: usize, dice: &mut Dice) -> String {
        let other = dice.index(self.servers.len());
        let is_mistaken = dice.percent(25);
        let is_possible = other != seat && !self.servers[seat].is_prepared;
        match is_possible && is_mistaken && self.may_lose(other) {
            true => self.servers[other].name.clone(),
            false => self.servers[seat].name.clone(),
        }
    }

    /// A server asks until it is let in.
    pub fn begin_join(&mut self, seat: usize, name: String, non_voter: bool) {
        self.story.tell(self.now, || {
            let own = &self.servers[seat].name;
            format!("{own} is asked to join as {name}, non-voter: {non_voter}")
        });
        self.servers[seat].joining = Some(Joining {
            name,
            non_voter,
            question: 0,
            challenge: None,
            is_answered: false,
            is_in_doubt: false,
        });
        let question = 0;
        self.knock_at(self.now, seat, question);
    }

    /// By mistake a server is made a cluster of its own instead of joining.
    pub fn bootstrap(&mut self, dice: &mut Dice) -> Step {
        let seat = dice.index(self.servers.len());
        let server = &self.servers[seat];
        if server.presence != Presence::Out || server.is_prepared {
            return Ok(());
        }
        self.empty(seat);
        let server = &mut self.servers[seat];
        // Any other than the cluster that is watched.
        server.cluster = ClusterId([0xC0 + dice.below(64) as u8; 16]);
        server.presence = Presence::Down;
        let alone = Membership {
            voters: [server.id].into(),
            members: [(server.id, server.member())].into(),
            ..Membership::default()
        };
        let name = server.name.clone();
        self.story
            .tell(self.now, || format!("{name} founds a cluster of its own"));
        self.hit(Mark::Bootstrapped);
        self.create(seat, Some(alone))?;
        self.start(seat)
    }

    /// Names that others may lose to joiners that go by them.
    pub fn claimed(&self) -> impl Iterator<Item = NodeId> + '_ {
        let claims = |server: &super::server::Server<A>| {
            let joining = server.joining.as_ref()?;
            (joining.name != server.name).then(|| node_number(&joining.name))
        };
        self.servers.iter().filter_map(claims)
    }

    /// A joiner's patience ends, or it may go on.
    fn knock(&mut self, seat: usize, question: u64) {
        let server = &mut self.servers[seat];
        let Some(joining) = &mut server.joining else {
            return;
        };
        if joining.question != question {
            return;
        }
        if self.now < server.paused_until {
            let again = JoinEvent::Knock { seat, question };
            server.deferred.push(Event::Join(again));
            return;
        }
        joining.question += 1;
        if joining.is_answered {
            // Whoever leads now has another challenge, perhaps.
            joining.challenge = None;
            joining.is_answered = false;
            joining.is_in_doubt = true;
        }
        joining.is_answered = joining.challenge.is_some();
        let (number, answer) = (joining.question, joining.challenge.clone());
        let member = Member {
            name: joining.name.clone(),
            non_voter: joining.non_voter,
            ..server.member()
        };
        let others = self.servers.len() as u64 - 1;
        let anybody = self.dice.below(others) as usize;
        let anybody = anybody + usize::from(seat <= anybody);
        let to = answer.as_ref().map_or(anybody, |(from, _)| *from);
        let asked = Question {
            joiner: seat,
            number,
            member,
            answer: answer.map(|(_, answer)| answer),
            asked: to,
        };
        self.carry(seat, to, JoinEvent::Asked(to, Box::new(asked)));
        let patience = self.dice.within(PATIENCE_MIN, PATIENCE_MAX);
        let question = number;
        let later = self.now.plus_milliseconds(patience);
        self.knock_at(later, seat, question);
    }

    /// Whether a joiner still waits for what comes of a question.
    pub fn is_awaited(&self, question: &Question) -> bool {
        let server = &self.servers[question.joiner];
        let joining = server.joining.as_ref();
        server.incarnation == question.member.incarnation
            && joining.is_some_and(|joining| joining.question == question.number)
    }

    /// An answer arrives at a joiner.
    fn told(&mut self, question: Box<Question>, reply: Reply) -> Step {
        let seat = question.joiner;
        if !self.is_awaited(&question) {
            return Ok(());
        }
        let server = &mut self.servers[seat];
        if self.now < server.paused_until {
            let again = JoinEvent::Told(question, reply);
            server.deferred.push(Event::Join(again));
            return Ok(());
        }
        let Some(joining) = &mut server.joining else {
            return Ok(());
        };
        // What was under way is over: nothing else will come of it.
        joining.question += 1;
        joining.is_answered = false;
        joining.challenge = None;
        let mut wait = BACKOFF;
        match reply {
            Reply::Granted(index, members) => return self.start_joined(seat, index, members),
            Reply::Challenge(CLUSTER, answer) => {
                joining.challenge = Some((question.asked, answer));
                // People bring the shares.
                wait = self.dice.below(SHARES_MAX);
            }
            Reply::Challenge(..) => self.coverage.hit(Mark::ForeignChallenge),
            Reply::Refused(reason) => {
                let own = &server.name;
                self.story
                    .tell(self.now, || format!("{own} may not join: {reason}"));
                // Its people may see that the name is another's.
                if self.dice.percent(50) {
                    joining.mind_name(own);
                }
            }
        }
        let question = joining.question;
        let later = self.now.plus_milliseconds(wait);
        self.knock_at(later, seat, question);
        Ok(())
    }

    /// A joiner was let in: its core starts, and knows where the members are.
    fn start_joined(&mut self, seat: usize, index: LogIndex, members: BTreeSet<NodeId>) -> Step {
        let Some(joining) = self.servers[seat].joining.take() else {
            return Ok(());
        };
        if joining.name != self.servers[seat].name {
            self.take_name(seat, &joining.name)?;
        }
        if !self.servers[seat].is_prepared {
            // Whatever befell the disk before is of no interest.
            self.servers[seat].replace_disk(MemoryDisk::new());
            self.servers[seat].is_faulty = false;
            self.create(seat, None)?;
        }
        let server = &mut self.servers[seat];
        server.book.learned = members;
        let setup = server.setup(&self.plan.options.node, 0);
        if setup.mark_joined(index).is_err() {
            // It has not joined, and will ask again.
            return Ok(());
        }
        server.is_granted = true;
        server.presence = Presence::Down;
        self.start(seat)
    }

    /// A joiner was let in under another's name: that one had been silent, and
    /// its people give up its host for the new one.
    fn take_name(&mut self, seat: usize, name: &str) -> Step {
        let Some(other) = self.servers.iter().position(|server| server.name == name) else {
            return Ok(());
        };
        self.hit(Mark::NameTaken);
        self.crash(other, super::processes::Ending::AnyDisk)?;
        let joiner = &mut self.servers[seat];
        let (name, id) = (joiner.name.clone(), joiner.id);
        let former = &mut self.servers[other];
        let taken = (
            std::mem::replace(&mut former.name, name),
            std::mem::replace(&mut former.id, id),
        );
        let joiner = &mut self.servers[seat];
        (joiner.name, joiner.id) = taken;
        self.seats.insert(self.servers[seat].id, seat);
        self.seats.insert(self.servers[other].id, other);
        self.empty(other);
        Ok(())
    }

    /// A server gets an empty directory, and is in no cluster.
    pub fn empty(&mut self, seat: usize) {
        let incarnation = Incarnation(self.dice.roll());
        let server = &mut self.servers[seat];
        server.replace_disk(MemoryDisk::new());
        server.incarnation = incarnation;
        server.cluster = CLUSTER;
        server.is_rotten = false;
        server.is_impostor = false;
        server.is_faulty = false;
        server.is_prepared = false;
        server.is_removed = false;
        server.is_marked = true;
        server.membership = std::sync::Arc::default();
        server.joining = None;
        server.presence = Presence::Out;
        let name = server.name.clone();
        self.story
            .tell(self.now, || format!("{name} gets an empty directory"));
    }
}

/// Milliseconds that a joiner waits for an answer.
const PATIENCE_MIN: u64 = 200;
const PATIENCE_MAX: u64 = 4000;
/// Until the unseal keys are given, at most.
const SHARES_MAX: u64 = 2000;
/// After a refusal.
const BACKOFF: u64 = 500;
