//! The members tell each other which database they reach, so that one misconfigured node cannot
//! move the cluster to a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use holdfast_node::lock::Lock;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::database::Identity;
use super::record::Position;
use crate::physical::ServerInfo;
use crate::physical::gossip::Gossip;

/// A peer responds to a ping every second.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// The field that this layer adds to the JSON of the layer above.
const FIELD: &str = "database";

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Report {
    /// `None` while the node cannot read its database.
    reached: Option<(Identity, Position)>,
    /// The node has `on_rollback = "stop"`.
    stops: bool,
}

#[derive(Default)]
pub(super) struct Reports {
    own: Mutex<Report>,
    /// An older version sends no report.
    peers: Mutex<BTreeMap<String, (Instant, Option<Report>)>>,
}

impl Reports {
    pub(super) fn note_reached(&self, reached: Option<(Identity, Position)>) {
        self.own.locked().reached = reached;
    }

    pub(super) fn stop_on_rollback(&self) {
        self.own.locked().stops = true;
    }

    /// Brings the members that have `on_rollback = "stop"` up to date with what they last said.
    pub(super) fn update_stoppers(
        &self,
        stoppers: &mut BTreeSet<String>,
        own: String,
        servers: &[ServerInfo],
    ) {
        let peers = self
            .fresh()
            .into_iter()
            .filter_map(|(id, it)| Some((id, it?.stops)));
        for (id, stops) in peers.chain([(own, self.own.locked().stops)]) {
            match stops {
                true => stoppers.insert(id),
                false => stoppers.remove(&id),
            };
        }
        stoppers.retain(|id| servers.iter().any(|it| it.node_id == *id));
    }

    /// Whether a member runs a version that keeps no record of the database.
    pub(super) fn is_old(&self, node_id: &str) -> bool {
        matches!(self.peers.locked().get(node_id), Some((_, None)))
    }

    /// Whether a majority of the voters, counting `own`, reach this state of this database.
    /// A voter that is too old to report counts as reaching it.
    pub(super) fn is_majority_at(
        &self,
        (identity, position): (&Identity, Position),
        own: &str,
        servers: &[ServerInfo],
    ) -> bool {
        let is_same =
            |(other, at): &(Identity, Position)| other.matches(identity) && *at == position;
        let (heard, voters) = (self.fresh(), servers.iter().filter(|it| it.voter));
        let agrees = |voter: &&ServerInfo| match heard.get(&voter.node_id) {
            Some(Some(report)) => report.reached.as_ref().is_some_and(is_same),
            Some(None) => true,
            None => voter.node_id == own,
        };
        voters.clone().count() < 2 * voters.filter(agrees).count()
    }

    fn fresh(&self) -> BTreeMap<String, Option<Report>> {
        let mut peers = self.peers.locked();
        peers.retain(|_, (at, _)| at.elapsed() < FRESH_FOR);
        let reports = peers.iter().map(|(id, (_, it))| (id.clone(), it.clone()));
        reports.collect()
    }
}

/// The gossip of the layer above, with the reports.
pub(super) struct WithReports(pub(super) Arc<dyn Gossip>, pub(super) Arc<Reports>);

impl Gossip for WithReports {
    fn own(&self) -> Vec<u8> {
        let above = self.0.own();
        let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(&above) else {
            return above;
        };
        fields.insert(FIELD.to_owned(), serde_json::json!(*self.1.own.locked()));
        Value::Object(fields).to_string().into_bytes()
    }

    fn hear(&self, node_id: &str, gossip: &[u8], round_trip: Duration) {
        let fields = serde_json::from_slice::<Map<String, Value>>(gossip).ok();
        let report = fields.and_then(|mut it| serde_json::from_value(it.remove(FIELD)?).ok());
        (self.1.peers.locked()).insert(node_id.to_owned(), (Instant::now(), report));
        self.0.hear(node_id, gossip, round_trip);
    }
}
