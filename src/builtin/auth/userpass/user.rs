//! One user, and what tokens that user gets.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::auth::token_fields::{Deprecated, TokenFields};
use crate::logical::{Grant, VaultError};
use crate::stored::Stored;

/// What a request may change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Changes {
    Everything,
    Password,
    Policies,
}

/// As OpenBao stores it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct User {
    /// Base64 of the hash's text.
    #[serde(rename = "PasswordHash")]
    password_hash: Option<String>,
    #[serde(flatten)]
    token: TokenFields,
}

impl Stored for User {
    const KIND: &str = "auth/…/user/";
    const DEPRECATED: Deprecated = &[
        ("policies", "Policies"),
        ("ttl", "TTL"),
        ("max_ttl", "MaxTTL"),
        ("bound_cidrs", "BoundCIDRs"),
    ];
}

impl User {
    pub(super) fn hash(&self) -> Option<String> {
        let bytes = BASE64.decode(self.password_hash.as_ref()?).ok()?;
        String::from_utf8(bytes).ok()
    }

    pub(super) fn set_hash(&mut self, hash: &str) {
        self.password_hash = Some(BASE64.encode(hash));
        // The first versions of Vault stored the password itself.
        self.token.other.remove("Password");
    }

    /// What a request says of the user's tokens.
    pub(super) fn set(
        &mut self,
        body: Option<&Map<String, Value>>,
        changes: Changes,
    ) -> Result<(), VaultError> {
        let given = body
            .into_iter()
            .flatten()
            .filter(|(name, _)| match changes {
                Changes::Policies => name.ends_with("policies"),
                _ => *name != "password",
            });
        let given = given.map(|(name, value)| match (name.as_str(), value.as_str()) {
            ("token_type", Some("default-service")) => (name.clone(), "default".into()),
            ("token_type", Some("default-batch")) => (name.clone(), "batch".into()),
            _ => (name.clone(), value.clone()),
        });
        self.token.update(&given.collect(), Self::DEPRECATED)
    }

    /// What a login gives.
    pub(super) fn grant(&self, name: &str) -> Result<Grant, VaultError> {
        Ok(Grant {
            name: name.to_owned(),
            display_name: name.to_owned(),
            metadata: [("username".to_owned(), name.to_owned())].into(),
            ..self.token.grant()?
        })
    }

    pub(super) fn shown(&self) -> Map<String, Value> {
        self.token.shown(Self::DEPRECATED)
    }
}
