//! The active node revokes expired tokens and secrets, and finishes interrupted revocations.
//!
//! Memory holds only the [`Ledger`]; storage decides what to do. The task reads each lease that is
//! written, and all of them after a node becomes active or the state is replaced. Requests check a
//! token's lease themselves, so a late revocation is safe.
//!
//! Once the scan has passed a mount, the ledger has every stored lease of it that a quota counts:
//! a request adds a lease before it proposes it, and removes it after its deletion is applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use tokio::sync::Notify;

use super::lease::{Holder, Lease};
use super::ledger::{Due, Ledger, Origin, decrement};
use super::secret_leases::{SecretLease, engine_of};
use super::{LEASES, Lifetime, Tokens, id_path, is_due};
use crate::clock;
use crate::types::{Operation, Transaction};
use crate::vault::storage::dr::key_of;
use crate::vault::storage::{LeaseChange, LeaseWatcher, Session};
use crate::vault::{Result, VaultError, lock};

/// How many leases are handled at a time.
const READ_MAX: usize = 512;
/// How long a lease waits if a request is revoking its token.
const CLAIM_WAIT: Duration = Duration::from_secs(2);
/// The delay before a retry.
const PAUSE: Duration = Duration::from_secs(10);

/// The schedule of lease checks.
#[derive(Default)]
pub(crate) struct Expiry {
    agenda: Mutex<Agenda>,
    /// Starts the task's next step early.
    pub(super) wanted: Arc<Notify>,
    /// Announces the progress of a scan.
    pub(super) scanned: Notify,
}

#[derive(Default)]
pub(super) struct Agenda {
    /// The term and restore epoch of the ledger; `None` while the node is not active.
    made_for: Option<(u64, u64)>,
    /// A scan has read every lease since then.
    is_complete: bool,
    is_scan_due: bool,
    /// What is left to read, in turns, so that a large mount does not hold up a small one.
    cursors: VecDeque<Cursor>,
    /// What failed to read. It waits until the rest is read, so that it delays nothing else.
    pub(super) retries: BTreeSet<Cursor>,
    has_warned: bool,
    pub(super) ledger: Ledger,
    /// Leases that were written since the task read them.
    unread: BTreeSet<String>,
    /// Leases that were deleted, and that the task's present view may still show.
    deleted: BTreeSet<String>,
    /// Leases whose writes have an unknown outcome.
    in_doubt: BTreeSet<String>,
    /// The names of the tokens that requests are revoking or spending, with their number.
    claimed: BTreeMap<String, u64>,
    /// Leases of secrets whose engine has failed to revoke them.
    pub(super) failed: BTreeSet<String>,
}

/// A folder and the first name in it that has not been read, or a lease that failed to read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cursor {
    Folder(String, String),
    Lease(String),
}

/// See [`Expiry::claim`].
pub(crate) struct Claim(Arc<Expiry>, Vec<String>);

impl Drop for Claim {
    fn drop(&mut self) {
        let mut agenda = self.0.agenda();
        for name in &self.1 {
            decrement(&mut agenda.claimed, name);
        }
    }
}

impl Agenda {
    /// Whether the ledger has all leases below `path` in this term and restore epoch.
    pub(super) fn has_counted(&self, state: (u64, u64), path: &str) -> bool {
        let is_left = |(Cursor::Folder(key, _) | Cursor::Lease(key)): &Cursor| {
            let id = key.strip_prefix(LEASES).unwrap_or_default();
            id.starts_with(path) || path.starts_with(id)
        };
        self.made_for == Some(state)
            && (self.is_complete
                || !(self.is_scan_due || self.cursors.iter().chain(&self.retries).any(is_left)))
    }

    /// Ends the reservation of a lease. `is_stored` is `None` if the outcome is unknown.
    pub(super) fn settle(&mut self, key: &str, is_stored: Option<bool>) {
        if is_stored.is_none() {
            self.in_doubt.insert(key.to_owned());
        }
        if self.ledger.due_of(key) == Some(Due::RESERVED) {
            match is_stored != Some(false) && self.made_for.is_some() {
                // It is unread or in doubt, so the task schedules it.
                true => self.ledger.schedule(key, Due::NEVER),
                false => self.ledger.remove(key),
            }
        }
    }

