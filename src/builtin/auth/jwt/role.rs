//! `role/NAME`: which tokens may log in, and what they get.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::auth::roles::{self, list_field, object_field};
use crate::auth::signed_token::{Expected, values};
use crate::auth::token_fields::{Deprecated, SECOND, TokenFields, nanoseconds, schema};
use crate::logical::{
    self, Context, Fields, Response, Route, Schema, VaultError, bad, data, object,
};
use crate::stored::Stored;

/// Go templates in policy names. A stored role that enables them refuses logins.
const TEMPLATES: &str = "token_policies_template_claims";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Role {
    role_type: String,
    expiration_leeway: i64,
    not_before_leeway: i64,
    clock_skew_leeway: i64,
    bound_audiences: Option<Vec<String>>,
    bound_subject: String,
    pub(super) bound_claims_type: String,
    pub(super) bound_claims: Option<Map<String, Value>>,
    pub(super) claim_mappings: Option<BTreeMap<String, String>>,
    pub(super) user_claim: String,
    pub(super) user_claim_json_pointer: bool,
    pub(super) groups_claim: String,
    // These concern only browser logins.
    pub(super) allowed_redirect_uris: Option<Vec<String>>,
    pub(super) oidc_scopes: Option<Vec<String>>,
    pub(super) oauth2_metadata: Option<Vec<String>>,
    pub(super) callback_mode: String,
    verbose_oidc_logging: bool,
    oidc_disable_confirmation: bool,
    pub(super) max_age: i64,
    #[serde(flatten)]
    pub(super) token: TokenFields,
}

impl Stored for Role {
    const KIND: &str = "JWT role";
    const DEPRECATED: Deprecated = &[
        ("policies", "policies"),
        ("num_uses", "num_uses"),
        ("ttl", "ttl"),
        ("max_ttl", "max_ttl"),
        ("period", "period"),
        ("bound_cidrs", "bound_cidrs"),
    ];
}

impl Role {
    pub(super) fn role_type(&self) -> &str {
        or(&self.role_type, "jwt")
    }

    pub(super) fn audiences(&self) -> &[String] {
        self.bound_audiences.as_deref().unwrap_or_default()
    }

    pub(super) fn expected<'a>(&'a self, issuer: &'a str) -> Expected<'a> {
        Expected {
            issuer,
            subject: &self.bound_subject,
            audiences: self.audiences(),
            expiration_leeway: self.expiration_leeway,
            not_before_leeway: self.not_before_leeway,
            clock_skew_leeway: self.clock_skew_leeway,
            allows_timeless: false,
        }
    }

    fn update(&mut self, body: &Map<String, Value>) -> Result<(), VaultError> {
        let fields = Fields::of(Some(body));
        self.token.update(body, Self::DEPRECATED)?;
        // As in OpenBao, a write that omits one of these three resets it.
        self.role_type = choice(fields, "role_type", &["oidc", "jwt"])?;
        self.bound_claims_type = choice(fields, "bound_claims_type", &["string", "glob"])?;
        self.callback_mode = choice(fields, "callback_mode", &["client", "direct", "device"])?;
        for (name, leeway) in [
            ("expiration_leeway", &mut self.expiration_leeway),
            ("not_before_leeway", &mut self.not_before_leeway),
            ("clock_skew_leeway", &mut self.clock_skew_leeway),
        ] {
            if fields.has_duration(name) {
                let signed = logical::fields::nanoseconds(&fields.text(name)?);
                *leeway =
                    signed.or_else(|reason| bad(format!("{name}: {reason}")))? / SECOND * SECOND;
            }
        }
        for (name, text) in [
            ("bound_subject", &mut self.bound_subject),
            ("user_claim", &mut self.user_claim),
            ("groups_claim", &mut self.groups_claim),
        ] {
            if fields.has(name) {
                *text = fields.text(name)?;
            }
        }
        for (name, list) in [
            ("bound_audiences", &mut self.bound_audiences),
            ("allowed_redirect_uris", &mut self.allowed_redirect_uris),
            ("oidc_scopes", &mut self.oidc_scopes),
            ("oauth2_metadata", &mut self.oauth2_metadata),
        ] {
            *list = list_field(body, name)?.or(list.take());
        }
        for (name, flag) in [
            ("user_claim_json_pointer", &mut self.user_claim_json_pointer),
            ("verbose_oidc_logging", &mut self.verbose_oidc_logging),
            (
                "oidc_disable_confirmation",
                &mut self.oidc_disable_confirmation,
            ),
        ] {
            *flag = fields.boolean(name)?.unwrap_or(*flag);
        }
        self.bound_claims = object_field(body, "bound_claims")?.or(self.bound_claims.take());
        if fields.has("claim_mappings") {
            self.claim_mappings = fields.pairs("claim_mappings")?;
        }
        if fields.has_duration("max_age") {
            self.max_age = nanoseconds(fields, "max_age")?;
        }
        if fields.boolean(TEMPLATES)? == Some(false) {
            self.token.other.remove(TEMPLATES);
        }
        self.validate()
    }

