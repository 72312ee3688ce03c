//! Bodies, in a notation of their own: a field a line, with its name, its kind
//! and what it is.
//!
//! Kinds are `string`, `integer`, `number`, `boolean`, `object`, `time`, `duration` and
//! names of other shapes; `[…]` is a list and `{…}` a map from text; `?` says
//! that it may be null, a last `!` that the field is always there (in a request:
//! must be).

mod tokens;
mod userpass;

/// One line of a shape.
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) kind: &'static str,
    pub(super) is_required: bool,
    pub(super) about: &'static str,
}

impl Field {
    pub(super) fn parse(fields: &'static str) -> impl Iterator<Item = Self> {
        fields
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(|line| {
                let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
                let (kind, about) = rest.trim().split_once(' ').unwrap_or((rest.trim(), ""));
                Self {
                    name,
                    kind: kind.trim_end_matches('!'),
                    is_required: kind.ends_with('!'),
                    about: about.trim(),
                }
            })
    }
}

/// Every shape that `paths` names.
pub(super) fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    let groups = [
        REQUESTS,
        STATUS,
        RAFT,
        MOUNTS,
        POLICIES,
        tokens::SHAPES,
        userpass::SHAPES,
    ];
    groups.into_iter().flatten().copied()
}

/// Of logical replies; `data` comes with the operation.
pub(super) const ENVELOPE: &str = "
    request_id      string!
    lease_id        string!
    renewable       boolean!
    lease_duration  integer!   Seconds.
    warnings        [string]?!
    wrap_info       object?!
    auth            object?!
";

