//! `sys/storage/raft/snapshot-auto/…`: snapshots that the active node takes by
//! a schedule, with the API of Vault Enterprise.
//!
//! Configuration and record of each are entries of the barrier, so that the
//! schedule survives whoever led; its clock is the leader's. Credentials go in
//! and never come out. Only what the record names is ever removed: other files
//! in the same folder or bucket are somebody else's.

mod config;
mod load;
mod record;
mod take;

use serde_json::json;
use zeroize::Zeroizing;

use super::fields::Fields;
use super::router::data;
use super::storage::{Committed, Session, malformed};
use super::sys_paths::only;
use super::unseal::bad;
use super::{Method, Request, Response, Vault, VaultError, object};
use crate::physical::measure::Metric;
use config::Config;
use load::loads_by_itself;
use record::Record;
pub(super) use take::watch;

const CONFIGS: &str = "core/raft/snapshot-auto/config/";
const RECORDS: &str = "core/raft/snapshot-auto/record/";
/// Each is looked at every second.
const CONFIGS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 128;

impl Vault {
    /// `None` asks for another try.
    pub(super) async fn auto_snapshot_path(
        &self,
        session: &Session,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        self.needs_raft_storage()?;
        if matches!(path, "config" | "config/") {
            if request.method != Method::List {
                only(request, Method::Read)?;
            }
            let keys = session.reader.list(CONFIGS).await?;
            if keys.is_empty() {
                return Err(VaultError::NotFound);
            }
            return Ok(Some(data(object(json!({"keys": keys})))));
        }
        let (kind, name) = path.split_once('/').ok_or(VaultError::UnsupportedPath)?;
        if !is_name(name) {
            return Err(VaultError::UnsupportedPath);
        }
        match (kind, request.method) {
            ("config", Method::Read) => {
                let config = read_config(session, name).await?;
                let (config, _) = config.ok_or(VaultError::NotFound)?;
                Ok(Some(data(config.shown())))
            }
            ("config", Method::Update) => self.configure_schedule(session, name, request).await,
            ("config", Method::Delete) => {
                let mut batch = session.batch();
                batch.delete(&format!("{CONFIGS}{name}"));
                batch.delete(&format!("{RECORDS}{name}"));
                self.commit(batch).await?;
                Ok(Some(Response::default()))
            }
            ("status", _) => {
                only(request, Method::Read)?;
                let config = read_config(session, name).await?;
                let (config, _) = config.ok_or(VaultError::NotFound)?;
                let record = read_record(session, name).await?.0;
                let mut shown = record.shown(config.interval_seconds);
                shown.extend(self.loaded_snapshot.as_of(name, config.autoload_enabled));
                Ok(Some(data(shown)))
            }
            ("snapshot-load", _) => {
                only(request, Method::Update)?;
                self.load_scheduled(session, name, request).await.map(Some)
            }
            ("config", _) => Err(VaultError::UnsupportedOperation),
            _ => Err(VaultError::UnsupportedPath),
        }
    }

    /// Of each schedule, as far as it can be read.
    pub(super) async fn auto_snapshot_metrics(&self, session: &Session) -> Vec<Metric> {
        let mut metrics = Vec::new();
        for name in session.reader.list(CONFIGS).await.unwrap_or_default() {
            let Ok((record, _)) = read_record(session, &name).await else {
                continue;
            };
            let errors = Metric::gauge(
                "holdfast.autosnapshots.consecutive_errors",
                "Attempts of this schedule that have failed since the last good one.",
                f64::from(record.consecutive_errors()),
            );
            let success = record.last_success().map(|seconds| {
                Metric::gauge(
                    "vault.autosnapshots.last.success.time",
                    "When this schedule last stored a snapshot, in seconds since 1970.",
                    seconds as f64,
                )
            });
            let both = success.into_iter().chain([errors]);
            metrics.extend(both.map(|metric| metric.of("snapshot_config_name", &name)));
        }
        metrics
    }

    async fn configure_schedule(
        &self,
        session: &Session,
        name: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        let present = read_config(session, name).await?;
        let fields = Fields::of(request.body.as_ref());
        let config = Config::of(fields, present.as_ref().map(|(config, _)| config))?;
        let path = format!("{CONFIGS}{name}");
        if present.is_none() && CONFIGS_MAX <= session.reader.list(CONFIGS).await?.len() {
            return bad(format!(
                "there are {CONFIGS_MAX} configurations: no more are taken"
            ));
        }
        if config.autoload_enabled
            && let Some((other, _)) = loads_by_itself(session).await?
            && other != name
        {
            return bad(format!("autoload_enabled is set for {other} already"));
        }
        let mut batch = session.batch();
        batch.expect(&path, present.as_ref().map(|(_, stored)| &**stored));
        batch.put(&path, &config.encode());
        match self.commit(batch).await? {
            Committed::Conflict => Ok(None),
            Committed::Applied => {
                tracing::info!(name, "automated snapshots configured");
                Ok(Some(Response::default()))
            }
        }
    }
}

/// What a path may name, as in real servers.
fn is_name(name: &str) -> bool {
    let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let bytes = name.as_bytes();
    let ends = [bytes.first(), bytes.last()];
    ends.into_iter().all(|end| end.is_some_and(is_word))
        && bytes.len() <= NAME_BYTES_MAX
        && bytes
            .iter()
            .all(|byte| is_word(byte) || b".-".contains(byte))
}

type Stored = crate::types::StoredValue;

async fn read_config(
    session: &Session,
    name: &str,
) -> Result<Option<(Config, Stored)>, VaultError> {
    let path = format!("{CONFIGS}{name}");
    let Some(stored) = session.stored(&path).await? else {
        return Ok(None);
    };
    let json: Zeroizing<Vec<u8>> = session.decrypt(&path, &stored)?;
    let config = Config::decode(&json).ok_or_else(|| malformed(&path))?;
    Ok(Some((config, stored)))
}

async fn read_record(
    session: &Session,
    name: &str,
) -> Result<(Record, Option<Stored>), VaultError> {
    let path = format!("{RECORDS}{name}");
    let Some(stored) = session.stored(&path).await? else {
        return Ok((Record::default(), None));
    };
    let json = session.decrypt(&path, &stored)?;
    let record = serde_json::from_slice(&json).map_err(|_| malformed(&path))?;
    Ok((record, Some(stored)))
}
