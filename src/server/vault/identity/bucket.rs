//! OpenBao packs each kind of record into 256 compressed storage entries.

use std::collections::BTreeMap;
use std::io::Write;

use bytes::Bytes;
use md5::{Digest, Md5};
use prost::Message;

use crate::vault::VaultError;
use crate::vault::storage::{Session, malformed};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Entities,
    /// The aliases of local auth mounts, by entity id.
    LocalAliases,
    Groups,
}

/// One bucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot(pub(super) Kind, pub(super) u8);

/// The encoded records of a bucket, by id.
pub(super) type Items = BTreeMap<String, Bytes>;

#[derive(Message)]
struct Bucket {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, repeated, tag = "2")]
    items: Vec<Item>,
}

#[derive(Message)]
struct Item {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(message, required, tag = "2")]
    message: Any,
}

#[derive(Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

impl Kind {
    pub(super) const ALL: [Self; 3] = [Self::Entities, Self::LocalAliases, Self::Groups];

    pub(super) fn folder(self) -> &'static str {
        match self {
            Self::Entities => "packer/buckets/",
            Self::LocalAliases => "packer/local-aliases/buckets/",
            Self::Groups => "packer/group/buckets/",
        }
    }

    fn type_name(self) -> &'static str {
        match self {
            Self::Entities => ".Entity",
            Self::LocalAliases => ".LocalAliases",
            Self::Groups => ".Group",
        }
    }

    /// The format prescribes MD5, which only spreads the records.
    pub(super) fn slot(self, id: &str) -> Slot {
        Slot(self, Md5::digest(id)[0])
    }
}

impl Slot {
    pub(super) const COUNT: usize = Kind::ALL.len() * 256;

    pub(super) fn all() -> impl Iterator<Item = Self> {
        Kind::ALL
            .into_iter()
            .flat_map(|kind| (0..=u8::MAX).map(move |number| Self(kind, number)))
    }

    pub(super) fn index(self) -> usize {
        self.0 as usize * 256 + usize::from(self.1)
    }

    /// The storage key within the identity mount.
    pub(super) fn key(self) -> String {
        format!("{}{}", self.0.folder(), self.1)
    }

    /// An item of another type is an error, because it may hold a restriction.
    pub(super) async fn read(self, session: &Session, prefix: &str) -> Result<Items, VaultError> {
        let path = format!("{prefix}{}", self.key());
        let bytes = session.decompressed(&path).await?.unwrap_or_default();
        let bucket = Bucket::decode(bytes.as_slice()).map_err(|_| malformed(&path))?;
        let checked = |item: Item| match item.message.type_url.ends_with(self.0.type_name()) {
            true => Ok((item.id, item.message.value)),
            false => Err(malformed(&path)),
        };
        bucket.items.into_iter().map(checked).collect()
    }

    pub(super) fn encode(self, items: Items) -> Result<Vec<u8>, VaultError> {
        // Well below what a reader is willing to decompress.
        const BYTES_MAX: usize = 32 << 20;
        let item = |(id, value)| {
            let type_url = format!("type.googleapis.com/identity{}", self.0.type_name());
            Item {
                id,
                message: Any { type_url, value },
            }
        };
        let plain = Bucket {
            key: self.key(),
            items: items.into_iter().map(item).collect(),
        }
        .encode_to_vec();
        if BYTES_MAX < plain.len() {
            return Err(VaultError::Internal(format!(
                "identity storage entry {} is full",
                self.key()
            )));
        }
        let mut encoder = snap::write::FrameEncoder::new(vec![b'S']);
        encoder
            .write_all(&plain)
            .expect("writing to memory succeeds");
        Ok(encoder.into_inner().expect("writing to memory succeeds"))
    }
}
