//! Issues and renews the leases of secrets, as OpenBao stores them.
//!
//! A secret that lives in another system gets its lease first. That lease is *pending* and expires
//! soon, until a second commit confirms that the secret exists.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::lease::{Holder, Lease, Moment};
use super::ledger::Origin;
use super::{LEASES, REVOKED, Token, Tokens, find, lease, name_of, present_salt};
use crate::clock;
use crate::logical::{
    CREATION_TIME_MAX, Class, Deferred, LeaseHooks, LeaseTerms, Leased, Output, Reply, bad,
};
use crate::types::StoredValue;
use crate::vault::mounts::{MountStorage, MountTable, Steps, StoredMount};
use crate::vault::storage::{Batch, Committed, Session, Storage};
use crate::vault::{Response, Result, internal, random_text};

/// Below it, by the names of a token and a lease, the id of that lease.
pub(super) const BY_TOKEN: &str = "sys/expire/token/";
const NANOSECONDS: u64 = 1_000_000_000;

/// A secret's lease as it is stored, and what serves it.
pub(super) struct SecretLease {
    pub(super) lease: Lease,
    pub(super) stored: StoredValue,
    /// `None` if Holdfast does not serve its engine.
    pub(super) engine: Option<(Arc<StoredMount>, &'static LeaseHooks)>,
}

impl SecretLease {
    /// `None` if there is no lease at `key`, or it is a token's.
    pub(super) async fn read(session: &Session, key: &str) -> Result<Option<Self>> {
        let Some(stored) = session.stored(key).await? else {
            return Ok(None);
        };
        let lease = Lease::parse(&session.decrypt(key, &stored)?)?;
        if lease.auth.is_some() || key.strip_prefix(LEASES) != Some(&lease.lease_id) {
            return Ok(None);
        }
        Ok(Some(Self {
            engine: engine_of(session, &lease).await?,
            lease,
            stored,
        }))
    }

    pub(super) fn key(&self) -> String {
        format!("{LEASES}{}", self.lease.lease_id)
    }

    pub(super) fn internal_data(&self) -> Value {
        self.lease.secret["internal_data"].clone()
    }

    /// Stores the changed lease, unless another write came first.
    pub(super) async fn update(&self, storage: &Storage) -> Result<Committed> {
        let session = storage.session().await?;
        let mut batch = session.batch();
        batch.expect(&self.key(), Some(&self.stored));
        self.lease.put(&mut batch);
        batch.begin_removal();
        Ok(storage.commit(batch).await?)
    }
}

pub(super) async fn engine_of(
    session: &Session,
    lease: &Lease,
) -> Result<Option<(Arc<StoredMount>, &'static LeaseHooks)>> {
    let table = MountTable::read(session).await?;
    let is_own = |mount: &&Arc<StoredMount>| {
        lease.mount_uuid.is_empty() || mount.entry.uuid() == lease.mount_uuid
    };
    let mut folders = lease.path.rmatch_indices('/');
    let by_path = folders.find_map(|(slash, _)| table.at(&lease.path[..=slash]));
    // The mount may have moved while the lease was issued.
    let moved = || table.all().find(|it| it.entry.uuid() == lease.mount_uuid);
    Ok(by_path.filter(is_own).or_else(moved).and_then(|mount| {
        let Class::Secrets(engine) = &mount.entry.backend()?.class else {
            return None;
        };
        Some((Arc::clone(mount), engine.leases.as_ref()?))
    }))
}

/// The token whose end revokes a lease of `token`. A batch token's parent takes its place.
async fn owner(session: &Session, token: &Token) -> Result<Option<Token>> {
    match token.entry.is_batch() {
        true if token.entry.parent.as_str().is_empty() => Ok(None),
        true => find(session, token.entry.parent.as_str()).await,
        false => Ok(Some(token.clone())),
    }
}

/// The entry of [`BY_TOKEN`] for a lease, if its token is known.
pub(super) async fn index_key(session: &Session, lease: &Lease) -> Result<Option<String>> {
    let (salt, text) = (present_salt(session).await?, lease.client_token.as_str());
    let batch_token = match lease.token_type == BATCH {
        true => find(session, text).await?,
        false => None,
    };
    let text = batch_token
        .as_ref()
        .map_or(text, |it| it.entry.parent.as_str());
    let (token, lease) = (name_of(&salt, text), name_of(&salt, &lease.lease_id));
    Ok((!text.is_empty()).then(|| format!("{BY_TOKEN}{token}/{lease}")))
}

const BATCH: u8 = 2;

impl Tokens {
    /// Commits `batch` together with a lease for the secret that `path` of `mount` gave `token`.
    pub(crate) async fn lease_secret(
        &self,
        session: &Session,
        (mount, token, path): (&Arc<StoredMount>, &Token, &str),
        leased: Leased,
        mut batch: Batch<'_>,
    ) -> Result<Reply> {
        if token.entry.num_uses == REVOKED {
            return bad("the token had one use left, so it cannot hold a leased secret");
        }
        let (mut response, now) = (leased.response, clock::now());
        let limit = end_of_batch_token(session, token).await?;
        let ttl = self.ttl(mount, leased.terms, (now, limit), &mut response)?;
        let is_pending = leased.create.is_some();
        let lease = Lease {
            lease_id: format!("{path}/{}", random_text::<24>()),
            client_token: token.entry.id.clone(),
            token_type: token.entry.kind,
            path: path.to_owned(),
            secret: json!({
                "lease": ttl.as_secs().saturating_mul(NANOSECONDS),
                "max_ttl": leased.terms.max_ttl.saturating_mul(NANOSECONDS),
                "renewable": leased.is_renewable,
                "internal_data": leased.internal_data,
            }),
            issue_time: Moment(Some(now)),
            expire_time: Moment(Some(now + if is_pending { CREATION_TIME_MAX } else { ttl })),
            version: 1,
            mount_uuid: mount.entry.uuid().to_owned(),
            is_pending,
            ..Lease::default()
        };
        if let Some(owner) = owner(session, token).await? {
            owner.fence(&mut batch);
        }
        if let Some(key) = index_key(session, &lease).await? {
            batch.put(&key, lease.lease_id.as_bytes());
        }
        let key = lease.put(&mut batch);
        let counted = (key.as_str(), Origin::new(&key, Holder::Secret, ""));
        let Some(response) = self.commit_lease(session, counted, batch, response).await? else {
            return Ok(Reply::Retry);
        };
        let output = Output::Leased(response, lease.lease_id, leased.is_renewable);
        let (storage, mount) = (Arc::clone(&self.storage), Arc::clone(mount));
        let create = leased.create.map(|create| create(now + ttl));
        Ok(Reply::Defer(Deferred(Box::pin(async move {
            if let Some(create) = create {
                Steps::new(&storage, &mount).finish(create).await?;
                confirm(&storage, &key, now + ttl).await?;
            }
            Ok(output)
        }))))
    }

