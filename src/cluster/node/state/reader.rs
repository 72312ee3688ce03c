//! A view of the store, as the layers above read it.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use holdfast_node::lock::Lock;

use super::cold;
use crate::disk::without_waiting;
use crate::physical::{
    BoxFuture, ChangeMark, EntryIterator, PhysicalError, Reader, Salvaged, Scanned,
};
use crate::store::{Layers, Loss, MISMATCH, ReadError, View};
use crate::types::{Pair, StoredValue, Term};

impl Reader for View {
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
        match without_waiting(|| self.state().pair(key)) {
            Some(Ok(pair)) => Box::pin(std::future::ready(Ok(pair.as_ref().map(Pair::stored)))),
            _ => Box::pin(awaited_value(self, key)),
        }
    }

    fn has_now(&self, key: &str) -> Option<bool> {
        let pair = cold::read_now(|| self.state().pair(key));
        pair.ok().map(|it| it.is_some())
    }

    fn has_lost(&self, key: &str) -> bool {
        cold::read_now(|| has_lost(self, key))
    }

    fn is_lost<'a>(&'a self, key: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async { read_key(self, key, has_lost).await.unwrap_or(false) })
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
        if let Some(names) = without_waiting(|| self.state().list(prefix, from, limit)) {
            return Box::pin(std::future::ready(names.map_err(unreadable)));
        }
        let (prefix, from) = (prefix.to_owned(), from.to_owned());
        let names = cold::read(self, move |it| it.state().list(&prefix, &from, limit));
        Box::pin(async { names.await?.map_err(unreadable) })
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
            self.state()
                .verified_scan()
                .map(|it| it.map_err(unreadable)),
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
    let pair = cold::read_now(|| view.state().pair(key)).map_err(unreadable)?;
    Ok(pair.as_ref().map(Pair::stored))
}

fn has_lost(view: &View, key: &str) -> bool {
    view.state().pair(key).is_err() && view.state().check_writable(key).is_ok()
}

/// Runs `read`, on the blocking pool if it needs the disk.
async fn read_key<T: Send + 'static>(
    view: &View,
    key: &str,
    read: impl Fn(&View, &str) -> T + Send + Sync + 'static,
) -> Result<T, PhysicalError> {
    match without_waiting(|| read(view, key)) {
        Some(result) => Ok(result),
        None => {
            let key = key.to_owned();
            cold::read(view, move |view| read(view, &key)).await
        }
    }
}

/// Waits for the disk, and gives the healer a second to fetch a lost value from a peer.
async fn awaited_value(view: &View, key: &str) -> Result<Option<StoredValue>, PhysicalError> {
    /// When such a second last passed in vain. For a while no read waits then, because a task that
    /// meets many lost values would get to nothing else.
    static GAVE_UP: Mutex<Option<Instant>> = Mutex::new(None);
    let may_heal = 1 < view.membership().members.len()
        && (GAVE_UP.locked()).is_none_or(|it| Duration::from_secs(10) < it.elapsed())
        && tokio::runtime::Handle::try_current().is_ok();
    let mut pauses = if may_heal { 0..50 } else { 0..0 };
    loop {
        match read_key(view, key, |it, key| it.state().pair(key)).await? {
            Ok(pair) => return Ok(pair.as_ref().map(Pair::stored)),
            Err(error) if pauses.next().is_none() => {
                if may_heal {
                    *GAVE_UP.locked() = Some(Instant::now());
                }
                return Err(unreadable(error));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

/// The log names the file. A client only needs to know that another node may do better.
pub(crate) fn unreadable(error: ReadError) -> PhysicalError {
    tracing::debug!(%error, "failed to read the state");
    let reason = match error.0.as_str() {
        MISMATCH => format!("{MISMATCH} on this node: try again, or see sys/health"),
        _ => "this node failed to read stored data: try again, use another node, or see sys/health"
            .into(),
    };
    PhysicalError::Unavailable { reason }
}
