//! The part of Go's template language that Vault's documentation uses: fields, `index`,
//! variables, pipes and Vault's functions. It has no control structures.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::SystemTime;

use chrono::{DateTime, Utc};
use serde_json::Value;

use crate::crypto::{Hash, from_base64, random, to_base64};

const DEPTH_MAX: usize = 8;
const ARGUMENTS_MAX: usize = 64;

/// An error is a reason that quotes no value.
type Result<T> = std::result::Result<T, String>;

/// One rendering of a template.
pub struct Template<'a> {
    fields: &'a Value,
    now: SystemTime,
    bytes_max: usize,
    variables: BTreeMap<String, Value>,
    /// Whether the error is that a field is missing or null.
    pub lacks_field: Cell<bool>,
}

/// Letters and digits.
pub(crate) fn random_text(length: usize) -> String {
    let bytes = std::iter::repeat_with(|| random(64).to_vec()).flatten();
    let letters = bytes
        .map(|byte| char::from(byte & 0x7f))
        .filter(char::is_ascii_alphanumeric);
    letters.take(length).collect()
}

impl<'a> Template<'a> {
    /// `bytes_max` bounds the template, its result and every value between them.
    pub fn new(fields: &'a Value, now: SystemTime, bytes_max: usize) -> Self {
        Self {
            fields,
            now,
            bytes_max,
            variables: BTreeMap::new(),
            lacks_field: Cell::default(),
        }
    }

    /// The text of `template` with the results of its actions.
    pub fn render(&mut self, template: &str) -> Result<String> {
        let (mut result, mut rest) = (String::new(), self.bounded(template)?);
        while let Some((literal, action)) = rest.split_once("{{") {
            let trimmed = action.strip_prefix("- ");
            result.push_str(trimmed.map_or(literal, |_| literal.trim_end()));
            rest = trimmed.unwrap_or(action);
            result.push_str(&self.action(&mut rest)?);
            self.bounded(&result)?;
            rest = match (rest.strip_prefix("-}}"), rest.strip_prefix("}}")) {
                (Some(after), _) => after.trim_start(),
                (_, Some(after)) => after,
                _ => return Err("an action does not end".into()),
            };
        }
        result.push_str(rest);
        self.bounded(&result).map(str::to_owned)
    }

