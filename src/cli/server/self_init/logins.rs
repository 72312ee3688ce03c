//! Finds out whether an administrator will be able to log in. The root token is revoked, and no
//! response reaches the operator, so only credentials that the requests name count.
//!
//! A null is a value that only a server can supply, and gets the benefit of the doubt.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_server::vault::self_init::can_write_policies;
use serde_json::Value;

use super::evaluation::leaves;
use crate::http::boolean_word;

const NO_LOGIN: &str = "the initialize stanzas leave no way to log in. They create no \
     user, role or trusted certificate of an auth method, no AppRole with a role_id and a custom \
     secret ID, and no orphan token with an id";
const NO_ADMINISTRATOR: &str =
    "no login that the initialize stanzas create has a policy that can write policies";
/// Each of these is a credential that a client has to repeat.
const CREDENTIALS: [&str; 4] = ["password", "role_id", "secret_id", "id"];

/// The paths and data of the writes that no later request deletes.
type Written<'a> = Vec<(&'a str, &'a Value)>;

/// The reasons why `requests` may lock the operator out.
pub(crate) fn lockout_warnings(requests: &[Value]) -> Vec<String> {
    let written = written(requests);
    let logins = logins(&written);
    let mut warnings = Vec::from_iter(requests.iter().flat_map(untypable));
    if logins.is_empty() {
        warnings.push(NO_LOGIN.to_owned());
    } else if !logins
        .iter()
        .any(|it| is_administrator(it.as_ref(), &written))
    {
        let names = BTreeSet::from_iter(logins.into_iter().flatten().flatten());
        warnings.push(format!(
            "{NO_ADMINISTRATOR}{}",
            likely_slip(&names, &written)
        ));
    }
    warnings
}

fn written(requests: &[Value]) -> Written<'_> {
    let mut written = Written::new();
    for request in requests {
        let path = request["path"]
            .as_str()
            .unwrap_or_default()
            .trim_end_matches('/');
        match request["operation"].as_str() {
            Some("create" | "update" | "patch") => written.push((path, &request["data"])),
            Some("delete") => written.retain(|(it, _)| !is_within(it, path)),
            _ => {}
        }
    }
    written
}

fn is_within(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder)
        .is_some_and(|it| it.is_empty() || it.starts_with('/'))
}

/// The policy names of each login, unless some are unknown.
fn logins(written: &Written<'_>) -> Vec<Option<BTreeSet<String>>> {
    let mounts = (written.iter()).filter_map(|(path, data)| {
        Some((path.strip_prefix("sys/auth/")?, data.get("type")?.as_str()?))
    });
    let mut logins = Vec::new();
    for (mount, kind) in mounts.chain([("token", "token")]) {
        let prefix = format!("auth/{mount}/");
        for (path, data) in written {
            let Some(path) = path
                .strip_prefix(&prefix)
                .filter(|it| is_credential(kind, it, data))
            else {
                continue;
            };
            let role = prefix.clone() + &Vec::from_iter(path.split('/').take(2)).join("/");
            // A generated role ID is as unknown as a generated secret ID.
            let has_role_id = values(written, &role, "role_id").any(|it| it != "");
            if kind == "token" {
                // Without a list, it gets the policies of the root token.
                let list = data.get("policies");
                logins.push(list.map_or(Some(["root".to_owned()].into()), |it| names(vec![it])));
            } else if kind != "approle" || has_role_id {
                let lists = values(written, &role, "token_policies")
                    .chain(values(written, &role, "policies"))
                    // Only a login shows its entity and groups, so all of them count.
                    .chain(values(written, "identity", "policies"));
                logins.push(names(lists.collect()));
            }
        }
    }
    logins
}

/// The values of `field` in all writes at or below `folder`.
fn values<'a>(written: &Written<'a>, folder: &str, field: &str) -> impl Iterator<Item = &'a Value> {
    let within = written
        .iter()
        .filter(move |(path, _)| is_within(path, folder));
    within.filter_map(move |(_, data)| data.get(field))
}

fn names(lists: Vec<&Value>) -> Option<BTreeSet<String>> {
    let has_null =
        |it: &&Value| it.is_null() || it.as_array().is_some_and(|it| it.contains(&Value::Null));
    if lists.iter().any(has_null) {
        return None;
    }
    let texts = Vec::from_iter(lists.into_iter().flat_map(leaves));
    let names = texts.iter().flat_map(|it| it.split(',')).chain(["default"]);
    Some(
        names
            .map(|it| it.trim().to_lowercase())
            .filter(|it| !it.is_empty())
            .collect(),
    )
}

/// The text of each policy, by name.
fn policies<'a>(written: &Written<'a>) -> BTreeMap<String, &'a Value> {
    let policies = written.iter().filter_map(|(path, data)| {
        let name = (path.strip_prefix("sys/policies/acl/")).or(path.strip_prefix("sys/policy/"))?;
        Some((
            name.to_lowercase(),
            data.get("policy").or(data.get("rules"))?,
        ))
    });
    policies.collect()
}

fn is_administrator(names: Option<&BTreeSet<String>>, written: &Written<'_>) -> bool {
    let Some(names) = names.filter(|it| !it.contains("root")) else {
        return true;
    };
    let own = policies(written)
        .into_iter()
        .filter(|(name, _)| names.contains(name));
    let own = own.map(|(name, text)| Some((name, text.as_str()?.to_owned())));
    own.collect::<Option<Vec<_>>>()
        .is_none_or(|it| can_write_policies(&it))
}

