//! Prints results as tables, JSON or YAML, laid out as Vault's CLI does.

use std::io::{IsTerminal, Write};

use anyhow::Context;
use clap::ValueEnum;
use serde_json::Value;

use super::client::variable;
use super::ending::Exit;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    #[value(alias = "pretty")]
    Table,
    Json,
    #[value(alias = "yml")]
    Yaml,
    // The response body of `read`, unchanged. Other commands print JSON.
    Raw,
}

impl Format {
    /// The flag, or else `BAO_FORMAT`, or else a table.
    pub fn resolve(flag: Option<Self>) -> anyhow::Result<Self> {
        match (flag, variable("FORMAT")) {
            (Some(format), _) => Ok(format),
            (None, Some(name)) => Self::from_str(&name, true)
                .map_err(|_| Exit::local("BAO_FORMAT: expected table, json, yaml or raw")),
            (None, None) => Ok(Self::Table),
        }
    }
}

/// The values of `-format` and `-field`.
pub(super) struct Output {
    pub format: Format,
    pub field: Option<String>,
}

impl Output {
    pub fn new(format: Format, field: Option<String>) -> Self {
        let field = field.filter(|field| !field.is_empty());
        Self { format, field }
    }

    /// Whether the output is for a person.
    pub fn is_table(&self) -> bool {
        self.format == Format::Table && self.field.is_none()
    }

    /// Prints `value`, or its selected field, or in table format the result of `table`.
    pub fn data(&self, value: &Value, table: impl FnOnce() -> String) -> anyhow::Result<()> {
        match (&self.field, self.format) {
            (Some(field), _) => self.selected(&value[field], "map"),
            (None, Format::Table) => print(&table()),
            (None, _) => self.bare(value),
        }
    }

    /// Prints the value that `-field` selected; `Null` means that `container` has none.
    pub fn selected(&self, value: &Value, container: &str) -> anyhow::Result<()> {
        if value.is_null() {
            let field = self.field.as_deref().unwrap_or_default();
            return Err(Exit::local(format!(
                "Field {field:?} not present in {container}"
            )));
        }
        self.bare(value)
    }

    /// Prints one value. In table format a pipe receives no trailing newline.
    pub fn bare(&self, value: &Value) -> anyhow::Result<()> {
        match self.format {
            Format::Table if std::io::stdout().is_terminal() => print(&go_text(value)),
            Format::Table => write(go_text(value).as_bytes()),
            Format::Json | Format::Raw => write(format!("{value:#}\n").as_bytes()),
            Format::Yaml => print(&yaml(value)),
        }
    }
}

/// Prints lines. On a terminal, control characters from the server are escaped.
pub(super) fn print(lines: &str) -> anyhow::Result<()> {
    let is_terminal = std::io::stdout().is_terminal();
    let mut shown = String::new();
    for character in lines.chars().chain(['\n']) {
        match is_terminal && character.is_control() && !matches!(character, '\n' | '\t') {
            true => shown.extend(character.escape_default()),
            false => shown.push(character),
        }
    }
    write(shown.as_bytes())
}

pub(super) fn write(bytes: &[u8]) -> anyhow::Result<()> {
    let mut stdout = std::io::stdout().lock();
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.context("write to standard output")
}

/// A value as Go prints it, which scripts that use `-field` rely on.
fn go_text(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            format!(
                "[{}]",
                items.iter().map(go_text).collect::<Vec<_>>().join(" ")
            )
        }
        Value::Object(map) => {
            let pairs = map
                .iter()
                .map(|(key, value)| format!("{key}:{}", go_text(value)));
            format!("map[{}]", pairs.collect::<Vec<_>>().join(" "))
        }
        other => other.to_string(),
    }
}

/// A value for a table: JSON if it is nested, and otherwise as Go prints it.
pub(super) fn text(value: &Value) -> String {
    let is_nested = |item: &Value| item.is_object() || item.is_array();
    match value.is_object() || value.as_array().is_some_and(|it| it.iter().any(is_nested)) {
        true => value.to_string(),
        false => go_text(value),
    }
}

/// Like [`text`], but empty for a missing value.
pub(super) fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        value => text(value),
    }
}

/// A table with the columns Key and Value.
pub(super) fn pairs(rows: impl IntoIterator<Item = (String, String)>) -> String {
    table(
        &["Key", "Value"],
        rows.into_iter().map(|(key, value)| vec![key, value]),
    )
}

/// Aligns rows under underlined titles, if there are titles. An empty cell shows `n/a`.
pub(super) fn table(titles: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut lines: Vec<Vec<String>> = Vec::new();
    if !titles.is_empty() {
        lines.push(titles.iter().map(|title| (*title).to_owned()).collect());
        lines.push(titles.iter().map(|title| "-".repeat(title.len())).collect());
    }
    let filled = |cell: String| if cell.is_empty() { "n/a".into() } else { cell };
    lines.extend(
        rows.into_iter()
            .map(|row| row.into_iter().map(filled).collect()),
    );
    let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max();
    let widths: Vec<usize> = (0..lines.first().map_or(0, Vec::len))
        .filter_map(width)
        .collect();
    let align = |line: &Vec<String>| {
        let mut aligned = String::new();
        for (column, cell) in line.iter().enumerate() {
            aligned += cell;
            if column + 1 < line.len() {
                aligned += &" ".repeat(widths[column] + 4 - cell.chars().count());
            }
        }
        aligned
    };
    lines.iter().map(align).collect::<Vec<_>>().join("\n")
}

/// Block-style YAML. Serializers for YAML 1.2 leave `no` and `12:30` unquoted, which
/// YAML 1.1 parsers such as Ansible's would turn into a boolean and a number.
fn yaml(value: &Value) -> String {
    let indented = |value: &Value| yaml(value).replace('\n', "\n  ");
    let lines: Vec<String> = match value {
        Value::Array(items) if !items.is_empty() => items
            .iter()
            .map(|item| format!("- {}", indented(item)))
            .collect(),
        Value::Object(map) if !map.is_empty() => {
            let entry = |(key, value): (&String, &Value)| {
                let separator = match value {
                    Value::Array(items) if !items.is_empty() => "\n  ",
                    Value::Object(map) if !map.is_empty() => "\n  ",
                    _ => " ",
                };
                format!("{}:{separator}{}", yaml_string(key), indented(value))
            };
            map.iter().map(entry).collect()
        }
        Value::String(text) => return yaml_string(text),
        other => return other.to_string(),
    };
    lines.join("\n")
}

fn yaml_string(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || "_-./".contains(it))
        && !KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    if is_plain {
        return text.to_owned();
    }
    // JSON's quoting is valid YAML, except that it leaves these characters unescaped.
    let escape = |character| match character {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(character))
        }
        _ => character.to_string(),
    };
    Value::from(text).to_string().chars().map(escape).collect()
}
