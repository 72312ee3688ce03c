//! Explains an invalid `raft/peers.json` to the operator.

use std::path::Path;

use holdfast_formats::error::chain;
pub use holdfast_node::directory::survivors::*;

use super::recovery::Recovery;
use crate::disk::Disk;
use crate::node::data::identity::DirectoryIdentity;

/// Reports at startup why unsealing would refuse the file, before anyone enters keys.
pub(crate) fn check(
    disk: &dyn Disk,
    directory: &Path,
    identity: &DirectoryIdentity,
    recovery: Option<&Recovery>,
) -> Option<String> {
    let error = named(disk, directory, identity, &recovery?.recovered).err()?;
    let text = explain(&error, directory);
    tracing::error!("{text}");
    Some(text)
}

/// The error with its remedy.
pub(crate) fn explain(error: &SurvivorsError, directory: &Path) -> String {
    format!(
        "{}. Correct {}, or delete it to keep the current membership, then unseal again. \
         `holdfast operator recover` prints a valid file",
        chain(error),
        operators_file(directory).display()
    )
}
