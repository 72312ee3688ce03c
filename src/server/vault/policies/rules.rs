//! The text of a policy, HCL or JSON, to its rules. Refusals are in a real server's
//! words where it names a key; of broken syntax they name the line.
//!
//! A rule with a condition that Holdfast cannot check is accepted, so that policies
//! move between servers. It becomes a [`Guard`], which denies what it covers.

use std::time::Duration;

use serde_json::{Map, Value};

use super::capabilities::Capabilities;
use super::permissions::{Guard, Parameters, Permissions, merge_parameters};
use super::template::{Rendered, glob_of, is_balanced};
use crate::hcl::{self, Data, Entry, Node};
use crate::logical::fields::{integer, nanoseconds};
use crate::membership::timestamp::Timestamp;

/// A policy, understood.
#[derive(Debug, Default)]
pub(in crate::vault) struct Policy {
    pub(in crate::vault) rules: Vec<Rule>,
    /// For whoever writes it.
    pub(in crate::vault) warnings: Vec<String>,
}

/// What holds for one path, or for a pattern.
#[derive(Clone, Debug)]
pub(in crate::vault) struct Rule {
    pub(super) pattern: Pattern,
    pub(super) permissions: Permissions,
    /// From then on it does not count.
    pub(in crate::vault) expires: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Pattern {
    Exact(String),
    /// Without the `*` at its end.
    Prefix(String),
    /// With `+` for segments; a `*` at its end is still there.
    Segments(String),
    /// `{{identity.…}}`.
    Template(String),
    /// A glob over all that a templated restriction could cover.
    Unresolved(String),
}

impl Rule {
    /// A templated rule with its path substituted. A granting rule can also restrict, by
    /// overriding a broader one, so an unresolved rule is kept as an upper limit.
    pub(super) fn resolved(mut self, rendered: &Rendered) -> Option<Self> {
        self.pattern = match rendered {
            Rendered::Path(path) => Pattern::literal(path),
            Rendered::Unresolved(glob) if self.needs_identity() => {
                Pattern::Unresolved(glob.clone())
            }
            Rendered::Unassigned(glob) if self.denies() => Pattern::Unresolved(glob.clone()),
            _ => return None,
        };
        Some(self)
    }

    /// The rule for a token that may or may not hold its policy.
    pub(super) fn denial_only(mut self) -> Option<Self> {
        self.pattern = match self.pattern {
            Pattern::Exact(path) | Pattern::Segments(path) => Pattern::Unresolved(glob_of(&path)),
            Pattern::Prefix(path) => Pattern::Unresolved(path + "*"),
            other => other,
        };
        self.denies().then_some(self)
    }

    fn denies(&self) -> bool {
        !self.permissions.capabilities.grants() || !self.permissions.guards.is_empty()
    }

    /// Whether it is templated, and not one of the `default` policy's grants on one's own entity.
    pub(super) fn needs_identity(&self) -> bool {
        const OWN_ENTITY: [&str; 2] = [
            "identity/entity/id/{{identity.entity.id}}",
            "identity/entity/name/{{identity.entity.name}}",
        ];
        matches!(&self.pattern, Pattern::Template(path)
            if self.denies() || !OWN_ENTITY.contains(&path.as_str()))
    }
}

const TOP_KEYS: [&str; 2] = ["name", "path"];

impl Policy {
    /// # Errors
    /// Why it is none, without `failed to parse policy:`.
    pub(in crate::vault) fn parse(text: &str) -> Result<Self, String> {
        let entries =
            hcl::parse(text).map_err(|error| format!("line {}: {}", error.line, error.reason))?;
        let mut policy = Self::default();
        for entry in &entries {
            match (entry.key.as_str(), entry.labels.as_slice()) {
                // OpenBao ignores further labels.
                ("path", [path, ..]) => policy.add(path, &entry.node)?,
                ("path", []) => policy.add_all(entry, &entry.node)?,
                (key, _) if TOP_KEYS.contains(&key) => {}
                _ => return Err(unknown_key(entry)),
            }
        }
        Ok(policy)
    }

