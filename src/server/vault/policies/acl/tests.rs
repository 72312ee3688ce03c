//! Cases of OpenBao's documented behaviour, and random rules against a naive
//! reading of it.

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::vault::policies::rules::Policy;

fn acl(texts: &[&str]) -> Acl {
    let policies = texts.iter().map(|text| Policy::parse(text).expect(text));
    let rules: Vec<Rule> = policies.flat_map(|policy| policy.rules).collect();
    Acl::of(&rules)
}

fn ask<'a>(operation: Operation, path: &'a str, parameters: Value) -> Ask<'a> {
    Ask {
        parameters: Cow::Owned(object(parameters)),
        ..Ask::new(operation, path)
    }
}

fn allows(acl: &Acl, operation: Operation, path: &str) -> bool {
    acl.judge(&Ask::new(operation, path)).is_allowed
}

const DEVELOPERS: &str = r#"
name = "developers"
path "dev/*"              { policy = "sudo" }
path "stage/*"            { policy = "write" }
path "stage/aws/*"        { policy = "read" capabilities = ["update", "sudo"] }
path "prod/*"             { policy = "read" }
path "prod/aws/*"         { policy = "deny" }
path "one/exact"          { capabilities = ["read", "create", "sudo"] }
path "any/+/end"          { capabilities = ["read"] }
path "any/+/open/+/*"     { capabilities = ["read"] }
path "mixed/*"            { capabilities = ["create"] }
path "mixed/+"            { capabilities = ["read"] }
"#;

const OPERATORS: &str = r#"
path "dev/hidden/*"       { policy = "deny" }
path "prod/*"             { policy = "write" }
path "one/exact"          { capabilities = ["deny"] }
path "mixed/+"            { capabilities = ["update"] }
"#;

#[test]
fn most_specific_rule_decides_and_rules_for_one_path_are_one() {
    use Operation::{Create, Delete, List, Read, Update};
    let one = acl(&[DEVELOPERS]);
    let both = acl(&[DEVELOPERS, OPERATORS]);
    for (operation, path, alone, together) in [
        (Read, "elsewhere", false, false),
        (Read, "dev/x", true, true),
        (Update, "dev/hidden/x", true, false),
        (Delete, "stage/x", true, true),
        (Delete, "stage/aws/x", false, false),
        (List, "stage/aws/", true, true),
        (Read, "prod/x", true, true),
        (Update, "prod/x", false, true),
        (Read, "prod/aws/x", false, false),
        (Create, "one/exact", true, false),
        (Update, "one/exact", false, false),
        (Read, "one/exact/below", false, false),
        (Read, "any/thing/end", true, true),
        (Read, "any/two/things/end", false, false),
        (Read, "any/x/open/y/z/and/more", true, true),
        (Read, "any/x/open/y", false, false),
        (Read, "mixed/x", true, true),
        (Create, "mixed/x", false, false),
        (Update, "mixed/x", false, true),
        (Create, "mixed/x/y", true, true),
    ] {
        assert_eq!(allows(&one, operation, path), alone, "{operation:?} {path}");
        assert_eq!(
            allows(&both, operation, path),
            together,
            "{operation:?} {path}"
        );
    }
    assert!(one.judge(&Ask::new(Read, "dev/x")).has_sudo);
    assert!(!one.judge(&Ask::new(Read, "stage/x")).has_sudo);
    assert_eq!(
        one.capabilities("stage/aws/x"),
        ["list", "read", "sudo", "update"]
    );
    assert_eq!(both.capabilities("one/exact"), ["deny"]);
    assert_eq!(both.capabilities("elsewhere"), ["deny"]);
    assert_eq!(Acl::root().capabilities("elsewhere"), ["root"]);
}

// Each time the second rule is the more specific one.
#[test]
fn priorities_are_those_of_the_documentation() {
    for (lesser, greater, path) in [
        ("+/*", "*", "a/b/c"),
        ("+/*", "a/+/*", "a/b/c"),
        ("a/+/+/*", "a/+/b/c", "a/x/b/c"),
        ("a/+/+/c", "a/+/b/c", "a/x/b/c"),
        ("a/+/b/c", "a/b/+/c", "a/b/b/c"),
        ("a/b/+/c*", "a/b/+/c", "a/b/x/c"),
        ("a/b/+/c*", "a/b/+/cd*", "a/b/x/cde"),
        ("a*", "ab*", "abc"),
        ("ab*", "abc", "abc"),
        ("a/+", "a/b*", "a/bc"),
    ] {
        let text = format!(
            "path \"{lesser}\" {{ capabilities = [\"read\"] }}
             path \"{greater}\" {{ capabilities = [\"update\"] }}"
        );
        let acl = acl(&[&text]);
        assert_eq!(acl.capabilities(path), ["update"], "{lesser} and {greater}");
    }
}

