//! Ordered access to sorted layers, alone or merged.

use crate::types::Pair;

/// Stored entries could not be read. The text names the file, and never a key or value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ReadError(pub String);

/// The record under a cursor.
#[derive(Clone, Copy)]
pub struct Head<'a> {
    /// Its key.
    pub key: &'a [u8],
    /// The length of its value; `None` for a tombstone.
    pub value_bytes: Option<usize>,
}

/// A position among sorted records. It starts with a `seek`, only moves forward, and is of no
/// use after a move has failed.
pub trait Cursor: Send + Sync {
    /// Moves to the first key that does not sort before `key`.
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError>;
    /// Moves to the next key.
    fn advance(&mut self) -> Result<(), ReadError>;
    /// `None` at the end.
    fn head(&self) -> Option<Head<'_>>;
    /// Reads the record under the cursor; `None` at a tombstone or the end.
    fn pair(&mut self) -> Result<Option<Pair>, ReadError>;
}

/// The newest record of each key, tombstones included.
pub struct Merged {
    /// Newest first.
    layers: Vec<Box<dyn Cursor>>,
    /// The layer that has the head.
    first: Option<usize>,
}

impl Merged {
    /// `layers` are ordered from newest to oldest.
    #[must_use]
    pub fn new(layers: Vec<Box<dyn Cursor>>) -> Self {
        let first = None;
        Self { layers, first }
    }

    /// Finds the least key, and moves older layers past their records of it.
    fn settle(&mut self) -> Result<(), ReadError> {
        self.first = None;
        for next in 0..self.layers.len() {
            let Some(head) = self.layers[next].head() else {
                continue;
            };
            match self.head().map(|least| head.key.cmp(least.key)) {
                None | Some(std::cmp::Ordering::Less) => self.first = Some(next),
                Some(std::cmp::Ordering::Equal) => self.layers[next].advance()?,
                Some(std::cmp::Ordering::Greater) => {}
            }
        }
        Ok(())
    }
}

impl Cursor for Merged {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        self.layers.iter_mut().try_for_each(|it| it.seek(key))?;
        self.settle()
    }

    fn advance(&mut self) -> Result<(), ReadError> {
        if let Some(first) = self.first {
            self.layers[first].advance()?;
        }
        self.settle()
    }

    fn head(&self) -> Option<Head<'_>> {
        self.layers[self.first?].head()
    }

    fn pair(&mut self) -> Result<Option<Pair>, ReadError> {
        self.first
            .map_or(Ok(None), |first| self.layers[first].pair())
    }
}

/// Calls `read` for each record that is not a tombstone. Ends after the first error.
pub fn walk<T>(
    cursor: Merged,
    from: String,
    read: impl Fn(&mut Merged) -> Result<Option<T>, ReadError>,
) -> impl Iterator<Item = Result<T, ReadError>> {
    let (mut cursor, mut has_begun) = (Some(cursor), false);
    let mut next = move |cursor: &mut Merged| loop {
        match std::mem::replace(&mut has_begun, true) {
            true => cursor.advance()?,
            false => cursor.seek(from.as_bytes())?,
        }
        if cursor.head().is_none_or(|head| head.value_bytes.is_some()) {
            return read(cursor);
        }
    };
    std::iter::from_fn(move || {
        let item = next(cursor.as_mut()?).transpose();
        cursor.take_if(|_| !matches!(item, Some(Ok(_))));
        item
    })
}
