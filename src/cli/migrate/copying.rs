//! The migration itself: measure the source, copy, measure the copy.

use std::fmt;
use std::time::SystemTime;

use anyhow::{bail, ensure};
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;

use super::check_not_empty;
use super::destination::{Destination, put_mark};
use super::mark::{Mark, Progress, check_source};
use super::source::{Content, Source, WRITTEN_TO};
use super::tally::{Selection, Tally};
use crate::cli::snapshot::Meter;
use crate::http::rfc3339;
use crate::types::{Operation, Pair};

/// Writes under way that make anything faster.
const WRITES_MAX: u32 = 32;

/// See the module.
pub(super) struct Migration<'a> {
    source: &'a mut Source,
    destination: &'a Destination,
    pub selection: Selection<'a>,
    /// Writes under way at one time.
    pub writes_max: u32,
    meter: Meter,
}

/// What both ends hold in the end.
#[derive(Debug)]
pub(super) struct Copied {
    pub source: Tally,
    pub destination: Tally,
    /// Entries that an earlier run had copied.
    pub before: u64,
}

impl fmt::Display for Copied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if 0 < self.before {
            writeln!(
                f,
                "{} keys were already copied by an earlier run",
                self.before
            )?;
        }
        writeln!(f, "source:      {}", self.source)?;
        write!(f, "destination: {}", self.destination)
    }
}

impl<'a> Migration<'a> {
    /// Of all keys from `from` on.
    pub fn new(source: &'a mut Source, destination: &'a Destination, from: &'a str) -> Self {
        Self {
            source,
            destination,
            selection: Selection {
                start: from,
                has_dr_role: false,
            },
            writes_max: 1,
            meter: Meter::new(),
        }
    }

    /// Runs to the end, or fails where the next one goes on.
    ///
    /// # Errors
    /// See the texts below, and those of the storages.
    pub async fn run(&mut self) -> anyhow::Result<Copied> {
        let found = self.destination.mark().await?;
        let id = found.as_ref().map(|mark| mark.id.as_str());
        check_source(self.source.mark().await?.as_ref(), id)?;
        let (content, phase) = (&self.source.content, "reading the source");
        let tally = Tally::of(content.walk(None), self.selection, &self.meter, phase).await?;
        check_not_empty(tally.entries)?;
        if found.is_none()
            && let Some(copied) = self.look_at_unmarked(tally).await?
        {
            return Ok(copied);
        }
        self.destination.claim().await?;
        let mut mark = self.begin(found, tally).await?;
        self.source.lock(&mark.without_copy()).await?;
        let before = mark.copy.as_ref().map_or(0, |copy| copy.copied);
        self.copy(&mut mark, tally).await?;
        let copied = Copied {
            source: tally,
            destination: self.measure_destination().await?,
            before,
        };
        let untouched = self.check_untouched(tally).await;
        if untouched.is_err() || copied.source != copied.destination {
            // Going on would not help.
            mark.copy = mark.copy.map(|copy| Progress {
                tally: None,
                ..copy
            });
            self.destination.set_mark(&mark).await?;
            untouched?;
            bail!(
                "the copy differs from the source; run the command again to copy from the \
                 start:\n\
                 {copied}"
            );
        }
        self.destination.finish().await?;
        self.meter.finish();
        Ok(copied)
    }

    /// Servers of other programs leave no trace but what they write.
    async fn check_untouched(&self, tally: Tally) -> anyhow::Result<()> {
        self.source.check_untouched().await?;
        if let Content::Shared(_) = &self.source.content {
            let (walk, phase) = (self.source.content.walk(None), "reading the source again");
            let now = Tally::of(walk, self.selection, &self.meter, phase).await?;
            ensure!(now == tally, WRITTEN_TO);
        }
        Ok(())
    }

    async fn measure_destination(&self) -> anyhow::Result<Tally> {
        let content = self.destination.content().await?;
        Tally::of(
            content.walk(None),
            self.selection,
            &self.meter,
            "reading the destination",
        )
        .await
    }

    /// A destination without a mark is empty; or whole, if the last run ended
    /// right before it could say so.
    async fn look_at_unmarked(&self, tally: Tally) -> anyhow::Result<Option<Copied>> {
        let present = self.measure_destination().await?;
        if present.entries == 0 {
            return Ok(None);
        }
        ensure!(
            present == tally,
            "storage_destination already contains other data ({} keys): use an empty one",
            present.entries
        );
        self.destination.settle().await?;
        Ok(Some(Copied {
            source: tally,
            destination: present,
            before: present.entries,
        }))
    }

