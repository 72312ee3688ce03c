//! Typed access to one block, which remembers the keys asked for: what is left
//! over at the end is a mistake, reported with the nearest known name.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use super::ConfigError;
use super::duration;
use crate::hcl::{Data, Entry, Node};

/// One block of one file.
pub struct Section<'a> {
    file: PathBuf,
    place: String,
    entries: &'a [Entry],
    known: BTreeSet<&'static str>,
    /// Warnings, shared with nested sections. `None` makes an unknown key an error.
    notes: Option<Rc<RefCell<Vec<String>>>>,
}

/// The body of a nested block, with its label and line.
pub struct Block<'a> {
    /// `"raft"` in `storage "raft" {…}`; empty for blocks without one.
    pub label: String,
    /// Where it begins.
    pub line: usize,
    /// Its body.
    pub entries: &'a [Entry],
}

impl<'a> Section<'a> {
    /// `place` names the block in errors, like `listener "tcp"`; empty at the
    /// top of a file.
    pub fn new(file: impl Into<PathBuf>, place: impl Into<String>, entries: &'a [Entry]) -> Self {
        Self {
            file: file.into(),
            place: place.into(),
            entries,
            known: BTreeSet::new(),
            notes: None,
        }
    }

    /// Reports unknown keys as warnings instead of errors, in nested blocks too.
    pub fn lenient(self) -> Self {
        Self {
            notes: Some(Rc::default()),
            ..self
        }
    }

    /// Records a warning about a line.
    pub fn warn(&self, line: usize, text: &str) {
        if let Some(notes) = &self.notes {
            notes
                .borrow_mut()
                .push(format!("{}:{line}: {text}", self.file.display()));
        }
    }

    /// Removes and returns the warnings.
    pub fn take_notes(&self) -> Vec<String> {
        self.notes
            .as_ref()
            .map(|notes| notes.take())
            .unwrap_or_default()
    }

