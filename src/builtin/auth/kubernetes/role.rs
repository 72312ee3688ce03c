//! `role/NAME`: which service accounts may log in, and what they get.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::account::Account;
use super::review::{Labels, WRONG_NAMESPACE};
use crate::auth::roles::{self, list_field};
use crate::auth::token_fields::{Deprecated, TokenFields, schema};
use crate::logical::{
    Context, Fields, Response, Route, Schema, VaultError, bad, data, glob, object,
};
use crate::stored::Stored;

const NAMES: &str = "bound_service_account_names";
const NAMESPACES: &str = "bound_service_account_namespaces";
const SELECTOR: &str = "bound_service_account_namespace_selector";
const SELECTOR_BYTES_MAX: usize = 4096;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Role {
    #[serde(rename = "bound_service_account_names")]
    names: Vec<String>,
    #[serde(rename = "bound_service_account_namespaces")]
    namespaces: Option<Vec<String>>,
    #[serde(rename = "bound_service_account_namespace_selector")]
    selector: String,
    pub(super) audience: String,
    alias_name_source: String,
    #[serde(flatten)]
    pub(super) token: TokenFields,
}

impl Stored for Role {
    const KIND: &str = "Kubernetes role";
    const DEPRECATED: Deprecated = &[
        ("policies", "policies"),
        ("num_uses", "num_uses"),
        ("ttl", "ttl"),
        ("max_ttl", "max_ttl"),
        ("period", "period"),
        ("bound_cidrs", "BoundCIDRs"),
    ];
}

/// An ignored field would widen the selector.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Selector {
    #[serde(default)]
    match_labels: Labels,
}

impl Role {
    /// Returns the labels that the account's namespace needs, unless it is bound by name.
    pub(super) fn admit(&self, account: &Account) -> Result<Option<Labels>, VaultError> {
        let any = |globs: &[String], name| globs.iter().any(|bound| glob::matches(bound, name));
        if !any(&self.names, &account.name) {
            return Err(VaultError::Forbidden("service account name not authorized"));
        }
        if any(self.namespaces(), &account.namespace) {
            return Ok(None);
        }
        self.labels()?.ok_or(WRONG_NAMESPACE).map(Some)
    }

    pub(super) fn alias_of(&self, account: &Account) -> Result<String, VaultError> {
        match self.alias_name_source.as_str() {
            "" | "serviceaccount_uid" => Ok(account.uid.clone()),
            "serviceaccount_name" => Ok(format!("{}/{}", account.namespace, account.name)),
            _ => bad(
                "invalid alias_name_source, must be one of: serviceaccount_uid, serviceaccount_name",
            ),
        }
    }

    fn namespaces(&self) -> &[String] {
        self.namespaces.as_deref().unwrap_or_default()
    }

    fn labels(&self) -> Result<Option<Labels>, VaultError> {
        if self.selector.is_empty() {
            return Ok(None);
        }
        if SELECTOR_BYTES_MAX < self.selector.len() {
            return bad(format!(
                "{SELECTOR} is longer than {SELECTOR_BYTES_MAX} bytes"
            ));
        }
        match serde_norway::from_str(&self.selector) {
            Ok(Some(Selector { match_labels })) => Ok(Some(match_labels)),
            _ => bad(format!(
                "invalid {SELECTOR:?}: expected only matchLabels, in JSON or YAML"
            )),
        }
    }

    fn update(&mut self, body: &Map<String, Value>) -> Result<(), VaultError> {
        let fields = Fields::of(Some(body));
        self.token.update(body, Self::DEPRECATED)?;
        if let Some(names) = list_field(body, NAMES)? {
            self.names = names;
        }
        self.namespaces = list_field(body, NAMESPACES)?.or(self.namespaces.take());
        // As in OpenBao, a write that omits the selector removes it.
        self.selector = fields.text(SELECTOR)?;
        for (name, text) in [
            ("audience", &mut self.audience),
            ("alias_name_source", &mut self.alias_name_source),
        ] {
            if fields.has(name) {
                *text = fields.text(name)?;
            }
        }
        if self.alias_name_source.is_empty() {
            self.alias_name_source = "serviceaccount_uid".to_owned();
        }
        if self.names.is_empty() {
            return bad(format!("{NAMES:?} can not be empty"));
        }
        if self.labels()?.is_none() && self.namespaces().is_empty() {
            return bad(format!(
                "{NAMESPACES:?} can not be empty if {SELECTOR:?} is not set"
            ));
        }
        let is_mixed = |names: &[String]| 1 < names.len() && names.iter().any(|name| name == "*");
        if is_mixed(&self.names) || is_mixed(self.namespaces()) {
            return bad("can not mix \"*\" with values");
        }
        self.alias_of(&Account::default()).map(drop)
    }
}

pub(super) fn route() -> Route<Context> {
    Route::new("role/{name}")
        .name(roles::LOWERCASE_NAME)
        .stored_at(|params| roles::key(params.get("name")))
        .read("kubernetes-read-auth-role", "Read a role.")
        .returns(Schema::OBJECT)
        .run(read)
        .write(
            "kubernetes-write-auth-role",
            "Create a role, or change the given fields.",
        )
        .takes(ROLE_REQUEST)
        .may_return(Schema::NO_DATA)
        .run(write)
        .delete("kubernetes-delete-auth-role", "Delete a role.")
        .run(roles::delete)
}

async fn read(cx: Context) -> Result<Response, VaultError> {
    let role = Role::get(cx.storage(), &roles::key(cx.param("name")))
        .await?
        .ok_or(VaultError::NotFound)?;
    let mut shown = role.token.shown(Role::DEPRECATED);
    shown.extend(object(json!({
        NAMES: role.names,
        NAMESPACES: role.namespaces,
        SELECTOR: role.selector,
        "alias_name_source": role.alias_name_source,
    })));
    if !role.audience.is_empty() {
        shown.insert("audience".to_owned(), role.audience.into());
    }
    Ok(data(shown))
}

async fn write(cx: Context) -> Result<Response, VaultError> {
    let key = roles::key(cx.param("name"));
    let mut role = Role::get_for_update(cx.storage(), &key)
        .await?
        .unwrap_or_default();
    role.update(&roles::body(&cx))?;
    role.token.check_period(cx.leases())?;
    role.put(cx.storage(), &key);
    Ok(role.token.written(cx.leases()))
}

const ROLE_REQUEST: Schema = schema!(
    request "KubernetesRoleRequest",
    "bound_service_account_names               [string]                   Names or globs.
     bound_service_account_namespaces          [string]                   Names or globs.
     bound_service_account_namespace_selector  string                     matchLabels in JSON or YAML.
     audience                                  string                     The required aud claim.
     alias_name_source                         string=serviceaccount_uid  serviceaccount_uid or serviceaccount_name.",
    OLDER_LIMITS, OLDER_PERIOD, OLDER_USES
);