    pub(super) async fn renew_secret(
        &self,
        session: &Arc<Session>,
        mut found: SecretLease,
        increment: u64,
    ) -> Result<Reply> {
        let (lease, now) = (&found.lease, clock::now());
        let engine = found
            .engine
            .clone()
            .filter(|_| lease.secret["renewable"] == true);
        let Some((mount, Some(renew))) = engine.map(|(mount, hooks)| (mount, hooks.renew)) else {
            return bad("lease is not renewable");
        };
        if lease.is_pending || lease.is_revoked || lease.expire_time.0.is_none_or(|end| end <= now)
        {
            return bad("lease expired");
        }
        let entries = MountStorage::acting(&self.storage, Arc::clone(session), &mount.entry);
        let (mut terms, extend) = renew(entries, found.internal_data()).await?;
        if 0 < increment {
            terms.ttl = increment;
        }
        let limit = match find(session, lease.client_token.as_str()).await? {
            Some(token) => end_of_batch_token(session, &token).await?,
            None => None,
        };
        let mut response = Response::default();
        let issued = lease.issue_time.0.unwrap_or(now);
        let ttl = self.ttl(&mount, terms, (issued, limit), &mut response)?;
        found.lease.secret["lease"] = ttl.as_secs().saturating_mul(NANOSECONDS).into();
        found.lease.expire_time = Moment(Some(now + ttl));
        found.lease.last_renewal_time = Moment(Some(now));
        response.status = Some(200);
        let storage = Arc::clone(&self.storage);
        Ok(Reply::Defer(Deferred(Box::pin(async move {
            Steps::new(&storage, &mount)
                .finish(extend(now + ttl))
                .await?;
            match found.update(&storage).await? {
                Committed::Applied => Ok(Output::Leased(response, found.lease.lease_id, true)),
                Committed::Conflict => bad("the lease changed while it was renewed"),
            }
        }))))
    }

    /// The time that a lease issued at `issued` gets now. It ends by `limit` at the latest.
    fn ttl(
        &self,
        mount: &StoredMount,
        terms: LeaseTerms,
        (issued, limit): (SystemTime, Option<SystemTime>),
        response: &mut Response,
    ) -> Result<Duration> {
        let (settings, now) = (self.storage.settings(), clock::now());
        let or = |seconds, default| if seconds == 0 { default } else { seconds };
        let wanted = or(terms.ttl, mount.entry.default_lease_seconds(&settings));
        let max = or(terms.max_ttl, u64::MAX).min(mount.entry.max_lease_seconds(&settings));
        let left = max.saturating_sub(now.duration_since(issued).unwrap_or_default().as_secs());
        let until = |end: SystemTime| end.duration_since(now).unwrap_or_default().as_secs();
        let left = left
            .min(limit.map_or(u64::MAX, until))
            .min(u64::from(u32::MAX));
        if left == 0 {
            return bad("past the max TTL, cannot renew");
        } else if left < wanted {
            let text =
                format!("the TTL of {wanted}s exceeds the max_ttl, and is capped at {left}s");
            response.warnings.push(text);
        }
        response.lease_duration = wanted.min(left);
        Ok(Duration::from_secs(response.lease_duration))
    }
}

async fn end_of_batch_token(session: &Session, token: &Token) -> Result<Option<SystemTime>> {
    match token.entry.is_batch() {
        true => Ok(lease::lifetime(session, token)
            .await?
            .and_then(|it| it.expires)),
        false => Ok(None),
    }
}

/// Gives a pending lease its real expiry. Any failure leaves it to be revoked.
async fn confirm(storage: &Storage, key: &str, expires: SystemTime) -> Result<()> {
    let confirming = async {
        let found = SecretLease::read(&storage.session().await?, key).await?;
        let is_wanted = |it: &SecretLease| it.lease.is_pending && !it.lease.is_revoked;
        let Some(mut found) = found.filter(is_wanted) else {
            return Ok(Committed::Conflict);
        };
        (found.lease.is_pending, found.lease.expire_time) = (false, Moment(Some(expires)));
        found.update(storage).await
    };
    match confirming.await {
        Ok(Committed::Applied) => Ok(()),
        Ok(Committed::Conflict) => internal("the lease was revoked while its secret was created"),
        Err(error) => internal(&format!("failed to confirm the secret's lease: {error}")),
    }
}
