//! `auth/token/roles/…`: what tokens get that are made with a role.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::policies::{lowercase, matches, sanitized};
use super::{Call, Route, object, seconds};
use crate::logical::{Fields, Name, Schema, bad, data};
use crate::vault::storage::Session;
use crate::vault::{Response, Result, VaultError};

pub(super) const ROLES: &str = "sys/token/roles/";
const NAME_BYTES_MAX: usize = 256;

const KINDS: [(u8, &str); 4] = [
    (1, "service"),
    (2, "batch"),
    (3, "default-service"),
    (4, "default-batch"),
];

/// As OpenBao stores it. Spans are in nanoseconds.
#[derive(Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Role {
    token_bound_cidrs: Option<Vec<String>>,
    pub(super) token_explicit_max_ttl: i64,
    token_max_ttl: i64,
    pub(super) token_no_default_policy: bool,
    pub(super) token_num_uses: i64,
    pub(super) token_period: i64,
    token_policies: Option<Vec<String>>,
    token_type: u8,
    token_ttl: i64,
    token_strictly_bind_ip: bool,
    pub(super) name: String,
    allowed_policies: Option<Vec<String>>,
    disallowed_policies: Option<Vec<String>>,
    allowed_policies_glob: Option<Vec<String>>,
    disallowed_policies_glob: Option<Vec<String>>,
    pub(super) orphan: bool,
    period: i64,
    pub(super) path_suffix: String,
    pub(super) renewable: bool,
    explicit_max_ttl: i64,
    bound_cidrs: Option<Vec<String>>,
    pub(super) allowed_entity_aliases: Option<Vec<String>>,
}

impl Default for Role {
    fn default() -> Self {
        let none = || Some(Vec::new());
        Self {
            token_bound_cidrs: None,
            token_explicit_max_ttl: 0,
            token_max_ttl: 0,
            token_no_default_policy: false,
            token_num_uses: 0,
            token_period: 0,
            token_policies: None,
            token_type: 3,
            token_ttl: 0,
            token_strictly_bind_ip: false,
            name: String::new(),
            allowed_policies: none(),
            disallowed_policies: none(),
            allowed_policies_glob: none(),
            disallowed_policies_glob: none(),
            orphan: false,
            period: 0,
            path_suffix: String::new(),
            renewable: true,
            explicit_max_ttl: 0,
            bound_cidrs: None,
            allowed_entity_aliases: None,
        }
    }
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("roles")
            .list("token-list-roles", "List the roles.")
            .run(async |call| call.list_stored(ROLES).await),
        Route::new("roles/{role_name}")
            .name(Name::GENERIC)
            .stored_at(|params| format!("roles/{}", params.get("role_name")))
            .read("token-read-role", "Read a role.")
            .returns(TOKEN_ROLE)
            .run(show)
            .write(
                "token-write-role",
                "Create a role, or change the given fields.",
            )
            .takes(TOKEN_ROLE_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(write)
            .delete(
                "token-delete-role",
                "Delete a role; its tokens cannot be renewed.",
            )
            .run(delete),
    ]
}

fn listed(names: Option<&Vec<String>>) -> &[String] {
    names.map_or(&[], Vec::as_slice)
}

impl Role {
    /// The addresses that a token created by the current client is bound to.
    pub(super) fn cidrs(&self, session: &Session) -> Result<Option<Vec<String>>> {
        if self.token_strictly_bind_ip && listed(self.token_bound_cidrs.as_ref()).is_empty() {
            return Ok(Some(vec![
                crate::logical::cidrs::known(session.client.address)?.to_string(),
            ]));
        }
        Ok(self.token_bound_cidrs.clone())
    }

    pub(super) fn allowed(&self) -> &[String] {
        listed(self.allowed_policies.as_ref())
    }

    pub(super) fn allowed_globs(&self) -> &[String] {
        listed(self.allowed_policies_glob.as_ref())
    }

    pub(super) fn allows_some(&self) -> bool {
        !self.allowed().is_empty() || !self.allowed_globs().is_empty()
    }

    /// Otherwise its tokens are like any others in this.
    pub(super) fn says_of_policies(&self) -> bool {
        let disallowed = [&self.disallowed_policies, &self.disallowed_policies_glob];
        self.allows_some()
            || disallowed
                .into_iter()
                .any(|names| !listed(names.as_ref()).is_empty())
    }

    pub(super) fn disallows(&self, policy: &str) -> bool {
        let named = listed(self.disallowed_policies.as_ref());
        let globs = listed(self.disallowed_policies_glob.as_ref());
        named.iter().any(|name| name == policy) || globs.iter().any(|glob| matches(glob, policy))
    }

