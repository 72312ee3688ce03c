//! The bodies of requests and responses, for help, OpenAPI and the check of a request's fields.

use std::collections::BTreeSet;

use serde_json::Value;

/// A named object with one field per line: name, type, and what it means.
///
/// Types are `string`, `integer`, `number`, `boolean`, `object`, `time`, `duration` and the
/// names of nested schemas. `[T]` is a list and `{T}` a map. A trailing `?` allows null,
/// and a final `!` makes the field required. `TYPE=VALUE` gives a default, which has no spaces;
/// commas separate the items of a list. Without one, the default is empty, zero or false.
///
/// The server warns of a request's field that its route does not declare. A field that Holdfast
/// does not honour has a meaning that begins with one of these words. They apply unless the value
/// is the default.
///
/// - `Unsupported:` The server refuses the request. Use it if ignoring the field would grant more
///   or change the result.
/// - `Ignored:` The server adds a warning.
#[derive(Clone, Copy)]
pub struct Schema {
    pub(super) name: &'static str,
    own: &'static str,
    shared: &'static [&'static str],
    /// If not empty, the only fields.
    chosen: &'static [&'static str],
    pub(super) nested: &'static [Self],
    pub(super) is_open: bool,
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
            own: fields,
            shared: &[],
            chosen: &[],
            nested: &[],
            is_open: false,
        }
    }

    /// An unnamed type, such as `{Mount}`.
    pub const fn inline(kind: &'static str) -> Self {
        Self::new(kind, "").open()
    }

    /// Adds the schemas that this one refers to.
    pub const fn with(self, nested: &'static [Self]) -> Self {
        Self { nested, ..self }
    }

    /// Adds groups of fields that other schemas have too. A field's first line counts.
    pub const fn including(self, shared: &'static [&'static str]) -> Self {
        Self { shared, ..self }
    }

    /// Some of the fields, under another name.
    pub const fn only(self, name: &'static str, chosen: &'static [&'static str]) -> Self {
        Self {
            name,
            chosen,
            ..self
        }
    }

    /// Allows further fields, for which the handler answers.
    pub const fn open(self) -> Self {
        Self {
            is_open: true,
            ..self
        }
    }

    pub(super) fn fields(&self) -> Vec<Field> {
        let (groups, mut seen) = (self.shared.iter().copied(), BTreeSet::new());
        let all = [self.own].into_iter().chain(groups).flat_map(Field::parse);
        let chosen = all.filter(|it| self.chosen.is_empty() || self.chosen.contains(&it.name));
        chosen.filter(|field| seen.insert(field.name)).collect()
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
#[derive(Clone, Copy)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) kind: &'static str,
    pub(super) is_required: bool,
    pub(super) default: Option<&'static str>,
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
                let (kind, default) = kind
                    .split_once('=')
                    .map_or((kind, None), |it| (it.0, Some(it.1)));
                Self {
                    name,
                    default,
                    kind: kind.trim_end_matches('!'),
                    is_required: kind.ends_with('!'),
                    about: about.trim(),
                }
            })
    }

    pub(super) fn default_value(&self) -> Option<Value> {
        let text = self.default?;
        Some(match self.kind {
            "string" | "time" => text.into(),
            "[string]" => text.split(',').collect(),
            _ => serde_json::from_str(text).unwrap_or_else(|_| text.into()),
        })
    }
}
