//! `auth/token/create…`. A new token gets no more access than its creator has, unless the creator
//! has sudo on the path or a role allows it.

use std::sync::Arc;
use std::time::SystemTime;

use zeroize::Zeroizing;

use super::lease::Terms;
use super::new_token::NewToken;
use super::roles::Role;
use super::{
    Call, GENERATIONS_MAX, REVOKED, Route, TYPE_BATCH, Token, TokenEntry, Tokens, Zeroized,
    batch_token, find, find_named, id_path, name_of, policies, present_salt, roles,
};
use crate::clock;
use crate::logical::fields::{Fields, nanoseconds};
use crate::logical::{Name, Schema, bad};
use crate::vault::mounts::{MountEntry, MountTable};
use crate::vault::policies::policy_exists;
use crate::vault::storage::{Batch, Session};
use crate::vault::{Request, Response, Result, Settings, VaultError};

const CUSTOM_ID: &str = "Supplying a custom ID for the token uses the weaker SHA1 hashing instead \
                         of the more secure SHA2-256 HMAC for token obfuscation. SHA1 hashed \
                         tokens on the wire leads to less secure lookups.";

/// The requested durations in nanoseconds; 0 means unset.
struct Spans {
    ttl: i64,
    /// These two include the role's values.
    period: i64,
    explicit_max_ttl: i64,
    /// These two exclude them, because a renewal reads the role again.
    own_period: i64,
    own_max: i64,
}

/// The default and maximum lease TTLs, in nanoseconds.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    usual: i64,
    max: i64,
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("create")
            .write("token-create", "Create a child of the calling token.")
            .takes(TOKEN_REQUEST)
            .returns(Schema::NO_DATA)
            .run(create),
        Route::new("create-orphan")
            .write("token-create-orphan", "Create a token without a parent.")
            .takes(TOKEN_REQUEST)
            .returns(Schema::NO_DATA)
            .run(create),
        Route::new("create/{role_name}")
            .name(Name::GENERIC)
            .write("token-create-against-role", "Create a token from a role.")
            .takes(TOKEN_REQUEST)
            .returns(Schema::NO_DATA)
            .run(create),
    ]
}

impl Tokens {
    /// `None` asks for a retry.
    pub(super) async fn create_token(
        &self,
        session: &Session,
        caller: &Token,
        request: &Request,
        role: Option<&Role>,
    ) -> Result<Option<Response>> {
        let fields = Fields::of(request.body.as_ref());
        let parent = &caller.entry;
        check_parent(session, caller).await?;
        let is_sudo = self.has_sudo(session, caller, request).await?;
        let now = clock::now();
        let mut warnings = Vec::new();
        let is_batch = is_batch(fields, role)?;
        let spans = Spans::of(fields, role, is_batch, is_sudo, &mut warnings)?;
        let mut entry = described(session, fields, request, role, now)?;
        let chosen = Zeroizing::new(fields.text("id")?);
        if !chosen.is_empty() {
            check_chosen(session, &chosen, is_sudo).await?;
            entry.id = Zeroized(chosen);
            // The format derives a custom token's cubbyhole from its id.
            entry.cubbyhole_id = String::new();
            warnings.push(CUSTOM_ID.to_owned());
        }
        entry.policies = Some(policies::resolved(fields, role, parent, is_sudo)?);
        check_size(&entry)?;
        if entry.is_root() && !parent.is_root() {
            return bad("root tokens may not be created without parent token being root");
        }
        if entry.is_root() && is_batch {
            return bad("batch tokens cannot be root tokens");
        }
        if !is_orphan(fields, request, role, is_sudo)? {
            inherit(&mut entry, parent);
        }
        let limits = Limits::read(session, &request.path, &self.storage.settings()).await?;
        entry.explicit_max_ttl = spans.own_max;
        entry.period = spans.own_period;
        entry.ttl = if entry.is_root() && spans.ttl == 0 && spans.period == 0 {
            spans.explicit_max_ttl
        } else {
            let asked = (spans.ttl, spans.period, spans.explicit_max_ttl);
            limits.ttl(asked, entry.creation_time, now, &mut warnings)?
        };
        if entry.ttl == 0 && parent.ttl != 0 {
            return bad("expiring root tokens cannot create non-expiring root tokens");
        }
        warnings.extend(missing_policies(session, &entry).await?);
        let batch = self
            .assign_entity_alias(session, fields, role, &mut entry)
            .await?;
        if is_batch {
            self.admit_batch_token(session, &entry.path, "").await?;
            let response = sealed(session, entry, warnings);
            return match batch.is_empty() {
                true => Ok(Some(response)),
                false => self.storage.finish(batch, response).await,
            };
        }
        let is_renewable = fields.boolean("renewable")?.unwrap_or(true)
            && role.is_none_or(|role| role.renewable)
            && entry.ttl != 0;
        let mut token = NewToken::of(entry, now);
        token.terms.renewable = is_renewable;
        token.terms.period = spans.period;
        token.terms.explicit_max_ttl = spans.explicit_max_ttl;
        self.put_new_token(session, caller, &token, warnings, batch)
            .await
    }

