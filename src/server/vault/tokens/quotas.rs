//! Enforces lease-count quotas. Only the active node issues leases, so it counts them in memory:
//! a stored counter would make all logins conflict.

use std::cmp::Reverse;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use super::expiry::{Agenda, Expiry};
use super::lease::{Holder, role_of};
use super::ledger::{Due, Issuer, Ledger, Origin};
use super::{Call, NewToken, Route, Tokens};
use crate::logical::{Schema, data, keys};
use crate::physical::PhysicalError;
use crate::physical::measure::{Measured, Metric};
use crate::vault::controls::quotas::{NAME, Rule, lease_count};
use crate::vault::storage::{Batch, Session};
use crate::vault::{Response, Result, VaultError};

pub(crate) const EXCEEDED: &str = "lease count quota exceeded";
const COUNTING: &str = "the active node has not finished counting leases: try again";
/// How long a request waits for the count.
const COUNT_WAIT: Duration = Duration::from_secs(3);
/// How many quotas have metrics.
const MEASURED_MAX: usize = 100;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("quotas/lease-count")
            .list("lease-count-quotas-list", "List the lease-count quotas.")
            .run(async |call: Call| keys(call.session.reader.list(lease_count::RULES).await?)),
        Route::new("quotas/lease-count/{name}")
            .name(NAME)
            .on_active()
            .read("lease-count-quotas-read", "Read a lease-count quota.")
            .returns(QUOTA)
            .run(show)
            .write(
                "lease-count-quotas-write",
                "Create or update a lease-count quota.",
            )
            .takes(REQUEST)
            .run(async |call| lease_count::write(&call).await)
            .delete("lease-count-quotas-delete", "Delete a lease-count quota.")
            .run(async |call| lease_count::delete(&call).await),
    ]
}

/// A lease that counts although its transaction has no outcome yet.
struct Reservation<'a> {
    expiry: &'a Expiry,
    key: &'a str,
    /// Stays `None` if the request is cancelled.
    is_stored: Option<bool>,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.expiry.agenda().settle(self.key, self.is_stored);
    }
}

/// The locked ledger, as a view of this term and restore epoch may use it.
struct Counts<'a> {
    agenda: MutexGuard<'a, Agenda>,
    state: (u64, u64),
}

impl Counts<'_> {
    fn has_counted(&self, path: &str) -> bool {
        self.agenda.has_counted(self.state, path)
    }
}

impl Deref for Counts<'_> {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.agenda.ledger
    }
}

impl DerefMut for Counts<'_> {
    fn deref_mut(&mut self) -> &mut Ledger {
        &mut self.agenda.ledger
    }
}

impl Tokens {
    /// Commits `batch` with a new token, unless its quota is full. `None` asks for a retry.
    pub(super) async fn issue(
        &self,
        session: &Session,
        (token, salt): (&NewToken, &str),
        mut batch: Batch<'_>,
        response: Response,
    ) -> Result<Option<Response>> {
        let (key, terms) = (token.put(&mut batch, salt), &token.terms);
        let origin = Origin::new(&key, terms.holder(), role_of(&terms.internal_data));
        self.commit_lease(session, (&key, origin), batch, response)
            .await
    }

