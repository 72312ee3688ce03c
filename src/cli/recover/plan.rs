//! What becomes of the survivors.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{bail, ensure};

use super::report::{Known, Report};
use crate::node::Survivor;

const WRONG_STATE_REMEDY: &str =
    "leave it out, or accept its state by deleting verdict.json from its directory";

/// Survivors, the most complete log first, and whom they were members with.
#[derive(Debug)]
pub(super) struct Plan {
    survivors: Vec<Report>,
    /// That of the most complete log: a later one that it lacks was never committed.
    members: Vec<Known>,
}

impl Plan {
    /// Of all that are left.
    ///
    /// # Errors
    /// They do not belong together, or nobody of them can vote.
    pub(super) fn of(mut survivors: Vec<Report>) -> anyhow::Result<Self> {
        survivors.sort_by_key(|report| (std::cmp::Reverse(report.end()), report.has_wrong_state));
        let is_forked = survivors
            .iter()
            .any(|one| survivors[0].lacks_commit_of(one));
        if is_forked {
            // The history has forked. A branch on which restored nodes only held an
            // election must not displace writes on the other.
            survivors.sort_by_key(|report| std::cmp::Reverse(report.history.last_write));
        }
        let Some(first) = survivors.first() else {
            bail!("no surviving server was given");
        };
        for other in &survivors {
            ensure!(
                other.cluster_id == first.cluster_id,
                "{} and {} belong to different clusters ({} and {})",
                first.node_id,
                other.node_id,
                first.cluster_id,
                other.cluster_id
            );
        }
        if let Some(old) = survivors
            .iter()
            .find(|one| is_forked && one.starts.is_none())
        {
            bail!(
                "the logs have diverged, and the report of {} does not record its latest write: \
                 run -report again with this version",
                old.node_id
            );
        }
        let names: BTreeSet<&str> = survivors.iter().map(|one| one.node_id.as_str()).collect();
        ensure!(names.len() == survivors.len(), "a survivor is named twice");
        let members = renamed(first.members.clone(), &survivors);
        for survivor in &survivors {
            let known = members
                .iter()
                .find(|known| known.node_id == survivor.node_id);
            let Some(known) = known else {
                bail!(
                    "{} is not a member according to the most complete log, that of {}: leave it \
                     out",
                    survivor.node_id,
                    first.node_id
                );
            };
            ensure!(
                known.incarnation == survivor.incarnation,
                "{} has since rejoined with another data directory: leave this one out",
                survivor.node_id
            );
        }
        let plan = Self { survivors, members };
        ensure!(
            plan.peers().iter().any(|peer| !peer.non_voter),
            "only non-voters are left: none of them is guaranteed to have every committed entry. \
             Write raft/peers.json by hand if you accept that"
        );
        ensure!(
            !plan.source().has_wrong_state || plan.diverged().next().is_none(),
            "the other survivors would get the state of {}, which is wrong: {WRONG_STATE_REMEDY}",
            plan.source().node_id
        );
        Ok(plan)
    }

    /// The file for each of them: voters vote, the others do not, unless they have
    /// more than any voter: nobody could lead who has all that was committed.
    pub(super) fn peers(&self) -> Vec<Survivor> {
        let votes = |known: &&Known| known.voter || known.leaving;
        let end = |known: &Known| {
            let mut survivors = self.survivors.iter();
            let survivor = survivors.find(|one| one.node_id == known.node_id);
            survivor.map(Report::end)
        };
        let best = self.members.iter().filter(votes).filter_map(end).max();
        let left = self.members.iter().filter(|known| self.survives(known));
        let peer = |known: &Known| Survivor {
            id: known.node_id.clone(),
            address: known.address.clone(),
            non_voter: !votes(&known) && (best.is_none() || end(known) <= best),
        };
        left.map(peer).collect()
    }

    /// Whether they could elect a leader without any help.
    pub(super) fn is_quorum(&self) -> bool {
        let half = |votes: fn(&Known) -> bool| {
            let voters = || self.members.iter().filter(|known| votes(known));
            // Whom its own log leaves out does not campaign.
            let campaigns = |known: &&Known| {
                let mut survivors = self.survivors.iter();
                survivors.any(|one| one.node_id == known.node_id && !one.is_left_out)
            };
            let left = voters().filter(campaigns).count();
            voters().count() == 0 || voters().count() < 2 * left
        };
        half(|known| known.voter) && half(|known| known.leaving)
    }

    /// Whether every member is among the survivors.
    pub(super) fn is_complete(&self) -> bool {
        self.members.iter().all(|known| self.survives(known))
    }

    /// The survivor whose log the cluster continues.
    pub(super) fn source(&self) -> &Report {
        &self.survivors[0]
    }

    /// Survivors on another branch of history: they could not follow the source, or
    /// would win the election against it.
    pub(super) fn diverged(&self) -> impl Iterator<Item = &Report> {
        let source = self.source();
        let survivors = self.survivors[1..].iter();
        survivors.filter(|one| source.lacks_commit_of(one) || source.end() < one.end())
    }

