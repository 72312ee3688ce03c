//! `sys/storage/raft/{remove-peer,promote,demote,transfer-leader}`. `dry_run` only reports the
//! quorum before and after. A change that would lose the quorum needs `force`.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{Call, Members, Route};
use crate::logical::{Fields, Schema, Secondary, bad, data};
use crate::membership::autopilot::HERE_WITHIN;
use crate::membership::{Forecast, Quorum, ServerHealth};
use crate::physical::{MemberWish, PhysicalError};
use crate::vault::{Request, Response, Result, VaultError, internal, object};

/// A new leader hears from every live member within this time.
const HEARD_OF_WITHIN: Duration = Duration::from_secs(3);
/// The delay between attempts on a new leader.
const FORECAST_PAUSE: Duration = Duration::from_millis(50);

struct Ask {
    server_id: String,
    dry_run: bool,
    force: bool,
}

impl Ask {
    fn of(request: &Request) -> Result<Self> {
        let fields = Fields::of(request.body.as_ref());
        Ok(Self {
            server_id: fields.text("server_id")?,
            dry_run: fields.boolean("dry_run")?.unwrap_or(false),
            force: fields.boolean("force")?.unwrap_or(false),
        })
    }
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/remove-peer")
            .on_secondary(Secondary::Served)
            .write(
                "raft-remove-peer",
                "Remove a server; an unknown one is no error.",
            )
            .takes(MEMBER_REQUEST)
            .may_return(FORECAST)
            .run(|call| change(call, MemberWish::Remove)),
        Route::new("storage/raft/promote")
            .on_secondary(Secondary::Served)
            .write(
                "raft-promote",
                "Make a server a voter; 500 if it is unknown.",
            )
            .takes(MEMBER_REQUEST)
            .may_return(FORECAST)
            .run(|call| change(call, MemberWish::Promote)),
        Route::new("storage/raft/demote")
            .on_secondary(Secondary::Served)
            .write(
                "raft-demote",
                "Make a server a non-voter; 500 if it is unknown.",
            )
            .takes(MEMBER_REQUEST)
            .may_return(FORECAST)
            .run(|call| change(call, MemberWish::Demote)),
        Route::new("storage/raft/transfer-leader")
            .write(
                "raft-transfer-leader",
                "Transfer leadership to a voter; 500 if it is unknown or does not respond.",
            )
            .takes(TRANSFER_REQUEST)
            .may_return(FORECAST)
            .run(async |call| call.owner.transfer_leader(&call.request).await),
    ]
}

async fn change(call: Call, wish: MemberWish) -> Result<Response> {
    call.owner.change_member(wish, &call.request).await
}

impl Members {
    pub(crate) async fn change_member(
        &self,
        wish: MemberWish,
        request: &Request,
    ) -> Result<Response> {
        let ask = Ask::of(request)?;
        if ask.server_id.is_empty() {
            return bad("no server id provided");
        }
        let forecast = match self.settled_forecast(&ask.server_id, wish).await {
            Ok(forecast) => forecast,
            // Removing an unknown server succeeds.
            Err(VaultError::Physical(PhysicalError::UnknownServer { .. }))
                if wish == MemberWish::Remove =>
            {
                if ask.dry_run {
                    return Ok(nothing_to_do());
                }
                // Waits for an earlier removal to commit.
                self.storage
                    .membership()?
                    .remove(ask.server_id, ask.force)
                    .await?;
                return Ok(Response::default());
            }
            Err(error) => return Err(error),
        };
        if ask.dry_run {
            return Ok(data(object(forecast_json(forecast))));
        }
        if forecast.after.voters == 0 {
            let text = "need at least one voter in configuration: {[]}";
            return internal(text);
        }
        if let (Some(objection), false) = (forecast.objection(), ask.force) {
            return refused(wish, &objection);
        }
        let (server_id, force) = (ask.server_id.clone(), ask.force);
        let changed = match wish {
            MemberWish::Remove => self.storage.membership()?.remove(server_id, force).await,
            MemberWish::Promote => {
                self.storage
                    .membership()?
                    .change_vote(server_id, true, force)
                    .await
            }
            MemberWish::Demote => {
                self.storage
                    .membership()?
                    .change_vote(server_id, false, force)
                    .await
            }
        };
        match changed {
            // A concurrent change invalidated the forecast.
            Err(PhysicalError::CostsQuorum { reason }) => return refused(wish, &reason),
            changed => changed?,
        }
        let action = match wish {
            MemberWish::Remove => "remove-peer",
            MemberWish::Promote => "promote",
            MemberWish::Demote => "demote",
        };
        tracing::info!(
            action,
            node_id = ask.server_id,
            "completed an operator's membership change"
        );
        Ok(Response::default())
    }

    // Retries on a new leader, to which members look silent until it has heard from them.
    async fn settled_forecast(&self, server_id: &str, wish: MemberWish) -> Result<Forecast> {
        let asked = Instant::now();
        loop {
            let forecast = self.storage.membership()?.forecast(server_id, wish)?;
            if forecast.objection().is_none() || self.knows_members(asked) {
                return Ok(forecast);
            }
            tokio::time::sleep(FORECAST_PAUSE).await;
        }
    }

