//! Routes whose handlers are in `http`, because they work while the node is sealed or
//! stream their body. Access, help and OpenAPI derive from them as from any other route.

use std::sync::{Arc, LazyLock};

use super::{Call, Route};
use crate::logical::Access::{Sudo, Unauthenticated};
use crate::logical::Body::Json;
use crate::logical::{Body, Method, Params, Schema, Secondary};
use crate::vault::backup::loaded_snapshot::{LOADED_SNAPSHOT, list_loaded};

/// Selects the handler in `http`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Health,
    SealStatus,
    Leader,
    Metrics,
    Init,
    Unseal,
    Seal,
    StepDown,
    Join,
    JoinStatus,
    Bootstrap,
    Snapshot,
    SnapshotForce,
    SnapshotUpload,
    SnapshotLoad,
}

static ENDPOINTS: LazyLock<Vec<(Endpoint, Route)>> = LazyLock::new(|| all().collect());

pub(super) fn find_in<T: Copy>(routes: &[(T, Route)], path: &str) -> Option<(T, Params)> {
    let path = path
        .strip_prefix("sys/")
        .filter(|path| !path.ends_with('/'))?;
    (routes.iter()).find_map(|(handler, route)| Some((*handler, route.matched(path)?.params?)))
}

impl Endpoint {
    /// The endpoint at exactly `path`, with the parameters of its pattern.
    pub fn find(path: &str) -> Option<(Self, Params)> {
        find_in(&ENDPOINTS, path)
    }

    /// Whether `path` is an endpoint that has `property`.
    pub fn is_at(path: &str, property: fn(Self) -> bool) -> bool {
        Self::find(path).is_some_and(|(endpoint, _)| property(endpoint))
    }

    /// It reports the node's state without a token, even before storage is open.
    pub fn is_status(self) -> bool {
        matches!(
            self,
            Self::Health | Self::SealStatus | Self::Leader | Self::JoinStatus
        )
    }

    /// A listener's `redact_*` options apply to its response.
    pub fn is_redacted(self) -> bool {
        self.is_status() || self == Self::Unseal
    }

    /// It runs before any token can be checked, so a token never earns it a larger body.
    pub fn precedes_tokens(self) -> bool {
        matches!(self, Self::Init | Self::Unseal | Self::Join)
    }

    /// It acts on the node that receives it, so its token cannot be counted elsewhere.
    pub(crate) fn is_node_local(self) -> bool {
        matches!(self, Self::Seal | Self::Metrics | Self::Bootstrap)
    }

    /// It streams snapshots instead of buffering its bodies.
    pub fn is_streamed(self) -> bool {
        matches!(
            self,
            Self::Snapshot | Self::SnapshotForce | Self::SnapshotLoad | Self::SnapshotUpload
        )
    }
}

pub(super) fn routes() -> Vec<Route> {
    all().map(|(_, route)| route).collect()
}

fn all() -> impl Iterator<Item = (Endpoint, Route)> {
    [status(), lifecycle(), snapshots()].into_iter().flatten()
}

fn status() -> Vec<(Endpoint, Route)> {
    vec![
        (
            Endpoint::Health,
            Route::new("health")
                .access(Unauthenticated)
                .read(
                    "read-health-status",
                    "Report the node's health as a status code.",
                )
                .also_head("check-health-status")
                .query(HEALTH_QUERY)
                .responds(200, Json(HEALTH))
                .responds(429, Json(HEALTH))
                .responds(472, Json(HEALTH))
                .responds(474, Json(HEALTH))
                .responds(501, Json(HEALTH))
                .responds(503, Json(HEALTH))
                .responds(530, Json(HEALTH)),
        ),
        (
            Endpoint::SealStatus,
            Route::new("seal-status")
                .access(Unauthenticated)
                .read(
                    "seal-status",
                    "Read the seal state and the unseal progress.",
                )
                .responds(200, Json(SEAL_STATUS)),
        ),
        (
            Endpoint::Leader,
            Route::new("leader")
                .access(Unauthenticated)
                .read("leader-status", "Read which node is active.")
                .responds(200, Json(LEADER)),
        ),
        (
            Endpoint::Metrics,
            Route::new("metrics")
                .on_secondary(Secondary::Served)
                .read("metrics", "Read the node's metrics.")
                .query("format  string  prometheus, or JSON by default.")
                .responds(200, Json(METRICS))
                .responds(200, Body::Text)
                .responds(400, Body::Text),
        ),
        (
            Endpoint::JoinStatus,
            Route::new("storage/raft/join/status")
                .access(Unauthenticated)
                .read("raft-read-join-status", "Read the progress of the join.")
                .responds(200, Json(JOIN_STATUS)),
        ),
    ]
}

