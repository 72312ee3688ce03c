//! Lets a primary tell whether it has lost writes that a secondary holds.
//!
//! A log index cannot: recovery from `peers.json` or from volume images reuses indexes. So the
//! primary commits a [`Mark`] before it sends a state. A log that has the mark has every entry
//! before it. A primary that has lost the mark never issues it again, because a node continues
//! a timeline only while the stored mark is the one that it wrote last.

use serde::{Deserialize, Serialize};

use super::state::{Position, applied, to_json};
use crate::barrier::random_bytes;
use crate::types::Transaction;
use crate::vault::Result;
use crate::vault::storage::{Batch, Session, Storage};

/// The latest mark.
pub(super) const HEAD: &str = "core/dr/head";
/// The last mark of each earlier timeline, oldest first.
pub(super) const TIMELINES: &str = "core/dr/timelines";
/// A secondary that stays away for more leader changes than this halts.
const TIMELINES_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Mark {
    /// Random.
    timeline: u64,
    sequence: u64,
}

/// The position that this node marked last.
#[derive(Default)]
pub(super) struct History(tokio::sync::Mutex<Option<Position>>);

impl History {
    /// Commits a mark for `position`, unless the latest one is for the same data and keys.
    /// The caller has read `position` from an applied view.
    pub(super) async fn mark(&self, storage: &Storage, position: &Position) -> Result<Mark> {
        let mut last = self.0.lock().await;
        let session = storage.local_session().await?;
        let head: Option<Mark> = session.json(HEAD).await?;
        let mut batch = session.batch();
        batch.expect(HEAD, session.stored(HEAD).await?.as_deref());
        let mark = match last.as_ref().filter(|last| last.mark == head).zip(head) {
            Some((last, head)) if last.has_content_of(position) => return Ok(head),
            Some((_, head)) => Mark {
                sequence: head.sequence + 1,
                ..head
            },
            None => {
                replace(&mut batch, &last_marks(&session).await?);
                Mark {
                    timeline: u64::from_le_bytes(*random_bytes()),
                    sequence: 0,
                }
            }
        };
        batch.put(HEAD, &to_json(&mark));
        let mut transaction = Transaction::default();
        batch.move_into(&mut transaction);
        // Exempt from quotas: a full primary must keep replicating.
        applied(storage.backend().commit_removal(transaction).await?)?;
        *last = Some(Position {
            mark: Some(mark),
            ..position.clone()
        });
        Ok(mark)
    }

    /// The head to keep through a restore. It covers the marks that this node issues while the
    /// restore runs, because the operator has chosen to discard those writes.
    pub(super) async fn head_after_restore(&self, storage: &Storage) -> Result<Mark> {
        Ok(Mark {
            sequence: u64::MAX,
            ..self.mark(storage, &Position::default()).await?
        })
    }
}

/// Whether this cluster's log has committed `mark`.
pub(super) async fn contains(session: &Session, mark: Mark) -> Result<bool> {
    let covers = |last: &Mark| last.timeline == mark.timeline && mark.sequence <= last.sequence;
    let head: Option<Mark> = session.json(HEAD).await?;
    Ok(head.as_ref().is_some_and(covers) || last_marks(session).await?.iter().any(covers))
}

/// Stores the last marks of ended timelines. The next mark begins a new one.
pub(super) fn replace(batch: &mut Batch<'_>, marks: &[Mark]) {
    let kept = &marks[marks.len().saturating_sub(TIMELINES_MAX)..];
    batch.put(TIMELINES, &to_json(&kept));
    batch.delete(HEAD);
}

/// What a secondary with the mark `held` needs in order to judge others after its promotion.
pub(super) async fn timelines_for(
    storage: &Storage,
    held: Option<Mark>,
    sent: Mark,
) -> Result<Option<Vec<Mark>>> {
    if held.is_some_and(|held| held.timeline == sent.timeline) {
        return Ok(None);
    }
    storage.local_session().await?.json(TIMELINES).await
}

/// The marks whose writes a secondary at `position` has.
pub(super) async fn inherited(session: &Session, position: &Position) -> Result<Vec<Mark>> {
    let mut marks = last_marks(session).await?;
    marks.extend(position.mark.filter(|_| !position.is_partial));
    Ok(marks)
}

async fn last_marks(session: &Session) -> Result<Vec<Mark>> {
    let mut marks: Vec<Mark> = session.json(TIMELINES).await?.unwrap_or_default();
    marks.extend(session.json::<Mark>(HEAD).await?);
    Ok(marks)
}