    /// The same for any new lease, which `batch` stores at `key`.
    pub(super) async fn commit_lease(
        &self,
        session: &Session,
        (key, origin): (&str, Origin),
        mut batch: Batch<'_>,
        response: Response,
    ) -> Result<Option<Response>> {
        let reserve = |mut ledger: Counts<'_>| {
            if self.check(&ledger, &origin)? {
                // Another leader may fill the quota before this node's next term.
                batch.bind_to_term(session);
            }
            // Also without a quota, so that one that is created meanwhile counts the lease.
            if ledger.due_of(key).is_none() {
                ledger.insert(key, origin, Due::RESERVED);
            }
            Ok(())
        };
        self.with_ledger(session, reserve).await?;
        let mut reservation = Reservation {
            expiry: &self.expiry,
            key,
            is_stored: None,
        };
        let outcome = self.storage.finish(batch, response).await;
        reservation.is_stored = match &outcome {
            Err(VaultError::Physical(PhysicalError::OutcomeUnknown { .. })) => None,
            outcome => Some(matches!(outcome, Ok(Some(_)))),
        };
        outcome
    }

    /// As in Vault, a full quota refuses batch tokens, although they do not count.
    pub(super) async fn admit_batch_token(
        &self,
        session: &Session,
        path: &str,
        role: &str,
    ) -> Result<()> {
        let origin = Origin::new(&format!("{path}/"), Holder::Client, role);
        let check = |ledger: Counts<'_>| self.check(&ledger, &origin);
        self.with_ledger(session, check).await.map(drop)
    }

    /// Fails unless there is room for a lease of `origin`. Returns whether a quota covers it.
    fn check(&self, ledger: &Counts<'_>, origin: &Origin) -> Result<bool> {
        let Some(quota) = ledger.quota_of(origin) else {
            return Ok(false);
        };
        // During a restore, the lease could land in a state that was not counted.
        require(ledger.has_counted(quota.mount_path()) && !self.storage.is_replacing())?;
        if quota.max_leases <= ledger.counter(&quota.name) {
            self.violations.note(1.0);
            return Err(VaultError::TooMany(EXCEEDED));
        }
        Ok(true)
    }

    /// Runs `work` under the lock, with quotas at least as new as those of `session`.
    async fn with_ledger<T>(
        &self,
        session: &Session,
        work: impl FnOnce(Counts<'_>) -> Result<T>,
    ) -> Result<T> {
        let controls = self.controls.of(session).await?;
        let own_term = || self.storage.backend().leadership().borrow().term;
        let term = session
            .reader
            .applied_term()
            .map_or_else(own_term, |it| it.0);
        let mut agenda = self.expiry.agenda();
        let state = (term, session.reader.restore_epoch());
        agenda.ledger.follow(&controls.lease_quotas);
        work(Counts { agenda, state })
    }

    /// Waits until the leases below `path` are counted. Called without a view, which the scan may
    /// need.
    pub(crate) async fn await_count(&self, path: &str) -> Result<()> {
        let counted = async {
            while self.storage.serves_clients() {
                let (scanned, state) = (self.expiry.scanned.notified(), self.state());
                if self.expiry.agenda().has_counted(state, path) && !self.storage.is_replacing() {
                    return true;
                }
                self.expiry.wanted.notify_one();
                let _ = tokio::time::timeout(COUNT_WAIT / 10, scanned).await;
            }
            false
        };
        require(tokio::time::timeout(COUNT_WAIT, counted).await == Ok(true))
    }

    /// How many tokens each issuer has.
    pub(crate) async fn by_issuer(&self, session: &Session) -> Result<Vec<(Issuer, u64)>> {
        let copy = |ledger: Counts<'_>| {
            require(ledger.has_counted(""))?;
            let counts = ledger.by_issuer().iter();
            Ok(counts.map(|(it, count)| (it.clone(), *count)).collect())
        };
        self.with_ledger(session, copy).await
    }

    /// Vault's metrics, for the fullest quotas.
    pub(crate) async fn quota_metrics(&self, session: &Session) -> Vec<Metric> {
        let mut metrics = vec![Metric::new(
            "vault.quota.lease_count.violation",
            "Requests that a lease-count quota refused.",
            Measured::Counter(self.violations.read()),
        )];
        let counters = |ledger: Counts<'_>| {
            let all = ledger
                .quotas()
                .all()
                .filter(|it| ledger.has_counted(it.mount_path()));
            Ok(all
                .map(|it| (it.clone(), ledger.counter(&it.name)))
                .collect())
        };
        let counters = self.with_ledger(session, counters).await;
        let mut counters: Vec<(Arc<Rule>, u64)> = counters.unwrap_or_default();
        counters.sort_by_key(|(quota, counter)| {
            let permille = counter.saturating_mul(1000).checked_div(quota.max_leases);
            Reverse(permille.unwrap_or(u64::MAX))
        });
        for (quota, counter) in counters.into_iter().take(MEASURED_MAX) {
            let gauges = [
                Metric::gauge(
                    "vault.quota.lease_count.counter",
                    "Leases that count toward this quota.",
                    counter as f64,
                ),
                Metric::gauge(
                    "vault.quota.lease_count.max",
                    "The most leases that this quota allows.",
                    quota.max_leases as f64,
                ),
            ];
            metrics.extend(gauges.map(|gauge| gauge.of("name", &quota.name)));
        }
        metrics
    }
}

fn require(is_counted: bool) -> Result<()> {
    if is_counted {
        return Ok(());
    }
    let reason = COUNTING.to_owned();
    Err(PhysicalError::Unavailable { reason }.into())
}

/// Whether the attempt may be repeated after [`Tokens::await_count`].
pub(crate) fn is_counting(error: &VaultError) -> bool {
    matches!(error, VaultError::Physical(PhysicalError::Unavailable { reason }) if reason == COUNTING)
}

async fn show(call: Call) -> Result<Response> {
    let name = call.param("name");
    let mut shown = lease_count::shown(&call.session, name).await?;
    let count = |ledger: Counts<'_>| {
        let quota = ledger.quotas().all().find(|quota| quota.name == name);
        require(quota.is_none_or(|quota| ledger.has_counted(quota.mount_path())))?;
        Ok(ledger.counter(name))
    };
    let counter = call.tokens().with_ledger(&call.session, count).await?;
    shown.insert("counter".to_owned(), counter.into());
    Ok(data(shown))
}

const REQUEST: Schema = Schema::new(
    "LeaseCountQuotaRequest",
    "max_leases   integer!  The most tokens and leased secrets that may exist at once.
     path         string    A mount, or a path that may end in *. Empty covers everything.
     role         string    Cover only logins to this role.
     inheritable  boolean   Stored only, because there is one namespace.",
);
const QUOTA: Schema = Schema::new(
    "LeaseCountQuota",
    "type         string!
     name         string!
     path         string!
     role         string!
     max_leases   integer!
     counter      integer!  The leases that count toward it now.
     inheritable  boolean!",
);
