//! Replication status and metrics.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Map, Value, json};

use super::activation::RESPONSE_TIMEOUT;
use super::health::HALTED;
use super::retry::{Obstacle, Retry};
use super::scope::{hash, point_of, replicated_entries};
use super::state::{Position, Source, State, unix_ms};
use super::wire::Node;
use super::{Call, Replication};
use crate::logical::{data, object};
use crate::physical::measure::Metric;
use crate::vault::storage::Session;
use crate::vault::storage::dr::Role;
use crate::vault::{Response, Result, VaultError, as_url, blocking, lock, rfc3339};

/// What the active node has seen of the other clusters.
#[derive(Default)]
pub(super) struct Activity {
    pub(super) secondaries: BTreeMap<String, Contact>,
    pub(super) primary: Option<Contact>,
    pub(super) started: Option<SystemTime>,
    /// A completed round clears it.
    pub(super) failure: Option<Failure>,
    pub(super) retry: Retry,
    /// Why the stored state keeps this cluster from replicating. Standbys know it too.
    pub(super) standstill: Option<&'static str>,
    pub(super) wants_copy: bool,
    pub(super) is_copying: bool,
    pub(super) copies: u64,
    pub(super) mismatches: u64,
}

/// Why a secondary does not follow its primary.
pub(super) struct Failure {
    text: String,
    pub(super) obstacle: Option<Obstacle>,
    /// When the first of the consecutive failures happened.
    pub(super) since: Instant,
}

/// The last completed round with another cluster.
pub(super) struct Contact {
    node: Node,
    index: u64,
    begun: Instant,
    duration: Duration,
    ended: SystemTime,
    remote_time_ms: u64,
}

impl Contact {
    pub(super) fn new(node: &Node, index: u64, remote_time_ms: u64, begun: Instant) -> Self {
        Self {
            node: node.clone(),
            index,
            begun,
            duration: begun.elapsed(),
            ended: SystemTime::now(),
            remote_time_ms,
        }
    }

    fn is_recent(&self) -> bool {
        self.begun.elapsed() < self.duration + RESPONSE_TIMEOUT
    }

    fn json(&self, is_connected: bool) -> Value {
        let skew = i128::from(self.remote_time_ms) - i128::from(unix_ms(self.ended));
        json!({
            "api_address": self.node.api_address,
            "cluster_address": as_url(&self.node.cluster_address),
            "connection_status": if is_connected { "connected" } else { "disconnected" },
            "last_heartbeat": rfc3339(self.ended),
            "last_heartbeat_duration_ms": self.duration.as_millis().to_string(),
            "clock_skew_ms": skew.to_string(),
            "replication_primary_canary_age_ms": self.begun.elapsed().as_millis().to_string(),
            "last_remote_wal": self.index,
        })
    }
}

impl Activity {
    pub(super) fn reset_upstream(&mut self) {
        (self.primary, self.failure, self.wants_copy) = (None, None, false);
        self.retry = Retry::default();
    }

    pub(super) fn needs_copy(&self, state: &State) -> bool {
        self.wants_copy || state.is_discarding || state.role == Role::Bootstrapping
    }

    pub(super) fn end_round(&mut self, contact: Contact, superseded: Option<String>) {
        (self.primary, self.retry) = (Some(contact), Retry::default());
        match superseded {
            Some(text) => self.fail(text, None),
            None if self.failure.take().is_some() => tracing::info!("DR replication resumed"),
            None => {}
        }
    }

    pub(super) fn end_attempt(&mut self, error: Option<VaultError>) {
        self.is_copying = false;
        let Some(error) = error else {
            self.reset_upstream();
            return;
        };
        let obstacle = Obstacle::of(&error).or(self.retry.obstacle);
        // The changes lead through a state that does not fit, but the latest one may.
        self.wants_copy |= obstacle == Some(Obstacle::Quota);
        self.retry.obstacle = obstacle;
        self.retry.back_off();
        let text = match obstacle {
            Some(obstacle) => format!("{}: {error}", obstacle.remedy()),
            None => error.to_string(),
        };
        self.fail(text, obstacle);
    }

