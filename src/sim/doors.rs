//! A cluster's side of the join: whoever is asked passes the question on to
//! the leader; the leader gives challenges, and lets in who answers them.
//!
//! Secrets, admission and everything after it are the production code's.

use holdfast_node::directory::identity::node_number;

use super::agenda::Moment;
use super::application::Application;
use super::coverage::Mark;
use super::history::Life;
use super::joins::{JoinEvent, Question, Reply};
use super::tickets::{self, Admitted, admit};
use super::world::{Event, Step, World};
use crate::raft::Role;
use crate::types::{LogIndex, Membership, NodeId};

/// A joiner that a leader is letting in.
pub(super) struct Admission {
    question: Box<Question>,
    /// Absent while another change is in the way.
    request: Option<tickets::Admission>,
    again_at: Moment,
    until: Moment,
    /// The membership named this life when it asked.
    was_member: bool,
    /// It named another life: the member lost its directory.
    replaces: bool,
}

impl<A: Application> World<A> {
    /// Something goes over the network of the clients, unless that is cut: then
    /// nobody learns of it.
    pub fn carry(&mut self, from: usize, to: usize, event: JoinEvent) {
        let is_cut = self.network.is_cut(from, to) || self.network.is_cut(to, from);
        let is_lost = self.network.is_rough && self.dice.percent(LOSS);
        if from != to && (is_cut || is_lost) {
            return;
        }
        let delay = self.network.delay(from, to);
        self.agenda.add(self.now.plus(delay), Event::Join(event));
    }

    fn reply(&mut self, at: usize, question: Box<Question>, reply: Reply) {
        let joiner = question.joiner;
        self.carry(at, joiner, JoinEvent::Told(question, reply));
    }

    /// A joiner's question arrives at a server.
    pub fn asked(&mut self, at: usize, question: Box<Question>) {
        // Who stopped waiting has closed the connection.
        if !self.is_awaited(&question) {
            return;
        }
        let server = &mut self.servers[at];
        if self.now < server.paused_until {
            let again = JoinEvent::Asked(at, question);
            server.deferred.push(Event::Join(again));
            return;
        }
        let Some(node) = &server.node else {
            return;
        };
        let status = node.status();
        if status.role != Role::Leader || !status.ready {
            let leader = status.leader.and_then(|id| self.seats.get(&id).copied());
            match leader.filter(|leader| *leader != at && question.asked == at) {
                Some(leader) => self.carry(at, leader, JoinEvent::Asked(leader, question)),
                None => self.reply(at, question, Reply::Refused("nobody leads".into())),
            }
            return;
        }
        let name = &question.member.name;
        match &question.answer {
            None => {
                let challenge = Reply::Challenge(server.cluster, A::answer(server.salt, name));
                self.reply(at, question, challenge);
            }
            Some(answer) if !A::accepts(server.salt, name, answer) => {
                self.hit(Mark::AnswerToAnother);
                let reason = "invalid answer given".into();
                self.reply(at, question, Reply::Refused(reason));
            }
            Some(_) => self.begin_admission(at, question),
        }
    }

    fn begin_admission(&mut self, at: usize, question: Box<Question>) {
        let member = &question.member;
        let known = self.servers[at].membership.members.get(&id_of(&question));
        let life = known.map(|known| known.incarnation);
        let admission = Admission {
            was_member: life == Some(member.incarnation),
            replaces: life.is_some_and(|life| life != member.incarnation),
            request: None,
            again_at: self.now,
            until: self.now.plus_milliseconds(CHANGE_WAIT),
            question,
        };
        self.servers[at].admissions.push(admission);
        self.request_turn(at);
    }

    /// Sees how it goes with the joiners of a leader.
    pub fn look_after_joiners(&mut self, at: usize) -> Step {
        let mut index = 0;
        while index < self.servers[at].admissions.len() {
            let mut admission = self.servers[at].admissions.swap_remove(index);
            if !self.is_awaited(&admission.question) {
                continue;
            }
            let server = &self.servers[at];
            let Some(node) = &server.node else {
                return Ok(());
            };
            if admission.request.is_none() && admission.again_at <= self.now {
                admission.request = Some(admit(&node.session.events, &admission.question.member));
                self.request_turn(at);
            }
            let answer = admission.request.as_mut().and_then(|it| it.poll());
            match answer {
                Some(Admitted::Member(index, membership)) => {
                    self.let_in(at, admission, index, &membership)?;
                }
                Some(Admitted::Refused(reason)) => self.turn_down(at, admission, reason),
                // The joiner's patience will end.
                Some(Admitted::Unknown) => {}
                Some(Admitted::Busy) if admission.until <= self.now => {}
                waiting => {
                    if waiting.is_some() {
                        admission.request = None;
                        admission.again_at = self.now.plus_milliseconds(CHANGE_PAUSE);
                    }
                    self.servers[at].admissions.push(admission);
                    let last = self.servers[at].admissions.len() - 1;
                    self.servers[at].admissions.swap(index, last);
                    index += 1;
                }
            }
        }
        Ok(())
    }

    fn let_in(
        &mut self,
        at: usize,
        admission: Admission,
        index: LogIndex,
        membership: &Membership,
    ) -> Step {
        let question = admission.question;
        let life = Life {
            node: id_of(&question),
            incarnation: question.member.incarnation,
        };
        self.story.tell(self.now, || {
            let (leader, joiner) = (&self.servers[at].name, &question.member.name);
            format!("{leader} has let {joiner} in")
        });
        if self.servers[at].is_judged() {
            self.check(at, |history| history.joined(life, &question.member))?;
            self.note_join(at, &question, admission.was_member, admission.replaces);
        }
        let members = membership.members.keys().copied().collect();
        self.reply(at, question, Reply::Granted(index, members));
        Ok(())
    }

    fn turn_down(&mut self, at: usize, admission: Admission, reason: String) {
        let question = admission.question;
        if question.member.name != self.servers[question.joiner].name {
            self.hit(Mark::NameRefused);
        }
        self.reply(at, question, Reply::Refused(reason));
    }

    /// What was special about a join.
    fn note_join(&mut self, at: usize, question: &Question, was_member: bool, replaces: bool) {
        let seat = question.joiner;
        let joiner = &self.servers[seat];
        let is_in_doubt = joiner
            .joining
            .as_ref()
            .is_some_and(|joining| joining.is_in_doubt);
        let others = self.servers[at].admissions.iter();
        let together = others.filter(|other| other.question.joiner != seat).count();
        let seen = [
            (true, Mark::Joined),
            (replaces, Mark::Replaced),
            (question.asked != at, Mark::JoinedThroughFollower),
            (was_member && is_in_doubt, Mark::JoinRepeated),
            (0 < together, Mark::JoinedTogether),
            (self.network.is_parted(), Mark::JoinedWhileParted),
            (self.streams.is_moving(), Mark::JoinedDuringSnapshot),
            (question.member.non_voter, Mark::NonVoterJoined),
            (self.now < joiner.starves_until, Mark::JoinedStarving),
        ];
        for (_, mark) in seen.into_iter().filter(|(is_so, _)| *is_so) {
            self.hit(mark);
        }
    }
}

fn id_of(question: &Question) -> NodeId {
    node_number(&question.member.name)
}

/// Answers lost while the network is rough, in a hundred.
const LOSS: u64 = 10;
// As in production, in milliseconds.
const CHANGE_WAIT: u64 = 10_000;
const CHANGE_PAUSE: u64 = 50;
