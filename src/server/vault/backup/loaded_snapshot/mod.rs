//! `sys/storage/raft/snapshot-load`, with Vault Enterprise's API (D-045): loads a snapshot beside
//! the live state, so that clients can read and recover single secrets.
//!
//! The active node holds one for 72 hours, plus a replacement while a schedule loads it. Earlier
//! states from `snapshot-at` are held beside it, so that autoload does not block an undo. A
//! step-down, a seal or an exit drops them all. Their files are unlinked, and hold only ciphertext.

pub(super) mod entries;
mod load;
mod shares;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Map, Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::auto_snapshots::{NEEDS_CONTINUOUS, continuous_name};
use super::{Call, Point, Route};
use crate::logical::{Access, Fields, Schema, bad, data, keys};
use crate::vault::storage::Session;
use crate::vault::{
    Response, Result, Scratch, ScratchError, VaultError, lock, object, rfc3339, uuid,
};

/// As long as Vault Enterprise keeps it.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(72 * 3600);
/// Short, because a client that was killed cannot unload its state.
const EARLIER_KEPT_FOR: Duration = Duration::from_secs(3600);
const EARLIER_MAX: usize = 4;

/// Holds one loaded snapshot, its replacement while that is loading, and earlier states.
#[derive(Default)]
pub(crate) struct SnapshotSlot {
    held: Mutex<Held>,
    /// Earlier states load one at a time.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Held {
    /// The snapshot that requests read.
    present: Option<Arc<LoadedSnapshot>>,
    /// The same schedule's newest snapshot, until it is ready. It waits only beside `present`.
    next: Option<Arc<LoadedSnapshot>>,
    /// The states that `snapshot-at` rebuilt, oldest load first.
    earlier: Vec<Arc<LoadedSnapshot>>,
}

/// A loaded or loading snapshot. The loader holds it weakly, so dropping it cancels the load.
pub(crate) struct LoadedSnapshot {
    id: String,
    cluster_id: String,
    /// `None` for an uploaded snapshot.
    origin: Option<Origin>,
    /// Set for an earlier state.
    point: Option<Point>,
    created: SystemTime,
    deadline: Instant,
    phase: Mutex<Phase>,
    stop: CancellationToken,
    _stops: DropGuard,
}

/// The schedule that stored a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) config_name: String,
    pub(crate) url: String,
    /// Loaded by `autoload_enabled` rather than on request.
    pub(crate) by_itself: bool,
}

enum Phase {
    Loading,
    /// Its entries, and the keys that fit them.
    Ready(Arc<Session>),
    Failed(String),
}

impl SnapshotSlot {
    /// The current snapshot, unless it has expired.
    pub(crate) fn present(&self) -> Option<Arc<LoadedSnapshot>> {
        self.up_to_date().present.clone()
    }

    /// The snapshots that a client can name.
    fn listed(&self) -> Vec<Arc<LoadedSnapshot>> {
        let held = self.up_to_date();
        held.present.iter().chain(&held.earlier).cloned().collect()
    }

    fn find(&self, id: &str) -> Option<Arc<LoadedSnapshot>> {
        self.listed().into_iter().find(|loaded| loaded.id == id)
    }

    /// Drops an expired snapshot, and releases one if the disk is short of space, so that it cannot
    /// block the cluster's writes. The replacement is released first.
    pub(crate) fn tend(&self, scratch: &Scratch) {
        let last = {
            let held = self.up_to_date();
            let mut all = held.next.iter().chain(&held.earlier).chain(&held.present);
            all.find(|loaded| !loaded.has_failed()).cloned()
        };
        if let Some(last) = last
            && let Err(error @ ScratchError::NoRoom { .. }) = scratch.check_room(0)
        {
            last.stop.cancel();
            last.end(Err(VaultError::Internal(error.to_string())));
        }
    }

