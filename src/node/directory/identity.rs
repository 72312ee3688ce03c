//! The identity of a data directory: `node.json`.
//!
//! ```text
//! {"version":2,"node_id":"n1","incarnation":"9f0c…16 hex digits","starts":7}
//! ```
//!
//! The name and incarnation are written once. Each open increments `starts` durably before the node
//! sends anything, so that peers can distinguish a process from its copy. The cluster's identity is
//! in the log. A directory that `raft/peers.json` has renamed has version 3 and `former`.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::disk::{Disk, DiskError};
use crate::transport::Run;
use crate::types::{Incarnation, LogIndex, NodeId};

type Result<T, E = IdentityError> = std::result::Result<T, E>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryIdentity {
    /// The configured `node_id` it was created for.
    pub name: String,
    pub id: NodeId,
    /// Chosen at random when the directory was created.
    pub incarnation: Incarnation,
    pub run: Run,
    /// The log index of a committed membership that names it, from the join response; otherwise 0.
    pub member_since: LogIndex,
    /// The log index of the committed membership that removed it.
    pub removed_at: Option<LogIndex>,
    /// A bootstrap from an archive has not finished, so the directory's contents are invalid.
    pub founding: bool,
    pub former: Option<Former>,
}

/// What a renamed directory was before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Former {
    pub node_id: String,
    /// The number and incarnation in the WAL's headers, which a rename does not rewrite.
    log_owner: (u64, u64),
}

/// A directory that cannot be used under this name.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// It belongs to another node.
    #[error(
        "data directory belongs to node {found:?}, but node_id is {configured:?}: \
         configure the former name, or use an empty directory. To rename the node, stop the \
         cluster and name the new node_id in raft/peers.json (docs/operating/recovery.md)"
    )]
    OtherNode { found: String, configured: String },
    /// `node.json` is malformed.
    #[error("read {path}: {reason}")]
    Malformed { path: String, reason: String },
    /// No random bytes from the operating system.
    #[error("failed to generate a node identity: no random bytes available")]
    Random,
    /// Reading or writing it failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// The number a `node_id` goes by: the first eight bytes of its SHA-256.
#[must_use]
pub fn node_number(name: &str) -> NodeId {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, name.as_bytes());
    let first = digest.as_ref().first_chunk().expect("it has 32 bytes");
    NodeId(u64::from_le_bytes(*first))
}

/// The incarnation of a directory that is renamed to `name`. It follows from the name, so
/// that all survivors derive the same membership from their `raft/peers.json`.
pub fn renamed_incarnation(name: &str) -> Incarnation {
    Incarnation(node_number(&format!("renamed to {name}")).0)
}

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u32,
    node_id: String,
    incarnation: String,
    #[serde(default)]
    starts: u64,
    #[serde(default)]
    member_since: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    removed_at: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    founding: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former: Option<Former>,
}

/// Version 1 had no starts: it counts as never started.
const VERSION: u32 = 2;
/// Only for renamed directories, which older releases cannot open.
const RENAMED_VERSION: u32 = 3;
pub const FILE_NAME: &str = "node.json";

impl DirectoryIdentity {
    pub fn new(name: &str, incarnation: Incarnation) -> Self {
        Self {
            name: name.to_owned(),
            id: node_number(name),
            incarnation,
            run: Run::default(),
            member_since: LogIndex(0),
            removed_at: None,
            founding: false,
            former: None,
        }
    }

    /// The identity that the directory's WAL must carry.
    pub fn log_owner(&self) -> (NodeId, Incarnation) {
        match &self.former {
            Some(former) => (NodeId(former.log_owner.0), Incarnation(former.log_owner.1)),
            None => (self.id, self.incarnation),
        }
    }

    /// This directory as a new member called `name`. Writes nothing.
    pub fn renamed(&self, name: &str) -> Self {
        let (node, incarnation) = self.log_owner();
        Self {
            name: name.to_owned(),
            id: node_number(name),
            incarnation: renamed_incarnation(name),
            former: Some(Former {
                node_id: self.name.clone(),
                log_owner: (node.0, incarnation.0),
            }),
            ..self.clone()
        }
    }

