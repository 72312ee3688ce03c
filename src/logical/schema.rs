//! The bodies of requests and responses, for help and OpenAPI.

/// A named object with one field per line: name, type, and an optional description.
///
/// Types are `string`, `integer`, `number`, `boolean`, `object`, `time`, `duration` and the
/// names of nested schemas. `[T]` is a list and `{T}` a map. A trailing `?` allows null,
/// and a final `!` makes the field required.
#[derive(Clone, Copy)]
pub struct Schema {
    pub(super) name: &'static str,
    pub(super) fields: &'static str,
    pub(super) nested: &'static [Self],
}

impl Schema {
    /// Any JSON object.
    pub const OBJECT: Self = Self::inline("object");
    /// The `data` of a response whose content is in `auth` or `warnings`.
    pub const NO_DATA: Self = Self::inline("object?");
    /// The response to a list.
    pub const KEYS: Self = Self::new("Names", "keys  [string]!");

    /// Generated clients name a type after `name`.
    pub const fn new(name: &'static str, fields: &'static str) -> Self {
        Self {
            name,
            fields,
            nested: &[],
        }
    }

    /// An unnamed type, such as `{Mount}`.
    pub const fn inline(kind: &'static str) -> Self {
        Self::new(kind, "")
    }

    /// Adds the schemas that this one refers to.
    pub const fn with(self, nested: &'static [Self]) -> Self {
        Self { nested, ..self }
    }
}

/// The form of a body.
#[derive(Clone, Copy)]
pub enum Body {
    /// No body.
    Empty,
    /// The `data` of Vault's response envelope.
    Data(Schema),
    /// JSON without an envelope.
    Json(Schema),
    /// Plain text.
    Text,
    /// A gzipped snapshot archive.
    Archive,
    /// Bytes of this media type.
    Bytes(&'static str),
}

impl Body {
    /// An error response.
    pub const ERRORS: Self = Self::Json(Schema::new("Errors", "errors  [string]!"));
}

/// One line of a schema.
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) kind: &'static str,
    pub(super) is_required: bool,
    pub(super) about: &'static str,
}

impl Field {
    pub(super) fn parse(fields: &'static str) -> impl Iterator<Item = Self> {
        fields
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(|line| {
                let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
                let (kind, about) = rest.trim().split_once(' ').unwrap_or((rest.trim(), ""));
                Self {
                    name,
                    kind: kind.trim_end_matches('!'),
                    is_required: kind.ends_with('!'),
                    about: about.trim(),
                }
            })
    }
}