    /// Locks the slot, drops an expired snapshot, and promotes a replacement that is ready.
    fn up_to_date(&self) -> MutexGuard<'_, Held> {
        let mut held = lock(&self.held);
        let is_over = |present: &mut Arc<LoadedSnapshot>| present.deadline <= Instant::now();
        if held.present.take_if(is_over).is_some() {
            tracing::info!("loaded snapshot expired");
        }
        held.earlier.retain_mut(|loaded| !is_over(loaded));
        let is_alone = held.present.is_none();
        if let Some(next) = held.next.take_if(|next| is_alone || next.is_ready()) {
            held.present = Some(next);
        }
        held
    }

    /// Claims the slot for a new load, or fails if it is taken. An automatic load leaves its
    /// predecessor in place until it is ready.
    fn begin(&self, cluster_id: String, origin: Option<Origin>) -> Result<Arc<LoadedSnapshot>> {
        let loaded = LoadedSnapshot::new(cluster_id, origin, None);
        let mut held = self.up_to_date();
        if loaded.is_by_itself() && held.has_room_for_next() {
            held.next = Some(Arc::clone(&loaded));
            return Ok(loaded);
        }
        refuse_second(held.present.as_deref())?;
        (held.present, held.next) = (Some(Arc::clone(&loaded)), None);
        Ok(loaded)
    }

    /// Claims a place for an earlier state. A failed one stays until its place is needed.
    fn begin_earlier(&self, cluster_id: String, point: Point) -> Result<Arc<LoadedSnapshot>> {
        let earlier = &mut self.up_to_date().earlier;
        if EARLIER_MAX <= earlier.len() {
            let Some(failed) = earlier.iter().position(|loaded| loaded.has_failed()) else {
                return bad(format!(
                    "{EARLIER_MAX} earlier states are already loaded: list \
                     sys/storage/raft/snapshot-at, and unload one"
                ));
            };
            earlier.remove(failed);
        }
        let loaded = LoadedSnapshot::new(cluster_id, None, Some(point));
        earlier.push(Arc::clone(&loaded));
        Ok(loaded)
    }

    /// Whether `loaded` is still the current snapshot.
    fn holds(&self, loaded: &LoadedSnapshot) -> bool {
        let present = self.present();
        present.is_some_and(|present| present.id == loaded.id)
    }

    /// Whether to load a schedule's newest snapshot: into an empty slot, or over a failed or older
    /// automatic one. If it `was_loaded` and is gone, an operator unloaded it, and it stays so.
    pub(crate) fn gives_way_to(&self, url: &str, was_loaded: bool) -> bool {
        let held = self.up_to_date();
        let Some(present) = &held.present else {
            return !was_loaded;
        };
        let is_another = |origin: &Origin| origin.url != url;
        present.has_failed()
            || held.has_room_for_next() && present.origin.as_ref().is_some_and(is_another)
    }

    /// The fields about the loaded snapshot in a schedule's status.
    pub(crate) fn as_of(&self, config_name: &str, loads_by_itself: bool) -> Map<String, Value> {
        let held = self.up_to_date();
        let (Some(present), next) = (&held.present, &held.next) else {
            return Map::new();
        };
        let origin = present.origin.as_ref();
        let is_its_own = origin.is_some_and(|origin| origin.config_name == config_name);
        let told = present.json();
        let mut shown = object(match told.get("error") {
            Some(error) if is_its_own => json!({"loading_error": error}),
            None if is_its_own => json!({
                "loaded_snapshot_id": told["snapshot_id"],
                "loaded_snapshot_status": told["status"],
                "loaded_snapshot_expires_at": told["expires_at"],
            }),
            None if loads_by_itself => json!({"loading_error": SECOND}),
            _ => json!({}),
        });
        let next = next.as_ref().filter(|_| is_its_own);
        if let Some(error) = next.and_then(|next| next.json().remove("error")) {
            shown.insert("loading_error".to_owned(), error);
        }
        shown
    }

    pub(crate) fn remove(&self, id: &str) {
        let is_named = |loaded: &mut Arc<LoadedSnapshot>| loaded.id == id;
        let present = lock(&self.held).present.take_if(is_named);
        let earlier = lock(&self.held).earlier.extract_if(.., is_named).next();
        if present.or(earlier).is_some() {
            tracing::info!(id, "snapshot unloaded");
        }
    }

    pub(crate) fn clear(&self) {
        if std::mem::take(&mut *lock(&self.held)).present.is_some() {
            tracing::info!(
                "loaded snapshot dropped: this node is no longer active, or its state was replaced"
            );
        }
    }

    /// Unloads everything, and returns the ids that clients knew.
    pub(super) fn remove_all(&self) -> Vec<String> {
        let held = std::mem::take(&mut *lock(&self.held));
        let listed = held.present.iter().chain(&held.earlier);
        listed.map(|it| it.id.clone()).collect()
    }

    pub(super) fn ready(&self, id: &str) -> Result<Arc<Session>> {
        let Some(present) = self.find(id) else {
            return bad(
                "no snapshot with this id is loaded: it is dropped when it expires, and when another \
                 node becomes active; load it again",
            );
        };
        match &*lock(&present.phase) {
            Phase::Ready(session) => Ok(Arc::clone(session)),
            Phase::Loading => bad("the snapshot is still being loaded"),
            Phase::Failed(reason) => bad(format!("the snapshot could not be loaded: {reason}")),
        }
    }
}

