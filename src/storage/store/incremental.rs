//! What a node needs of a [`Store`] whose entries may be in tables: reads that can fail, and
//! checkpoints. The released methods of `Store` and `View` cannot return a [`ReadError`].

use std::sync::Arc;

use super::cursor::ReadError;
use super::layered::{Layered, Loss, Saved};
use super::ready::{Demand, Edits};
use super::restore::Shadow;
use super::{Applied, Ready, Store, View};
use crate::types::{Entry, Outcome, Pair, SnapshotMeta, StateHeader};

/// A store or a view.
pub trait Layers {
    /// The entries of the state.
    fn state(&self) -> &Layered;

    /// The entries that a restore has staged.
    fn staged(&self) -> Option<&Layered>;

    /// The state, and then the staged entries.
    fn parts(&self) -> impl Iterator<Item = &Layered> {
        [self.state()].into_iter().chain(self.staged())
    }

    /// Whether a checkpoint must write tables.
    fn is_incremental(&self) -> bool {
        self.parts().any(|part| part.is_incremental)
    }

    /// The size of all keys and values, staged ones included.
    fn content_bytes(&self) -> u64 {
        self.parts().map(|part| part.totals().bytes).sum()
    }

    /// As [`Layered::unsaved_bytes`], for all parts; `None` if none has tables.
    fn unsaved_bytes(&self) -> Option<u64> {
        let of = |part: &Layered| part.unsaved_bytes().unwrap_or(part.totals().bytes);
        let has_tables = self.parts().any(|part| part.unsaved_bytes().is_some());
        has_tables.then(|| self.parts().map(of).sum())
    }

    /// What a read found corrupt beyond local repair, if anything.
    fn damage(&self) -> Option<ReadError> {
        self.parts().find_map(Layered::damage)
    }

    /// As [`Layered::losses`], for all parts.
    fn losses(&self) -> Box<dyn Iterator<Item = Loss> + Send> {
        let parts = Vec::from_iter(self.parts().map(Layered::losses));
        Box::new(parts.into_iter().flatten())
    }
}

impl Layers for Store {
    fn state(&self) -> &Layered {
        &self.entries
    }

    fn staged(&self) -> Option<&Layered> {
        self.shadow.as_ref().map(|shadow| &shadow.entries)
    }
}

impl Layers for View {
    fn state(&self) -> &Layered {
        &self.entries
    }

    fn staged(&self) -> Option<&Layered> {
        self.shadow.as_ref().map(|shadow| &shadow.entries)
    }
}

/// As [`Store::apply_ready`]. After an error the store is unchanged.
pub fn try_apply(store: &mut Store, ready: Ready<'_>) -> Result<Option<Outcome>, ReadError> {
    store.execute(ready)
}

/// Puts back those of `pairs` whose values `store` has lost. The state stays the same.
pub fn heal(store: &mut Store, pairs: &[Pair]) {
    for part in parts_mut(store) {
        pairs.iter().for_each(|pair| part.heal(pair));
    }
}

/// Applies `entries` although they replace values of which not even the hash is left. That works
/// if no precondition concerns a lost value, and none remains. After an error the store is unchanged.
pub fn overwrite_losses(store: &mut Store, entries: &[Entry]) -> Result<(), ReadError> {
    let mut next = store.clone();
    for ready in entries.iter().map(Ready::new) {
        if let Demand::Change(change) = &ready.demand {
            let mut holds = true;
            for precondition in &change.preconditions {
                holds = holds
                    && next
                        .entries
                        .holds(precondition.key, precondition.expected)?;
            }
            let edits = match &change.edits {
                _ if !holds => &[],
                Edits::One(edit) => std::slice::from_ref(edit),
                Edits::Any(edits) => edits.as_slice(),
            };
            edits
                .iter()
                .for_each(|edit| next.entries.forget(edit.key()));
        }
        next.execute(ready)?;
    }
    next.entries.recount()?;
    *store = next;
    Ok(())
}

/// Prepares `store` for a view that will be saved in tables.
pub fn make_incremental(store: &mut Store) {
    parts_mut(store).for_each(|part| part.is_incremental = true);
}

/// Frees the changes that a checkpoint has saved, and reads them from its tables from now on.
pub fn rebase(store: &mut Store, saved: &[Saved]) {
    for part in parts_mut(store) {
        saved.iter().for_each(|saved| part.rebase(saved));
    }
}

/// The store that a checkpoint holds. `parts` is the state, and then what a restore has staged.
#[must_use]
pub fn from_tables(meta: &SnapshotMeta, header: &StateHeader, parts: &[Saved]) -> Store {
    let part = |number: usize| parts.get(number).map(Layered::from).unwrap_or_default();
    assemble(meta, header, part(0), part(1))
}

pub(super) fn assemble(
    meta: &SnapshotMeta,
    header: &StateHeader,
    entries: Layered,
    staged: Layered,
) -> Store {
    Store {
        entries,
        shadow: header.restore.map(|progress| Shadow {
            progress,
            entries: staged,
        }),
        applied: Applied {
            index: meta.index,
            term: meta.term,
            restore_epoch: header.restore_epoch,
            membership: Arc::clone(&meta.membership),
            membership_index: meta.membership_index,
        },
    }
}

fn parts_mut(store: &mut Store) -> impl Iterator<Item = &mut Layered> {
    let staged = store.shadow.as_mut().map(|shadow| &mut shadow.entries);
    [&mut store.entries].into_iter().chain(staged)
}

/// For the released methods. Returning less than the state would be worse than a panic.
pub(super) fn or_panic<T>(read: Result<T, ReadError>) -> T {
    read.unwrap_or_else(|error| panic!("failed to read the state: {error}"))
}