fn lifecycle() -> Vec<(Endpoint, Route)> {
    vec![
        (
            Endpoint::Init,
            Route::new("init")
                .access(Unauthenticated)
                .read(
                    "read-initialization-status",
                    "Read the initialization state.",
                )
                .responds(200, Json(INITIALIZED))
                .write(
                    "initialize-system",
                    "Bootstrap a cluster and return its keys.",
                )
                .takes(INIT_REQUEST)
                .responds(200, Json(INIT_RESPONSE))
                .responds(429, Body::ERRORS),
        ),
        (
            Endpoint::Unseal,
            Route::new("unseal")
                .access(Unauthenticated)
                .write("unseal", "Submit one key share.")
                .takes(UNSEAL_REQUEST)
                .responds(200, Json(SEAL_STATUS)),
        ),
        (
            Endpoint::Seal,
            Route::new("seal")
                .on_secondary(Secondary::Served)
                .access(Sudo)
                .write("seal", "Seal this node."),
        ),
        (
            Endpoint::StepDown,
            Route::new("step-down")
                .on_secondary(Secondary::Served)
                .access(Sudo)
                .write("step-down-leader", "Transfer leadership to another voter."),
        ),
        (
            Endpoint::Join,
            Route::new("storage/raft/join")
                .access(Unauthenticated)
                .write("raft-join", "Join this node to a cluster.")
                .takes(JOIN_REQUEST)
                .responds(200, Json(JOINED))
                .responds(429, Body::ERRORS),
        ),
        (
            Endpoint::Bootstrap,
            Route::new("storage/raft/bootstrap")
                .access(Unauthenticated)
                .write("raft-bootstrap", "Bootstrap Raft in HA-only mode.")
                .query("force  boolean  Replace an existing Raft cluster; needs a token or key shares.")
                .takes(BOOTSTRAP_REQUEST)
                .responds(200, Body::Empty)
                .responds(202, Json(BOOTSTRAP_PROGRESS))
                .responds(403, Body::ERRORS),
        ),
    ]
}

fn snapshots() -> Vec<(Endpoint, Route)> {
    vec![
        (
            Endpoint::Snapshot,
            Route::new("storage/raft/snapshot")
                .read("raft-take-snapshot", "Download an encrypted snapshot.")
                .query(SAVE_QUERY)
                .responds(200, Body::Archive)
                .write(
                    "raft-restore-snapshot",
                    "Restore a snapshot of this cluster.",
                )
                .takes_archive()
                .query(RESTORE_QUERY)
                .may_return(EXAMINED)
                .responds(429, Body::ERRORS),
        ),
        (
            Endpoint::SnapshotForce,
            Route::new("storage/raft/snapshot-force")
                .write(
                    "raft-force-restore-snapshot",
                    "Restore any cluster's snapshot.",
                )
                .takes_archive()
                .query(RESTORE_QUERY)
                .may_return(EXAMINED)
                .responds(429, Body::ERRORS),
        ),
        (
            Endpoint::SnapshotUpload,
            Route::new("storage/raft/snapshot-upload/{*id}")
                .read(
                    "raft-read-snapshot-upload",
                    "Read how much has been uploaded.",
                )
                .returns(UPLOAD)
                .write(
                    "raft-write-snapshot-upload",
                    "Append to a resumable upload.",
                )
                .takes_archive()
                .query("offset  integer!  The number of bytes uploaded so far.")
                .returns(UPLOAD)
                .responds(409, Body::ERRORS),
        ),
        (
            Endpoint::SnapshotLoad,
            Route::new("storage/raft/snapshot-load")
                .on_active()
                .read("raft-list-loaded-snapshots", "List the loaded snapshot.")
                .returns(LOADED_SNAPSHOT_IDS)
                .run(|call: Call| {
                    list_loaded(call.map(|it| Arc::clone(&it.pipeline.owners.backups)))
                })
                .also(Method::List)
                .write("raft-load-snapshot", "Load a snapshot to recover secrets.")
                .takes_archive()
                .returns(LOADED_SNAPSHOT),
        ),
    ]
}

const HEALTH_QUERY: &str = "
    standbyok        boolean  Return the active node's status on a standby too.
    activecode       integer  Status of the active node.
    standbycode      integer  Status of a standby.
    drsecondarycode  integer  Status of a DR secondary's node.
    sealedcode       integer  Status of a sealed node.
    uninitcode       integer  Status of an uninitialized node.
    removedcode      integer  Status of a removed node.
    haunhealthycode  integer  Status of an unsealed node that cannot serve.";
