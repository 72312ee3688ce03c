//! `provider=k8s`: pods of this cluster, by label, as the pod's own service
//! account may list them.
//!
//! Address, certificate authority and token are those that every pod is
//! given; a token is read anew each time, because it is renewed in place.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use http::header::{ACCEPT, AUTHORIZATION, HeaderValue};
use serde_json::Value;
use zeroize::Zeroizing;

use super::super::target::read_bounded;
use super::service::{Service, encoded, form};
use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider};

struct Kubernetes {
    namespace: Option<String>,
    label_selector: Option<String>,
    field_selector: Option<String>,
    host_network: bool,
    environment: Environment,
    account: PathBuf,
}

/// Where a pod finds its service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const NAME: &str = "the Kubernetes API";
/// Pages of at most 250 pods that are read.
const PAGES_MAX: usize = 8;

pub(super) fn open(
    keys: Keys,
    _: AskedBy,
    environment: &Environment,
) -> Result<Box<dyn Provider>, AutoJoinError> {
    Ok(Box::new(parse(keys, environment, Path::new(ACCOUNT))?))
}

fn parse(
    mut keys: Keys,
    environment: &Environment,
    account: &Path,
) -> Result<Kubernetes, AutoJoinError> {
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
    Ok(Kubernetes {
        namespace,
        label_selector,
        field_selector,
        host_network,
        environment: environment.clone(),
        account: account.to_owned(),
    })
}

impl Provider for Kubernetes {
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>> {
        Box::pin(self.pods())
    }
}

impl Kubernetes {
    async fn pods(&self) -> Result<Vec<Host>, FindError> {
        let api = self.api()?;
        let token = Zeroizing::new(self.account_file("token")?);
        let bearer = Zeroizing::new(format!("Bearer {}", token.trim()));
        let mut bearer = HeaderValue::from_str(&bearer).map_err(|_| {
            FindError::Unprepared("the service account token is invalid".to_owned())
        })?;
        bearer.set_sensitive(true);
        // go-discover looks in `default`; the members are beside the joiner.
        let namespace = match &self.namespace {
            Some(namespace) => namespace.clone(),
            None => self.account_file("namespace")?.trim().to_owned(),
        };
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
            let path = format!("/api/v1/namespaces/{}/pods?{query}", encoded(&namespace));
            let request = Request::get(path)
                .header(ACCEPT, "application/json")
                .header(AUTHORIZATION, bearer.clone());
            let list = api.json(request, Bytes::new()).await?;
            let pods = list["items"].as_array().ok_or_else(|| api.unexpected())?;
            hosts.extend(pods.iter().filter_map(|pod| self.host(pod)));
            match list["metadata"]["continue"].as_str() {
                Some(more) if !more.is_empty() => more.clone_into(&mut next),
                _ => break,
            }
        }
        Ok(hosts)
    }

    /// Of a pod that runs and does not say that it is not ready.
    fn host(&self, pod: &Value) -> Option<Host> {
        let status = &pod["status"];
        let conditions = status["conditions"].as_array().into_iter().flatten();
        let is_unready =
            |condition: &Value| condition["type"] == "Ready" && condition["status"] != "True";
        if status["phase"] != "Running" || conditions.into_iter().any(is_unready) {
            return None;
        }
        let address = match self.host_network {
            true => &status["hostIP"],
            false => &status["podIP"],
        };
        Host::of_address(address.as_str()?)
    }

    fn api(&self) -> Result<Service, FindError> {
        let variable = |name: &str| {
            self.environment.get(name).ok_or_else(|| {
                FindError::Unprepared(format!(
                    "{name} is not set: the server is not running in a Kubernetes pod"
                ))
            })
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let url = match host.contains(':') {
            true => format!("https://[{host}]:{port}"),
            false => format!("https://{host}:{port}"),
        };
        Ok(Service::at(NAME, &url)?.trusting(self.account_file("ca.crt")?))
    }

    fn account_file(&self, name: &str) -> Result<String, FindError> {
        let path = self.account.join(name);
        read_bounded(&path)
            .map_err(|error| FindError::Unprepared(format!("read {}: {error}", path.display())))
    }
}

#[cfg(test)]
mod tests;