    /// Whether an identity is asked for somewhere.
    pub(in crate::vault) fn is_templated(&self) -> bool {
        let mut patterns = self.rules.iter().map(|rule| &rule.pattern);
        patterns.any(|pattern| matches!(pattern, Pattern::Template(_)))
    }

    // In JSON the names of paths are keys, and a list holds more such objects.
    fn add_all(&mut self, entry: &Entry, node: &Node) -> Result<(), String> {
        match &node.data {
            Data::Object(paths) => paths.iter().try_for_each(|path| match &path.node.data {
                // An empty rule still overrides less specific ones.
                Data::List(rules) if rules.is_empty() => {
                    let data = Data::Object(Vec::new());
                    self.add(
                        &path.key,
                        &Node {
                            line: path.line,
                            data,
                        },
                    )
                }
                Data::List(rules) => rules.iter().try_for_each(|rule| self.add(&path.key, rule)),
                Data::Object(_) => self.add(&path.key, &path.node),
                _ => Err(format!(
                    "line {}: expected path \"…\" {{ … }}, found no name",
                    entry.line
                )),
            }),
            Data::List(nodes) => nodes.iter().try_for_each(|node| self.add_all(entry, node)),
            _ => Err(format!("line {}: expected path \"…\" {{ … }}", entry.line)),
        }
    }

    fn add(&mut self, path: &str, node: &Node) -> Result<(), String> {
        let Data::Object(entries) = &node.data else {
            return Err(format!(
                "path {path:?}: expected {{ … }} on line {}",
                node.line
            ));
        };
        let refused = |reason: Refusal| match reason {
            Refusal::OfKey(reason) => format!("path {path:?}: {reason}"),
            // Real servers say it twice.
            Refusal::OfPath(reason) => format!("path {path:?}: path {path:?}: {reason}"),
        };
        let pattern = Pattern::parse(path).map_err(refused)?;
        let mut draft = Draft::default();
        for entry in entries {
            draft.take(entry).map_err(refused)?;
        }
        let expires = draft.expires;
        let permissions = draft.finished().map_err(refused)?;
        let warnings = permissions
            .guards
            .iter()
            .map(|guard| format!("path {path:?}: {}", guard.reason));
        self.warnings.extend(warnings);
        self.rules.push(Rule {
            pattern,
            permissions,
            expires,
        });
        Ok(())
    }
}

enum Refusal {
    OfKey(String),
    OfPath(String),
}

impl Pattern {
    fn parse(path: &str) -> Result<Self, Refusal> {
        if !is_balanced(path) {
            let text = "failed to validate policy templating: unbalanced templating characters";
            return Err(Refusal::OfKey(text.to_owned()));
        }
        if path.contains("{{") {
            return Ok(Self::Template(path.to_owned()));
        }
        if path.contains("+*") {
            let text = "invalid use of wildcards ('+*' is forbidden)";
            return Err(Refusal::OfPath(text.to_owned()));
        }
        Ok(Self::literal(path))
    }

