//! The files of a stream.
//!
//! ```text
//! <last>-<after>.batch   the changes after index `after`, up to and including `last`
//! <index>.base           names the snapshot at that index
//! writer                 the random mark of the leader that writes the stream, as plain text
//!
//! "HFCHNG01" | protobuf `File` | SHA-256 of both (32) | HMAC-SHA256 of that hash (32)
//! ```
//!
//! Values stay barrier ciphertext, as in a snapshot. Anyone can check the SHA-256; only the cluster
//! can check the HMAC. A file holds its own folder and name, so a moved one is detected.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use prost::Message;

use super::failed;
use super::listing::Listing;
use super::stream::{Position, Stream, StreamKey};
use crate::depot::Objects;
use crate::physical::feed::FEED_BYTES_MAX;
use crate::vault::{Result, blocking};

const MAGIC: &[u8; 8] = b"HFCHNG01";
const HASH_BYTES: usize = 32;
const FILE_BYTES_MAX: u64 = 2 * FEED_BYTES_MAX as u64;

#[derive(Clone, PartialEq, Message)]
struct File {
    #[prost(string, tag = "1")]
    folder: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(bytes = "vec", tag = "3")]
    content: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Batch {
    #[prost(uint64, tag = "1")]
    pub(super) last: u64,
    /// Every write that was acknowledged before this time has an index up to `last`.
    #[prost(uint64, tag = "2")]
    pub(super) until: u64,
    /// Of the state at `last`, big-endian.
    #[prost(bytes = "vec", tag = "3")]
    pub(super) digest: Vec<u8>,
    #[prost(message, repeated, tag = "4")]
    pub(super) changes: Vec<Change>,
}

/// One committed transaction.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Change {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    /// When the leader proposed it.
    #[prost(uint64, tag = "3")]
    pub(super) time: u64,
    /// Of the state after it.
    #[prost(bytes = "vec", tag = "4")]
    pub(super) digest: Vec<u8>,
    #[prost(message, repeated, tag = "5")]
    pub(super) writes: Vec<Write>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Write {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    /// `None` deletes the entry.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(super) value: Option<Vec<u8>>,
}

impl Batch {
    pub(super) fn end(&self) -> Position {
        Position {
            index: self.last,
            time: self.until,
        }
    }
}

/// Names sort by `last`.
pub(super) fn batch_name(after: u64, last: u64) -> String {
    format!("{last:020}-{after:020}.batch")
}

/// The `after` and `last` of a batch's name.
pub(super) fn batch_range(name: &str) -> Option<(u64, u64)> {
    let (last, after) = name.strip_suffix(".batch")?.split_once('-')?;
    let (after, last) = (after.parse().ok()?, last.parse().ok()?);
    (after <= last && batch_name(after, last) == name).then_some((after, last))
}

pub(super) fn base_name(index: u64) -> String {
    format!("{index:020}.base")
}

pub(super) fn base_index(name: &str) -> Option<u64> {
    let index = name.strip_suffix(".base")?.parse().ok()?;
    (base_name(index) == name).then_some(index)
}

/// Sorts directly before the files that reach `index`.
pub(super) fn name_before(index: u64) -> String {
    format!("{index:020}")
}

pub(super) fn encode(stream: &Stream, name: &str, content: &impl Message) -> Vec<u8> {
    let file = File {
        folder: stream.folder.clone(),
        name: name.to_owned(),
        content: content.encode_to_vec(),
    };
    let mut bytes = Vec::with_capacity(MAGIC.len() + file.encoded_len() + 2 * HASH_BYTES);
    bytes.extend_from_slice(MAGIC);
    file.encode(&mut bytes).expect("a vector grows");
    let key = stream.key.as_ref().map_or(&[][..], |key| &key.0);
    // The HMAC covers the hash, so that the content is hashed only once.
    let hash = digest(&SHA256, &bytes);
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), hash.as_ref());
    bytes.extend_from_slice(hash.as_ref());
    bytes.extend_from_slice(tag.as_ref());
    bytes
}

/// The error says what is wrong with the file.
pub(super) fn decode<M: Message + Default>(
    (folder, key): (&str, Option<&StreamKey>),
    name: &str,
    bytes: &[u8],
) -> Result<M, String> {
    let parts = bytes.len().checked_sub(2 * HASH_BYTES);
    let (body, trailer) = bytes.split_at(parts.ok_or("is truncated")?);
    let (hash, tag) = trailer.split_at(HASH_BYTES);
    let Some(message) = body.strip_prefix(MAGIC) else {
        return Err("is not in a format that this version of Holdfast reads".to_owned());
    };
    if digest(&SHA256, body).as_ref() != hash {
        return Err("was altered or truncated: its checksum does not match".to_owned());
    }
    let file = File::decode(message).map_err(|_| "is malformed")?;
    if file.folder != folder {
        return Err(format!("is foreign: it belongs to {:.200?}", file.folder));
    }
    if file.name != name {
        return Err(format!(
            "is out of order: it was written as {:.200?}",
            file.name
        ));
    }
    if let Some(StreamKey(key)) = key {
        let verified = hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), hash, tag);
        verified.map_err(|_| "was altered: this cluster did not write it")?;
    }
    M::decode(file.content.as_slice()).map_err(|_| "is malformed".to_owned())
}