    /// The mark to go on from, stored at the destination.
    async fn begin(&self, found: Option<Mark>, tally: Tally) -> anyhow::Result<Mark> {
        if let Some(mark) = found {
            let Some(copy) = &mark.copy else {
                bail!("storage_destination is the source of another migration");
            };
            let is_same_place = copy.source == self.source.place;
            let is_same_content = copy.tally == Some(tally) && copy.from == self.selection.start;
            if is_same_place && is_same_content {
                eprintln!(
                    "resuming the copy of {}: {} keys already copied",
                    mark.start, copy.copied
                );
                return Ok(mark);
            }
            ensure!(
                is_same_place || is_same_content,
                "storage_destination is an unfinished copy of {}, not of {}: use an empty one",
                copy.source,
                self.source.place
            );
            // What is there and what would be compared are other keys.
            ensure!(
                copy.from == self.selection.start,
                "storage_destination is an unfinished copy that was started with -start={:?}: \
                 pass the same -start, or use an empty destination",
                copy.from
            );
            eprintln!(
                "the source has changed since {}: restarting the copy",
                mark.start
            );
            self.discard(&mark, copy).await?;
        }
        let mark = Mark {
            start: rfc3339(SystemTime::now()),
            id: uuid::Uuid::new_v4().to_string(),
            copy: Some(Progress {
                source: self.source.place.clone(),
                from: self.selection.start.to_owned(),
                tally: Some(tally),
                copied: 0,
                copied_bytes: 0,
                after: None,
            }),
        };
        self.destination.set_mark(&mark).await?;
        Ok(mark)
    }

    /// Removes what an earlier run copied.
    async fn discard(&self, mark: &Mark, copy: &Progress) -> anyhow::Result<()> {
        // From here on, nothing of it may be gone on with.
        let void = Progress {
            tally: None,
            ..copy.clone()
        };
        let void = Mark {
            copy: Some(void),
            ..mark.clone()
        };
        self.destination.set_mark(&void).await?;
        let mut walk = self.destination.content().await?.walk(None);
        loop {
            let page = walk.page().await?;
            if page.is_empty() {
                return Ok(());
            }
            let selection = Selection {
                start: &copy.from,
                has_dr_role: true,
            };
            let copied = page.iter().filter(|pair| selection.contains(pair.key()));
            let delete = |pair: &Pair| Operation::Delete {
                key: pair.key().to_owned(),
            };
            self.destination.write(copied.map(delete).collect()).await?;
        }
    }

    /// Copies what is left. Each write carries how far all before it are, so the
    /// mark never speaks of what is not there.
    async fn copy(&self, mark: &mut Mark, tally: Tally) -> anyhow::Result<()> {
        let Some(copy) = &mark.copy else {
            return Ok(());
        };
        let mut walk = self.source.content.walk(copy.after.as_deref());
        let mut under_way = FuturesOrdered::new();
        let mut is_read = false;
        loop {
            while !is_read && under_way.len() < self.writes_max.min(WRITES_MAX) as usize {
                let page = walk.page().await?;
                let Some(last) = page.last().map(|pair| pair.key().to_owned()) else {
                    is_read = true;
                    break;
                };
                let pairs = || {
                    page.iter()
                        .filter(|pair| self.selection.contains(pair.key()))
                };
                let (count, bytes) = pairs().fold((0, 0), |(count, bytes), pair| {
                    (count + 1, bytes + pair.content().len() as u64)
                });
                let mut operations: Vec<Operation> = pairs().map(put).collect();
                operations.push(put_mark(mark));
                let written = self.destination.write(operations);
                under_way.push_back(async move { written.await.map(|()| (last, count, bytes)) });
            }
            let Some(written) = under_way.next().await else {
                return Ok(());
            };
            let (last, count, bytes) = written?;
            if let Some(copy) = &mut mark.copy {
                copy.copied += count;
                copy.copied_bytes += bytes;
                copy.after = Some(last);
                let aside = format!(", {} of {} keys", copy.copied, tally.entries);
                let bytes = (copy.copied_bytes, tally.bytes);
                self.meter.tell("copying", bytes, aside);
            }
        }
    }
}

fn put(pair: &Pair) -> Operation {
    Operation::Put {
        key: pair.key().to_owned(),
        value: pair.value().to_vec(),
    }
}
