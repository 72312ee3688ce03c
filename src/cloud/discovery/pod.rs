//! The Kubernetes API, accessed with the service account of the server's pod.
//!
//! The account's files are read for each call, because the kubelet rotates them.

use std::collections::BTreeMap;
use std::path::Path;

use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::auto_join::service::{Service, encoded};
use super::{Environment, FindError};
use crate::outbound::{Pem, Trust};

/// Sets labels on a pod and keeps its other labels. `namespace` defaults to that of
/// the service account.
///
/// # Errors
/// The server does not run in a pod, or the API is unreachable or refuses the patch.
pub async fn label_pod(
    namespace: Option<&str>,
    name: &str,
    labels: &BTreeMap<String, String>,
) -> Result<(), FindError> {
    let pods = Pods::open(&Environment::of_process(), namespace)?;
    let path = format!("{}/{}", pods.path, encoded(name));
    let request = pods.request(Method::PATCH, path);
    let request = request.header(CONTENT_TYPE, "application/merge-patch+json");
    let patch = json!({"metadata": {"labels": labels}}).to_string();
    pods.api.json(request, patch.into()).await.map(drop)
}

/// The pods of one namespace.
pub(super) struct Pods {
    pub(super) api: Service,
    bearer: HeaderValue,
    path: String,
}

impl Pods {
    pub(super) fn open(
        environment: &Environment,
        namespace: Option<&str>,
    ) -> Result<Self, FindError> {
        let url = api_url(environment)?;
        let account = environment.first(&["HOLDFAST_K8S_ACCOUNT_PATH"], ACCOUNT);
        let read = |name: &str| {
            let path = Path::new(&account).join(name);
            holdfast_formats::text::read(&path)
                .map_err(|error| FindError::Unprepared(format!("read {}: {error}", path.display())))
        };
        let mut api = Service::at("the Kubernetes API", &url)?;
        api.remote.tls.trust = Trust::Authorities(Pem::new("ca.crt", read("ca.crt")?.as_str()));
        let token = read("token")?;
        let bearer = Zeroizing::new(format!("Bearer {}", token.trim()));
        let mut bearer = HeaderValue::from_str(&bearer).map_err(|_| {
            FindError::Unprepared("the service account token is invalid".to_owned())
        })?;
        bearer.set_sensitive(true);
        let namespace = match namespace {
            Some(namespace) => encoded(namespace),
            None => encoded(read("namespace")?.trim()),
        };
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        Ok(Self { api, bearer, path })
    }

    /// Returns one page of the pod list.
    pub(super) async fn list(&self, query: &str) -> Result<Value, FindError> {
        let request = self.request(Method::GET, format!("{}?{query}", self.path));
        self.api.json(request, bytes::Bytes::new()).await
    }

    fn request(&self, method: Method, path: String) -> http::request::Builder {
        Request::builder()
            .method(method)
            .uri(path)
            .header(ACCEPT, "application/json")
            .header(AUTHORIZATION, self.bearer.clone())
    }
}

fn api_url(environment: &Environment) -> Result<String, FindError> {
    let variable = |name: &str| {
        environment.get(name).ok_or_else(|| {
            FindError::Unprepared(format!(
                "{name} is not set: the server is not running in a Kubernetes pod"
            ))
        })
    };
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    Ok(match host.contains(':') {
        true => format!("https://[{host}]:{port}"),
        false => format!("https://{host}:{port}"),
    })
}

/// Where the kubelet mounts the service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