const REQUESTS: &[(&str, &str)] = &[
    (
        "AutoSnapshotRequest",
        "interval                       duration! Between two snapshots.
         storage_type                   string!  local, aws-s3, google-gcs or azure-blob.
         path_prefix                    string!  Folder.
         file_prefix                    string   First part of each name.
         retain                         integer  How many are kept.
         autoload_enabled               boolean  The newest is always loaded, to recover single secrets.
         local_max_space                integer  Bytes.
         aws_s3_bucket                  string
         aws_s3_region                  string
         aws_s3_endpoint                string
         aws_s3_disable_tls             boolean
         aws_s3_force_path_style        boolean
         aws_s3_enable_kms              boolean
         aws_s3_kms_key                 string
         aws_s3_server_side_encryption  boolean
         aws_access_key_id              string
         aws_secret_access_key          string
         aws_session_token              string
         google_gcs_bucket              string
         google_endpoint                string
         google_disable_tls             boolean
         google_service_account_key     string
         azure_container_name           string
         azure_account_name             string
         azure_account_key              string
         azure_auth_mode                string
         azure_client_id                string
         azure_blob_environment         string
         azure_endpoint                 string",
    ),
    (
        "AutoSnapshotLoad",
        "url  string!  Of the snapshot, as the status tells it.",
    ),
    (
        "InitRequest",
        "secret_shares       integer  How many key shares to make, 1 to 255.
         secret_threshold    integer  How many of them open the seal.
         stored_shares       integer  Not for a Shamir seal.
         recovery_shares     integer  Not for a Shamir seal.
         recovery_threshold  integer  Not for a Shamir seal.
         pgp_keys            [string] Not supported.
         recovery_pgp_keys   [string] Not supported.
         root_token_pgp_key  string   Not supported.",
    ),
    (
        "UnsealRequest",
        "key      string   A key share, in hexadecimal or base64.
         reset    boolean  Forgets the shares that were given.
         migrate  boolean  Not supported.",
    ),
    (
        "JoinRequest",
        "leader_api_addr        string   URL of a member's API.
         leader_ca_cert         string   PEM of the authority that its certificate is checked with.
         leader_client_cert     string   PEM of a certificate to show to it.
         leader_client_key      string   PEM of that certificate's key.
         leader_tls_servername  string   Name expected in its certificate.
         auto_join              string   Where to find members instead, as go-discover writes it.
         auto_join_scheme       string   http or https, which is the default.
         auto_join_port         integer  Port of their API, the one found or 8200 by default.
         retry                  boolean  Answers at once and goes on in the background.
         non_voter              boolean  Never gets a vote.",
    ),
    (
        "ChallengeRequest",
        "server_id  string!  Name of the server that wants to join.",
    ),
    (
        "AnswerRequest",
        "server_id     string!   Name of the server that wants to join.
         answer        string    The opened challenge, in base64.
         proof         string    Instead of it: HMAC of what is said here under it, in base64.
         cluster_addr  string!   host:port of its cluster port.
         incarnation   integer!  Number of its data directory.
         non_voter     boolean   Never gets a vote.",
    ),
    (
        "MemberRequest",
        "server_id           string!  Name of the server.
         dry_run             boolean  Only tells what it would do to the quorum.
         force               boolean  Does it even if that costs the quorum.
         dr_operation_token  string   Of disaster recovery secondaries, which this cluster is not.",
    ),
    (
        "TransferRequest",
        "server_id  string   Name of the next leader; without it the most complete one.
         dry_run    boolean  Only tells whether it would be done.",
    ),
    (
        "AutopilotUpdate",
        "cleanup_dead_servers                boolean
         dead_server_last_contact_threshold  duration
         last_contact_threshold              duration
         max_trailing_logs                   integer
         min_quorum                          integer
         server_stabilization_time           duration
         disable_upgrade_migration           boolean",
    ),
    (
        "MountRequest",
        "type         string!   Only kv.
         description  string
         config       object    default_lease_ttl, max_lease_ttl, force_no_cache, and as to tune.
         options      {string}  version: 1.
         local        boolean
         seal_wrap    boolean",
    ),
    (
        "AuthRequest",
        "type         string!   Only userpass.
         description  string
         config       object    default_lease_ttl, max_lease_ttl, and as to tune.",
    ),
    (
        "TuningRequest",
        "default_lease_ttl             duration  Also `system`, for what the server has set.
         max_lease_ttl                 duration
         description                   string
         listing_visibility            string    unauth: shown to strangers. Or hidden.
         token_type                    string    Of ways to authenticate.
         passthrough_request_headers   [string]
         allowed_response_headers      [string]
         audit_non_hmac_request_keys   [string]
         audit_non_hmac_response_keys  [string]
         options                       {string}
         user_lockout_config           object    lockout_threshold, lockout_duration, lockout_counter_reset_duration, lockout_disable.",
    ),
    (
        "RemountRequest",
        "from  string!
         to    string!",
    ),
    (
        "RandomRequest",
        "bytes   integer  1 to 131072; 32 without it.
         format  string   base64 or hex.",
    ),
    ("RandomFormat", "format  string  base64 or hex."),
    (
        "HashRequest",
        "input      string!  In base64.
         algorithm  string   sha2-224, sha2-256, sha2-384, sha2-512, sha3-256, sha3-384 or sha3-512.
         format     string   hex or base64.",
    ),
    (
        "RotationRequest",
        "secret_shares         integer!  How many key shares to make.
         secret_threshold      integer!  How many of them open the seal.
         pgp_keys              [string]  Not supported.
         backup                boolean   Of shares encrypted with PGP keys: not supported.
         require_verification  boolean   The new shares are in force once enough were given back.",
    ),
    (
        "RootGenerationRequest",
        "otp      string  One-time password as long as a root token; one is made without it.
         pgp_key  string  Not supported.",
    ),
    (
        "ShareRequest",
        "key    string!  A key share, in hexadecimal or base64.
         nonce  string!  Of what it is given for.",
    ),
    (
        "DocumentRequest",
        "generic_mount_paths  boolean  Mounts as parameters of their paths.",
    ),
];

