//! Revokes leased secrets. A lease is deleted only after its engine has ended the secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use futures_util::{StreamExt as _, stream};

use super::expiry::{Expiry, name_of};
use super::lease::Moment;
use super::secret_leases::{BY_TOKEN, SecretLease, index_key};
use super::{LEASES, Token};
use crate::clock;
use crate::logical::{Backend, bad};
use crate::physical::measure::Metric;
use crate::vault::mounts::Steps;
use crate::vault::storage::{Committed, Session, Storage};
use crate::vault::{Response, Result, internal, lock};

const WORKERS_MAX: usize = 4;
const TRIES: usize = 8;
/// In one response. The log has them all.
const WARNINGS_MAX: usize = 20;

pub(super) struct SecretRevoker {
    storage: Arc<Storage>,
    expiry: Arc<Expiry>,
    /// The due leases of each path, and its workers. A slow engine delays only its own.
    backlog: Mutex<BTreeMap<String, (BTreeSet<String>, usize)>>,
}

impl SecretRevoker {
    pub(super) fn new(storage: &Arc<Storage>, expiry: &Arc<Expiry>) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            expiry: Arc::clone(expiry),
            backlog: Mutex::default(),
        })
    }

    /// Revokes the lease at `key` in the background, if it is still due at `now`.
    pub(super) fn enqueue(self: &Arc<Self>, key: String, now: SystemTime) {
        let path = key.rsplit_once('/').unwrap_or_default().0.to_owned();
        let mut backlog = lock(&self.backlog);
        let (keys, workers) = backlog.entry(path.clone()).or_default();
        keys.insert(key);
        if *workers < WORKERS_MAX {
            *workers += 1;
            tokio::spawn(Arc::clone(self).work(path, now));
        }
    }

    async fn work(self: Arc<Self>, path: String, begun: SystemTime) {
        let (started, mut has_warned) = (std::time::Instant::now(), false);
        while let Some(key) = self.next(&path) {
            if let Err(error) = self.revoke_if_due(&key, begun + started.elapsed()).await
                && !std::mem::replace(&mut has_warned, true)
            {
                let path = path.strip_prefix(LEASES).unwrap_or_default();
                tracing::warn!(path, %error, "failed to revoke a leased secret; will retry");
            }
        }
    }

    /// `None` ends the worker.
    fn next(&self, path: &str) -> Option<String> {
        let mut backlog = lock(&self.backlog);
        let (keys, workers) = backlog.get_mut(path)?;
        let key = keys.pop_first().filter(|_| self.storage.serves_clients());
        *workers -= usize::from(key.is_none());
        if *workers == 0 {
            backlog.remove(path);
        }
        key
    }

    /// Revokes these leases now. The expiry task takes over those that fail.
    pub(super) async fn revoke(&self, keys: &[String]) -> Result<Response> {
        let names: Vec<String> = keys.iter().filter_map(|key| name_of(key)).collect();
        let _claim = self.expiry.claim(&names);
        self.refuse_without_permit(keys).await?;
        for key in keys {
            self.make_due(key).await?;
        }
        let revocations = keys.iter().map(|key| self.end(key, clock::now()));
        let ended = stream::iter(Vec::from_iter(revocations)).buffer_unordered(WORKERS_MAX);
        // It tries them all, because `revoke-force` discards those that remain.
        let all = ended.fold(Ok(Response::default()), async |all, next| {
            let mut response: Response = all?;
            let room = WARNINGS_MAX - response.warnings.len();
            response.warnings.extend(next?.into_iter().take(room));
            Ok(response)
        });
        all.await
    }

    /// A refused request must not drop accounts later, when drill mode ends.
    async fn refuse_without_permit(&self, keys: &[String]) -> Result<()> {
        let session = self.storage.session().await?;
        let Err(refusal) = self.storage.permit(&session).await else {
            return Ok(());
        };
        for key in keys {
            let engine = SecretLease::read(&session, key)
                .await?
                .and_then(|it| it.engine);
            if engine.is_some_and(|(mount, _)| {
                mount.entry.backend().and_then(Backend::databases).is_some()
            }) {
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Makes the leases of a revoked token due, and deletes its index of them.
    pub(super) async fn end_leases_of(&self, session: &Session, token: &Token) -> Result<()> {
        let folder = format!("{BY_TOKEN}{}/", token.name);
        for name in session.reader.list(&folder).await? {
            let path = format!("{folder}{name}");
            let id = session.value(&path).await?.unwrap_or_default();
            self.make_due(&format!("{LEASES}{}", String::from_utf8_lossy(&id)))
                .await?;
            let mut batch = session.batch();
            token.fence(&mut batch);
            batch.delete(&path);
            batch.begin_removal();
            self.storage.commit(batch).await?;
        }
        Ok(())
    }

    /// The lease is then due by every clock. A pending one must still wait for its own expiry,
    /// because its secret may yet be created.
    async fn make_due(&self, key: &str) -> Result<()> {
        for _ in 0..TRIES {
            let found = SecretLease::read(&self.storage.session().await?, key).await?;
            let Some(mut found) = found.filter(|it| !it.lease.is_revoked) else {
                return Ok(());
            };
            found.lease.is_revoked = true;
            if !found.lease.is_pending {
                found.lease.expire_time = Moment(Some(SystemTime::UNIX_EPOCH));
            }
            if found.update(&self.storage).await? == Committed::Applied {
                return Ok(());
            }
        }
        internal("the lease changed too often while it was revoked: try again")
    }

    async fn revoke_if_due(&self, key: &str, now: SystemTime) -> Result<()> {
        let names = Vec::from_iter(name_of(key));
        let _claim = self.expiry.claim(&names);
        let found = SecretLease::read(&self.storage.session().await?, key).await?;
        let is_due = |it: &SecretLease| it.lease.expire_time.0.is_some_and(|end| end <= now);
        let Some(mut found) = found.filter(is_due) else {
            return Ok(());
        };
        // A renewal or a confirmation that is under way must fail, or else prevent this.
        if !std::mem::replace(&mut found.lease.is_revoked, true)
            && found.update(&self.storage).await? == Committed::Conflict
        {
            return Ok(());
        }
        self.end(key, now).await.map(drop)
    }

    /// Ends the secret of a lease that is marked as revoked, and deletes the lease. Returns the
    /// engine's warnings.
    async fn end(&self, key: &str, now: SystemTime) -> Result<Vec<String>> {
        let found = SecretLease::read(&self.storage.session().await?, key).await?;
        let Some(found) = found.filter(|it| it.lease.is_revoked) else {
            return Ok(Vec::new());
        };
        let Some((mount, hooks)) = &found.engine else {
            return bad("the lease belongs to an engine that Holdfast does not serve");
        };
        if found.lease.is_pending && found.lease.expire_time.0.is_some_and(|end| now < end) {
            return bad("a secret is still being created, and will be revoked within a minute");
        }
        let revocation = (hooks.revoke)(found.internal_data());
        let revoked = Steps::new(&self.storage, mount).finish(revocation).await;
        let warnings = revoked.inspect_err(|_| self.expiry.agenda().note_failed(key))?;
        let session = self.storage.session().await?;
        let mut batch = session.batch();
        batch.expect(key, Some(&found.stored));
        batch.delete(key);
        if let Some(index) = index_key(&session, &found.lease).await? {
            batch.delete(&index);
        }
        batch.begin_removal();
        self.storage.commit(batch).await?;
        Ok(warnings)
    }
}

impl super::Tokens {
    pub(crate) fn expiry_metrics(&self) -> [Metric; 2] {
        let agenda = self.expiry.agenda();
        [
            Metric::gauge(
                "vault.expire.num_irrevocable_leases",
                "Leased secrets whose last revocation failed. Holdfast retries them.",
                agenda.failed.len() as f64,
            ),
            Metric::gauge(
                "holdfast.expire.unreadable_leases",
                "Leases, or folders of them, that failed to read and so cannot expire.",
                agenda.retries.len() as f64,
            ),
        ]
    }
}
