//! The spellings under which the ACL checks a request path.
//!
//! Handlers fold case and drop slashes, so several paths name one object. A request
//! must be allowed under the name that its handler acts on, and under the name that
//! OpenBao checks, so that Holdfast never grants more than OpenBao.

use crate::vault::Method;
use crate::vault::mounts::MountTable;

/// The canonical path, then the path that OpenBao checks.
pub(super) fn spellings(table: &MountTable, method: Method, path: &str) -> [String; 2] {
    let slash = if method == Method::List { "/" } else { "" };
    for prefix in ["sys/policies/acl/", "sys/policy/"] {
        if let Some(name) = path.strip_prefix(prefix).filter(|name| !name.is_empty()) {
            let parts = name.trim().split('/').filter(|part| !part.is_empty());
            let cleaned = go_lowercase(&parts.collect::<Vec<_>>().join("/"));
            let name = name.trim().to_lowercase();
            return [
                format!("{prefix}{name}"),
                format!("{prefix}{cleaned}{slash}"),
            ];
        }
    }
    let trimmed = ["sys/mounts/", "sys/auth/", "sys/leases/revoke-"];
    if trimmed.iter().any(|prefix| path.starts_with(prefix)) {
        return [path.trim_end_matches('/').to_owned(), path.to_owned()];
    }
    if let Some((mount, rest)) = table.route(path)
        && mount.entry.kind() == "userpass"
        && let Some(user) = rest.strip_prefix("users/")
    {
        let canonical = format!("{}users/{}", mount.entry.api_path(), user.to_lowercase());
        let is_rewritten = is_generic_name(user);
        let checked = if is_rewritten { &canonical } else { path }.to_owned();
        return [canonical, checked];
    }
    [path.to_owned(), path.to_owned()]
}

/// Go lowercases one character at a time, each to exactly one character.
fn go_lowercase(text: &str) -> String {
    text.chars()
        .filter_map(|character| character.to_lowercase().next())
        .collect()
}

/// Whether `path` names a user that OpenBao has no route for, such as an email address.
/// OpenBao checks a write there as an update.
pub(super) fn is_extended_user(table: &MountTable, path: &str) -> bool {
    let routed = table
        .route(path)
        .filter(|(mount, _)| mount.entry.kind() == "userpass");
    routed
        .and_then(|(_, rest)| rest.strip_prefix("users/"))
        .is_some_and(|user| !is_generic_name(user))
}

fn is_generic_name(name: &str) -> bool {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    name.starts_with(is_word)
        && name.ends_with(is_word)
        && name
            .chars()
            .all(|letter| is_word(letter) || "-.".contains(letter))
}