    /// The type of token that is made when `asked` for one.
    pub(super) fn kind<'a>(&self, asked: &'a str) -> &'a str {
        match (self.token_type, asked) {
            (1, _) => "service",
            (2, _) | (4, "") => "batch",
            _ => asked,
        }
    }

    fn shown(&self) -> Response {
        let kind = KINDS.iter().find(|(kind, _)| *kind == self.token_type);
        let mut shown = object(json!({
            "allowed_entity_aliases": self.allowed_entity_aliases,
            "allowed_policies": self.allowed_policies,
            "allowed_policies_glob": self.allowed_policies_glob,
            "disallowed_policies": self.disallowed_policies,
            "disallowed_policies_glob": self.disallowed_policies_glob,
            "explicit_max_ttl": seconds(self.explicit_max_ttl),
            "name": self.name,
            "orphan": self.orphan,
            "path_suffix": self.path_suffix,
            "period": seconds(self.period),
            "renewable": self.renewable,
            "token_explicit_max_ttl": seconds(self.token_explicit_max_ttl),
            "token_no_default_policy": self.token_no_default_policy,
            "token_period": seconds(self.token_period),
            "token_type": kind.map_or("default-service", |(_, name)| name),
        }));
        if 0 < self.token_num_uses {
            shown.insert("token_num_uses".to_owned(), json!(self.token_num_uses));
        }
        for (name, cidrs) in [
            ("token_bound_cidrs", &self.token_bound_cidrs),
            ("bound_cidrs", &self.bound_cidrs),
        ] {
            if !listed(cidrs.as_ref()).is_empty() {
                shown.insert(name.to_owned(), json!(cidrs));
            }
        }
        data(shown)
    }

    /// What was sent replaces what was there.
    fn change(&mut self, fields: Fields<'_>, system_max: u64) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        if let Some(names) = fields.comma_texts("allowed_entity_aliases")? {
            self.allowed_entity_aliases = Some(super::policies::lowercase(names));
        }
        crate::logical::cidrs::update(fields, &mut self.token_bound_cidrs, &mut self.bound_cidrs)?;
        if let Some(is_bound) = fields.boolean("token_strictly_bind_ip")? {
            self.token_strictly_bind_ip = is_bound;
        }
        if let Some(orphan) = fields.boolean("orphan")? {
            self.orphan = orphan;
        }
        if let Some(renewable) = fields.boolean("renewable")? {
            self.renewable = renewable;
        }
        if fields.has("path_suffix") {
            self.path_suffix = path_suffix(fields.text("path_suffix")?)?;
        }
        for (name, policies) in [
            ("allowed_policies", &mut self.allowed_policies),
            ("disallowed_policies", &mut self.disallowed_policies),
            ("allowed_policies_glob", &mut self.allowed_policies_glob),
            (
                "disallowed_policies_glob",
                &mut self.disallowed_policies_glob,
            ),
        ] {
            if let Some(asked) = fields.comma_texts(name)? {
                *policies = Some(match name.starts_with("dis") {
                    // Beside `root`, the others are refused, too.
                    true => lowercase(asked.iter().flat_map(|item| item.split(','))),
                    false => sanitized(asked, false),
                });
            }
        }
        if let Some(is_without) = fields.boolean("token_no_default_policy")? {
            self.token_no_default_policy = is_without;
        }
        if fields.has("token_num_uses") {
            self.token_num_uses = fields.integer("token_num_uses")?;
            if self.token_num_uses < 0 {
                return bad("'token_num_uses' cannot be negative");
            }
        }
        change_span(
            fields,
            "period",
            (&mut self.token_period, &mut self.period),
            &mut warnings,
        )?;
        change_span(
            fields,
            "explicit_max_ttl",
            (&mut self.token_explicit_max_ttl, &mut self.explicit_max_ttl),
            &mut warnings,
        )?;
        let max = seconds(self.token_explicit_max_ttl);
        if system_max < max.unsigned_abs() {
            warnings.push(format!(
                "Given explicit max TTL of {max} is greater than system/mount allowed value of \
                 {system_max} seconds; the lesser value applies"
            ));
        }
        self.change_kind(fields)?;
        Ok(warnings)
    }

    fn change_kind(&mut self, fields: Fields<'_>) -> Result<()> {
        if fields.has("token_type") {
            let asked = fields.text("token_type")?;
            match KINDS.iter().find(|(_, name)| *name == asked) {
                Some((kind, _)) => self.token_type = *kind,
                None => return bad(format!("invalid 'token_type' value {asked:?}")),
            }
        }
        let contradictions = [
            (!self.orphan, "non-orphan tokens"),
            (self.token_period != 0, "periodic tokens"),
            (self.renewable, "renewable tokens"),
            (
                self.token_explicit_max_ttl != 0,
                "tokens with an explicit max TTL",
            ),
        ];
        let contradiction = contradictions.iter().find(|(is_so, _)| *is_so);
        match contradiction.filter(|_| self.token_type == 2) {
            Some((_, what)) => bad(format!(
                "'token_type' cannot be 'batch' when role is set to generate {what}"
            )),
            None => Ok(()),
        }
    }
}

