//! `storage "raft" { … }` and `ha_storage "raft" { … }`.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use zeroize::Zeroizing;

use super::section::{Block, Section};
use super::{ConfigError, HostPort};
use crate::discovery::{AskedBy, AutoJoin, Environment};
use crate::disk::AppendMode;
use crate::membership::label;
use crate::physical::bounds::{SizeLimits, VALUE_BYTES_CEILING};
use crate::raft::ReadMode;

/// The raft storage's settings.
#[derive(Clone, Debug, Default)]
pub struct StorageConfig {
    /// The data directory; `None` only for `-dev`.
    pub path: Option<PathBuf>,
    /// `None`: drawn at the first start and kept in the data directory.
    pub node_id: Option<String>,
    /// Stretches heartbeat and election times; 0 is the default.
    pub performance_multiplier: u32,
    /// Entries kept in the log after a snapshot.
    pub trailing_logs: Option<u64>,
    /// Entries between snapshots.
    pub snapshot_threshold: Option<u64>,
    /// How the log is appended to.
    pub wal_io: AppendMode,
    /// How reads are confirmed: by a quorum, or by a lease.
    pub read_mode: ReadMode,
    /// Bytes of keys and values that the state may have.
    pub memory_quota_bytes: Option<u64>,
    /// Bytes of log and snapshots read again in a second.
    pub scrub_bytes_per_second: Option<u64>,
    /// Bytes of a snapshot sent to one peer in a second, at most.
    pub snapshot_bytes_per_second: Option<u64>,
    /// For how long a key of the peers' TLS is used.
    pub keyring_rotation_period: Option<Duration>,
    /// Send joiners the peers' keyring in the clear, even over plain HTTP.
    pub plain_keyring_over_http: bool,
    /// Join these when the node is new.
    pub retry_join: Vec<RetryJoin>,
    /// Join as a permanent non-voter.
    pub retry_join_as_non_voter: bool,
    /// Servers that must see each other before one of them founds a cluster; 0:
    /// any server may, alone.
    pub bootstrap_expect: usize,
    /// Promotion policy of a new cluster.
    pub autopilot: AutopilotInitial,
    /// No promotion policy while this node leads.
    pub autopilot_is_off: bool,
    /// What fails together with this node; empty: it stands alone.
    pub autopilot_redundancy_zone: String,
    /// What counts as this node's version; empty: the program's.
    pub autopilot_upgrade_version: String,
}

/// Slower than this, a large snapshot would be out of date before it arrived.
const SNAPSHOT_RATE_MIN: u64 = 64 << 10;

/// One place to ask for admission.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct RetryJoin {
    /// URL of a member's API; or `auto_join`.
    pub leader_api_addr: String,
    /// Discovery, as go-discover writes it.
    pub auto_join: String,
    /// Scheme of what discovery finds; `https` when empty.
    pub auto_join_scheme: String,
    /// Port of what discovery finds; 0: the one found, or 8200.
    pub auto_join_port: u16,
    /// PEM text, or empty.
    pub leader_ca_cert: String,
    /// A file instead of the text.
    pub leader_ca_cert_file: Option<PathBuf>,
    /// PEM text, or empty.
    pub leader_client_cert: String,
    /// A file instead of the text.
    pub leader_client_cert_file: Option<PathBuf>,
    /// PEM text, or empty.
    pub leader_client_key: Zeroizing<String>,
    /// A file instead of the text.
    pub leader_client_key_file: Option<PathBuf>,
    /// Name expected in the leader's certificate.
    pub leader_tls_servername: String,
}

/// Initial values of `sys/storage/raft/autopilot/configuration`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AutopilotInitial {
    /// Remove servers that are dead for long.
    pub cleanup_dead_servers: Option<bool>,
    /// Silence after which a server is unhealthy.
    pub last_contact_threshold: Option<Duration>,
    /// Silence after which a server is dead.
    pub dead_server_last_contact_threshold: Option<Duration>,
    /// Entries a healthy server may lag behind.
    pub max_trailing_logs: Option<u64>,
    /// Voters below which none is removed.
    pub min_quorum: Option<u64>,
    /// Health before promotion.
    pub server_stabilization_time: Option<Duration>,
    /// Versions make no difference to who votes.
    pub disable_upgrade_migration: Option<bool>,
}

