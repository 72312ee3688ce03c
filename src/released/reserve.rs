//! Functions that [`Physical::first_view`](crate::physical::Physical::first_view) replaces.

tokio::task_local!(static IS_FIRST_VIEW: ());

/// Makes [`is_first_view`] true within `open`. Holdfast's own storage ignores that.
#[deprecated(note = "call `Physical::first_view` or `SharedStorage::first_view`")]
pub async fn first_view<T>(open: impl Future<Output = T>) -> T {
    IS_FIRST_VIEW.scope((), open).await
}

/// Whether the caller runs within [`first_view`], which the server does not call.
#[deprecated(note = "implement `Physical::first_view` or `SharedStorage::first_view`")]
#[must_use]
pub fn is_first_view() -> bool {
    IS_FIRST_VIEW.try_with(|()| ()).is_ok()
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    #[allow(deprecated)]
    async fn mark_holds_only_within_first_view() {
        use crate::physical::reserve::{first_view, is_first_view};
        assert!(first_view(async { is_first_view() }).await);
        assert!(!is_first_view());
    }
}
