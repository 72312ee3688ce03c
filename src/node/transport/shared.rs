//! The state that a transport's tasks share.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::arrival::Arrivals;
use super::connections::Connections;
use super::credentials::Credentials;
use super::handler::{Handler, Services};
use super::names::PeerNames;
use super::roster::Roster;
use super::settings::TransportSettings;

pub(super) struct Shared {
    pub(super) settings: TransportSettings,
    pub(super) credentials: Arc<Credentials>,
    pub(super) handler: Arc<dyn Handler>,
    pub(super) services: Arc<dyn Services>,
    pub(super) names: PeerNames,
    pub(super) roster: Roster,
    pub(super) connections: Connections,
    pub(super) arrivals: Arrivals,
    pub(super) stop: CancellationToken,
    /// What a shutdown waits for.
    pub(super) tasks: TaskTracker,
    pub(super) runtime: Handle,
}

impl Shared {
    /// Runs `task` until it ends or the transport stops. Callable from any thread.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.tasks.spawn_on(task, &self.runtime);
    }
}
