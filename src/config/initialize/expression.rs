//! The values in a `request` stanza: literals, and sources that the founder evaluates.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::Value;

use super::Step;
use crate::config::ConfigError;
use crate::config::section::Section;
use crate::hcl::{Data, Entry, Node};

#[derive(Clone)]
pub(crate) enum Expression {
    Literal(Value),
    List(Vec<Self>),
    Map(BTreeMap<String, Self>),
    Source(Source, Kind),
}

#[derive(Clone)]
pub(crate) enum Source {
    Variable {
        name: String,
        is_required: bool,
    },
    File(PathBuf),
    /// A JSON pointer into the earlier requests and responses: `/STEP/response/data/id`.
    History(String),
    /// A Go template, and its own fields.
    Template(String, Box<Expression>),
}

/// An `eval_type`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    String,
    Integer,
    Float,
    Boolean,
    Strings,
    Map,
    Any,
}

const KINDS: &str = "string, int, float64, bool, []string, map or any";

impl Kind {
    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "string" => Self::String,
            "int" => Self::Integer,
            "float64" => Self::Float,
            "bool" => Self::Boolean,
            "[]string" => Self::Strings,
            "map" | "map[string]any" | "map[string]interface{}" => Self::Map,
            "any" | "interface{}" => Self::Any,
            _ => return None,
        })
    }
}

impl Expression {
    /// `earlier` are the steps that a source may refer to.
    pub(super) fn read(
        section: &mut Section<'_>,
        key: &'static str,
        earlier: &[Step],
    ) -> Result<Option<Self>, ConfigError> {
        let (mut found, entries) = (BTreeMap::new(), section.all(key));
        let parser = Parser { section, earlier };
        for entry in entries {
            parser.insert(&mut found, key, entry)?;
        }
        Ok(found.remove(key))
    }
}

struct Parser<'a> {
    section: &'a Section<'a>,
    earlier: &'a [Step],
}

impl Parser<'_> {
    /// As in HCL, `a "b" { … }` means `a = { b = { … } }`, and repeated blocks add up.
    fn insert(
        &self,
        map: &mut BTreeMap<String, Expression>,
        key: &str,
        entry: &Entry,
    ) -> Result<(), ConfigError> {
        let invalid = |expected| self.section.error(entry.line, key, expected);
        if 2 < entry.labels.len() {
            return Err(invalid("at most two labels"));
        }
        let nest = |inner, label: &String| Expression::Map([(label.clone(), inner)].into());
        let value = entry
            .labels
            .iter()
            .rfold(self.value(key, &entry.node)?, nest);
        merge(map, key.to_owned(), value).ok_or_else(|| invalid("only one value"))
    }

    fn value(&self, key: &str, node: &Node) -> Result<Expression, ConfigError> {
        let is_source = |it: &Entry| matches!(it.key.as_str(), "eval_source" | "eval_type");
        Ok(match &node.data {
            Data::Text(text) => Expression::Literal(text.as_str().into()),
            Data::Bool(value) => Expression::Literal((*value).into()),
            Data::Null => Expression::Literal(Value::Null),
            Data::Number(text) => {
                let invalid = |_| self.section.error(node.line, key, "a decimal number");
                Expression::Literal(Value::Number(text.parse().map_err(invalid)?))
            }
            Data::List(nodes) => {
                let items = nodes.iter().map(|it| self.value(key, it));
                Expression::List(items.collect::<Result<_, _>>()?)
            }
            Data::Object(entries) if entries.iter().any(is_source) => {
                self.source(&mut self.section.with_entries(entries))?
            }
            Data::Object(entries) => {
                let mut map = BTreeMap::new();
                (entries.iter()).try_for_each(|it| self.insert(&mut map, &it.key, it))?;
                Expression::Map(map)
            }
        })
    }

    fn source(&self, section: &mut Section<'_>) -> Result<Expression, ConfigError> {
        let source = match required(section, "eval_source")?.as_str() {
            "env" => Source::Variable {
                name: required(section, "env_var")?,
                is_required: section.is_true("require_present")?,
            },
            "file" => Source::File(required(section, "path")?.into()),
            "request" => self.history(section, "request", "request_name")?,
            "response" => self.history(section, "response", "response_name")?,
            "template" => {
                let fields = Expression::read(section, "data", self.earlier)?;
                let fields = fields.unwrap_or(Expression::Map(BTreeMap::new()));
                Source::Template(required(section, "template")?, fields.into())
            }
            other => {
                let reason = match other {
                    "cel" => ": CEL expressions are not supported",
                    _ => "",
                };
                let expected = format!("env, file, request, response or template{reason}");
                return Err(section.invalid("eval_source", &expected));
            }
        };
        let kind = section.parsed("eval_type", KINDS, Kind::named)?;
        let kind = kind.ok_or_else(|| section.invalid("eval_type", KINDS))?;
        section.finish().map(|()| Expression::Source(source, kind))
    }

    fn history(
        &self,
        section: &mut Section<'_>,
        part: &str,
        key: &'static str,
    ) -> Result<Source, ConfigError> {
        const SELECTOR: &str = "field_selector";
        let block = required(section, "initialize_name")?;
        let name = format!("{block}.{}", required(section, key)?);
        if !self.earlier.iter().any(|it| it.name == name) {
            return Err(section.invalid(key, &format!("an earlier request, found {name:?}")));
        }
        let selector = section.all(SELECTOR).pop();
        let invalid = || section.invalid(SELECTOR, "a field, or a list of fields and indexes");
        let selector = &selector.ok_or_else(invalid)?.node;
        let fields = match &selector.data {
            Data::List(nodes) if !nodes.is_empty() => nodes.as_slice(),
            _ => std::slice::from_ref(selector),
        };
        let mut pointer = format!("/{name}/{part}");
        for field in fields {
            let (Data::Text(text) | Data::Number(text)) = &field.data else {
                return Err(invalid());
            };
            pointer.extend(["/", &text.replace('~', "~0").replace('/', "~1")]);
        }
        Ok(Source::History(pointer))
    }
}

fn required(section: &mut Section<'_>, key: &'static str) -> Result<String, ConfigError> {
    (section.nonempty(key)?).ok_or_else(|| section.invalid(key, "a quoted string"))
}

/// `None` if `key` would get two values.
fn merge(map: &mut BTreeMap<String, Expression>, key: String, value: Expression) -> Option<()> {
    match (map.get_mut(&key), value) {
        (Some(Expression::Map(known)), Expression::Map(more)) => {
            (more.into_iter()).try_for_each(|(key, value)| merge(known, key, value))
        }
        (_, value) => map.insert(key, value).is_none().then_some(()),
    }
}
