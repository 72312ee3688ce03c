//! Released functions that [`Physical::first_view`](super::Physical::first_view) replaces.

/// Awaits `open`. A view that it opens may use the reserved connections.
#[deprecated(note = "call `Physical::first_view` or `SharedStorage::first_view`")]
pub async fn first_view<T>(open: impl Future<Output = T>) -> T {
    open.await
}

/// Returns `false`: the server opens a request's first view through a separate method.
#[deprecated(note = "implement `Physical::first_view` or `SharedStorage::first_view`")]
#[must_use]
pub fn is_first_view() -> bool {
    false
}
