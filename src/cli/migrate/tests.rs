//! Migrations between storages in memory, and into a raft directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::copying::{Copied, Migration};
use super::destination::Destination;
use super::mark::MARK_KEY;
use super::source::{Content, Source};
use crate::config::{HostPort, MigrationConfig, MigrationStorage, StorageConfig};
use crate::membership::PeerKeys;
use crate::node::DataDirectory;
use crate::physical::{Backend, BoxFuture, PeerInfo, Physical, PhysicalError, Reader};
use crate::shared::fence::{FENCE_KEY, Fence};
use crate::shared::journal::Journal;
use crate::shared::{Change, SharedBackend, SharedStorage, StepError, Succession};
use crate::types::{Operation, Outcome, Pair, StoredValue, Transaction};
use crate::vault::refuse_migrating;

/// Storage to which something happens after some pages.
struct Ending {
    journal: Arc<Journal>,
    pages_left: AtomicUsize,
    /// An OpenBao writes to it, which knows of no fence. Otherwise it is out of
    /// reach, as when the process is killed.
    is_written_to: bool,
}

impl Ending {
    fn after(pages: usize, journal: &Arc<Journal>) -> Arc<Self> {
        Arc::new(Self {
            journal: Arc::clone(journal),
            pages_left: AtomicUsize::new(pages),
            is_written_to: false,
        })
    }
}

impl SharedStorage for Ending {
    fn picture(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        self.journal.picture()
    }

    fn values<'a>(
        &'a self,
        keys: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<StoredValue>>, PhysicalError>> {
        self.journal.values(keys)
    }

    fn page<'a>(
        &'a self,
        after: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<Pair>, PhysicalError>> {
        let left = self.pages_left.fetch_sub(1, Ordering::Relaxed);
        Box::pin(async move {
            if left == 0 && !self.is_written_to {
                return Err(PhysicalError::NotRunning);
            }
            if left == 0 {
                let entry = ("logical/00001".to_owned(), Some("renewed"));
                change(&self.journal, &[entry]).await;
            }
            self.journal.page(after).await
        })
    }

    fn step<'a>(
        &'a self,
        expected: &'a [u8],
        next: &'a [u8],
        changes: &'a [Change<'a>],
    ) -> BoxFuture<'a, Result<bool, StepError>> {
        self.journal.step(expected, next, changes)
    }

    fn seize<'a>(
        &'a self,
        succession: &'a Succession<'a>,
    ) -> BoxFuture<'a, Result<Vec<u8>, PhysicalError>> {
        self.journal.seize(succession)
    }
}

/// As storage that no cluster has.
async fn free(journal: &Journal) -> Vec<u8> {
    let fence = journal.seize(&|_| Ok(Fence::default().to_bytes())).await;
    fence.unwrap()
}

async fn change(journal: &Journal, changes: &[(String, Option<&str>)]) {
    let fence = journal.values(&[FENCE_KEY]).await.unwrap().pop().flatten();
    let fence = match fence {
        Some(fence) => fence.to_vec(),
        None => free(journal).await,
    };
    let changes = changes.iter().map(|(key, value)| Change {
        key,
        value: value.map(str::as_bytes),
    });
    let changes: Vec<_> = changes.collect();
    assert!(journal.step(&fence, &fence, &changes).await.unwrap());
}

const FENCE: &str = r#"{"cluster":"c","term":3,"holder":"n1","sequence":9,"stamp":"s"}"#;

/// A vault of five pages, with what is its storage's own.
async fn vault() -> Arc<Journal> {
    let journal = Journal::in_memory();
    let entry = |number| (format!("logical/{number:05}"), Some("ciphertext"));
    let own = ["core/lock", "core/raft/tls", "core/raft/tls-succession"];
    let own = own.map(|key| (key.to_owned(), Some("own")));
    let entries: Vec<_> = (0..4_500).map(entry).chain(own).collect();
    change(&journal, &entries).await;
    let fence = FENCE.as_bytes().to_vec();
    journal.seize(&move |_| Ok(fence.clone())).await.unwrap();
    journal
}

async fn migrate(source: &mut Source, to: &Destination, from: &str) -> Result<Copied, String> {
    let mut migration = Migration::new(source, to, from);
    migration.writes_max = 3;
    let copied = migration.run().await;
    source.release().await.unwrap();
    copied.map_err(|error| format!("{error:#}"))
}

/// Nobody is there who could answer.
fn source(storage: Arc<dyn SharedStorage>) -> Source {
    named("a vault", storage)
}

fn named(place: &str, storage: Arc<dyn SharedStorage>) -> Source {
    let mut source = Source::new(place.into(), Content::Shared(storage));
    source.answer_wait = Duration::ZERO;
    source
}

