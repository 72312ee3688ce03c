//! What several files and the environment say, and what is made of it when
//! nothing says anything.

use std::path::{Path, PathBuf};

use super::listener::{ListenerConfig, cluster_listen, default_address};
use super::section::{Block, Section};
use super::shared::SharedDraft;
use super::storage::{StorageConfig, leader_priority, node_id, size_limits};
use super::{
    Config, ConfigError, Extras, FullListener, HostPort, LogFormat, SharedStorageConfig, log_level,
    sockaddr,
};
use crate::hcl::Entry;
use crate::http::boolean_word as boolean;

/// Settings of the files read so far.
#[derive(Default)]
pub(super) struct Draft {
    storage: Option<StorageConfig>,
    ha_storage: Option<StorageConfig>,
    shared: Option<SharedDraft>,
    listeners: Vec<ListenerConfig>,
    api_addr: Option<String>,
    cluster_addr: Option<String>,
    cluster_name: Option<String>,
    disable_mlock: Option<bool>,
    log_level: Option<&'static str>,
    log_format: Option<LogFormat>,
    response_header_node_id: Option<bool>,
    response_header_hostname: Option<bool>,
    pid_file: Option<PathBuf>,
    warnings: Vec<String>,
    /// Warnings that name a file and a line.
    pub(super) notes: Vec<String>,
    extras: Extras,
    /// The older place of `api_addr` and `cluster_addr`: in the storage stanza.
    storage_api_addr: Option<String>,
    storage_cluster_addr: Option<String>,
    /// The error for `disable_clustering = true`, should raft be used.
    unclustered: Option<ConfigError>,
}

impl Draft {
    /// Adds one file: listeners are added up, everything else replaces.
    pub(super) fn add(&mut self, file: &Path, entries: &[Entry]) -> Result<(), ConfigError> {
        let mut top = Section::new(file, "", entries).lenient();
        for (kind, older_name) in [("storage", "backend"), ("ha_storage", "ha_backend")] {
            let (blocks, older) = (top.labelled_blocks(kind)?, top.labelled_blocks(older_name)?);
            for block in if blocks.is_empty() { older } else { blocks } {
                self.add_storage(&top, kind, block)?;
            }
        }
        for block in top.typed_blocks("listener", &["tcp", "unix"])? {
            let listener = FullListener::read(&top, &block, &mut self.warnings)?;
            if listener.socket.is_none() {
                self.listeners.push(listener.base.clone());
            }
            self.extras.listeners.push(listener);
        }
        replace(&mut self.api_addr, top.nonempty("api_addr")?);
        replace(&mut self.cluster_addr, top.nonempty("cluster_addr")?);
        replace(&mut self.cluster_name, top.text("cluster_name")?);
        replace(&mut self.disable_mlock, top.boolean("disable_mlock")?);
        let node_id = top.boolean("enable_response_header_raft_node_id")?;
        replace(&mut self.response_header_node_id, node_id);
        let hostname = top.boolean("enable_response_header_hostname")?;
        replace(&mut self.response_header_hostname, hostname);
        replace(
            &mut self.pid_file,
            top.nonempty("pid_file")?.map(PathBuf::from),
        );
        self.extras.add(&mut top)?;
        let level = top.parsed("log_level", LOG_LEVEL_EXPECTED, log_level)?;
        replace(&mut self.log_level, level);
        let format = top.parsed("log_format", LOG_FORMAT_EXPECTED, log_format)?;
        replace(&mut self.log_format, format);
        self.read_clustering(&mut top)?;
        for key in top.ignored(IGNORED) {
            self.warnings.push(format!("{key} has no effect"));
        }
        for (key, reason) in REFUSED {
            top.refuse(key, reason)?;
        }
        top.finish()?;
        self.notes.extend(top.take_notes());
        Ok(())
    }

