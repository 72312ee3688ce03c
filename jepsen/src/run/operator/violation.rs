//! The ways in which a step can end other than by success.

use std::time::{Duration, Instant};

/// What must hold after every step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// An acknowledged write stays readable, unless a command that discards data did so.
    Durability = 1,
    /// The latest keys open every node. Retired keys and revoked parties open nothing new.
    Keys,
    /// Without force there is one primary, and a promotion that lost writes says so.
    OnePrimary,
    /// Documented steps lead back to a serving cluster.
    Recovery,
    /// A node that cannot serve says so.
    Diagnosis,
    /// A credential that the serving cluster issued works until its lease ends, and no longer.
    Leases,
    /// Ciphertexts, revocations and passwords stay valid, unless a command named their loss.
    Outside,
    /// Every moment in a reported window can be recovered, with the writes before it.
    Windows,
    /// No cluster deletes or displaces another's backups.
    Backups,
    /// A command takes effect wholly or not at all, and a refused one not at all.
    Atomicity,
    /// The clients' operations are linearizable.
    Clients,
    /// A stream has every event that its token may see, and no other.
    Events,
    /// One sick node of three costs the clients a few seconds at most.
    Liveness,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("invariant {}: {claim}: {detail}", *.invariant as u8)]
pub struct Violation {
    pub invariant: Invariant,
    /// The check that failed. Violations with equal claims are of one kind.
    pub claim: &'static str,
    pub detail: String,
}

/// The server declined a command, and so must have changed nothing.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Refused(pub String);

/// The model cannot follow the clusters any further, through no fault of the server.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Undecided(pub String);

impl Invariant {
    pub fn broken(self, claim: &'static str, detail: impl Into<String>) -> Violation {
        Violation {
            invariant: self,
            claim,
            detail: detail.into(),
        }
    }

    /// Repeats `attempt` until it succeeds or finds a [`Violation`]. Failing for longer than
    /// `timeout` breaks this invariant.
    pub async fn within<T>(
        self,
        timeout: Duration,
        claim: &'static str,
        mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let start = Instant::now();
        loop {
            match attempt().await {
                Err(error) if !error.is::<Violation>() && !error.is::<Undecided>() => {
                    if timeout < start.elapsed() {
                        return Err(self.broken(claim, format!("{error:#}")).into());
                    }
                }
                outcome => return outcome,
            }
            let pause = (start.elapsed() / 8).clamp(PAUSE_MIN, PAUSE_MAX);
            tokio::time::sleep(pause).await;
        }
    }
}

const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(250);