impl Held {
    /// Whether the current snapshot is automatic and ready, and any replacement has failed.
    fn has_room_for_next(&self) -> bool {
        let present = self.present.as_ref();
        present.is_some_and(|present| present.is_by_itself() && present.is_ready())
            && self.next.as_ref().is_none_or(|next| next.has_failed())
    }
}

const SECOND: &str = "a snapshot is already loaded: unload it first";

/// A failed load does not occupy the slot.
fn refuse_second(present: Option<&LoadedSnapshot>) -> Result<()> {
    match present {
        Some(present) if !present.has_failed() => bad(SECOND),
        _ => Ok(()),
    }
}

fn kept_for(point: Option<Point>) -> Duration {
    point.map_or(KEPT_FOR, |_| EARLIER_KEPT_FOR)
}

impl LoadedSnapshot {
    fn new(cluster_id: String, origin: Option<Origin>, point: Option<Point>) -> Arc<Self> {
        let stop = CancellationToken::new();
        Arc::new(Self {
            id: uuid(),
            cluster_id,
            origin,
            point,
            created: SystemTime::now(),
            deadline: Instant::now() + kept_for(point),
            phase: Mutex::new(Phase::Loading),
            stop: stop.clone(),
            _stops: stop.drop_guard(),
        })
    }

    /// Records the outcome of the load. A failure is final.
    fn end(&self, outcome: Result<Session>) {
        if self.has_failed() {
            return;
        }
        let phase = match outcome {
            Ok(session) => {
                tracing::info!(id = self.id, "snapshot loaded");
                Phase::Ready(Arc::new(session))
            }
            Err(error) => {
                tracing::warn!(id = self.id, %error, "failed to load snapshot");
                Phase::Failed(error.to_string())
            }
        };
        *lock(&self.phase) = phase;
    }

    fn is_loading(&self) -> bool {
        matches!(&*lock(&self.phase), Phase::Loading)
    }

    fn is_ready(&self) -> bool {
        matches!(&*lock(&self.phase), Phase::Ready(_))
    }

    fn is_by_itself(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.by_itself)
    }

    fn has_failed(&self) -> bool {
        matches!(&*lock(&self.phase), Phase::Failed(_))
    }

    fn json(&self) -> Map<String, Value> {
        let (status, error) = match &*lock(&self.phase) {
            Phase::Loading => ("loading", None),
            Phase::Ready(_) => ("ready", None),
            Phase::Failed(reason) => ("error", Some(reason.clone())),
        };
        let mut told = object(json!({
            "cluster_id": self.cluster_id,
            "created_at": rfc3339(self.created),
            "expires_at": rfc3339(self.created + kept_for(self.point)),
            "snapshot_id": self.id,
            "status": status,
        }));
        if let Some(error) = error {
            told.insert("error".to_owned(), error.into());
        }
        if let Some(origin) = &self.origin {
            told.insert("auto_config_name".to_owned(), json!(origin.config_name));
            told.insert("url".to_owned(), json!(origin.url));
        }
        told.extend(self.point.map(|point| match point {
            Point::Time(_) => ("at".to_owned(), point.to_string().into()),
            Point::Index(index) => ("index".to_owned(), index.into()),
        }));
        told
    }
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/snapshot-load/{*snapshot_id}")
            .on_active()
            .read(
                "raft-read-loaded-snapshot",
                "Read the loaded snapshot's status.",
            )
            .returns(LOADED_SNAPSHOT)
            .run(async |call| Ok(data(named(&call)?.ok_or(VaultError::NotFound)?.json())))
            .delete("raft-unload-snapshot", "Unload the snapshot.")
            .query("force  boolean  Also cancel a load in progress.")
            .run(unload),
        Route::new("storage/raft/snapshot-at")
            .access(Access::Sudo)
            .on_active()
            .write(
                "raft-load-earlier-state",
                "Start loading an earlier state from the archived changes.",
            )
            .takes(EARLIER_STATE)
            .returns(LOADED_SNAPSHOT)
            .run(load_earlier)
            .list(
                "raft-list-earlier-states",
                "List the loaded earlier states.",
            )
            .returns(EARLIER_IDS)
            .run(async |call| list(&call, true)),
    ]
}

