//! A token works until it or an ancestor expires or is revoked, and never afterwards.
//!
//! A revocation takes several commits and expiry depends on clocks, so a tree is not
//! linearizable. Instead, each denial needs a possible cause, and no acceptance may follow
//! a proof that the token has ended.

use std::collections::BTreeMap;

use jepsen::store::{Finding, Micros, Op, Outcome, Recording};
use serde::{Deserialize, Serialize};

use super::{Checker, REFUSED, each_key, violation};

const SECOND: Micros = 1_000_000;
/// How long a healed cluster may take to end the descendants of a token that has ended.
pub const GRACE: Micros = 30 * SECOND;
/// The servers' wall clock may drift from the harness's monotonic one.
const DRIFT: Micros = 50_000;
/// A node that started with a wrong clock keeps it for a minute after it first sees the step.
const SKEW_LASTS: Micros = 100 * SECOND;

/// A request about one tree. Its result is null or [`REFUSED`].
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "kebab-case")]
pub enum Call {
    Create {
        token: usize,
        parent: Option<usize>,
        /// `None` outlasts the run.
        lifetime: Option<Lifetime>,
    },
    /// A batch token ends with its parent, so its lookups count as the parent's.
    CreateBatch {
        parent: usize,
    },
    LookUp {
        token: usize,
    },
    Renew {
        token: usize,
    },
    RevokeTree {
        token: usize,
    },
    RevokeOrphan {
        token: usize,
    },
}

/// In seconds. A renewal asks for `ttl` again.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Lifetime {
    pub ttl: u64,
    pub max_ttl: u64,
}

pub struct TokenTrees;

impl Checker for TokenTrees {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let skews = skews(&recording.history);
        let healed = recording.manifest.healed;
        let is_selected = |op: &Op| op.workload == "token-trees";
        each_key(recording, is_selected, |ops| {
            let tokens = tokens(ops);
            for &number in tokens.keys() {
                let ancestors = |token: &&Token| tokens.get(&token.parent?);
                let path = Vec::from_iter(std::iter::successors(tokens.get(&number), ancestors));
                let is_timed = path.iter().any(|token| token.lifetime.is_some());
                let is_skewed = |op: &Op| {
                    let overlaps = |it: &(Micros, Micros)| it.0 < op.end && ops[0].start < it.1;
                    is_timed && skews.iter().any(overlaps)
                };
                check_token(&path, healed, is_skewed)?;
            }
            Ok(())
        })
    }
}

/// The periods in which some node may have judged expiry by a wrong clock.
fn skews(history: &[Op]) -> Vec<(Micros, Micros)> {
    let (mut periods, mut ends) = (Vec::new(), BTreeMap::new());
    for step in history.iter().filter(|op| op.workload == "clock") {
        let end = ends.entry(&step.node).or_insert(0);
        // A node that is about to correct its clock may adopt the next step instead.
        if !step.is_ok() || step.start < *end {
            *end = step.end + SKEW_LASTS;
            periods.push((step.start, *end));
        }
    }
    periods
}

/// The operations that concern one token.
struct Token<'a> {
    creation: &'a Op,
    parent: Option<usize>,
    lifetime: Option<Lifetime>,
    /// Those that may have taken effect.
    renewals: Vec<&'a Op>,
    /// Whatever their outcome, because a refused one may have begun. With whether the
    /// revocation spares the children.
    revocations: Vec<(&'a Op, bool)>,
    acceptances: Vec<&'a Op>,
    denials: Vec<&'a Op>,
}

fn tokens<'a>(ops: &[&'a Op]) -> BTreeMap<usize, Token<'a>> {
    let mut tokens = BTreeMap::new();
    for &op in ops {
        let Ok(call) = Call::deserialize(&op.value) else {
            continue;
        };
        let subject = match call {
            Call::Create {
                token,
                parent,
                lifetime,
            } => {
                let new = Token {
                    creation: op,
                    parent,
                    lifetime,
                    renewals: Vec::new(),
                    revocations: Vec::new(),
                    acceptances: Vec::new(),
                    denials: Vec::new(),
                };
                tokens.insert(token, new);
                parent
            }
            Call::CreateBatch { parent } => Some(parent),
            Call::LookUp { token }
            | Call::Renew { token }
            | Call::RevokeTree { token }
            | Call::RevokeOrphan { token } => Some(token),
        };
        let Some(token) = subject.and_then(|it| tokens.get_mut(&it)) else {
            continue;
        };
        if matches!(call, Call::Renew { .. }) && op.outcome != Outcome::Fail && !is_denial(op) {
            token.renewals.push(op);
        }
        match call {
            Call::RevokeTree { .. } => token.revocations.push((op, false)),
            Call::RevokeOrphan { .. } => token.revocations.push((op, true)),
            _ if is_denial(op) => token.denials.push(op),
            _ if op.is_ok() => token.acceptances.push(op),
            _ => {}
        }
    }
    tokens
}

fn is_denial(op: &Op) -> bool {
    op.value["result"] == REFUSED
}

fn has_succeeded(op: &Op) -> bool {
    op.is_ok() && !is_denial(op)
}

