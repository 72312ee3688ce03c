//! Shares the process's file descriptors among connections.

use std::sync::{Arc, Mutex, PoisonError};

use hyper::header::{CONNECTION, HeaderValue};
use hyper::upgrade::OnUpgrade;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::events::{Socket, Streaming};
use super::reply::Reply;
use crate::vault::VaultError;

tokio::task_local! {
    /// The slot of the current request's connection.
    pub(super) static SLOT: Arc<Slot>;
}

/// The connections that may be open at a time.
pub(super) struct Slots {
    permits: Arc<Semaphore>,
    per_connection: u32,
    /// Streams last for days, so they must leave this many permits to requests.
    reserve: usize,
    is_full: bool,
}

/// What a connection holds until it ends.
pub(super) struct Slot {
    reserve: usize,
    held: Mutex<(OwnedSemaphorePermit, Option<(OnUpgrade, Socket)>)>,
}

impl Slots {
    pub(super) fn new(permits: Arc<Semaphore>, per_connection: u32) -> Self {
        Self {
            reserve: permits.available_permits() / 4,
            permits,
            per_connection,
            is_full: false,
        }
    }

    /// Waits until there may be another connection.
    pub(super) async fn acquire(&mut self) -> std::io::Result<Arc<Slot>> {
        let is_full = self.permits.available_permits() < self.per_connection as usize;
        if !std::mem::replace(&mut self.is_full, is_full) && is_full {
            tracing::warn!("connection limit reached; new connections must wait");
        }
        let permit = Arc::clone(&self.permits).acquire_many_owned(self.per_connection);
        let permit = permit.await.map_err(std::io::Error::other)?;
        Ok(Arc::new(Slot {
            reserve: self.reserve,
            held: Mutex::new((permit, None)),
        }))
    }
}

/// Refuses an event stream that would take a descriptor from the reserve.
pub(super) fn admit_stream() -> Result<(), VaultError> {
    let is_short = SLOT.try_with(|slot| {
        let (permit, _) = &*slot.held.lock().unwrap_or_else(PoisonError::into_inner);
        permit.semaphore().available_permits() < slot.reserve
    });
    match is_short {
        Ok(true) => Err(VaultError::TooMany(
            "this node has too few file descriptors left for another event stream",
        )),
        _ => Ok(()),
    }
}

impl Slot {
    /// If `reply` begins an event stream, that is the last request of this HTTP/1 connection, so
    /// the slot returns the descriptor that it kept for forwarding. Any other reply is the last if it `closes`.
    pub(super) fn hand_over(
        &self,
        reply: &mut Reply,
        upgrade: Option<OnUpgrade>,
        mut closes: bool,
    ) {
        if let Some(streaming) = reply.extensions_mut().remove::<Streaming>() {
            let (permit, socket) = &mut *self.held.lock().unwrap_or_else(PoisonError::into_inner);
            drop(permit.split(permit.num_permits() - 1));
            *socket = upgrade.zip(streaming.into_socket());
            closes = socket.is_none();
        }
        if closes {
            reply
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }

    /// Serves the WebSocket to which the connection was upgraded, if any.
    pub(super) async fn serve_upgrade(&self) {
        let socket = self.held.lock().ok().and_then(|mut held| held.1.take());
        if let Some((upgrade, socket)) = socket
            && let Ok(connection) = upgrade.await
            && let Err(error) = Box::pin(socket.serve(connection)).await
        {
            tracing::debug!(%error, "WebSocket ended");
        }
    }
}