    async fn put_new_token(
        &self,
        session: &Session,
        parent: &Token,
        token: &NewToken,
        warnings: Vec<String>,
        mut batch: Batch<'_>,
    ) -> Result<Option<Response>> {
        let salt = present_salt(session).await?;
        // Not after its parent was revoked: nobody would revoke it.
        batch.expect(&parent.id_path(), parent.stored.as_deref());
        // Somebody may have chosen the same one.
        batch.expect(&id_path(&name_of(&salt, token.text())), None);
        let response = Response {
            auth: Some(token.shown()),
            warnings,
            ..Response::default()
        };
        self.issue(session, (token, &salt), batch, response).await
    }
}

async fn create(call: Call) -> Result<Option<Response>> {
    let role = match call.param("role_name") {
        "" => None,
        name => Some(roles::to_create_with(&call.session, name).await?),
    };
    call.tokens()
        .create_token(&call.session, call.token()?, &call.request, role.as_ref())
        .await
}

async fn check_parent(session: &Session, caller: &Token) -> Result<()> {
    if caller.entry.is_batch() {
        return bad("batch tokens cannot create more tokens");
    }
    if caller.entry.is_limited() {
        return bad("restricted use token cannot generate child tokens");
    }
    if !has_its_family(session, caller).await? {
        return Err(VaultError::PermissionDenied);
    }
    Ok(())
}

/// A child keeps its parent's entity and, unless a role sets them, its addresses.
fn inherit(child: &mut TokenEntry, parent: &TokenEntry) {
    child.parent = parent.id.clone();
    child.entity_id.clone_from(&parent.entity_id);
    child.no_identity_policies = parent.no_identity_policies;
    if child.role.is_empty() {
        child.bound_cidrs.clone_from(&parent.bound_cidrs);
    }
}

/// Whether all ancestors exist and none is being revoked. Otherwise a client could create
/// descendants faster than the revocation finds them.
async fn has_its_family(session: &Session, token: &Token) -> Result<bool> {
    let salt = present_salt(session).await?;
    let mut entry = Arc::clone(&token.entry);
    let mut generations = 0;
    while !entry.parent.as_str().is_empty() {
        generations += 1;
        if GENERATIONS_MAX < generations {
            return bad(format!(
                "the token hierarchy is deeper than {GENERATIONS_MAX} levels: create an orphan \
                 instead"
            ));
        }
        let parent = find_named(session, &name_of(&salt, entry.parent.as_str())).await?;
        match parent {
            Some(parent) if parent.entry.num_uses != REVOKED => entry = parent.entry,
            _ => return Ok(false),
        }
    }
    Ok(true)
}

