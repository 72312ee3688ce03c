//! Who joined is in; who answers is not put out; who has no vote neither asks
//! for one nor counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::raft::message::Message;
use crate::raft::{Input, Role, Status};
use crate::sim::history::elections::Elections;
use crate::sim::history::image::{LogImage, life_of};
use crate::sim::history::{Life, Property, Step, Verdict, Violation};
use crate::types::{LogIndex, Member, Membership, Millis, NodeId, Term};

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// Every committed membership, ascending.
    committed: Vec<(LogIndex, Arc<Membership>)>,
    watches: BTreeMap<Life, Watch>,
}

/// What a leader hears of the members.
#[derive(Debug, Default)]
struct Watch {
    term: Term,
    membership_index: LogIndex,
    /// When each last answered; at first, when this leader began to watch it.
    heard: BTreeMap<Life, Millis>,
}

impl Members {
    pub(super) fn committed(&mut self, index: LogIndex, log: &LogImage) {
        if let Some(membership) = log.membership_at(index) {
            self.committed.push((index, Arc::clone(membership)));
        }
    }

    /// JoinCommitted: a committed membership names the joiner as it said.
    pub(super) fn joined(&self, life: Life, as_asked: &Member) -> Verdict {
        let names = |(_, membership): &&(LogIndex, Arc<Membership>)| {
            let member = membership.members.get(&life.node);
            member.is_some_and(|member| {
                member.incarnation == life.incarnation && member.name == as_asked.name
            })
        };
        let named = self.committed.iter().rev().find(names);
        Violation::unless(named.is_some(), Property::JoinCommitted, life, || {
            let known = format!("{:?} is the newest committed", self.committed.last());
            (known, format!("{as_asked:?} is told that it is a member"))
        })
    }

    /// RemovalTrue: no newer membership names who takes itself for removed.
    pub(super) fn removed(&self, life: Life) -> Verdict {
        let newest = self.committed.last();
        let is_out = newest.is_none_or(|(_, newest)| life_of(newest, life.node) != life);
        Violation::unless(is_out, Property::RemovalTrue, life, || {
            let known = format!("{newest:?} names it");
            (known, "it takes itself for removed".to_owned())
        })
    }

    /// Notes what a leader hears, and from when on it watches whom.
    pub(super) fn watch(&mut self, step: &Step<'_>) {
        let status = step.status;
        if status.role != Role::Leader {
            self.watches.remove(&step.life);
            return;
        }
        let watch = self.watches.entry(step.life).or_default();
        if watch.term != status.term {
            *watch = Watch::default();
        }
        for life in step
            .inputs
            .iter()
            .filter_map(|one| answer(one, status.term))
        {
            watch.heard.entry(life).and_modify(|at| *at = step.now);
        }
        if watch.term != status.term || watch.membership_index != status.membership_index {
            let membership = &status.membership;
            let lives = membership.members.keys().map(|id| life_of(membership, *id));
            let before = std::mem::take(&mut watch.heard);
            let since = |life| (life, before.get(&life).copied().unwrap_or(step.now));
            watch.heard = lives.map(since).collect();
            watch.term = status.term;
            watch.membership_index = status.membership_index;
        }
    }

    /// LiveKept: whoever a leader puts out had been silent for so long.
    pub(super) fn put_out(
        &self,
        (leader, now): (Life, Millis),
        out: NodeId,
        silence: Millis,
    ) -> Verdict {
        let watch = self.watches.get(&leader);
        let mut heard = watch.into_iter().flat_map(|watch| &watch.heard);
        let heard = heard.find(|(life, _)| life.node == out);
        let is_silent = heard.is_none_or(|(_, at)| silence.0 <= now.0.saturating_sub(at.0));
        Violation::unless(is_silent, Property::LiveKept, leader, || {
            let known = format!("{heard:?} is when a member answered, or came in");
            (known, format!("it is put out at {now:?}"))
        })
    }

    /// LiveKept: a name or an address is taken over only from a silent member.
    pub(super) fn replaces(
        &self,
        step: &Step<'_>,
        (before, after): (&Membership, &Membership),
    ) -> Verdict {
        let reborn = |id: &&NodeId| {
            after.members.contains_key(id) && life_of(before, **id) != life_of(after, **id)
        };
        for id in before.members.keys().filter(reborn) {
            self.put_out((step.life, step.now), *id, NAME_KEPT_FOR)?;
        }
        for (id, member) in &after.members {
            let former = before.members.get(id).map(|former| &former.address);
            if member.address.is_empty() || former == Some(&member.address) {
                continue;
            }
            let holders = after.members.iter();
            for (other, _) in holders.filter(|it| it.0 != id && it.1.address == member.address) {
                self.put_out((step.life, step.now), *other, NAME_KEPT_FOR)?;
            }
        }
        Ok(())
    }
}

/// JoinCommitted: a membership says something new: joining twice changes nothing.
pub(super) fn is_news(life: Life, (before, after): (&Membership, &Membership)) -> Verdict {
    Violation::unless(before != after, Property::JoinCommitted, life, || {
        let members = |one: &Membership| format!("{:?}", one.members);
        (members(before), format!("then {}", members(after)))
    })
}

/// VotersOnly: whoever campaigns has a vote in a membership that may count.
pub(super) fn may_campaign(life: Life, status: &Status, log: &LogImage) -> Verdict {
    let committed = (
        status.committed_membership_index,
        &status.committed_membership,
    );
    let later = log.memberships_after(committed.0);
    let votes = |one: &Membership| one.is_voter(life.node) && life_of(one, life.node) == life;
    let has_vote = votes(committed.1) || later.into_iter().any(|one| votes(one));
    Violation::unless(has_vote, Property::VotersOnly, life, || {
        let known = format!("{:?} and later ones give it no vote", committed.1);
        (known, format!("it is {:?}", status.role))
    })
}

/// VotersOnly: a majority of each half gave its vote to the leader.
pub(super) fn is_elected(leader: Life, status: &Status, elections: &Elections) -> Verdict {
    let membership = &status.membership;
    let granted = |id: &&NodeId| {
        **id == leader.node || elections.granted(life_of(membership, **id), status.term, leader)
    };
    for half in [&membership.voters, &membership.voters_outgoing] {
        let count = half.iter().filter(granted).count();
        let enough = half.is_empty() || half.len() < 2 * count;
        Violation::unless(enough, Property::VotersOnly, leader, || {
            let known = format!("{count} of {half:?} voted for it in {:?}", status.term);
            (known, "it leads".to_owned())
        })?;
    }
    Ok(())
}

/// Who answered this term's leader.
fn answer(input: &Input, in_term: Term) -> Option<Life> {
    let Input::Message {
        from,
        incarnation,
        message,
    } = input
    else {
        return None;
    };
    let answers = matches!(
        message,
        Message::AppendResponse { .. }
            | Message::HeartbeatResponse { .. }
            | Message::InstallSnapshotResponse { .. }
    );
    (answers && message.term() == in_term).then_some(Life {
        node: *from,
        incarnation: *incarnation,
    })
}

/// As long as a member is silent nobody else gets its name.
const NAME_KEPT_FOR: Millis = Millis(5000);
