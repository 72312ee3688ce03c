//! Rebuilds a snapshot from a schedule's destination alone, without a server or keys.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::format::{fetch, last_batch};
use super::rebuild::rebuild;
use super::stream::{Base, End, FOLDER_SUFFIX, Point, Stream, Window, outside};
use super::{failed, open};
use crate::depot::Objects;
use crate::logical::{Fields, bad};
use crate::vault::auto_seal::ArchiveSeal;
use crate::vault::backup::auto_snapshots::config::Config;
use crate::vault::{Result, SnapshotSource};

/// The result of [`rebuild_snapshot`].
pub struct Rebuilt {
    /// Its checksums are not sealed, so a running cluster restores it only with `force`.
    pub source: SnapshotSource,
    /// Its log index.
    pub index: u64,
    /// The window that it is from.
    pub window: String,
}

/// The state at `point`, or else the newest one. `fields` are those of the schedule.
/// `folder` chooses among streams that overlap, such as those of a cluster and its copy.
pub async fn rebuild_snapshot(
    mut fields: Map<String, Value>,
    point: Option<Point>,
    folder: Option<&str>,
) -> Result<Rebuilt> {
    for unused in ["interval", "local_max_space"] {
        fields.entry(unused).or_insert(1.into());
    }
    let config = Config::of(Fields::of(Some(&fields)), None)?;
    let (objects, prefix) = (open(&config)?, &config.destination.file_prefix);
    let (mut streams, mut flaws) = (Vec::new(), Vec::new());
    for name in objects.folders().await.map_err(failed)? {
        if Stream::is_of(&name, prefix) && folder.is_none_or(|it| it == name) {
            streams.push(read_stream(&objects, name, &mut flaws).await?);
        }
    }
    if streams.is_empty() {
        return bad(format!(
            "{} has no folder {prefix}-*{FOLDER_SUFFIX}: check path_prefix and file_prefix, and \
             that the schedule had continuous=true",
            objects.place()
        ));
    }
    let windows: Vec<Window<'_>> = streams.iter().filter_map(|it| it.window(None)).collect();
    let (window, point) = choose(&windows, point, &flaws)?;
    let captured = rebuild(&objects, window, point, (&Arc::default(), usize::MAX)).await?;
    Ok(Rebuilt {
        index: captured.source.index,
        source: SnapshotSource::new(captured, ArchiveSeal::None),
        window: window.to_string(),
    })
}

/// Adds the folder and the flaw of each invalid file that it reads to `flaws`.
async fn read_stream(
    objects: &Objects,
    folder: String,
    flaws: &mut Vec<(String, String)>,
) -> Result<Stream> {
    let names = objects.list(&folder, "").await.map_err(failed)?;
    let mut stream = Stream {
        folder,
        ..Stream::default()
    };
    let (batch, flaw) = last_batch(objects, &stream, &names).await?;
    let mut found = Vec::from_iter(flaw);
    for name in names.into_iter().filter(|name| name.ends_with(".base")) {
        match fetch::<Base>(objects, &stream, name.clone()).await? {
            Ok(base) if base.name.contains('/') => {
                found.push(format!("{name} names a snapshot outside the destination"));
            }
            Ok(base) => stream.bases.push(base),
            Err(flaw) => found.push(flaw),
        }
    }
    stream.end = Some(End {
        position: batch.map(|batch| batch.end()).unwrap_or_default(),
        reason: String::new(),
    });
    if found.is_empty() && stream.window(None).is_none() {
        found.push(format!(
            "{} lacks its snapshot or its batches",
            stream.folder
        ));
    }
    flaws.extend(found.into_iter().map(|flaw| (stream.folder.clone(), flaw)));
    Ok(stream)
}

fn choose<'a>(
    windows: &'a [Window<'a>],
    point: Option<Point>,
    flaws: &[(String, String)],
) -> Result<(&'a Window<'a>, Point)> {
    let with_flaws = |text: String, from: &str| {
        let flaws = flaws.iter().filter(|(folder, _)| from <= folder.as_str());
        flaws.fold(text, |text, (_, flaw)| format!("{text}; {flaw}"))
    };
    let newest = windows.iter().max_by_key(|window| window.end.time);
    let (candidates, point): (Vec<_>, _) = match (point, newest) {
        (Some(point), _) => (
            windows.iter().filter(|it| it.contains(point)).collect(),
            point,
        ),
        (None, None) => return bad(with_flaws("there is no recoverable window".to_owned(), "")),
        // Never fall back silently to an older state.
        (None, Some(newest)) if flaws.iter().any(|(it, _)| newest.stream.folder <= *it) => {
            let text = format!("the newest state is damaged, so choose a point within {newest}");
            return bad(with_flaws(text, &newest.stream.folder));
        }
        (None, Some(newest)) => {
            let overlapping = windows.iter().filter(|it| newest.start.time < it.end.time);
            let others = overlapping.filter(|it| !std::ptr::eq(*it, newest));
            (
                others.chain([newest]).collect(),
                Point::Index(newest.end.index),
            )
        }
    };
    match candidates[..] {
        [] => bad(with_flaws(outside(point, windows), "")),
        [window] => Ok((window, point)),
        _ => {
            let shown = candidates
                .iter()
                .map(|it| format!("{} has {it}", it.stream.folder));
            bad(format!(
                "several histories overlap, so choose one with -stream: {}",
                Vec::from_iter(shown).join("; ")
            ))
        }
    }
}
