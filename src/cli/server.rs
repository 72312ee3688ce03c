//! `holdfast server`: a configuration becomes a node, a vault over it and
//! listeners before it; signals end or reload them.

mod host;
mod registration;
mod sanitized;
pub(super) mod self_init;
mod summary;
mod systemd;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::registration::Registration;
use self::self_init::SelfInit;
use super::connect::{DiscoveredLeader, NodeDial};
use super::descriptors::client_descriptors;
use super::signals::{Signals, Wish};
use super::storage::Opened;
use super::{ServerFlags, dev, foreign, logging, memory, node_headers, storage, version};
use crate::config::{self, Config, Extras, FullListener, LogFormat, RetryJoin, StorageConfig};
use crate::discovery::AskedBy;
use crate::http::diagnostics::{Logs, Process};
use crate::http::forward;
use crate::http::server::{Listener, serve};
use crate::http::tls::ReloadableTls;
use crate::http::{Arrival, Before, Entrance, Identity, Router, Spool};
use crate::node::RaftNode;
use crate::peer;
use crate::physical::Backend;
use crate::vault::{
    AutoJoinTarget, COMPATIBLE_VERSION, JoinTarget, PemFiles, Scratch, Vault, VaultOptions,
    VaultParts, refuse_migrating,
};

/// How long a request that was certainly not executed waits for a leader.
const HOLD_TIME_MAX: Duration = Duration::from_secs(3);
/// How long requests may go on after the server was told to stop.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// How long handing over leadership and sealing may take.
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(10);

/// Runs until a signal ends it.
///
/// # Errors
/// Configuration, data directory, addresses, certificates.
pub(super) async fn run(flags: &ServerFlags) -> anyhow::Result<()> {
    let mut signals = Signals::listen(flags.exit_with_parent.is_some())?;
    let (config, extras) = load(flags)?;
    let logs = start_logging(&config, &extras)?;
    protect_memory(&config, &extras)?;
    // Opening storage can wait indefinitely, and is safe to interrupt as in a crash.
    let server = tokio::select! {
        started = Server::start(config, extras, logs) => started?,
        wish = signals.exit() => {
            systemd::stopping();
            tracing::info!("stopped before storage was open");
            if let (Wish::Orphaned, Some(folder)) = (wish, &flags.exit_with_parent) {
                super::cluster::remove_folder(folder);
            }
            return Ok(());
        }
    };
    summary::print(&server).await;
    loop {
        match signals.next().await {
            Wish::Reload => server.reload(flags),
            Wish::Stop => {
                server.stop().await;
                return Ok(());
            }
            Wish::Orphaned => {
                tracing::warn!("parent process exited; shutting down");
                server.close().await;
                if let Some(folder) = &flags.exit_with_parent {
                    super::cluster::remove_folder(folder);
                }
                return Ok(());
            }
        }
    }
}

pub(super) fn start_logging(config: &Config, extras: &Extras) -> anyhow::Result<Arc<Logs>> {
    let logs = logging::start_with_file(config.log_level, config.log_format, &extras.log_file)?;
    tracing::info!(version = version(), "starting");
    for warning in &config.warnings {
        tracing::warn!("configuration: {warning}");
    }
    Ok(logs)
}

pub(super) fn protect_memory(config: &Config, extras: &Extras) -> anyhow::Result<()> {
    if config.disable_mlock {
        tracing::debug!("memory is not locked, as configured");
    } else {
        memory::lock();
    }
    if extras.disable_core_dumps {
        memory::disable_core_dumps().context("disable_core_dumps")?;
    }
    Ok(())
}

