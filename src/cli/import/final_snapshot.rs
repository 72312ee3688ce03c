//! The snapshot that an import restores. It is replaced whenever the source's log has moved, so it
//! also holds what the source did by itself, such as a password that it set in a database.

use std::fs::File;
use std::io::Seek;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use holdfast_server::vault::{Survey, read_due_times};
use hyper::Method;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::changes::{Changes, Entry, Mount, Mounts, place_of};
use super::{Keys, get, mounts, source, survey};
use crate::cli::client::Client;
use crate::cli::snapshot::download;

/// Keeps a request for due times well below the default `max_request_size`.
const BATCH_BYTES_MAX: usize = 4 << 20;
const POLL: Duration = Duration::from_millis(2);

pub(super) struct FinalSnapshot<'a> {
    path: PathBuf,
    keys: &'a Keys,
    target: &'a Client,
    pub survey: Survey,
    /// The source changed by itself when this was last refreshed.
    pub is_source_busy: bool,
    facts: Facts,
}

/// What a comparison needs to know about the source, which may be sealed by then.
struct Facts {
    mounts: Mounts,
    /// Its clock in seconds since 1970, and a moment before it reported that.
    clock: (i64, Instant),
}

impl<'a> FinalSnapshot<'a> {
    pub async fn take(
        active: &Client,
        path: PathBuf,
        keys: &'a Keys,
        target: &'a Client,
    ) -> anyhow::Result<Self> {
        let facts = Facts::read(active).await?;
        download(active, "", &path).await?;
        Ok(Self {
            survey: survey(&path, keys).await?,
            path,
            keys,
            target,
            is_source_busy: false,
            facts,
        })
    }

    /// Whether the log of `active` ends where the snapshot does.
    pub async fn is_current(&self, active: &Client) -> anyhow::Result<bool> {
        Ok(source::index(active).await? == self.survey.archive.meta().index)
    }

    /// Takes another snapshot unless this one is current. Returns where a client wrote, if one did.
    pub async fn refresh(&mut self, active: &Client) -> anyhow::Result<Option<String>> {
        self.is_source_busy = !self.is_current(active).await?;
        if !self.is_source_busy {
            return Ok(None);
        }
        let earlier = self.open()?;
        self.facts = Facts::read(active).await?;
        download(active, "", &self.path).await?;
        self.compare(earlier).await
    }

    /// Takes another snapshot and seals `active` as soon as it has admitted the request. Vault and
    /// OpenBao then refuse new requests, but finish this one. Returns as [`Self::refresh`] does.
    pub async fn refresh_and_seal(&mut self, active: &Client) -> anyhow::Result<Option<String>> {
        let (earlier, ended) = (self.open()?, CancellationToken::new());
        let saving = async {
            let _guard = ended.drop_guard_ref();
            download(active, "", &self.path).await
        };
        let sealing = async {
            ended.run_until_cancelled(until_saving(active)).await;
            // The caller sees from the node's health whether this worked.
            let _ = source::seal_node(active).await;
        };
        let (saved, ()) = tokio::join!(saving, sealing);
        saved.context("the source changed after the final snapshot, and saving another failed")?;
        self.compare(earlier).await
    }

    fn open(&self) -> anyhow::Result<File> {
        File::open(&self.path).with_context(|| format!("read {}", self.path.display()))
    }

    /// Adopts the snapshot that has replaced the file `earlier`.
    async fn compare(&mut self, mut earlier: File) -> anyhow::Result<Option<String>> {
        // The source's clock reports whole seconds.
        let (reported, asked) = self.facts.clock;
        let now = reported + asked.elapsed().as_secs_f64().ceil() as i64;
        let later = survey(&self.path, self.keys).await?;
        let old = std::mem::replace(&mut self.survey, later).archive;
        let (new, mounts) = (&self.survey.archive, &self.facts.mounts);
        let entries = (old.entries(&earlier)?, new.entries(self.open()?)?);
        let changes = match Changes::between(entries.0, entries.1, mounts)? {
            Ok(changes) => changes,
            Err(path) => return Ok(Some(place_of(&path, mounts))),
        };
        let mut causes = Vec::new();
        if changes.has_causes() {
            earlier.rewind()?;
            for entry in old.entries(&earlier)? {
                causes.extend(Some(entry?).filter(|(path, _)| changes.is_cause(path)));
            }
        }
        let entries = [&changes.entries[..], &causes].concat();
        let due = self.due_times(&entries).await;
        let due = due.context("read when the source's changed entries were due")?;
        let path = changes.by_client(&causes, &due, now);
        Ok(path.map(|path| place_of(path, mounts)))
    }

    async fn due_times(&self, entries: &[Entry]) -> anyhow::Result<Vec<Value>> {
        let mut due = Vec::new();
        while due.len() < entries.len() {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for (path, value) in &entries[due.len()..] {
                batch.push(json!({"path": path, "value": BASE64.encode(value)}));
                bytes += path.len() + value.len();
                if BATCH_BYTES_MAX <= bytes {
                    break;
                }
            }
            let request = json!({"opening": self.survey.opening, "entries": batch});
            let times = match self.keys.is_empty() {
                true => {
                    let path = "sys/import/due-times";
                    self.target.call(Method::POST, path, &request).await?["data"]["due"].take()
                }
                false => read_due_times(&request, self.keys).await?,
            };
            let times: Vec<Value> = serde_json::from_value(times)?;
            ensure!(times.len() == batch.len(), "the response is incomplete");
            due.extend(times);
        }
        Ok(due)
    }
}

impl Facts {
    async fn read(active: &Client) -> anyhow::Result<Self> {
        let asked = Instant::now();
        let time = get(active, "sys/health").await?["server_time_utc"].as_i64();
        let mount = |(path, mount): (String, Value)| {
            let text = |name: &str| mount[name].as_str().unwrap_or_default();
            let table = if path.starts_with("auth/") {
                "auth"
            } else {
                "logical"
            };
            let (prefix, kind) = (format!("{table}/{}/", text("uuid")), text("type").into());
            (prefix, Mount { path, kind })
        };
        Ok(Self {
            clock: (time.context("the source did not report its time")?, asked),
            mounts: mounts(active).await?.into_iter().map(mount).collect(),
        })
    }
}

/// Returns once `active` has authenticated a request for a snapshot.
async fn until_saving(active: &Client) {
    let is_snapshot = |request: &Value| {
        request["request_path"] == "/v1/sys/storage/raft/snapshot" && request["client_id"] != ""
    };
    loop {
        match get(active, "sys/in-flight-req").await {
            Ok(Value::Object(requests)) if requests.values().any(is_snapshot) => return,
            Ok(_) => tokio::time::sleep(POLL).await,
            // The node is then sealed after the download.
            Err(_) => std::future::pending().await,
        }
    }
}
