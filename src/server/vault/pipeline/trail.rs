//! The quota and audit steps. Each runs once, however often a request is attempted.

use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

use super::Exchange;
use super::context::RequestContext;
use super::host::storage_prefix;
use super::routing::Target;
use crate::logical::Output;
use crate::vault::controls::audit::{Broker, Record};
use crate::vault::controls::{Controls, Loaded};
use crate::vault::mounts::{MountEntry, MountTable};
use crate::vault::storage::Session;
use crate::vault::tokens::{Token, Visitor};
use crate::vault::{
    Method, Request, Response, Result, Shape, VaultError, internal, is_for_others, rfc3339,
};

const EXCEEDED: &str = "rate limit quota exceeded";
const NOT_EXECUTED: &str = "no audit device accepted the request, so it was not executed";
const WITHHELD: &str = "no audit device accepted the response; the request may have been executed";
const MOUNT_FIELDS: [&str; 4] = ["mount_point", "mount_type", "mount_accessor", "mount_class"];

#[derive(Default)]
pub(super) struct Trail {
    controls: Option<Arc<Loaded>>,
    /// Weak, because the exchange of an endpoint holds its trail.
    exchange: Weak<Exchange>,
    /// The request's record, once a device has accepted it.
    logged: Option<Arc<Record>>,
    is_head: bool,
}

impl Trail {
    /// For a HEAD request, which has no [`Method`].
    pub(super) fn of_head() -> Self {
        Self {
            is_head: true,
            ..Self::default()
        }
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.controls.is_some()
    }

    /// As [`Self::admit`], but first sends a request that this node cannot audit elsewhere.
    pub(super) async fn admit_or_forward(
        &mut self,
        controls: &Controls,
        context: &RequestContext,
        (session, target): (&Session, &Target),
        request: &Request,
    ) -> Result<()> {
        if self.is_admitted() {
            return Ok(());
        }
        let loaded = controls.of(session).await?;
        controls.require_audit(&loaded, request)?;
        self.charge(loaded, context, session, target, request).await
    }

    /// Finds the audit devices and applies the rate-limit quota.
    pub(super) async fn admit(
        &mut self,
        controls: &Controls,
        context: &RequestContext,
        session: &Session,
        target: &Target,
        request: &Request,
    ) -> Result<()> {
        if self.is_admitted() {
            return Ok(());
        }
        let loaded = controls.of(session).await?;
        self.charge(loaded, context, session, target, request).await
    }

    async fn charge(
        &mut self,
        loaded: Arc<Loaded>,
        context: &RequestContext,
        session: &Session,
        target: &Target,
        request: &Request,
    ) -> Result<()> {
        let quotas = &self.controls.insert(loaded).quotas;
        let exchange = context.exchange.clone().unwrap_or_default();
        self.exchange = Arc::downgrade(&exchange);
        if exchange.quota_headers.get().is_some() {
            return Ok(());
        }
        let mount = target.mount.as_ref().map(|mount| &mount.entry);
        let canonical = target.matched.as_ref().map(|it| &*it.canonical);
        let route = (mount, target.prefix.as_str(), canonical);
        let Some(verdict) = quotas.charge(session, route, request).await? else {
            return Ok(());
        };
        let headers = quotas
            .config
            .enable_rate_limit_response_headers
            .then(|| verdict.headers());
        exchange
            .quota_headers
            .get_or_init(|| headers.unwrap_or_default());
        if verdict.is_allowed {
            return Ok(());
        }
        exchange
            .quota_error
            .get_or_init(|| format!("request path {:?}: {EXCEEDED}", request.path));
        let error = VaultError::TooMany(EXCEEDED);
        if quotas.config.enable_rate_limit_audit_logging {
            self.log_request(session, target, request, &Visitor::default(), Some(&error))
                .await?;
        }
        Err(error)
    }

    /// Records the request with the verdict of authorization, before its handler runs.
    pub(super) async fn log_request(
        &mut self,
        session: &Session,
        target: &Target,
        request: &Request,
        visitor: &Visitor,
        denial: Option<&VaultError>,
    ) -> Result<()> {
        let Some(broker) = self.controls.as_ref().map(|controls| &controls.audit) else {
            return Ok(());
        };
        if !broker.is_enabled() || self.logged.is_some() || denial.is_some_and(is_for_others) {
            return Ok(());
        }
        let mut record =
            Box::pin(describe(session, target, request, visitor.token.as_ref())).await?;
        let exchange = self.exchange.upgrade().unwrap_or_default();
        add_headers(&mut record, broker, &exchange);
        if self.is_head {
            record.entry["request"]["operation"] = "header".into();
        }
        record.entry["request"]["id"] = exchange.id().into();
        record.entry["error"] = json!(denial.map(ToString::to_string));
        record.entry["auth"]["policy_results"] = json!({"allowed": denial.is_none()});
        let record = Arc::new(record);
        if !Box::pin(broker.log(&record)).await {
            return internal(NOT_EXECUTED);
        }
        self.logged = Some(record);
        Ok(())
    }

    /// Records the result, on the devices that were enabled when the request arrived.
    pub(super) async fn log_response(self, result: &Result<Output>) -> Result<()> {
        let Some((controls, mut record)) = self.controls.zip(self.logged) else {
            return Ok(());
        };
        let entry = &mut Arc::make_mut(&mut record).entry;
        entry["type"] = json!("response");
        match result {
            Ok(Output::Decoded(response)) => entry["response"] = describe_response(response),
            Ok(Output::Encoded(json)) => entry["response"] = describe_response(&json.decode()?),
            Err(VaultError::NotFound) => {}
            Err(error) if entry["error"].is_null() => entry["error"] = json!(error.to_string()),
            Err(_) => {}
        }
        for name in MOUNT_FIELDS {
            entry["response"][name] = entry["request"][name].clone();
        }
        if entry["auth"]["client_token"].is_null() && entry["response"]["auth"].is_object() {
            entry["auth"] = entry["response"]["auth"].clone();
        }
        match Box::pin(controls.audit.log(&record)).await {
            true => Ok(()),
            false => internal(WITHHELD),
        }
    }
}