pub(super) fn load(flags: &ServerFlags) -> anyhow::Result<(Config, Extras)> {
    let environment = |name: &str| std::env::var(name).ok();
    let mut paths = flags.config.clone();
    if paths.is_empty() && !flags.is_dev() {
        let set =
            |prefix| environment(&format!("{prefix}_CONFIG_PATH")).filter(|path| !path.is_empty());
        paths.extend(
            ["HOLDFAST", "BAO", "VAULT"]
                .into_iter()
                .find_map(set)
                .map(PathBuf::from),
        );
    }
    let level = flags.log_level.as_deref();
    let (mut config, mut extras) = match flags.is_dev() {
        true => config::load_for_dev(dev::defaults(flags)?, &paths, &environment, level)?,
        false => config::load_with_extras(&paths, &environment, level)?,
    };
    config.log_format = match flags.log_format.as_deref() {
        Some("json") => LogFormat::Json,
        Some(_) => LogFormat::Standard,
        None => config.log_format,
    };
    if let Some(path) = &flags.log_file {
        extras.log_file.path.clone_from(path);
    }
    Ok((config, extras))
}

/// A running server.
pub(super) struct Server {
    /// Its vault.
    pub vault: Arc<Vault>,
    pub router: Arc<Router>,
    node: Option<Arc<RaftNode>>,
    entrance: Arc<Entrance>,
    config: Config,
    /// The settings that hold no secret.
    sanitized: serde_json::Value,
    logs: Arc<Logs>,
    tls: Vec<Arc<ReloadableTls>>,
    stop: CancellationToken,
    listeners: JoinSet<()>,
    registration: Option<Registration>,
    self_init: Option<AbortOnDropHandle<()>>,
}

impl Server {
    /// Opens storage, binds, serves; sealed.
    ///
    /// # Errors
    /// See [`run`].
    pub async fn start(config: Config, extras: Extras, logs: Arc<Logs>) -> anyhow::Result<Self> {
        let server = Self::prepare(config, extras, logs).await?;
        server.open();
        Ok(server)
    }

    /// Lets clients in.
    pub fn open(&self) {
        self.entrance.open(Arc::clone(&self.router));
        self.registration
            .iter()
            .for_each(|it| it.follow(&self.vault));
        tracing::info!("storage is open");
        systemd::ready();
    }