// Each has an older name, which is shown as it was set.
fn change_span(
    fields: Fields<'_>,
    older: &str,
    (span, older_span): (&mut i64, &mut i64),
    warnings: &mut Vec<String>,
) -> Result<()> {
    let name = format!("token_{older}");
    let nanoseconds = |name: &str| -> Result<i64> {
        let seconds = fields.seconds(name)?;
        Ok(i64::try_from(seconds)
            .unwrap_or(0)
            .saturating_mul(1_000_000_000))
    };
    match (fields.has_duration(&name), fields.has_duration(older)) {
        (true, both) => {
            *span = nanoseconds(&name)?;
            *older_span = 0;
            if both {
                warnings.push(format!(
                    "Both '{name}' and deprecated '{older}' value supplied, ignoring the \
                     deprecated value"
                ));
            }
        }
        (false, true) => {
            *older_span = nanoseconds(older)?;
            *span = *older_span;
        }
        (false, false) => {}
    }
    Ok(())
}

fn path_suffix(suffix: String) -> Result<String> {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let is_sound = suffix.len() <= NAME_BYTES_MAX
        && 3 <= suffix.len()
        && suffix.starts_with(is_word)
        && suffix.ends_with(is_word)
        && suffix
            .chars()
            .all(|letter| is_word(letter) || "-.".contains(letter));
    if !suffix.is_empty() && !is_sound {
        return bad(
            "given role path suffix contains invalid characters; must match \\w[\\w-.]+\\w",
        );
    }
    if suffix.contains("..") {
        return bad("error registering path suffix: path cannot contain parent references");
    }
    Ok(suffix)
}

/// The role that tokens are to be made with.
pub(super) async fn to_create_with(session: &Session, name: &str) -> Result<Role> {
    match read(session, name).await? {
        Some(role) => Ok(role),
        None => bad(format!("unknown role {name}")),
    }
}

pub(super) async fn read(session: &Session, name: &str) -> Result<Option<Role>> {
    let Some(mut role) = session.json::<Role>(&format!("{ROLES}{name}")).await? else {
        return Ok(None);
    };
    if role.token_period == 0 {
        role.token_period = role.period;
    }
    if role.token_explicit_max_ttl == 0 {
        role.token_explicit_max_ttl = role.explicit_max_ttl;
    }
    if listed(role.token_bound_cidrs.as_ref()).is_empty() {
        role.token_bound_cidrs.clone_from(&role.bound_cidrs);
    }
    Ok(Some(role))
}

async fn show(call: Call) -> Result<Response> {
    let role = read(&call.session, call.param("role_name")).await?;
    Ok(role.ok_or(VaultError::NotFound)?.shown())
}

async fn write(call: Call) -> Result<Option<Response>> {
    let (session, name) = (&call.session, call.param("role_name"));
    let mut role = read(session, name).await?.unwrap_or_default();
    name.clone_into(&mut role.name);
    let warnings = role.change(call.fields(), call.storage.settings().max_lease_seconds())?;
    let mut json = serde_json::to_vec(&role).expect("plain fields always encode");
    json.push(b'\n');
    let (mut batch, path) = (session.batch(), format!("{ROLES}{name}"));
    batch.expect(&path, session.stored(&path).await?.as_deref());
    batch.put(&path, &json);
    let response = Response {
        warnings,
        ..Response::default()
    };
    call.storage.finish(batch, response).await
}

async fn delete(call: Call) -> Result<Option<Response>> {
    let mut batch = call.session.batch();
    batch.delete(&format!("{ROLES}{}", call.param("role_name")));
    call.storage.finish(batch, Response::default()).await
}

const TOKEN_ROLE: Schema = Schema::new(
    "TokenRole",
    "name                      string!
     allowed_policies          [string]?!
     allowed_policies_glob     [string]?!
     disallowed_policies       [string]?!
     disallowed_policies_glob  [string]?!
     allowed_entity_aliases    [string]?!
     orphan                    boolean!
     renewable                 boolean!
     path_suffix               string!
     period                    integer!
     explicit_max_ttl          integer!
     token_period              integer!
     token_explicit_max_ttl    integer!
     token_no_default_policy   boolean!
     token_num_uses            integer
     token_type                string!",
);
const TOKEN_ROLE_REQUEST: Schema = Schema::new(
    "TokenRoleRequest",
    "allowed_policies          [string]                Allowed even if the creator lacks them.
     allowed_policies_glob     [string]                The same, with * for any text.
     allowed_entity_aliases    [string]                The values of entity_alias, with * for any text.
     disallowed_policies       [string]                Never allowed.
     disallowed_policies_glob  [string]                The same, with *.
     orphan                    boolean                 Its tokens have no parent.
     renewable                 boolean=true            Its tokens can be renewed.
     path_suffix               string                  Appended to the lease path of its tokens.
     token_period              duration                Makes them periodic: each renewal gives this TTL.
     token_explicit_max_ttl    duration                A limit that also holds for a periodic token.
     token_no_default_policy   boolean                 Omit the default policy.
     token_num_uses            integer                 How many requests one can make; 0 is unlimited.
     token_type                string=default-service  service, batch, default-service or default-batch.
     period                    duration                The older name of token_period.
     explicit_max_ttl          duration                The older name of token_explicit_max_ttl.
     token_bound_cidrs         [string]                Client addresses that may use the token.
     token_strictly_bind_ip    boolean                 Bind the token to the requesting address.
     bound_cidrs               [string]                The older name of token_bound_cidrs.",
);