    /// Replaces `node.json` durably.
    pub fn store(&self, disk: &dyn Disk, directory: &Path) -> Result<()> {
        assert_eq!(self.id, node_number(&self.name));
        let stored = Contents {
            version: self.former.as_ref().map_or(VERSION, |_| RENAMED_VERSION),
            node_id: self.name.clone(),
            incarnation: format!("{:016x}", self.incarnation.0),
            starts: self.run.number,
            member_since: self.member_since.0,
            removed_at: self.removed_at.map(|index| index.0),
            founding: self.founding,
            former: self.former.clone(),
        };
        let bytes = serde_json::to_vec(&stored).expect("a struct of strings serialises");
        replace_file(disk, directory, FILE_NAME, &bytes)?;
        Ok(())
    }

    /// `None` if the directory has no `node.json`.
    pub fn read(disk: &dyn Disk, directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(FILE_NAME);
        match disk.exists(&path)? {
            true => read(disk, &path).map(Some),
            false => Ok(None),
        }
    }

    /// Reads `node.json`, or creates a new incarnation, and counts this start durably.
    pub fn open_or_create(disk: &dyn Disk, directory: &Path, configured: &str) -> Result<Self> {
        let mut identity = match Self::read(disk, directory)? {
            Some(identity) => identity,
            None => Self::new(configured, Incarnation(random_u64()?)),
        };
        if identity.name != configured {
            return Err(IdentityError::OtherNode {
                found: identity.name,
                configured: configured.to_owned(),
            });
        }
        identity.run = Run {
            number: identity.run.number + 1,
            id: random_u64()?,
        };
        identity.store(disk, directory)?;
        Ok(identity)
    }

    pub fn mark_joined(&self, disk: &dyn Disk, directory: &Path, index: LogIndex) -> Result<()> {
        let mut joined = self.clone();
        joined.member_since = index;
        joined.store(disk, directory)
    }

    pub fn mark_founding(&self, disk: &dyn Disk, directory: &Path, founding: bool) -> Result<()> {
        let mut marked = self.clone();
        marked.founding = founding;
        marked.store(disk, directory)
    }

    pub fn mark_removed(&self, disk: &dyn Disk, directory: &Path, index: LogIndex) -> Result<()> {
        let mut removed = self.clone();
        removed.removed_at = Some(index);
        removed.store(disk, directory)
    }
}

fn random_u64() -> Result<u64> {
    let mut random = [0; 8];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| IdentityError::Random)?;
    Ok(u64::from_le_bytes(random))
}

fn read(disk: &dyn Disk, path: &Path) -> Result<DirectoryIdentity> {
    let malformed = |reason: String| IdentityError::Malformed {
        path: path.display().to_string(),
        reason,
    };
    let bytes = read_file(disk, path, FILE_BYTES_MAX)?.map_err(malformed)?;
    let stored: Contents =
        serde_json::from_slice(&bytes).map_err(|error| malformed(error.to_string()))?;
    let newest = stored.former.as_ref().map_or(VERSION, |_| RENAMED_VERSION);
    if stored.version == 0 || newest < stored.version {
        return Err(malformed(format!(
            "unsupported version {}: expected 1 to {newest}",
            stored.version
        )));
    }
    if STARTS_MAX < stored.starts {
        return Err(malformed(format!(
            "starts is {}: expected at most {STARTS_MAX}",
            stored.starts
        )));
    }
    let incarnation = u64::from_str_radix(&stored.incarnation, 16)
        .map_err(|error| malformed(format!("incarnation: {error}")))?;
    Ok(DirectoryIdentity {
        run: Run {
            number: stored.starts,
            id: 0,
        },
        member_since: LogIndex(stored.member_since),
        removed_at: stored.removed_at.map(LogIndex),
        founding: stored.founding,
        former: stored.former,
        ..DirectoryIdentity::new(&stored.node_id, Incarnation(incarnation))
    })
}

/// Reads a small file. The inner error says that it exceeds `bytes_max`.
pub fn read_file(
    disk: &dyn Disk,
    path: &Path,
    bytes_max: u64,
) -> Result<Result<Vec<u8>, String>, DiskError> {
    let file = disk.open(path)?;
    let size = file.length()?;
    if bytes_max < size {
        let reason = format!("{size} bytes exceeds the limit of {bytes_max}");
        return Ok(Err(reason));
    }
    let mut bytes = vec![0; usize::try_from(size).unwrap_or(0)];
    file.read_at(0, &mut bytes)?;
    Ok(Ok(bytes))
}

