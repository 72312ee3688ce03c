//! Writes the fields of a JSON object directly, without building a tree.

use serde::Serialize;

/// Encoded fields, each followed by a comma.
#[derive(Clone, Default)]
pub(crate) struct Fields(pub(super) Vec<u8>);

impl Fields {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    /// Adds a field unless its value is one that Go's `omitempty` leaves out.
    pub(crate) fn add(&mut self, name: &'static str, value: &(impl Serialize + ?Sized)) {
        let start = self.0.len();
        self.name(name);
        let value_start = self.0.len();
        serde_json::to_writer(&mut self.0, value).expect("plain values always encode");
        match &self.0[value_start..] {
            b"null" | b"\"\"" | b"0" | b"[]" | b"{}" => self.0.truncate(start),
            _ => self.0.push(b','),
        }
    }

    /// Adds an object with the fields of all `parts`.
    pub(crate) fn add_object(&mut self, name: &'static str, parts: &[&Self]) {
        self.name(name);
        self.0.push(b'{');
        parts
            .iter()
            .for_each(|part| self.0.extend_from_slice(&part.0));
        self.close();
        self.0.push(b',');
    }

    /// Ends the object that these fields are in.
    pub(super) fn close(&mut self) {
        self.0.pop_if(|last| *last == b',');
        self.0.push(b'}');
    }

    fn name(&mut self, name: &'static str) {
        self.0.push(b'"');
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
    }
}
