//! Until when a token lives, as OpenBao's leases say it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};

use super::{
    TYPE_SERVICE, Token, TokenEntry, Zeroized, cache, rfc3339, unix_seconds, wrapping,
    zeroized_json,
};
use crate::membership::timestamp::Timestamp;
use crate::types::StoredValue;
use crate::vault::storage::{Batch, Session, malformed};
use crate::vault::{Result, object};

/// Below it, by path, what ends by itself.
pub(crate) const LEASES: &str = "sys/expire/id/";

/// A point in time as Go stores it; `None` is its zero value: never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Moment(pub(super) Option<SystemTime>);

const NEVER: &str = "0001-01-01T00:00:00Z";

impl Serialize for Moment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0.map_or_else(|| NEVER.to_owned(), rfc3339))
    }
}

impl<'de> Deserialize<'de> for Moment {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let time =
            Timestamp::parse(&text).ok_or_else(|| serde::de::Error::custom("invalid timestamp"))?;
        let seconds = u64::try_from(time.seconds).ok();
        let since_epoch = seconds.map(|seconds| Duration::new(seconds, time.nanoseconds));
        let time = since_epoch.and_then(|since| SystemTime::UNIX_EPOCH.checked_add(since));
        Ok(Self(time))
    }
}

/// A lease of a token or a secret. Fields that nothing here reads are written back as they were.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Lease {
    pub(super) lease_id: String,
    pub(super) client_token: Zeroized,
    pub(super) token_type: u8,
    pub(super) path: String,
    pub(super) data: Value,
    pub(super) secret: Value,
    pub(super) auth: Option<Terms>,
    pub(super) issue_time: Moment,
    pub(super) expire_time: Moment,
    pub(super) last_renewal_time: Moment,
    pub(super) login_role: String,
    pub(super) version: u8,
    #[serde(rename = "revokeErr")]
    pub(super) revoke_error: String,
    /// This and the following fields are Holdfast's own, and only for secrets.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) mount_uuid: String,
    /// The secret may not exist yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_pending: bool,
    /// It can no longer be renewed or confirmed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_revoked: bool,
}

/// What a token was given with its lease. Spans are in nanoseconds.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Terms {
    /// Until the next renewal.
    pub(super) lease: i64,
    pub(super) max_ttl: i64,
    pub(super) renewable: bool,
    pub(super) internal_data: Value,
    pub(super) display_name: String,
    pub(super) policies: Option<Vec<String>>,
    pub(super) token_policies: Option<Vec<String>>,
    identity_policies: Value,
    external_namespace_policies: Value,
    no_default_policy: bool,
    pub(super) metadata: Option<BTreeMap<String, String>>,
    pub(super) client_token: Zeroized,
    pub(super) accessor: String,
    pub(super) period: i64,
    pub(super) explicit_max_ttl: i64,
    pub(super) num_uses: i64,
    entity_id: String,
    pub(super) alias: Value,
    pub(super) group_aliases: Value,
    bound_cidrs: Value,
    pub(super) creation_path: String,
    pub(super) token_type: u8,
    pub(super) orphan: bool,
    policy_results: Value,
    mfa_requirement: Value,
    entity_created: bool,
    list_scan_response_keys_filter_path: String,
}

/// The kind of token that a lease belongs to. Quotas count only clients.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Client,
    Root,
    /// A response-wrapping token.
    Wrapper,
    /// The lease no longer shows what it was.
    Revoked,
    /// The lease is not a token's.
    Secret,
}

impl Terms {
    pub(super) fn holder(&self) -> Holder {
        match self.policies.as_deref().unwrap_or_default() {
            [only] if only == wrapping::POLICY => Holder::Wrapper,
            all if all.iter().any(|policy| policy == "root") => Holder::Root,
            _ => Holder::Client,
        }
    }

    /// What a token is given that is made now.
    pub(super) fn of(entry: &TokenEntry) -> Self {
        Self {
            lease: entry.ttl,
            display_name: entry.display_name.clone(),
            policies: entry.policies.clone(),
            token_policies: entry.policies.clone(),
            metadata: entry.meta.clone(),
            client_token: entry.id.clone(),
            accessor: entry.accessor.clone(),
            num_uses: entry.num_uses,
            entity_id: entry.entity_id.clone(),
            creation_path: entry.path.clone(),
            token_type: TYPE_SERVICE,
            orphan: entry.parent.as_str().is_empty(),
            ..Self::default()
        }
    }

