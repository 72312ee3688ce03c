//! Gives a data directory the new `node_id` that its `raft/peers.json` names.
//!
//! The directory becomes a new member. It has the new name in memory once it is open, and
//! `node.json` records the name when the node starts, before it contacts any peer. Until then the
//! operator can go back to the old name. `docs/internals/membership.md` has the safety argument.

use std::path::Path;

use holdfast_formats::error::chain;

use super::identity::{DirectoryIdentity, IdentityError};
use super::survivors::{self, SurvivorsError};
use crate::disk::Disk;
use crate::raft::Recovered;

/// Opens the directory's identity under the name that it has now, which differs from
/// `configured` only if an operator's file may rename it.
pub fn open_identity(
    disk: &dyn Disk,
    directory: &Path,
    configured: &str,
) -> Result<DirectoryIdentity, IdentityError> {
    let stored = DirectoryIdentity::read(disk, directory)?;
    let name = match &stored {
        Some(stored) if survivors::has_file(disk, directory)? => &stored.name,
        _ => configured,
    };
    DirectoryIdentity::open_or_create(disk, directory, name)
}

/// The identity to run under. `recovered` is `None` if the log is missing or corrupt.
pub fn resolve(
    disk: &dyn Disk,
    directory: &Path,
    stored: DirectoryIdentity,
    configured: &str,
    recovered: Option<&Recovered>,
) -> Result<DirectoryIdentity, IdentityError> {
    if stored.name == configured {
        return Ok(stored);
    }
    let refused = |reason: &str| IdentityError::Malformed {
        path: survivors::operators_file(directory).display().to_string(),
        reason: format!(
            "cannot rename node {:?} to {configured:?}: {reason}",
            stored.name
        ),
    };
    if stored.removed_at.is_some() {
        return Err(refused("it was removed from its cluster"));
    }
    let has_log = |it: &&Recovered| !it.entries.is_empty() || it.snapshot.is_some();
    let Some(recovered) = recovered.filter(has_log) else {
        return Err(refused(
            "its log is missing or corrupt. Start it under its former name first",
        ));
    };
    // Incarnations do not show this if that member got its name by a rename too.
    if survivors::known_members(recovered).contains_key(configured) {
        return Err(refused(
            "that node_id has belonged to another data directory. Choose one that the cluster has never used",
        ));
    }
    let renamed = stored.renamed(configured);
    match survivors::named(disk, directory, &renamed, recovered) {
        Ok(Some(_)) => Ok(renamed),
        Ok(None) => Err(refused("the file does not exist")),
        Err(SurvivorsError::Malformed { reason, .. }) => Err(refused(&reason)),
        Err(error) => Err(refused(&chain(&error))),
    }
}

/// Makes a rename durable. `is_forced`: the node starts under a forced membership.
pub fn commit(
    disk: &dyn Disk,
    directory: &Path,
    identity: &DirectoryIdentity,
    is_forced: bool,
) -> Result<(), IdentityError> {
    if identity.former.is_none() {
        return Ok(());
    }
    match DirectoryIdentity::read(disk, directory)? {
        Some(stored) if stored.name == identity.name => Ok(()),
        Some(stored) if !is_forced => Err(IdentityError::OtherNode {
            found: stored.name,
            configured: identity.name.clone(),
        }),
        _ => identity.store(disk, directory),
    }
}
