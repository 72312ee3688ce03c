//! Keeps new requests from taking the views that running requests need to finish.
//!
//! A view of a database occupies a pooled connection. A request holds its first view to
//! the end and may open a second one, or wait for a lock whose holder does. If first views
//! could fill the pool, all those requests would wait for each other.
//!
//! Code that holds any other view on behalf of a request must drop it before it opens the
//! next one or waits for such a lock.

tokio::task_local! {
    static IS_FIRST_VIEW: ();
}

/// Marks the view that `open` obtains as a request's first, which may not use the reserve.
pub async fn first_view<T>(open: impl Future<Output = T>) -> T {
    IS_FIRST_VIEW.scope((), open).await
}

/// Whether the caller runs within [`first_view`].
#[must_use]
pub fn is_first_view() -> bool {
    IS_FIRST_VIEW.try_with(|()| ()).is_ok()
}