#[test]
fn list_is_of_a_folder_with_or_without_its_slash() {
    let acl = acl(&[r#"
        path "a"         { capabilities = ["list"] }
        path "b/"        { capabilities = ["list"] }
        path "c/*"       { capabilities = ["list"] }
        path "c/hidden/" { capabilities = ["deny"] }
        path "d/+"       { capabilities = ["list"] }
        path "c/+"       { capabilities = ["list"] }
        path "c/shut/*"  { capabilities = ["deny"] }
        path "c/no"      { capabilities = ["list"] }
        path "e/*"       { capabilities = ["list"] }
        path "e/+"       { capabilities = ["deny"] }
    "#]);
    for (path, allowed) in [
        ("a/", true),
        ("b/", true),
        ("c/", true),
        ("c/x/", true),
        ("c/hidden/", false),
        ("d/x/", true),
        ("d/x/y/", false),
        ("c/shut/", false),
        ("e/x/", true),
        ("e/x/y/", true),
    ] {
        assert_eq!(allows(&acl, Operation::List, path), allowed, "{path}");
    }
    assert!(!allows(&acl, Operation::Read, "a/"));
}

#[test]
fn parameters_are_required_denied_and_allowed() {
    let acl = acl(&[r#"
        path "needs"  { capabilities = ["update"] required_parameters = ["Name"] }
        path "denies" { capabilities = ["update"] denied_parameters = { "Role" = ["root*", 1], any = [] } }
        path "allows" { capabilities = ["update", "delete"] allowed_parameters = { role = ["app", "*-dev"], free = [] } }
        path "others" { capabilities = ["update"] allowed_parameters = { role = [false], "*" = [] } }
        path "none"   { capabilities = ["update"] denied_parameters = { "*" = [] } }
    "#]);
    for (path, given, allowed) in [
        ("needs", json!({}), false),
        ("needs", json!({"name": null}), true),
        ("denies", json!({"role": "app"}), true),
        ("denies", json!({"ROLE": "rooted"}), false),
        ("denies", json!({"role": 1.0}), false),
        ("denies", json!({"any": {}}), false),
        ("allows", json!({}), true),
        ("allows", json!({"role": "app", "free": [1]}), true),
        ("allows", json!({"role": "x-dev"}), true),
        ("allows", json!({"role": "x-prod"}), false),
        ("allows", json!({"other": "x"}), false),
        ("others", json!({"other": "x"}), true),
        ("others", json!({"role": true}), false),
        ("none", json!({"x": 1}), false),
        ("none", json!({}), true),
    ] {
        let verdict = acl.judge(&ask(Operation::Update, path, given.clone()));
        assert_eq!(verdict.is_allowed, allowed, "{path} {given}");
    }
    let deleted = ask(Operation::Delete, "allows", json!({"other": 1}));
    assert!(acl.judge(&deleted).is_allowed);
}

#[test]
fn wrapping_is_demanded_within_its_bounds() {
    let acl = acl(&[r#"
        path "a" { capabilities = ["read"] min_wrapping_ttl = "1m" max_wrapping_ttl = 3600 }
        path "b" { capabilities = ["read"] min_wrapping_ttl = "1s" }
    "#]);
    for (path, wrapping_seconds, allowed) in [
        ("a", None, false),
        ("a", Some(59), false),
        ("a", Some(60), true),
        ("a", Some(3600), true),
        ("a", Some(3601), false),
        ("b", None, false),
        ("b", Some(1 << 40), true),
    ] {
        let asked = Ask {
            wrap_ttl: wrapping_seconds.map(Duration::from_secs),
            ..Ask::new(Operation::Read, path)
        };
        assert_eq!(
            acl.judge(&asked).is_allowed,
            allowed,
            "{path} {wrapping_seconds:?}"
        );
    }
}

#[test]
fn mount_is_reached_if_anything_below_it_is() {
    for (rule, mount, reached) in [
        ("kv/app/x", "kv/", true),
        ("kv/app/*", "kv/", true),
        ("kv*", "kv/", true),
        ("+/app", "kv/", true),
        ("kv/+/+/x", "kv/team/", true),
        ("other/*", "kv/", false),
        ("+/app", "team/kv/", false),
    ] {
        let text = |capability| format!("path \"{rule}\" {{ capabilities = [\"{capability}\"] }}");
        assert_eq!(acl(&[&text("read")]).reaches(mount), reached, "{rule}");
        assert!(!acl(&[&text("deny")]).reaches(mount), "{rule}");
    }
}

/// The documentation, read word by word: every rule that fits, the best of them by
/// one comparison after the other.
fn naive(rules: &[(String, &'static str)], path: &str) -> Vec<&'static str> {
    let fits = |rule: &str| {
        let (body, open) = match rule.strip_suffix('*') {
            Some(body) => (body, true),
            None => (rule, false),
        };
        let ends = |end: usize| path.is_char_boundary(end) && (open || end == path.len());
        let beginnings = (0..=path.len()).filter(|end| ends(*end));
        beginnings.into_iter().any(|end| {
            let (rule, path): (Vec<_>, Vec<_>) =
                (body.split('/').collect(), path[..end].split('/').collect());
            // A `+` takes a whole segment, also before a `*`.
            rule.len() == path.len() && rule.iter().zip(&path).all(|(a, b)| *a == "+" || a == b)
        })
    };
    let first_wildcard = |rule: &str| rule.find(['+', '*']).unwrap_or(usize::MAX);
    let is_better = |one: &str, other: &str| {
        let exact = |rule: &str| !rule.contains(['+', '*']);
        if exact(one) != exact(other) {
            return exact(one);
        }
        if first_wildcard(one) != first_wildcard(other) {
            return first_wildcard(one) > first_wildcard(other);
        }
        if one.ends_with('*') != other.ends_with('*') {
            return other.ends_with('*');
        }
        let wildcards = |rule: &str| rule.matches('+').count();
        if wildcards(one) != wildcards(other) {
            return wildcards(one) < wildcards(other);
        }
        if one.len() != other.len() {
            return one.len() > other.len();
        }
        one > other
    };
    let mut best: Option<&str> = None;
    for (rule, _) in rules.iter().filter(|(rule, _)| fits(rule)) {
        if best.is_none_or(|best| is_better(rule, best)) {
            best = Some(rule);
        }
    }
    let deciding = rules.iter().filter(|(rule, _)| Some(rule.as_str()) == best);
    let mut granted: Vec<&str> = deciding.map(|(_, capability)| *capability).collect();
    granted.sort_unstable();
    granted.dedup();
    match granted.is_empty() || granted.contains(&"deny") {
        true => vec!["deny"],
        false => granted,
    }
}

fn path() -> impl Strategy<Value = String> {
    let part = prop_oneof![Just("a"), Just("b"), Just("ab")];
    prop::collection::vec(part, 1..5).prop_map(|parts| parts.join("/"))
}

fn rule() -> impl Strategy<Value = (String, &'static str)> {
    let part = prop_oneof![Just("a"), Just("b"), Just("ab"), Just("+"), Just("+")];
    let parts = prop::collection::vec(part, 1..5);
    let capability = prop_oneof![Just("read"), Just("update"), Just("list"), Just("deny")];
    (
        parts,
        prop_oneof![Just(""), Just("*"), Just("/*")],
        capability,
    )
        .prop_map(|(parts, end, capability)| {
            let path = parts.join("/");
            // `+*` is refused.
            let end = if path.ends_with('+') && end == "*" {
                "/*"
            } else {
                end
            };
            (format!("{path}{end}"), capability)
        })
}

proptest! {
    #[test]
    fn random_rules_mean_what_the_documentation_says(
        rules in prop::collection::vec(rule(), 0..8),
        path in path(),
    ) {
        let text: String = rules
            .iter()
            .map(|(path, capability)| {
                format!("path \"{path}\" {{ capabilities = [\"{capability}\"] }}\n")
            })
            .collect();
        let acl = acl(&[&text]);
        let operations = [
            (Operation::Read, "read"),
            (Operation::Update, "update"),
            (Operation::Delete, "delete"),
        ];
        let expected = naive(&rules, &path);
        prop_assert_eq!(acl.capabilities(&path), expected.clone(), "{}on {}", text, path);
        for (operation, capability) in operations {
            prop_assert_eq!(allows(&acl, operation, &path), expected.contains(&capability));
        }
    }
}

#[test]
fn unresolved_deny_covers_every_spelling_when_its_glob_spans_segments() {
    let text = r#"path "auth/*" { capabilities = ["deny"] }"#;
    let mut rule = Policy::parse(text).unwrap().rules.remove(0);
    rule.pattern = Pattern::Unresolved("auth/*/role/Prod".to_owned());
    let caseless = Acl::of([&rule]).caseless((4, 4), Fold::Letters);
    assert!(caseless.has_denial("auth/EU/approle/role/prod", false));
    assert!(!caseless.has_denial("auth/EU/approle/role/test", false));
}

proptest::proptest! {
    #[test]
    fn longest_prefix_is_that_of_a_linear_search(
        keys in proptest::collection::vec("[abéè/]{0,4}", 0..30),
        path in "[abéè/]{0,6}",
    ) {
        let table = keys.iter().map(|key| (key.clone(), Permissions::default())).collect();
        let expected = keys.iter().filter(|key| path.starts_with(*key)).max();
        let found = longest_prefix(&table, &path).map(|(key, _)| key);
        proptest::prop_assert_eq!(found, expected.map(String::as_str));
    }
}