const STATUS: &[(&str, &str)] = &[
    ("Errors", "errors  [string]!"),
    ("Initialized", "initialized  boolean!"),
    (
        "InitResponse",
        "keys         [string]!  Key shares in hexadecimal.
         keys_base64  [string]!  The same in base64.
         root_token   string!",
    ),
    (
        "Health",
        "initialized                        boolean!
         sealed                             boolean!
         standby                            boolean!
         performance_standby                boolean!
         replication_performance_mode       string!
         replication_dr_mode                string!
         server_time_utc                    integer!
         version                            string!  The OpenBao whose API is answered.
         enterprise                         boolean!
         cluster_name                       string
         cluster_id                         string
         echo_duration_ms                   integer!
         clock_skew_ms                      integer!
         replication_primary_canary_age_ms  integer!
         ha_connection_healthy              boolean  Of a standby: whether it hears of an active node.
         removed_from_cluster               boolean!
         standby_lag_entries                integer  Entries that are committed and not yet applied here.
         standby_lag_ms                     integer  How old what is here may be.
         opening                            Opening",
    ),
    (
        "SealStatus",
        "type                  string!
         initialized           boolean!
         sealed                boolean!
         t                     integer!  Shares needed.
         n                     integer!  Shares there are.
         progress              integer!  Shares given.
         nonce                 string!
         recovery_seal         boolean!
         version               string!   The OpenBao whose API is answered.
         build_date            string!
         commit_date           string!
         migration             boolean!
         cluster_name          string
         cluster_id            string
         storage_type          string!
         removed_from_cluster  boolean!
         holdfast_version      string!
         opening               Opening",
    ),
    (
        "Opening",
        "phase          string!   starting, reading_log, loading_snapshot or replaying_log: only while storage is opened.
         entries_done   integer!  That the phase has gone through.
         entries_total  integer!  0 while nobody knows.
         seconds        integer!  Since the server was started.",
    ),
    (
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
    ),
    (
        "Metrics",
        "Timestamp  string!    Begin of the ten seconds that counters and samples are of.
         Gauges     [Gauge]!
         Points     [object]!  Always empty.
         Counters   [Spread]!
         Samples    [Spread]!",
    ),
    (
        "Gauge",
        "Name    string!
         Value   number!
         Labels  {string}!",
    ),
    (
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
    ),
    (
        "KeyStatus",
        "term          integer!  Of the barrier key in use.
         install_time  time!
         encryptions   integer!",
    ),
    (
        "Rotation",
        "started                boolean
         complete               boolean   The keys are new.
         nonce                  string
         t                      integer   Shares that will be needed.
         n                      integer   Shares there will be.
         progress               integer   Shares given.
         required               integer   Shares needed now.
         keys                   [string]  The new shares in hexadecimal.
         keys_base64            [string]  The same in base64.
         backup                 boolean   Always false.
         pgp_fingerprints       [string]? Always null.
         verification_required  boolean   They are in force once enough were given back.
         verification_nonce     string    To be sent with those.
         warnings               [string]  Below sys/rekey, which has no envelope.",
    ),
    (
        "RootGeneration",
        "started          boolean!
         complete         boolean!  There is a token.
         progress         integer!  Shares given.
         required         integer!  Shares needed.
         nonce            string
         otp              string    One-time password, told once to who began.
         otp_length       integer
         encoded_token    string    Base64, without padding, of the token XOR the one-time password.
         encoded_root_token  string  Below sys/generate-root: the same.
         pgp_fingerprint  string",
    ),
    ("HighAvailability", "nodes  [Node]!"),
    (
        "Node",
        "hostname         string!
         api_address      string!
         cluster_address  string!
         active_node      boolean!
         last_echo        time?!
         version          string!
         upgrade_version  string!",
    ),
];

