//! What the rules for one path grant together, and under which conditions.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::acl::{Ask, Operation};
use super::capabilities::Capabilities;
use crate::logical::glob;
use crate::vault::object;

/// Parameter (in lower case) → the values meant; none: all of them.
pub(super) type Parameters = BTreeMap<String, Vec<Value>>;

/// Stands for every parameter.
const ALL: &str = "*";

/// Of one path. Times and counts are 0 where there is no bound.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Permissions {
    pub(super) capabilities: Capabilities,
    pub(super) wrap_ttl_min: Duration,
    pub(super) wrap_ttl_max: Duration,
    pub(super) allowed: Parameters,
    pub(super) denied: Parameters,
    pub(super) required: Vec<String>,
    /// Names that a list may have.
    pub(super) page_max: u64,
    pub(super) guards: Vec<Guard>,
    /// The globs of `subscribe_event_types`.
    pub(super) event_types: Vec<String>,
}

/// A condition that Holdfast cannot check. It withholds the capabilities that it
/// covers, whichever rule for the path grants them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Guard {
    pub(super) covers: Capabilities,
    /// The error for a request that it covers.
    pub(super) reason: &'static str,
}

impl Permissions {
    pub(super) fn denied() -> Self {
        Self {
            capabilities: Capabilities::DENY,
            ..Self::default()
        }
    }

    /// Adds another rule for the same path. A denial wins; of bounds the lesser
    /// one does.
    pub(super) fn merge(&mut self, other: &Self) {
        if self.capabilities.has(Capabilities::DENY) {
            return;
        }
        if other.capabilities.has(Capabilities::DENY) {
            *self = Self::denied();
            return;
        }
        self.capabilities = self.capabilities.and(other.capabilities);
        lower(&mut self.wrap_ttl_min, other.wrap_ttl_min);
        lower(&mut self.wrap_ttl_max, other.wrap_ttl_max);
        lower(&mut self.page_max, other.page_max);
        self.guards.extend(&other.guards);
        self.event_types.extend_from_slice(&other.event_types);
        merge_parameters(&mut self.allowed, &other.allowed);
        merge_parameters(&mut self.denied, &other.denied);
        for name in &other.required {
            if !self.required.contains(name) {
                self.required.push(name.clone());
            }
        }
    }

    /// The capabilities that no guard withholds.
    pub(super) fn effective(&self) -> Capabilities {
        self.guards
            .iter()
            .fold(self.capabilities, |left, guard| left.without(guard.covers))
    }

    /// Why an operation that the rules grant is denied anyway.
    pub(super) fn withheld(&self, operation: Operation) -> Option<&'static str> {
        let needed = needed_for(operation);
        let guard = self.guards.iter().find(|guard| guard.covers.has(needed))?;
        self.capabilities.has(needed).then_some(guard.reason)
    }

    /// Whether a request fulfils everything.
    pub(super) fn allow(&self, ask: &Ask<'_>) -> bool {
        let is_granted =
            self.capabilities.grants() && self.effective().has(needed_for(ask.operation));
        is_granted
            && self.allow_wrapping(ask.wrap_ttl)
            && match ask.operation {
                Operation::Delete => true,
                Operation::List | Operation::Scan => self.allow_page(&ask.parameters),
                _ => self.allow_parameters(&ask.parameters),
            }
    }

    /// Recovery writes content that parameter constraints cannot see, so a rule that has
    /// any must grant `recover` explicitly.
    pub(super) fn allow_recovery(&self) -> bool {
        self.allowed.is_empty() && self.denied.is_empty()
            || self.effective().has(Capabilities::RECOVER)
    }

    pub(super) fn allow_event(&self, event_type: &str) -> bool {
        (self.effective()).has(Capabilities::LIST.and(Capabilities::SUBSCRIBE))
            && (self.event_types.iter()).any(|it| glob::matches(it, event_type))
    }

    /// What it lacks to allow an event of any of these types; `None` if it is not meant to.
    pub(super) fn missing_for_events(&self, types: &[&str]) -> Option<Vec<&'static str>> {
        let has = |capability| self.effective().has(capability);
        let covers = |name: &&str| self.event_types.iter().any(|it| glob::matches(it, name));
        let needs = [
            (has(Capabilities::LIST), "the capability list"),
            (has(Capabilities::SUBSCRIBE), "the capability subscribe"),
            (
                types.iter().any(covers),
                "these types in subscribe_event_types",
            ),
        ];
        let missing = needs.into_iter().filter(|it| !it.0).map(|it| it.1);
        (has(Capabilities::SUBSCRIBE) || !self.event_types.is_empty()).then(|| missing.collect())
    }

    fn allow_wrapping(&self, ttl: Option<Duration>) -> bool {
        let (min, max) = (self.wrap_ttl_min, self.wrap_ttl_max);
        match ttl {
            None => min.is_zero() && max.is_zero(),
            Some(ttl) => min <= ttl && (max.is_zero() || ttl <= max),
        }
    }

    // Who knows of no pages gets the first one, unless `limit` is demanded.
    fn allow_page(&self, given: &Map<String, Value>) -> bool {
        let limit = given.get("limit");
        let demands = |name: &String| name.eq_ignore_ascii_case("limit");
        self.page_max == 0
            || match limit.and_then(Value::as_str) {
                None => !self.required.iter().any(demands),
                Some("max") => true,
                Some(text) => text.parse().is_ok_and(|limit: u64| limit <= self.page_max),
            }
    }

    pub(super) fn deny_parameter(&self, name: &str, value: &Value) -> bool {
        let values = self.denied.get(&name.to_lowercase());
        values.is_some_and(|values| denies(values, value))
    }

    fn allow_parameters(&self, given: &Map<String, Value>) -> bool {
        let is_there = |name: &String| given.contains_key(&name.to_lowercase());
        self.required.iter().all(is_there) && self.allow_given(given)
    }

    /// As [`Self::allow_parameters`], without the required ones.
    pub(super) fn allow_given(&self, given: &Map<String, Value>) -> bool {
        if given.is_empty() || self.allowed.is_empty() && self.denied.is_empty() {
            return true;
        }
        let is_denied = |(name, value): (&String, &Value)| self.deny_parameter(name, value);
        if self.denied.contains_key(ALL) || given.iter().any(is_denied) {
            return false;
        }
        let others_are_allowed = self.allowed.is_empty() || self.allowed.contains_key(ALL);
        let is_allowed = |(name, value): (&String, &Value)| {
            let values = self.allowed.get(&name.to_lowercase());
            values.map_or(others_are_allowed, |values| allows(values, value))
        };
        given.iter().all(is_allowed)
    }

    /// As `sys/internal/ui/resultant-acl` shows them.
    pub(super) fn told(&self) -> Value {
        let mut told = object(json!({"capabilities": self.effective().names()}));
        for (name, bound) in [
            ("min_wrapping_ttl", self.wrap_ttl_min),
            ("max_wrapping_ttl", self.wrap_ttl_max),
        ] {
            if !bound.is_zero() {
                told.insert(name.to_owned(), json!(bound.as_secs()));
            }
        }
        for (name, parameters) in [
            ("allowed_parameters", &self.allowed),
            ("denied_parameters", &self.denied),
        ] {
            if !parameters.is_empty() {
                told.insert(name.to_owned(), json!(parameters));
            }
        }
        if !self.required.is_empty() {
            told.insert("required_parameters".to_owned(), json!(self.required));
        }
        Value::Object(told)
    }
}