async fn describe(
    session: &Session,
    target: &Target,
    request: &Request,
    token: Option<&Token>,
) -> Result<Record> {
    let mut operation = format!("{:?}", request.method).to_lowercase();
    if request.method == Method::Update
        && let (Some(mount), Ok(Some(key))) = (&target.mount, target.locate(session).await)
        && let Ok(prefix) = storage_prefix(mount, token)
        && matches!(session.stored(&(prefix + &key)).await, Ok(None))
    {
        operation = "create".to_owned();
    }
    if request.method == Method::List
        && request.query.get("scan").is_some_and(|scan| scan == "true")
    {
        operation = "scan".to_owned();
    }
    let mount = match &target.mount {
        // `sys/` works even if the mount table is unreadable.
        None => MountTable::read(session)
            .await
            .ok()
            .and_then(|table| table.at(&target.prefix).cloned()),
        mount => mount.clone(),
    };
    let mount = mount.as_ref().map(|mount| &mount.entry);
    let plain = |name| {
        mount
            .and_then(|mount| serde_json::from_value(mount.setting(name)?.clone()).ok())
            .unwrap_or_default()
    };
    let presented = request.token.as_ref().map(|token| token.as_str());
    let described = json!({

        "operation": operation,
        "path": request.path,
        "namespace": {"id": "root"},
        "data": request.body.as_ref().map_or_else(|| json!(request.query), |body| json!(body)),
        "client_token": presented,
        "client_token_accessor": token.map(|token| &token.entry.accessor),
        "remote_address": session.client.address,
        "wrap_ttl": request.wrap_ttl.map(|ttl| ttl.as_secs()),
        "mount_point": mount.map(MountEntry::api_path),
        "mount_type": mount.map(MountEntry::kind),
        "mount_accessor": mount.map(MountEntry::accessor),
        "mount_class": mount.map(|mount| if mount.table.is_auth() { "auth" } else { "secret" }),
    });
    let mut entry = json!({"type": "request"});
    entry["auth"] = describe_token(token, presented);
    entry["request"] = described;
    if let Some(token) = token {
        add_identity_policies(session, token, &mut entry["auth"]).await;
    }
    Ok(Record {
        entry,
        plain_request_keys: plain("audit_non_hmac_request_keys"),
        plain_response_keys: plain("audit_non_hmac_response_keys"),
        plain_headers: Vec::new(),
    })
}

/// An identity that may not act has no policies; the record's error says why.
async fn add_identity_policies(session: &Session, token: &Token, auth: &mut Value) {
    if !token.entry.no_identity_policies
        && let Ok(Some(identity)) = token.entry.identity(session).await
        && !identity.is_lost()
    {
        let mut policies = identity.policies();
        auth["identity_policies"] = json!(policies);
        policies.extend(token.entry.policies().iter().cloned());
        auth["policies"] = json!(policies);
    }
}

fn add_headers(record: &mut Record, broker: &Broker, exchange: &Exchange) {
    for (name, header) in &broker.headers {
        let values = exchange.headers.get_all(name.as_str()).iter();
        let values: Vec<_> = values
            .map(|value| String::from_utf8_lossy(value.as_bytes()))
            .collect();
        if !values.is_empty() {
            record.entry["request"]["headers"][name] = json!(values);
        }
        if !header.hmac && !matches!(name.as_str(), "x-vault-token" | "authorization") {
            record.plain_headers.push(name.clone());
        }
    }
}

fn describe_token(token: Option<&Token>, presented: Option<&str>) -> Value {
    let Some(token) = token else {
        return json!({"token_type": "default"});
    };
    let entry = &token.entry;
    let issued = u64::try_from(entry.creation_time)
        .ok()
        .and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
    json!({
        "client_token": presented,
        "accessor": entry.accessor,
        "display_name": entry.display_name,
        "policies": entry.policies,
        "token_policies": entry.policies,
        "metadata": entry.meta,
        "entity_id": entry.entity_id,
        "remaining_uses": entry.num_uses,
        "token_type": if entry.is_batch() { "batch" } else { "service" },
        "token_ttl": u64::try_from(entry.ttl).ok().map(|ttl| Duration::from_nanos(ttl).as_secs()),
        "token_issue_time": issued.map(rfc3339),
    })
}

fn describe_response(response: &Response) -> Value {
    const AUTH_FIELDS: [&str; 9] = [
        "client_token",
        "accessor",
        "policies",
        "token_policies",
        "identity_policies",
        "metadata",
        "entity_id",
        "token_type",
        "num_uses",
    ];
    let bare = response
        .data
        .as_ref()
        .filter(|_| response.shape == Shape::Bare);
    if let Some(info) = bare
        .and_then(|body| body.get("wrap_info"))
        .filter(|info| info.is_object())
    {
        return json!({"wrap_info": info});
    }
    let mut described = json!({"data": response.data, "warnings": response.warnings});
    if let Some(auth) = &response.auth {
        for name in AUTH_FIELDS {
            described["auth"][name] = auth[name].clone();
        }
        described["auth"]["token_ttl"] = auth["lease_duration"].clone();
    }
    described
}