/// Reads a file of `stream`. The inner error names a file that is not what was written.
pub(super) async fn fetch<M: Message + Default + 'static>(
    objects: &Objects,
    stream: &Stream,
    name: String,
) -> Result<Result<M, String>> {
    let (folder, key, place) = (stream.folder.clone(), stream.key.clone(), objects.place());
    let bytes = objects.get((&folder, &name), FILE_BYTES_MAX).await;
    let bytes = bytes.map_err(failed)?;
    blocking(move || {
        let decoded = decode((&folder, key.as_ref()), &name, &bytes);
        Ok(decoded.map_err(|flaw| format!("{place}{folder}/{name} {flaw}")))
    })
    .await
}

/// The last valid batch of `listing`, and the flaw of the one after it, if any.
pub(super) async fn last_batch(
    objects: &Objects,
    stream: &Stream,
    listing: &Listing,
) -> Result<(Option<Batch>, Option<String>)> {
    let mut flaw = None;
    for name in Vec::from_iter(listing.last_batches()) {
        match fetch(objects, stream, name).await? {
            Ok(batch) => return Ok((Some(batch), flaw)),
            Err(found) => flaw = Some(found),
        }
    }
    Ok((None, flaw))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sample() -> (Stream, Batch) {
        let stream = Stream {
            folder: "s.changes".to_owned(),
            key: Some(StreamKey([7; 32])),
            ..Stream::default()
        };
        let write = |key: &str, value: Option<&[u8]>| Write {
            key: key.to_owned(),
            value: value.map(<[u8]>::to_vec),
        };
        let change = Change {
            index: 5,
            term: 2,
            time: 99,
            digest: vec![1; 16],
            writes: vec![write("a", Some(b"")), write("b", None)],
        };
        let batch = Batch {
            last: 6,
            until: 100,
            digest: vec![1; 16],
            changes: vec![change],
        };
        (stream, batch)
    }

    fn read(stream: &Stream, name: &str, bytes: &[u8]) -> Result<Batch, String> {
        decode((&stream.folder, stream.key.as_ref()), name, bytes)
    }

    #[test]
    fn version_1_keeps_its_bytes() {
        let (stream, batch) = sample();
        let bytes = encode(&stream, "n", &batch);
        let expected = "484643484e4730310a09732e6368616e67657312016e1a3c080610641a1001010101010101\
            01010101010101010122240805100218632210010101010101010101010101010101012a05\
            0a016112002a030a0162754922a6f0a451de04142dbb2b8f5136754fba58efddd130987449\
            6c9fcc57c47fdbbb24ab5ae1b172490ceff79e9e7f82990a3d7bea764bdb170554199820d9";
        assert_eq!(hex::encode(&bytes), expected);
        assert_eq!(read(&stream, "n", &bytes), Ok(batch));
    }

    #[test]
    fn every_changed_or_missing_byte_is_detected() {
        let (stream, batch) = sample();
        let bytes = encode(&stream, "n", &batch);
        for offset in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[offset] ^= 1;
            assert!(read(&stream, "n", &changed).is_err(), "{offset}");
            assert!(read(&stream, "n", &bytes[..offset]).is_err(), "{offset}");
        }
    }

    #[test]
    fn moved_foreign_and_forged_files_are_told_apart() {
        let (stream, batch) = sample();
        let flaw = |writer: &Stream, name| read(&stream, "n", &encode(writer, name, &batch));
        assert!(flaw(&stream, "m").unwrap_err().contains("out of order"));
        let mut other = stream.clone();
        other.key = None;
        assert!(flaw(&other, "n").unwrap_err().contains("did not write"));
        other.folder = "t.changes".to_owned();
        assert!(flaw(&other, "n").unwrap_err().contains("foreign"));
    }

    proptest! {
        #[test]
        fn any_content_with_a_valid_checksum_decodes_or_fails(content: Vec<u8>) {
            let body = [MAGIC.as_slice(), &content].concat();
            let bytes = [&body, digest(&SHA256, &body).as_ref(), &[0; 32]].concat();
            prop_assert!(decode::<Batch>(("s", None), "n", &bytes).is_err());
        }
    }
}