    fn literal(path: &str) -> Self {
        let path = path.strip_prefix('/').unwrap_or(path);
        if path == "+" || path.starts_with("+/") || path.contains("/+") {
            return Self::Segments(path.to_owned());
        }
        match path.strip_suffix('*') {
            Some(prefix) => Self::Prefix(prefix.to_owned()),
            None => Self::Exact(path.to_owned()),
        }
    }
}

/// A rule that is being read.
#[derive(Default)]
struct Draft {
    permissions: Permissions,
    /// What the last `policy` key grants, unless an earlier one denies.
    shorthand: Capabilities,
    expires: Option<Timestamp>,
}

impl Draft {
    fn take(&mut self, entry: &Entry) -> Result<(), Refusal> {
        let of_key = |text: String| Refusal::OfKey(format!("{}: {text}", entry.key));
        let permissions = &mut self.permissions;
        match entry.key.as_str() {
            "comment" => {}
            "subscribe_event_types" if texts(&entry.node).is_ok() => {
                (permissions.event_types).extend(texts(&entry.node).map_err(of_key)?);
            }
            "policy" => {
                let granted = older_policy(&text(&entry.node).map_err(of_key)?)?;
                if self.shorthand != Capabilities::DENY {
                    self.shorthand = granted;
                }
            }
            "capabilities" => {
                for name in texts(&entry.node).map_err(of_key)? {
                    if permissions.capabilities.has(Capabilities::DENY) {
                        break;
                    }
                    let capability = Capabilities::named(&name);
                    let capability = capability
                        .ok_or_else(|| Refusal::OfPath(format!("invalid capability {name:?}")))?;
                    permissions.capabilities = permissions.capabilities.and(capability);
                }
            }
            "allowed_parameters" => {
                permissions
                    .allowed
                    .extend(parameters(&entry.node).map_err(of_key)?);
            }
            "denied_parameters" => {
                // A name that is given twice denies the values of both.
                for denied in parameters(&entry.node).map_err(of_key)? {
                    merge_parameters(&mut permissions.denied, &Parameters::from([denied]));
                }
            }
            "required_parameters" => {
                permissions
                    .required
                    .extend(texts(&entry.node).map_err(of_key)?);
            }
            "min_wrapping_ttl" => {
                permissions.wrap_ttl_min = duration(&entry.node).map_err(of_key)?;
            }
            "max_wrapping_ttl" => {
                permissions.wrap_ttl_max = duration(&entry.node).map_err(of_key)?;
            }
            "pagination_limit" => {
                let limit = integer(&text(&entry.node).map_err(of_key)?)
                    .map_err(|_| of_key("expected an integer".to_owned()))?;
                permissions.page_max = u64::try_from(limit).unwrap_or(0);
            }
            "expiration" if value_of(&entry.node) == "" => {}
            "expiration" => {
                let expires = point_in_time(&value_of(&entry.node));
                self.expires = Some(expires.ok_or_else(|| {
                    let text = "invalid expiration time: could not parse string as date and time";
                    Refusal::OfPath(text.to_owned())
                })?);
            }
            _ => permissions.guards.extend(guard(entry)?),
        }
        Ok(())
    }

