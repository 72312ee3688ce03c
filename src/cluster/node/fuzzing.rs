//! Entry points for the fuzz targets; not in the shipped binary.

use std::path::Path;
use std::sync::Arc;

use holdfast_node::directory::identity::DirectoryIdentity;
use holdfast_node::directory::survivors::{SurvivorsError, forced};

use crate::disk::Disk;
use crate::raft::Recovered;
use crate::types::{Member, Membership};

/// The membership that `/raft/peers.json` forces on `member` when it starts with `log`.
///
/// # Errors
/// See [`SurvivorsError`].
pub fn forced_membership(
    disk: Arc<dyn Disk>,
    member: &Member,
    log: &Recovered,
) -> Result<Option<Arc<Membership>>, SurvivorsError> {
    let identity = DirectoryIdentity::new(&member.name, member.incarnation);
    Ok(forced(&disk, Path::new("/"), &identity, log)?.map(|forced| forced.membership))
}