    /// Evidence that directories lost acknowledged state, one line each.
    pub(super) fn rollbacks(&self) -> Vec<String> {
        let mut found = Vec::new();
        let voters = || self.members.iter().filter(|known| known.voter);
        for one in &self.survivors {
            let name = &one.node_id;
            if let Some(peer) = self.survivors.iter().find(|peer| one.is_refused_by(peer)) {
                found.push(format!(
                    "rolled back: {name} is older than {} last saw it",
                    peer.node_id
                ));
            }
            let lacking = self.survivors.iter().filter(|peer| {
                peer.lacks_commit_of(one) && voters().any(|known| known.node_id == peer.node_id)
            });
            // An earlier membership may have committed the entry.
            let is_comparable = self.source().membership_index <= one.commit_index;
            if is_comparable && voters().count() < 2 * lacking.count() {
                let index = one.commit_index;
                found.push(format!(
                    "rolled back: most voters lack entry {index}, which {name} has committed"
                ));
            }
        }
        found.extend(self.diverged().map(|one| {
            format!(
                "diverged: the log of {} conflicts with that of {}, which has the latest write. \
                 -apply quarantines and replaces it; writes that only it holds are dropped",
                one.node_id,
                self.source().node_id
            )
        }));
        found
    }

    fn survives(&self, known: &Known) -> bool {
        let mut names = self.survivors.iter().map(|one| &one.node_id);
        names.any(|name| *name == known.node_id)
    }
}

