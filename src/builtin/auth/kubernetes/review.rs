//! The requests that a login makes to the Kubernetes API.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::account::Account;
use super::config::Config;
use crate::auth::remote::{Body, Client, Failure, bounded};
use crate::auth::signed_token::values;
use crate::logical::VaultError;
use crate::logical::fairness::Source;

const ANNOTATION_PREFIX: &str = "vault.hashicorp.com/alias-metadata-";
pub(super) const WRONG_NAMESPACE: VaultError = VaultError::Forbidden("namespace not authorized");

pub(super) type Labels = BTreeMap<String, String>;

/// Everything that the cluster's verdict depends on.
#[derive(Clone, PartialEq)]
pub(super) struct Review {
    pub(super) config: Config,
    pub(super) token: Zeroizing<String>,
    pub(super) audiences: Vec<String>,
    pub(super) account: Account,
    /// The labels that the account's namespace must have.
    pub(super) namespace_labels: Option<Labels>,
}

impl Review {
    /// Returns the alias metadata from the account's annotations.
    pub(super) async fn run(&self, source: Source, is_renewal: bool) -> Result<Labels, VaultError> {
        bounded(self.verdict(source)).await.unwrap_or_else(|failure| {
            let error = failure.reason;
            tracing::warn!(error, "a request to the Kubernetes API failed during a login");
            Err(match is_renewal && !failure.is_final {
                // After a 403, a client gives its token up.
                true => VaultError::Internal("the Kubernetes API is unavailable: try again".into()),
                false => VaultError::Forbidden(
                    "permission denied: the request to the Kubernetes API failed; see the server log",
                ),
            })
        })
    }

    /// The outer error is a failed request, and the inner one a refusal.
    async fn verdict(&self, source: Source) -> Result<Result<Labels, VaultError>, Failure> {
        let (ca_pem, reviewer) = (self.config.ca_pem().await?, self.config.reviewer().await);
        let client = Client {
            ca_pem: &ca_pem,
            bearer: Some(reviewer.as_ref().unwrap_or(&self.token)),
            source,
        };
        let host = self.config.host.trim_end_matches('/');
        let request = || {
            json!({
                "apiVersion": "authentication.k8s.io/v1",
                "kind": "TokenReview",
                "spec": {"token": *self.token, "audiences": self.audiences},
            })
        };
        let url = format!("{host}/apis/authentication.k8s.io/v1/tokenreviews");
        if !self.is_confirmed_by(&client.json(&url, Body::Json(&request)).await?["status"]) {
            return Ok(Err(VaultError::PermissionDenied));
        }
        let url = format!("{host}/api/v1/namespaces/{}", self.account.namespace);
        if let Some(wanted) = &self.namespace_labels {
            if reviewer.is_none() {
                return Err(Failure {
                    reason: "a namespace selector needs token_reviewer_jwt".to_owned(),
                    is_final: true,
                });
            }
            let labels = &client.json(&url, Body::None).await?["metadata"]["labels"];
            if wanted.iter().any(|(key, value)| labels[key] != *value) {
                return Ok(Err(WRONG_NAMESPACE));
            }
        }
        if !self.config.use_annotations_as_alias_metadata {
            return Ok(Ok(Labels::new()));
        }
        let url = format!("{url}/serviceaccounts/{}", self.account.name);
        Ok(Ok(annotated(&client.json(&url, Body::None).await?)))
    }

    fn is_confirmed_by(&self, status: &Value) -> bool {
        let Account {
            namespace,
            name,
            uid,
            ..
        } = &self.account;
        let is_confirmed = |audience: &String| {
            values(&status["audiences"])
                .iter()
                .any(|given| given == audience)
        };
        status["authenticated"] == true
            && status["error"].as_str().is_none_or(str::is_empty)
            && status["user"]["username"] == format!("system:serviceaccount:{namespace}:{name}")
            && status["user"]["uid"] == *uid
            && (self.audiences.is_empty() || self.audiences.iter().any(is_confirmed))
    }
}

fn annotated(account: &Value) -> Labels {
    let annotations = account["metadata"]["annotations"]
        .as_object()
        .into_iter()
        .flatten();
    annotations
        .filter_map(|(key, value)| {
            Some((
                key.strip_prefix(ANNOTATION_PREFIX)?.to_owned(),
                value.as_str()?.to_owned(),
            ))
        })
        .collect()
}