    pub(crate) async fn transfer_leader(&self, request: &Request) -> Result<Response> {
        let ask = Ask::of(request)?;
        let (_, servers) = self.backend.servers();
        let server = servers
            .iter()
            .find(|server| server.node_id == ask.server_id);
        if !ask.server_id.is_empty() {
            let Some(server) = server else {
                let node_id = ask.server_id;
                return Err(PhysicalError::UnknownServer { node_id }.into());
            };
            if !server.voter {
                return bad(format!(
                    "server {} is a non-voter and cannot lead: promote it first",
                    ask.server_id
                ));
            }
        }
        if ask.dry_run {
            let own = self.backend.node_id();
            let forecast = self
                .storage
                .membership()?
                .forecast(&own, MemberWish::Promote)?;
            let mut told = forecast_json(forecast);
            let health = self.storage.membership()?.cluster_health()?;
            let target = |server: &&ServerHealth| server.node_id == ask.server_id;
            let target = health.servers.iter().find(target);
            if target.is_some_and(|server| HERE_WITHIN <= server.last_contact) {
                let objection = format!("server {} is not responding", ask.server_id);
                told["allowed"] = Value::Bool(false);
                told["objection"] = Value::String(objection);
            }
            return Ok(data(object(told)));
        }
        if ask.server_id.is_empty() {
            self.storage.membership()?.step_down().await?;
        } else {
            self.hand_over_when_known(&ask.server_id).await?;
        }
        Ok(Response::default())
    }

    /// A new leader refuses a target until it has heard from it.
    async fn hand_over_when_known(&self, server_id: &str) -> Result<()> {
        let asked = Instant::now();
        loop {
            let result = self
                .storage
                .membership()?
                .hand_over(server_id.to_owned())
                .await;
            if !matches!(result, Err(PhysicalError::Refused { .. })) || self.knows_members(asked) {
                return Ok(result?);
            }
            tokio::time::sleep(FORECAST_PAUSE).await;
        }
    }

    /// Whether this leader has had the time to hear from every live member.
    fn knows_members(&self, asked: Instant) -> bool {
        let leads_for = crate::clock::now().duration_since(self.storage.active_since());
        let leads_for = leads_for.unwrap_or_default();
        HEARD_OF_WITHIN < leads_for.max(asked.elapsed())
    }
}

// Even `force` does not promote an unresponsive learner.
fn refused<T>(wish: MemberWish, objection: &str) -> Result<T> {
    match wish {
        MemberWish::Promote => bad(objection),
        MemberWish::Remove | MemberWish::Demote => bad(format!(
            "{objection}; set force (-force in the CLI) to proceed anyway"
        )),
    }
}

fn nothing_to_do() -> Response {
    data(object(
        json!({"dry_run": true, "allowed": true, "changes": false}),
    ))
}

fn forecast_json(forecast: Forecast) -> Value {
    let quorum = |quorum: Quorum| {
        json!({
            "voters": quorum.voters,
            "voters_in_contact": quorum.voters_in_contact,
            "quorum": quorum.needed(),
            "failure_tolerance": quorum.failure_tolerance(),
        })
    };
    let objection = forecast.objection();
    json!({
        "dry_run": true,
        "allowed": objection.is_none(),
        "objection": objection,
        "changes": forecast.before != forecast.after,
        "before": quorum(forecast.before),
        "after": quorum(forecast.after),
    })
}

const MEMBER_REQUEST: Schema = Schema::new(
    "MemberRequest",
    "server_id           string!  Name of the server.
     dry_run             boolean  Only report the effect on the quorum.
     force               boolean  Proceed even if the cluster loses its quorum.
     dr_operation_token  string   Authorizes the request on a DR secondary; ignored elsewhere.",
);
const TRANSFER_REQUEST: Schema = Schema::new(
    "TransferRequest",
    "server_id  string   The next leader; by default the most up-to-date voter.
     dry_run    boolean  Only report whether it is possible.",
);
const FORECAST: Schema = Schema::new(
    "Forecast",
    "dry_run    boolean!  Always true.
     allowed    boolean!  The change would be accepted.
     objection  string?   Why the change is not allowed.
     changes    boolean!  False if the cluster is in that state already.
     before     Quorum
     after      Quorum",
)
.with(&[QUORUM]);
const QUORUM: Schema = Schema::new(
    "Quorum",
    "voters             integer!  How many members vote.
     voters_in_contact  integer!  How many voters respond.
     quorum             integer!  How many voters make a majority.
     failure_tolerance  integer!  How many more voters may fail.",
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forecast_tells_the_quorum_before_and_after() {
        let quorum = |voters, voters_in_contact| Quorum {
            voters,
            voters_in_contact,
        };
        let forecast = Forecast {
            before: quorum(3, 2),
            after: quorum(2, 1),
        };
        let text = "the cluster would lose its quorum: 1 of 2 voters would be in contact, \
                    2 are needed";
        assert_eq!(
            forecast_json(forecast),
            json!({
                "dry_run": true, "allowed": false, "changes": true, "objection": text,
                "before": {"voters": 3, "voters_in_contact": 2, "quorum": 2, "failure_tolerance": 0},
                "after": {"voters": 2, "voters_in_contact": 1, "quorum": 2, "failure_tolerance": 0},
            })
        );
    }
}