const RESTORE_QUERY: &str = "
    dry_run            boolean  Only verify the archive and report what a restore would do.
    drill              boolean  Put the restored cluster in drill mode.
    preserve_external  boolean  Keep transit versions, revocations, and database passwords and leases.
    preserve_revocations  boolean  Keep ended tokens, secret IDs and logins from working again, and keep renewals.
    partial            boolean  With snapshot-force, accept a snapshot that was saved as partial.
    wait               boolean  If false, respond as soon as the archive is verified.
    upload             string   Restore this upload (32 hexadecimal digits) instead of the body.";

const INIT_REQUEST: Schema = Schema::new(
    "InitRequest",
    "secret_shares       integer   How many key shares to make, 1 to 255.
     secret_threshold    integer   Shares needed to unseal.
     stored_shares       integer   Not for a Shamir seal.
     recovery_shares     integer   With an auto seal: how many recovery keys to make.
     recovery_threshold  integer   Recovery keys needed to authorize an operation.
     pgp_keys            [string]  Not supported.
     recovery_pgp_keys   [string]  Not supported.
     root_token_pgp_key  string    Not supported.",
);
const UNSEAL_REQUEST: Schema = Schema::new(
    "UnsealRequest",
    "key        string   A key share, in hexadecimal or base64.
     reset      boolean  Discard the shares submitted so far.
     migrate    boolean  Authorize a pending seal migration.
     emergency  boolean  Open the node with recovery keys, without the key service.",
);
const JOIN_REQUEST: Schema = Schema::new(
    "JoinRequest",
    "leader_api_addr        string   URL of a member's API.
     leader_ca_cert         string   CA certificate (PEM) that verifies the member.
     leader_client_cert     string   Client certificate (PEM).
     leader_client_key      string   Client key (PEM).
     leader_tls_servername  string   Name expected in its certificate.
     auto_join              string   A go-discover string that finds members.
     auto_join_scheme       string   http or https, which is the default.
     auto_join_port         integer  Their API port; by default as discovered, or 8200.
     retry                  boolean  Return at once and retry in the background.
     non_voter              boolean  Join as a permanent non-voter.",
);
const BOOTSTRAP_REQUEST: Schema = Schema::new(
    "BootstrapRequest",
    "key  string  With force, in place of a token: one unseal or recovery key share.",
);
const BOOTSTRAP_PROGRESS: Schema = Schema::new(
    "BootstrapProgress",
    "progress  integer!  Shares submitted.
     required  integer!  Shares needed.",
);
const INITIALIZED: Schema = Schema::new("Initialized", "initialized  boolean!");
const INIT_RESPONSE: Schema = Schema::new(
    "InitResponse",
    "keys         [string]!  Key shares in hexadecimal.
     keys_base64  [string]!  The same in base64.
     root_token   string!
     recovery_keys         [string]  With an auto seal, in hexadecimal.
     recovery_keys_base64  [string]  The same in base64.",
);
const HEALTH: Schema = Schema::new(
    "Health",
    "initialized                        boolean!
     sealed                             boolean!
     standby                            boolean!
     performance_standby                boolean!
     replication_performance_mode       string!
     replication_dr_mode                string!
     server_time_utc                    integer!
     version                            string!   The compatible OpenBao version.
     enterprise                         boolean!
     cluster_name                       string
     cluster_id                         string
     echo_duration_ms                   integer!
     clock_skew_ms                      integer!  How far the system clock is ahead of the others'.
     drill                              boolean   The cluster changes nothing outside itself.
     replication_primary_canary_age_ms  integer!
     ha_connection_healthy              boolean   Whether a standby reaches the active node.
     removed_from_cluster               boolean!
     standby_lag_entries                integer   Committed entries not yet applied.
     standby_lag_ms                     integer   Upper bound on local staleness.
     warnings                           [string]  Why the node cannot serve, with the remedy.
     opening                            Opening",
)
.with(&[OPENING]);
const SEAL_STATUS: Schema = Schema::new(
    "SealStatus",
    "type                  string!
     initialized           boolean!
     sealed                boolean!
     t                     integer!  Shares needed.
     n                     integer!  Total shares.
     progress              integer!  Shares submitted.
     nonce                 string!
     recovery_seal         boolean!
     recovery_seal_type    string
     warnings              [string]  Why the node cannot serve, with the remedy.
     version               string!   The compatible OpenBao version.
     build_date            string!
     commit_date           string!
     migration             boolean!
     cluster_name          string
     cluster_id            string
     storage_type          string!
     removed_from_cluster  boolean!
     holdfast_version      string!
     opening               Opening",
)
.with(&[OPENING]);
const LEADER: Schema = Schema::new(
    "Leader",
    "ha_enabled                           boolean!
     is_self                              boolean!
     active_time                          time
     leader_address                       string    Absent while there is none.
     leader_cluster_address               string    Absent while there is none.
     performance_standby                  boolean!
     performance_standby_last_remote_wal  integer!
     raft_committed_index                 integer   Absent where raft holds no entries.
     raft_applied_index                   integer",
);
const METRICS: Schema = Schema::new(
    "Metrics",
    "Timestamp  string!    Start of the ten-second interval.
     Gauges     [Gauge]!
     Points     [object]!  Always empty.
     Counters   [Spread]!
     Samples    [Spread]!",
)
.with(&[GAUGE, SPREAD]);
const UPLOAD: Schema = Schema::new(
    "Upload",
    "bytes_received  integer!  The offset at which to continue.",
);
const JOINED: Schema = Schema::new(
    "Joined",
    "joined  boolean!  false if the join continues in the background.",
);
const JOIN_STATUS: Schema = Schema::new(
    "JoinStatus",
    "phase         string!        not_joining, searching, waiting_for_shares, answering, receiving, joined or removed.
     retry         boolean!       It retries in the background.
     non_voter     boolean!       It asked to be a permanent non-voter.
     node_id       string         This node's id, until it has joined.
     self_init     object         Before self-initialization: a process id, non_voter, and the view of the servers.
     cluster_addr  string         Cluster address (host:port) of an unsealed member.
     targets       [JoinTarget]!  The members that it has tried.
     progress      JoinProgress
     repair        object         Entries lost, missing and fetched.
     opening       Opening",
)
.with(&[JOIN_TARGET, JOIN_PROGRESS, OPENING]);
const SAVE_QUERY: &str =
    "at      string   Return the state at this time or age; needs a continuous schedule.
     index   integer  Return the state at this log index.
     format  string   vault, for a snapshot that Vault can restore.
     partial boolean  Put placeholders for lost entries, instead of failing.";
