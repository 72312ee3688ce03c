//! Username templates: the part of Go's template language that Vault's documentation uses.

use std::time::SystemTime;

use chrono::{DateTime, Utc};

use crate::crypto::{Hash, from_base64, random, to_base64};
use crate::logical::{VaultError, bad};

const BYTES_MAX: usize = 1024;
const DEPTH_MAX: usize = 8;

pub(super) struct Inputs<'a> {
    pub(super) display_name: &'a str,
    pub(super) role_name: &'a str,
    pub(super) now: SystemTime,
}

/// Letters and digits.
pub(super) fn random_text(length: usize) -> String {
    let bytes = std::iter::repeat_with(|| random(64).to_vec()).flatten();
    let letters = bytes
        .map(|byte| char::from(byte & 0x7f))
        .filter(char::is_ascii_alphanumeric);
    letters.take(length).collect()
}

pub(super) fn render(template: &str, inputs: &Inputs<'_>) -> Result<String, VaultError> {
    let (mut name, mut rest) = (String::new(), template);
    while let Some((literal, action)) = rest
        .split_once("{{")
        .filter(|_| template.len() <= BYTES_MAX)
    {
        let trimmed = action.strip_prefix("- ");
        name.push_str(if trimmed.is_some() {
            literal.trim_end()
        } else {
            literal
        });
        rest = trimmed.unwrap_or(action);
        name.push_str(&pipeline(&mut rest, inputs, 0)?);
        rest = match (rest.strip_prefix("-}}"), rest.strip_prefix("}}")) {
            (Some(after), _) => after.trim_start(),
            (_, Some(after)) => after,
            _ => return invalid("an action does not end"),
        };
    }
    name.push_str(rest);
    match (1..=BYTES_MAX).contains(&name.len()) && template.len() <= BYTES_MAX {
        true => Ok(name),
        false => invalid("it or its result is empty or too long"),
    }
}

fn invalid<T>(reason: &str) -> Result<T, VaultError> {
    bad(format!(
        "invalid or unsupported username_template: {reason}"
    ))
}

/// Commands separated by `|`. Each gets the result of the one before as its last argument.
fn pipeline(rest: &mut &str, inputs: &Inputs<'_>, depth: usize) -> Result<String, VaultError> {
    let mut piped = None;
    loop {
        *rest = rest.trim_start();
        let function = rest.starts_with(char::is_alphabetic).then(|| word(rest));
        let mut arguments = Vec::new();
        while let Some(argument) = operand(rest, inputs, depth)? {
            arguments.push(argument);
        }
        arguments.extend(piped);
        let value = match (function, &arguments[..]) {
            (Some(function), _) => call(function, &arguments, inputs)?,
            (None, [only]) => only.clone(),
            (None, _) => return invalid("a command needs a function"),
        };
        match rest.strip_prefix('|') {
            _ if BYTES_MAX < value.len() => return invalid("a value is too long"),
            Some(after) => (*rest, piped) = (after, Some(value)),
            None => return Ok(value),
        }
    }
}

fn word<'a>(rest: &mut &'a str) -> &'a str {
    let end = rest.find(|it: char| !it.is_ascii_alphanumeric() && !"._".contains(it));
    let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    word
}

/// `None` at the end of a command.
fn operand(
    rest: &mut &str,
    inputs: &Inputs<'_>,
    depth: usize,
) -> Result<Option<String>, VaultError> {
    *rest = rest.trim_start();
    if let Some(inner) = rest.strip_prefix('(').filter(|_| depth < DEPTH_MAX) {
        *rest = inner;
        let value = pipeline(rest, inputs, depth + 1)?;
        *rest = rest
            .strip_prefix(')')
            .map_or_else(|| invalid("a parenthesis is not closed"), Ok)?;
        return Ok(Some(value));
    } else if let Some(quoted) = rest.strip_prefix('"') {
        let parts = quoted
            .split_once('"')
            .filter(|(text, _)| !text.contains('\\'));
        let (text, after) =
            parts.map_or_else(|| invalid("a string has an escape or no end"), Ok)?;
        *rest = after;
        return Ok(Some(text.to_owned()));
    }
    Ok(match word(rest) {
        "" => None,
        ".DisplayName" => Some(inputs.display_name.to_owned()),
        ".RoleName" => Some(inputs.role_name.to_owned()),
        number if number.parse::<u32>().is_ok() => Some(number.to_owned()),
        function => Some(call(function, &[], inputs)?),
    })
}

