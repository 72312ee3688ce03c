//! `sys/health`: a load balancer's question, answered by the status code.

use std::time::{SystemTime, UNIX_EPOCH};

use holdfast_cluster::physical::Problem;
use holdfast_server::vault::host;
use holdfast_server::vault::{self, Health};
use hyper::{Method, StatusCode};
use serde::Serialize;

use super::reply::{Reply, bare, errors};
use super::request::Call;
use super::router::{Router, wrong_method};
use super::urlencoded;

pub(super) async fn serve(router: &Router, call: Call) -> Reply {
    let health = router.vault.health().await;
    let dr_mode = router.vault.dr_mode().await;
    let version = &router.identity.version;
    match answer(&call, health, problems(router), dr_mode, version) {
        Ok((status, mut body)) => {
            if let Some(vault) = router.vault.as_vault() {
                body.clock_skew_ms = host::clock_skew_ms(vault);
                body.drill = host::is_drill(vault);
            }
            bare(status, &body)
        }
        Err(refusal) => *refusal,
    }
}

pub(super) fn problems(router: &Router) -> Vec<Problem> {
    let vault = router.vault.as_vault();
    vault.map(vault::problems).unwrap_or_default()
}

/// Status and body for a node that is so.
///
/// # Errors
/// The refusal of a request that makes no sense.
pub(super) fn answer(
    call: &Call,
    health: Health,
    problems: Vec<Problem>,
    dr_mode: &'static str,
    version: &str,
) -> Result<(StatusCode, HealthBody), Box<Reply>> {
    if !matches!(call.method, Method::GET | Method::HEAD) {
        return Err(Box::new(wrong_method()));
    }
    let Some(mut codes) = Codes::parse(call.uri.query().unwrap_or_default()) else {
        return Err(Box::new(errors(StatusCode::BAD_REQUEST, &[])));
    };
    if matches!(dr_mode, "secondary" | "bootstrapping") {
        (codes.active, codes.standby) = (codes.dr_secondary, codes.dr_secondary);
    }
    let has_outage = health.cut_off || problems.iter().any(|problem| problem.is_outage);
    let status = codes.status(&health, has_outage);
    let body = HealthBody {
        warnings: problems.into_iter().map(|problem| problem.text).collect(),
        ..body(health, dr_mode, version)
    };
    Ok((status, body))
}

/// The status for each state, as the query asks for it.
#[derive(Clone, Copy, Debug)]
struct Codes {
    active: StatusCode,
    standby: StatusCode,
    dr_secondary: StatusCode,
    /// For an unsealed node that cannot serve.
    unhealthy: StatusCode,
    is_unhealthy_given: bool,
    sealed: StatusCode,
    uninitialized: StatusCode,
    removed: StatusCode,
    standby_is_ok: bool,
}

impl Codes {
    /// `None` if a value is no status code or no boolean.
    fn parse(query: &str) -> Option<Self> {
        let query = urlencoded::query(query);
        let code = |name: &str, default: u16| match query.get(name) {
            None => StatusCode::from_u16(default).ok(),
            Some(text) => {
                let code = text.parse().ok().filter(|code| *code >= 200)?;
                StatusCode::from_u16(code).ok()
            }
        };
        // There are no performance standbys, but a bad value is still refused.
        code("performancestandbycode", 200)?;
        let flag = |name: &str| match query.get(name).map(String::as_str) {
            None => Some(false),
            Some("") => Some(true),
            Some(text) => urlencoded::boolean(text),
        };
        flag("perfstandbyok")?;
        Some(Self {
            active: code("activecode", 200)?,
            standby: code("standbycode", 429)?,
            dr_secondary: code("drsecondarycode", 472)?,
            unhealthy: code("haunhealthycode", 474)?,
            is_unhealthy_given: query.contains_key("haunhealthycode"),
            sealed: code("sealedcode", 503)?,
            uninitialized: code("uninitcode", 501)?,
            removed: code("removedcode", 530)?,
            standby_is_ok: flag("standbyok")?,
        })
    }

    fn status(&self, health: &Health, has_outage: bool) -> StatusCode {
        let serving = match health.standby && !self.standby_is_ok {
            true => self.standby,
            false => self.active,
        };
        // A probe that accepts a sealed node checks liveness. Failing it would restart, and so
        // seal, every node of a cluster that waits for its quorum or its database.
        let would_mislead = serving.is_success() && !self.sealed.is_success();
        if !health.initialized {
            self.uninitialized
        } else if health.removed {
            self.removed
        } else if health.sealed {
            self.sealed
        } else if has_outage && (self.is_unhealthy_given || would_mislead) {
            self.unhealthy
        } else {
            serving
        }
    }
}