    fn validate(&self) -> Result<(), VaultError> {
        if self.user_claim.is_empty() {
            return bad("a user claim must be defined on the role");
        }
        let mut bound = self
            .bound_claims
            .iter()
            .flat_map(Map::values)
            .flat_map(values);
        if self.bound_claims_type == "glob" && !bound.all(Value::is_string) {
            return bad("bound_claims of type glob must be strings or lists of strings");
        }
        let mut taken = BTreeSet::from(["role"]);
        let mut targets = self.claim_mappings.iter().flat_map(BTreeMap::values);
        if let Some(key) = targets.find(|key| !taken.insert(key.as_str())) {
            return bad(format!("metadata key {key:?} is reserved or mapped twice"));
        }
        let is_unbound = self.audiences().is_empty()
            && self.bound_subject.is_empty()
            && self.token.token_bound_cidrs.is_empty()
            && self.bound_claims.as_ref().is_none_or(Map::is_empty);
        match self.role_type() {
            "jwt" if is_unbound => {
                bad("must have at least one bound constraint when creating/updating a role")
            }
            "oidc"
                if self
                    .allowed_redirect_uris
                    .as_ref()
                    .is_none_or(Vec::is_empty) =>
            {
                bad("'allowed_redirect_uris' must be set if 'role_type' is 'oidc' or unspecified.")
            }
            _ => Ok(()),
        }
    }
}

pub(super) fn route() -> Route<Context> {
    Route::new("role/{name}")
        .name(roles::NAME)
        .stored_at(|params| roles::key(params.get("name")))
        .read("jwt-read-role", "Read a role.")
        .returns(Schema::OBJECT)
        .run(read)
        .write(
            "jwt-write-role",
            "Create a role, or change the given fields.",
        )
        .takes(ROLE_REQUEST)
        .may_return(Schema::NO_DATA)
        .run(write)
        .delete("jwt-delete-role", "Delete a role.")
        .run(roles::delete)
}

async fn read(cx: Context) -> Result<Response, VaultError> {
    let mut role = Role::get(cx.storage(), &roles::key(cx.param("name")))
        .await?
        .ok_or(VaultError::NotFound)?;
    let token = std::mem::take(&mut role.token);
    let mut shown = object(json!(role));
    shown.extend(token.shown(Role::DEPRECATED));
    shown.extend(object(json!({
        "role_type": role.role_type(),
        "bound_claims_type": or(&role.bound_claims_type, "string"),
        "callback_mode": or(&role.callback_mode, "client"),
        "expiration_leeway": role.expiration_leeway / SECOND,
        "not_before_leeway": role.not_before_leeway / SECOND,
        "clock_skew_leeway": role.clock_skew_leeway / SECOND,
        "max_age": role.max_age / SECOND,
        TEMPLATES: token.other.get(TEMPLATES) == Some(&Value::Bool(true)),
    })));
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

/// One of `choices`; the first by default.
fn choice(fields: Fields<'_>, name: &str, choices: &[&str]) -> Result<String, VaultError> {
    match or(&fields.text(name)?, choices[0]) {
        given if choices.contains(&given) => Ok(given.to_owned()),
        _ => bad(format!("invalid '{name}': expected one of {choices:?}")),
    }
}

fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

const ROLE_REQUEST: Schema = schema!(
    request "JwtRoleRequest",
    "role_type                       string=oidc    oidc for browser logins, or jwt.
     allowed_redirect_uris           [string]       Where the provider may send the browser back to.
     oidc_scopes                     [string]       Requested besides openid.
     max_age                         duration       How long ago the user may have authenticated.
     user_claim                      string         The claim that names the entity alias.
     user_claim_json_pointer         boolean        Read user_claim as a JSON pointer.
     groups_claim                    string         The claim that names group aliases.
     claim_mappings                  {string}       Claims to copy, with their metadata keys.
     bound_audiences                 [string]       The aud claim must have one of them.
     bound_subject                   string         The required sub claim.
     bound_claims                    object         Claims with their accepted values.
     bound_claims_type               string=string  string or glob.
     clock_skew_leeway               duration=60    For all times. A negative one is none.
     expiration_leeway               duration=150   The lifetime of a token without exp.
     not_before_leeway               duration=150   The same for one without nbf and iat.
     oauth2_metadata                 [string]       The provider's tokens to copy: id_token, access_token or refresh_token.
     callback_mode                   string=client  Unsupported: the client receives the redirect.
     token_policies_template_claims  boolean        Unsupported: policy names are not templates.
     oidc_disable_confirmation       boolean        Ignored: it concerns only the callback_mode direct.
     poll_interval                   integer        Ignored: it concerns only other callback modes.
     verbose_oidc_logging            boolean        Ignored: claims are never logged.",
    OLDER_LIMITS, OLDER_PERIOD, OLDER_USES
);