const RAFT: &[(&str, &str)] = &[
    ("Upload", "bytes_received  integer!"),
    ("Joined", "joined  boolean!  false with retry: it goes on in the background."),
    (
        "JoinStatus",
        "phase      string!        not_joining, searching, waiting_for_shares, answering, receiving, joined or removed.
         retry      boolean!
         non_voter  boolean!
         node_id    string         Of a server that is in no cluster.
         cluster_addr  string      Cluster address (host:port) of an unsealed member.
         targets    [JoinTarget]!
         progress   JoinProgress
         repair     object         Entries lost, missing and fetched.
         opening    Opening",
    ),
    (
        "JoinProgress",
        "applied_index            integer!
         commit_index             integer!  As far as this node knows: 0 until its first snapshot is applied.
         snapshot_bytes_received  integer   While a snapshot arrives or is still to be applied.
         snapshot_bytes_offered   integer   Its length.",
    ),
    (
        "JoinTarget",
        "leader_api_addr  string!
         attempts         integer!
         last_attempt     time!
         last_error_kind  string?!
         last_error       string?!",
    ),
    (
        "Challenge",
        "challenge    string!  Base64 of what only the shares of this cluster open.
         seal_config  object!",
    ),
    (
        "Admission",
        "cluster_id          string!
         peers               [Peer]!
         tls_keyring_sealed  string!  Base64; the unseal key opens it.",
    ),
    ("Peer", "id string!\naddress string!\nsuffrage integer!"),
    ("RaftConfiguration", "config  RaftServers!"),
    ("RaftServers", "index integer!\nservers [RaftServer]!"),
    (
        "RaftServer",
        "node_id           string!
         address           string!
         leader            boolean!
         protocol_version  string!
         voter             boolean!",
    ),
    (
        "Forecast",
        "dry_run    boolean!
         allowed    boolean!
         objection  string?
         changes    boolean!
         before     Quorum
         after      Quorum",
    ),
    (
        "Quorum",
        "voters             integer!
         voters_in_contact  integer!
         quorum             integer!
         failure_tolerance  integer!",
    ),
    (
        "AutopilotConfiguration",
        "cleanup_dead_servers                boolean!
         dead_server_last_contact_threshold  string!
         last_contact_threshold              string!
         max_trailing_logs                   integer!
         min_quorum                          integer!
         server_stabilization_time           string!
         disable_upgrade_migration           boolean   There when it is true.",
    ),
    (
        "AutopilotState",
        "healthy            boolean!
         failure_tolerance  integer!
         leader             string!
         voters             [string]!
         non_voters         [string]
         servers            {AutopilotServer}!
         optimistic_failure_tolerance  integer          Those standing by included.
         redundancy_zones              {AutopilotZone}
         upgrade_info                  AutopilotUpgrade",
    ),
    (
        "AutopilotZone",
        "servers            [string]
         voters             [string]
         failure_tolerance  integer",
    ),
    (
        "AutopilotUpgrade",
        "status                        string!
         target_version                string    The newest.
         target_version_voters         [string]
         target_version_non_voters     [string]
         target_version_read_replicas  [string]  They never vote.
         other_version_voters          [string]
         other_version_non_voters      [string]
         other_version_read_replicas   [string]
         redundancy_zones              object    The same of each zone.",
    ),
    (
        "AutopilotServer",
        "id                 string!
         name               string!
         address            string!
         node_status        string!   alive or left.
         last_contact       string!
         last_term          integer!
         last_index         integer!
         healthy            boolean!
         stable_since       time!
         status             string!   leader, voter or non-voter.
         version            string!
         node_type          string!   voter, non-voter, zone-voter, zone-extra-voter or zone-standby.
         redundancy_zone    string
         upgrade_version    string    What counts as its version.
         receives_snapshot  boolean
         repair             object    Entries of its log that it lost and asks for.",
    ),
    (
        "PeerKeyring",
        "phase            string!
         active_key_id    string!
         keys             [object]!  id and created_time.
         rotation_period  integer!   Seconds.
         waiting_for      [string]!  Members that do not have the keys yet.",
    ),
    (
        "RestoreStatus",
        "node_id      string!   Whose last restore it is: the active node's.
         phase        string!   none, verifying, restoring, done or failed.
         bytes_done   integer!  Of the archive, that the phase has read.
         bytes_total  integer!  That it will have read.
         force        boolean!
         founds       boolean!  The archive became the state of a new cluster.
         unsupported  [object]  Stored features that are not served: kind, name and effect.
         begun        time?!
         ended        time?!
         error        string?!",
    ),
    ("AutoSnapshotNames", "keys  [string]!"),
    (
        "AutoSnapshotStatus",
        "consecutive_errors   integer!
         last_snapshot_start  string!   Of the last attempt; a time, or empty.
         last_snapshot_end    string!
         last_snapshot_error  string!
         last_snapshot_url    string!
         next_snapshot_start  string!
         snapshot_start       string!   Of the last one that was stored and verified.
         snapshot_url         string!
         in_progress          boolean!
         retention_error      string!   Why old snapshots were not removed.
         snapshots            [object]! Those that are kept, oldest first.
         loaded_snapshot_id          string  While one of them is loaded.
         loaded_snapshot_status      string
         loaded_snapshot_expires_at  time
         loading_error               string  Why none is.",
    ),
    ("LoadedSnapshotIds", "keys  [string]!"),
    (
        "LoadedSnapshot",
        "snapshot_id       string!
         status            string!  loading, ready or error.
         error             string   Why it could not be loaded.
         cluster_id        string!
         created_at        time!    When it was loaded.
         expires_at        time!    When it will be dropped.
         auto_config_name  string   The schedule that stored it.
         url               string   Where that is.",
    ),
    (
        "Examined",
        "dry_run           boolean!
         index             integer!
         term              integer!
         servers           [string]!  The members when it was saved.
         entries           integer!
         bytes             integer!
         seal_type         string?!
         secret_shares     integer?!
         secret_threshold  integer?!
         cluster_name      string?!  Null if it is another cluster's.
         cluster_id        string?!
         unsupported       [object]?!  Features that would not be served; null if unknown.
         seals             boolean!  Whether the nodes would be sealed afterwards.",
    ),
];