    /// As [`Self::start`], but the listeners report a starting node until [`Self::open`].
    pub async fn prepare(
        mut config: Config,
        mut extras: Extras,
        logs: Arc<Logs>,
    ) -> anyhow::Result<Self> {
        foreign::check_server(&config)?;
        extras.size_limits.enforce();
        if config.has_raft {
            choose_cluster_listener(&mut config);
        }
        let mut sanitized = sanitized::of(&config, &extras);
        let self_init = SelfInit::of(&config, &mut extras);
        let (bound, tls) = bind_all(extras.listeners).await?;
        let board = Arc::default();
        let node_id = config.storage.node_id.as_deref().unwrap_or_default();
        let before = Before {
            identity: identity(&config, node_id),
            initialized: storage::seems_initialized(&config),
            board: Arc::clone(&board),
            hold_time_max: HOLD_TIME_MAX,
            begun: Instant::now(),
        };
        let register = |pod| Registration::start(pod, before.initialized);
        let registration = extras.pod.map(register);
        let entrance = Entrance::before_with_seal(before, extras.seals.kind());
        let (stop, mut listeners) = (CancellationToken::new(), JoinSet::new());
        for listener in bound {
            let entrance = Arc::clone(&entrance);
            listeners.spawn(serve(listener, entrance, stop.clone(), DRAIN_TIME_MAX));
        }
        let opened = storage::open(&config, &board, extras.is_drill).await?;
        opened.configure(extras.leader_priority, extras.stops_on_rollback);
        match refuse_migrating(opened.backend.as_ref()).await {
            // A restore may have emptied the table. Health says so, and the unseal checks again.
            Ok(()) | Err(crate::vault::VaultError::Physical(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let scratch = Arc::new(scratch(&config, &opened));
        let vault = open_vault(&config, Arc::clone(&opened.backend), Arc::clone(&scratch));
        vault.configure(extras.settings);
        host::describe(&vault, &config, extras.is_drill);
        vault.start_auto_unseal(extras.seals);
        holdfast_server::vault::diagnostics::record_version(&vault);
        // Before any client can ask for a new cluster.
        start_retry_join(&vault, &config.storage).await?;
        let self_init = self_init.map(|it| it.start(&vault, opened.backend.node_id()));
        let router = open_router(&config, &opened, &vault, Spool::over(scratch));
        router.limit_unauthenticated_memory(extras.unauthenticated_bytes_max);
        sanitized["node_id"] = opened.backend.node_id().into();
        router.process.get_or_init(|| Process {
            logs: Arc::clone(&logs),
            configuration: sanitized.clone(),
            data_directory: config.storage.path.clone(),
        });
        config.pid_file.as_deref().map_or(Ok(()), write_pid_file)?;
        Ok(Self {
            vault,
            router,
            node: opened.node,
            entrance,
            config,
            sanitized,
            logs,
            tls,
            stop,
            listeners,
            registration,
            self_init,
        })
    }

    /// Reads certificates, audit devices, seal credentials and the log level again; what cannot
    /// be read leaves things as they are.
    pub fn reload(&self, flags: &ServerFlags) {
        systemd::reloading();
        for tls in &self.tls {
            match tls.reload() {
                Ok(()) => tracing::info!("certificates reloaded"),
                Err(error) => tracing::error!(%error, "failed to reload certificates"),
            }
        }
        let loaded = load(flags);
        let audit = loaded
            .as_ref()
            .map(|(_, extras)| extras.settings.audit.clone());
        self.vault.reload_audit(audit.ok());
        match loaded {
            Ok((config, extras)) => {
                self.logs.configure(logging::level_of(config.log_level));
                tracing::info!(level = config.log_level, "log level set");
                holdfast_server::vault::reload_seal_credentials(&self.vault, extras.seals);
            }
            Err(error) => tracing::error!(%error, "failed to reload configuration"),
        }
        systemd::ready();
    }

    /// Takes no more connections, lets requests finish, hands over leadership,
    /// seals.
    pub async fn stop(mut self) {
        tracing::info!("stopping");
        systemd::stopping();
        drop(self.self_init);
        let deregistration = self.registration.map(|it| tokio::spawn(it.stop()));
        self.logs.close();
        holdfast_server::vault::streams::close(&self.vault);
        self.stop.cancel();
        let direct = async { while self.listeners.join_next().await.is_some() {} };
        let forwarded = &self.router.forwarded;
        tokio::join!(direct, forwarded.await_present(DRAIN_TIME_MAX));
        forwarded.close().await;
        if tokio::time::timeout(SHUTDOWN_TIME_MAX, self.vault.shutdown())
            .await
            .is_err()
        {
            tracing::warn!("timed out sealing the vault");
        }
        forwarded.flush().await;
        if let Some(deregistration) = deregistration {
            let _ = deregistration.await;
        }
        if let Some(path) = &self.config.pid_file
            && std::fs::symlink_metadata(path).is_ok_and(|file| file.is_file())
            && let Err(error) = std::fs::remove_file(path)
        {
            tracing::warn!(%error, "failed to remove pid file");
        }
        tracing::info!("stopped");
    }

    /// As [`Self::stop`], and waits for background work, so that the data directory can be removed.
    pub async fn close(mut self) {
        let node = self.node.take();
        self.stop().await;
        if let Some(node) = node {
            holdfast_cluster::node::close(&node).await;
        }
    }
}

async fn start_retry_join(vault: &Arc<Vault>, storage: &StorageConfig) -> anyhow::Result<()> {
    let targets: anyhow::Result<Vec<_>> = storage.retry_join.iter().map(join_target).collect();
    let non_voter = storage.retry_join_as_non_voter;
    vault.start_retry_join(targets?, non_voter).await;
    Ok(())
}

/// Binds every listener, and returns their TLS settings for reloads.
async fn bind_all(
    listeners: Vec<FullListener>,
) -> anyhow::Result<(Vec<Listener>, Vec<Arc<ReloadableTls>>)> {
    let (mut bound, mut tls, slots) = (Vec::new(), Vec::new(), client_descriptors());
    for listener in listeners {
        let listener = bind(listener, &mut tls).await?;
        bound.push(listener.with_descriptors(Arc::clone(&slots)));
    }
    Ok((bound, tls))
}

fn write_pid_file(path: &std::path::Path) -> anyhow::Result<()> {
    std::fs::write(path, format!("{}\n", std::process::id()))
        .with_context(|| format!("failed to write pid file {}", path.display()))
}

/// Binds one listener, and adds its certificates to those that SIGHUP reloads.
async fn bind(
    configured: FullListener,
    reloadable: &mut Vec<Arc<ReloadableTls>>,
) -> anyhow::Result<Listener> {
    let FullListener {
        base,
        socket,
        options,
        tls,
    } = configured;
    let interval = tls.reload_interval;
    let load = |files| ReloadableTls::load_with(files, tls).map(Arc::new);
    let tls = base.tls.map(load).transpose()?;
    reloadable.extend(tls.clone());
    if let (Some(tls), Some(interval)) = (&tls, interval) {
        tokio::spawn(reload_periodically(Arc::downgrade(tls), interval));
    }
    let scheme = tls.as_ref().map_or("http", |_| "https");
    let (address, bound) = match socket {
        Some(file) => (
            file.path.display().to_string(),
            Listener::bind_unix(file, base.limits).await,
        ),
        None => {
            let address = base.address.to_string();
            let resolved = base
                .address
                .resolve()
                .with_context(|| format!("failed to look up {address}"))?;
            (address, Listener::bind(resolved, tls, base.limits).await)
        }
    };
    let bound = bound.with_context(|| format!("failed to listen on {address}"))?;
    tracing::info!(%address, scheme, "listening");
    Ok(bound
        .with_options(options)
        .with_metrics(base.metrics)
        .with_open_root_generation(base.open_root_generation))
}

async fn reload_periodically(tls: std::sync::Weak<ReloadableTls>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        let Some(tls) = tls.upgrade() else { return };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || tls.reload()).await {
            tracing::error!(%error, "failed to reload certificates");
        }
    }
}

/// Chooses among several listeners again, now that names can be looked up.
fn choose_cluster_listener(config: &mut Config) {
    let advertised = &config.cluster_addr;
    let ip = |address: &config::HostPort| address.resolve().ok().map(|found| found.ip());
    if 1 < config.listeners.len()
        && let Some(address) = config::cluster_listen(&config.listeners, advertised, ip)
    {
        config.cluster_listen = address;
    }
    let listen = &config.cluster_listen;
    let is_ip = |host: &str| host.parse::<std::net::IpAddr>().is_ok();
    let other_host =
        is_ip(&listen.host) && is_ip(&advertised.host) && listen.host != advertised.host;
    if listen.port != advertised.port || other_host && !listen.is_unspecified() {
        tracing::warn!(
            "peers dial cluster_addr {advertised}, but this node accepts them on {listen}; \
             unless that traffic is forwarded, set cluster_address in the listener"
        );
    }
}

fn open_vault(config: &Config, backend: Arc<dyn Backend>, scratch: Arc<Scratch>) -> Arc<Vault> {
    let options = VaultOptions {
        version: COMPATIBLE_VERSION.into(),
        cluster_name: config.cluster_name.clone(),
        api_address: config.api_addr.clone(),
        cluster_address: config.cluster_addr.to_string(),
        plain_keyring_over_http: config.storage.plain_keyring_over_http,
        keyring_rotation_period: config.storage.keyring_rotation_period.unwrap_or_default(),
        bootstrap_expect: config.storage.bootstrap_expect,
        autopilot_is_off: config.storage.autopilot_is_off,
        ..VaultOptions::default()
    };
    let parts = VaultParts {
        leader_api: Arc::new(DiscoveredLeader),
        generate_peer_keyring: peer_keyring,
        scratch,
    };
    Vault::with_parts(backend, options, parts)
}

fn peer_keyring() -> Vec<u8> {
    let keyring = peer::tls::generate_keyring();
    keyring
        .expect("generating a key needs nothing that can be missing")
        .to_vec()
}

fn identity(config: &Config, node_id: &str) -> Identity {
    Identity {
        version: COMPATIBLE_VERSION.into(),
        holdfast_version: env!("CARGO_PKG_VERSION").into(),
        build_date: BUILD_DATE.into(),
        storage_type: storage::name(config).into(),
        headers: node_headers::of(config, node_id),
    }
}

fn open_router(config: &Config, opened: &Opened, vault: &Arc<Vault>, spool: Spool) -> Arc<Router> {
    let forwarder = Arc::new(forward::Client::new(NodeDial(opened.node.clone())));
    let router = Router::new(
        Arc::new(Arc::clone(vault)),
        forwarder,
        identity(config, &opened.backend.node_id()),
        spool,
        HOLD_TIME_MAX,
    );
    let Some(node) = &opened.node else {
        return router;
    };
    node.set_link_acceptor(vault.dr_acceptor());
    let serving = Arc::downgrade(&router);
    node.set_forward_handler(Arc::new(move |_, stream| {
        let router = serving.upgrade();
        let arrival = Arrival {
            // The listener that took the request has applied its own limit.
            body_bytes_max: config::REQUEST_BYTES_CEILING,
            ..Arrival::from_peer(peer::vouches_for_words(&stream))
        };
        Box::pin(async move {
            if let Some(router) = router {
                forward::serve(stream, router, arrival).await;
            }
        })
    }));
    router
}

/// To be called once storage is open: then no other server uses its directory.
fn scratch(config: &Config, opened: &Opened) -> Scratch {
    match (&config.shared, &config.storage.path, opened.node.clone()) {
        (None, Some(path), Some(node)) => Scratch::within(path, move || node.room_needed()),
        // No archive is restored into shared storage.
        _ => Scratch::default(),
    }
}

/// Reported as build and commit date; a release sets it.
const BUILD_DATE: &str = match option_env!("HOLDFAST_BUILD_DATE") {
    Some(date) => date,
    None => "2026-11-23T00:00:00Z",
};

/// Certificates and keys stay in their files until somebody is asked.
fn join_target(stanza: &RetryJoin) -> anyhow::Result<JoinTarget> {
    let (scheme, port) = (stanza.auto_join_scheme.as_str(), stanza.auto_join_port);
    let auto_join = AutoJoinTarget::new(stanza.auto_join.clone(), AskedBy::Operator, scheme, port)
        .map_err(|reason| anyhow::anyhow!("retry_join: {reason}"))?;
    let file = |path: &Option<PathBuf>| {
        let path = path.as_ref().map(|path| path.display().to_string());
        path.unwrap_or_default()
    };
    Ok(JoinTarget {
        auto_join: Some(auto_join).filter(|auto_join| !auto_join.text.is_empty()),
        leader_api_addr: stanza.leader_api_addr.clone(),
        leader_ca_cert: stanza.leader_ca_cert.clone(),
        leader_client_cert: stanza.leader_client_cert.clone(),
        leader_client_key: stanza.leader_client_key.clone(),
        leader_tls_servername: stanza.leader_tls_servername.clone(),
        files: PemFiles {
            ca_cert: file(&stanza.leader_ca_cert_file),
            client_cert: file(&stanza.leader_client_cert_file),
            client_key: file(&stanza.leader_client_key_file),
        },
    })
}
