//! The active node revokes expired tokens and finishes interrupted revocations.
//!
//! Memory holds only when to check each lease; storage decides what to do. The task checks each
//! lease that is written, and all of them after a node becomes active or the state is replaced.
//! Requests check a token's lease themselves, so a late revocation is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use super::{LEASES, Lifetime, Tokens, id_path, is_due};
use crate::types::{Operation, Transaction};
use crate::vault::storage::{Committed, LeaseWatcher, Session, keys_below};
use crate::vault::{Result, lock};

/// How many leases are handled at a time.
const READ_MAX: usize = 512;
/// How long a lease waits if a request is revoking its token.
const CLAIM_WAIT: Duration = Duration::from_secs(2);
/// The delay before a retry.
const PAUSE: Duration = Duration::from_secs(10);

/// The schedule of lease checks.
#[derive(Default)]
pub(crate) struct Expiry(Mutex<Agenda>);

#[derive(Default)]
struct Agenda {
    // The term and restore epoch of the schedule; `None` while the node is not active.
    made_for: Option<(u64, u64)>,
    times: BTreeSet<(SystemTime, Arc<str>)>,
    // `times` indexed by lease, so that each lease is scheduled once.
    by_lease: BTreeMap<Arc<str>, SystemTime>,
    // Leases whose writes have an unknown outcome.
    in_doubt: BTreeSet<String>,
    /// The names of the tokens that are being revoked.
    claimed: BTreeSet<String>,
}

/// See [`Expiry::claim`].
pub(crate) struct Claim<'a>(&'a Expiry, &'a [String]);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut agenda = lock(&self.0.0);
        for name in self.1 {
            agenda.claimed.remove(name);
        }
    }
}

impl Agenda {
    /// Keeps the earlier time; that check reschedules the lease if necessary.
    fn add(&mut self, time: SystemTime, lease: String) {
        let lease = match self.by_lease.get_key_value(lease.as_str()) {
            Some((_, known)) if *known <= time => return,
            Some((lease, known)) => {
                self.times.remove(&(*known, Arc::clone(lease)));
                Arc::clone(lease)
            }
            None => lease.into(),
        };
        self.by_lease.insert(Arc::clone(&lease), time);
        self.times.insert((time, lease));
    }
}

impl LeaseWatcher for Expiry {
    fn leases_in(&self, transaction: &Transaction) -> Vec<String> {
        let operations = transaction.operations.iter();
        let leases = operations.filter_map(|operation| match operation {
            Operation::Put { key, .. } | Operation::Delete { key } if key.starts_with(LEASES) => {
                Some(key.clone())
            }
            _ => None,
        });
        leases.collect()
    }

    /// Schedules them for the next step. A node that is not active finds them when it is.
    fn written(&self, leases: Vec<String>) {
        if !leases.is_empty() {
            self.add(leases.into_iter().map(|key| (SystemTime::UNIX_EPOCH, key)));
        }
    }

    fn in_doubt(&self, leases: &[String]) {
        lock(&self.0).in_doubt.extend(leases.iter().cloned());
    }
}

impl Expiry {
    fn add(&self, leases: impl Iterator<Item = (SystemTime, String)>) {
        let mut agenda = lock(&self.0);
        if agenda.made_for.is_some() {
            leases.for_each(|(time, lease)| agenda.add(time, lease));
        }
    }

    /// Keeps the expiry task from repeating the revocation of these tokens, whose leases are
    /// due while it runs. The task takes over if the claim is dropped before they are gone.
    pub(crate) fn claim<'a>(&'a self, names: &'a [String]) -> Claim<'a> {
        lock(&self.0).claimed.extend(names.iter().cloned());
        Claim(self, names)
    }

    /// Drops the schedule, so that the next step scans all leases.
    pub(crate) fn begin_anew(&self) {
        *lock(&self.0) = Agenda::default();
    }

    fn due(&self, now: SystemTime) -> Vec<String> {
        let mut agenda = lock(&self.0);
        let mut due = Vec::new();
        while due.len() < READ_MAX
            && let Some(first) = agenda.times.first()
            && first.0 < now
        {
            if let Some((_, lease)) = agenda.times.pop_first() {
                agenda.by_lease.remove(&lease);
                due.push((*lease).to_owned());
            }
        }
        due
    }
}

impl Tokens {
    pub(crate) async fn end_what_is_due(&self) -> Result<()> {
        loop {
            self.settle_doubts().await?;
            self.find_leases().await?;
            let due = self.expiry.due(self.clock.now());
            let has_more = due.len() == READ_MAX;
            if !due.is_empty() {
                self.handle_due(due).await?;
            }
            if !has_more || !self.storage.serves_clients() {
                return Ok(());
            }
        }
    }

