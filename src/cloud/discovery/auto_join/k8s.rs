//! `provider=k8s`: pods of this cluster, by label, as the pod's own service
//! account may list them.

use futures_util::future::BoxFuture;
use serde_json::Value;

use super::super::pod::Pods;
use super::service::form;
use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider};

struct Kubernetes {
    namespace: Option<String>,
    label_selector: Option<String>,
    field_selector: Option<String>,
    host_network: bool,
    environment: Environment,
}

/// Pages of at most 250 pods that are read.
const PAGES_MAX: usize = 8;

pub(super) fn open(
    mut keys: Keys,
    _: AskedBy,
    environment: &Environment,
) -> Result<Box<dyn Provider>, AutoJoinError> {
    let namespace = keys.take("namespace");
    let label_selector = keys.take("label_selector");
    let field_selector = keys.take("field_selector");
    let host_network = keys.take("host_network");
    keys.finish()?;
    let host_network = match host_network.as_deref() {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => {
            return Err(AutoJoinError::Value {
                provider: "k8s",
                key: "host_network",
                expected: "true or false",
            });
        }
    };
    Ok(Box::new(Kubernetes {
        namespace,
        label_selector,
        field_selector,
        host_network,
        environment: environment.clone(),
    }))
}

impl Provider for Kubernetes {
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>> {
        Box::pin(self.pods())
    }
}

impl Kubernetes {
    async fn pods(&self) -> Result<Vec<Host>, FindError> {
        // go-discover looks in `default`; the members are beside the joiner.
        let client = Pods::open(&self.environment, self.namespace.as_deref())?;
        let mut hosts = Vec::new();
        let mut next = String::new();
        for _ in 0..PAGES_MAX {
            let query = form(&[
                ("limit", "250"),
                ("continue", &next),
                (
                    "labelSelector",
                    self.label_selector.as_deref().unwrap_or_default(),
                ),
                (
                    "fieldSelector",
                    self.field_selector.as_deref().unwrap_or_default(),
                ),
            ]);
            let list = client.list(&query).await?;
            let pods = list["items"]
                .as_array()
                .ok_or_else(|| client.api.unexpected())?;
            hosts.extend(pods.iter().filter_map(|pod| self.host(pod)));
            match list["metadata"]["continue"].as_str() {
                Some(more) if !more.is_empty() => more.clone_into(&mut next),
                _ => break,
            }
        }
        Ok(hosts)
    }

    /// Readiness is ignored: a pod becomes ready only after it is initialized and
    /// unsealed, and `bootstrap_expect` must find it before that.
    fn host(&self, pod: &Value) -> Option<Host> {
        let status = &pod["status"];
        if status["phase"] != "Running" {
            return None;
        }
        let address = match self.host_network {
            true => &status["hostIP"],
            false => &status["podIP"],
        };
        Host::of_address(address.as_str()?)
    }
}

#[cfg(test)]
mod tests;
