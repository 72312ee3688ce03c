//! Finds out whether a client will be able to log in. The root token is revoked, and no response
//! reaches the operator, so only credentials that the requests name count.

use serde_json::Value;

use crate::http::boolean_word;

pub(crate) const NO_LOGIN: &str = "the initialize stanzas leave no way to log in. They create no \
     user, role or trusted certificate of an auth method, no AppRole with a role_id and a custom \
     secret ID, and no orphan token with an id";

pub(crate) fn allow_login(requests: &[Value]) -> bool {
    let is_write = |it: &&Value| matches!(it["operation"].as_str(), Some("create" | "update"));
    let writes = || {
        let writes = requests.iter().filter(is_write);
        writes.filter_map(|it| Some((it["path"].as_str()?.trim_end_matches('/'), &it["data"])))
    };
    let mounts = writes()
        .filter_map(|(path, data)| Some((path.strip_prefix("sys/auth/")?, data["type"].as_str()?)));
    mounts.chain([("token", "token")]).any(|(mount, kind)| {
        let prefix = format!("auth/{mount}/");
        let own = || writes().filter_map(|(path, data)| Some((path.strip_prefix(&prefix)?, data)));
        // A generated role ID is as unknown as a generated secret ID.
        let has_role_id = |of: &str| {
            let is_same = |path: &str| path.split('/').take(2).eq(of.split('/').take(2));
            own()
                .any(|(path, data)| is_same(path) && data.get("role_id").is_some_and(|it| it != ""))
        };
        own().any(|(path, data)| {
            is_credential(kind, path, data) && (kind != "approle" || has_role_id(path))
        })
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

    #[test]
    fn only_credentials_that_the_operator_knows_count() {
        let write = |path: &str, data| json!({"operation": "update", "path": path, "data": data});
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
            assert_eq!(allow_login(&requests), expected, "{requests:?}");
        }
    }
}