async fn load_earlier(call: Call) -> Result<Response> {
    call.storage.log()?;
    let fields = Fields::of(call.request.body.as_ref());
    let text = |name| fields.has(name).then(|| fields.text(name)).transpose();
    let Some(point) = Point::parse(text("at")?.as_deref(), text("index")?.as_deref())? else {
        return bad("give either at or index");
    };
    if continuous_name(&call.session).await?.is_none() {
        return bad(NEEDS_CONTINUOUS);
    }
    call.owner.load_earlier(point)
}

pub(crate) async fn list_loaded(call: Call) -> Result<Response> {
    list(&call, false)
}

fn list(call: &Call, is_earlier: bool) -> Result<Response> {
    call.storage.log()?;
    let mut listed = call.owner.loaded_snapshot.listed();
    listed.retain(|loaded| loaded.point.is_some() == is_earlier);
    keys(listed.iter().map(|loaded| loaded.id.clone()).collect())
}

fn named(call: &Call) -> Result<Option<Arc<LoadedSnapshot>>> {
    call.storage.log()?;
    Ok(call.owner.loaded_snapshot.find(call.param("snapshot_id")))
}

async fn unload(call: Call) -> Result<()> {
    let query = call
        .request
        .query
        .iter()
        .map(|(name, text)| (name.clone(), json!(text)));
    let force = Fields::of(Some(&query.collect())).boolean("force")?;
    if named(&call)?.is_some_and(|present| present.is_loading()) && force != Some(true) {
        return bad("the snapshot is still being loaded: use force=true to cancel");
    }
    call.owner.loaded_snapshot.remove(call.param("snapshot_id"));
    Ok(())
}

const EARLIER_IDS: Schema = Schema::new("EarlierStateIds", "keys  [string]!  Their ids.");
const EARLIER_STATE: Schema = Schema::new(
    "EarlierState",
    "at     string   A time with its zone, or an age such as 10m.
     index  integer  A Raft log index, instead of at.",
);
pub(crate) const LOADED_SNAPSHOT: Schema = Schema::new(
    "LoadedSnapshot",
    "snapshot_id       string!  Identifies it in reads and recoveries.
     status            string!  loading, ready or error.
     error             string   Why it could not be loaded.
     cluster_id        string!  This cluster's id.
     created_at        time!    When it was loaded.
     expires_at        time!    When it will be dropped.
     at                time     The time that snapshot-at was asked for.
     index             integer  The log index that snapshot-at was asked for.
     auto_config_name  string   The schedule that stored it.
     url               string   Where it is stored.",
);

#[cfg(test)]
mod tests {
    use super::*;

    fn by_itself(url: &str) -> Option<Origin> {
        Some(Origin {
            config_name: "nightly".to_owned(),
            url: url.to_owned(),
            by_itself: true,
        })
    }

    #[test]
    fn snapshot_whose_time_is_over_is_dropped_and_makes_room() {
        let slot = SnapshotSlot::default();
        drop(slot.begin("c".to_owned(), None).unwrap());
        let stop = slot.present().unwrap().stop.clone();
        assert!(slot.begin("c".to_owned(), None).is_err());
        let mut held = lock(&slot.held);
        let present = Arc::get_mut(held.present.as_mut().unwrap()).unwrap();
        present.deadline = Instant::now();
        drop(held);
        assert!(slot.present().is_none());
        assert!(stop.is_cancelled(), "nobody goes on loading it");
        slot.begin("c".to_owned(), None).unwrap();
    }

