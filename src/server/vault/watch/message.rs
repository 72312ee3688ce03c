//! What a subscriber receives.

use std::fmt;
use std::sync::OnceLock;

use serde_json::{Value, json};

use crate::barrier::Barrier;
use crate::physical::notes::{Noted, RESET};
use crate::vault::mounts::MountTable;
use crate::vault::mounts::note::{self, Note};
use crate::vault::rfc3339;

/// A position in one history. Another cluster has another digest at the same index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    /// The log index.
    pub index: u64,
    pub(super) digest: u64,
}

impl From<&Noted> for Cursor {
    fn from(&Noted { index, digest, .. }: &Noted) -> Self {
        Self { index, digest }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.index, self.digest)
    }
}

/// The next part of a stream.
pub enum Message {
    /// One line of JSON for each event.
    Events(String),
    /// The stream is complete up to this cursor.
    Progress(Cursor),
    /// The same, as the first message of a stream that has this warning.
    Warning(Cursor, String),
    /// The stream is complete up to this cursor, and ends for this reason.
    End(Cursor, &'static str),
}

impl Message {
    /// As lines of JSON.
    #[must_use]
    pub fn into_lines(self) -> String {
        match self {
            Self::Events(lines) => lines,
            Self::Progress(cursor) => format!("{}\n", envelope(cursor, "progress")),
            Self::Warning(cursor, text) => {
                let mut message = envelope(cursor, "progress");
                message["warnings"] = json!([text]);
                format!("{message}\n")
            }
            Self::End(cursor, reason) => {
                let mut message = envelope(cursor, "end");
                message["reason"] = reason.into();
                format!("{message}\n")
            }
        }
    }
}

fn envelope(cursor: Cursor, kind: &str) -> Value {
    json!({"index": cursor.index, "cursor": cursor.to_string(), "data": {"event_type": kind}})
}

/// A committed event.
#[derive(Default)]
pub(super) struct Change {
    pub(super) cursor: Cursor,
    pub(super) kind: &'static str,
    /// The path on which it is authorized; `None` for a reset.
    pub(super) subject: Option<String>,
    pub(super) has_data_path: bool,
    pub(super) note: String,
    pub(super) line: OnceLock<Box<str>>,
}

impl Change {
    /// `None` if the entry has no event, or its key is gone. Only a restore removes a key, so a
    /// reset follows. A note that this release cannot parse becomes a reset itself.
    pub(super) fn of(entry: &Noted, barrier: &Barrier) -> Option<Self> {
        let note = match entry.note.as_deref()? {
            note if note == RESET.as_bytes() => String::new(),
            note => note::decrypt(barrier, note)?,
        };
        let parsed = Note::parse(&note);
        Some(Self {
            cursor: entry.into(),
            kind: parsed.as_ref().map_or(RESET, |it| it.event.kind.name),
            has_data_path: parsed
                .as_ref()
                .is_some_and(|it| it.event.kind.has_data_path),
            subject: parsed.map(|it| it.path(it.event.kind.subject)),
            note,
            line: OnceLock::new(),
        })
    }

    pub(super) fn data_path(&self) -> Option<&str> {
        self.subject.as_deref().filter(|_| self.has_data_path)
    }

    pub(super) fn operation(&self) -> &'static str {
        self.kind.rsplit('/').next().unwrap_or_default()
    }

    /// Whether another mount has its path now. Policies for that mount must not reveal the names
    /// in this one.
    pub(super) fn is_superseded(&self, mounts: &MountTable) -> bool {
        let present = self.subject.as_ref().and_then(|it| mounts.route(it));
        let both = present.zip(Note::parse(&self.note));
        both.is_some_and(|((mount, _), note)| {
            (mount.entry.accessor(), mount.entry.path()) != (note.accessor, note.mount_path)
        })
    }

    /// A line with Vault's CloudEvent. It is the same on every node.
    pub(super) fn line(&self, cluster: &str) -> &str {
        self.line
            .get_or_init(|| self.render(cluster).as_str().into())
    }

    fn render(&self, cluster: &str) -> String {
        let bits = u128::from(self.cursor.digest) << 64 | u128::from(self.cursor.index);
        let id = uuid::Builder::from_custom_bytes(bits.to_be_bytes())
            .into_uuid()
            .to_string();
        let (mut message, mut metadata) = (envelope(self.cursor, self.kind), json!({}));
        metadata["modified"] = "true".into();
        metadata["operation"] = self.operation().into();
        if let Some(note) = Note::parse(&self.note) {
            let event = &note.event;
            metadata["path"] = note.path(event.kind.path).into();
            if let Some(path) = self.data_path() {
                metadata["data_path"] = path.into();
            }
            for (name, value) in event.kind.fields.iter().zip(event.values.split(' ')) {
                metadata[name] = value.into();
            }
            message["time"] = rfc3339(event.time).into();
            message["data"]["plugin_info"] = json!({
                "mount_class": "secret",
                "mount_accessor": note.accessor,
                "mount_path": note.mount_path,
                "plugin": note.plugin,
            });
        }
        message["data"]["event"]["metadata"] = metadata;
        message["data"]["event"]["id"] = id.as_str().into();
        message["id"] = id.into();
        message["source"] = format!("vault://{cluster}").into();
        message["specversion"] = "1.0".into();
        message["type"] = "*".into();
        // Vault spells the name so.
        message["datacontentype"] = "application/cloudevents".into();
        serde_json::to_string(&message).expect("JSON values always encode") + "\n"
    }
}
