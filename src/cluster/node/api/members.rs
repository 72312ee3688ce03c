//! Who may join, who leaves, who votes, who leads next: asked of the leader, and
//! waited for. `changes.rs` judges.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::membership::autopilot::is_here;
use crate::membership::forecast::forecast;
use crate::membership::picture::picture;
use crate::membership::{AutopilotConfig, ClusterHealth, Forecast, Labels};
use crate::physical::{JoinRequest, MemberWish, PhysicalError};
use crate::raft::Status;
use crate::sync::oneshot::Receiver;
use crate::types::{Member, MembershipChange, Millis, NodeId, member_names, with_names};

use super::handle::Inner;
use crate::node::runtime::changes::LIVE_WITHIN;
use crate::node::runtime::event::{Event, EventSender, ProposalResult, refusal};

impl Inner {
    /// Admits a joiner as a learner. Of two with one name the second is refused
    /// while the first lives: so whoever has not been heard of yet, being new
    /// or because this leader is, is given time to speak.
    pub(crate) async fn admit(&self, joiner: JoinRequest) -> Result<(), PhysicalError> {
        let events = self.leading()?;
        self.await_verdict_on_address(&joiner).await;
        until_made(|| events.admit(joiner.clone())).await
    }

    /// A member at the joiner's address may have died a moment ago. Waits until it answers
    /// again or counts as silent.
    async fn await_verdict_on_address(&self, joiner: &JoinRequest) {
        let contact = || {
            let (status, now) = self.status.newest();
            let holders = status.membership.members.iter().filter(|(_, member)| {
                member.address == joiner.cluster_address && member.name != joiner.node_id
            });
            let contacts = holders.filter_map(|(id, _)| status.peers.get(id)?.last_contact);
            contacts.max().filter(|at| now.0 < at.0 + LIVE_WITHIN.0)
        };
        let (first, deadline) = (contact(), Instant::now() + CHANGE_WAIT);
        while first.is_some() && contact() == first && Instant::now() < deadline {
            tokio::time::sleep(CHANGE_PAUSE).await;
        }
    }

    /// Removes a member; the leader hands over first, and whoever leads then
    /// is to be asked again: `NotLeader`.
    pub(crate) async fn remove(&self, node_id: &str, force: bool) -> Result<(), PhysicalError> {
        let deadline = Instant::now() + CHANGE_WAIT;
        let (events, id) = loop {
            let events = self.leading()?;
            let (status, _) = self.status.newest();
            if let Ok(id) = member_named(&status, node_id) {
                break (events, id);
            }
            // An earlier removal that is only in the log can still be lost.
            let mut committed = status.committed_membership.members.values();
            if !committed.any(|member| member.name == node_id) {
                return Ok(());
            }
            if deadline < Instant::now() {
                return Err(PhysicalError::OutcomeUnknown {
                    reason: "the membership change was not committed in time".into(),
                });
            }
            tokio::time::sleep(CHANGE_PAUSE).await;
        };
        if id == self.identity.id {
            self.hand_over_to(None).await?;
            return Err(PhysicalError::NotLeader);
        }
        change_membership(&events, MembershipChange::Remove(id), force).await
    }

    /// Gives a member a vote. One that still catches up is waited for; one
    /// that does not answer would only make the quorum harder to reach.
    pub(crate) async fn promote(&self, node_id: &str, force: bool) -> Result<(), PhysicalError> {
        let deadline = Instant::now() + CHANGE_WAIT;
        loop {
            let events = self.leading()?;
            let (status, now) = self.status.newest();
            let id = member_named(&status, node_id)?;
            if status.membership.is_voter(id) || is_caught_up(&status, now, id) {
                let promote = MembershipChange::Promote(id);
                return change_membership(&events, promote, force).await;
            }
            if deadline < Instant::now() {
                return Err(PhysicalError::Unavailable {
                    reason: format!(
                        "server {node_id} is unreachable or has not caught up: promote it after \
                         it catches up"
                    ),
                });
            }
            tokio::time::sleep(CHANGE_PAUSE).await;
        }
    }

    /// Takes a member's vote; the leader hands over first, and whoever leads
    /// then is to be asked again: `NotLeader`.
    pub(crate) async fn demote(&self, node_id: &str, force: bool) -> Result<(), PhysicalError> {
        let events = self.leading()?;
        let (status, _) = self.status.newest();
        let id = member_named(&status, node_id)?;
        if id == self.identity.id {
            self.hand_over_to(None).await?;
            return Err(PhysicalError::NotLeader);
        }
        change_membership(&events, MembershipChange::Demote(id), force).await
    }

    /// What fulfilling a wish about a member would do to the quorum.
    pub(crate) fn forecast(
        &self,
        node_id: &str,
        wish: MemberWish,
    ) -> Result<Forecast, PhysicalError> {
        self.leading()?;
        let (status, now) = self.status.newest();
        let id = member_named(&status, node_id)?;
        let change = match wish {
            MemberWish::Remove => MembershipChange::Remove(id),
            MemberWish::Promote => MembershipChange::Promote(id),
            MemberWish::Demote => MembershipChange::Demote(id),
        };
        Ok(forecast(now, self.identity.id, &status, &[change]))
    }

    /// How the members are doing, on the leader.
    pub(crate) fn cluster_health(&self) -> Result<ClusterHealth, PhysicalError> {
        self.leading()?;
        let (status, now) = self.status.newest();
        let memory = self.status.members();
        let config = self.autopilot();
        Ok(picture(now, &config, self.identity.id, &status, &memory))
    }

