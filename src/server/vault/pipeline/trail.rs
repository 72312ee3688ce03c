//! The quota and audit steps. Each runs once, however often a request is attempted.

use std::sync::{Arc, Weak};

use serde_json::Value;

use super::Exchange;
use super::context::RequestContext;
use super::description::{Actors, add_headers, describe, describe_output, method_name, operation};
use super::outage::Grant;
use super::routing::Target;
use crate::logical::Output;
use crate::vault::controls::audit::{Fields, Hashed, Line, Record};
use crate::vault::controls::{Controls, Loaded};
use crate::vault::storage::{Client, Session};
use crate::vault::tokens::Visitor;
use crate::vault::{Request, Result, VaultError, internal, is_for_others};

const EXCEEDED: &str = "rate limit quota exceeded";
const NOT_EXECUTED: &str = "no audit device accepted the request, so it was not executed";
const WITHHELD: &str = "no audit device accepted the response; the request may have been executed";

#[derive(Default)]
pub(super) struct Trail {
    controls: Option<Arc<Loaded>>,
    /// Weak, because the exchange of an endpoint holds its trail.
    exchange: Weak<Exchange>,
    /// The request's record and its denial, once a device has accepted them.
    logged: Option<(Arc<Record>, Option<String>)>,
    hashed: Hashed,
    is_head: bool,
}

/// What a request is judged by.
#[derive(Clone, Copy)]
pub(super) enum Basis<'a> {
    View(&'a Session),
    /// The database is down.
    Grant(&'a Grant, &'a Client),
}

impl<'a> Basis<'a> {
    fn parts(self) -> (&'a Client, Option<&'a Session>) {
        match self {
            Self::View(session) => (&session.client, Some(session)),
            Self::Grant(_, client) => (client, None),
        }
    }
}

impl Trail {
    /// For a HEAD request, which has no [`Method`](crate::vault::Method).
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
        self.charge(loaded, context, Basis::View(session), target, request)
            .await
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
        self.charge(loaded, context, Basis::View(session), target, request)
            .await
    }

    pub(super) async fn charge(
        &mut self,
        loaded: Arc<Loaded>,
        context: &RequestContext,
        basis: Basis<'_>,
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
        let Some(verdict) = quotas.charge(basis.parts(), route, request).await? else {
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
            self.log_request(basis, target, request, &Visitor::default(), Some(&error))
                .await?;
        }
        Err(error)
    }

    /// Records the request with the verdict of authorization, before its handler runs.
    pub(super) async fn log_request(
        &mut self,
        basis: Basis<'_>,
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
        self.hashed = Hashed::default();
        let token = visitor.token.as_ref();
        let exchange = self.exchange.upgrade().unwrap_or_default();
        let logged = async {
            let (actors, operation) = match basis {
                Basis::View(session) => (
                    Actors::of(session, target, token).await,
                    operation(session, target, request, token).await,
                ),
                Basis::Grant(grant, _) => (grant.actors.clone(), method_name(request)),
            };
            let operation = if self.is_head { "header" } else { operation };
            let mut record = describe(actors, basis.parts().0, request);
            add_headers(&mut record, broker, &exchange);
            record.request.add("id", exchange.id());
            record.request.add("operation", operation);
            let mut verdict = Fields::with_capacity(16);
            verdict.add("allowed", &denial.is_none());
            record.auth.add_object("policy_results", &[&verdict]);
            let (record, error) = (Arc::new(record), denial.map(ToString::to_string));
            let line = Line {
                record: Arc::clone(&record),
                response: None,
                error: error.clone(),
            };
            broker
                .log(line, &mut self.hashed)
                .await
                .then_some((record, error))
        };
        self.logged = Box::pin(logged).await;
        self.logged
            .as_ref()
            .map_or_else(|| internal(NOT_EXECUTED), |_| Ok(()))
    }

    /// Records the result, on the devices that were enabled when the request arrived.
    pub(super) async fn log_response(mut self, result: &Result<Output>) -> Result<()> {
        let Some((controls, (record, denial))) = self.controls.zip(self.logged) else {
            return Ok(());
        };
        let described = result.as_ref().map(describe_output);
        let (response, error, outcome) = match described {
            Ok(Ok(response)) => (response, denial, Ok(())),
            // A secret that cannot be hashed is withheld.
            Ok(Err(error)) => (Value::Null, Some(error.to_string()), Err(error)),
            Err(VaultError::NotFound) => (Value::Null, denial, Ok(())),
            Err(error) => (Value::Null, denial.or(Some(error.to_string())), Ok(())),
        };
        let line = Line {
            record,
            response: Some(response),
            error,
        };
        match Box::pin(controls.audit.log(line, &mut self.hashed)).await {
            true => outcome,
            false => internal(WITHHELD),
        }
    }
}