    /// As clients are told of a new or renewed token.
    pub(super) fn shown(&self, kind: &str) -> Value {
        json!({
            "client_token": self.client_token.as_str(),
            "accessor": self.accessor,
            "policies": self.policies,
            "token_policies": self.token_policies.as_ref().or(self.policies.as_ref()),
            "metadata": self.metadata,
            "lease_duration": super::seconds(self.lease),
            "renewable": self.renewable,
            "entity_id": self.entity_id,
            "token_type": kind,
            "orphan": self.orphan,
            "mfa_requirement": null,
            "num_uses": self.num_uses,
        })
    }
}

/// The role of a login, from what its auth method keeps for renewals. Every server stores that,
/// whereas Vault may leave `login_role` empty.
pub(super) fn role_of(internal_data: &Value) -> &str {
    let field = |name| internal_data.get(name)?.as_str();
    field("role_name").or(field("role")).unwrap_or_default()
}

impl Lease {
    /// Of a token that is made, or whose end nobody has written down yet.
    pub(super) fn new(
        token: &TokenEntry,
        name: &str,
        terms: Terms,
        now: SystemTime,
        expires: Option<SystemTime>,
    ) -> Self {
        Self {
            lease_id: format!("{}/{name}", token.path),
            client_token: token.id.clone(),
            path: token.path.clone(),
            auth: Some(terms),
            issue_time: Moment(Some(now)),
            expire_time: Moment(expires),
            version: 1,
            ..Self::default()
        }
    }

    pub(super) fn parse(json: &[u8]) -> Result<Self> {
        serde_json::from_slice(json).map_err(|_| malformed(LEASES))
    }

    pub(super) fn holder(&self) -> Holder {
        let is_ended = self.expire_time.0 == Some(SystemTime::UNIX_EPOCH);
        let terms = self.auth.as_ref().filter(|_| !is_ended);
        terms.map_or(Holder::Revoked, Terms::holder)
    }

    pub(super) fn role(&self) -> &str {
        let terms = self.auth.as_ref();
        terms.map_or("", |terms| role_of(&terms.internal_data))
    }

    /// Returns its storage key.
    pub(super) fn put(&self, batch: &mut Batch<'_>) -> String {
        let key = format!("{LEASES}{}", self.lease_id);
        batch.put(&key, &zeroized_json(self));
        key
    }
}

/// The times of a lease, without what is secret in it.
pub(crate) struct Lifetime {
    pub(crate) issued: Option<SystemTime>,
    pub(crate) expires: Option<SystemTime>,
    pub(crate) renewed: Option<SystemTime>,
    pub(crate) is_renewable: bool,
    pub(crate) path: String,
}

impl Lifetime {
    pub(crate) fn parse(json: &[u8]) -> Result<Self> {
        let lease = Lease::parse(json)?;
        let terms = lease.auth.as_ref();
        let is_renewable = terms.map_or(lease.secret["renewable"] == true, |it| it.renewable);
        Ok(Self {
            issued: lease.issue_time.0,
            expires: lease.expire_time.0,
            renewed: lease.last_renewal_time.0,
            is_renewable: is_renewable && lease.expire_time.0.is_some(),
            path: lease.path,
        })
    }

    pub(crate) fn lasts(&self, now: SystemTime) -> bool {
        self.expires.is_some_and(|end| now <= end)
    }

    /// Whole seconds that are left.
    pub(crate) fn ttl(&self, now: SystemTime) -> u64 {
        let left = self.expires.and_then(|end| end.duration_since(now).ok());
        left.unwrap_or_default().as_secs()
    }

    pub(super) fn shown(&self, now: SystemTime) -> Map<String, Value> {
        let mut shown = object(json!({
            "issue_time": self.issued.map(rfc3339),
            "renewable": self.is_renewable,
        }));
        if let Some(expires) = self.expires {
            shown.insert("expire_time".to_owned(), json!(rfc3339(expires)));
            shown.insert("ttl".to_owned(), json!(self.ttl(now)));
        }
        if let Some(renewed) = self.renewed {
            shown.insert("last_renewal".to_owned(), json!(rfc3339(renewed)));
            let seconds = json!(unix_seconds(renewed));
            shown.insert("last_renewal_time".to_owned(), seconds);
        }
        shown
    }
}

