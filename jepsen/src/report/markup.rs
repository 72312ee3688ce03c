//! Escaped text, number formats and tables.

use crate::store::Micros;

/// An upper estimate of a label character's width, in SVG units.
pub const CHARACTER_WIDTH: usize = 7;

/// Escapes `raw` for HTML and SVG, and cuts it after `characters_max`.
pub fn text(raw: &str, characters_max: usize) -> String {
    let mut escaped = String::new();
    for (position, character) in raw.chars().enumerate() {
        match character {
            _ if position == characters_max => return escaped + "…",
            '&' | '<' | '>' | '"' | '\'' => escaped += &format!("&#{};", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped
}

/// With thousands separators.
pub fn count(number: usize) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

pub fn seconds(time: Micros, decimals: usize) -> String {
    format!("{:.decimals$} s", time as f64 / 1e6)
}

/// A collapsed block of `html`.
pub fn details(summary: &str, html: &str) -> String {
    format!(
        "<details><summary>{}</summary>{html}</details>",
        text(summary, 100)
    )
}

/// A table of plain-text cells that says how many rows it left out. A heading that
/// begins with `#` makes its column right-aligned.
pub fn table<const N: usize>(
    headings: [&str; N],
    rows: impl ExactSizeIterator<Item = [String; N]>,
    rows_max: usize,
) -> String {
    if rows.len() == 0 {
        return "<p class=note>None.</p>".to_owned();
    }
    let omitted = rows.len().saturating_sub(rows_max);
    let classes = headings.map(|heading| {
        if heading.starts_with('#') {
            " class=number"
        } else {
            ""
        }
    });
    let mut html = "<table><tr>".to_owned();
    for (heading, class) in headings.iter().zip(classes) {
        html += &format!("<th{class}>{}", heading.trim_start_matches('#'));
    }
    for row in rows.take(rows_max) {
        html += "<tr>";
        for (cell, class) in row.iter().zip(classes) {
            html += &format!("<td{class}>{}", text(cell, 400));
        }
    }
    html += "</table>";
    if 0 < omitted {
        html += &format!(
            "<p class=note>{} more in the run's directory.</p>",
            count(omitted)
        );
    }
    html
}