    fn finished(self) -> Result<Permissions, Refusal> {
        let mut permissions = self.permissions;
        permissions.capabilities = permissions.capabilities.and(self.shorthand);
        if permissions.capabilities.has(Capabilities::DENY) {
            return Ok(Permissions::denied());
        }
        let (min, max) = (permissions.wrap_ttl_min, permissions.wrap_ttl_max);
        if !max.is_zero() && max < min {
            let text = "max_wrapping_ttl cannot be less than min_wrapping_ttl";
            return Err(Refusal::OfKey(text.to_owned()));
        }
        Ok(permissions)
    }
}

/// The guard that a key sets; `None` if its value is empty.
fn guard(entry: &Entry) -> Result<Option<Guard>, Refusal> {
    let of_key = |text: String| Refusal::OfKey(format!("{}: {text}", entry.key));
    let (covers, reason) = match entry.key.as_str() {
        "mfa_methods" if texts(&entry.node).map_err(of_key)?.is_empty() => return Ok(None),
        "mfa_methods" => (
            Capabilities::ALL,
            "permission denied: Holdfast cannot enforce the policy's mfa_methods",
        ),
        "list_scan_response_keys_filter_path" if value_of(&entry.node) == "" => return Ok(None),
        "list_scan_response_keys_filter_path" => (
            Capabilities::LIST.and(Capabilities::SCAN),
            "permission denied: Holdfast cannot enforce the policy's \
             list_scan_response_keys_filter_path",
        ),
        // Releases before 0.3.0 have stored any value.
        "subscribe_event_types" => (
            Capabilities::SUBSCRIBE,
            "permission denied: subscribe_event_types is not a list of strings",
        ),
        "control_group" => (
            controlled(&entry.node).map_err(of_key)?,
            "permission denied: Holdfast cannot enforce the policy's control_group",
        ),
        _ => return Err(Refusal::OfKey(unknown_key(entry))),
    };
    Ok(Some(Guard { covers, reason }))
}

/// `policy = "write"`, from before there were capabilities.
fn older_policy(name: &str) -> Result<Capabilities, Refusal> {
    let read = Capabilities::READ.and(Capabilities::LIST);
    let write = read
        .and(Capabilities::CREATE)
        .and(Capabilities::UPDATE)
        .and(Capabilities::DELETE);
    match name {
        "" => Ok(Capabilities::NONE),
        "deny" => Ok(Capabilities::DENY),
        "read" => Ok(read),
        "write" => Ok(write),
        "sudo" => Ok(write.and(Capabilities::SUDO)),
        _ => Err(Refusal::OfPath(format!("invalid policy {name:?}"))),
    }
}

/// What its factors control; one that names nothing controls everything.
fn controlled(node: &Node) -> Result<Capabilities, String> {
    const ALL: Capabilities = Capabilities::ALL;
    let Data::Object(entries) = &node.data else {
        return Ok(ALL);
    };
    let mut controlled = Capabilities::NONE;
    let factors = entries.iter().filter(|entry| entry.key == "factor");
    let mut count = 0;
    for factor in factors {
        count += 1;
        let Data::Object(settings) = &factor.node.data else {
            return Ok(ALL);
        };
        // In JSON the factor's name is a key.
        let named = settings
            .iter()
            .find(|entry| entry.key == "controlled_capabilities");
        let Some(named) = named else {
            return Ok(ALL);
        };
        let names = texts(&named.node)?;
        if names.is_empty() {
            return Ok(ALL);
        }
        for name in names {
            controlled = controlled.and(Capabilities::named(&name).unwrap_or(ALL));
        }
    }
    match count {
        0 => Err("requires at least one factor but had none".to_owned()),
        _ => Ok(controlled),
    }
}

fn parameters(node: &Node) -> Result<Vec<(String, Vec<Value>)>, String> {
    let parameter = |entry: &Entry| match value_of(&entry.node) {
        Value::Array(values) => (entry.key.to_lowercase(), values),
        value => (entry.key.to_lowercase(), vec![value]),
    };
    match &node.data {
        Data::Object(entries) => Ok(entries.iter().map(parameter).collect()),
        Data::List(nodes) => {
            let lists: Result<Vec<_>, _> = nodes.iter().map(parameters).collect();
            Ok(lists?.concat())
        }
        _ => Err("expected { parameter = [values] }".to_owned()),
    }
}

fn text(node: &Node) -> Result<String, String> {
    match &node.data {
        Data::Text(text) | Data::Number(text) => Ok(text.clone()),
        _ => Err(format!("expected a quoted string on line {}", node.line)),
    }
}

fn texts(node: &Node) -> Result<Vec<String>, String> {
    match &node.data {
        Data::List(nodes) => nodes.iter().map(text).collect(),
        _ => Err(format!("expected a list of strings on line {}", node.line)),
    }
}

/// A negative duration sets no bound.
fn duration(node: &Node) -> Result<Duration, String> {
    let parsed = match &node.data {
        Data::Number(seconds) => nanoseconds(&format!("{seconds}s")),
        _ => nanoseconds(text(node)?.trim()),
    };
    let parsed = parsed.map_err(|_| format!("expected a duration on line {}", node.line))?;
    Ok(Duration::from_nanos(u64::try_from(parsed).unwrap_or(0)))
}

/// RFC 3339, or seconds since 1970.
pub(super) fn point_in_time(value: &Value) -> Option<Timestamp> {
    let text = match value {
        Value::String(text) => text.trim().to_owned(),
        Value::Number(number) => number.to_string(),
        _ => return None,
    };
    let seconds = || text.parse().ok().filter(|seconds: &i64| 0 <= *seconds);
    let since_epoch = || {
        Some(Timestamp {
            seconds: seconds()?,
            nanoseconds: 0,
        })
    };
    Timestamp::parse(&text).or_else(since_epoch)
}

fn value_of(node: &Node) -> Value {
    match &node.data {
        Data::Text(text) => Value::String(text.clone()),
        Data::Number(text) => {
            let number: Option<serde_json::Number> = serde_json::from_str(text).ok();
            // `.5` and `007` are numbers here, and none in JSON.
            let number = number.or_else(|| serde_json::Number::from_f64(text.parse().ok()?));
            number.map_or(Value::Null, Value::Number)
        }
        Data::Bool(value) => Value::Bool(*value),
        Data::Null => Value::Null,
        Data::List(nodes) => Value::Array(nodes.iter().map(value_of).collect()),
        Data::Object(entries) => {
            let fields = entries.iter();
            let fields = fields.map(|entry| (entry.key.clone(), value_of(&entry.node)));
            Value::Object(fields.collect::<Map<String, Value>>())
        }
    }
}

fn unknown_key(entry: &Entry) -> String {
    let (key, line) = (&entry.key, entry.line);
    format!("1 error occurred:\n\t* invalid key {key:?} on line {line}\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    // As a real OpenBao 2.7.2 refuses them.
    #[test]
    fn refusals_are_a_real_servers() {
        for (text, expected) in [
            (
                r#"path "x" { capabilities = ["frob"] }"#,
                r#"path "x": path "x": invalid capability "frob""#,
            ),
            (
                r#"path "a" { policy = "x" }"#,
                r#"path "a": path "a": invalid policy "x""#,
            ),
            (
                r#"path "+*" { capabilities = ["read"] }"#,
                r#"path "+*": path "+*": invalid use of wildcards ('+*' is forbidden)"#,
            ),
            (
                r#"path "a" { min_wrapping_ttl = 5 max_wrapping_ttl = 1 }"#,
                r#"path "a": max_wrapping_ttl cannot be less than min_wrapping_ttl"#,
            ),
            (
                r#"path "{{identity.entity.id" { capabilities = ["read"] }"#,
                "path \"{{identity.entity.id\": failed to validate policy templating: \
                 unbalanced templating characters",
            ),
            (
                r#"path "a" { expiration = "x" }"#,
                "path \"a\": path \"a\": invalid expiration time: could not parse string as \
                 date and time",
            ),
            (
                r#"path "x" { foo = 1 }"#,
                "path \"x\": 1 error occurred:\n\t* invalid key \"foo\" on line 1\n\n",
            ),
            (
                "\nfoo = 1",
                "1 error occurred:\n\t* invalid key \"foo\" on line 2\n\n",
            ),
        ] {
            assert_eq!(Policy::parse(text).expect_err(text), expected);
        }
        for text in [
            "path {{",
            "path { capabilities = [\"read\"] }",
            "path = 5",
            "path \"a\" { capabilities = \"read\" }",
            "path \"a\" { allowed_parameters = 5 }",
            "path \"a\" { control_group = {} }",
        ] {
            assert!(Policy::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn json_and_hcl_mean_the_same() {
        let hcl = r#"path "a/*" { capabilities = ["read"] }  path "b" { policy = "write" }"#;
        for json in [
            r#"{"path": {"a/*": {"capabilities": ["read"]}, "b": {"policy": "write"}}}"#,
            r#"{"path": [{"a/*": {"capabilities": ["read"]}}, {"b": [{"policy": "write"}]}]}"#,
        ] {
            let [hcl, json] = [hcl, json].map(|text| Policy::parse(text).unwrap().rules);
            let told = |rules: &[Rule]| format!("{rules:?}");
            assert_eq!(told(&hcl), told(&json));
        }
    }

    #[test]
    fn what_is_missing_here_grants_nothing_and_is_told() {
        let policy = Policy::parse(
            r#"
            path "a" {
              capabilities = ["read", "update"]
              control_group = {
                factor "boss" {
                  controlled_capabilities = ["update"]
                  identity { group_names = ["bosses"] approvals = 1 }
                }
              }
            }
            path "b" {
              capabilities = ["read", "list"]
              list_scan_response_keys_filter_path = "{{ .path }}{{ .key }}"
            }
            path "c/{{identity.entity.id}}" { capabilities = ["read"] }
            "#,
        )
        .unwrap();
        assert_eq!(policy.warnings.len(), 2, "{:?}", policy.warnings);
        assert!(policy.is_templated());
        for rule in &policy.rules[..2] {
            assert_eq!(rule.permissions.effective(), Capabilities::READ);
        }
        assert!(policy.rules[2].needs_identity());
    }

    #[test]
    fn hostile_texts_end_in_errors() {
        for text in ["path ".repeat(100_000), "path \"a\" {".repeat(100_000)] {
            assert!(Policy::parse(&text).is_err());
        }
    }
}