    /// A section for a nested block of this one.
    pub fn nested(&self, place: impl Into<String>, block: &Block<'a>) -> Section<'a> {
        Section {
            notes: self.notes.clone(),
            ..Section::new(self.file.clone(), place, block.entries)
        }
    }

    /// The entries of this name. As in OpenBao, case does not matter.
    fn named<'k>(&self, key: &'k str) -> impl DoubleEndedIterator<Item = &'a Entry> + use<'a, 'k> {
        self.entries.iter().filter(move |entry| {
            entry.key.eq_ignore_ascii_case(key) && entry.node.data != Data::Null
        })
    }

    /// The last entry of this name.
    fn find(&mut self, key: &'static str) -> Option<&'a Entry> {
        let is_first_use = self.known.insert(key);
        let mut found = self.named(key);
        let last = found.next_back()?;
        if let Some(earlier) = found.next_back().filter(|_| is_first_use) {
            self.warn(
                last.line,
                &format!("{key} overrides the value on line {}", earlier.line),
            );
        }
        Some(last)
    }

    /// A text.
    ///
    /// # Errors
    /// Another kind of value.
    pub fn text(&mut self, key: &'static str) -> Result<Option<String>, ConfigError> {
        let Some(entry) = self.find(key) else {
            return Ok(None);
        };
        match &entry.node.data {
            Data::Text(text) | Data::Number(text) => Ok(Some(text.clone())),
            _ => Err(self.error(entry.node.line, key, "a quoted string")),
        }
    }

    /// A text that `read` understands.
    ///
    /// # Errors
    /// Another kind of value, or what `read` did not understand.
    pub fn parsed<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        read: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        let Some(text) = self.text(key)? else {
            return Ok(None);
        };
        match read(&text) {
            Some(value) => Ok(Some(value)),
            None if text.is_empty() => Ok(None),
            None => {
                let shown: String = text.chars().take(CHARACTERS_SHOWN).collect();
                let expected = format!("{expected}, found {shown:?}");
                Err(self.error(self.line_of(key), key, &expected))
            }
        }
    }

    /// `true`, `false`, or the same as text or as 1 and 0.
    ///
    /// # Errors
    /// Anything else.
    pub fn boolean(&mut self, key: &'static str) -> Result<Option<bool>, ConfigError> {
        let Some(entry) = self.find(key) else {
            return Ok(None);
        };
        let value = match &entry.node.data {
            Data::Bool(value) => Some(*value),
            Data::Text(text) if text.is_empty() => return Ok(None),
            Data::Text(text) | Data::Number(text) => crate::http::boolean_word(text),
            _ => None,
        };
        let wrong = || self.error(entry.node.line, key, "true or false");
        value.map(Some).ok_or_else(wrong)
    }

    /// A whole number in `min..=max`, as number or text.
    ///
    /// # Errors
    /// Anything else.
    pub fn integer(
        &mut self,
        key: &'static str,
        min: u64,
        max: u64,
    ) -> Result<Option<u64>, ConfigError> {
        let Some(entry) = self.find(key) else {
            return Ok(None);
        };
        let value = match &entry.node.data {
            Data::Text(text) if text.is_empty() => return Ok(None),
            Data::Number(text) | Data::Text(text) => text.parse().ok(),
            _ => None,
        };
        match value.filter(|value| (min..=max).contains(value)) {
            Some(value) => Ok(Some(value)),
            None => {
                let expected = format!("an integer from {min} to {max}");
                Err(self.error(entry.node.line, key, &expected))
            }
        }
    }

    /// A duration: `"10s"`, `"1h30m"`, or seconds.
    ///
    /// # Errors
    /// Anything else.
    pub fn duration(&mut self, key: &'static str) -> Result<Option<Duration>, ConfigError> {
        let Some(entry) = self.find(key) else {
            return Ok(None);
        };
        let value = match &entry.node.data {
            Data::Text(text) if text.is_empty() => return Ok(None),
            Data::Number(text) | Data::Text(text) => duration::parse(text),
            _ => None,
        };
        let wrong = || self.error(entry.node.line, key, duration::EXPECTED);
        value.map(Some).ok_or_else(wrong)
    }

    /// A text, unless it is empty.
    pub fn nonempty(&mut self, key: &'static str) -> Result<Option<String>, ConfigError> {
        Ok(self.text(key)?.filter(|text| !text.is_empty()))
    }

    /// As [`Self::parsed`], after expanding go-sockaddr templates.
    pub fn address<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        read: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        let text = self.text(key)?.unwrap_or_default();
        let expanded = super::sockaddr::expand(&text)
            .map_err(|reason| self.invalid(key, &format!("a usable address template: {reason}")))?;
        self.parsed(key, expected, |_| read(&expanded))
    }

    /// A boolean that defaults to false.
    pub fn is_true(&mut self, key: &'static str) -> Result<bool, ConfigError> {
        Ok(self.boolean(key)? == Some(true))
    }

    /// An integer of either sign.
    pub fn signed(&mut self, key: &'static str) -> Result<Option<i64>, ConfigError> {
        self.parsed(key, "an integer", |text| text.parse().ok())
    }

    /// An upper bound. Zero or less means no limit and gives `u64::MAX`.
    pub fn limit(&mut self, key: &'static str) -> Result<Option<u64>, ConfigError> {
        let bound = |value: i64| {
            if value <= 0 {
                u64::MAX
            } else {
                value.unsigned_abs()
            }
        };
        Ok(self.signed(key)?.map(bound))
    }

    /// A timeout. Zero or less means no limit.
    pub fn timeout(&mut self, key: &'static str) -> Result<Option<Duration>, ConfigError> {
        // Unlike `Duration::MAX`, this can be added to an instant.
        const NEVER: Duration = Duration::from_secs(30 * 365 * 86_400);
        self.parsed(key, duration::EXPECTED, |text| {
            let value = duration::parse(text.strip_prefix('-').unwrap_or(text))?;
            Some(if value.is_zero() || text.starts_with('-') {
                NEVER
            } else {
                value
            })
        })
    }

    /// A list of strings, or one string with commas.
    pub fn list(&mut self, key: &'static str) -> Result<Vec<String>, ConfigError> {
        let Some(entry) = self.find(key) else {
            return Ok(Vec::new());
        };
        let texts = strings(&entry.node).ok_or_else(|| self.invalid(key, "a list of strings"))?;
        let items = texts.iter().flat_map(|text| text.split(',')).map(str::trim);
        Ok(items
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect())
    }

    /// All blocks of this name: `key "label" {…}`, and the JSON forms
    /// `"key": {"label": {…}}` and lists of either; also `key { type = "label" }`.
    ///
    /// # Errors
    /// A value that is no block.
    pub fn labelled_blocks(&mut self, key: &'static str) -> Result<Vec<Block<'a>>, ConfigError> {
        let mut blocks = Vec::new();
        for plain in self.blocks(key)? {
            if !plain.label.is_empty() {
                blocks.push(plain);
                continue;
            }
            if let Some(label) = self.nested(key, &plain).text("type")? {
                blocks.push(Block {
                    label: label.to_ascii_lowercase(),
                    ..plain
                });
                continue;
            }
            for entry in plain.entries {
                for body in self.bodies(key, &entry.node)? {
                    blocks.push(Block {
                        label: entry.key.to_ascii_lowercase(),
                        line: entry.line,
                        entries: body,
                    });
                }
            }
        }
        Ok(blocks)
    }

    /// As [`Self::labelled_blocks`], but a `type` among `kinds` makes the label a mere name.
    pub(super) fn typed_blocks(
        &mut self,
        key: &'static str,
        kinds: &[&str],
    ) -> Result<Vec<Block<'a>>, ConfigError> {
        let mut blocks = self.labelled_blocks(key)?;
        for block in &mut blocks {
            let kind = self.nested(key, block).text("type").ok().flatten();
            if let Some(kind) = kind.filter(|it| kinds.contains(&it.to_lowercase().as_str())) {
                block.label = kind.to_lowercase();
            }
        }
        Ok(blocks)
    }

    /// All blocks of this name, with what label they have.
    ///
    /// # Errors
    /// A value that is no block.
    pub fn blocks(&mut self, key: &'static str) -> Result<Vec<Block<'a>>, ConfigError> {
        self.known.insert(key);
        let mut blocks = Vec::new();
        for entry in self.named(key) {
            for body in self.bodies(key, &entry.node)? {
                blocks.push(Block {
                    label: entry
                        .labels
                        .first()
                        .map(|label| label.to_ascii_lowercase())
                        .unwrap_or_default(),
                    line: entry.line,
                    entries: body,
                });
            }
        }
        Ok(blocks)
    }

    /// The entries of this name, as they are.
    pub(super) fn all(&mut self, key: &'static str) -> Vec<&'a Entry> {
        self.known.insert(key);
        self.named(key).collect()
    }

    /// As [`Self::labelled_blocks`], where a label is an identifier that keeps its case.
    pub(super) fn named_blocks(
        &mut self,
        key: &'static str,
    ) -> Result<Vec<Block<'a>>, ConfigError> {
        const EXPECTED: &str = "a block with one name of letters, digits, _ and -";
        let (mut named, mut blocks) = (Vec::new(), Vec::new());
        for entry in self.all(key) {
            if let [label, more @ ..] = &entry.labels[..] {
                named.push((label, more, entry));
            } else {
                let inner = self.bodies(key, &entry.node)?.into_iter().flatten();
                named.extend(inner.map(|it| (&it.key, &it.labels[..], it)));
            }
        }
        for (label, more, &Entry { line, ref node, .. }) in named {
            let is_valid = |it: char| it.is_ascii_alphanumeric() || "_-".contains(it);
            let is_name = !label.is_empty() && more.is_empty() && label.chars().all(is_valid);
            let bodies = self.bodies(key, node).ok().filter(|_| is_name);
            for entries in bodies.ok_or_else(|| self.error(line, key, EXPECTED))? {
                let label = label.clone();
                blocks.push(Block {
                    label,
                    line,
                    entries,
                });
            }
        }
        Ok(blocks)
    }

    /// The entries of this name, with each string replaced by the JSON that it holds.
    pub(super) fn json_decoded(&mut self, key: &'static str) -> Result<Vec<Entry>, ConfigError> {
        self.known.insert(key);
        let mut decoded = Vec::new();
        for entry in self.named(key) {
            match &entry.node.data {
                Data::Text(text) if text.is_empty() => {}
                Data::Text(text) => {
                    // The padding keeps the file's line numbers in later errors.
                    let padding = "\n".repeat(entry.line.saturating_sub(1));
                    let parsed = crate::hcl::parse(&format!("{padding}{{{key:?}: {text}}}"));
                    let wrong =
                        |_| self.error(entry.line, key, "a block, or a list of them as JSON");
                    decoded.extend(parsed.map_err(wrong)?);
                }
                _ => decoded.push(entry.clone()),
            }
        }
        Ok(decoded)
    }

    /// The same place in the file, with other entries.
    pub(super) fn with_entries<'b>(&self, entries: &'b [Entry]) -> Section<'b> {
        Section {
            notes: self.notes.clone(),
            ..Section::new(self.file.clone(), self.place.clone(), entries)
        }
    }

    fn bodies(&self, key: &str, node: &'a Node) -> Result<Vec<&'a [Entry]>, ConfigError> {
        match &node.data {
            Data::Object(entries) => Ok(vec![entries]),
            Data::List(nodes) => {
                let bodies = nodes.iter().map(|node| match &node.data {
                    Data::Object(entries) => Ok(entries.as_slice()),
                    _ => Err(self.error(node.line, key, "a block")),
                });
                bodies.collect()
            }
            _ => Err(self.error(node.line, key, "a block")),
        }
    }

    /// Keys that real servers have and this one does nothing with; those
    /// present are returned.
    pub fn ignored(&mut self, keys: &[&'static str]) -> Vec<&'static str> {
        self.known.extend(keys);
        let present = |key: &&&'static str| self.named(key).next().is_some();
        keys.iter().filter(present).copied().collect()
    }

    /// Reports the keys that were not asked for, each with the nearest known one.
    ///
    /// # Errors
    /// The first unknown key, unless the section is lenient.
    pub fn finish(&self) -> Result<(), ConfigError> {
        let unknown = |entry: &&Entry| {
            !self
                .known
                .iter()
                .any(|key| key.eq_ignore_ascii_case(&entry.key))
        };
        for entry in self.entries.iter().filter(unknown) {
            let key: String = entry.key.chars().take(CHARACTERS_SHOWN).collect();
            // Without it a copy would act on production's databases.
            if key.eq_ignore_ascii_case("drill") {
                return Err(self.error(entry.line, &key, "to find it in the storage stanza"));
            }
            let nearest = self
                .known
                .iter()
                .min_by_key(|known| strsim::osa_distance(known, &key));
            let hint = nearest
                .map(|known| format!("; the nearest known key is {known:?}"))
                .unwrap_or_default();
            if self.notes.is_none() {
                return Err(self.error(entry.line, &key, &format!("a known key{hint}")));
            }
            self.warn(entry.line, &format!("unknown key {key:?} is ignored{hint}"));
        }
        Ok(())
    }

    /// Line of a key that is there; otherwise of the section's first entry.
    pub fn line_of(&self, key: &str) -> usize {
        let entry = self.named(key).next_back();
        entry.or(self.entries.first()).map_or(1, |entry| entry.line)
    }

    /// An error about `key`, at its line.
    pub fn invalid(&self, key: &str, expected: &str) -> ConfigError {
        self.error(self.line_of(key), key, expected)
    }

    /// Fails if `key` is present: it asks for a protection that Holdfast lacks.
    pub fn refuse(&mut self, key: &'static str, reason: &str) -> Result<(), ConfigError> {
        self.known.insert(key);
        match self
            .named(key)
            .any(|entry| entry.node.data != Data::List(Vec::new()))
        {
            true => Err(self.invalid(key, &format!("to be removed: {reason}"))),
            false => Ok(()),
        }
    }

    /// Fails if a key that nobody asked for contains one of `words`.
    pub(super) fn refuse_unknown(&self, words: &[&str], reason: &str) -> Result<(), ConfigError> {
        let is_refused = |entry: &&Entry| {
            let key = entry.key.to_ascii_lowercase();
            !self.known.contains(key.as_str()) && words.iter().any(|word| key.contains(word))
        };
        match self.entries.iter().find(is_refused) {
            Some(entry) => Err(self.invalid(&entry.key, &format!("to be removed: {reason}"))),
            None => Ok(()),
        }
    }

    /// A complaint about one key.
    pub fn error(&self, line: usize, key: &str, expected: &str) -> ConfigError {
        let place = match self.place.as_str() {
            "" => String::new(),
            place => format!(" in {place}"),
        };
        ConfigError::Key {
            file: self.file.clone(),
            line,
            key: key.chars().take(CHARACTERS_SHOWN).collect(),
            place,
            expected: expected.to_owned(),
        }
    }
}

const CHARACTERS_SHOWN: usize = 60;

/// A string or a list of strings, trimmed and without the empty ones.
pub fn strings(node: &Node) -> Option<Vec<&str>> {
    let nodes = match &node.data {
        Data::List(nodes) => nodes.as_slice(),
        _ => std::slice::from_ref(node),
    };
    let texts = nodes.iter().map(|node| match &node.data {
        Data::Text(text) => Some(text.trim()),
        _ => None,
    });
    texts.filter(|text| *text != Some("")).collect()
}
