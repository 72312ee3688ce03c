//! The `service_registration` stanza.
//!
//! Registration protects nothing, so an unusable stanza produces a warning instead of
//! preventing startup.

use crate::config::ConfigError;
use crate::config::draft::{Environment, replace};
use crate::config::section::Section;

/// The pod that `service_registration "kubernetes"` labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pod {
    /// `None` selects the namespace of the service account.
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
}

/// The stanza before the environment is applied.
#[derive(Debug)]
pub(super) struct Stanza {
    namespace: Option<String>,
    pod_name: Option<String>,
}

/// Returns the last `kubernetes` stanza of a file.
pub(super) fn read(top: &mut Section<'_>) -> Result<Option<Stanza>, ConfigError> {
    let mut stanza = None;
    for block in top.labelled_blocks("service_registration")? {
        let place = format!("service_registration {:?}", block.label);
        if block.label != "kubernetes" {
            let text = format!("{place} has no effect: only \"kubernetes\" is supported");
            top.warn(block.line, &text);
            continue;
        }
        let mut section = top.nested(place, &block);
        section.ignored(&["type"]);
        stanza = Some(Stanza {
            namespace: section.nonempty("namespace")?,
            pod_name: section.nonempty("pod_name")?,
        });
        section.finish()?;
    }
    Ok(stanza)
}

impl Stanza {
    pub(super) fn resolve(mut self, environment: &Environment<'_>) -> Result<Pod, ConfigError> {
        let variable = |name| environment.find(name).map(|(_, value)| value);
        replace(&mut self.namespace, variable("K8S_NAMESPACE"));
        let name = variable("K8S_POD_NAME").or(self.pod_name).ok_or_else(|| {
            let text = "service_registration \"kubernetes\" needs pod_name or BAO_K8S_POD_NAME";
            ConfigError::Incomplete(text.into())
        })?;
        let namespace = self.namespace;
        Ok(Pod { namespace, name })
    }
}
