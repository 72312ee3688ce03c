//! The writer over a storage that loses answers, holds steps back and has
//! other leaders.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Mutex, PoisonError};

use super::fence::{Claimant, FENCE_KEY, Fence};
use super::journal::Journal;
use super::writer::Writer;
use super::*;
use crate::physical::{Backend, PeerInfo, Physical};
use crate::types::{Operation, Outcome, Precondition, Transaction};

/// What becomes of the next step.
#[derive(Clone, Copy, PartialEq)]
#[repr(u8)]
enum Fate {
    Fine,
    /// Taken, but the answer is lost.
    Unheard,
    /// Never arrives.
    Lost,
    /// Arrives when [`Shaky::deliver`] is called.
    Late,
    /// The same, and so do all that follow.
    Asleep,
}

type Held = (Vec<u8>, Vec<u8>, Vec<(String, Option<Vec<u8>>)>);

struct Shaky {
    journal: Arc<Journal>,
    fate: AtomicU8,
    held: Mutex<Vec<Held>>,
}

impl Shaky {
    fn new() -> Arc<Self> {
        Self::over(Journal::in_memory())
    }

    /// Another node's way to the same storage.
    fn over(journal: Arc<Journal>) -> Arc<Self> {
        Arc::new(Self {
            journal,
            fate: AtomicU8::new(Fate::Fine as u8),
            held: Mutex::default(),
        })
    }

    fn next(&self, fate: Fate) {
        self.fate.store(fate as u8, Ordering::Relaxed);
    }

    /// What was held back arrives; whether any of it took effect.
    async fn deliver(&self) -> bool {
        let held = std::mem::take(&mut *self.held.lock().unwrap_or_else(PoisonError::into_inner));
        assert!(!held.is_empty(), "nothing was held back");
        let mut any = false;
        for (expected, next, changes) in held {
            let changes: Vec<Change<'_>> = changes
                .iter()
                .map(|(key, value)| Change {
                    key,
                    value: value.as_deref(),
                })
                .collect();
            any |= self.journal.step(&expected, &next, &changes).await.unwrap();
        }
        any
    }

    async fn text(&self, key: &str) -> String {
        let value = self.journal.values(&[key]).await.unwrap().pop().flatten();
        value.map_or_else(String::new, |value| {
            String::from_utf8(value.to_vec()).unwrap()
        })
    }

    async fn claim(self: &Arc<Self>, term: u64, holder: &str) -> Result<Fence, PhysicalError> {
        let claimant = Claimant {
            cluster: "c".into(),
            term,
            holder: holder.into(),
        };
        let succession = |present: Option<&[u8]>| -> Result<Vec<u8>, PhysicalError> {
            let present = present.map(Fence::parse).transpose()?;
            Ok(Fence::claimed(present.as_ref(), &claimant, stamp())?.to_bytes())
        };
        Fence::parse(&self.seize(&succession).await?)
    }

    async fn writer(self: &Arc<Self>, term: u64, holder: &str) -> Writer {
        let fence = self.claim(term, holder).await.unwrap();
        Writer::start(Arc::clone(self) as _, fence).0
    }
}

impl SharedStorage for Shaky {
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
        self.journal.page(after)
    }

    fn step<'a>(
        &'a self,
        expected: &'a [u8],
        next: &'a [u8],
        changes: &'a [Change<'a>],
    ) -> BoxFuture<'a, Result<bool, StepError>> {
        Box::pin(async move {
            if changes.iter().any(|change| change.key == UNFIT) {
                let reason = "no room for such a key".into();
                return Err(StepError::Refused { reason });
            }
            let fate = self.fate.load(Ordering::Relaxed);
            if fate != Fate::Asleep as u8 {
                self.next(Fate::Fine);
            }
            let lost = StepError::Unknown {
                reason: "connection closed".into(),
            };
            if fate == Fate::Fine as u8 {
                return self.journal.step(expected, next, changes).await;
            }
            if fate == Fate::Unheard as u8 {
                self.journal.step(expected, next, changes).await?;
            }
            if fate == Fate::Late as u8 || fate == Fate::Asleep as u8 {
                let owned =
                    |change: &Change<'_>| (change.key.to_owned(), change.value.map(<[u8]>::to_vec));
                let changes = changes.iter().map(owned).collect();
                let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
                held.push((expected.to_vec(), next.to_vec(), changes));
            }
            Err(lost)
        })
    }

    fn seize<'a>(
        &'a self,
        succession: &'a Succession<'a>,
    ) -> BoxFuture<'a, Result<Vec<u8>, PhysicalError>> {
        self.journal.seize(succession)
    }
}

/// A key that [`Shaky`] never takes.
const UNFIT: &str = "unfit";

/// Appends to the text at `log`, if it is as expected.
fn append(expected: &str, more: &str) -> Transaction {
    let expected = Some(expected.as_bytes().to_vec()).filter(|text| !text.is_empty());
    let value = [
        expected.clone().unwrap_or_default(),
        more.as_bytes().to_vec(),
    ]
    .concat();
    Transaction {
        preconditions: vec![Precondition {
            key: "log".into(),
            expected,
        }],
        operations: vec![Operation::Put {
            key: "log".into(),
            value,
        }],
    }
}

#[tokio::test]
async fn lost_answers_neither_lose_nor_repeat_a_write() {
    let storage = Shaky::new();
    let writer = storage.writer(1, "n1").await;
    let mut log = String::new();
    for (fate, letter) in [
        (Fate::Fine, "a"),
        (Fate::Unheard, "b"),
        (Fate::Lost, "c"),
        (Fate::Late, "d"),
        (Fate::Fine, "e"),
    ] {
        storage.next(fate);
        let outcome = writer.commit(append(&log, letter)).await;
        assert_eq!(outcome.unwrap(), Outcome::Applied, "{letter}");
        log.push_str(letter);
        assert_eq!(storage.text("log").await, log);
    }
    // The one that was on its way for so long changes nothing.
    assert!(!storage.deliver().await);
    assert_eq!(storage.text("log").await, "abcde");
}