    /// The membership policy in force.
    pub(crate) fn autopilot(&self) -> AutopilotConfig {
        self.autopilot
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Uses another membership policy from now on.
    pub(crate) fn set_autopilot(&self, config: AutopilotConfig) {
        let mut current = self
            .autopilot
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *current = config.clone();
        drop(current);
        if let Some(running) = &*self.running.load() {
            running.events.send(Event::Autopilot(config));
        }
    }

    /// What the members say of themselves, as far as the leader knows.
    pub(crate) fn labels(&self) -> Labels {
        let (status, _) = self.status.newest();
        let known = self.status.members();
        let members = status.membership.members.iter();
        let labels = members.filter_map(|(id, member)| {
            let label = known.labels().get(id)?;
            Some((member.name.clone(), label.clone()))
        });
        labels.collect()
    }

    /// What storage holds of them.
    pub(crate) fn recorded_labels(&self) -> Labels {
        let labels = self.labels.lock();
        labels.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Counts for members that have not greeted this node.
    pub(crate) fn set_labels(&self, labels: Labels) {
        let mut current = self.labels.lock().unwrap_or_else(PoisonError::into_inner);
        current.clone_from(&labels);
        drop(current);
        if let Some(running) = &*self.running.load() {
            running.events.send(Event::Labels(labels));
        }
    }

    /// Hands leadership to a voter by name; the leader itself has it.
    pub(crate) async fn hand_over_to_named(&self, node_id: &str) -> Result<(), PhysicalError> {
        self.leading()?;
        let (status, _) = self.status.newest();
        let id = member_named(&status, node_id)?;
        if id == self.identity.id {
            return Ok(());
        }
        self.hand_over_to(Some(id)).await
    }

    /// Hands leadership to this voter, or to the best; returns when this node
    /// no longer leads.
    pub(crate) async fn hand_over_to(&self, target: Option<NodeId>) -> Result<(), PhysicalError> {
        let events = self.leading()?;
        let mut leadership = self.leadership.subscribe();
        let membership = Arc::clone(&self.status.newest().0.membership);
        let target = match events.transfer(target)?.await {
            Ok(Ok(target)) => target,
            Ok(Err(rejection)) => return Err(refusal(rejection, &membership)),
            Err(_) => return Err(PhysicalError::NotRunning),
        };
        let ceded = leadership.wait_for(|leadership| !leadership.is_leader);
        let ceded = tokio::time::timeout(TRANSFER_WAIT, ceded).await.is_ok();
        if ceded {
            Ok(())
        } else {
            let reason = format!("node {target} did not take over leadership in time");
            Err(PhysicalError::Unavailable {
                reason: with_names(&reason, member_names(&membership)),
            })
        }
    }
}

/// The member of this name.
fn member_named(status: &Status, node_id: &str) -> Result<NodeId, PhysicalError> {
    let named = |(id, member): (&NodeId, &Member)| (member.name == node_id).then_some(*id);
    let found = status.membership.members.iter().find_map(named);
    found.ok_or_else(|| PhysicalError::UnknownServer {
        node_id: node_id.to_owned(),
    })
}

/// Whether a learner answers and lacks next to nothing.
fn is_caught_up(status: &Status, now: Millis, id: NodeId) -> bool {
    status.peers.get(&id).is_some_and(|peer| {
        let lag = status.last_index.0.saturating_sub(peer.match_index.0);
        is_here(now, peer) && !peer.snapshot_in_flight && lag <= LAG_MAX
    })
}

async fn change_membership(
    events: &EventSender,
    change: MembershipChange,
    is_forced: bool,
) -> Result<(), PhysicalError> {
    until_made(|| events.change(vec![change.clone()], is_forced)).await
}

/// Asks until no other change is in the way, and waits until it is committed.
/// Unless forced, each try is judged anew: another change may have been made
/// meanwhile.
async fn until_made(
    ask: impl Fn() -> Result<Receiver<ProposalResult>, PhysicalError>,
) -> Result<(), PhysicalError> {
    let deadline = Instant::now() + CHANGE_WAIT;
    loop {
        let answer = ask()?;
        match tokio::time::timeout_at(deadline, answer).await {
            Ok(Ok(Ok(_))) => return Ok(()),
            // Another change is under way.
            Ok(Ok(Err(PhysicalError::Busy))) if Instant::now() + CHANGE_PAUSE < deadline => {
                tokio::time::sleep(CHANGE_PAUSE).await;
            }
            Ok(Ok(Err(error))) => return Err(error),
            Ok(Err(_)) => {
                return Err(PhysicalError::OutcomeUnknown {
                    reason: "the node stopped before the change was committed".into(),
                });
            }
            Err(_) => {
                return Err(PhysicalError::OutcomeUnknown {
                    reason: "the membership change was not committed in time".into(),
                });
            }
        }
    }
}

/// Entries that a server may lack when it is given a vote.
const LAG_MAX: u64 = 1000;
/// For the next leader to take over.
const TRANSFER_WAIT: Duration = Duration::from_secs(5);
/// For a membership change to be committed.
const CHANGE_WAIT: Duration = Duration::from_secs(10);
/// Between two tries while another change is under way.
const CHANGE_PAUSE: Duration = Duration::from_millis(50);
