//! Rebuilds a snapshot from a schedule's destination alone, without a server or keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::history::{Folder, History, histories};
use super::rebuild::{download, replay};
use super::stream::{FOLDER_SUFFIX, Point, Stream, outside, time_text};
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
/// `folder` chooses among histories, such as those of a cluster and its copy: only that stream
/// and the earlier ones of its history are used.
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
    let mut folders = objects.top_level(prefix).await.map_err(failed)?;
    folders.retain(|name| Stream::is_of(name, prefix));
    if folders.is_empty() || folder.is_some_and(|name| !folders.iter().any(|it| it == name)) {
        return bad(format!(
            "{} has no folder {}: check path_prefix and file_prefix, and that the schedule had \
             continuous=true",
            objects.place(),
            folder.map_or_else(|| format!("{prefix}-*{FOLDER_SUFFIX}"), str::to_owned)
        ));
    }
    let opened = |name: &str| Stream::origin(name, prefix).map_or(0, |it| it.opened);
    let histories = histories(&objects, prefix, folders).await?;
    let history = choose(&objects, histories, point, (folder, opened)).await?;
    let mut flaws = Vec::new();
    for name in candidates(&objects, &history, point, (folder, prefix)).await? {
        if let Some(rebuilt) = from_stream(&objects, name, point, &mut flaws).await? {
            return Ok(rebuilt);
        }
    }
    let streams = described(&objects, &history).await;
    let windows = Vec::from_iter(streams.iter().filter_map(|it| it.window(None)));
    let text = match (point, windows.last()) {
        (Some(point), _) => outside(point, &windows),
        (None, Some(newest)) => {
            format!(
                "the newest state is damaged, so choose an earlier point than the damage in {newest}"
            )
        }
        (None, None) => "there is no recoverable window".to_owned(),
    };
    bad(flaws
        .iter()
        .fold(text, |text, flaw| format!("{text}; {flaw}")))
}

/// The one history that the operator can mean. An idle cluster archives nothing, so a history also
/// counts for the times after its end.
async fn choose(
    objects: &Objects,
    mut histories: Vec<History>,
    point: Option<Point>,
    (folder, opened): (Option<&str>, impl Fn(&str) -> u64),
) -> Result<History> {
    let has_begun = |history: &History| match point {
        Some(Point::Time(time)) => history.iter().any(|name| opened(name) <= time),
        _ => true,
    };
    if let Some(folder) = folder {
        for history in &mut histories {
            history.truncate(
                history
                    .iter()
                    .position(|it| it == folder)
                    .map_or(0, |at| at + 1),
            );
        }
        histories.retain(|it| !it.is_empty());
    } else if histories.iter().any(has_begun) {
        histories.retain(has_begun);
    }
    if histories.len() == 1 {
        return Ok(histories.remove(0));
    }
    let mut shown = Vec::new();
    for last in histories.iter().rev().filter_map(|it| it.last()) {
        let end = Folder::open(objects, last).await?.end_time(objects).await;
        let (from, to) = (time_text(opened(last)), time_text(end.max(opened(last))));
        shown.push(format!("-stream={last} has changes from {from} to {to}"));
    }
    bad(format!(
        "several clusters have written to this destination, so choose one with -stream: {}",
        shown.join("; ")
    ))
}

/// The streams that may have `point`, in the order to try them.
async fn candidates<'a>(
    objects: &Objects,
    history: &'a History,
    point: Option<Point>,
    (chosen, prefix): (Option<&str>, &str),
) -> Result<Vec<&'a str>> {
    let names = history.iter().rev().map(String::as_str);
    let found = match point {
        // Never fall back silently to an older state.
        None => names.take(1).collect(),
        Some(Point::Time(time)) => with_time(objects, names, prefix, time).await?,
        Some(Point::Index(index)) => with_index(objects, names, index).await?,
    };
    // Streams can share their last and first index. Otherwise an adopted one overlaps another.
    if let Some(point) = point.filter(|_| 1 < found.len() && chosen != Some(found[0])) {
        return bad(format!(
            "several streams have {point}, so choose one with -stream: {}",
            found.join(", ")
        ));
    }
    Ok(found.into_iter().take(1).collect())
}