    fn bounded<'t>(&self, text: &'t str) -> Result<&'t str> {
        (text.len() <= self.bytes_max)
            .then_some(text)
            .ok_or("it or a value is too long".into())
    }

    fn action(&mut self, rest: &mut &str) -> Result<String> {
        if let Some((_, after)) = rest.strip_prefix("/*").and_then(|it| it.split_once("*/")) {
            *rest = after.trim_start();
            return Ok(String::new());
        }
        let mut after = rest.trim_start();
        let name = word(&mut after);
        let Some(value) = after
            .trim_start()
            .strip_prefix(":=")
            .filter(|_| name.starts_with('$'))
        else {
            return text(&self.pipeline(rest, 0)?);
        };
        *rest = value;
        let value = self.pipeline(rest, 0)?;
        self.variables.insert(name.to_owned(), value);
        Ok(String::new())
    }

    /// Commands separated by `|`. Each gets the result of the one before as its last argument.
    fn pipeline(&self, rest: &mut &str, depth: usize) -> Result<Value> {
        let mut piped = None;
        loop {
            *rest = rest.trim_start();
            let function = rest.starts_with(char::is_alphabetic).then(|| word(rest));
            if let Some(it @ ("if" | "range" | "with" | "define" | "template" | "block")) = function
            {
                return Err(format!("the action {it} is not supported"));
            }
            let mut arguments = Vec::new();
            while let Some(argument) = self.operand(rest, depth)? {
                if arguments.len() == ARGUMENTS_MAX {
                    return Err("a function has too many arguments".into());
                }
                arguments.push(argument);
            }
            arguments.extend(piped);
            let texts = |values: &[Value]| values.iter().map(text).collect::<Result<Vec<_>>>();
            let value = match (function, &arguments[..]) {
                (Some("index"), [value, keys @ ..]) => {
                    (self.select(value, &texts(keys)?)).ok_or("index finds no value")?
                }
                (Some(function), _) => self.call(function, &texts(&arguments)?)?.into(),
                (None, [only]) => only.clone(),
                (None, _) => return Err("a command needs a function".into()),
            };
            self.bounded(value.as_str().unwrap_or_default())?;
            match rest.strip_prefix('|') {
                Some(after) => (*rest, piped) = (after, Some(value)),
                None => return Ok(value),
            }
        }
    }

    /// `None` at the end of a command.
    fn operand(&self, rest: &mut &str, depth: usize) -> Result<Option<Value>> {
        *rest = rest.trim_start();
        if let Some(inner) = rest.strip_prefix('(').filter(|_| depth < DEPTH_MAX) {
            *rest = inner;
            let value = self.pipeline(rest, depth + 1)?;
            *rest = rest
                .strip_prefix(')')
                .ok_or("a parenthesis is not closed")?;
            return self.field(&value, word(rest)).map(Some);
        } else if let Some(quoted) = rest.strip_prefix('`') {
            let (text, after) = quoted.split_once('`').ok_or("a string has no end")?;
            *rest = after;
            return Ok(Some(text.into()));
        } else if rest.starts_with('"') {
            // JSON has Go's usual escapes.
            let mut values = serde_json::Deserializer::from_str(rest).into_iter();
            let value = values.next().and_then(|it| it.ok());
            *rest = &rest[values.byte_offset()..];
            return value
                .map(Some)
                .ok_or("a string has an unknown escape or no end".into());
        }
        let word = word(rest);
        let (name, path) = word.split_at(word.find('.').unwrap_or(word.len()));
        Ok(Some(match name {
            "" if path.is_empty() => return Ok(None),
            "" | "$" => self.field(self.fields, path)?,
            _ if name.starts_with('$') => self.field(
                self.variables
                    .get(name)
                    .ok_or("a variable is not defined")?,
                path,
            )?,
            _ if word.parse::<u32>().is_ok() => word.into(),
            _ => self.call(word, &[])?.into(),
        }))
    }

    /// `path` is empty, or like `.a.b`.
    fn field(&self, value: &Value, path: &str) -> Result<Value> {
        let keys = path.split('.').filter(|it| !it.is_empty());
        let found = self.select(value, &Vec::from_iter(keys.map(str::to_owned)));
        found.ok_or_else(|| format!("there is no field {path}"))
    }

    fn select(&self, value: &Value, keys: &[String]) -> Option<Value> {
        let found = keys.iter().try_fold(value, |value, key| {
            (value.get(key)).or_else(|| value.get(key.parse::<usize>().ok()?))
        });
        let found = found.filter(|it| !it.is_null());
        self.lacks_field.set(found.is_none());
        found.cloned()
    }

    fn call(&self, function: &str, arguments: &[String]) -> Result<String> {
        let count = |text: &str, least: usize| match text.parse() {
            Ok(count) if (least..=self.bytes_max).contains(&count) => Ok(count),
            _ => Err(format!("{function} has an invalid length")),
        };
        let sha256 = |text: &str| hex::encode(Hash::Sha256.digest(text.as_bytes()));
        let since = self
            .now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        Ok(match (function, arguments) {
            ("printf", [format, values @ ..]) => {
                let format = format.replace("%v", "%s").replace("%d", "%s");
                let literals = Vec::from_iter(format.split("%s"));
                if literals.len() != values.len() + 1 || literals.iter().any(|it| it.contains('%'))
                {
                    return Err("printf needs one %s for each value".into());
                }
                let values = values.iter().map(String::as_str).chain([""]);
                literals
                    .into_iter()
                    .zip(values)
                    .flat_map(<[&str; 2]>::from)
                    .collect()
            }
            ("print", values) => values.concat(),
            ("random", [length]) => random_text(count(length, 0)?),
            ("truncate", [length, text]) => text.chars().take(count(length, 1)?).collect(),
            ("truncate_sha256", [length, text]) => {
                match text.split_at_checked(count(length, 9)? - 8) {
                    Some((kept, cut)) if 8 < cut.len() => format!("{kept}{}", &sha256(cut)[..8]),
                    _ => text.clone(),
                }
            }
            ("uppercase", [text]) => text.to_uppercase(),
            ("lowercase", [text]) => text.to_lowercase(),
            ("replace", [from, to, text]) => {
                if self.bytes_max < text.matches(from.as_str()).count().saturating_mul(to.len()) {
                    return Err("it or a value is too long".into());
                }
                text.replace(from, to)
            }
            ("sha256", [text]) => sha256(text),
            ("base64", [text]) => to_base64(text),
            ("hex", [text]) => hex::encode(text),
            ("decode_base64", [text]) => decoded(from_base64(text, "").ok().as_deref())?,
            ("decode_hex", [text]) => decoded(hex::decode(text).ok().as_ref())?,
            ("timestamp", [layout]) => timestamp(layout, self.now.into()),
            ("unix_time", []) => since.as_secs().to_string(),
            ("unix_time_millis", []) => since.as_millis().to_string(),
            ("uuid", []) => uuid::Uuid::new_v4().to_string(),
            _ => return Err(format!("no {function} with {} arguments", arguments.len())),
        })
    }
}

