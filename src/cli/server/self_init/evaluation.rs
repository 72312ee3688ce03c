//! Turns a `request` stanza into a request, and keeps its values out of messages.

use std::collections::{BTreeMap, BTreeSet};
use std::env::VarError;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use holdfast_formats::text;
use holdfast_server::vault::self_init::Template;
use serde_json::{Map, Value, json};

use crate::config::initialize::{Expression, Kind, Source, Step};
use crate::http::boolean_word;

const REDACTED: &str = "[redacted]";
const TEMPLATE_BYTES_MAX: usize = 1 << 20;

/// The contents of the files that cannot be read twice, for later attempts.
pub(super) type Pipes = Arc<Mutex<BTreeMap<PathBuf, Value>>>;

/// The earlier requests and responses.
#[derive(Default)]
pub(super) struct History {
    /// `{STEP: {"request": …, "response": …}}`.
    pub steps: Value,
    /// The words of all values that sources have given, in lower case.
    secrets: BTreeSet<String>,
    /// Without a server, a response's fields are null.
    is_preview: bool,
    pub pipes: Pipes,
    pub warnings: Vec<String>,
}

impl History {
    /// The request's fields, or `None` if a `when` skips it. Reads files, so it blocks.
    pub fn evaluate(&mut self, step: &Step) -> Result<Option<Value>, String> {
        for condition in step.condition.iter().chain(step.fields.get("when")) {
            if self.field("when", condition)? == false {
                // As in OpenBao, later requests may refer to it. It need not be complete.
                let count = self.warnings.len();
                let _ = self.record(step);
                self.warnings.truncate(count);
                return Ok(None);
            }
        }
        self.record(step).map(Some)
    }

    fn record(&mut self, step: &Step) -> Result<Value, String> {
        let mut request = json!({});
        for (key, expression) in step.fields.iter().filter(|it| *it.0 != "when") {
            request[key] = self.field(key, expression)?;
        }
        if let Some(path) = request["path"].as_str().and_then(|it| it.strip_prefix('/')) {
            request["path"] = path.to_owned().into();
        }
        let recorded = &mut self.steps[&step.name]["request"];
        *recorded = request.clone();
        // OpenBao's names for these two.
        recorded["map"] = request["data"].clone();
        recorded["client_token"] = request["token"].clone();
        request["name"] = step.name.as_str().into();
        Ok(request)
    }

    fn field(&mut self, key: &str, expression: &Expression) -> Result<Value, String> {
        let kind = match key {
            "when" | "allow_failure" => Kind::Boolean,
            "data" | "headers" => Kind::Map,
            _ => Kind::String,
        };
        let value = self.value(expression).and_then(|it| self.typed(it, kind));
        value.map_err(|reason| format!("{key}: {reason}"))
    }

    fn value(&mut self, expression: &Expression) -> Result<Value, String> {
        match expression {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::List(items) => items.iter().map(|it| self.value(it)).collect(),
            Expression::Map(map) => {
                let pair = |(key, it): (&String, _)| match self.value(it) {
                    Ok(value) => Ok((key.clone(), value)),
                    Err(reason) => Err(format!("{key}: {reason}")),
                };
                map.iter().map(pair).collect()
            }
            Expression::Source(source, kind) => {
                let value = self.read(source)?;
                for text in leaves(&value) {
                    self.secrets.extend(words(&text).map(str::to_lowercase));
                }
                self.typed(value, *kind)
            }
        }
    }

    fn read(&mut self, source: &Source) -> Result<Value, String> {
        match source {
            Source::Variable { name, is_required } => match std::env::var(name) {
                Ok(text) => Ok(text.into()),
                Err(VarError::NotUnicode(_)) => Err(format!("the variable {name} is not UTF-8")),
                Err(_) if *is_required => Err(format!("the variable {name} is not set")),
                Err(_) => {
                    (self.warnings).push(format!("the variable {name} is not set, so it is empty"));
                    Ok("".into())
                }
            },
            Source::File(path) => {
                let failed = |error| format!("failed to read {}: {error}", path.display());
                self.read_file(path).map_err(failed)
            }
            Source::History(pointer) => match self.steps.pointer(pointer) {
                Some(value) => Ok(value.clone()),
                None if self.is_preview => Ok(Value::Null),
                None => Err(format!("there is no {}", &pointer[1..])),
            },
            Source::Template(template, fields) => {
                let fields = self.value(fields)?;
                self.render(
                    template,
                    convert(fields, Kind::Map).ok_or("data is not a map")?,
                )
            }
        }
    }

    fn render(&self, template: &str, mut fields: Value) -> Result<Value, String> {
        for (key, part) in [("requests", "request"), ("responses", "response")] {
            fields[key] = json!({});
            for (name, step) in self.steps.as_object().into_iter().flatten() {
                if let Some(((block, request), value)) = name.split_once('.').zip(step.get(part)) {
                    fields[key][block][request] = value.clone();
                }
            }
        }
        let mut rendering = Template::new(&fields, SystemTime::now(), TEMPLATE_BYTES_MAX);
        match rendering.render(template) {
            Err(_) if self.is_preview && rendering.lacks_field.get() => Ok(Value::Null),
            Ok(text) => Ok(text.into()),
            Err(reason) => Err(format!("template: {reason}")),
        }
    }