    fn add_storage(
        &mut self,
        top: &Section<'_>,
        kind: &str,
        block: Block<'_>,
    ) -> Result<(), ConfigError> {
        const COMMON: [&str; 6] = [
            "on_rollback",
            "drill",
            "advertise_addr",
            "redirect_addr",
            "cluster_addr",
            "disable_clustering",
        ];
        let mut section = top.nested(format!("{kind} {:?}", block.label), &block);
        replace(
            &mut self.storage_api_addr,
            section.nonempty("advertise_addr")?,
        );
        replace(
            &mut self.storage_api_addr,
            section.nonempty("redirect_addr")?,
        );
        replace(
            &mut self.storage_cluster_addr,
            section.nonempty("cluster_addr")?,
        );
        self.read_clustering(&mut section)?;
        self.extras.is_drill |= section.boolean("drill")? == Some(true);
        let stops = |word: &str| {
            ["continue", "stop"]
                .contains(&word)
                .then_some(word == "stop")
        };
        let stops = section.parsed("on_rollback", "\"continue\" or \"stop\"", stops)?;
        replace(&mut self.extras.stops_on_rollback, stops);
        let mut entries = block.entries.to_vec();
        entries.retain(|entry| !COMMON.contains(&entry.key.as_str()));
        let block = Block {
            label: block.label,
            line: block.line,
            entries: &entries,
        };
        if kind == "ha_storage" {
            self.ha_storage = Some(StorageConfig::read(
                top,
                (kind, &block),
                &mut self.warnings,
            )?);
            self.extras.leader_priority = leader_priority(&mut section)?;
            for key in section.ignored(&["max_entry_size", "max_transaction_size"]) {
                self.warnings
                    .push(format!("ha_storage holds no entries: {key} has no effect"));
            }
        } else if let Some(shared) = SharedDraft::read(top, &block, &mut self.warnings)? {
            (self.storage, self.shared) = (None, Some(shared));
            self.extras.size_limits = Default::default();
        } else {
            let storage = StorageConfig::read(top, (kind, &block), &mut self.warnings)?;
            (self.storage, self.shared) = (Some(storage), None);
            self.extras.size_limits = size_limits(&mut section)?;
            self.extras.leader_priority = leader_priority(&mut section)?;
        }
        Ok(())
    }

    fn read_clustering(&mut self, section: &mut Section<'_>) -> Result<(), ConfigError> {
        const KEY: &str = "disable_clustering";
        if let Some(disabled) = section.boolean(KEY)? {
            self.unclustered = disabled.then(|| section.invalid(KEY, "false with raft storage"));
        }
        Ok(())
    }

    /// Environment over files, then defaults, then what must be there.
    pub(super) fn resolve(
        mut self,
        environment: &dyn Fn(&str) -> Option<String>,
        flag_level: Option<&str>,
    ) -> Result<(Config, Extras), ConfigError> {
        let environment = Environment(environment);
        let kept = Kept::resolve(self.storage, self.ha_storage, self.shared, &environment)?;
        if let Some(error) = self.unclustered.filter(|_| kept.has_raft) {
            return Err(error);
        } else if self.extras.listeners.is_empty() {
            return Err(no_listener());
        }
        self.extras.resolve(&environment)?;
        self.warnings.append(&mut self.extras.warnings);
        let first = self.listeners.first();
        let names = ["API_ADDR", "REDIRECT_ADDR", "ADVERTISE_ADDR"];
        let (api_name, api_addr) =
            environment.address(&names, self.api_addr.or(self.storage_api_addr))?;
        let cluster_addr = self.cluster_addr.or(self.storage_cluster_addr);
        let (cluster_name, cluster_addr) = environment.address(&["CLUSTER_ADDR"], cluster_addr)?;
        let api = Advertised::api(&api_name, api_addr, first, kept.has_raft)?;
        let cluster_addr = match cluster_addr {
            Some(text) => cluster_address(&cluster_name, &text)?,
            // Nobody dials a server without raft.
            None if !kept.has_raft => api.address.clone(),
            None => guessed_cluster_address(&api, first)?,
        };
        if kept.has_raft && cluster_addr.is_unspecified() {
            return Err(ConfigError::Incomplete(format!(
                "cannot use unspecified IP with raft storage: {cluster_addr}"
            )));
        }
        let cluster_listen =
            cluster_listen(&self.listeners, &cluster_addr, |at| at.host.parse().ok())
                .unwrap_or_else(|| cluster_addr.clone());
        let (level, format) = environment.logging(flag_level)?;
        let mut config = Config {
            storage: kept.raft,
            shared: kept.shared,
            has_raft: kept.has_raft,
            api_addr: api.url,
            cluster_addr,
            cluster_listen,
            cluster_name: self.cluster_name.filter(|name| !name.is_empty()),
            disable_mlock: self.disable_mlock.unwrap_or(false),
            log_level: level.or(self.log_level).unwrap_or("info"),
            log_format: format.or(self.log_format).unwrap_or_default(),
            response_header_node_id: self.response_header_node_id.unwrap_or(false),
            response_header_hostname: self.response_header_hostname.unwrap_or(false),
            pid_file: self.pid_file,
            listeners: self.listeners,
            warnings: [self.notes, self.warnings, environment.warnings()].concat(),
        };
        self.extras.check_storage(&config)?;
        super::initialize::check(&mut config, &self.extras)?;
        Ok((config, self.extras))
    }

