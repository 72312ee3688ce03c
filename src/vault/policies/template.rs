//! Rule paths with `{{…}}` selectors.

use crate::vault::identity::{Identity, Selected};

/// A rule path after substitution.
pub(super) enum Rendered {
    Path(String),
    /// Some value is unknown or unsafe. The glob matches every path that the rule could mean.
    Unresolved(String),
}

/// Whether each `{{` is closed by exactly one `}}`.
pub(super) fn is_balanced(path: &str) -> bool {
    let mut closings = path.split("{{").map(|piece| piece.matches("}}").count());
    closings.next() == Some(0) && closings.all(|count| count == 1)
}

/// Substitutes the selectors; `None` if the rule does not apply to `identity`. A value
/// with one of the `blocked` characters could widen the rule, so it is not substituted.
pub(super) fn render(
    template: &str,
    identity: Option<&Identity>,
    blocked: &[char],
) -> Option<Rendered> {
    let mut pieces = template.split("{{");
    let mut path = pieces.next()?.to_owned();
    let mut is_resolved = true;
    for piece in pieces {
        let (selector, literal) = piece.split_once("}}")?;
        let selected = match selector.trim() {
            time if time.starts_with("time.") => Selected::Unknown,
            selector => identity?.select(selector),
        };
        match selected {
            Selected::Absent => return None,
            Selected::Value(value) if !value.contains(blocked) => path.push_str(value),
            Selected::Value(_) | Selected::Unknown => {
                is_resolved = false;
                path.push('*');
            }
        }
        path.push_str(literal);
    }
    Some(match is_resolved {
        true => Rendered::Path(path),
        false => Rendered::Unresolved(path.trim_start_matches('/').replace('+', "*")),
    })
}