#[tokio::test]
async fn writes_at_once_are_judged_one_after_the_other() {
    let storage = Shaky::new();
    let writer = Arc::new(storage.writer(1, "n1").await);
    let writes = (0..200).map(|_| {
        let writer = Arc::clone(&writer);
        tokio::spawn(async move { writer.commit(append("", "x")).await.unwrap() })
    });
    let mut applied = 0;
    for write in writes.collect::<Vec<_>>() {
        applied += usize::from(write.await.unwrap() == Outcome::Applied);
    }
    assert_eq!((applied, storage.text("log").await.as_str()), (1, "x"));
}

#[tokio::test]
async fn write_that_does_not_fit_in_fails_alone() {
    let storage = Shaky::new();
    let writer = Arc::new(storage.writer(1, "n1").await);
    let write = |key: String| {
        let writer = Arc::clone(&writer);
        let put = Operation::Put {
            key,
            value: b"x".to_vec(),
        };
        let transaction = Transaction {
            preconditions: Vec::new(),
            operations: vec![put],
        };
        tokio::spawn(async move { writer.commit(transaction).await })
    };
    let unfit = write(UNFIT.to_owned());
    let writes: Vec<_> = (0..50).map(|number| write(format!("{number}"))).collect();
    let refused = unfit.await.unwrap();
    assert!(
        matches!(refused, Err(PhysicalError::Refused { .. })),
        "{refused:?}"
    );
    for write in writes {
        assert_eq!(write.await.unwrap().unwrap(), Outcome::Applied);
    }
}

#[tokio::test]
async fn former_leader_writes_no_more_however_late() {
    let storage = Shaky::new();
    let old = storage.writer(1, "n1").await;
    old.commit(append("", "a")).await.unwrap();
    // It sends, and falls asleep; another one takes over meanwhile.
    storage.next(Fate::Asleep);
    let asleep = tokio::spawn(async move { (old.commit(append("a", "OLD")).await, old) });
    while storage.held.lock().unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    let other = Shaky::over(Arc::clone(&storage.journal));
    let new = other.writer(2, "n2").await;
    new.commit(append("a", "b")).await.unwrap();
    assert!(
        !storage.deliver().await,
        "a step of a former leader took effect"
    );
    storage.next(Fate::Fine);
    let (outcome, old) = asleep.await.unwrap();
    // It cannot know: what it sent might have come before the other one.
    assert!(
        matches!(outcome, Err(PhysicalError::OutcomeUnknown { .. })),
        "{outcome:?}"
    );
    let later = old.commit(append("ab", "OLD")).await;
    assert!(matches!(later, Err(PhysicalError::NotLeader)), "{later:?}");
    assert!(matches!(
        storage.claim(1, "n1").await,
        Err(PhysicalError::NotLeader)
    ));
    assert_eq!(storage.text("log").await, "ab");
}

#[tokio::test]
async fn storage_that_went_back_in_time_is_taken_up_again() {
    let storage = Shaky::new();
    let writer = storage.writer(3, "n1").await;
    let backup = storage.text(FENCE_KEY).await;
    writer.commit(append("", "a")).await.unwrap();
    let backup_of = backup.clone().into_bytes();
    storage
        .seize(&move |_| Ok(backup_of.clone()))
        .await
        .unwrap();
    let lost = writer.commit(append("a", "b")).await;
    assert!(matches!(lost, Err(PhysicalError::NotLeader)), "{lost:?}");
    let writer = storage.writer(3, "n1").await;
    writer.commit(append("a", "b")).await.unwrap();
}

#[tokio::test]
async fn write_after_one_that_may_have_been_seen_and_lost_begins_an_epoch() {
    let storage = Shaky::new();
    let writer = storage.writer(1, "n1").await;
    let epoch = async || storage.picture().await.unwrap().restore_epoch();
    let first = epoch().await;
    writer.commit(append("", "a")).await.unwrap();
    assert_eq!(epoch().await, first);
    storage.next(Fate::Lost);
    writer.commit(append("a", "b")).await.unwrap();
    assert_ne!(epoch().await, first);
}

fn alone(storage: &Arc<Journal>, name: &str) -> Arc<SharedBackend> {
    let own = PeerInfo {
        node_id: name.into(),
        ..PeerInfo::default()
    };
    SharedBackend::new(Arc::clone(storage) as _, None, own)
}

#[tokio::test]
async fn of_two_servers_without_raft_the_last_started_writes() {
    let storage = Journal::in_memory();
    let (first, second) = (alone(&storage, "n1"), alone(&storage, "n2"));
    first.start(Vec::new().into()).await.unwrap();
    first.commit(append("", "a")).await.unwrap();
    second.start(Vec::new().into()).await.unwrap();
    second.commit(append("a", "b")).await.unwrap();
    let refused = first.commit(append("ab", "c")).await;
    assert!(
        matches!(refused, Err(PhysicalError::NotLeader)),
        "{refused:?}"
    );
    let mut leadership = first.leadership();
    leadership.wait_for(|seen| !seen.is_leader).await.unwrap();
    second.stop().await;
    let refused = second.commit(append("ab", "c")).await;
    assert!(
        matches!(refused, Err(PhysicalError::NotLeader)),
        "{refused:?}"
    );
}