async fn value(journal: &Journal, key: &str) -> Option<String> {
    let value = journal.values(&[key]).await.unwrap().pop().flatten();
    value.map(|value| String::from_utf8(value.to_vec()).unwrap())
}

/// What a server says that is started on it.
async fn start(journal: &Arc<Journal>) -> Result<(), String> {
    let backend = SharedBackend::new(Arc::clone(journal) as _, None, PeerInfo::default());
    let started = refuse_migrating(backend.as_ref()).await;
    started.map_err(|error| error.to_string())
}

#[tokio::test]
async fn copy_has_the_vault_and_not_the_life_of_its_storage() {
    let (from, to) = (vault().await, Journal::in_memory());
    let copied = migrate(
        &mut source(from.clone()),
        &Destination::over(to.clone()),
        "",
    )
    .await;
    let copied = copied.unwrap();
    assert_eq!((copied.source.entries, copied.before), (4_500, 0));
    assert_eq!(copied.source, copied.destination);
    assert_eq!(
        value(&to, "logical/04499").await.as_deref(),
        Some("ciphertext")
    );
    for own in [
        "core/lock",
        "core/raft/tls",
        "core/raft/tls-succession",
        MARK_KEY,
    ] {
        assert_eq!(value(&to, own).await, None, "{own}");
    }
    assert_eq!(value(&from, MARK_KEY).await, None);
    let fence = value(&from, FENCE_KEY).await.unwrap();
    assert!(fence.contains("\"cluster\":\"c\",\"term\":3"), "{fence}");
    start(&to).await.unwrap();
    // Once more: there is nothing to do.
    let again = migrate(&mut source(from), &Destination::over(to), "").await;
    assert_eq!(again.unwrap().before, 4_500);
}

/// The user's pain: hours of copying, and an interruption begins them anew.
#[tokio::test]
async fn interrupted_copy_is_gone_on_with_and_no_server_takes_it_for_whole() {
    let (from, to) = (vault().await, Journal::in_memory());
    // Six to measure it, the last one empty; then three of the copy.
    let broken = migrate(
        &mut source(Ending::after(6 + 3, &from)),
        &Destination::over(to.clone()),
        "",
    )
    .await;
    assert!(broken.is_err());
    let refused = start(&to).await.unwrap_err();
    assert!(
        refused.contains("an unfinished copy of a vault"),
        "{refused}"
    );

    let other = Journal::in_memory();
    change(&other, &[("a".into(), Some("b"))]).await;
    let mut stranger = named("another", other);
    let refused = migrate(&mut stranger, &Destination::over(to.clone()), "").await;
    let refused = refused.unwrap_err();
    assert!(
        refused.contains("an unfinished copy of a vault, not of another"),
        "{refused}"
    );

    // Else it would remove what is there, and call the rest a vault.
    let refused = migrate(
        &mut source(from.clone()),
        &Destination::over(to.clone()),
        "logical/04000",
    )
    .await;
    let refused = refused.unwrap_err();
    assert!(refused.contains("-start=\"\""), "{refused}");
    assert!(value(&to, "logical/00000").await.is_some());

    // Writes of the first run may have been under way when it ended.
    let copied = migrate(&mut source(from), &Destination::over(to.clone()), "")
        .await
        .unwrap();
    assert_eq!(copied.source, copied.destination);
    start(&to).await.unwrap();
}

#[tokio::test]
async fn source_that_changed_since_is_copied_anew() {
    let (from, to) = (vault().await, Journal::in_memory());
    let broken = migrate(
        &mut source(Ending::after(6 + 4, &from)),
        &Destination::over(to.clone()),
        "",
    )
    .await;
    assert!(broken.is_err());
    change(&from, &[("logical/00001".into(), None)]).await;
    let copied = migrate(&mut source(from), &Destination::over(to.clone()), "")
        .await
        .unwrap();
    assert_eq!((copied.destination.entries, copied.before), (4_499, 0));
    assert_eq!(value(&to, "logical/00001").await, None);
}

#[tokio::test]
async fn writes_of_a_server_that_knows_no_fence_are_noticed() {
    let (from, to) = (vault().await, Journal::in_memory());
    let written = Ending {
        journal: Arc::clone(&from),
        pages_left: AtomicUsize::new(6 + 3),
        is_written_to: true,
    };
    let refused = migrate(
        &mut source(Arc::new(written)),
        &Destination::over(to.clone()),
        "",
    )
    .await;
    let refused = refused.unwrap_err();
    assert!(
        refused.contains("a server wrote to storage_source"),
        "{refused}"
    );
    assert!(start(&to).await.is_err());
    let copied = migrate(&mut source(from), &Destination::over(to.clone()), "")
        .await
        .unwrap();
    assert_eq!(copied.source, copied.destination);
    assert_eq!(
        value(&to, "logical/00001").await.as_deref(),
        Some("renewed")
    );
}