// Every value is more than some.
pub(super) fn merge_parameters(parameters: &mut Parameters, others: &Parameters) {
    for (name, values) in others {
        match parameters.get_mut(name) {
            None => {
                parameters.insert(name.clone(), values.clone());
            }
            Some(known) if known.is_empty() || values.is_empty() => known.clear(),
            Some(known) => known.extend(values.iter().cloned()),
        }
    }
}

fn needed_for(operation: Operation) -> Capabilities {
    match operation {
        Operation::Create => Capabilities::CREATE,
        Operation::Read => Capabilities::READ,
        Operation::Update => Capabilities::UPDATE,
        Operation::Upsert => Capabilities::CREATE.and(Capabilities::UPDATE),
        Operation::Delete => Capabilities::DELETE,
        Operation::List => Capabilities::LIST,
        Operation::Scan => Capabilities::SCAN,
        Operation::Patch => Capabilities::PATCH,
    }
}

/// Keeps the lower of two bounds, where zero means unbounded.
fn lower<T: Copy + Default + Ord>(bound: &mut T, other: T) {
    if other != T::default() && (*bound == T::default() || other < *bound) {
        *bound = other;
    }
}

/// As in Vault, a denied value is also denied within a list or a comma-separated string.
fn denies(values: &[Value], given: &Value) -> bool {
    means(values, given)
        || match given {
            Value::Array(elements) => elements.iter().any(|element| denies(values, element)),
            Value::String(text) => text
                .split(',')
                .any(|part| means(values, &part.trim().into())),
            _ => false,
        }
}

/// In Vault and OpenBao, a number or object in a request never equals one in a policy.
fn allows(values: &[Value], given: &Value) -> bool {
    fn is_comparable(value: &Value) -> bool {
        match value {
            Value::Number(_) | Value::Object(_) => false,
            Value::Array(elements) => elements.iter().all(is_comparable),
            _ => true,
        }
    }
    values.is_empty() || is_comparable(given) && means(values, given)
}

/// Whether one of `values` means this one.
fn means(values: &[Value], given: &Value) -> bool {
    let is_meant = |value: &Value| match (value, given) {
        (Value::String(pattern), Value::String(text)) => fits(pattern, text),
        // As numbers: 1.0 is no way around a denied 1.
        (Value::Number(one), Value::Number(other)) => {
            one == other || one.as_f64() == other.as_f64()
        }
        _ => value == given,
    };
    values.is_empty() || values.iter().any(is_meant)
}

/// A star stands for any text, at the beginning and at the end only.
fn fits(pattern: &str, text: &str) -> bool {
    if pattern.len() < 2 {
        return pattern == text;
    }
    let (inner, any_before) = match pattern.strip_prefix('*') {
        Some(inner) => (inner, true),
        None => (pattern, false),
    };
    match (any_before, inner.strip_suffix('*')) {
        (true, Some(inner)) => text.contains(inner),
        (true, None) => text.ends_with(inner),
        (false, Some(inner)) => text.starts_with(inner),
        (false, None) => text == inner,
    }
}