    async fn handle_due(&self, due: Vec<String>) -> Result<()> {
        let session = match self.storage.session().await {
            Ok(session) => session,
            Err(error) => {
                self.expiry.written(due);
                return Err(error);
            }
        };
        let mut ended = Vec::new();
        for key in due {
            ended.extend(self.due_lease(&session, key).await);
            tokio::task::consume_budget().await;
        }
        drop(session);
        if ended.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = ended.iter().filter_map(|key| name_of(key)).collect();
        if self.revoke_trees(names, true).await.is_err() && self.storage.is_active() {
            // Retry one by one, so that an unreadable token does not block the others.
            for key in &ended {
                let name = name_of(key).into_iter().collect();
                if let Err(error) = self.revoke_trees(name, true).await {
                    tracing::warn!(%error, "failed to revoke expired token; will retry");
                    let later = (self.clock.now() + PAUSE, key.clone());
                    self.expiry.add([later].into_iter());
                }
            }
        }
        self.forget_leases_without_token(&ended).await
    }

    /// Writes apply in order, so an empty commit settles every write whose outcome is unknown.
    async fn settle_doubts(&self) -> Result<()> {
        let leases = Vec::from_iter(std::mem::take(&mut lock(&self.expiry.0).in_doubt));
        if leases.is_empty() {
            return Ok(());
        }
        let behind = self.storage.backend().commit(Transaction::default()).await;
        behind.inspect_err(|_| self.expiry.in_doubt(&leases))?;
        self.expiry.written(leases);
        Ok(())
    }

    /// Schedules all stored leases, once per term and restore epoch.
    async fn find_leases(&self) -> Result<()> {
        let term = self.storage.backend().leadership().borrow().term;
        let state = (term, self.storage.backend().local().restore_epoch());
        {
            let mut agenda = lock(&self.expiry.0);
            if agenda.made_for == Some(state) {
                return Ok(());
            }
            // Set before the scan, so that concurrent writes are scheduled too.
            *agenda = Agenda {
                made_for: Some(state),
                in_doubt: std::mem::take(&mut agenda.in_doubt),
                ..Agenda::default()
            };
        }
        let found = match self.storage.session().await {
            Ok(session) => keys_below(&session, LEASES.to_owned()).await,
            Err(error) => Err(error),
        };
        for lease in found.inspect_err(|_| self.expiry.begin_anew())? {
            self.expiry.written(vec![lease]);
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Returns the lease if it has expired; otherwise schedules it for its expiry.
    async fn due_lease(&self, session: &Session, key: String) -> Option<String> {
        let now = self.clock.now();
        if name_of(&key).is_some_and(|name| lock(&self.expiry.0).claimed.contains(&name)) {
            self.expiry.add([(now + CLAIM_WAIT, key)].into_iter());
            return None;
        }
        let lifetime = match session.value(&key).await {
            Ok(Some(json)) => Lifetime::parse(&json),
            Ok(None) => return None,
            Err(error) => Err(error),
        };
        match lifetime {
            // Holdfast cannot revoke the secrets of engines that it does not serve.
            Ok(lifetime) if !lifetime.is_tokens => None,
            Ok(lifetime) if is_due(lifetime.expires, now) => Some(key),
            Ok(lifetime) => {
                let again = lifetime.expires.map(|end| (end, key));
                self.expiry.add(again.into_iter());
                None
            }
            Err(error) => {
                tracing::warn!(%error, "failed to read a lease");
                self.expiry.add([(now + PAUSE, key)].into_iter());
                None
            }
        }
    }

    async fn forget_leases_without_token(&self, leases: &[String]) -> Result<()> {
        let session = self.storage.session().await?;
        for key in leases {
            let Some(stored) = session.stored(key).await? else {
                continue;
            };
            let lifetime = Lifetime::parse(&session.decrypt(key, &stored)?)?;
            if !is_due(lifetime.expires, self.clock.now()) {
                continue;
            }
            let Some(name) = name_of(key) else { continue };
            let mut batch = session.batch();
            batch.expect(&id_path(&name), None);
            batch.expect(key, Some(&stored));
            batch.delete(key);
            if self.storage.commit(batch).await? == Committed::Conflict {
                let later = (self.clock.now() + PAUSE, key.clone());
                self.expiry.add([later].into_iter());
            }
        }
        Ok(())
    }
}

/// The name of a lease's token.
pub(crate) fn name_of(lease: &str) -> Option<String> {
    let (_, name) = lease.rsplit_once('/')?;
    Some(name.to_owned()).filter(|name| !name.is_empty())
}

#[cfg(test)]
impl Tokens {
    pub(crate) fn scheduled_leases(&self) -> usize {
        lock(&self.expiry.0).by_lease.len()
    }
}