    /// Begins with the listener of a development server.
    pub(super) fn for_dev(defaults: &Config) -> Self {
        let mut draft = Self::default();
        draft.extras.serves_ui = true;
        (draft.extras.listeners).extend(defaults.listeners.iter().cloned().map(Into::into));
        draft
    }

    /// As [`Self::resolve`], but keeps the storage and the cluster address of `defaults`.
    pub(super) fn resolve_for_dev(
        mut self,
        defaults: Config,
        environment: &dyn Fn(&str) -> Option<String>,
        flag_level: Option<&str>,
    ) -> Result<(Config, Extras), ConfigError> {
        let environment = Environment(environment);
        self.extras.resolve(&environment)?;
        let own = &defaults.listeners[0].address;
        let is_taken = |it: &mut FullListener| {
            let at = &it.base.address;
            let overlaps = at.host == own.host || at.is_unspecified() || own.is_unspecified();
            it.socket.is_none() && overlaps && [own.port, own.port + 1].contains(&at.port)
        };
        for listener in self.extras.listeners.extract_if(1.., is_taken) {
            self.warnings.push(format!(
                "the listener on {} has no effect, because the development server uses that port",
                listener.base.address
            ));
        }
        let tcp = self
            .extras
            .listeners
            .iter()
            .filter(|it| it.socket.is_none());
        let api_addr = self.api_addr.or(Some(defaults.api_addr));
        let api = Advertised::api("api_addr", api_addr, defaults.listeners.first(), true)?;
        let (level, format) = environment.logging(flag_level)?;
        let own_warnings = std::mem::take(&mut self.extras.warnings);
        let config = Config {
            api_addr: api.url,
            cluster_name: self.cluster_name.filter(|name| !name.is_empty()),
            disable_mlock: self.disable_mlock.unwrap_or(true),
            log_level: level.or(self.log_level).unwrap_or("info"),
            log_format: format.or(self.log_format).unwrap_or_default(),
            response_header_node_id: self.response_header_node_id.unwrap_or(false),
            response_header_hostname: self.response_header_hostname.unwrap_or(false),
            pid_file: self.pid_file,
            listeners: tcp.map(|it| it.base.clone()).collect(),
            warnings: [self.notes, defaults.warnings, self.warnings, own_warnings].concat(),
            ..defaults
        };
        Ok((config, self.extras))
    }
}

/// Where entries live, and what raft is there for.
struct Kept {
    raft: StorageConfig,
    shared: Option<SharedStorageConfig>,
    has_raft: bool,
}

impl Kept {
    fn resolve(
        storage: Option<StorageConfig>,
        ha_storage: Option<StorageConfig>,
        shared: Option<SharedDraft>,
        environment: &Environment<'_>,
    ) -> Result<Self, ConfigError> {
        let incomplete = |text: &str| Err(ConfigError::Incomplete(text.to_owned()));
        let (place, raft) = match (storage, ha_storage, &shared) {
            (Some(_), Some(_), _) => {
                return incomplete(
                    "ha_storage cannot be combined with storage \"raft\", which already provides \
                     high availability",
                );
            }
            (Some(raft), None, _) => ("storage", Some(raft)),
            (None, raft, Some(_)) => ("ha_storage", raft),
            (None, _, None) => {
                return incomplete("a storage \"raft\" { path = … } block is missing");
            }
        };
        let has_raft = raft.is_some();
        let mut raft = raft.unwrap_or_default();
        environment.apply_to(&mut raft)?;
        if has_raft && raft.path.is_none() {
            return incomplete(&format!("{place} \"raft\": path is missing"));
        }
        let connection = environment.find("PG_CONNECTION_URL").map(|(_, url)| url);
        let shared = shared.map(|draft| draft.resolve(connection, has_raft));
        Ok(Self {
            raft,
            shared: shared.transpose()?,
            has_raft,
        })
    }
}

