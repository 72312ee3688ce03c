//! One incarnation of a data directory, open in this process.

use std::any::Any;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_formats::error::chain;
use holdfast_node::context::Context;
use holdfast_node::directory::error::NodeError;
use holdfast_node::directory::{Directory, DirectoryLock, renaming, survivors};
use holdfast_node::lifecycle::Lifecycle;
use holdfast_node::lifecycle::opening::Opened;
use holdfast_node::monitor::Monitor;
use holdfast_node::monitor::opening::OpeningBoard;
use holdfast_node::requests::members::Members;
use holdfast_node::snapshots::Snapshots;

use crate::codec::decode_command;
use crate::disk::Disk;
use crate::membership::PeerKeys;
use crate::membership::label::{LEVEL_OF_TABLES, level_of};
use crate::node::autopilot::state::Autopilot;
use crate::node::data::anew::finish_setting_aside;
use crate::node::data::founding::clear_unfinished;
use crate::node::extension::StoreExtension;
use crate::node::options::NodeOptions;
use crate::node::state::machine::StoreMachine;
use crate::node::state::notes_file::NotesFile;
use crate::node::state::reader::value_in;
use crate::node::state::tables::Tables;
use crate::node::state::verifications::{COMPARE, VERIFY};
use crate::node::upkeep::message::StorageMessage;
use crate::node::writes::error::{physical, refused};
use crate::node::writes::limits::Quota;
use crate::node::writes::writer::Writer;
use crate::peer::PortServices;
use crate::physical::verification::{Step, Verification};
use crate::physical::{DATABASE_RECORD, PhysicalError};
use crate::store::View;
use crate::types::{Command, EntryPayload, LogIndex, Operation, Term};

/// With `raft/force-bootstrap`, the host's administrator authorizes one forced bootstrap.
const PERMIT_FILE: &str = "force-bootstrap";

pub(super) struct Instance {
    pub node: Arc<Lifecycle<StoreMachine>>,
    pub store: Arc<StoreExtension>,
    pub writer: Writer,
    /// When it was opened, the directory was that of an `ha_storage` member.
    pub holds_only_elections: bool,
    /// A bootstrap from an archive is incomplete.
    is_founding: AtomicBool,
}

impl Deref for Instance {
    type Target = Context<StoreMachine>;

    fn deref(&self) -> &Self::Target {
        self.node.context()
    }
}

impl Instance {
    /// Opens a locked directory, far enough for a sealed node to read its keys. It takes over the
    /// subscribers, metrics and autopilot settings of a `former` incarnation. Blocks.
    pub fn open(
        options: &NodeOptions,
        (disk, path, lock): (&Arc<dyn Disk>, &Path, DirectoryLock),
        former: Option<&StoreExtension>,
        progress: &OpeningBoard,
    ) -> Result<Self, NodeError> {
        finish_setting_aside(&**disk, path)?;
        clear_unfinished(&**disk, path)?;
        let (settings, name) = (options.settings(), &options.node_id);
        let identity = renaming::open_identity(&**disk, path, name)?;
        let directory = Directory::new(disk, path, identity, &settings);
        let (on_failure, on_refusal) = (options.on_failure.clone(), options.on_refusal.clone());
        let monitor = Monitor::new(on_failure, on_refusal, former.map(|it| &*it.monitor));
        let snapshots = Snapshots::open(&directory, Some(&monitor))?;
        let full_bytes_max = match level_of(&options.label) {
            LEVEL_OF_TABLES.. => options.snapshot.full_bytes_max(),
            _ => u64::MAX,
        };
        let autopilot = Autopilot::new(&options.autopilot, options.autopilot_is_off);
        let fresh = StoreExtension::new(Tables::new(&snapshots, full_bytes_max));
        let notes_file = NotesFile::new(&directory);
        notes_file.load(&fresh.feed.notes);
        let store = Arc::new(StoreExtension {
            notes_file: Some(notes_file),
            autopilot: former.map_or(autopilot, |it| it.autopilot.clone()),
            tally: former.map(|it| it.tally.clone()).unwrap_or_default(),
            monitor: Arc::new(monitor),
            ..fresh
        });
        let opened = store.owners(settings, directory).open(name, progress)?;
        let directory = &opened.context.directory;
        let is_corrupt = opened.recovery.is_none() && directory.contents().has_entries;
        if is_corrupt && opened.context.board.applied() == LogIndex(0) {
            let reason = "no readable state is left to unseal this node with";
            return Err(directory.unrepairable(reason));
        }
        let holds_only_elections = holds_only_elections(&opened);
        let node = Lifecycle::new(opened, lock);
        Ok(Self {
            writer: Writer {
                node: Arc::clone(&node),
                store: Arc::clone(&store),
                quota: Quota::new(options.memory_bytes_max),
                cleanup_turn: Default::default(),
            },
            node,
            store,
            holds_only_elections,
            is_founding: AtomicBool::new(false),
        })
    }