fn call(function: &str, arguments: &[String], inputs: &Inputs<'_>) -> Result<String, VaultError> {
    let count = |text: &str, least: usize| match text.parse() {
        Ok(count) if (least..=BYTES_MAX).contains(&count) => Ok(count),
        _ => invalid(&format!("{function} has an invalid length")),
    };
    let sha256 = |text: &str| hex::encode(Hash::Sha256.digest(text.as_bytes()));
    let since = inputs
        .now
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Ok(match (function, arguments) {
        ("printf", [format, values @ ..]) => {
            let format = format.replace("%v", "%s").replace("%d", "%s");
            let literals = Vec::from_iter(format.split("%s"));
            if literals.len() != values.len() + 1 || literals.iter().any(|it| it.contains('%')) {
                return invalid("printf needs one %s for each value");
            }
            let values = values.iter().map(String::as_str).chain([""]);
            literals
                .into_iter()
                .zip(values)
                .flat_map(<[&str; 2]>::from)
                .collect()
        }
        ("random", [length]) => random_text(count(length, 0)?),
        ("truncate", [length, text]) => text.chars().take(count(length, 1)?).collect(),
        ("truncate_sha256", [length, text]) => match text.split_at_checked(count(length, 9)? - 8) {
            Some((kept, cut)) if 8 < cut.len() => format!("{kept}{}", &sha256(cut)[..8]),
            _ => text.clone(),
        },
        ("uppercase", [text]) => text.to_uppercase(),
        ("lowercase", [text]) => text.to_lowercase(),
        ("replace", [from, to, text]) => text.replace(from, to),
        ("sha256", [text]) => sha256(text),
        ("base64", [text]) => to_base64(text),
        ("hex", [text]) => hex::encode(text),
        ("decode_base64", [text]) => decoded(from_base64(text, "").ok().as_deref())?,
        ("decode_hex", [text]) => decoded(hex::decode(text).ok().as_ref())?,
        ("timestamp", [layout]) => timestamp(layout, inputs.now.into()),
        ("unix_time", []) => since.as_secs().to_string(),
        ("unix_time_millis", []) => since.as_millis().to_string(),
        ("uuid", []) => uuid::Uuid::new_v4().to_string(),
        _ => return invalid(&format!("no {function} with {} arguments", arguments.len())),
    })
}

fn decoded(bytes: Option<&Vec<u8>>) -> Result<String, VaultError> {
    let text = bytes.and_then(|it| String::from_utf8(it.clone()).ok());
    text.map_or_else(|| invalid("a value does not decode to text"), Ok)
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn templates_render_or_say_why_not() {
        let inputs = Inputs {
            display_name: "token-ada",
            role_name: "Read",
            now: SystemTime::UNIX_EPOCH + Duration::from_secs(7),
        };
        for (template, expected) in [
            (r#"{{timestamp "2006"}}"#, "1970"),
            (
                r#"{{timestamp "Mon_2 Jan 06-01-02T15:04:05.000,99Z07:00 3pm Month"}}"#,
                "Thu 1 Jan 70-01-01T00:00:07.000Z 12am Month",
            ),
            (
                "{{.RoleName | hex | decode_hex | base64 | decode_base64}}",
                "Read",
            ),
            ("v_{{.RoleName}}_{{unix_time}}", "v_Read_7"),
            ("a {{- .RoleName | lowercase -}} b", "areadb"),
            (
                r#"{{ printf "v-%s-%s" (.DisplayName | truncate 5) unix_time | replace "-" "_" }}"#,
                "v_token_7",
            ),
        ] {
            assert_eq!(render(template, &inputs).unwrap(), expected);
        }
        assert_eq!(render("{{random 20}}", &inputs).unwrap().len(), 20);
        let deep = format!("{{{{{}1{}}}}}", "(".repeat(99), ")".repeat(99));
        for template in [
            "",
            "{{",
            "{{}}",
            "{{if .RoleName}}",
            "{{random 9999}}",
            "{{printf \"%x\" 1}}",
            &deep,
        ] {
            assert!(render(template, &inputs).is_err(), "{template}");
        }
    }
}