impl StorageConfig {
    /// `kind` is `storage`, or `ha_storage` where raft elects only.
    pub(super) fn read(
        top: &Section<'_>,
        (kind, block): (&str, &Block<'_>),
        warnings: &mut Vec<String>,
    ) -> Result<Self, ConfigError> {
        if block.label != "raft" {
            let expected = match kind {
                "ha_storage" => "\"raft\"",
                "storage" => "\"raft\", \"postgresql\", \"file\" or \"inmem\"",
                _ => "\"raft\", \"postgresql\" or \"file\"",
            };
            return Err(top.error(block.line, &format!("{kind} {}", block.label), expected));
        }
        let place = format!("{kind} \"raft\"");
        let mut section = top.nested(place.as_str(), block);
        let multiplier = section.integer("performance_multiplier", 0, 100)?;
        let mut storage = Self {
            path: section.nonempty("path")?.map(PathBuf::from),
            node_id: section.parsed(
                "node_id",
                "a name of 1 to 128 printable characters",
                node_id,
            )?,
            performance_multiplier: u32::try_from(multiplier.unwrap_or(0)).unwrap_or(0),
            trailing_logs: count(&mut section, "trailing_logs")?,
            snapshot_threshold: count(&mut section, "snapshot_threshold")?,
            wal_io: section
                .parsed("wal_io", "\"direct\", \"cached\" or \"mmap\"", append_mode)?
                .unwrap_or_default(),
            read_mode: read_mode(&mut section, block)?,
            memory_quota_bytes: section.integer("memory_quota_bytes", 1, 1 << 50)?,
            scrub_bytes_per_second: section.integer("scrub_bytes_per_second", 0, 1 << 40)?,
            snapshot_bytes_per_second: section.integer(
                "snapshot_bytes_per_second",
                SNAPSHOT_RATE_MIN,
                1 << 40,
            )?,
            plain_keyring_over_http: section.boolean("plain_keyring_over_http")?.unwrap_or(false),
            keyring_rotation_period: rotation_period(&mut section, block)?,
            retry_join_as_non_voter: section.boolean("retry_join_as_non_voter")?.unwrap_or(false),
            autopilot_redundancy_zone: section
                .parsed(
                    "autopilot_redundancy_zone",
                    "a name of up to 128 printable characters",
                    label::redundancy_zone,
                )?
                .unwrap_or_default(),
            autopilot_upgrade_version: section
                .parsed(
                    "autopilot_upgrade_version",
                    "a semantic version such as \"1.11.0-release.2\"",
                    label::upgrade_version,
                )?
                .unwrap_or_default(),
            ..Self::default()
        };
        storage.retry_join = RetryJoin::read_all(&mut section, kind == "ha_storage")?;
        storage.bootstrap_expect = bootstrap_expect(&mut section, block, (kind, &storage))?;
        storage.autopilot = AutopilotInitial::of(&mut section)?;
        warnings.extend(ignored(&mut section, &place)?);
        section.finish()?;
        Ok(storage)
    }
}

/// A number of log entries; 0 means as few as possible.
fn count(section: &mut Section<'_>, key: &'static str) -> Result<Option<u64>, ConfigError> {
    Ok(section.integer(key, 0, 1 << 40)?.map(|count| count.max(1)))
}

pub(super) fn leader_priority(section: &mut Section<'_>) -> Result<Option<u32>, ConfigError> {
    let priority = section.integer("leader_priority", 0, u32::MAX.into())?;
    Ok(priority.and_then(|priority| priority.try_into().ok()))
}

pub(super) fn size_limits(section: &mut Section<'_>) -> Result<SizeLimits, ConfigError> {
    let mut limits = SizeLimits::default();
    for (key, limit) in [
        ("max_entry_size", &mut limits.entry_bytes),
        ("max_transaction_size", &mut limits.transaction_bytes),
    ] {
        if let Some(bytes) = section.limit(key)? {
            *limit = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
    }
    if VALUE_BYTES_CEILING < limits.entry_bytes {
        limits.entry_bytes = VALUE_BYTES_CEILING;
        let text = format!("max_entry_size is capped at {VALUE_BYTES_CEILING}: larger writes fail");
        section.warn(section.line_of("max_entry_size"), &text);
    }
    Ok(limits)
}

/// A warning for each setting that has no effect; its value must make sense
/// all the same.
fn ignored(section: &mut Section<'_>, place: &str) -> Result<Vec<String>, ConfigError> {
    section.duration("snapshot_interval")?;
    section.duration("autopilot_reconcile_interval")?;
    section.duration("autopilot_update_interval")?;
    // `size_limits` and `leader_priority` read these.
    section.ignored(&["max_entry_size", "max_transaction_size", "leader_priority"]);
    let keys = section.ignored(IGNORED);
    let warning = |key: &str| format!("{place}: {key} has no effect");
    Ok(keys.into_iter().map(warning).collect())
}

/// Bounds of what real servers bound elsewhere, and switches of theirs.
const IGNORED: &[&str] = &[
    "snapshot_interval",
    "max_mount_and_namespace_table_entry_size",
    "autopilot_reconcile_interval",
    "autopilot_update_interval",
    "raft_wal",
    "raft_log_verifier_enabled",
    "raft_log_verification_interval",
    "apply_delay",
    "snapshot_delay",
    "max_parallel",
];

/// `read_mode = "lease"` with `clock_drift_permille`: by how much one member's
/// clock may run faster than another's.
fn read_mode(section: &mut Section<'_>, block: &Block<'_>) -> Result<ReadMode, ConfigError> {
    let known = |text: &str| match text {
        "quorum" => Some(false),
        "lease" => Some(true),
        _ => None,
    };
    let is_lease = section.parsed("read_mode", "\"quorum\" or \"lease\"", known)?;
    let drift = section.integer("clock_drift_permille", 0, 1000)?;
    match (is_lease, drift) {
        (Some(true), drift) => Ok(ReadMode::Lease {
            drift_permille: drift
                .and_then(|drift| u32::try_from(drift).ok())
                .unwrap_or(DRIFT_PERMILLE),
        }),
        (_, None) => Ok(ReadMode::Quorum),
        (_, Some(_)) => {
            let expected =
                "read_mode = \"lease\" to be set too: quorum reads do not depend on clocks";
            Err(section.error(block.line, "clock_drift_permille", expected))
        }
    }
}

/// As many as there are addresses of one discovery, at most.
fn bootstrap_expect(
    section: &mut Section<'_>,
    block: &Block<'_>,
    (kind, storage): (&str, &StorageConfig),
) -> Result<usize, ConfigError> {
    const KEY: &str = "bootstrap_expect";
    let Some(count) = section.integer(KEY, 1, HOSTS_MAX)? else {
        return Ok(0);
    };
    if kind == "ha_storage" {
        let expected =
            "storage \"raft\": with ha_storage, nodes find the cluster through the shared storage";
        return Err(section.error(block.line, KEY, expected));
    }
    if 1 < count && storage.retry_join.is_empty() {
        let expected = "retry_join to be set too, to locate the other servers";
        return Err(section.error(block.line, KEY, expected));
    }
    Ok(usize::try_from(count).unwrap_or(usize::MAX))
}

const HOSTS_MAX: u64 = 16;

/// A key must last for as long as it takes all members to follow.
fn rotation_period(
    section: &mut Section<'_>,
    block: &Block<'_>,
) -> Result<Option<Duration>, ConfigError> {
    const KEY: &str = "keyring_rotation_period";
    let period = section.duration(KEY)?;
    if period.is_some_and(|period| period < Duration::from_secs(1)) {
        return Err(section.error(block.line, KEY, "a duration of at least \"1s\""));
    }
    Ok(period)
}

/// One tenth: two hundred times what quartz does.
const DRIFT_PERMILLE: u32 = 100;

fn append_mode(text: &str) -> Option<AppendMode> {
    match text {
        "direct" => Some(AppendMode::Direct),
        "cached" => Some(AppendMode::Cached),
        "mmap" => Some(AppendMode::Mapped),
        _ => None,
    }
}

pub(super) fn node_id(text: &str) -> Option<String> {
    let fine = |character: char| !character.is_control() && !character.is_whitespace();
    ((1..=128).contains(&text.len()) && text.chars().all(fine)).then(|| text.to_owned())
}

fn scheme(text: &str) -> Option<String> {
    matches!(text, "http" | "https").then(|| text.to_owned())
}

impl fmt::Debug for RetryJoin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "retry_join {}", self.leader_api_addr)
    }
}