pub(super) fn replace<T>(setting: &mut Option<T>, value: Option<T>) {
    if value.is_some() {
        *setting = value;
    }
}

fn log_format(name: &str) -> Option<LogFormat> {
    match name.to_ascii_lowercase().as_str() {
        "" | "standard" => Some(LogFormat::Standard),
        "json" => Some(LogFormat::Json),
        _ => None,
    }
}

const LOG_LEVEL_EXPECTED: &str = "trace, debug, info, warn or error";
const LOG_FORMAT_EXPECTED: &str = "standard or json";

/// The API address as others are told, and its parts.
struct Advertised {
    url: String,
    address: HostPort,
    /// Taken from the listener, for want of anything better.
    is_guess: bool,
}

impl Advertised {
    fn api(
        name: &str,
        configured: Option<String>,
        listener: Option<&ListenerConfig>,
        has_raft: bool,
    ) -> Result<Self, ConfigError> {
        let incomplete = |text: String| Err(ConfigError::Incomplete(text));
        let Some(text) = configured else {
            let address = listener.map_or_else(default_address, |first| first.address.clone());
            if has_raft && listener.is_none() {
                return incomplete("api_addr is missing and there is no TCP listener".into());
            }
            if has_raft && address.is_unspecified() {
                return incomplete(format!(
                    "api_addr is missing and cannot be derived from a listener on {address}"
                ));
            }
            let scheme = if listener.is_some_and(|first| first.tls.is_some()) {
                "https"
            } else {
                "http"
            };
            return Ok(Self {
                url: format!("{scheme}://{address}"),
                address,
                is_guess: true,
            });
        };
        let is_plain = listener.is_some_and(|first| first.tls.is_none());
        let url = super::address::origin_or(if is_plain { "http" } else { "https" }, &text);
        let port = if url.starts_with("http://") { 80 } else { 443 };
        match HostPort::parse_url(&url, port) {
            Some(address) => Ok(Self {
                url,
                address,
                is_guess: false,
            }),
            _ => incomplete(format!(
                "{name}: expected a URL such as \"https://10.0.0.1:8200\", found {text:?}"
            )),
        }
    }
}

fn cluster_address(name: &str, text: &str) -> Result<HostPort, ConfigError> {
    // Peers always use TLS, whatever the scheme says.
    let authority = text.split_once("://").map_or(text, |(_, rest)| rest);
    HostPort::parse_url(authority, 8201).ok_or_else(|| {
        ConfigError::Incomplete(format!(
            "{name}: expected a URL such as \"https://10.0.0.1:8201\", found {text:?}"
        ))
    })
}

/// The port after the API's, where the API is at an address that others can
/// dial. Nobody said that loopback is one: a member recorded under 127.0.0.1
/// is a trap that closes when the second machine joins.
fn guessed_cluster_address(
    api: &Advertised,
    listener: Option<&ListenerConfig>,
) -> Result<HostPort, ConfigError> {
    if api.is_guess {
        if let Some(address) = listener.and_then(|first| first.cluster_address.as_ref())
            && !address.is_unspecified()
        {
            return Ok(address.clone());
        }
        if api.address.is_loopback() {
            let text = "cluster_addr is missing and cannot be derived from a listener on \
                 loopback: set cluster_addr or api_addr";
            return Err(ConfigError::Incomplete(text.into()));
        }
    }
    api.address.next_port().ok_or_else(no_next_port)
}

pub(super) fn no_listener() -> ConfigError {
    ConfigError::Incomplete("a listener \"tcp\" { address = … } block is missing".into())
}

fn no_next_port() -> ConfigError {
    ConfigError::Incomplete(
        "cluster_addr is missing and cannot be derived from port 65535: set cluster_addr".into(),
    )
}

/// Variables by their name without prefix; ours first, then OpenBao's, then
/// Vault's.
pub(super) struct Environment<'a>(pub(super) &'a dyn Fn(&str) -> Option<String>);

const PREFIXES: [&str; 3] = ["HOLDFAST_", "BAO_", "VAULT_"];