    fn fail(&mut self, text: String, obstacle: Option<Obstacle>) {
        let last = self.failure.take();
        if last.as_ref().is_none_or(|last| last.obstacle != obstacle) {
            tracing::warn!(error = text, "DR replication was interrupted; will retry");
        }
        let since = last.map_or_else(Instant::now, |last| last.since);
        self.failure = Some(Failure {
            text,
            obstacle,
            since,
        });
    }

    pub(super) fn is_streaming(&self) -> bool {
        self.failure.is_none() && self.primary.as_ref().is_some_and(Contact::is_recent)
    }

    fn of_source(&self, source: &Source, index: u64) -> Value {
        let secondaries = source.secondaries.keys().map(|id| {
            let contact = self
                .secondaries
                .get(id)
                .map(|contact| contact.json(contact.is_recent()));
            let mut row = contact.unwrap_or_else(|| json!({"connection_status": "disconnected"}));
            row["node_id"] = json!(id);
            row
        });
        json!({
            "state": "running",
            "primary_cluster_addr": as_url(&source.address),
            "last_wal": index,
            "last_dr_wal": index,
            "known_secondaries": Vec::from_iter(source.secondaries.keys()),
            "secondaries": Vec::from_iter(secondaries),
        })
    }

    fn of_secondary(&self, state: &State, position: &Position) -> Value {
        let upstream = state.primary();
        let (stream, connection) = match upstream {
            _ if state.is_halted() => ("halted", "shutdown"),
            None => ("idle", "idle"),
            _ if self.is_copying => ("merkle-sync", "ready"),
            _ if self.is_streaming() => ("stream-wals", "ready"),
            _ if self.failure.is_some() => ("connecting", "transient_failure"),
            _ => ("connecting", "connecting"),
        };
        let addresses = upstream
            .iter()
            .flat_map(|known| known.seeds.iter().chain(&known.addresses));
        let failure = self.failure.as_ref().map(|failure| failure.text.as_str());
        let error = state.is_halted().then_some(HALTED).or(failure);
        let primary = self.primary.as_ref().filter(|_| upstream.is_some());
        json!({
            "state": stream,
            "connection_state": connection,
            "secondary_id": upstream.map_or("", |known| &known.secondary_id),
            "primary_cluster_addr": as_url(primary.map_or("", |it| &it.node.cluster_address)),
            "known_primary_cluster_addrs": Vec::from_iter(addresses.map(|it| as_url(it))),
            "primaries": Vec::from_iter(primary.map(|it| it.json(self.is_streaming()))),
            "last_remote_wal": position.point.index,
            "last_start": self.started.map(rfc3339).unwrap_or_default(),
            "last_error": error.unwrap_or_default(),
            "primary_demoted": position.is_final,
            "primary_has_snapshot_schedule": position.has_schedule,
            "full_copies": self.copies,
            "digest_mismatches": self.mismatches,
        })
    }
}