impl RetryJoin {
    fn read_all(storage: &mut Section<'_>, storage_tells: bool) -> Result<Vec<Self>, ConfigError> {
        const KEY: &str = "retry_join";
        let entries = storage.json_decoded(KEY)?;
        let mut decoded = storage.with_entries(&entries);
        let blocks = decoded.blocks(KEY)?;
        let read = |block| Self::read(&decoded, block, storage_tells);
        blocks.iter().map(read).collect()
    }

    /// Where the storage is shared it can name the leader, and an address need
    /// not be given.
    fn read(
        storage: &Section<'_>,
        block: &Block<'_>,
        storage_tells: bool,
    ) -> Result<Self, ConfigError> {
        let mut section = storage.nested("retry_join", block);
        let address = |text: &str| {
            let url = super::address::origin_or("https", text);
            HostPort::parse_url(&url, 8200).map(|_| url)
        };
        let expected = "a URL such as \"https://10.0.0.1:8200\"";
        let file = |value: Option<String>| value.filter(|path| !path.is_empty()).map(PathBuf::from);
        let join = Self {
            leader_api_addr: section
                .address("leader_api_addr", expected, address)?
                .unwrap_or_default(),
            auto_join: section.text("auto_join")?.unwrap_or_default(),
            auto_join_scheme: section
                .parsed("auto_join_scheme", "\"http\" or \"https\"", scheme)?
                .unwrap_or_default(),
            auto_join_port: section
                .integer("auto_join_port", 0, 65_535)?
                .and_then(|port| u16::try_from(port).ok())
                .unwrap_or(0),
            leader_ca_cert: section.text("leader_ca_cert")?.unwrap_or_default(),
            leader_ca_cert_file: file(section.text("leader_ca_cert_file")?),
            leader_client_cert: section.text("leader_client_cert")?.unwrap_or_default(),
            leader_client_cert_file: file(section.text("leader_client_cert_file")?),
            leader_client_key: section
                .text("leader_client_key")?
                .unwrap_or_default()
                .into(),
            leader_client_key_file: file(section.text("leader_client_key_file")?),
            leader_tls_servername: section.text("leader_tls_servername")?.unwrap_or_default(),
        };
        section.finish()?;
        let has_both = !join.leader_api_addr.is_empty() && !join.auto_join.is_empty();
        let has_none = join.leader_api_addr.is_empty() && join.auto_join.is_empty();
        if has_both || has_none && !storage_tells {
            let expected = "either leader_api_addr or auto_join";
            return Err(storage.error(block.line, "retry_join", expected));
        }
        // Better refused at the start than looked for in the log.
        if !join.auto_join.is_empty()
            && let Err(error) = AutoJoin::parse(
                &join.auto_join,
                AskedBy::Operator,
                &Environment::of_process(),
            )
        {
            let expected = format!("a valid auto-join string: {error}");
            return Err(storage.error(block.line, "auto_join", &expected));
        }
        Ok(join)
    }
}