    fn reset(&mut self, made_for: Option<(u64, u64)>) {
        (self.made_for, self.is_complete, self.is_scan_due) = (made_for, false, true);
        self.ledger.clear();
        self.cursors.clear();
        self.retries.clear();
        self.has_warned = false;
        // A revocation may fail before the task's first step.
        self.failed.retain(|_| made_for.is_some());
        self.unread.clone_from(&self.failed);
        self.deleted.clear();
    }

    /// Records what the task's view shows at `key`, unless a later write has outdated that.
    fn note(&mut self, key: &str, found: Option<(Origin, Due)>) {
        match found {
            _ if self.made_for.is_none() => {}
            Some(_) if self.deleted.contains(key) => {}
            Some((origin, due)) => self.ledger.insert(key, origin, due),
            None if self.unread.contains(key) || self.in_doubt.contains(key) => {}
            None if self.ledger.due_of(key) == Some(Due::RESERVED) => {}
            None => {
                self.ledger.remove(key);
                self.failed.remove(key);
            }
        }
    }

    /// Counts a lease as irrevocable until it is deleted.
    pub(super) fn note_failed(&mut self, key: &str) {
        if self.deleted.contains(key) {
            return;
        }
        self.failed.insert(key.to_owned());
        // It is new or just gone, which the task finds out.
        if self.ledger.due_of(key).is_none() {
            self.unread.insert(key.to_owned());
        }
    }

    /// Keeps what failed to read for a later turn.
    fn retry(&mut self, cursor: Cursor, error: &VaultError) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(%error, "failed to read a lease; will retry");
        }
        self.retries.insert(cursor);
    }

    fn take_due(&mut self, now: SystemTime) -> Vec<String> {
        let unread = std::iter::from_fn(|| self.unread.pop_first());
        let mut due = unread.take(READ_MAX).collect();
        self.ledger.take_due(Due::at(now), &mut due, READ_MAX);
        due
    }
}

impl LeaseWatcher for Expiry {
    fn leases_in(&self, transaction: &Transaction) -> Vec<LeaseChange> {
        let operations = transaction.operations.iter();
        let leases = operations.filter(|operation| key_of(operation).starts_with(LEASES));
        let change = |operation| LeaseChange {
            key: key_of(operation).to_owned(),
            is_deletion: matches!(operation, Operation::Delete { .. }),
        };
        leases.map(change).collect()
    }

    /// A node that is not active finds the leases when it is.
    fn written(&self, leases: Vec<LeaseChange>) {
        if leases.is_empty() {
            return;
        }
        let mut agenda = self.agenda();
        if agenda.made_for.is_none() {
            return;
        }
        for LeaseChange { key, is_deletion } in leases {
            if is_deletion {
                agenda.ledger.remove(&key);
                agenda.failed.remove(&key);
                agenda.deleted.insert(key);
            } else {
                agenda.deleted.remove(&key);
                agenda.unread.insert(key);
            }
        }
    }

    fn in_doubt(&self, leases: &[LeaseChange]) {
        let keys = leases.iter().map(|lease| lease.key.clone());
        self.agenda().in_doubt.extend(keys);
    }
}

impl Expiry {
    pub(super) fn agenda(&self) -> MutexGuard<'_, Agenda> {
        lock(&self.agenda)
    }

    /// Keeps the expiry task from repeating the revocation of these tokens, whose leases are
    /// due while it runs. The task takes over if the claim is dropped before they are gone.
    pub(crate) fn claim(self: &Arc<Self>, names: &[String]) -> Claim {
        let mut agenda = self.agenda();
        for name in names {
            *agenda.claimed.entry(name.clone()).or_default() += 1;
        }
        Claim(Arc::clone(self), names.to_vec())
    }

    /// Drops the ledger, so that the next step scans all leases.
    pub(crate) fn begin_anew(&self) {
        self.agenda().reset(None);
    }

    /// Makes the next step scan all leases, while quotas go on using the ledger.
    pub(crate) fn scan_again(&self) {
        let mut agenda = self.agenda();
        agenda.is_scan_due |= agenda.is_complete;
    }
}

