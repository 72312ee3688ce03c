//! Which policies a new token gets: those asked for, if whoever asks may give them.

use std::collections::BTreeSet;

use super::roles::Role;
use super::{TokenEntry, VaultError, bad};
use crate::logical::Fields;
pub(in crate::vault) use crate::logical::glob::matches;

/// What only the server gives.
const NOT_ASSIGNABLE: [&str; 2] = ["response-wrapping", "control-group"];

/// Names in lower case, each once, in order. `root` stands alone.
pub(in crate::vault) fn sanitized<S: AsRef<str>>(
    names: impl IntoIterator<Item = S>,
    with_default: bool,
) -> Vec<String> {
    let mut names = lowercase(names);
    if names.iter().any(|name| name == "root") {
        return vec!["root".to_owned()];
    }
    if with_default && let Err(place) = names.binary_search_by(|name| name.as_str().cmp("default"))
    {
        names.insert(place, "default".to_owned());
    }
    names
}

/// Names in lower case, each once, in order.
pub(super) fn lowercase<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> Vec<String> {
    let names = names
        .into_iter()
        .map(|name| name.as_ref().trim().to_lowercase());
    let names: BTreeSet<String> = names.filter(|name| !name.is_empty()).collect();
    names.into_iter().collect()
}

/// Of a token that `parent` makes; `is_sudo`: it may give what it has not got.
pub(super) fn resolved(
    fields: Fields<'_>,
    role: Option<&Role>,
    parent: &TokenEntry,
    is_sudo: bool,
) -> Result<Vec<String>, VaultError> {
    let asked = fields.texts("policies")?;
    let without_default = fields.boolean("no_default_policy")?.unwrap_or(false);
    let own = || parent.policies.iter().flatten();
    let has_default = own().any(|policy| policy == "default");
    let mut policies = match role.filter(|role| role.says_of_policies()) {
        Some(role) => by_role(&asked, role, parent, without_default)?,
        None if asked.is_empty() => sanitized(own(), false),
        None if is_sudo => sanitized(&asked, !without_default),
        None => {
            let own: BTreeSet<String> = sanitized(own(), false).into_iter().collect();
            let mut wanted = sanitized(&asked, false).into_iter();
            if !own.contains("root") && !wanted.all(|policy| own.contains(&policy)) {
                return bad("child policies must be subset of parent");
            }
            sanitized(&asked, !without_default && has_default)
        }
    };
    if without_default {
        policies.retain(|policy| policy != "default");
    }
    check_assignable(&policies)?;
    Ok(policies)
}

pub(super) fn check_assignable(policies: &[String]) -> Result<(), VaultError> {
    if let Some(policy) = policies
        .iter()
        .find(|policy| NOT_ASSIGNABLE.contains(&policy.as_str()))
    {
        return bad(format!("cannot assign policy \"{policy}\""));
    }
    Ok(())
}

// A role that names policies gives them to whoever may use it.
fn by_role(
    asked: &[String],
    role: &Role,
    parent: &TokenEntry,
    without_default: bool,
) -> Result<Vec<String>, VaultError> {
    let with_default =
        !without_default && !role.token_no_default_policy && !role.disallows("default");
    let allowed = sanitized(role.allowed(), with_default);
    let globs = sanitized(role.allowed_globs(), false);
    let policies = match (asked.is_empty(), role.allows_some()) {
        (true, true) => allowed,
        (true, false) => sanitized(parent.policies.iter().flatten(), with_default),
        (false, false) => sanitized(asked, with_default),
        (false, true) => {
            let asked = sanitized(asked, with_default);
            let is_allowed = |policy: &String| {
                allowed.contains(policy) || globs.iter().any(|glob| matches(glob, policy))
            };
            if !asked.iter().all(is_allowed) {
                return bad(format!(
                    "token policies ({}) must be subset of the role's allowed policies ({}) or \
                     glob policies ({})",
                    quoted(&asked),
                    quoted(&allowed),
                    quoted(&globs)
                ));
            }
            asked
        }
    };
    if let Some(policy) = policies.iter().find(|policy| role.disallows(policy)) {
        return bad(format!(
            "token policy \"{policy}\" is disallowed by this role"
        ));
    }
    Ok(policies)
}

fn quoted(names: &[String]) -> String {
    let names: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    format!("[{}]", names.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_sanitized_as_real_servers_do() {
        for (given, with_default, expected) in [
            (&["b", "A ", "a", ""][..], false, &["a", "b"][..]),
            (&["b"], true, &["b", "default"]),
            (&["x", "Root", "default"], true, &["root"]),
            (&[], true, &["default"]),
            (&[], false, &[]),
        ] {
            assert_eq!(sanitized(given, with_default), expected, "{given:?}");
        }
    }

    #[test]
    fn globs() {
        for (glob, text, expected) in [
            ("a", "a", true),
            ("a", "ab", false),
            ("a*", "ab", true),
            ("*b", "ab", true),
            ("a*c", "abc", true),
            ("a*c", "ac", true),
            ("ab*bc", "abc", false),
            ("*", "", true),
            ("a*b*c", "axbxc", true),
            ("a*b*c", "axc", false),
        ] {
            assert_eq!(matches(glob, text), expected, "{glob} {text}");
        }
    }
}
