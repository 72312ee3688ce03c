//! A node, as an application holds it.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::members::{JoinGrant, JoinRequest, Member, Suffrage};
use super::options::{Options, check, check_member};
use super::status::{self, Role, Status};
use super::tls::Reloader;
use crate::directory::identity::node_number;
use crate::directory::{self, Directory, renaming};
use crate::disk::{Disk, RealDisk};
use crate::error::Error;
use crate::host::hosting::Hosting;
use crate::host::machine::Host;
use crate::host::pace::Pace;
use crate::lifecycle::opening::Owners;
use crate::lifecycle::{Grant, Lifecycle};
use crate::machine::StateMachine;
use crate::monitor::Monitor;
use crate::peers::network::Endpoint;
use crate::persistent::Persistent;
use crate::requests::members::Members;
use crate::snapshots::Snapshots;
use crate::types::{self, ClusterId, Incarnation, LogIndex};

const GRANTED_MEMBERS_MAX: usize = 1024;

/// A member of a Raft cluster, with its log, its snapshots and its connections. Share it in an
/// [`Arc`]. Its methods need a tokio runtime, and a caller may cancel any of them.
pub struct Node<M: StateMachine> {
    pub(super) lifecycle: Arc<Lifecycle<Host<M>>>,
    pub(super) pace: Arc<Pace>,
    endpoint: Endpoint,
    has_failed: watch::Sender<bool>,
    is_stopped: Arc<AtomicBool>,
}

impl<M: StateMachine> Node<M> {
    /// Opens the data directory and recovers the state. `new` makes an empty state machine.
    ///
    /// A member starts at once, or in the background once peers have repaired its corrupt log. A new
    /// node waits for [`Self::bootstrap`] or [`Self::join`].
    pub async fn open(
        options: Options,
        new: impl Fn() -> M + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        Self::open_hosted(options, Hosting::in_memory(new)).await
    }

    /// As [`Self::open`], for a state machine that keeps its state on disk.
    ///
    /// The node calls `open` once, with a folder inside its locked data directory, and drops the
    /// machine when it stops. The machine must be empty at first. It gets only the commands that it
    /// lacks, and if its files are removed, the node builds them again from its snapshot and log.
    ///
    /// A stopped node keeps its last view. If that holds your database open, drop the node before
    /// you open the directory again.
    pub async fn open_persistent(
        options: Options,
        open: impl FnOnce(&Path) -> io::Result<M> + Send + 'static,
    ) -> Result<Self, Error>
    where
        M: Persistent,
    {
        Self::open_hosted(options, Hosting::persistent(open)).await
    }

    async fn open_hosted(options: Options, hosting: Hosting<M>) -> Result<Self, Error> {
        detached(async move {
            let node = tokio::task::spawn_blocking(move || Self::load(&options, hosting));
            let (node, reloader) = node.await.map_err(Error::failed)??;
            tokio::spawn(reloader.run(Arc::downgrade(&node.lifecycle)));
            if node.is_member()
                && let Err(error) = start(&node.lifecycle, node.endpoint.clone()).await
            {
                node.stop().await;
                return Err(error);
            }
            Ok(node)
        })
        .await
    }

