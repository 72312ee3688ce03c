//! An event as its log entry carries it: `base64(encrypt(head)) SPACE tail`.
//!
//! Head and tail together are seven fields, separated by NUL: the mount's path, accessor and type,
//! then the event's time (hexadecimal microseconds), type, values and name. The tail is empty unless
//! the name is a storage key, which the log shows anyway. Then the head holds only the mount, and is
//! encrypted once for all of its events.
//!
//! When the data below some mount paths is replaced, the head is `reset` and those paths, each after
//! a line feed. Version 0.3.0 cannot parse that, and so resets every stream.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use super::MountEntry;
use crate::barrier::Barrier;
use crate::builtin::REGISTRY;
use crate::logical::{Backend, Class, Event, EventType};
use crate::physical::notes::RESET;
use crate::types::NOTE_PREFIX;
use crate::vault::storage::{Batch, Session};

/// Writes the notes of one mount. It lives in the mount table, which is dropped with the keys.
#[derive(Default)]
pub(super) struct Publisher {
    mount: String,
    encrypted: OnceLock<String>,
}

/// A decrypted note.
pub(crate) struct Note<'a> {
    pub(crate) mount_path: &'a str,
    pub(crate) accessor: &'a str,
    pub(crate) plugin: &'a str,
    pub(crate) event: Event<'a>,
}

pub(crate) fn event_types_of(backend: &Backend) -> &'static [&'static EventType] {
    match &backend.class {
        Class::Secrets(engine) => engine.events,
        Class::Auth(_) => &[],
    }
}

pub(crate) fn event_types() -> impl Iterator<Item = &'static EventType> {
    REGISTRY.iter().flat_map(event_types_of).copied()
}

impl Publisher {
    pub(super) fn new(mount: &MountEntry, kind: &str) -> Self {
        Self {
            mount: [mount.path(), mount.accessor(), kind, ""].join("\0"),
            encrypted: OnceLock::new(),
        }
    }

    /// The note for `event`, with [`NOTE_PREFIX`].
    pub(super) fn note(
        &self,
        event: &Event<'_>,
        encrypt: impl Fn(&str, &[u8]) -> Vec<u8>,
    ) -> String {
        let encrypt = |head: &str| sealed(head, &encrypt);
        match event.kind.is_plain {
            true => append(self.encrypted.get_or_init(|| encrypt(&self.mount)), event),
            false => encrypt(&append(&self.mount, event)),
        }
    }
}

/// Makes `batch` reset the streams that watch `mount`, or the path that it is `moved_to`.
pub(crate) fn reset(
    session: &Session,
    batch: &mut Batch<'_>,
    mount: &MountEntry,
    moved_to: Option<&str>,
) {
    let has_events = mount
        .backend()
        .is_some_and(|it| !event_types_of(it).is_empty());
    if has_events && session.reader.applied_term().is_some() {
        let head = Vec::from_iter([RESET, mount.path()].into_iter().chain(moved_to)).join("\n");
        let barrier = &session.unsealed.barrier;
        batch.attach_note(sealed(&head, |path, text| barrier.encrypt(path, text)));
    }
}

/// The mount paths in a decrypted note of [`reset`]; none for any other note.
pub(crate) fn reset_paths(text: &str) -> impl Iterator<Item = &str> {
    let paths = text
        .strip_prefix(RESET)
        .and_then(|it| it.strip_prefix('\n'));
    paths.into_iter().flat_map(|it| it.split('\n'))
}

/// A note with `head`, and without a tail so far.
fn sealed(head: &str, encrypt: impl Fn(&str, &[u8]) -> Vec<u8>) -> String {
    let mut note = String::with_capacity(2 * head.len() + 64) + NOTE_PREFIX;
    STANDARD_NO_PAD.encode_string(encrypt(NOTE_PREFIX, head.as_bytes()), &mut note);
    note + " "
}

/// Avoids `format!`, which would double the cost of an event.
fn append(start: &str, event: &Event<'_>) -> String {
    let time = event.time.duration_since(SystemTime::UNIX_EPOCH);
    let micros = time.unwrap_or_default().as_micros() as u64;
    let mut text = String::with_capacity(start.len() + event.name.len() + 64) + start;
    for shift in (0..56).step_by(4).rev() {
        text.push(char::from(
            b"0123456789abcdef"[(micros >> shift) as usize & 15],
        ));
    }
    text + "\0" + event.kind.name + "\0" + event.values + "\0" + event.name
}

/// The fields of `note`; `None` if the keyring cannot decrypt it.
pub(crate) fn decrypt(barrier: &Barrier, note: &[u8]) -> Option<String> {
    let (head, tail) = str::from_utf8(note).ok()?.split_once(' ')?;
    let head = barrier.decrypt(NOTE_PREFIX, &STANDARD_NO_PAD.decode(head).ok()?);
    Some([str::from_utf8(&head.ok()?).ok()?, tail].concat())
}

impl<'a> Note<'a> {
    /// Reads the result of [`decrypt`].
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut fields = text.splitn(7, '\0');
        let [mount_path, accessor, plugin, time, kind, values, name] =
            [(); 7].map(|()| fields.next());
        let time = Duration::from_micros(u64::from_str_radix(time?, 16).ok()?);
        Some(Self {
            mount_path: mount_path?,
            accessor: accessor?,
            plugin: plugin?,
            event: Event {
                kind: event_types().find(|it| Some(it.name) == kind)?,
                name: name?,
                values: values?,
                time: SystemTime::UNIX_EPOCH.checked_add(time)?,
            },
        })
    }

    /// The whole API path, for one of the paths of its type.
    pub(crate) fn path(&self, within_mount: &str) -> String {
        [self.mount_path, within_mount, self.event.name].concat()
    }
}
