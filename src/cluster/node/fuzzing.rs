//! Entry points for the fuzz targets; not in the shipped binary.

use std::path::Path;
use std::sync::Arc;

use holdfast_node::directory::identity::{DirectoryIdentity, node_number};
use holdfast_node::directory::survivors::{SurvivorsError, forced};

use crate::disk::Disk;
use crate::peer::Run;
use crate::raft::Recovered;
use crate::types::{LogIndex, Member, Membership};

/// The membership that `/raft/peers.json` forces on `member` when it starts with `log`.
///
/// # Errors
/// See [`SurvivorsError`].
pub fn forced_membership(
    disk: Arc<dyn Disk>,
    member: &Member,
    log: &Recovered,
) -> Result<Option<Arc<Membership>>, SurvivorsError> {
    let identity = DirectoryIdentity {
        name: member.name.clone(),
        id: node_number(&member.name),
        incarnation: member.incarnation,
        run: Run::default(),
        member_since: LogIndex(0),
        removed_at: None,
        founding: false,
        former: None,
    };
    Ok(forced(&disk, Path::new("/"), &identity, log)?.map(|forced| forced.membership))
}