fn body(health: Health, dr_mode: &'static str, version: &str) -> HealthBody {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let mode = |unsealed| if health.sealed { "unknown" } else { unsealed };
    HealthBody {
        initialized: health.initialized,
        sealed: health.sealed,
        standby: health.standby,
        performance_standby: false,
        replication_performance_mode: mode("primary"),
        replication_dr_mode: mode(dr_mode),
        server_time_utc: now.unwrap_or_default().as_secs(),
        version: version.to_owned(),
        enterprise: false,
        cluster_name: health.cluster_name,
        cluster_id: health.cluster_id,
        echo_duration_ms: 0,
        clock_skew_ms: 0,
        replication_primary_canary_age_ms: 0,
        ha_connection_healthy: (health.standby && !health.sealed).then_some(!health.cut_off),
        removed_from_cluster: health.removed,
        standby_lag_entries: health.lag.map(|lag| lag.entries),
        standby_lag_ms: health.lag.and_then(|lag| lag.milliseconds),
        drill: false,
        warnings: Vec::new(),
    }
}

/// What OpenBao and Vault answer, together: some clients insist on fields that
/// only one of them has.
#[derive(Serialize)]
pub(super) struct HealthBody {
    initialized: bool,
    sealed: bool,
    standby: bool,
    performance_standby: bool,
    replication_performance_mode: &'static str,
    replication_dr_mode: &'static str,
    server_time_utc: u64,
    version: String,
    enterprise: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    echo_duration_ms: u64,
    clock_skew_ms: i64,
    replication_primary_canary_age_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ha_connection_healthy: Option<bool>,
    removed_from_cluster: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    standby_lag_entries: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    standby_lag_ms: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    drill: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::physical::Lag;

    #[test]
    fn standby_tells_how_far_it_is_behind_as_far_as_it_knows() {
        let told = |lag| {
            let health = Health {
                lag,
                ..Health::default()
            };
            let body = serde_json::to_value(body(health, "disabled", "")).expect("plain fields");
            (
                body.get("standby_lag_entries").cloned(),
                body.get("standby_lag_ms").cloned(),
            )
        };
        let lag = |milliseconds| {
            Some(Lag {
                entries: 7,
                milliseconds,
            })
        };
        assert_eq!(told(None), (None, None));
        assert_eq!(told(lag(None)), (Some(7.into()), None));
        assert_eq!(told(lag(Some(80))), (Some(7.into()), Some(80.into())));
    }

    #[test]
    fn codes_over_states_and_queries() {
        let state = |initialized, sealed, standby, removed| Health {
            initialized,
            sealed,
            standby,
            removed,
            ..Health::default()
        };
        let uninitialized = state(false, true, true, false);
        let sealed = state(true, true, true, false);
        let standby = state(true, false, true, false);
        let active = state(true, false, false, false);
        let removed = state(true, true, true, true);
        let cut_off = Health {
            cut_off: true,
            ..standby.clone()
        };
        for (query, health, expected) in [
            ("", &uninitialized, Some(501)),
            ("", &sealed, Some(503)),
            ("", &standby, Some(429)),
            ("", &active, Some(200)),
            ("", &removed, Some(530)),
            ("uninitcode=200", &uninitialized, Some(200)),
            ("standbyok=true&sealedcode=200", &uninitialized, Some(501)),
            ("sealedcode=473", &sealed, Some(473)),
            ("standbyok=true", &sealed, Some(503)),
            ("standbyok=true", &standby, Some(200)),
            ("standbyok", &standby, Some(200)),
            ("standbyok=true&activecode=299", &standby, Some(299)),
            ("standbycode=204", &standby, Some(204)),
            ("removedcode=599", &removed, Some(599)),
            ("", &cut_off, Some(429)),
            ("standbyok=true", &cut_off, Some(474)),
            ("standbycode=200", &cut_off, Some(474)),
            ("standbyok=true&sealedcode=204", &cut_off, Some(200)),
            ("sealedcode=204&haunhealthycode=500", &cut_off, Some(500)),
            ("standbyok=true&haunhealthycode=200", &cut_off, Some(200)),
            ("standbyok=true&haunhealthycode=474", &cut_off, Some(474)),
            ("haunhealthycode=474", &standby, Some(429)),
            ("haunhealthycode=x", &standby, None),
            ("standbycode=abc", &active, None),
            ("standbyok=maybe", &active, None),
            ("activecode=99", &active, None),
            ("activecode=1000", &active, None),
            ("drsecondarycode=x", &active, None),
        ] {
            let status =
                Codes::parse(query).map(|codes| codes.status(health, health.cut_off).as_u16());
            assert_eq!(status, expected, "{query}");
        }
    }
}