/// At most one stream of each branch: a time that its clock passed twice means the later moment.
async fn with_time<'a>(
    objects: &Objects,
    names: impl Iterator<Item = &'a str>,
    prefix: &str,
    time: u64,
) -> Result<Vec<&'a str>> {
    let (mut branches, mut found) = (BTreeSet::new(), Vec::new());
    for name in names {
        if let Some(origin) = Stream::origin(name, prefix)
            && origin.opened <= time
            && branches.insert(origin.branch.map(|(id, _)| id))
        {
            found.push(name);
        }
    }
    let mut reaching = Vec::new();
    for &name in found.iter().filter(|_| 1 < found.len()) {
        let end = Folder::open(objects, name).await?.end_time(objects).await;
        reaching.extend((time <= end).then_some(name));
    }
    found.truncate(1);
    Ok(if reaching.is_empty() { found } else { reaching })
}

async fn with_index<'a>(
    objects: &Objects,
    names: impl Iterator<Item = &'a str>,
    index: u64,
) -> Result<Vec<&'a str>> {
    let mut found = Vec::new();
    for name in names {
        let listing = Folder::open(objects, name).await?.listing;
        if listing.bases.first().is_some_and(|it| *it <= index)
            && Some(index) <= listing.last_index()
        {
            found.push(name);
        }
    }
    Ok(found)
}

/// Reads only the last batch, and the files from the newest usable base on. `None` if the stream
/// lacks the point, with the reasons in `flaws`.
async fn from_stream(
    objects: &Objects,
    name: &str,
    point: Option<Point>,
    flaws: &mut Vec<String>,
) -> Result<Option<Rebuilt>> {
    let (mut folder, scratch) = (Folder::open(objects, name).await?, Arc::default());
    flaws.extend(folder.read_end(objects).await?);
    if point.is_none() && !flaws.is_empty() {
        return Ok(None);
    }
    // A snapshot past the last batch is the newest state, even if it cannot be read.
    if let (None, Some(end), Some(&newest)) =
        (point, &mut folder.stream.end, folder.listing.bases.last())
    {
        end.position.index = end.position.index.max(newest);
    }
    for index in folder.listing.bases.clone().into_iter().rev() {
        match folder.base(objects, index).await {
            Ok(base) => {
                // Until the next batch, a snapshot's time is past the stream's end.
                if point.is_none_or(|it| matches!(it, Point::Index(at) if base.index <= at))
                    && let Some(end) = &mut folder.stream.end
                {
                    end.position.time = end.position.time.max(base.time);
                }
                folder.stream.bases = vec![base];
            }
            Err(flaw) => {
                flaws.push(flaw);
                continue;
            }
        }
        let (window, base) = (folder.stream.window(None), &folder.stream.bases[0]);
        let wanted = window
            .as_ref()
            .map(|it| point.unwrap_or(Point::Index(it.end.index)));
        let Some((window, point)) = window.zip(wanted).filter(|(it, point)| it.contains(*point))
        else {
            match point {
                Some(point) if point.is_before(base.position()) => continue,
                None => continue,
                Some(_) => break,
            }
        };
        match download(objects, base, &scratch).await {
            Err(error) => flaws.push(error.to_string()),
            Ok(captured) => {
                let captured = replay(
                    objects,
                    &window,
                    (base, captured),
                    point,
                    (&scratch, usize::MAX),
                )
                .await?;
                return Ok(Some(Rebuilt {
                    index: captured.source.index,
                    source: SnapshotSource::new(captured, ArchiveSeal::None),
                    window: window.to_string(),
                }));
            }
        }
    }
    if folder.listing.bases.is_empty() || folder.listing.last_index().is_none() {
        flaws.push(format!("{name} lacks its snapshot or its batches"));
    }
    Ok(None)
}

/// The streams with their first base and their end, as far as those can be read.
async fn described(objects: &Objects, history: &History) -> Vec<Stream> {
    let mut streams = Vec::new();
    for name in history {
        if let Ok(mut folder) = Folder::open(objects, name).await
            && folder.read_end(objects).await.is_ok()
        {
            for &index in &folder.listing.bases {
                if let Ok(base) = folder.base(objects, index).await {
                    folder.stream.bases.push(base);
                    break;
                }
            }
            streams.push(folder.stream);
        }
    }
    streams
}