    #[test]
    fn snapshot_gives_way_to_what_the_cluster_writes() {
        let slot = SnapshotSlot::default();
        let loaded = slot.begin("c".to_owned(), None).unwrap();
        let data = tempfile::tempdir().unwrap();
        let roomy = Scratch::within(data.path(), || 0);
        roomy.file(0).unwrap();
        slot.tend(&roomy);
        assert!(loaded.is_loading());
        let full = Scratch::within(data.path(), || u64::MAX);
        assert!(full.file(0).is_err());
        slot.tend(&full);
        assert!(loaded.stop.is_cancelled());
        let reason = loaded.json()["error"].to_string();
        assert!(reason.contains("not enough space"), "{reason}");
    }

    /// Its entries are nobody's business here.
    async fn ready(loaded: &LoadedSnapshot) {
        let node = crate::vault::tests::unsealed().await;
        loaded.end(node.vault.storage.session().await);
    }

    #[tokio::test]
    async fn newest_of_a_schedule_takes_the_place_of_its_own_only() {
        let slot = SnapshotSlot::default();
        assert!(slot.gives_way_to("1", false));
        let first = slot.begin("c".to_owned(), by_itself("1")).unwrap();
        assert!(!slot.gives_way_to("1", true));
        assert!(!slot.gives_way_to("2", false), "it is still being loaded");
        assert!(slot.holds(&first));
        slot.remove(&first.id);

        let second = slot.begin("c".to_owned(), by_itself("2")).unwrap();
        second.end(bad("the cloud is down"));
        assert!(slot.gives_way_to("2", true), "it is tried again");
        let third = slot.begin("c".to_owned(), by_itself("2")).unwrap();
        slot.remove(&third.id);
        assert!(!slot.gives_way_to("2", true), "somebody has unloaded it");

        let loaded = slot.begin("c".to_owned(), None).unwrap();
        ready(&loaded).await;
        assert!(!slot.gives_way_to("3", false), "somebody has loaded it");
        assert!(slot.begin("c".to_owned(), by_itself("3")).is_err());
        let told = |by_itself| Value::Object(slot.as_of("nightly", by_itself));
        assert_eq!(told(true), json!({"loading_error": SECOND}));
        assert_eq!(told(false), json!({}));
    }

    #[tokio::test]
    async fn snapshot_can_be_read_until_its_successor_is_ready() {
        let slot = SnapshotSlot::default();
        let first = slot.begin("c".to_owned(), by_itself("1")).unwrap();
        ready(&first).await;
        assert!(!slot.gives_way_to("1", true));
        assert!(slot.gives_way_to("2", false));

        let lost = slot.begin("c".to_owned(), by_itself("2")).unwrap();
        assert!(!slot.gives_way_to("3", false), "one after the other");
        assert!(slot.ready(&first.id).is_ok());
        lost.end(bad("the cloud is down"));
        assert!(slot.ready(&first.id).is_ok());
        let told = slot.as_of("nightly", true);
        assert_eq!(told["loaded_snapshot_id"], json!(first.id));
        assert_eq!(told["loading_error"], json!("the cloud is down"));

        assert!(slot.gives_way_to("2", true), "it is tried again");
        let second = slot.begin("c".to_owned(), by_itself("2")).unwrap();
        assert!(!slot.as_of("nightly", true).contains_key("loading_error"));
        ready(&second).await;
        assert!(slot.ready(&second.id).is_ok());
        assert!(slot.ready(&first.id).is_err());

        // What was being loaded is all that there is, if the other is unloaded.
        let third = slot.begin("c".to_owned(), by_itself("3")).unwrap();
        slot.remove(&second.id);
        assert!(slot.holds(&third));
        slot.clear();
        assert!(slot.present().is_none());
    }

    #[tokio::test]
    async fn successor_is_given_up_first_when_the_disk_is_full() {
        let slot = SnapshotSlot::default();
        let first = slot.begin("c".to_owned(), by_itself("1")).unwrap();
        ready(&first).await;
        let second = slot.begin("c".to_owned(), by_itself("2")).unwrap();
        let data = tempfile::tempdir().unwrap();
        let full = Scratch::within(data.path(), || u64::MAX);
        assert!(full.file(0).is_err());
        slot.tend(&full);
        assert!(second.has_failed() && slot.ready(&first.id).is_ok());
        slot.tend(&full);
        assert!(slot.ready(&first.id).is_err());
    }
}