/// `members` under the names that their directories have taken since.
fn renamed(mut members: Vec<Known>, survivors: &[Report]) -> Vec<Known> {
    for member in &mut members {
        let was_it = |one: &&Report| {
            let previous = one.previous.as_ref();
            previous.is_some_and(|it| {
                it.node_id == member.node_id && it.incarnation == member.incarnation
            })
        };
        if let Some(survivor) = survivors.iter().find(was_it) {
            member.node_id.clone_from(&survivor.node_id);
            member.incarnation.clone_from(&survivor.incarnation);
        }
    }
    members
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:<20} {:>6} {:>10} {:>12} {:>10}",
            "survivor", "term", "last term", "last index", "committed"
        )?;
        for one in &self.survivors {
            writeln!(
                f,
                "{:<20} {:>6} {:>10} {:>12} {:>10}",
                one.node_id, one.term, one.last_term, one.last_index, one.commit_index
            )?;
        }
        let lost: Vec<&str> = self
            .members
            .iter()
            .filter(|known| !self.survives(known))
            .map(|known| known.node_id.as_str())
            .collect();
        let lost = if lost.is_empty() {
            "none".to_owned()
        } else {
            lost.join(", ")
        };
        writeln!(f, "lost: {lost}")?;
        for line in self.rollbacks() {
            writeln!(f, "{line}")?;
        }
        for one in self.survivors.iter().filter(|one| one.has_wrong_state) {
            writeln!(
                f,
                "wrong state: {} waits for the state of another survivor. If none gives it one, or \
                 no leader is elected, {WRONG_STATE_REMEDY}",
                one.node_id
            )?;
        }
        let kept = self
            .survivors
            .iter()
            .filter(|one| !self.source().lacks_commit_of(one));
        let committed = kept.map(|one| one.commit_index).max();
        if let (Some(best), Some(committed)) = (self.survivors.first(), committed) {
            writeln!(
                f,
                "{} has the most complete log: the cluster will continue from index {} of term \
                 {}.\n\
                 Entries up to {committed} are known to be committed and are kept. Later entries \
                 are kept if {} has them;\n\
                 acknowledged writes that only the lost servers held are lost.",
                best.node_id, best.last_index, best.last_term, best.node_id
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIVE: [&str; 5] = ["a", "b", "c", "d", "e"];

    fn plan(survivors: Vec<Report>) -> Result<Plan, String> {
        Plan::of(survivors).map_err(|error| error.to_string())
    }

    #[test]
    fn most_complete_log_is_named_and_the_lost_are() {
        let survivors = vec![
            Report::made_up("a", (4, 90), 70, &FIVE),
            Report::made_up("b", (5, 80), 75, &FIVE),
        ];
        let plan = plan(survivors).expect("a plan");
        assert!(!plan.is_quorum());
        let names: Vec<_> = plan.peers().into_iter().map(|peer| peer.id).collect();
        assert_eq!(names, ["a", "b"]);
        let said = plan.to_string();
        assert!(said.contains("b has the most complete log"), "{said}");
        assert!(
            said.contains("index 80 of term 5") && said.contains("up to 75"),
            "{said}"
        );
        assert!(said.contains("lost: c, d, e"), "{said}");
    }

    /// A leader removed `b` and was lost before anybody heard of it; the others went
    /// on for a while.
    #[test]
    fn membership_that_was_never_committed_costs_nobody_their_place() {
        let mut former = Report::made_up("a", (4, 91), 70, &["a", "c", "d", "e"]);
        former.membership_index = 91;
        let survivors = vec![former, Report::made_up("b", (5, 95), 94, &FIVE)];
        let plan = plan(survivors).expect("a plan");
        let names: Vec<_> = plan.peers().into_iter().map(|peer| peer.id).collect();
        assert_eq!(names, ["a", "b"]);
    }

    /// Its removal was begun, and only itself heard of it.
    #[test]
    fn survivor_with_the_most_complete_log_stays_though_its_log_leaves_it_out() {
        let three = ["a", "b", "c"];
        let mut best = Report::made_up("c", (4, 91), 90, &three);
        best.is_left_out = true;
        let plan = plan(vec![Report::made_up("b", (4, 80), 70, &three), best]).expect("a plan");
        assert!(!plan.is_quorum());
        let names: Vec<_> = plan.peers().into_iter().map(|peer| peer.id).collect();
        assert_eq!(names, ["b", "c"]);
        let mut left_out = Report::made_up("c", (4, 91), 90, &three);
        left_out.is_left_out = true;
        let others = ["a", "b"].map(|name| Report::made_up(name, (4, 80), 70, &three));
        let all = others.into_iter().chain([left_out]).collect();
        let all = Plan::of(all).expect("a plan");
        assert!(all.is_quorum(), "the others need no help");
    }

    /// The older report counted as a log without writes, so its writes were dropped.
    #[test]
    fn fork_is_not_judged_from_the_report_of_an_older_release() {
        let mut image = Report::made_up("a", (4, 90), 90, &FIVE);
        (image.starts, image.history.last_write) = (Some(1), (4, 90));
        let error = plan(vec![image, Report::made_up("b", (5, 80), 80, &FIVE)]).unwrap_err();
        assert!(error.contains("the report of b"), "{error}");
    }

    #[test]
    fn wrong_state_is_named_and_never_copied() {
        let survivor = |name, term, has_wrong_state| {
            let mut report = Report::made_up(name, (term, 90), 90, &FIVE);
            (report.starts, report.history.last_write) = (Some(1), (term, 90));
            report.history.append((term, 90));
            report.has_wrong_state = has_wrong_state;
            report
        };
        let equal = plan(vec![survivor("a", 4, true), survivor("b", 4, false)]).expect("a plan");
        assert_eq!(equal.source().node_id, "b");
        assert!(
            equal.to_string().contains("wrong state: a waits"),
            "{equal}"
        );
        let error = plan(vec![survivor("a", 5, true), survivor("b", 4, false)]).unwrap_err();
        assert!(error.contains("the state of a, which is wrong"), "{error}");
    }

    #[test]
    fn quorum_of_survivors_needs_no_recovery() {
        let three = || {
            FIVE[..3]
                .iter()
                .map(|name| Report::made_up(name, (4, 90), 70, &FIVE))
        };
        assert!(plan(three().collect()).expect("a plan").is_quorum());
        let mut joint: Vec<_> = three().collect();
        for known in &mut joint[0].members {
            known.leaving = known.node_id == "e";
        }
        joint[0].membership_index = 9;
        assert!(
            !plan(joint).expect("a plan").is_quorum(),
            "the half being left is gone"
        );
    }

    #[test]
    fn strangers_are_refused_by_name() {
        let a = || Report::made_up("a", (4, 90), 70, &FIVE);
        let mut other = Report::made_up("b", (4, 90), 70, &FIVE);
        other.cluster_id = "another".to_owned();
        assert!(
            plan(vec![a(), other])
                .unwrap_err()
                .contains("different clusters")
        );
        assert!(plan(vec![a(), a()]).unwrap_err().contains("twice"));
        let stranger = Report::made_up("x", (4, 90), 70, &FIVE);
        assert!(
            plan(vec![a(), stranger])
                .unwrap_err()
                .contains("x is not a member")
        );
        let mut former = Report::made_up("b", (4, 90), 70, &FIVE);
        former.incarnation = "another life".to_owned();
        assert!(
            plan(vec![a(), former])
                .unwrap_err()
                .contains("has since rejoined")
        );
    }

    #[test]
    fn non_voters_stay_non_voters_and_are_not_enough() {
        let with_learner = |name: &str| {
            let mut report = Report::made_up(name, (4, 90), 70, &["a", "b", "c"]);
            report.members[2].voter = false;
            report
        };
        let mut ahead = with_learner("c");
        ahead.last_index = 95;
        let with_more = plan(vec![with_learner("a"), ahead]).expect("a plan");
        assert!(with_more.peers().iter().all(|peer| !peer.non_voter));
        let plan_of_two = plan(vec![with_learner("a"), with_learner("c")]).expect("a plan");
        let roles: Vec<_> = plan_of_two
            .peers()
            .into_iter()
            .map(|peer| peer.non_voter)
            .collect();
        assert_eq!(roles, [false, true]);
        assert!(
            plan(vec![with_learner("c")])
                .unwrap_err()
                .contains("only non-voters")
        );
    }
}
