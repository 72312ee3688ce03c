//! Adds snapshots to their stream as bases, and deletes the changes that no base precedes.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::format::{self, base_name, batch_range, name_before};
use super::stream::{Base, Stream};
use crate::depot::{DepotError, Objects};

const DELETIONS_MAX: usize = 16;

/// Names the snapshot in the stream's folder, for a reader that has only the destination.
pub(crate) async fn add_base(
    objects: &Objects,
    stream: &Stream,
    base: &Base,
) -> Result<(), DepotError> {
    let name = base_name(base.index);
    let bytes = format::encode(stream, &name, base);
    objects.put((&stream.folder, &name), bytes, 0).await
}

/// Deletes the files before the stream's first base, or all of them if it has none and is not
/// `in_use`. Returns whether the stream is gone.
pub(crate) async fn prune(
    objects: &Objects,
    stream: &Stream,
    in_use: bool,
    node_id: &str,
) -> Result<bool, DepotError> {
    let first = stream.bases.first();
    if first.is_none() && in_use {
        return Ok(false);
    }
    let mut names = objects.list(&stream.folder, "").await?;
    // A local folder may be on another node's disk.
    let is_gone = first.is_none() && (!names.is_empty() || stream.node_id == node_id);
    if let Some(first) = first {
        // The last batch says where the stream continues.
        if let Some(last) = names.iter().rposition(|name| batch_range(name).is_some()) {
            names.remove(last);
        }
        names.retain(|name| *name < name_before(first.index));
    }
    // Only the files of a stream start with an index.
    names.retain(|name| name.bytes().take_while(u8::is_ascii_digit).count() == 20);
    let remove = |name: String| async move { objects.remove((&stream.folder, &name)).await };
    let deletions = stream::iter(names).map(remove).buffered(DELETIONS_MAX);
    deletions.try_collect::<()>().await?;
    if is_gone {
        objects.remove_folder(&stream.folder).await;
    }
    Ok(is_gone)
}