impl Environment<'_> {
    /// The log level and format that override those of the files.
    fn logging(
        &self,
        flag_level: Option<&str>,
    ) -> Result<(Option<&'static str>, Option<LogFormat>), ConfigError> {
        let level = match flag_level {
            Some(flag) => Some(log_level(flag).ok_or_else(|| ConfigError::Variable {
                name: "-log-level".into(),
                expected: LOG_LEVEL_EXPECTED.into(),
            })?),
            None => self.parsed("LOG_LEVEL", LOG_LEVEL_EXPECTED, log_level)?,
        };
        Ok((
            level,
            self.parsed("LOG_FORMAT", LOG_FORMAT_EXPECTED, log_format)?,
        ))
    }

    /// The full name and value of the first variable that is set and not empty.
    pub(super) fn find(&self, name: &str) -> Option<(String, String)> {
        PREFIXES.iter().find_map(|prefix| {
            let name = format!("{prefix}{name}");
            let value = (self.0)(&name).filter(|value| !value.is_empty())?;
            Some((name, value))
        })
    }

    /// What to call an address in errors, and its value with templates expanded.
    fn address(
        &self,
        names: &[&str],
        configured: Option<String>,
    ) -> Result<(String, Option<String>), ConfigError> {
        let (name, value) = match names.iter().find_map(|name| self.find(name)) {
            Some((name, value)) => (name, Some(value)),
            None => (names[0].to_ascii_lowercase(), configured),
        };
        match value.as_deref().map(sockaddr::expand).transpose() {
            Ok(value) => Ok((name, value.as_deref().map(super::address::origin))),
            Err(reason) => Err(ConfigError::Incomplete(format!(
                "{name}: expected a usable address template: {reason}"
            ))),
        }
    }

    pub(super) fn parsed<T>(
        &self,
        name: &str,
        expected: &str,
        read: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        let Some((name, value)) = self.find(name) else {
            return Ok(None);
        };
        let wrong = || ConfigError::Variable {
            name,
            expected: expected.to_owned(),
        };
        read(&value).map(Some).ok_or_else(wrong)
    }

    /// Of what nobody should forget that it is set.
    fn warnings(&self) -> Vec<String> {
        let text =
            |(name, _)| format!("{name} is set: autopilot is disabled while this node is active");
        let set = self.find(AUTOPILOT_DISABLE);
        set.map(text).into_iter().collect()
    }

    fn apply_to(&self, storage: &mut StorageConfig) -> Result<(), ConfigError> {
        let expected = "a name of 1 to 128 printable characters";
        replace(
            &mut storage.node_id,
            self.parsed("RAFT_NODE_ID", expected, node_id)?,
        );
        let path = self.find("RAFT_PATH").map(|(_, path)| PathBuf::from(path));
        replace(&mut storage.path, path);
        let name = "RAFT_RETRY_JOIN_AS_NON_VOTER";
        if let Some(value) = self.parsed(name, "true or false", boolean)? {
            storage.retry_join_as_non_voter = value;
        }
        // Whatever its value is, as in real servers.
        storage.autopilot_is_off = self.find(AUTOPILOT_DISABLE).is_some();
        Ok(())
    }
}

const AUTOPILOT_DISABLE: &str = "RAFT_AUTOPILOT_DISABLE";

/// Starting without these would leave the server less protected than configured.
const REFUSED: [(&str, &str); 3] = [
    ("hsm", "use a seal stanza"),
    ("kms", "use a seal stanza"),
    ("entropy", "entropy augmentation is not supported"),
];

/// These configure features that Holdfast lacks, or ask for what it always does.
const IGNORED: &[&str] = &[
    "cache_size",
    "disable_cache",
    "disable_printable_check",
    "disable_sealwrap",
    "disable_indexing",
    "disable_performance_standby",
    "disable_standby_reads",
    "disable_sentinel_trace",
    "raw_storage_endpoint",
    "introspection_endpoint",
    "enable_post_unseal_trace",
    "post_unseal_trace_directory",
    "log_requests_level",
    "plugin_directory",
    "plugin_file_uid",
    "plugin_file_permissions",
    "plugin_tmpdir",
    "plugin_auto_download",
    "plugin_auto_register",
    "plugin_download_behavior",
    "plugin_download_max_size",
    "plugin",
    "unsafe_relative_paths",
    "disable_ssct_tokens",
    "telemetry",
    "experiments",
    "detect_deadlocks",
    "imprecise_lease_role_tracking",
    "unsafe_cross_namespace_identity",
    "allow_unauthenticated_workflows",
    "administrative_namespace_path",
    "license_path",
    "reporting",
    "cluster_cipher_suites",
    "remove_irrevocable_lease_after",
    "feature_flags",
];
