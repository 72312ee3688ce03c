//! The service account that a token claims to belong to.

use serde_json::Value;

use crate::logical::{VaultError, is_generic_name};

#[derive(Clone, Default, PartialEq)]
pub(super) struct Account {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    secret_name: String,
}

impl Account {
    /// Reads the claims of a projected token, or of a legacy one from a Secret.
    pub(super) fn of(claims: &Value) -> Result<Self, VaultError> {
        let legacy = |name: &str| &claims[format!("kubernetes.io/serviceaccount/{name}")];
        let text = |claim: &Value| claim.as_str().unwrap_or_default().to_owned();
        let either = |pointer, name| {
            text(
                claims["kubernetes.io"]
                    .pointer(pointer)
                    .unwrap_or(legacy(name)),
            )
        };
        let account = Self {
            namespace: either("/namespace", "namespace"),
            name: either("/serviceaccount/name", "service-account.name"),
            uid: either("/serviceaccount/uid", "service-account.uid"),
            secret_name: text(legacy("secret.name")),
        };
        // The names become parts of URLs.
        match is_generic_name(&account.namespace)
            && is_generic_name(&account.name)
            && !account.uid.is_empty()
        {
            true => Ok(account),
            false => Err(VaultError::Forbidden("the JWT names no service account")),
        }
    }

    pub(super) fn metadata(&self) -> [(String, String); 4] {
        [
            ("uid", &self.uid),
            ("name", &self.name),
            ("namespace", &self.namespace),
            ("secret_name", &self.secret_name),
        ]
        .map(|(key, value)| (format!("service_account_{key}"), value.clone()))
    }
}
