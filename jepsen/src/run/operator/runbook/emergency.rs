//! Emergency unseal: docs/operating/emergency-unseal.md.

use anyhow::{bail, ensure};
use futures_util::future::try_join_all;
use serde_json::json;

use super::Operator;
use crate::run::operator::model::State;
use crate::run::operator::step::{Action, CLUSTERS};
use crate::run::operator::violation::{Invariant, Refused};
use crate::run::request::Request;

const CONFIG: &str = "sys/config/emergency-unseal";

impl Operator<'_> {
    pub(super) async fn configure_emergency(&self, action: &Action) -> anyhow::Result<()> {
        // Under faults, an earlier attempt may have changed it.
        if !self.doubt.borrow().is_present {
            self.check_emergency_setting(action.cluster).await?;
        }
        let body = json!({"enabled": action.has("enable")});
        self.write(action.cluster, CONFIG, body).await.map(drop)
    }

    /// Returns the setting, which must be the one that the operator last chose.
    async fn check_emergency_setting(&self, at: usize) -> anyhow::Result<bool> {
        let request = Request::get(CONFIG).with_token(&self.token(at).await?);
        let is_enabled = self.active(at).await?.call(request).await?["data"]["enabled"] == true;
        if self.cluster(at).stored.data.has_emergency_unseal == Some(!is_enabled) {
            let detail = format!("{} reports enabled={is_enabled}", CLUSTERS[at]);
            bail!(Invariant::Keys.broken("emergency unseal changes by itself", detail));
        }
        Ok(is_enabled)
    }

    /// Stops every node. They restart with only the stanza of the new seal.
    pub(super) async fn lose_seal_key(&self, at: usize) -> anyhow::Result<()> {
        let is_enabled = self.check_emergency_setting(at).await?;
        ensure!(is_enabled, Refused("emergency unseal is off".to_owned()));
        self.hosts(at, State::Up).for_each(|host| self.kill(host));
        Ok(())
    }

    pub(super) async fn leave_lost_seal(&self, at: usize) -> anyhow::Result<()> {
        let cluster = self.cluster(at);
        let open = async |node: usize| {
            let host = &self.site.hosts[at][node];
            for &id in &cluster.stored.data.shares {
                if self.start(at, node).await?["sealed"] == true {
                    let name = &host.name;
                    self.note(format!(
                        "holdfast operator unseal -address=${name} -emergency -migrate $SHARES_{id}"
                    ));
                    for key in self.shares(id) {
                        let body = json!({"key": key, "emergency": true, "migrate": true});
                        let reply = host.send(Request::put("sys/unseal", body)).await?;
                        if reply.json().to_string().contains("without -emergency") {
                            let body = json!({"key": key});
                            host.send(Request::put("sys/unseal", body)).await?;
                        }
                    }
                }
            }
            let status = host.status("sys/seal-status").await?;
            let is_done = status["sealed"] == false && status["migration"] == false;
            ensure!(is_done, "{}: {status}", host.name);
            Ok(())
        };
        let attempt = async || try_join_all(cluster.nodes(State::Up).map(&open)).await;
        let claim = "recovery keys do not lead to a new seal";
        self.eventually(claim, attempt).await.map(drop)
    }
}
