//! `raft/force-bootstrap`: the host's administrator authorizes one forced bootstrap.

use std::sync::Arc;

use crate::node::api::handle::Inner;
use crate::node::startup::lifecycle::refused;
use crate::node::startup::survivors::FOLDER;
use crate::physical::PhysicalError;

const FILE: &str = "force-bootstrap";

/// Deletes the file durably and returns whether it was there.
pub(crate) async fn take(node: Arc<Inner>) -> Result<bool, PhysicalError> {
    let taken = tokio::task::spawn_blocking(move || {
        let folder = node.directory.join(FOLDER);
        if !node.disk.exists(&folder.join(FILE))? {
            return Ok(false);
        }
        node.disk.remove(&folder.join(FILE))?;
        node.disk.sync_dir(&folder).map(|()| true)
    });
    let taken = taken.await.map_err(|error| refused(&error))?;
    taken.map_err(|error| refused(&error))
}
