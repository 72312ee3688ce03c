//! Rule paths with `{{…}}` selectors.

use crate::vault::identity::{Identity, Selected};

/// A rule path after substitution.
#[derive(PartialEq)]
pub(super) enum Rendered {
    Path(String),
    /// Some value is unknown or unsafe. The glob matches every path that the rule could mean.
    Unresolved(String),
    /// The same, for a rule that refers to an entity that does not exist yet.
    Unassigned(String),
}

/// Whether each `{{` is closed by exactly one `}}`.
pub(super) fn is_balanced(path: &str) -> bool {
    let mut closings = path.split("{{").map(|piece| piece.matches("}}").count());
    closings.next() == Some(0) && closings.all(|count| count == 1)
}

/// Substitutes the selectors; `None` if the rule does not apply to `identity`. A value
/// with one of the `blocked` characters could widen the rule, so it may only restrict.
pub(super) fn render(
    template: &str,
    identity: Option<&Identity>,
    blocked: &[char],
) -> Option<Rendered> {
    let mut pieces = template.split("{{");
    let mut path = pieces.next()?.to_owned();
    let (mut is_resolved, mut is_assigned) = (true, true);
    for piece in pieces {
        let (selector, literal) = piece.split_once("}}")?;
        let selected = match selector.trim() {
            time if time.starts_with("time.") => Selected::Unknown,
            selector => identity?.select(selector),
        };
        match selected {
            Selected::Absent => return None,
            Selected::Value(value) if !value.contains(blocked) => path.push_str(value),
            Selected::Value(value) | Selected::Possibly(value) => {
                is_resolved = false;
                path.push_str(value);
            }
            Selected::Unassigned => {
                is_assigned = false;
                path.push('*');
            }
            Selected::Unknown => {
                is_resolved = false;
                path.push('*');
            }
        }
        path.push_str(literal);
    }
    Some(match (is_assigned, is_resolved) {
        (true, true) => Rendered::Path(path),
        (true, false) => Rendered::Unresolved(glob_of(&path)),
        (false, _) => Rendered::Unassigned(glob_of(&path)),
    })
}

/// `template` with its selectors substituted, if each has a certain value.
pub(crate) fn expand(template: &str, identity: Option<&Identity>) -> Option<String> {
    match render(template, identity, &[])? {
        Rendered::Path(text) => Some(text),
        _ => None,
    }
}

/// Whether some values for its selectors could make `template` match `path`.
pub(super) fn could_match(template: &str, path: &str) -> bool {
    let literals = template.split("{{").map(|it| it.rsplit("}}").next());
    let glob = glob_of(&Vec::from_iter(literals.flatten()).join("*"));
    crate::logical::glob::matches(&glob, path)
}

/// A glob that matches at least what a rule for `path` does.
pub(super) fn glob_of(path: &str) -> String {
    let segments = path.trim_start_matches('/').split('/');
    let segments = segments.map(|segment| {
        if matches!(segment, "+" | "+*") {
            "*"
        } else {
            segment
        }
    });
    segments.collect::<Vec<_>>().join("/")
}
