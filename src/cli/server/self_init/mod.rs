//! Self-initialization (D-064). The founder runs the configured requests on a staging vault in
//! memory, and bootstraps its cluster with the result. A failure or a crash thus leaves nothing.

mod evaluation;
mod logins;
mod requests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use evaluation::Pipes;
pub(crate) use evaluation::preview;
use holdfast_server::vault::self_init::{
    adopt, begin, check_founder, mark_staging, report, warn_of_lockout,
};
pub(crate) use logins::lockout_warnings;
pub(crate) use requests::send;
use tokio_util::task::AbortOnDropHandle;

use super::{host, open_router, open_vault};
use crate::cli::storage;
use crate::config::initialize::{Initialize, Step, WITH_HA_STORAGE};
use crate::config::{Config, Extras, HostPort, SharedStorageConfig};
use crate::http::{Router, Spool};
use crate::vault::{InitRequest, Seals, Settings, Vault};

/// The pause between two looks at the other servers grows from the first to the second.
const LOOK_PAUSE: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(2)];
/// The same between two attempts. A request may depend on a service that starts later.
const RETRY_PAUSE: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(120)];
const WAY_IN: &str = "To get a root token, run `holdfast operator generate-root -seal-config=FILE` \
     with access to the seal. That ends this warning, as does writing a policy";

/// What a staging vault shares with the server, and the requests for it.
pub(super) struct SelfInit {
    steps: Vec<Arc<Step>>,
    config: Config,
    settings: Settings,
    seals: Seals,
    is_drill: bool,
    pipes: Pipes,
}

/// Why an attempt created no cluster.
struct Failure {
    /// For `sys/health`, which needs no token.
    summary: String,
    /// Only for the log.
    detail: String,
}

impl Failure {
    fn of<E: Into<anyhow::Error>>(summary: &str) -> impl FnOnce(E) -> Self {
        move |error| Self {
            summary: summary.to_owned(),
            detail: format!("{:#}", error.into()),
        }
    }
}

impl SelfInit {
    /// Takes the `initialize` stanzas, if there are any.
    pub fn of(config: &Config, extras: &mut Extras) -> Option<Self> {
        let stanzas = Some(std::mem::take(&mut extras.initialize)).filter(|it| !it.is_empty())?;
        let mut config = config.clone();
        (config.storage.path, config.storage.bootstrap_expect) = (None, 0);
        config.shared = config.shared.map(|_| SharedStorageConfig::InMemory);
        let (host, port) = ("127.0.0.1".to_owned(), 0);
        config.cluster_listen = HostPort { host, port };
        Some(Self {
            steps: stanzas.steps.into_iter().map(Arc::new).collect(),
            config,
            settings: extras.settings.clone(),
            seals: extras.seals.clone(),
            is_drill: extras.is_drill,
            pipes: Pipes::default(),
        })
    }

    /// Call it after `start_retry_join`, and before the vault serves.
    pub fn start(mut self, vault: &Arc<Vault>, node_id: String) -> AbortOnDropHandle<()> {
        self.config.storage.node_id = Some(node_id);
        begin(vault);
        AbortOnDropHandle::new(tokio::spawn(self.run(Arc::clone(vault))))
    }

    async fn run(self, vault: Arc<Vault>) {
        let (mut look_pause, mut retry_pause) = (LOOK_PAUSE[0], RETRY_PAUSE[0]);
        let (mut retry_at, mut failed) = (Instant::now(), None);
        // A sealed node counts as initialized during a join, which may still fail.
        while vault.health().await.sealed {
            if vault.initialized().await {
                report(&vault, None);
            } else if self.config.shared.is_some() && self.config.has_raft {
                report(&vault, Some(WITH_HA_STORAGE.to_owned()));
            } else if let Err(reason) = check_founder(&vault).await {
                report(
                    &vault,
                    Some(format!("self-initialization is waiting: {reason}")),
                );
            } else {
                if retry_at <= Instant::now() {
                    failed = self.attempt(&vault).await.err().map(logged);
                    retry_at = Instant::now() + retry_pause;
                    retry_pause = (2 * retry_pause).min(RETRY_PAUSE[1]);
                }
                report(&vault, failed.clone());
            }
            tokio::time::sleep(look_pause).await;
            look_pause = (look_pause * 9 / 8).min(LOOK_PAUSE[1]);
        }
        report(&vault, None);
    }

    async fn attempt(&self, vault: &Vault) -> Result<(), Failure> {
        tracing::info!("self-initialization: running the requests on a temporary vault in memory");
        let opened = storage::open(&self.config, &Arc::default(), false).await;
        let opened = opened.map_err(Failure::of("the temporary vault did not open"))?;
        let staging = open_vault(&self.config, Arc::clone(&opened.backend), Arc::default());
        mark_staging(&staging);
        staging.configure(self.settings.clone());
        host::describe(&staging, &self.config, self.is_drill);
        staging.start_auto_unseal(self.seals.clone());
        let router = open_router(&self.config, &opened, &staging, Spool::over(Arc::default()));
        let founded = self.found(vault, &staging, &router).await;
        staging.shutdown().await;
        founded.inspect(|()| tracing::info!("self-initialization has created the cluster"))
    }

    async fn found(&self, vault: &Vault, staging: &Vault, router: &Router) -> Result<(), Failure> {
        let without_keys = InitRequest {
            secret_shares: 0,
            secret_threshold: 0,
            unsupported: Vec::new(),
        };
        let created = staging.init(without_keys).await;
        let created = created.map_err(Failure::of("the keys were not created"))?;
        let sent = requests::run(router, &self.steps, &self.pipes, &created.root_token).await?;
        requests::revoke(router, &created.root_token).await?;
        let warnings = lockout_warnings(&sent);
        if !warnings.is_empty() {
            let warning = format!("{}. {WAY_IN}", warnings.join("; "));
            let stored = warn_of_lockout(staging, &warning).await;
            stored.map_err(Failure::of("the result was not stored"))?;
        }
        // The requests may have taken long.
        let is_founder = check_founder(vault).await.map_err(anyhow::Error::msg);
        is_founder.map_err(Failure::of("the other servers changed during the requests"))?;
        (adopt(vault, staging).await).map_err(Failure::of("the result was not stored"))
    }
}

/// Runs the requests on a development server, which keeps its root token.
pub(crate) async fn configure(
    router: &Router,
    stanzas: Initialize,
    root_token: &str,
) -> anyhow::Result<()> {
    let steps = Vec::from_iter(stanzas.steps.into_iter().map(Arc::new));
    let sent = requests::run(router, &steps, &Pipes::default(), root_token).await;
    sent.map(drop)
        .map_err(|it| anyhow::anyhow!("initialize: {}: {}", it.summary, it.detail))
}

/// Returns the warning for `sys/health`.
fn logged(Failure { summary, detail }: Failure) -> String {
    tracing::error!(error = detail, "self-initialization failed: {summary}");
    format!(
        "self-initialization failed and will be retried: {summary}. The log has the reason. If the \
         configuration is wrong, correct it and restart this node"
    )
}
