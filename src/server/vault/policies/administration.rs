//! Tells whether policies let their holder grant further rights.

use super::requests::from_base64_or_text;
use super::rules::Policy;
use super::{Acl, Ask, Operation};

/// Whether a token with `policies`, which are names and texts, may write a new policy or its own.
pub fn can_write_policies(policies: &[(String, String)]) -> bool {
    let parse = |(_, text): &(_, String)| Policy::parse(&from_base64_or_text(text.clone())).ok();
    let parsed = Vec::from_iter(policies.iter().filter_map(parse));
    let acl = Acl::of(parsed.iter().flat_map(|it| &it.rules));
    let names = policies.iter().map(|(name, _)| name.as_str());
    let mut paths = (names.chain(["new"]))
        .flat_map(|name| ["sys/policies/acl", "sys/policy"].map(|it| format!("{it}/{name}")));
    paths.any(|path| acl.judge(&Ask::new(Operation::Update, &path)).is_allowed)
}
