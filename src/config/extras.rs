//! Settings that the released [`Config`](super::Config) has no field for.

mod audit;
mod registration;

use std::path::PathBuf;
use std::time::Duration;

use super::draft::{Environment, replace};
use super::initialize::Initialize;
use super::seal::{self, SealStanza};
use super::section::Section;
use super::{ConfigError, ListenerConfig, duration};
use crate::http::tls::TlsOptions;
use crate::http::{ListenerOptions, SocketFile, boolean_word};
use crate::physical::bounds::SizeLimits;
use crate::vault::{Seals, Settings, UserLockout};

pub(crate) use registration::Pod;

/// The rest of a server's configuration.
#[derive(Debug, Default)]
pub(crate) struct Extras {
    /// Every listener, TCP and Unix.
    pub(crate) listeners: Vec<FullListener>,
    pub(crate) settings: Settings,
    pub(crate) size_limits: SizeLimits,
    pub(crate) leader_priority: Option<u32>,
    pub(crate) is_drill: bool,
    /// `on_rollback`, if it is set.
    pub(crate) stops_on_rollback: Option<bool>,
    pub(crate) log_file: LogFileConfig,
    pub(crate) disable_core_dumps: bool,
    pub(crate) unauthenticated_bytes_max: Option<usize>,
    pub(crate) seals: Seals,
    pub(crate) initialize: Initialize,
    /// The pod to label, with `service_registration "kubernetes"`.
    pub(crate) pod: Option<Pod>,
    pub(super) warnings: Vec<String>,
    registration: Option<registration::Stanza>,
    seal_stanzas: Vec<SealStanza>,
    request_time_max: Option<Duration>,
    pub(super) serves_ui: bool,
}

/// A listener with all of its settings.
#[derive(Debug)]
pub(crate) struct FullListener {
    pub(crate) base: ListenerConfig,
    /// For `listener "unix"`, in place of the addresses in `base`.
    pub(crate) socket: Option<SocketFile>,
    pub(crate) options: ListenerOptions,
    pub(crate) tls: TlsOptions,
}

impl From<ListenerConfig> for FullListener {
    fn from(base: ListenerConfig) -> Self {
        Self {
            base,
            socket: None,
            options: ListenerOptions::default(),
            tls: TlsOptions::default(),
        }
    }
}

/// `log_file` and `log_rotate_*`.
#[derive(Clone, Debug)]
pub(crate) struct LogFileConfig {
    /// Empty if there is no log file.
    pub(crate) path: PathBuf,
    pub(crate) bytes_max: u64,
    pub(crate) age_max: Duration,
    /// `None` keeps every rotated file.
    pub(crate) archives_max: Option<usize>,
}

impl Default for LogFileConfig {
    fn default() -> Self {
        Self {
            path: PathBuf::new(),
            bytes_max: u64::MAX,
            age_max: Duration::from_secs(24 * 3600),
            archives_max: None,
        }
    }
}

const LEASE_TTL_DEFAULT: Duration = Duration::from_secs(768 * 3600);

impl Extras {
    /// Adds the top-level keys of one file.
    pub(super) fn add(&mut self, top: &mut Section<'_>) -> Result<(), ConfigError> {
        for (key, setting) in [
            ("default_lease_ttl", &mut self.settings.default_lease_ttl),
            ("max_lease_ttl", &mut self.settings.max_lease_ttl),
        ] {
            replace(setting, top.duration(key)?.filter(|ttl| !ttl.is_zero()));
        }
        replace(
            &mut self.request_time_max,
            top.timeout("default_max_request_duration")?,
        );
        let bytes = top.integer("max_unauthenticated_memory", 8 << 20, 1 << 40)?;
        replace(
            &mut self.unauthenticated_bytes_max,
            bytes.map(|bytes| bytes as usize),
        );
        if let Some(disabled) = top.boolean("disable_core_dumps")? {
            self.disable_core_dumps = disabled;
        }
        for key in ["enable_ui", "ui"] {
            self.serves_ui = self.or_warn(top.boolean(key)).unwrap_or(self.serves_ui);
        }
        let registration = self.or_warn(registration::read(top));
        replace(&mut self.registration, registration);
        self.seal_stanzas.extend(seal::read(top)?);
        let log = &mut self.log_file;
        if let Some(path) = top.nonempty("log_file")? {
            log.path = path.into();
        }
        log.bytes_max = top.limit("log_rotate_bytes")?.unwrap_or(log.bytes_max);
        let age = top.parsed("log_rotate_duration", duration::EXPECTED, duration::parse)?;
        log.age_max = age.filter(|age| !age.is_zero()).unwrap_or(log.age_max);
        if let Some(count) = top.signed("log_rotate_max_files")? {
            log.archives_max = (count != 0).then(|| usize::try_from(count).unwrap_or(0));
        }
        audit::add(&mut self.settings.audit, top)?;
        self.initialize.add(top)?;
        self.add_lockouts(top)
    }

