//! Membership changes and leadership transfers. Each runs on the leader and waits for its result.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::client::Client;
use crate::error::Error;
use crate::events::Change;
use crate::machine::StateMachine;
use crate::membership::changes::{LIVE_WITHIN, is_caught_up};
use crate::monitor::status::Leadership;
use crate::raft::Status;
use crate::types::{
    Member, Membership, MembershipChange, Millis, NodeId, member_names, with_names,
};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const NOT_COMMITTED: &str = "the membership change was not committed in time";

/// With `force`, a method makes its change even at the cost of the quorum.
pub struct Members<'a, M: StateMachine>(pub &'a Client<M>);

impl<M: StateMachine> Members<'_, M> {
    /// The status of this node, if it leads.
    pub fn status(&self) -> Result<(Arc<Status>, Millis), Error> {
        self.0.leading()?;
        Ok(self.0.context.monitor.status.newest())
    }

    /// Admits a joiner as a learner.
    pub async fn admit(self, joiner: Member) -> Result<(), Error> {
        // A member at that address may have died a moment ago. Wait until it responds again or
        // counts as silent.
        let contact = || {
            let (status, now) = self.status()?;
            let members = status.membership.members.iter();
            let holders =
                members.filter(|(_, it)| it.address == joiner.address && it.name != joiner.name);
            let contacts = holders.filter_map(|(id, _)| status.peers.get(id)?.last_contact);
            Ok(contacts.max().filter(|at| now.0 < at.0 + LIVE_WITHIN.0))
        };
        let (first, deadline) = (contact()?, Instant::now() + CHANGE_TIMEOUT);
        while first.is_some() && contact()? == first && Instant::now() < deadline {
            sleep(RETRY_PAUSE).await;
        }
        self.commit(Change::Admit(joiner)).await
    }

    /// Succeeds if there is no such member. See [`Self::demote`] for the leader itself.
    pub async fn remove(self, name: &str, force: bool) -> Result<(), Error> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        while Instant::now() < deadline {
            let (status, _) = self.status()?;
            if let Ok(id) = member_named(&status.membership, name) {
                self.yield_if_own(id).await?;
                return self.change(MembershipChange::Remove(id), force).await;
            }
            // An earlier removal that is only in the log can still be lost.
            if member_named(&status.committed_membership, name).is_err() {
                return Ok(());
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(Error::OutcomeUnknown(NOT_COMMITTED.into()))
    }

    /// Waits for the member to catch up. Before that, its vote would make the quorum harder to reach.
    pub async fn promote(self, name: &str, force: bool) -> Result<(), Error> {
        let committed = self.status()?.0.commit_index;
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        while Instant::now() < deadline {
            let (status, now) = self.status()?;
            let id = member_named(&status.membership, name)?;
            let reports = self.0.context.monitor.health.reports();
            let has_applied = reports.has_applied(id, committed) && !reports.is_stuck(id);
            if status.membership.is_voter(id) || is_caught_up(now, &status, id) && has_applied {
                return self.change(MembershipChange::Promote(id), force).await;
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(Error::Unavailable(format!(
            "server {name} is unreachable or has not caught up: promote it after it catches up"
        )))
    }

    /// For the leader itself, this transfers leadership and returns `NotLeader`.
    pub async fn demote(self, name: &str, force: bool) -> Result<(), Error> {
        let id = member_named(&self.status()?.0.membership, name)?;
        self.yield_if_own(id).await?;
        self.change(MembershipChange::Demote(id), force).await
    }

    /// Transfers leadership to a voter, or to the best one. Returns once that voter leads,
    /// or at once if it is this node.
    pub async fn transfer(self, name: Option<&str>) -> Result<(), Error> {
        let (context, membership) = (&self.0.context, self.status()?.0.membership.clone());
        let target = name.map(|it| member_named(&membership, it)).transpose()?;
        let own = &context.directory.identity;
        if target == Some(own.id) {
            return Ok(());
        }
        let mut leadership = context.monitor.leadership.subscribe();
        let started = self.0.leading()?.transfer(target).await;
        let target = started.map_err(|_| Error::NotRunning)??;
        // A leader that loses its quorum steps down too, so the end of its term proves nothing.
        let other = |it: &Leadership| {
            let leader = it.leader.as_ref().map(|it| it.node_id.clone());
            leader.filter(|it| *it != own.name)
        };
        let ended = timeout(
            TRANSFER_TIMEOUT,
            leadership.wait_for(|it| other(it).is_some()),
        );
        let reason = match ended.await.ok().and_then(|it| other(&*it.ok()?)) {
            Some(leader) if name.is_none_or(|name| name == leader) => return Ok(()),
            Some(leader) => format!("node {target} did not take over leadership: {leader} leads"),
            None => format!("node {target} did not take over leadership in time"),
        };
        Err(Error::Unavailable(with_names(
            &reason,
            member_names(&membership),
        )))
    }

    async fn yield_if_own(&self, id: NodeId) -> Result<(), Error> {
        if id != self.0.context.directory.identity.id {
            return Ok(());
        }
        Self(self.0).transfer(None).await.and(Err(Error::NotLeader))
    }

    async fn change(&self, change: MembershipChange, force: bool) -> Result<(), Error> {
        match force {
            true => self.commit(Change::Forced(vec![change])).await,
            false => self.commit(Change::Checked(vec![change])).await,
        }
    }

    /// Retries while another change is in progress. The leader checks each attempt again.
    async fn commit(&self, change: Change) -> Result<(), Error> {
        let (events, deadline) = (self.0.leading()?, Instant::now() + CHANGE_TIMEOUT);
        let reason = loop {
            match timeout_at(deadline, events.change(change.clone())).await {
                Ok(Ok(Err(Error::Busy))) if Instant::now() + RETRY_PAUSE < deadline => {}
                Ok(Ok(result)) => return result.map(drop),
                Ok(Err(_)) => break "the node stopped before the change was committed",
                Err(_) => break NOT_COMMITTED,
            }
            sleep(RETRY_PAUSE).await;
        };
        Err(Error::OutcomeUnknown(reason.into()))
    }
}

pub fn member_named(membership: &Membership, name: &str) -> Result<NodeId, Error> {
    let found = membership.members.iter().find(|(_, it)| it.name == name);
    (found.map(|(id, _)| *id)).ok_or_else(|| Error::UnknownMember(name.to_owned()))
}