    fn load(options: &Options, hosting: Hosting<M>) -> Result<(Self, Reloader), Error> {
        let pace = Arc::default();
        let (settings, listen) = (options.settings()?, options.listen()?);
        let reloader = Reloader::new(&options.tls, &options.address)?;
        let endpoint = options.endpoint(listen, &reloader.credentials);
        let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(RealDisk::new()), &options.directory);
        let lock = directory::lock(&*disk, path).map_err(Error::refused)?;
        let identity = renaming::open_identity(&*disk, path, &options.name);
        let directory = Directory::new(&disk, path, identity.map_err(Error::refused)?, &settings);
        let has_failed = watch::Sender::new(false);
        let signal = has_failed.clone();
        let hook = Arc::new(move |_: &str| _ = signal.send_replace(true));
        let monitor = Arc::new(Monitor::new(hook.clone(), hook, None));
        let owners = Owners {
            snapshots: Snapshots::open(&directory, Some(&monitor)).map_err(Error::failed)?,
            settings,
            directory,
            monitor,
            extension: Arc::new(hosting.paced(&pace)),
        };
        let opened = (owners.open(&options.name, &Default::default())).map_err(Error::failed)?;
        let it = &opened.context.directory;
        // It has lost its vote and its acknowledgements, so it must not act as the same member.
        if it.contents().cluster.is_none() && LogIndex(0) < it.identity.member_since {
            return Err(Error::failed(it.unrepairable("its log is missing")));
        }
        let lifecycle = Lifecycle::new(opened, lock);
        Ok((
            Self {
                lifecycle,
                pace,
                endpoint,
                has_failed,
                is_stopped: Arc::default(),
            },
            reloader,
        ))
    }

    /// Whether this data directory has bootstrapped or joined a cluster.
    pub fn is_member(&self) -> bool {
        let joined_at = self.lifecycle.context().directory.contents().member_since;
        LogIndex(0) < joined_at || self.lifecycle.has_entries()
    }

    /// Creates a cluster with this node as its leader. Repeating that is harmless, unless the node
    /// has lost its directory: it would then create a second cluster.
    pub async fn bootstrap(&self) -> Result<(), Error> {
        let (node, endpoint) = (Arc::clone(&self.lifecycle), self.endpoint.clone());
        // The id follows from the random incarnation, so a call after a crash completes the first.
        let own = &node.context().directory.identity;
        let cluster = (u128::from(own.id.0) << 64 | u128::from(own.incarnation.0)).to_le_bytes();
        let is_repeated = self.belongs_to(cluster);
        detached(async move {
            if is_repeated {
                return start(&node, endpoint).await;
            }
            (node.bootstrap(ClusterId(cluster), &endpoint.advertised)).await?;
            start(&node, endpoint).await?;
            node.await_leadership().await
        })
        .await
    }

    /// The first step of a join. Pass the result to [`Self::admit`] on the leader.
    pub fn join_request(&self, suffrage: Suffrage) -> JoinRequest {
        let own = &self.lifecycle.context().directory.identity;
        JoinRequest {
            name: own.name.clone(),
            address: self.endpoint.advertised.cluster_address.clone(),
            incarnation: own.incarnation.0.to_le_bytes(),
            suffrage,
        }
    }

    /// Adds a member, on the leader. The application must authenticate the request, and may repeat
    /// it. A node with an empty directory replaces a member of its name that is silent for 5 s.
    pub async fn admit(&self, request: JoinRequest) -> Result<JoinGrant, Error> {
        check_member(&request.name, &request.address)?;
        let (id, client) = (node_number(&request.name), &self.lifecycle.client);
        let incarnation = Incarnation(u64::from_le_bytes(request.incarnation));
        let joiner = types::Member {
            name: request.name,
            address: request.address,
            incarnation,
            non_voter: request.suffrage == Suffrage::NonVoter,
        };
        Members(client).admit(joiner).await?;
        let applied = client.context.board.newest();
        let cluster = client.context.directory.contents().cluster;
        let members = &applied.meta.membership.members;
        if members.get(&id).map(|it| it.incarnation) != Some(incarnation) {
            return Err(Error::OutcomeUnknown(
                "the membership has changed meanwhile".into(),
            ));
        }
        if members[&id].non_voter != (request.suffrage == Suffrage::NonVoter) {
            return Err(Error::Refused(
                "the node is already a member with the other suffrage".into(),
            ));
        }
        Ok(JoinGrant {
            cluster: cluster.expect("a leader has a log").0,
            incarnation: request.incarnation,
            member_since: applied.meta.membership_index.0,
            members: (members
                .values()
                .map(|it| (it.name.clone(), it.address.clone())))
            .collect(),
        })
    }

    /// Starts this node with the leader's grant. It catches up in the background, and the leader
    /// then gives it a vote if it asked for one.
    pub async fn join(&self, grant: JoinGrant) -> Result<(), Error> {
        if grant.incarnation != self.join_request(Suffrage::Voter).incarnation {
            return Err(Error::Refused("the grant is for another node".into()));
        }
        check(
            "count of members",
            grant.members.len(),
            2..=GRANTED_MEMBERS_MAX,
        )?;
        let peer = |(name, at): (String, String)| {
            check_member(&name, &at).map(|()| (node_number(&name), at))
        };
        let grant = Grant {
            cluster: ClusterId(grant.cluster),
            member_since: LogIndex(grant.member_since),
            peers: Result::from_iter(grant.members.into_iter().map(peer))?,
        };
        let (node, endpoint) = (Arc::clone(&self.lifecycle), self.endpoint.clone());
        match self.belongs_to(grant.cluster.0) {
            true => detached(async move { start(&node, endpoint).await }).await,
            false => detached(async move { node.join(endpoint, grant).await }).await,
        }
    }

    fn belongs_to(&self, cluster: [u8; 16]) -> bool {
        let known = self.lifecycle.context().directory.contents().cluster;
        known == Some(ClusterId(cluster)) && self.is_member()
    }

    /// A linearizable read, on any member: the view includes every command that any node had
    /// applied before this call. It needs a quorum, and waits for one for 5 s.
    pub async fn read(&self) -> Result<Arc<M::View>, Error> {
        Ok(Arc::clone(&self.lifecycle.client.read().await?.view.view))
    }

    /// What this node has applied. It needs no quorum, and may be arbitrarily old. While the node
    /// replaces a state that has diverged, the view is empty, or for a [`Persistent`] machine still that state.
    pub fn read_stale(&self) -> Arc<M::View> {
        Arc::clone(&self.lifecycle.trusted_view().view)
    }

    /// The members by name, according to this node's log.
    pub fn members(&self) -> Vec<Member> {
        let (status, _) = self.lifecycle.context().monitor.status.newest();
        status::members(&self.lifecycle.client, &status)
    }

    /// Subscribes to this node's status. The receiver has the current one at once. It gets a change
    /// of leadership promptly, and other changes within about 100 ms. It closes after [`Self::stop`], or
    /// when the node is dropped.
    pub fn status(&self) -> watch::Receiver<Status> {
        let (node, client) = (Arc::downgrade(&self.lifecycle), &self.lifecycle.client);
        let mut leadership = client.context.monitor.leadership.subscribe();
        let (sender, receiver) = watch::channel(Status::of(client));
        let is_stopped = Arc::clone(&self.is_stopped);
        tokio::spawn(async move {
            while !sender.is_closed() {
                let _ = timeout(status::INTERVAL, leadership.changed()).await;
                let node = node
                    .upgrade()
                    .filter(|_| !is_stopped.load(Ordering::Relaxed));
                let Some(next) = node.map(|it| Status::of(&it.client)) else {
                    return sender.send_modify(|it| it.role = Role::Stopped);
                };
                sender.send_if_modified(|it| std::mem::replace(it, next) != *it);
            }
        });
        receiver
    }

    /// Takes a snapshot of all that this node has applied, unless it has one, and returns its index
    /// once it is durable. Commands go on meanwhile.
    pub async fn snapshot(&self) -> Result<u64, Error> {
        self.lifecycle.client.snapshot().await.map(|index| index.0)
    }

    /// The leader, if this node knows one.
    pub fn leader(&self) -> Option<Member> {
        self.members().into_iter().find(|member| member.is_leader)
    }

    /// Gives a member a vote once it has caught up, or takes it, on the leader. To lose its own
    /// vote, the leader transfers leadership and returns [`Error::NotLeader`].
    pub async fn set_suffrage(&self, name: &str, suffrage: Suffrage) -> Result<(), Error> {
        match suffrage {
            Suffrage::Voter => Members(&self.lifecycle.client).promote(name, false).await,
            Suffrage::NonVoter => Members(&self.lifecycle.client).demote(name, false).await,
        }
    }

    /// Removes a member if there is one, on the leader. It can return only with an empty directory.
    /// To remove itself, the leader transfers leadership and returns [`Error::NotLeader`].
    pub async fn remove(&self, name: &str) -> Result<(), Error> {
        Members(&self.lifecycle.client).remove(name, false).await
    }

    /// Hands leadership to a voter, or with `None` to the most advanced one, on the leader. It
    /// succeeds only once that voter leads.
    pub async fn transfer_leadership(&self, name: Option<&str>) -> Result<(), Error> {
        Members(&self.lifecycle.client).transfer(name).await
    }

    /// Waits until the node can serve no more: its disk or its state machine has failed, its peers
    /// refuse its directory as a copy, or it was removed. The process should then exit. [`Self::stop`] is
    /// no failure, and does not end the wait.
    pub async fn failure(&self) -> Error {
        let monitor = &self.lifecycle.context().monitor;
        let (mut failed, mut leadership) =
            (self.has_failed.subscribe(), monitor.leadership.subscribe());
        let removed = Error::Refused("this node was removed from its cluster".into());
        tokio::select! {
            _ = failed.wait_for(|it| *it) => monitor.failure.or_stopped(),
            _ = leadership.wait_for(|it| it.removed) => removed,
        }
    }

    /// Stops the node for good, and frees its port and its directory. Dropping it does the same in
    /// the background. Killing the process is safe too. If the disk or the state machine makes no
    /// progress for 10 s, this returns, and the directory stays locked until they do.
    pub async fn stop(&self) {
        let _ = self.close().await;
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Uses a thread of its own, because the caller's runtime may be shutting down.
    fn close(&self) -> oneshot::Receiver<()> {
        let (node, (closed, receiver)) = (Arc::clone(&self.lifecycle), oneshot::channel());
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build();
            drop(
                runtime
                    .expect("it needs no resource")
                    .block_on(node.close()),
            );
            closed.send(())
        });
        receiver
    }
}

impl<M: StateMachine> Drop for Node<M> {
    fn drop(&mut self) {
        // A stopped node drops its last view right here, which may close a database.
        if !self.is_stopped.load(Ordering::Relaxed) {
            self.close();
        }
    }
}

/// Starts a member. `node.json` first records that it is one, so that a lost log is noticed.
async fn start<M: StateMachine>(node: &Arc<Lifecycle<M>>, endpoint: Endpoint) -> Result<(), Error> {
    if node.context().directory.contents().member_since == LogIndex(0) {
        (node.blocking(|it| it.directory.mark_joined(LogIndex(1)))).await??;
    }
    node.start(endpoint).await.map(drop)
}

/// Runs `work` to its end even if the caller is cancelled.
async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    tokio::spawn(work).await.map_err(Error::failed)?
}