#[tokio::test]
async fn destination_with_other_data_and_locked_source_are_refused() {
    let (from, to) = (vault().await, Journal::in_memory());
    change(&to, &[("core/keyring".into(), Some("another cluster's"))]).await;
    let fence = value(&to, FENCE_KEY).await;
    let refused = migrate(
        &mut source(from.clone()),
        &Destination::over(to.clone()),
        "",
    )
    .await;
    assert!(
        refused
            .unwrap_err()
            .contains("already contains other data (1 keys)")
    );
    assert_eq!(value(&to, FENCE_KEY).await, fence, "touched");

    // As OpenBao writes it.
    let lock = r#"{"start":"2026-12-01T10:00:00.5Z"}"#;
    change(&from, &[(MARK_KEY.into(), Some(lock))]).await;
    let empty = Destination::over(Journal::in_memory());
    let refused = migrate(&mut source(from.clone()), &empty, "")
        .await
        .unwrap_err();
    assert!(
        refused.contains("in progress (started: 2026-12-01T10:00:00.5Z)"),
        "{refused}"
    );
    assert!(start(&from).await.unwrap_err().contains("-reset"));
    source(from.clone()).unlock().await.unwrap();
    start(&from).await.unwrap();
}

/// Two seconds pass until a leader looks: an idle one is found as well.
#[tokio::test]
async fn source_of_an_active_server_is_refused_and_the_server_goes_on() {
    let (from, to) = (vault().await, Journal::in_memory());
    let own = PeerInfo {
        node_id: "n1".into(),
        ..PeerInfo::default()
    };
    let server = SharedBackend::new(Arc::clone(&from) as _, None, own);
    free(&from).await;
    server.start(PeerKeys::from(Vec::new())).await.unwrap();
    let mut served = Source::new("a vault".into(), Content::Shared(from.clone()));
    let refused = migrate(&mut served, &Destination::over(to), "")
        .await
        .unwrap_err();
    assert!(
        refused.contains("a server is active on this storage"),
        "{refused}"
    );
    assert_eq!(value(&from, MARK_KEY).await, None);
    let write = Transaction {
        preconditions: Vec::new(),
        operations: vec![Operation::Delete { key: "a".into() }],
    };
    assert_eq!(server.commit(write).await.unwrap(), Outcome::Applied);
}

#[tokio::test]
async fn start_key_leaves_what_is_before_it() {
    let (from, to) = (vault().await, Journal::in_memory());
    change(&to, &[("logical/00000".into(), Some("copied by hand"))]).await;
    let mut source = source(from);
    let copied = migrate(&mut source, &Destination::over(to.clone()), "logical/04000").await;
    assert_eq!(copied.unwrap().destination.entries, 500);
    assert_eq!(
        value(&to, "logical/00000").await.as_deref(),
        Some("copied by hand")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_directory_becomes_a_cluster_of_one_and_is_a_source_again() {
    let folder = tempfile::tempdir().unwrap();
    let raft = StorageConfig {
        path: Some(folder.path().join("data")),
        node_id: Some("n1".into()),
        ..StorageConfig::default()
    };
    let config = MigrationConfig {
        source: MigrationStorage::Snapshot("unused".into()),
        destination: MigrationStorage::Raft(raft.clone().into()),
        cluster_addr: HostPort::parse("10.0.0.1:8201"),
    };
    let from = vault().await;
    let destination = Destination::open(&config).await.unwrap();
    assert!(
        migrate(&mut source(Ending::after(6 + 3, &from)), &destination, "")
            .await
            .is_err()
    );
    destination.close().await;
    drop(destination);

    let destination = Destination::open(&config).await.unwrap();
    let copied = migrate(&mut source(from), &destination, "").await.unwrap();
    assert_eq!(copied.source, copied.destination);
    destination.close().await;
    drop(destination);

    let directory = DataDirectory::lock(&folder.path().join("data")).unwrap();
    assert_eq!(directory.node_name(), Some("n1"));
    drop(directory);
    let mut back = Source::open(&MigrationStorage::Raft(raft.into()))
        .await
        .unwrap();
    let to = Journal::in_memory();
    let back = migrate(&mut back, &Destination::over(to), "")
        .await
        .unwrap();
    assert_eq!(back.destination, copied.source);
}
