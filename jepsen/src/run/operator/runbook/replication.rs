//! DR replication: docs/operating/disaster-recovery.md.

use anyhow::Context;
use serde_json::json;

use super::Operator;
use crate::run::operator::model::Response;
use crate::run::operator::step::{Action, Step};
use crate::run::operator::violation::Refused;

const DR: &str = "sys/replication/dr";

impl Operator<'_> {
    pub(super) async fn create_operation_token(&self, at: usize) -> anyhow::Result<()> {
        let body = json!({"type": "batch", "policies": ["dr-operator"]});
        let created = self.write(at, "auth/token/create-orphan", body).await?;
        self.keep_token(&created["auth"]["client_token"])
    }

    /// Makes a cluster follow a primary, as a new secondary or in place of its former primary.
    pub(super) async fn activate(&self, action: &Action) -> anyhow::Result<()> {
        let (primary, id) = (action.other(), json!({"id": self.model.now.to_string()}));
        let path = format!("{DR}/primary/secondary-token");
        let issued = self.write(primary, &path, id.clone()).await?;
        let path = match action.step {
            Step::DrAdd => format!("{DR}/secondary/enable"),
            _ => format!("{DR}/secondary/update-primary"),
        };
        let body = json!({"token": issued["wrap_info"]["token"]});
        let outcome = self.write(action.cluster, &path, body).await;
        if outcome.as_ref().is_err_and(|it| it.is::<Refused>()) {
            let path = format!("{DR}/primary/revoke-secondary");
            self.write(primary, &path, id).await?;
        }
        outcome.map(drop)
    }

    pub(super) async fn promote(&self, action: &Action) -> anyhow::Result<Response> {
        let body = json!({"force": action.step == Step::DrForcePromote});
        let path = format!("{DR}/secondary/promote");
        let promoted = self.write(action.cluster, &path, body).await?;
        Ok(Response {
            is_lossless: promoted["data"]["lossless"] == true,
            ..Response::default()
        })
    }

    pub(super) async fn revoke_secondary(&self, action: &Action) -> anyhow::Result<()> {
        let registration = self.cluster(action.cluster).stored.dr.secondaries[action.other()];
        let body = json!({"id": registration.context("no registration")?.to_string()});
        let path = format!("{DR}/primary/revoke-secondary");
        match self.write(action.cluster, &path, body).await {
            // An earlier attempt has revoked it.
            Err(error)
                if self.doubt.borrow().is_present
                    && error.to_string().contains("does not name a known") =>
            {
                Ok(())
            }
            outcome => outcome.map(drop),
        }
    }

    pub(super) async fn disable_replication(&self, at: usize) -> anyhow::Result<()> {
        let role = if self.cluster(at).is_secondary() {
            "secondary"
        } else {
            "primary"
        };
        self.trigger_dr(at, &format!("{role}/disable")).await
    }

    pub(super) async fn trigger_dr(&self, at: usize, path: &str) -> anyhow::Result<()> {
        self.trigger(at, &format!("{DR}/{path}")).await
    }
}
