//! Reads which database a connection leads to, with the functions that the role may call.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use holdfast_node::lock::Lock;
use holdfast_postgresql::{Ranking, literal};
use tokio_postgres::{Client, Row};

use super::super::database::Identity;
use super::{Trouble, timed};

/// Connections are closed at most this often, so that failing requests cause no storm of new ones.
const RECONNECTS_APART: Duration = Duration::from_millis(500);

/// For each column, the expressions to try in turn. The last one cannot fail. A hardened or
/// managed server may refuse any other, and version 9.6 has other names.
const COLUMNS: [&[&str]; 4] = [
    &[
        "(SELECT system_identifier::text FROM pg_control_system())",
        "''::text",
    ],
    &[
        "CASE WHEN pg_is_in_recovery() THEN '' \
         ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END",
        "CASE WHEN pg_is_in_recovery() THEN '' \
         ELSE left(pg_xlogfile_name(pg_current_xlog_location()), 8) END",
        "''::text",
    ],
    &["current_database()::text"],
    &["EXISTS (SELECT FROM pg_stat_replication)", "false"],
];

/// What this node has learned about its database's hosts.
pub(super) struct Identities {
    columns: Mutex<[&'static str; 4]>,
    /// `None` until the cluster chooses; the first host that accepts writes then serves.
    preferred: Mutex<Option<Identity>>,
    /// The database outside which no view opens.
    pub(super) of_views: Mutex<Option<Identity>>,
    /// Connections from before this moment are closed instead of reused.
    outdated: Mutex<Option<Instant>>,
}

impl Identities {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            columns: Mutex::new(COLUMNS.map(|it| it[0])),
            preferred: Mutex::default(),
            of_views: Mutex::default(),
            outdated: Mutex::default(),
        })
    }

    /// The first columns of a row for [`identity_in`], and then whether there is a replica.
    pub(super) fn columns(&self) -> String {
        self.columns.locked().join(", ")
    }

    /// The columns for [`identity_of`].
    pub(super) fn identity_columns(&self) -> String {
        self.columns.locked()[..3].join(", ")
    }

    /// Finds the expressions that work. Returns whether they have changed.
    pub(super) async fn probe(&self, session: &Client) -> Result<bool, Trouble> {
        let mut columns = [""; 4];
        for (column, candidates) in columns.iter_mut().zip(COLUMNS) {
            for candidate in candidates {
                *column = candidate;
                match timed(session.query_typed(&format!("SELECT {candidate}"), &[])).await {
                    Ok(_) => break,
                    Err(trouble) if trouble.is_refusal() => {}
                    Err(trouble) => return Err(trouble),
                }
            }
        }
        let has_changed = std::mem::replace(&mut *self.columns.locked(), columns) != columns;
        if has_changed && columns[1] == "''::text" {
            tracing::warn!(
                "the database does not reveal its timeline, so an old primary looks like a \
                 restored backup: allow pg_current_wal_lsn and pg_walfile_name, or set \
                 on_rollback = \"stop\""
            );
        }
        Ok(has_changed)
    }

    /// A condition that holds only in the database that a survey named `identity`.
    pub(super) fn condition(&self, identity: &Identity) -> String {
        let timeline = match identity.timeline {
            0 => String::new(),
            timeline => format!("{timeline:08X}"),
        };
        let parts = [&identity.system, &timeline, &identity.name].into_iter();
        let parts = parts.zip(*self.columns.locked());
        let parts = parts.map(|(value, column)| format!("({column}) = {}", literal(value)));
        Vec::from_iter(parts).join(" AND ")
    }

    /// Returns whether the preference has changed.
    pub(super) fn prefer(&self, identity: &Identity) -> bool {
        self.preferred.locked().replace(identity.clone()).as_ref() != Some(identity)
    }

    pub(super) fn reconnect(&self, is_urgent: bool) {
        let mut outdated = self.outdated.locked();
        if is_urgent || outdated.is_none_or(|at| RECONNECTS_APART <= at.elapsed()) {
            *outdated = Some(Instant::now());
        }
    }

    pub(super) fn is_outdated(&self, created: Instant) -> bool {
        self.outdated.locked().is_some_and(|at| created <= at)
    }
}

impl Ranking for Identities {
    fn rank<'a>(&'a self, session: &'a Client) -> BoxFuture<'a, u32> {
        Box::pin(async {
            let Some(preferred) = self.preferred.locked().clone() else {
                return u32::MAX;
            };
            let statement = format!("SELECT {}", self.columns());
            let rows = timed(session.query_typed(&statement, &[])).await;
            match rows.ok().and_then(|rows| rows.first().map(identity_in)) {
                Some(found) if preferred != Identity::default() && found.matches(&preferred) => {
                    u32::MAX
                }
                found => found.map_or(0, |it| it.timeline.min(u32::MAX - 1)),
            }
        })
    }
}

pub(super) fn identity_in(row: &Row) -> Identity {
    identity_of(|column| row.try_get(column).unwrap_or_default())
}

pub(super) fn identity_of(text: impl Fn(usize) -> String) -> Identity {
    Identity {
        system: text(0),
        timeline: u32::from_str_radix(&text(1), 16).unwrap_or(0),
        name: text(2),
    }
}
