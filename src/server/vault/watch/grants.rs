//! Finds out why a token can receive none of the events that it asks for. Its stream would
//! otherwise look like one without changes.

use super::audience::Filter;
use crate::logical::glob;
use crate::vault::mounts::MountTable;
use crate::vault::mounts::note::{event_types, event_types_of};
use crate::vault::policies::patterns::narrowed;

const GRANT: &str = "it needs the capabilities list and subscribe, and subscribe_event_types, on \
                     the secrets' paths, which in KV version 2 start with MOUNT/data/";

/// A warning that names the missing grant; `None` if some event may pass.
pub(super) fn missing_grant(filter: &Filter, mounts: &MountTable) -> Option<String> {
    let interest = &filter.interest;
    let names = event_types().map(|it| it.name);
    let types = Vec::from_iter(names.filter(|it| glob::matches(&interest.types, it)));
    // A stream of resets alone needs no grant.
    types.first()?;
    let is_relevant = |(pattern, _): &(String, _)| {
        narrowed(pattern, &interest.prefix).is_some_and(|it| may_have_events(&it, &types, mounts))
    };
    let rules = filter.acl.event_rules(&types).filter(is_relevant);
    let reason = match rules.min_by_key(|(_, missing)| missing.len()) {
        Some((_, missing)) if missing.is_empty() => return None,
        Some((path, missing)) => format!("its rule for {path:?} lacks {}", missing.join(" and ")),
        None => GRANT.to_owned(),
    };
    Some(format!(
        "this token can receive none of these events: {reason}"
    ))
}

/// Whether `pattern` covers the subject of one of `types`. A path without a mount may get one.
fn may_have_events(pattern: &str, types: &[&str], mounts: &MountTable) -> bool {
    let literal = pattern.split(['+', '*']).next().unwrap_or_default();
    let Some((mount, _)) = mounts.route(literal) else {
        return true;
    };
    // `kv*` also covers the mount `kv2/`.
    if literal.len() < mount.entry.api_path().len() {
        return true;
    }
    let kinds = mount.entry.backend().map_or(&[][..], event_types_of);
    let mut asked = kinds.iter().filter(|it| types.contains(&it.name));
    asked.any(|it| narrowed(pattern, &(mount.entry.api_path() + it.subject)).is_some())
}