const MOUNTS: &[(&str, &str)] = &[
    (
        "Mount",
        "accessor                string!
         config                  object!
         description             string!
         external_entropy_access boolean!
         local                   boolean!
         options                 object?!
         plugin_version          string!
         running_plugin_version  string!
         running_sha256          string!
         seal_wrap               boolean!
         type                    string!
         uuid                    string!
         deprecation_status      string",
    ),
    (
        "Tuning",
        "default_lease_ttl  integer!
         description        string!
         force_no_cache     boolean!
         max_lease_ttl      integer!
         options            object
         token_type                           string
         listing_visibility                   string
         passthrough_request_headers          [string]
         allowed_response_headers             [string]
         audit_non_hmac_request_keys          [string]
         audit_non_hmac_response_keys         [string]
         user_lockout_threshold               integer
         user_lockout_duration                integer
         user_lockout_counter_reset_duration  integer
         user_lockout_disable                 boolean",
    ),
    (
        "Remounted",
        "migration_id  string!  To ask for how it went.",
    ),
    (
        "RemountStatus",
        "migration_id    string!
         migration_info  object!  source_mount, target_mount, and status: success.",
    ),
    ("Random", "random_bytes  string!"),
    ("Hash", "sum  string!"),
    ("VisibleMounts", "auth   {object}!\nsecret {object}!"),
];

const POLICIES: &[(&str, &str)] = &[
    ("Names", "keys  [string]!"),
    ("PolicyNames", "keys  [string]!\npolicies  [string]!"),
    (
        "Policy",
        "name          string!
         policy        string!  Its text.
         cas_required  boolean
         version       integer  To be sent as cas; told where that is demanded.
         expiration    time",
    ),
    (
        "OlderPolicy",
        "name          string!
         rules         string!  Its text.
         cas_required  boolean
         version       integer
         expiration    time",
    ),
    (
        "PolicyRequest",
        "policy        string!   HCL or JSON; also in base64.
         cas           integer   The version that it replaces, -1 for none.
         cas_required  boolean   Nobody replaces it without saying that.
         expiration    time      When it stops counting.
         ttl           duration  The same, from now.",
    ),
    (
        "OlderPolicyRequest",
        "policy        string    HCL or JSON; also in base64.
         rules         string    The same.
         cas           integer   The version that it replaces, -1 for none.
         cas_required  boolean   Nobody replaces it without saying that.
         expiration    time      When it stops counting.
         ttl           duration  The same, from now.",
    ),
    (
        "CapabilitiesRequest",
        "token  string!
         paths  [string]!",
    ),
    ("OwnCapabilitiesRequest", "paths  [string]!"),
    (
        "AccessorCapabilitiesRequest",
        "accessor  string!
         paths     [string]!",
    ),
    (
        "Acl",
        "root         boolean!  It may do everything.
         exact_paths  object    Rules by path.
         glob_paths   object    Rules by what paths begin with.",
    ),
];