/// Bounds the entry, so that the transaction that revokes the token fits the size limits.
fn check_size(entry: &TokenEntry) -> Result<()> {
    // The lease repeats all of it, and the policies twice.
    const BYTES_MAX: usize = 256 << 10;
    if BYTES_MAX < entry.to_json().len() {
        return bad(format!(
            "policies, meta and display_name of a token exceed {BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

async fn missing_policies(session: &Session, entry: &TokenEntry) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for name in entry.policies() {
        if !policy_exists(session, name).await? {
            warnings.push(format!("Policy {name:?} does not exist"));
        }
    }
    Ok(warnings)
}

pub(super) fn sealed(session: &Session, mut entry: TokenEntry, warnings: Vec<String>) -> Response {
    entry.kind = TYPE_BATCH;
    entry.accessor = String::new();
    entry.cubbyhole_id = String::new();
    entry.id = Zeroized(batch_token::seal(&session.unsealed.barrier, &entry));
    Response {
        auth: Some(Terms::of(&entry).shown("batch")),
        warnings,
        ..Response::default()
    }
}

/// The new token's entry, without its policies and lifetime.
fn described(
    session: &Session,
    fields: Fields<'_>,
    request: &Request,
    role: Option<&Role>,
    now: SystemTime,
) -> Result<TokenEntry> {
    let asked = fields.integer("num_uses")?;
    if asked < 0 {
        return bad("number of uses cannot be negative");
    }
    let uses = [asked, role.map_or(REVOKED, |role| role.token_num_uses)];
    let mut path = request.path.clone();
    if let Some(role) = role.filter(|role| !role.path_suffix.is_empty()) {
        path = format!("{path}/{}", role.path_suffix);
    }
    Ok(TokenEntry {
        path,
        bound_cidrs: role.map(|role| role.cidrs(session)).transpose()?.flatten(),
        meta: fields.pairs("meta")?,
        display_name: display_name(&fields.text("display_name")?),
        // 0 means unlimited.
        num_uses: uses.into_iter().filter(|uses| 0 < *uses).min().unwrap_or(0),
        role: role.map(|role| role.name.clone()).unwrap_or_default(),
        ..TokenEntry::service(now)
    })
}

fn display_name(asked: &str) -> String {
    if asked.is_empty() {
        return "token".to_owned();
    }
    let is_kept = |letter: &char| letter.is_ascii_alphanumeric() || *letter == '-';
    let letters = asked.chars();
    let letters: String = letters
        .map(|letter| if is_kept(&letter) { letter } else { '-' })
        .collect();
    let name = format!("token-{letters}");
    name.strip_suffix('-').unwrap_or(&name).to_owned()
}

async fn check_chosen(session: &Session, id: &str, is_sudo: bool) -> Result<()> {
    if !is_sudo {
        return bad("root or sudo privileges required to specify token id");
    }
    for prefix in ["hvs.", "s."] {
        if id.starts_with(prefix) {
            return bad(format!("custom token ID cannot have the '{prefix}' prefix"));
        }
    }
    if id.contains('.') {
        return bad("custom token ID cannot have a '.' in the value");
    }
    if super::TOKEN_BYTES_MAX < id.len() || id.chars().any(char::is_control) {
        return bad(format!(
            "custom token ID must be at most {} bytes, without control characters",
            super::TOKEN_BYTES_MAX
        ));
    }
    if find(session, id).await?.is_some() {
        return bad("cannot create a token with a duplicate ID");
    }
    Ok(())
}

fn is_batch(fields: Fields<'_>, role: Option<&Role>) -> Result<bool> {
    let asked = fields.text("type")?;
    let kind = role.map_or(asked.as_str(), |role| role.kind(&asked));
    match kind {
        "" | "service" => Ok(false),
        "batch" => Ok(true),
        _ => bad("invalid 'token_type' value"),
    }
}

fn is_orphan(
    fields: Fields<'_>,
    request: &Request,
    role: Option<&Role>,
    is_sudo: bool,
) -> Result<bool> {
    if let Some(role) = role {
        return Ok(role.orphan);
    }
    if fields.boolean("no_parent")?.unwrap_or(false) {
        if !is_sudo {
            return bad("root or sudo privileges required to create orphan token");
        }
        return Ok(true);
    }
    // The ACL alone controls this path.
    Ok(request.path.ends_with("/create-orphan"))
}

impl Spans {
    fn of(
        fields: Fields<'_>,
        role: Option<&Role>,
        is_batch: bool,
        is_sudo: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Self> {
        let (own_max, own_period) = (
            positive(fields, "explicit_max_ttl")?,
            positive(fields, "period")?,
        );
        let (mut explicit_max_ttl, mut period) = (own_max, own_period);
        if period != 0 && !is_sudo && !is_batch {
            return bad("root or sudo privileges required to create periodic token");
        }
        if is_batch {
            let limited = fields.integer("num_uses")? != 0;
            let set = [
                ("explicit_max_ttl", explicit_max_ttl != 0),
                ("num_uses", limited),
                ("period", period != 0),
            ];
            if let Some((name, _)) = set.into_iter().find(|(_, is_set)| *is_set) {
                return bad(format!("batch tokens cannot have {name:?} set"));
            }
        }
        let ttl = match positive(fields, "ttl")? {
            0 if fields.text("ttl")?.is_empty() => positive(fields, "lease")?,
            ttl => ttl,
        };
        if let Some(role) = role.filter(|_| !is_batch) {
            let lesser = |what: &str, asked: i64, of_role: i64, warnings: &mut Vec<String>| {
                if asked == 0 || of_role == 0 {
                    return asked.max(of_role);
                }
                let lesser = asked.min(of_role);
                warnings.push(format!(
                    "{what} specified both during creation call and in role; using the lesser \
                     value of {} seconds",
                    super::seconds(lesser)
                ));
                lesser
            };
            let (max, own) = (role.token_explicit_max_ttl, role.token_period);
            explicit_max_ttl = lesser("Explicit max TTL", explicit_max_ttl, max, warnings);
            period = lesser("Period", period, own, warnings);
        }
        Ok(Self {
            ttl,
            period,
            explicit_max_ttl,
            own_period,
            own_max,
        })
    }
}

fn positive(fields: Fields<'_>, name: &str) -> Result<i64> {
    let text = fields.text(name)?;
    let span = nanoseconds(&text).map_err(VaultError::BadRequest)?;
    if span < 0 {
        return bad(format!("{name} must be positive"));
    }
    Ok(span)
}

impl Limits {
    /// The limits of the mount that issues tokens at `path`.
    pub(super) async fn read(session: &Session, path: &str, server: &Settings) -> Result<Self> {
        let table = MountTable::read(session).await?;
        let system = (server.default_lease_seconds(), server.max_lease_seconds());
        let mount = table.route(path).map(|(mount, _)| &mount.entry);
        Ok(mount.map_or_else(|| Self::of_seconds(system), |mount| Self::of(mount, server)))
    }

    pub(super) fn of(mount: &MountEntry, server: &Settings) -> Self {
        Self::of_seconds((
            mount.default_lease_seconds(server),
            mount.max_lease_seconds(server),
        ))
    }

    fn of_seconds((usual, max): (u64, u64)) -> Self {
        let nanoseconds = |seconds: u64| {
            let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
            seconds.saturating_mul(1_000_000_000)
        };
        Self {
            usual: nanoseconds(usual),
            max: nanoseconds(max),
        }
    }

    /// Lowers the maximum to `max`, unless that is 0.
    pub(super) fn within(mut self, max: i64) -> Self {
        if 0 < max {
            self.max = self.max.min(max);
        }
        self
    }

    /// The token's TTL from now: the requested one, capped by the maximum since its creation.
    pub(super) fn ttl(
        self,
        (asked, period, explicit_max_ttl): (i64, i64, i64),
        created: i64,
        now: SystemTime,
        warnings: &mut Vec<String>,
    ) -> Result<i64> {
        let max = match explicit_max_ttl {
            0 => self.max,
            explicit => explicit.min(self.max),
        };
        let (ttl, whole) = if 0 < period {
            if max < period {
                warnings.push(format!(
                    "period of {:?} exceeded the effective max_ttl of {:?}; period value is \
                     capped accordingly",
                    readable(period),
                    readable(max)
                ));
            }
            let bound = Some(explicit_max_ttl).filter(|explicit| 0 < *explicit);
            (period.min(max), bound)
        } else {
            let asked = if 0 < asked { asked } else { self.usual };
            (asked, Some(max))
        };
        let Some(whole) = whole else { return Ok(ttl) };
        let age = super::unix_seconds(now).saturating_sub(created);
        let left = whole.saturating_sub(age.saturating_mul(1_000_000_000));
        if left <= 0 {
            return bad("past the max TTL, cannot renew");
        }
        if left < ttl {
            warnings.push(format!(
                "TTL of {:?} exceeded the effective max_ttl of {:?}; TTL value is capped \
                 accordingly",
                readable(ttl),
                readable(left)
            ));
        }
        Ok(ttl.min(left))
    }
}

/// Formats a duration like Go, without trailing zero units.
fn readable(nanoseconds: i64) -> String {
    let text = crate::membership::GoDuration { nanoseconds }.to_string();
    let text = match text.strip_suffix("m0s") {
        Some(rest) => format!("{rest}m"),
        None => text,
    };
    text.replace("h0m", "h")
}

const TOKEN_REQUEST: Schema = Schema::new(
    "TokenRequest",
    "policies           [string]      Those of the request's token by default.
     no_default_policy  boolean       Omit the default policy.
     ttl                duration      The initial TTL. Default: the mount's.
     explicit_max_ttl   duration      A limit that renewal cannot extend.
     period             duration      The TTL after each renewal, without a limit.
     renewable          boolean=true  Allow renewals.
     num_uses           integer       0 is unlimited.
     no_parent          boolean       It outlives the request's token.
     type               string        service or batch.
     display_name       string        Shown in the audit log.
     meta               {string}      Free keys and values, shown in the audit log.
     id                 string        A custom token value.
     lease              duration      The older name of ttl.
     entity_alias       string        An alias that the role allows.",
);

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    #[test]
    fn display_names() {
        for (asked, expected) in [
            ("", "token"),
            ("foo", "token-foo"),
            ("a b/c_d-é!!", "token-a-b-c-d---"),
            ("--x--", "token---x-"),
        ] {
            assert_eq!(display_name(asked), expected);
        }
    }

    #[test]
    fn lives_as_long_as_asked_within_bounds() {
        let limits = Limits {
            usual: 768 * HOUR,
            max: 768 * HOUR,
        };
        let now = SystemTime::now();
        let created = super::super::unix_seconds(now);
        let check = |asked, age: i64, expected: i64, warned: &[&str]| {
            let mut warnings = Vec::new();
            let ttl = limits.ttl(asked, created - age, now, &mut warnings);
            assert_eq!(ttl.unwrap(), expected, "{asked:?}");
            assert_eq!(warnings, warned, "{asked:?}");
        };
        check((0, 0, 0), 0, 768 * HOUR, &[]);
        check((HOUR, 0, 0), 0, HOUR, &[]);
        check(
            (10_000 * HOUR, 0, 0),
            0,
            768 * HOUR,
            &[
                "TTL of \"10000h\" exceeded the effective max_ttl of \"768h\"; TTL value is \
                 capped accordingly",
            ],
        );
        check(
            (0, 10_000 * HOUR, 0),
            0,
            768 * HOUR,
            &[
                "period of \"10000h\" exceeded the effective max_ttl of \"768h\"; period value \
                 is capped accordingly",
            ],
        );
        // A period begins anew each time; the explicit maximum does not.
        check((0, HOUR, 0), 1_000_000_000, HOUR, &[]);
        check((HOUR, 0, 2 * HOUR), 3600, HOUR, &[]);
        assert!(
            limits
                .ttl((HOUR, 0, 2 * HOUR), created - 7200, now, &mut Vec::new())
                .is_err()
        );
    }
}