const LOADED_SNAPSHOT_IDS: Schema = Schema::new(
    "LoadedSnapshotIds",
    "keys  [string]!  The loaded snapshot's id.",
);
const EXAMINED: Schema = Schema::new(
    "Examined",
    "dry_run           boolean!    Always true.
     drill             boolean!    The cluster would be in drill mode.
     preserve_revocations  boolean!  It would keep ended credentials from working again.
     external          [object]!   What it would undo for clients, or act on outside the cluster: kind, name and effect.
     preserved         [object]!   What preserve_external and preserve_revocations would keep instead: kind and name.
     index             integer!    Its last log index.
     term              integer!    The term of its last entry.
     servers           [string]!   The members when it was saved.
     entries           integer!    How many entries it holds.
     bytes             integer!    The size of its state.
     seal_type         string?!    The seal that opens it.
     secret_shares     integer?!   That seal's number of key shares.
     secret_threshold  integer?!   How many shares are needed.
     cluster_name      string?!    Its cluster's name; null for another cluster.
     cluster_id        string?!    Its cluster's id; null for another cluster.
     unsupported       [object]?!  Features that would not be served; null if unknown.
     seals             boolean!    Whether the nodes would be sealed afterwards.",
);
const OPENING: Schema = Schema::new(
    "Opening",
    "phase          string!   starting, reading_log, loading_snapshot or replaying_log.
     entries_done   integer!  Entries processed in this phase.
     entries_total  integer!  Entries in this phase; 0 if unknown.
     seconds        integer!  Time since the server started.",
);
const GAUGE: Schema = Schema::new(
    "Gauge",
    "Name    string!
     Value   number!
     Labels  {string}!",
);
const SPREAD: Schema = Schema::new(
    "Spread",
    "Name    string!
     Count   integer!
     Rate    number!    The sum divided by ten seconds.
     Sum     number!
     Min     number!
     Max     number!
     Mean    number!
     Stddev  number!
     Labels  {string}!",
);
const JOIN_TARGET: Schema = Schema::new(
    "JoinTarget",
    "leader_api_addr  string!   Its API address.
     attempts         integer!  How often it was tried.
     last_attempt     time!     When it was last tried.
     last_error_kind  string?!  dns, tcp, tls, tls_name, timed_out, protocol, sealed, uninitialized, wrong_seal, refused or target.
     last_error       string?!  Why that attempt failed, or null.",
);
const JOIN_PROGRESS: Schema = Schema::new(
    "JoinProgress",
    "applied_index            integer!  The last log index applied here.
     commit_index             integer!  The last known commit; 0 until the first snapshot is applied.
     snapshot_bytes_received  integer   How much of it has arrived.
     snapshot_bytes_offered   integer   The size of an incoming or unapplied snapshot.",
);
