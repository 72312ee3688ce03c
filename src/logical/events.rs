//! The changes that a secrets engine announces to subscribers.

use std::time::SystemTime;

/// A type of event. Its paths are relative to the mount, and the event's name completes them.
pub struct EventType {
    /// Vault's name, such as `kv-v2/data-write`. The part after the slash is the operation.
    pub name: &'static str,
    /// The path of the operation.
    pub path: &'static str,
    /// The path on which a subscriber needs the `subscribe` capability.
    pub subject: &'static str,
    /// Whether the event shows its subject as `data_path`.
    pub has_data_path: bool,
    /// The names of [`Event::values`].
    pub fields: &'static [&'static str],
    /// The name is a storage key and there are no values, so the log need not encrypt the event.
    pub is_plain: bool,
}

/// One change. It must hold no secret value.
pub struct Event<'a> {
    /// One of the engine's [`events`](super::SecretsEngine::events).
    pub kind: &'static EventType,
    /// The name of what has changed.
    pub name: &'a str,
    /// Further metadata, separated by spaces.
    pub values: &'a str,
    /// When it changed.
    pub time: SystemTime,
}
