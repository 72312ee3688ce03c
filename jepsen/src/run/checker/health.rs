//! No node panics, exits or diverges, the cluster converges after healing, and no node
//! forgets the root token or a mount.

use jepsen::store::{Finding, Op, Recording};

use super::{Checker, violation};

pub struct Health;

impl Checker for Health {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        if !recording.incidents.is_empty() {
            let lines = recording
                .incidents
                .iter()
                .map(|it| format!("{}: {}", it.node, it.message));
            return violation(Vec::from_iter(lines).join("\n"), &[]);
        }
        if let Some(op) = recording.history.iter().find(|op| is_wrongly_refused(op)) {
            return violation("a node did not know a valid token or mount", &[op]);
        }
        let summary = "no panic or unplanned exit; all nodes converged after healing";
        Ok(recording.manifest.healed.map(|_| summary.to_owned()))
    }
}

/// Workloads record an expected denial or absence as a result, not as an error.
fn is_wrongly_refused(op: &Op) -> bool {
    let error = op.error.as_deref().unwrap_or_default();
    error.starts_with("status 403") || error.starts_with("status 404")
}