impl Tokens {
    pub(crate) async fn end_what_is_due(&self) -> Result<()> {
        loop {
            self.follow_state();
            self.settle_doubts().await?;
            let is_scanning = self.scan_some().await?;
            let due = self.expiry.agenda().take_due(clock::now());
            let has_more = is_scanning || due.len() == READ_MAX;
            self.handle_due(due).await?;
            if !has_more || !self.storage.serves_clients() {
                return Ok(());
            }
        }
    }

    /// This node's term and restore epoch.
    pub(super) fn state(&self) -> (u64, u64) {
        let term = self.storage.backend().leadership().borrow().term;
        (term, self.storage.backend().local().restore_epoch())
    }

    /// Begins a ledger once per term and restore epoch. It precedes the scan, so that concurrent
    /// writes are recorded too.
    fn follow_state(&self) {
        self.storage.observe();
        let (state, mut agenda) = (Some(self.state()), self.expiry.agenda());
        agenda.deleted.clear();
        if agenda.made_for != state {
            agenda.reset(state);
        }
    }

    async fn handle_due(&self, due: Vec<String>) -> Result<()> {
        if due.is_empty() {
            return Ok(());
        }
        let ended = self.find_ended(&due).await;
        let ended = ended.inspect_err(|_| self.expiry.agenda().unread.extend(due))?;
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
                }
            }
        }
        self.forget_leases_without_token(&ended).await
    }

    /// The leases of the tokens to revoke now; those of secrets are queued. Each stays scheduled, in case its revocation fails.
    async fn find_ended(&self, keys: &[String]) -> Result<Vec<String>> {
        let (session, mut ended) = (self.storage.session().await?, Vec::new());
        for key in keys {
            let (expires, now) = (self.read_lease(&session, key).await, clock::now());
            let expires = expires.flatten();
            if is_due(expires, now) {
                let is_claimed =
                    name_of(key).is_some_and(|it| self.expiry.agenda().claimed.contains_key(&it));
                let wait = if is_claimed { CLAIM_WAIT } else { PAUSE };
                (self.expiry.agenda().ledger).schedule(key, Due::at(now + wait));
                match SecretLease::read(&session, key).await? {
                    _ if is_claimed => {}
                    Some(_) => self.secrets.enqueue(key.clone(), now),
                    None => ended.push(key.clone()),
                }
            }
        }
        Ok(ended)
    }

    /// Writes apply in order, so an empty commit settles every write whose outcome is unknown.
    async fn settle_doubts(&self) -> Result<()> {
        let leases = std::mem::take(&mut self.expiry.agenda().in_doubt);
        if leases.is_empty() {
            return Ok(());
        }
        let behind = self.storage.backend().commit(Transaction::default()).await;
        match behind {
            Ok(_) => self.expiry.agenda().unread.extend(leases),
            Err(_) => self.expiry.agenda().in_doubt.extend(leases),
        }
        Ok(behind.map(drop)?)
    }

    /// Reads about [`READ_MAX`] leases of the scan, from one view. Returns whether to go on at once.
    async fn scan_some(&self) -> Result<bool> {
        let turns = {
            let mut agenda = self.expiry.agenda();
            if std::mem::take(&mut agenda.is_scan_due) {
                agenda.cursors = [Cursor::Folder(LEASES.to_owned(), String::new())].into();
                agenda.retries.clear();
            } else if agenda.cursors.is_empty() {
                agenda.cursors = std::mem::take(&mut agenda.retries).into_iter().collect();
            }
            agenda.cursors.len()
        };
        if turns == 0 {
            return Ok(false);
        }
        let (session, mut count) = (self.storage.session().await?, 0);
        for _ in 0..turns.min(READ_MAX) {
            // It stays in the queue until it is read, so that its mount does not seem counted.
            let cursor = self.expiry.agenda().cursors.front().cloned();
            let Some(cursor) = cursor.filter(|_| count < READ_MAX) else {
                break;
            };
            let done = match &cursor {
                Cursor::Lease(key) => usize::from(self.read_lease(&session, key).await.is_some()),
                Cursor::Folder(folder, from) => {
                    let read = self.read_page(&session, folder, from).await;
                    let read =
                        read.inspect_err(|it| self.expiry.agenda().retry(cursor.clone(), it));
                    read.unwrap_or(0)
                }
            };
            self.expiry.agenda().cursors.pop_front();
            count += done;
            // A failed query may have cost the view its database connection.
            if done == 0 && session.reader.applied_term().is_none() {
                break;
            }
        }
        let mut agenda = self.expiry.agenda();
        // An event may have dropped the ledger, and the queue with it.
        let is_current = agenda.made_for.is_some();
        agenda.is_complete |= is_current && agenda.cursors.is_empty() && agenda.retries.is_empty();
        // A waiting request would answer a step without progress by asking for the next at once.
        if 0 < count {
            self.expiry.scanned.notify_waiters();
        }
        Ok(is_current && 0 < count && !agenda.cursors.is_empty())
    }

    /// Reads one page of a folder, and queues its subfolders and the rest. Returns the work done.
    async fn read_page(&self, session: &Session, folder: &str, from: &str) -> Result<usize> {
        let names = session.reader.list_from(folder, from, READ_MAX + 1);
        let mut names = names.await?.into_iter();
        let (count, mut later) = (names.len(), Vec::new());
        for key in names
            .by_ref()
            .take(READ_MAX)
            .map(|name| format!("{folder}{name}"))
        {
            match key.ends_with('/') && key != folder {
                true => later.push(Cursor::Folder(key, String::new())),
                false => drop(self.read_lease(session, &key).await),
            }
        }
        later.extend(
            names
                .next()
                .map(|next| Cursor::Folder(folder.to_owned(), next)),
        );
        self.expiry.agenda().cursors.extend(later);
        Ok(1 + count)
    }

    /// Updates the ledger's record of the lease at `key`, and returns when its token expires.
    /// `None` if storage failed, in which case the scan tries again.
    async fn read_lease(&self, session: &Session, key: &str) -> Option<Option<SystemTime>> {
        tokio::task::consume_budget().await;
        let stored = session.stored(key).await;
        let retry = |error| {
            self.expiry
                .agenda()
                .retry(Cursor::Lease(key.to_owned()), &error)
        };
        let stored = stored.map_err(retry).ok()?;
        let lease = stored.map(|stored| Lease::parse(&session.decrypt(key, &stored)?));
        let (found, expires) = match lease {
            Some(Ok(lease)) if lease.auth.is_some() => {
                let origin = Origin::new(key, lease.holder(), lease.role());
                let expires = lease.expire_time.0;
                (Some((origin, expires.map_or(Due::NEVER, Due::at))), expires)
            }
            Some(Ok(lease)) if !matches!(engine_of(session, &lease).await, Ok(None)) => {
                let (origin, expires) = (Origin::new(key, Holder::Secret, ""), lease.expire_time.0);
                (Some((origin, expires.map_or(Due::NEVER, Due::at))), expires)
            }
            // Holdfast cannot revoke the secrets of engines that it does not serve.
            Some(Ok(_)) | None => (None, None),
            Some(Err(error)) => {
                tracing::warn!(%error, "failed to read a lease");
                let origin = Origin::new(key, Holder::Client, "");
                (Some((origin, Due::at(clock::now() + PAUSE))), None)
            }
        };
        self.expiry.agenda().note(key, found);
        Some(expires)
    }

    async fn forget_leases_without_token(&self, leases: &[String]) -> Result<()> {
        let session = self.storage.session().await?;
        for key in leases {
            let Some(stored) = session.stored(key).await? else {
                continue;
            };
            let lifetime = Lifetime::parse(&session.decrypt(key, &stored)?)?;
            if !is_due(lifetime.expires, clock::now()) {
                continue;
            }
            let Some(name) = name_of(key) else { continue };
            let mut batch = session.batch();
            batch.expect(&id_path(&name), None);
            batch.expect(key, Some(&stored));
            batch.delete(key);
            self.storage.commit(batch).await?;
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
        self.expiry.agenda().ledger.len()
    }
}

#[cfg(test)]
mod tests {
    use super::Agenda;

    #[test]
    fn failure_counts_before_the_lease_is_read_and_until_it_is_gone() {
        let mut agenda = Agenda::default();
        agenda.note_failed("lease");
        agenda.reset(Some((1, 0)));
        assert!(agenda.failed.contains("lease"));
        assert_eq!(agenda.take_due(std::time::UNIX_EPOCH), ["lease"]);
        agenda.note("lease", None);
        assert!(agenda.failed.is_empty());
    }
}
