//! OpenBao's `initialize` and `request` stanzas.

mod expression;

use std::collections::BTreeMap;
use std::fmt;

pub(crate) use expression::{Expression, Kind, Source};
use hyper::Method;
use serde_json::Value;

use super::section::Section;
use super::{Config, ConfigError, Extras};

/// The keys of a `request` stanza.
const FIELDS: [&str; 7] = [
    "operation",
    "path",
    "token",
    "data",
    "headers",
    "allow_failure",
    "when",
];
pub(crate) const OPERATIONS: &str = "create, update, read, list, scan, patch or delete";

/// The stanzas of all files, in order.
#[derive(Debug, Default)]
pub(crate) struct Initialize {
    blocks: Vec<String>,
    pub steps: Vec<Step>,
}

/// A `request` stanza.
pub(crate) struct Step {
    /// `INITIALIZE.REQUEST`.
    pub name: String,
    /// The `when` of its `initialize` stanza.
    pub condition: Option<Expression>,
    pub fields: BTreeMap<&'static str, Expression>,
}

impl fmt::Debug for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name)
    }
}

impl Initialize {
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub(super) fn add(&mut self, top: &mut Section<'_>) -> Result<(), ConfigError> {
        for block in top.named_blocks("initialize")? {
            if self.blocks.contains(&block.label) {
                return Err(top.error(block.line, &block.label, "a unique name"));
            }
            let mut outer = top.nested(format!("initialize {:?}", block.label), &block);
            let condition = Expression::read(&mut outer, "when", &self.steps)?;
            for request in outer.named_blocks("request")? {
                let name = format!("{}.{}", block.label, request.label);
                if self.steps.iter().any(|it| it.name == name) {
                    return Err(outer.error(request.line, &request.label, "a unique name"));
                }
                let section = outer.nested(format!("request {name:?}"), &request);
                let (fields, condition) = (self.fields(section, request.line)?, condition.clone());
                self.steps.push(Step {
                    name,
                    condition,
                    fields,
                });
            }
            outer.finish()?;
            self.blocks.push(block.label);
        }
        Ok(())
    }

    fn fields(
        &self,
        mut section: Section<'_>,
        line: usize,
    ) -> Result<BTreeMap<&'static str, Expression>, ConfigError> {
        let mut fields = BTreeMap::new();
        for key in FIELDS {
            match (key, Expression::read(&mut section, key, &self.steps)?) {
                ("operation" | "path", None) => return Err(section.error(line, key, "a value")),
                ("operation", Some(Expression::Literal(it))) if method_of(&it).is_none() => {
                    return Err(section.invalid(key, OPERATIONS));
                }
                (_, found) => fields.extend(found.map(|it| (key, it))),
            }
        }
        section.finish().map(|()| fields)
    }
}

pub(crate) fn method_of(operation: &Value) -> Option<Method> {
    match operation.as_str()? {
        "create" | "update" => Some(Method::PUT),
        "read" => Some(Method::GET),
        it @ ("list" | "scan" | "patch" | "delete") => it.to_uppercase().parse().ok(),
        _ => None,
    }
}

/// Why a node with `ha_storage` creates no cluster. It may have one already, so it starts.
pub(crate) const WITH_HA_STORAGE: &str =
    "initialize is not supported with ha_storage: remove it, and run `operator init`";

/// Refuses a configuration that could not unseal itself, and warns of one that could create two
/// clusters.
pub(super) fn check(config: &mut Config, extras: &Extras) -> Result<(), ConfigError> {
    if extras.initialize.is_empty() {
        return Ok(());
    } else if extras.seals.current.is_none() {
        let reason = "initialize requires an auto seal, because it returns no unseal keys: add a \
                      seal stanza, or remove the initialize stanzas if the cluster exists";
        return Err(ConfigError::Incomplete(reason.to_owned()));
    }
    let warning = match config.storage.bootstrap_expect {
        _ if config.shared.is_some() && config.has_raft => WITH_HA_STORAGE,
        _ if config.storage.retry_join.is_empty() => return Ok(()),
        0 => {
            "without bootstrap_expect, this node creates a new cluster whenever its volume is \
             empty and retry_join leads to no other node: make retry_join lead to all members, and set \
             bootstrap_expect or remove the initialize stanzas once the cluster exists"
        }
        1 => {
            "with bootstrap_expect = 1, a node that finds no other cluster initializes its own: \
             raise the setting before you add a node"
        }
        _ => return Ok(()),
    };
    config.warnings.push(warning.to_owned());
    Ok(())
}