/// `path` is the token, followed by its ancestors.
fn check_token(
    path: &[&Token<'_>],
    healed: Option<Micros>,
    is_skewed: impl Fn(&Op) -> bool,
) -> Result<(), Finding> {
    let token = path[0];
    let is_unexplained = |op: &&&Op| !is_skewed(op) && !may_have_ended(path, op);
    if let Some(denial) = token.denials.iter().find(is_unexplained) {
        let mut witness = vec![token.creation, denial];
        witness.extend(token.renewals.iter().filter(|it| it.start < denial.end));
        return violation("a valid token was denied", &witness);
    }
    let accepted_after = |time| token.acceptances.iter().filter(move |op| time < op.start);
    for (height, ancestor) in path.iter().enumerate() {
        let orphanings = path[1..=height].iter().flat_map(|it| &it.revocations);
        let orphaned = orphanings.filter(|it| it.1).map(|it| it.0.start).min();
        for &(revocation, _) in &ancestor.revocations {
            if has_succeeded(revocation)
                && orphaned.is_none_or(|time| revocation.end < time)
                && let Some(late) = accepted_after(revocation.end).next()
            {
                let witness = [token.creation, revocation, late];
                return violation("a revoked token was accepted", &witness);
            }
        }
        let Some(denial) = ancestor.final_denial().filter(|_| orphaned.is_none()) else {
            continue;
        };
        let (since, summary) = match (height, healed) {
            (0, _) => (denial.end, "a token was accepted after it was denied"),
            (_, Some(healed)) => (
                healed.max(denial.end) + GRACE,
                "a token outlived its ancestor",
            ),
            (_, None) => continue,
        };
        if let Some(late) = accepted_after(since).find(|op| !is_skewed(op)) {
            return violation(summary, &[token.creation, denial, late]);
        }
    }
    let is_late = |op: &&&Op| !is_skewed(op) && token.expires_by(op) < op.start;
    match token.acceptances.iter().find(is_late) {
        Some(late) => violation("an expired token was accepted", &[token.creation, late]),
        None => Ok(()),
    }
}

/// Whether an expiry or a revocation on the path can have caused a denial.
fn may_have_ended(path: &[&Token<'_>], denial: &Op) -> bool {
    // What begins later cannot reach the token, because the denial came first or because
    // the token was no longer a descendant.
    let mut until = denial.end;
    for (height, ancestor) in path.iter().enumerate() {
        let child = height.checked_sub(1).map(|below| path[below]);
        let spares = |&&(op, is_orphaning): &&(&Op, bool)| {
            is_orphaning && child.is_some_and(|child| child.creation.end < op.start)
        };
        let (sparing, ending): (Vec<&(&Op, bool)>, Vec<_>) =
            ancestor.revocations.iter().partition(spares);
        let freed = sparing.iter().map(|it| it.0).filter(|op| has_succeeded(op));
        until = freed.map(|op| op.end).fold(until, Micros::min);
        if ending.iter().any(|it| it.0.start < until) || ancestor.lasts_until(denial) < until {
            return true;
        }
    }
    false
}

impl<'a> Token<'a> {
    /// The earliest expiry that `op` can have seen. The server counts `max_ttl` in whole seconds.
    fn lasts_until(&self, op: &Op) -> Micros {
        let Some(Lifetime { ttl, max_ttl }) = self.lifetime else {
            return Micros::MAX;
        };
        let settled = self
            .renewals
            .iter()
            .filter(|it| it.is_ok() && it.end < op.start);
        let start = self.creation.start;
        let renewed = settled.map(|it| it.start).fold(start, Micros::max);
        (renewed + ttl * SECOND).min(start + (max_ttl - 1) * SECOND) - DRIFT
    }

    /// The latest expiry that `op` can have seen, without a renewal of its own.
    fn expires_by(&self, op: &Op) -> Micros {
        let Some(Lifetime { ttl, max_ttl }) = self.lifetime else {
            return Micros::MAX;
        };
        let others = self
            .renewals
            .iter()
            .filter(|it| it.start < op.end && it.start != op.start);
        let end = self.creation.end;
        let renewed = others.map(|it| latest_effect(it)).fold(end, Micros::max);
        let expiry = renewed.saturating_add(ttl * SECOND);
        expiry.min(end + (max_ttl + 1) * SECOND) + DRIFT
    }

    /// The first denial that proves that the token has ended. A creation is also denied
    /// while an ancestor is being revoked, and a renewal can commit just after the expiry.
    fn final_denial(&self) -> Option<&'a Op> {
        let is_final = |denial: &&Op| {
            let overlaps = |it: &&Op| it.start < denial.end && denial.start < latest_effect(it);
            let may_revive = self.lifetime.is_some() && self.renewals.iter().any(overlaps);
            !denial.f.starts_with("create") && !may_revive
        };
        self.denials
            .iter()
            .copied()
            .filter(is_final)
            .min_by_key(|op| op.end)
    }
}

fn latest_effect(op: &Op) -> Micros {
    if op.is_ok() { op.end } else { Micros::MAX }
}
