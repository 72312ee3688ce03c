//! State notifications for systemd. Without `NOTIFY_SOCKET` they do nothing.

use sd_notify::NotifyState;

/// Storage is open, or a reload has finished. The server may still be sealed.
pub(super) fn ready() {
    notify(&[NotifyState::Ready]);
}

/// `Type=notify-reload` uses the timestamp to match this message to its SIGHUP.
pub(super) fn reloading() {
    let mut states = vec![NotifyState::Reloading];
    states.extend(NotifyState::monotonic_usec_now());
    notify(&states);
}

pub(super) fn stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "failed to notify systemd through NOTIFY_SOCKET");
    }
}
