//! Changes that are laid over a state while it is written as an archive.
//!
//! The changed keys are in memory, and their values in a scratch file.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::Scratch;
use super::snapshots::{Captured, until_failure};
use crate::logical::bad;
use crate::types::Pair;
use crate::vault::{Result, VaultError};

const KEY_OVERHEAD_BYTES: usize = 80;

/// The offset and length of a value; `None` for a deletion.
type Place = Option<(u64, usize)>;

pub(super) struct Overlay {
    scratch: Arc<Scratch>,
    file: File,
    length: u64,
    places: BTreeMap<String, Place>,
    memory_left: usize,
}

impl Overlay {
    pub(super) fn new(scratch: &Arc<Scratch>, memory_max: usize) -> Result<Self> {
        Ok(Self {
            file: scratch.file(0).map_err(failed)?,
            scratch: Arc::clone(scratch),
            length: 0,
            places: BTreeMap::new(),
            memory_left: memory_max,
        })
    }

    /// Sets or deletes entries, in order. Blocks.
    pub(super) fn write(
        &mut self,
        writes: impl Iterator<Item = (String, Option<Vec<u8>>)>,
    ) -> Result<()> {
        let mut values = Vec::new();
        for (key, value) in writes {
            let offset = self.length + values.len() as u64;
            let place = value.as_ref().map(|value| (offset, value.len()));
            values.extend(value.unwrap_or_default());
            let bytes = key.len() + KEY_OVERHEAD_BYTES;
            if self.places.insert(key, place).is_none() {
                let Some(left) = self.memory_left.checked_sub(bytes) else {
                    return bad(
                        "too many entries changed since the last scheduled snapshot for the \
                         server's memory: use `holdfast operator raft snapshot rebuild`",
                    );
                };
                self.memory_left = left;
            }
        }
        let bytes = values.len() as u64;
        self.scratch.check_room(bytes).map_err(failed)?;
        let written = self.file.write_all_at(&values, self.length);
        self.length += bytes;
        written.map_err(failed)
    }

    /// The state of `captured` with these changes.
    pub(super) fn over(self, mut captured: Captured) -> Captured {
        captured.sizes = None;
        let changes = Arc::new((self.file, Vec::from_iter(self.places)));
        let (base, failure) = (captured.source.entries, Arc::clone(&captured.failure));
        captured.source.entries = Arc::new(move || {
            let (changes, mut base, mut next) = (Arc::clone(&changes), base().peekable(), 0);
            let merged = std::iter::from_fn(move || {
                let (file, places) = &*changes;
                while let Some((key, place)) = places.get(next) {
                    match base.peek().map(|pair| pair.key().cmp(key)) {
                        Some(Ordering::Less) => break,
                        Some(Ordering::Equal) => drop(base.next()),
                        _ => {}
                    }
                    next += 1;
                    if let Some(place) = place {
                        return Some(read(file, key, *place));
                    }
                }
                base.next().map(Ok)
            });
            until_failure(merged, &failure)
        });
        captured
    }
}

fn read(file: &File, key: &str, (offset, length): (u64, usize)) -> io::Result<Pair> {
    let mut value = vec![0; length];
    file.read_exact_at(&mut value, offset)?;
    Ok(Pair::new(key, &value))
}

fn failed(error: impl ToString) -> VaultError {
    VaultError::Internal(error.to_string())
}
