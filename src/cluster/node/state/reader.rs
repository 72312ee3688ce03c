//! A view of the store, as the layers above read it.

use std::sync::Arc;
use std::time::Duration;

use crate::physical::{
    BoxFuture, ChangeMark, EntryIterator, PhysicalError, Reader, Salvaged, Scanned,
};
use crate::store::{Layers, Loss, ReadError, View};
use crate::types::{Pair, StoredValue, Term};

impl Reader for View {
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
        match value_in(self, key) {
            Err(_) if 1 < self.membership().members.len() => Box::pin(healed_value(self, key)),
            value => Box::pin(std::future::ready(value)),
        }
    }

    fn has_lost(&self, key: &str) -> bool {
        self.state().pair(key).is_err() && self.state().check_writable(key).is_ok()
    }

    fn salvage(&self) -> Option<Salvaged> {
        Some(Box::new(self.state().salvage("")))
    }

    fn lost_ranges(&self) -> Vec<(String, String)> {
        let ranges = self.state().losses().filter_map(|loss| match loss {
            Loss::Range(first, last) if first != last => Some((first, last)),
            _ => None,
        });
        ranges.collect()
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        Reader::list_from(self, prefix, "", usize::MAX)
    }

    fn list_from<'a>(
        &'a self,
        prefix: &'a str,
        from: &'a str,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        let names = self.state().list(prefix, from, limit);
        Box::pin(std::future::ready(names.map_err(unreadable)))
    }

    fn folder_digest(&self, prefix: &str) -> Option<u128> {
        View::folder_digest(self, prefix)
    }

    fn control_digest(&self) -> Option<u128> {
        Some(View::control_digest(self))
    }

    fn change_mark(&self) -> Option<ChangeMark> {
        Some(Arc::new(self.state().mark()))
    }

    fn changed_since(&self, mark: &ChangeMark, prefix: &str, limit: usize) -> Option<Vec<String>> {
        self.state()
            .changed_since(mark.downcast_ref()?, prefix, limit)
    }

    fn restore_epoch(&self) -> u64 {
        View::restore_epoch(self)
    }

    fn applied_index(&self) -> u64 {
        View::applied_index(self).0
    }

    fn applied_term(&self) -> Option<Term> {
        Some(View::applied_term(self))
    }

    fn digest(&self) -> Option<u128> {
        Some(self.entries_digest())
    }

    fn state_bytes(&self) -> Option<u64> {
        Some(self.bytes())
    }

    fn entries(&self) -> Option<EntryIterator> {
        Some(Box::new(self.scan()))
    }

    fn try_entries(&self) -> Option<Scanned<Pair>> {
        Some(Box::new(
            self.state().scan().map(|it| it.map_err(unreadable)),
        ))
    }

    fn sizes(&self) -> Option<Scanned<(String, usize)>> {
        Some(Box::new(
            self.state().sizes().map(|it| it.map_err(unreadable)),
        ))
    }
}

/// As [`View::value`], with an error for a corrupt table.
pub(crate) fn value_in(view: &View, key: &str) -> Result<Option<StoredValue>, PhysicalError> {
    let pair = view.state().pair(key).map_err(unreadable)?;
    Ok(pair.as_ref().map(Pair::stored))
}

/// Gives the healer a second to fetch a lost value from a peer.
async fn healed_value(view: &View, key: &str) -> Result<Option<StoredValue>, PhysicalError> {
    if tokio::runtime::Handle::try_current().is_ok() {
        for _ in 0..50 {
            tokio::time::sleep(Duration::from_millis(20)).await;
            if view.state().pair(key).is_ok() {
                break;
            }
        }
    }
    value_in(view, key)
}

/// The log names the file. A client only needs to know that another node may do better.
pub(crate) fn unreadable(error: ReadError) -> PhysicalError {
    tracing::debug!(%error, "failed to read the state");
    let reason =
        "this node failed to read stored data: try again, use another node, or see sys/health"
            .into();
    PhysicalError::Unavailable { reason }
}
