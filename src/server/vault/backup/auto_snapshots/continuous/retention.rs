//! Adds snapshots to their stream as bases, and deletes the changes that no base precedes.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::format::{self, base_name, name_before};
use super::listing::Listing;
use super::stream::{Base, Stream};
use super::writer::remove_marks;
use crate::depot::{DepotError, Objects};

const DELETIONS_MAX: usize = 16;
/// Names that one listing collects.
const NAMES_MAX: usize = 1 << 20;

/// Names the snapshot in the stream's folder, for a reader that has only the destination. `history`
/// has all streams of the schedule.
pub(crate) async fn add_base(
    objects: &Objects,
    (stream, history): (&Stream, &[Stream]),
    base: &Base,
) -> Result<(), DepotError> {
    let others = history
        .iter()
        .filter(|it| !it.is_inherited && it.folder != stream.folder);
    let (name, earlier) = (
        base_name(base.index),
        others.map(|it| it.folder.clone()).collect(),
    );
    let bytes = format::encode(
        stream,
        &name,
        &Base {
            earlier,
            ..base.clone()
        },
    );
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
    let (folder, first) = (&stream.folder, stream.bases.first().map(|base| base.index));
    if first.is_none() && in_use {
        return Ok(false);
    }
    let last = Listing::read(objects, folder, first.unwrap_or(0))
        .await?
        .last_index();
    // The last batch says where the stream continues, so one must stay.
    let end = match first {
        Some(_) if last.is_none() => return Ok(false),
        first => name_before(first.unwrap_or(u64::MAX)),
    };
    loop {
        let end = end.clone();
        let add = move |names: &mut Vec<String>, name: &str| {
            // Only the files of a stream start with an index.
            let is_ours = name.bytes().take_while(u8::is_ascii_digit).count() == 20;
            if is_ours && *name < *end && names.len() < NAMES_MAX {
                names.push(name.to_owned());
            }
        };
        let names = objects.scan((folder, ""), Vec::new(), add).await?;
        let is_last = names.len() < NAMES_MAX;
        let remove = |name: String| async move { objects.remove((folder, &name)).await };
        let deletions = stream::iter(names).map(remove).buffered(DELETIONS_MAX);
        deletions.try_collect::<()>().await?;
        if is_last {
            break;
        }
    }
    // A local folder may be on another node's disk.
    let is_gone = first.is_none() && (last.is_some() || stream.node_id == node_id);
    if is_gone {
        remove_marks(objects, folder).await?;
        objects.remove_folder(folder).await;
    }
    Ok(is_gone)
}