/// Of a token; `None` of one that has no lease.
pub(super) async fn lifetime(session: &Session, token: &Token) -> Result<Option<Arc<Lifetime>>> {
    let entry = &token.entry;
    if entry.is_batch() {
        let created = Duration::from_secs(u64::try_from(entry.creation_time).unwrap_or(0));
        let created = SystemTime::UNIX_EPOCH.checked_add(created);
        let ttl = Duration::from_nanos(u64::try_from(entry.ttl).unwrap_or(0));
        return Ok(Some(Arc::new(Lifetime {
            issued: created,
            expires: created.and_then(|created| created.checked_add(ttl)),
            renewed: None,
            is_renewable: false,
            path: entry.path.clone(),
        })));
    }
    cache::leased_lifetime(session, token).await
}

/// The lease itself, with the bytes it was read from.
pub(super) async fn read(session: &Session, token: &Token) -> Result<Option<(Lease, StoredValue)>> {
    let path = format!("{LEASES}{}", token.lease_id());
    let Some(stored) = session.stored(&path).await? else {
        return Ok(None);
    };
    let lease = Lease::parse(&session.decrypt(&path, &stored)?)?;
    Ok(Some((lease, stored)))
}

/// Makes the lease of a revoked token due by every clock, so that any leader resumes the
/// revocation at once. `unless_renewed`: `batch` conflicts with a renewal.
pub(super) async fn put_ended(
    session: &Session,
    batch: &mut Batch<'_>,
    token: &Token,
    unless_renewed: bool,
) -> Result<()> {
    #[derive(Serialize)]
    struct Ended<'a> {
        lease_id: &'a str,
        client_token: &'a str,
        path: &'a str,
        auth: Bearer<'a>,
        expire_time: Moment,
        version: u8,
    }
    #[derive(Serialize)]
    struct Bearer<'a> {
        client_token: &'a str,
    }
    let (lease_id, client_token) = (token.lease_id(), token.entry.id.as_str());
    let ended = zeroized_json(&Ended {
        lease_id: &lease_id,
        client_token,
        path: &token.entry.path,
        auth: Bearer { client_token },
        expire_time: Moment(Some(SystemTime::UNIX_EPOCH)),
        version: 1,
    });
    let path = format!("{LEASES}{lease_id}");
    if token.entry.num_uses < 0 {
        if session.value(&path).await?.as_ref() == Some(&ended) {
            return Ok(());
        }
        token.fence(batch);
    } else if unless_renewed {
        batch.expect(&path, session.stored(&path).await?.as_deref());
    }
    batch.put(&path, &ended);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    // As a throw-away OpenBao 2.7.2 stored it, its token replaced.
    const STORED: &str = r#"{"lease_id":"auth/token/create/h62","client_token":"s.x","token_type":0,"path":"auth/token/create","data":null,"secret":null,"auth":{"lease":3600000000000,"max_ttl":0,"renewable":true,"internal_data":null,"display_name":"token","policies":["default"],"token_policies":["default"],"identity_policies":null,"external_namespace_policies":null,"no_default_policy":false,"metadata":null,"client_token":"s.x","accessor":"PRLA","period":0,"explicit_max_ttl":0,"num_uses":0,"entity_id":"","alias":null,"group_aliases":null,"bound_cidrs":null,"creation_path":"auth/token/create","token_type":1,"orphan":false,"policy_results":null,"mfa_requirement":null,"entity_created":false,"list_scan_response_keys_filter_path":""},"issue_time":"2026-12-20T05:17:14.584251225Z","expire_time":"2026-12-20T06:17:14.584239513Z","last_renewal_time":"0001-01-01T00:00:00Z","login_role":"","version":1,"revokeErr":""}"#;

    #[test]
    fn openbaos_lease_is_written_back_as_it_was() {
        let lease = Lease::parse(STORED.as_bytes()).unwrap();
        assert_eq!(lease.last_renewal_time, Moment(None));
        assert_eq!(zeroized_json(&lease).as_slice(), STORED.as_bytes());
        let lifetime = Lifetime::parse(STORED.as_bytes()).unwrap();
        assert!(lifetime.is_renewable);
        let span = lifetime
            .expires
            .unwrap()
            .duration_since(lifetime.issued.unwrap());
        assert_eq!(span.unwrap().as_secs(), 3599);
        let issued = lifetime.issued.unwrap();
        assert_eq!(lifetime.ttl(issued), 3599);
        assert!(lifetime.lasts(issued));
        assert!(!lifetime.lasts(issued + Duration::from_secs(3600)));
    }
}