    /// Refuses settings that the configured storage cannot honour.
    pub(super) fn check_storage(&self, config: &super::Config) -> Result<(), ConfigError> {
        if self.stops_on_rollback.is_some() && !(config.has_raft && config.shared.is_some()) {
            let text = "on_rollback needs ha_storage \"raft\", whose log records the last write";
            return Err(ConfigError::Incomplete(text.to_owned()));
        }
        Ok(())
    }

    /// For settings whose invalid values must not prevent startup.
    fn or_warn<T>(&mut self, setting: Result<Option<T>, ConfigError>) -> Option<T> {
        setting.unwrap_or_else(|error| {
            let text = match error {
                ConfigError::Incomplete(text) => text,
                other => other.to_string(),
            };
            self.warnings
                .push(format!("{text}; the setting is ignored"));
            None
        })
    }

    fn add_lockouts(&mut self, top: &mut Section<'_>) -> Result<(), ConfigError> {
        const KINDS: [&str; 4] = ["all", "userpass", "approle", "ldap"];
        for block in top.typed_blocks("user_lockout", &KINDS)? {
            let place = format!("user_lockout {:?}", block.label);
            if !KINDS.contains(&block.label.as_str()) {
                let expected = "\"all\", \"userpass\", \"approle\" or \"ldap\"";
                return Err(top.error(
                    block.line,
                    &format!("user_lockout {}", block.label),
                    expected,
                ));
            }
            let mut section = top.nested(place, &block);
            section.ignored(&["type"]);
            let lockout = UserLockout {
                threshold: section.integer("lockout_threshold", 0, u64::MAX)?,
                duration: section.duration("lockout_duration")?,
                counter_reset: section.duration("lockout_counter_reset")?,
                disabled: section.boolean("disable_lockout")?,
            };
            section.finish()?;
            self.settings.user_lockout.insert(block.label, lockout);
        }
        Ok(())
    }

    /// Applies the environment and checks settings against each other.
    pub(super) fn resolve(&mut self, environment: &Environment<'_>) -> Result<(), ConfigError> {
        self.seals = seal::resolve(std::mem::take(&mut self.seal_stanzas), environment)?;
        let disabled = environment.parsed("DISABLE_USER_LOCKOUT", "true or false", boolean_word)?;
        self.settings.disable_user_lockout = disabled.unwrap_or(false);
        audit::check(&self.settings.audit)?;
        self.settings.max_entry_size = Some(self.size_limits.entry_bytes);
        let max = self.settings.max_lease_ttl.unwrap_or(LEASE_TTL_DEFAULT);
        match self.settings.default_lease_ttl {
            Some(default) if max < default => {
                return Err(ConfigError::Incomplete(format!(
                    "default_lease_ttl ({default:?}) must not exceed max_lease_ttl ({max:?})"
                )));
            }
            None if max < LEASE_TTL_DEFAULT => self.settings.default_lease_ttl = Some(max),
            _ => {}
        }
        let pod = self.registration.take().map(|it| it.resolve(environment));
        self.pod = self.or_warn(pod.transpose());
        let serves_ui = self.or_warn(environment.parsed("UI", "true or false", boolean_word));
        for listener in &mut self.listeners {
            listener.options.serves_ui = serves_ui.unwrap_or(self.serves_ui);
            let own = &mut listener.options.request_time_max;
            *own = own.or(self.request_time_max);
        }
        Ok(())
    }
}