/// Replaces a small file atomically and durably.
pub fn replace_file(
    disk: &dyn Disk,
    directory: &Path,
    name: &str,
    bytes: &[u8],
) -> Result<(), DiskError> {
    assert!(!name.contains('/'), "only `directory` is synced");
    let temporary = directory.join(format!("{name}.tmp"));
    if disk.exists(&temporary)? {
        disk.remove(&temporary)?;
    }
    let mut file = disk.create(&temporary)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    drop(file);
    disk.rename(&temporary, &directory.join(name))?;
    disk.sync_dir(directory)
}

/// No directory is started that often.
const STARTS_MAX: u64 = 1 << 48;
const FILE_BYTES_MAX: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    fn directory() -> (MemoryDisk, std::path::PathBuf) {
        let disk = MemoryDisk::new();
        let path = std::path::PathBuf::from("/data");
        disk.create_dir_all(&path).unwrap();
        (disk, path)
    }

    #[test]
    fn identity_survives_a_crash_after_creation() {
        let (disk, path) = directory();
        let first = DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap();
        let crashed = disk.crash(|_| crate::disk::Fate::Lost);
        let again = DirectoryIdentity::open_or_create(&crashed, &path, "n1").unwrap();
        assert_eq!(first.run.number, 1);
        assert_eq!(again.run.number, 2);
        assert_ne!(first.run.id, again.run.id);
        let run = first.run;
        assert_eq!(first, DirectoryIdentity { run, ..again });
    }

    #[test]
    fn join_is_remembered() {
        let (disk, path) = directory();
        let node = DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap();
        node.mark_joined(&disk, &path, LogIndex(7)).unwrap();
        let again = DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap();
        assert_eq!((again.member_since, again.removed_at), (LogIndex(7), None));
    }

    #[test]
    fn removal_is_remembered() {
        let (disk, path) = directory();
        let node = DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap();
        node.mark_removed(&disk, &path, LogIndex(9)).unwrap();
        let again = DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap();
        assert_eq!(again.removed_at, Some(LogIndex(9)));
        assert_eq!(again.run.number, 2);
    }

    #[test]
    fn file_of_the_first_version_counts_as_never_started() {
        let (disk, path) = directory();
        let text = br#"{"version":1,"node_id":"n1","incarnation":"00000000000000ff"}"#;
        replace_file(&disk, &path, FILE_NAME, text).unwrap();
        let node = DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap();
        assert_eq!(node.incarnation, Incarnation(255));
        assert_eq!(node.run.number, 1);
    }

    #[test]
    fn malformed_file_is_refused() {
        let (disk, path) = directory();
        for text in [
            r#"{"version":3,"node_id":"n1","incarnation":"ff"}"#,
            r#"{"version":2,"node_id":"n1","incarnation":"xyz"}"#,
            r#"{"version":2,"node_id":"n1","incarnation":"ff","starts":18446744073709551615}"#,
            "{",
        ] {
            replace_file(&disk, &path, FILE_NAME, text.as_bytes()).unwrap();
            let error = DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap_err();
            assert!(matches!(error, IdentityError::Malformed { .. }), "{error}");
        }
    }

    #[test]
    fn other_name_is_refused_by_name() {
        let (disk, path) = directory();
        DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap();
        let error = DirectoryIdentity::open_or_create(&disk, &path, "n2").unwrap_err();
        let text = error.to_string();
        assert!(text.contains("\"n1\"") && text.contains("\"n2\""), "{text}");
    }

    #[test]
    fn incarnations_of_two_directories_differ() {
        let (disk, path) = directory();
        let (other_disk, other_path) = directory();
        let first = DirectoryIdentity::open_or_create(&disk, &path, "n1").unwrap();
        let other = DirectoryIdentity::open_or_create(&other_disk, &other_path, "n1").unwrap();
        assert_eq!(first.id, other.id);
        assert_ne!(first.incarnation, other.incarnation);
    }

    #[test]
    fn name_maps_to_the_first_bytes_of_its_digest() {
        // SHA-256("abc") begins ba7816bf 8f01cfea.
        assert_eq!(node_number("abc"), NodeId(0xeacf_018f_bf16_78ba));
    }
}