fn likely_slip(used: &BTreeSet<String>, written: &Written<'_>) -> String {
    let policies = policies(written);
    let missing = used
        .iter()
        .find(|it| *it != "default" && !policies.contains_key(*it));
    let mut unused = policies.keys().filter(|it| !used.contains(*it));
    let unused = unused.find(|it| is_administrator(Some(&[(*it).clone()].into()), written));
    match (missing, unused) {
        (Some(missing), Some(unused)) => format!(
            ": a login names the policy {missing:?}, which does not exist, and none names {unused:?}"
        ),
        (Some(missing), None) => {
            format!(": a login names the policy {missing:?}, which does not exist")
        }
        (None, Some(unused)) => format!(": no login has {unused:?} in its token_policies"),
        (None, None) => ": none grants update on sys/policies/acl/*".to_owned(),
    }
}

/// A prompt ends at a newline, and the commands that read standard input trim it.
fn untypable(request: &Value) -> impl Iterator<Item = String> {
    let is_auth = request["path"]
        .as_str()
        .is_some_and(|it| it.starts_with("auth/"));
    CREDENTIALS.into_iter().filter_map(move |field| {
        let text = request["data"][field].as_str().filter(|_| is_auth)?;
        let slip = if text.ends_with(['\n', '\r']) {
            "ends with a newline, as a file from `echo` does"
        } else if text.contains(|it: char| it.is_control() || it == '\u{feff}') {
            "contains a control character"
        } else {
            return None;
        };
        let name = &request["name"];
        Some(format!(
            "the {field} in request {name} {slip}, so no prompt can type it"
        ))
    })
}

fn is_credential(kind: &str, path: &str, data: &Value) -> bool {
    let flag = |key: &str| {
        data[key]
            .as_bool()
            .or(data[key].as_str().and_then(boolean_word))
    };
    let has_id = data.get("id").is_some_and(|id| id != "");
    match (kind, Vec::from_iter(path.split('/')).as_slice()) {
        ("token", ["create-orphan"]) => has_id,
        ("token", ["create"]) => has_id && flag("no_parent") == Some(true),
        ("approle", ["role", _, "custom-secret-id"]) => true,
        ("approle", _) => flag("bind_secret_id") == Some(false),
        (_, ["users" | "role" | "certs", _]) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn write(path: &str, data: Value) -> Value {
        json!({"operation": "update", "path": path, "data": data, "name": "a.b"})
    }

    #[test]
    fn login_must_lead_to_a_policy_that_writes_policies() {
        let policy = |name: &str, path: &str, capability: &str| {
            let text = format!("path \"{path}\" {{ capabilities = [\"{capability}\"] }}");
            write(&format!("sys/policies/acl/{name}"), json!({"policy": text}))
        };
        let common = [
            write("sys/auth/up", json!({"type": "userpass"})),
            write("auth/up/users/a", json!({"password": "a b"})),
            policy("admin", "sys/*", "update"),
            policy("reader", "*", "read"),
            policy("limit", "sys/polic*", "deny"),
        ];
        let user = |names| write("auth/up/users/a/policies", json!({"policies": names}));
        let token = |data| write("auth/token/create-orphan", data);
        let delete = json!({"operation": "delete", "path": "auth/up/users/a"});
        for (request, expected) in [
            (user(json!("reader, Admin")), None),
            (user(json!([null])), None),
            (
                write("identity/group", json!({"policies": ["admin"]})),
                None,
            ),
            (policy("default", "sys/policy/*", "update"), None),
            (token(json!({"id": "x"})), None),
            (
                token(json!({"id": "x\n"})),
                Some("the id in request \"a.b\" ends with a newline"),
            ),
            (
                user(json!(["admins"])),
                Some("\"admins\", which does not exist, and none names \"admin\""),
            ),
            (user(json!(["reader"])), Some("no login has \"admin\"")),
            (user(json!(["admin", "limit"])), Some("none grants update")),
            (delete, Some("no way to log in")),
        ] {
            let warnings = lockout_warnings(&[&common[..], &[request]].concat());
            assert_eq!(
                warnings.len(),
                usize::from(expected.is_some()),
                "{warnings:?}"
            );
            assert!(
                expected.is_none_or(|it| warnings[0].contains(it)),
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn only_credentials_that_the_operator_knows_count() {
        for (kind, path, data, expected) in [
            ("userpass", "a/b/users/admin", json!({}), true),
            ("jwt", "a/b/config", json!({}), false),
            ("jwt", "a/b/role/ci", json!({}), true),
            ("approle", "a/b/role/ci", json!({}), false),
            ("approle", "a/b/role/ci/secret-id", json!({}), false),
            ("approle", "a/b/role/ci/custom-secret-id", json!({}), true),
            (
                "approle",
                "a/b/role/other/custom-secret-id",
                json!({}),
                false,
            ),
            (
                "approle",
                "a/b/role/ci",
                json!({"bind_secret_id": "false"}),
                true,
            ),
            ("cert", "token/create", json!({"id": "x"}), false),
            (
                "cert",
                "token/create",
                json!({"id": "x", "no_parent": true}),
                true,
            ),
            ("cert", "token/create-orphan", json!({"id": ""}), false),
        ] {
            let mount = write("sys/auth/a/b/", json!({"type": kind}));
            let named = write("auth/a/b/role/ci/role-id", json!({"role_id": "x"}));
            let requests = [mount, named, write(&format!("auth/{path}"), data)];
            assert_eq!(
                !logins(&written(&requests)).is_empty(),
                expected,
                "{requests:?}"
            );
        }
    }
}