/// Needs no quorum: without an active node, a standby reports what it has stored.
pub(super) async fn status(call: &Call) -> Result<Map<String, Value>> {
    let (replication, mut confirmed) = (&call.owner, None);
    if replication.storage.log().is_ok()
        && replication.backend.leadership().borrow().leader.is_some()
    {
        replication.storage.refuse_on_standby(&call.request)?;
        // A new leader may not have applied an acknowledged change of role yet.
        confirmed = replication.storage.session().await.ok();
    }
    let session = confirmed.as_ref().unwrap_or(&call.session);
    if session.unsealed.dr_role == Role::Disabled {
        return Ok(object(json!({"mode": Role::Disabled.name()})));
    }
    let (state, position) = (State::read(session).await?, Position::read(session).await?);
    let point = point_of(session).await?;
    let mut status = object(json!({
        "mode": state.role.name(),
        "cluster_id": state.cluster_id,
        "epoch": state.epochs.len(),
        "merkle_root": format!("{:040x}", point.digest),
        "corrupted_merkle_tree": is_corrupt(&position, point.digest),
        "ssct_generation_counter": state.epochs.len().saturating_sub(1),
        "last_reindex_epoch": "0",
        "last_corruption_check_epoch": "0",
    }));
    let activity = lock(&replication.activity);
    if let Some(source) = &state.source {
        status.extend(object(activity.of_source(source, point.index)));
    }
    if let Some(successor) = state.source.as_ref().and_then(|it| it.successor.as_ref()) {
        status.insert("successor".to_owned(), json!(successor.secondary_id));
    }
    if state.role.is_secondary() {
        status.extend(object(activity.of_secondary(&state, &position)));
    }
    Ok(status)
}

fn is_corrupt(position: &Position, digest: u128) -> bool {
    position.point.index != 0 && position.point.digest != digest
}

/// Hashes every replicated entry again, and compares the result with the primary's digest.
pub(super) async fn merkle_check(call: Call) -> Result<Response> {
    let mut entries = replicated_entries(&call.session)?;
    let add_up = move || entries.try_fold(0_u128, |sum, pair| Ok(sum.wrapping_add(hash(&pair?))));
    let digest = blocking(add_up).await?;
    let position = Position::read(&call.session).await?;
    let is_corrupt =
        is_corrupt(&position, digest) || point_of(&call.session).await?.digest != digest;
    Ok(data(object(json!({"merkle_corruption_report": {
        "corrupted_root": is_corrupt,
        "merkle_root": format!("{digest:040x}"),
        "last_remote_wal": position.point.index,
    }}))))
}

impl Replication {
    /// Reported by the active node.
    pub(crate) async fn dr_metrics(&self, session: &Session) -> Vec<Metric> {
        let (Ok(state), Ok(position)) = (State::read(session).await, Position::read(session).await)
        else {
            return Vec::new();
        };
        let activity = lock(&self.activity);
        let gauge = |name, about, value: u64| Metric::gauge(name, about, value as f64);
        let mut metrics = Vec::new();
        if let Some(source) = &state.source {
            let index = session.reader.applied_index();
            metrics.push(gauge(
                "vault.wal.last_dr_wal",
                "Last log index applied on the DR primary.",
                index,
            ));
            for id in source.secondaries.keys() {
                let lag = index.saturating_sub(
                    activity
                        .secondaries
                        .get(id)
                        .map_or(0, |contact| contact.index),
                );
                metrics.push(
                    gauge(
                        "holdfast.dr.lag_entries",
                        "Log entries that a DR secondary has not acknowledged.",
                        lag,
                    )
                    .of("secondary", id),
                );
            }
        }
        if state.role.is_secondary() {
            metrics.extend([
                gauge(
                    "vault.fsm.last_remote_wal",
                    "Last log index of the DR primary applied here.",
                    position.point.index,
                ),
                gauge(
                    "holdfast.dr.streaming",
                    "1 if this DR secondary is streaming from its primary.",
                    activity.is_streaming().into(),
                ),
                gauge(
                    "holdfast.dr.full_copies",
                    "Full copies installed since the node started.",
                    activity.copies,
                ),
                gauge(
                    "holdfast.dr.digest_mismatches",
                    "Rounds rejected for their digest since the node started.",
                    activity.mismatches,
                ),
            ]);
            metrics.extend(activity.primary.as_ref().map(|contact| {
                Metric::gauge(
                    "holdfast.dr.lag_seconds",
                    "Time since the last applied round arrived from the DR primary.",
                    contact.begun.elapsed().as_secs_f64(),
                )
            }));
        }
        metrics
    }
}
