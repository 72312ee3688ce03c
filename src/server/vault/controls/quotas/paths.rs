//! `sys/quotas/config` and `sys/quotas/rate-limit`.

use serde_json::{Value, json};

use super::{CONFIG, Config, RULES, Rule};
use crate::logical::{Name, Schema, bad, data, keys, object};
use crate::vault::controls::{Call, Route, change, put, read};
use crate::vault::mounts::MountTable;
use crate::vault::{Response, Result, VaultError, call, uuid};

const SECOND: u64 = 1_000_000_000;
pub(crate) const NAME: Name = Name {
    canonical: generic,
    reference: generic,
    ignores_case: false,
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("quotas/config")
            .read(
                "rate-limit-quotas-read-configuration",
                "Read the quota settings.",
            )
            .returns(SETTINGS)
            .run(show_config)
            .write("rate-limit-quotas-configure", "Replace the quota settings.")
            .takes(SETTINGS)
            .run(configure),
        Route::new("quotas/rate-limit")
            .list("rate-limit-quotas-list", "List the rate-limit quotas.")
            .run(|call: Call| async move { keys(call.session.reader.list(RULES).await?) }),
        Route::new("quotas/rate-limit/{name}")
            .name(NAME)
            .read("rate-limit-quotas-read", "Read a rate-limit quota.")
            .returns(QUOTA)
            .run(show)
            .write(
                "rate-limit-quotas-write",
                "Create or replace a rate-limit quota.",
            )
            .takes(REQUEST)
            .run(write)
            .delete("rate-limit-quotas-delete", "Delete a rate-limit quota.")
            .run(
                |call: Call| async move { change(&call, |batch| batch.delete(&key(&call))).await },
            ),
    ]
}

fn generic(name: &str) -> Option<String> {
    crate::logical::is_generic_name(name).then(|| name.to_owned())
}

fn key(call: &Call) -> String {
    format!("{RULES}{}", call.param("name"))
}

async fn show_config(call: Call) -> Result<Response> {
    let controls = call.controls().await?;
    Ok(data(object(json!(controls.quotas.config))))
}

async fn configure(call: Call) -> Result<Option<Response>> {
    let fields = call.fields();
    let config = Config {
        enable_rate_limit_audit_logging: fields.boolean("enable_rate_limit_audit_logging")?
            == Some(true),
        enable_rate_limit_response_headers: fields.boolean("enable_rate_limit_response_headers")?
            == Some(true),
        rate_limit_exempt_paths: Some(fields.texts("rate_limit_exempt_paths")?),
        absolute_rate_limit_exempt_paths: fields.comma_texts("absolute_rate_limit_exempt_paths")?,
    };
    change(&call, |batch| {
        put(batch, CONFIG, &json!(config));
        // Without it, OpenBao reads an empty list as the default list.
        batch.put("sys/quotas/default_rate_limit_exempt_paths_toggle", b"true");
    })
    .await
}

async fn show(call: Call) -> Result<Response> {
    let rule: Rule = read(&call.session, &key(&call))
        .await?
        .ok_or(VaultError::NotFound)?;
    Ok(data(object(json!({
        "type": "rate-limit",
        "name": rule.name,
        "path": rule.path(),
        "role": rule.role,
        // As Go prints it: 10, not 10.0.
        "rate": rule.rate.to_string().parse::<Value>().ok(),
        "interval": rule.interval / SECOND,
        "block_interval": rule.block_interval / SECOND,
        "inheritable": rule.inheritable,
    }))))
}

/// The mount and the path within it that a new quota covers.
pub(super) async fn scope<O>(call: &call::Call<O>, role: &str) -> Result<(String, String)> {
    let path = call.fields().text("path")?;
    let path = path.trim_matches('/');
    if path.is_empty() && role.is_empty() {
        return Ok(Default::default());
    }
    let table = MountTable::read(&call.session).await?;
    let Some((mount, suffix)) = table.route(path) else {
        return bad(format!("invalid mount path {path:?}"));
    };
    let method = mount.entry.auth_method().filter(|_| suffix.is_empty());
    let has_roles = method.is_some_and(|method| method.login_role.is_some());
    if !role.is_empty() && !has_roles {
        return bad("a quota with a role needs the path of an auth method that has roles");
    }
    Ok((mount.entry.api_path(), suffix.to_owned()))
}

/// Fails if another quota of the mount has this suffix and role.
pub(super) fn refuse_duplicate<'a>(
    mut others: impl Iterator<Item = &'a Rule>,
    name: &str,
    (suffix, role): (&str, &str),
) -> Result<()> {
    match others.find(|it| it.name != name && it.path_suffix == suffix && it.role == role) {
        Some(other) => bad(format!(
            "quota rule with similar properties exists under the name {:?}",
            other.name
        )),
        None => Ok(()),
    }
}

async fn write(call: Call) -> Result<Option<Response>> {
    let (fields, name) = (call.fields(), call.param("name"));
    let rate = call.request.body.as_ref().and_then(|body| body.get("rate"));
    let rate = rate.and_then(|rate| rate.as_f64().or_else(|| rate.as_str()?.parse().ok()));
    let Some(rate) = rate.filter(|rate| rate.is_finite() && 0.0 < *rate) else {
        return bad("'rate' is invalid");
    };
    if !matches!(&*fields.text("group_by")?, "" | "ip") {
        return bad("group_by is not supported: requests are counted by client address");
    }
    call.storage
        .require_upgraded_cluster("a rate-limit quota")?;
    let role = fields.text("role")?;
    let (mount, suffix) = scope(&call, &role).await?;
    let controls = call.controls().await?;
    let others = controls.quotas.of(&mount).iter().map(|quota| &quota.rule);
    refuse_duplicate(others, name, (&suffix, &role))?;
    let nanoseconds = |seconds: u64| seconds.saturating_mul(SECOND).min(i64::MAX.cast_unsigned());
    let stored = json!({
        "id": uuid(),
        "type": "rate-limit",
        "name": name,
        "namespace_path": "root",
        "mount_path": mount,
        "path_suffix": suffix,
        "role": role,
        "rate": rate,
        "interval": nanoseconds(fields.seconds("interval")?.max(1)),
        "block_interval": nanoseconds(fields.seconds("block_interval")?),
        "inheritable": fields.boolean("inheritable")?.unwrap_or(mount.is_empty()),
    });
    change(&call, |batch| put(batch, &key(&call), &stored)).await
}

const SETTINGS: Schema = Schema::new(
    "QuotaSettings",
    "enable_rate_limit_audit_logging     boolean   Audit rejected requests.
     enable_rate_limit_response_headers  boolean   Send X-Ratelimit headers.
     rate_limit_exempt_paths             [string]  Paths that no quota covers.
     absolute_rate_limit_exempt_paths    [string]  More such paths.",
);
const REQUEST: Schema = Schema::new(
    "RateLimitQuotaRequest",
    "rate            number!            Requests per interval and client address.
     path            string             A mount, or a path that may end in *. Empty covers everything.
     role            string             Cover only logins to this role.
     interval        string             One second by default.
     block_interval  string             How long a client that exceeds the rate is rejected.
     inheritable     boolean            Stored only, because there is one namespace.
     type            string=rate-limit  Ignored: the path selects the type.",
);
const QUOTA: Schema = Schema::new(
    "RateLimitQuota",
    "type            string!
     name            string!
     path            string!
     role            string!
     rate            number!
     interval        integer!
     block_interval  integer!
     inheritable     boolean!",
);