impl AutopilotInitial {
    /// OpenBao also takes three of these settings directly in the storage stanza.
    fn of(storage: &mut Section<'_>) -> Result<Self, ConfigError> {
        let mut autopilot = Self::default();
        for block in storage.blocks("autopilot")? {
            autopilot = Self::read(storage, &block)?;
        }
        for (key, setting) in [
            (
                "last_contact_threshold",
                &mut autopilot.last_contact_threshold,
            ),
            (
                "dead_server_last_contact_threshold",
                &mut autopilot.dead_server_last_contact_threshold,
            ),
            (
                "server_stabilization_time",
                &mut autopilot.server_stabilization_time,
            ),
        ] {
            *setting = setting.or(storage.duration(key)?);
        }
        Ok(autopilot)
    }

    fn read(storage: &Section<'_>, block: &Block<'_>) -> Result<Self, ConfigError> {
        let mut section = storage.nested("autopilot", block);
        let autopilot = Self {
            cleanup_dead_servers: section.boolean("cleanup_dead_servers")?,
            last_contact_threshold: section.duration("last_contact_threshold")?,
            dead_server_last_contact_threshold: section
                .duration("dead_server_last_contact_threshold")?,
            max_trailing_logs: section.integer("max_trailing_logs", 1, 1 << 40)?,
            min_quorum: section.integer("min_quorum", 0, 1000)?,
            server_stabilization_time: section.duration("server_stabilization_time")?,
            disable_upgrade_migration: section.boolean("disable_upgrade_migration")?,
        };
        section.finish()?;
        Ok(autopilot)
    }
}