    fn read_file(&self, path: &Path) -> std::io::Result<Value> {
        let mut pipes = self.pipes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(value) = pipes.get(path) {
            return Ok(value.clone());
        }
        let file = File::open(path)?;
        let value =
            Value::from(text::decode_value(&text::bytes(&file, text::BYTES_MAX)?)?.as_str());
        if !file.metadata()?.is_file() {
            pipes.insert(path.to_owned(), value.clone());
        }
        Ok(value)
    }

    fn typed(&self, value: Value, kind: Kind) -> Result<Value, String> {
        if self.is_preview && value.is_null() {
            return Ok(value);
        }
        convert(value, kind).ok_or_else(|| format!("the value is not of type {kind:?}"))
    }

    /// The server may quote a request's values, or parts of them, in a message.
    pub fn redact(&self, request: &Value, message: &str) -> String {
        let own = ["data", "token", "headers"].map(|key| leaves(&request[key]));
        let own = own.iter().flatten().flat_map(|it| words(it));
        let own = BTreeSet::from_iter(own.map(str::to_lowercase));
        let is_secret = |word: &str| [&own, &self.secrets].iter().any(|it| it.contains(word));
        // An escape such as `\n` would otherwise join the next word.
        let message = ["\\n", "\\r", "\\t"]
            .iter()
            .fold(message.to_owned(), |it, escape| it.replace(escape, " "));
        let parts = message.split_inclusive(|it: char| !it.is_alphanumeric());
        let redacted = parts.flat_map(|part| match words(part).next() {
            Some(word) if is_secret(&word.to_lowercase()) => [REDACTED, &part[word.len()..]],
            _ => [part, ""],
        });
        Vec::from_iter(redacted.collect::<String>().split_whitespace()).join(" ")
    }
}

/// Evaluates what needs no server. Returns the requests and the warnings.
pub(crate) fn preview(steps: &[Step]) -> Result<(Vec<Value>, Vec<String>), String> {
    let (mut history, mut requests) = (History::default(), Vec::new());
    history.is_preview = true;
    for step in steps {
        let failed = |reason| format!("request {:?}: {reason}", step.name);
        requests.extend(history.evaluate(step).map_err(failed)?);
    }
    Ok((requests, history.warnings))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    (text.split(|it: char| !it.is_alphanumeric())).filter(|it| !it.is_empty())
}

/// The strings and numbers in `value`, at any depth.
pub(super) fn leaves(value: &Value) -> Vec<String> {
    match value {
        Value::Null => Vec::new(),
        Value::String(text) => vec![text.clone()],
        Value::Array(items) => items.iter().flat_map(leaves).collect(),
        Value::Object(map) => map.values().flat_map(leaves).collect(),
        other => vec![other.to_string()],
    }
}

/// Converts as leniently as OpenBao does.
fn convert(value: Value, kind: Kind) -> Option<Value> {
    let scalar = || match &value {
        Value::Array(_) | Value::Object(_) => None,
        Value::Bool(it) => Some(u8::from(*it).to_string()),
        other => Some(leaves(other).concat()),
    };
    let number = || scalar().map(|it| if it.is_empty() { "0".into() } else { it });
    match (kind, &value) {
        (Kind::Any, _) | (Kind::Map, Value::Object(_)) => Some(value),
        (Kind::String, _) => scalar().map(Value::from),
        (Kind::Integer, _) => number()?.trim().parse::<i64>().ok().map(Value::from),
        (Kind::Float, _) => number()?.trim().parse().ok().map(Value::Number),
        (Kind::Boolean, _) => boolean_word(number()?.trim()).map(Value::from),
        (Kind::Strings, Value::Array(items)) => {
            (items.iter().map(|it| convert(it.clone(), Kind::String))).collect()
        }
        (Kind::Strings, Value::Null) => Some(json!([])),
        (Kind::Strings, _) => Some(json!([scalar()?])),
        // The JSON form of an HCL block is a list of objects.
        (Kind::Map, Value::Array(items)) => {
            let maps = items.iter().map(|it| it.as_object().cloned());
            Some(Map::from_iter(maps.collect::<Option<Vec<_>>>()?.into_iter().flatten()).into())
        }
        (Kind::Map, other) => other.is_null().then(|| json!({})),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_convert_to_their_eval_type() {
        for (value, kind, expected) in [
            (json!("42"), Kind::Integer, Some(json!(42))),
            (json!(""), Kind::Integer, Some(json!(0))),
            (json!("4x"), Kind::Integer, None),
            (json!("1.5"), Kind::Float, Some(json!(1.5))),
            (json!(""), Kind::Boolean, Some(json!(false))),
            (json!(true), Kind::Boolean, Some(json!(true))),
            (json!(7), Kind::String, Some(json!("7"))),
            (json!({}), Kind::String, None),
            (json!("a,b"), Kind::Strings, Some(json!(["a,b"]))),
            (
                json!([{"a": 1}, {"b": 2}]),
                Kind::Map,
                Some(json!({"a": 1, "b": 2})),
            ),
            (json!("{}"), Kind::Map, None),
        ] {
            assert_eq!(
                convert(value.clone(), kind),
                expected,
                "{value} as {kind:?}"
            );
        }
    }

    #[test]
    fn parts_of_a_value_are_redacted_in_any_case_and_after_escapes() {
        let request = json!({"data": {"a": ["Höhle-77\nmoss"], "pin": 1234}});
        let message = "invalid a \"höhle-77\\nmoss\"\n\t* pin 1234";
        let redacted = History::default().redact(&request, message);
        assert_eq!(
            redacted.replace(REDACTED, "X"),
            "invalid a \"X-X X\" * pin X"
        );
    }
}