fn word<'a>(rest: &mut &'a str) -> &'a str {
    let end = rest.find(|it: char| !it.is_ascii_alphanumeric() && !"._$".contains(it));
    let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    word
}

fn text(value: &Value) -> Result<String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        _ => Err("a value is null, a list or a map, where text is needed".into()),
    }
}

fn decoded(bytes: Option<&Vec<u8>>) -> Result<String> {
    let text = bytes.and_then(|it| String::from_utf8(it.clone()).ok());
    text.ok_or("a value does not decode to text".into())
}

/// Formats `time` as Go does: `layout` shows how to write Monday, 2006-01-02 15:04:05.
fn timestamp(mut layout: &str, time: DateTime<Utc>) -> String {
    /// Each part of a layout with its `strftime` form. The first that matches counts.
    const PARTS: &str = "January=%B Jan=%b Monday=%A Mon=%a MST=UTC 2006=%Y _2006=_%Y 002=%j \
        __2=%_j _2=%e 01=%m 02=%d 03=%I 04=%M 05=%S 06=%y 15=%H 1=%-m 2=%-d 3=%-I 4=%-M 5=%-S \
        PM=%p pm=%P Z07:00:00=Z Z070000=Z Z07:00=Z Z0700=Z Z07=Z -07:00:00=+00:00:00 \
        -070000=+000000 -07:00=+00:00 -0700=+0000 -07=+00";
    let (mut text, nanoseconds) = (String::new(), time.format("%9f").to_string());
    while let Some(first) = layout.chars().next() {
        let rest = &layout[first.len_utf8()..];
        let digits = &rest[..rest.bytes().take_while(u8::is_ascii_digit).count()];
        let is_fraction = |digit| {
            ".,".contains(first) && !digits.is_empty() && digits.bytes().all(|it| it == digit)
        };
        let mut parts = PARTS.split_whitespace().filter_map(|it| it.split_once('='));
        let part = parts.find_map(|(part, format)| {
            let after = layout.strip_prefix(part)?;
            let is_word = ["Jan", "Mon"].contains(&part) && after.starts_with(char::is_lowercase);
            (!is_word).then_some((format, after))
        });
        layout = if is_fraction(b'0') || is_fraction(b'9') {
            let fraction = format!("{first}{}", &nanoseconds[..digits.len().min(9)]);
            text.push_str(match is_fraction(b'9') {
                true => fraction.trim_end_matches('0').trim_end_matches(first),
                false => &fraction,
            });
            &rest[digits.len()..]
        } else if let Some((format, after)) = part {
            text.push_str(&time.format(format).to_string());
            after
        } else {
            text.push(first);
            rest
        };
    }
    text
}