    pub fn is_member(&self) -> bool {
        self.node.has_entries() && !self.is_founding.load(Ordering::Relaxed)
    }

    /// A linearizable read.
    pub async fn read(&self) -> Result<Arc<View>, PhysicalError> {
        let read = self.node.client.read().await;
        read.map(|it| Arc::clone(&it.view)).map_err(physical)
    }

    /// See [`Log::verify`](crate::physical::parts::Log::verify).
    pub async fn verify(self: Arc<Self>, step: Step) -> Result<Verification, PhysicalError> {
        let client = &self.node.client;
        match step {
            Step::Begin => _ = (client.propose(None, VERIFY.clone()).await).map_err(physical)?,
            Step::Enforce => _ = tokio::spawn(Arc::clone(&self).compare_digests()),
            Step::Poll => {}
        }
        let contacts = self
            .store
            .contacts(&client.running().map_err(physical)?.session);
        let (status, _) = self.monitor.status.newest();
        let ask = |id, index| contacts.send(id, StorageMessage::Verify(index));
        Ok((self.store.verifications).poll(&status.membership, contacts.id(), ask))
    }

    async fn compare_digests(self: Arc<Self>) {
        // This node may be the one that stops, so the response leaves first.
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        if let Err(error) = self.node.client.propose(None, COMPARE.clone()).await {
            tracing::warn!(%error, "failed to have the members compare their digests");
        }
    }

    pub fn members(&self) -> Members<'_, StoreMachine> {
        Members(&self.node.client)
    }

    /// Holds the peer keyring, while the cluster port is open.
    pub fn port(&self) -> Option<Arc<PortServices>> {
        let running = self.node.client.running().ok()?;
        let services: Arc<dyn Any + Send + Sync> =
            running.network.as_ref()?.endpoint.services.clone();
        services.downcast().ok()
    }

    /// A node without a network ignores the keys, because its next start brings them again.
    pub fn set_tls_keyring(&self, keys: PeerKeys) -> Result<(), PhysicalError> {
        self.node.client.running().map_err(physical)?;
        let installed = self.port().map(|port| port.tls.install(keys));
        installed.transpose().map(drop).map_err(refused)
    }

    /// A failure stops the node, because the content of `node.json` is then unknown.
    pub async fn mark_founding(&self, founding: bool) -> Result<(), PhysicalError> {
        let marked = self.node.blocking(move |Context { directory: it, .. }| {
            it.identity.mark_founding(&*it.disk, &it.path, founding)
        });
        let marked = marked.await.map_err(physical)?;
        marked.map_err(|error| physical(self.monitor.failure.report(&chain(&error))))?;
        self.is_founding.store(founding, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes [`PERMIT_FILE`] durably, and returns whether it was there.
    pub async fn take_bootstrap_permit(&self) -> Result<bool, PhysicalError> {
        let taken = self.node.blocking(|Context { directory: it, .. }| {
            let folder = it.path.join(survivors::FOLDER);
            if !it.disk.exists(&folder.join(PERMIT_FILE))? {
                return Ok(false);
            }
            it.disk.remove(&folder.join(PERMIT_FILE))?;
            it.disk.sync_dir(&folder).map(|()| true)
        });
        taken.await.map_err(physical)?.map_err(refused)
    }
}

/// Whether this member has taken part in a cluster that stores nothing in Raft. An interrupted init
/// stays in term 2, and a joiner gets the data before its own membership.
fn holds_only_elections(opened: &Opened<StoreMachine>) -> bool {
    let state = opened.state.machine.store.view();
    if value_in(&state, DATABASE_RECORD).is_ok_and(|it| it.is_some()) {
        return true;
    }
    let own = opened.context.directory.identity.id;
    let (mut term, mut membership) = (state.applied_term(), state.membership());
    let entries = opened.recovery.iter().flat_map(|it| &it.recovered.entries);
    for entry in entries.skip_while(|entry| entry.index <= state.applied_index()) {
        term = entry.term;
        match &entry.payload {
            EntryPayload::Command(command) => return puts_database_record(command),
            EntryPayload::Membership(newer) => membership = newer,
            EntryPayload::Noop => {}
        }
    }
    state.is_empty() && Term(2) < term && membership.members.contains_key(&own)
}

fn puts_database_record(command: &[u8]) -> bool {
    let is_record =
        |it: &Operation| matches!(it, Operation::Put { key, .. } if key == DATABASE_RECORD);
    matches!(decode_command(command), Ok(Command::Transaction(it)) if it.operations.iter().any(is_record))
}
