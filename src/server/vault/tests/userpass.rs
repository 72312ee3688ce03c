//! People with passwords.

use super::*;
use crate::physical::Physical;

const APP: &str = r#"path "kv/*" { capabilities = ["read"] }"#;

async fn node_with(user: Value) -> Node {
    let node = unsealed().await;
    node.update("sys/mounts/kv", json!({"type": "kv"}))
        .await
        .unwrap();
    node.set("app", APP).await;
    let people = json!({"type": "userpass"});
    node.update("sys/auth/people", people).await.unwrap();
    node.update("auth/people/users/Ada", user).await.unwrap();
    node
}

impl Node {
    async fn update(&self, path: &str, body: Value) -> Result<Response, VaultError> {
        self.call(Method::Update, path, Some(body)).await
    }

    async fn login(&self, name: &str, password: &str) -> Result<Value, VaultError> {
        let path = format!("auth/people/login/{name}");
        let body = object(json!({"password": password}));
        let answer = self
            .vault
            .handle(request(Method::Update, &path, None, Some(body)))
            .await?;
        Ok(answer.auth.unwrap())
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

// Shapes and words are those of OpenBao 2.7.2.
#[tokio::test]
async fn whoever_knows_the_password_gets_a_token_of_the_users_policies() {
    let user = json!({"password": "secret", "token_policies": ["app"], "token_ttl": "1h"});
    let node = node_with(user).await;
    let auth = node.login("ADA", "secret").await.unwrap();
    assert_eq!(auth["policies"], json!(["app", "default"]));
    assert_eq!(auth["metadata"], json!({"username": "ada"}));
    assert_eq!(auth["lease_duration"], 3600);
    assert_eq!(auth["orphan"], true);
    let token = text(&auth["client_token"]);
    let missing = node
        .call_as(token, Method::Read, "kv/nothing", json!({}))
        .await;
    assert!(matches!(missing, Err(VaultError::NotFound)));
    let others = node
        .call_as(token, Method::Read, "auth/people/users/ada", json!({}))
        .await;
    assert!(matches!(others, Err(VaultError::NotAllowed)));

    for (name, password) in [("ada", "wrong"), ("nobody", "secret")] {
        let refused = node.login(name, password).await.unwrap_err();
        assert_eq!(refused.to_string(), "invalid username or password");
    }
    let shown = node.read("auth/people/users/ada").await.unwrap();
    assert_eq!(shown["token_ttl"], 3600);
    assert!(!shown.contains_key("password") && !shown.contains_key("PasswordHash"));
}

#[tokio::test]
async fn tokens_end_with_their_way_to_authenticate() {
    for step in ["disable", "move"] {
        let node = node_with(json!({"password": "secret"})).await;
        let auth = node.login("ada", "secret").await.unwrap();
        let token = text(&auth["client_token"]);
        match step {
            "disable" => node.call(Method::Delete, "sys/auth/people", None).await,
            _ => {
                let ends = json!({"from": "auth/people", "to": "auth/staff"});
                node.update("sys/remount", ends).await
            }
        }
        .unwrap();
        let own = node
            .call_as(token, Method::Read, "auth/token/lookup-self", json!({}))
            .await;
        assert!(matches!(own, Err(VaultError::PermissionDenied)), "{step}");
        assert!(node.login("ada", "secret").await.is_err());
    }
}

#[tokio::test]
async fn guessing_is_stopped_also_of_names_that_nobody_has() {
    let node = node_with(json!({"password": "secret"})).await;
    for name in ["ada", "nobody"] {
        for _ in 0..5 {
            let refused = node.login(name, "wrong").await.unwrap_err();
            assert_eq!(refused.to_string(), "invalid username or password");
        }
        let refused = node.login(name, "secret").await;
        assert!(
            matches!(refused, Err(VaultError::PermissionDenied)),
            "{name}"
        );
    }
    // Only the lock of a user is stored: strangers choose names.
    let locks = node.backend.local();
    let mounts = locks.list("core/login/lockedUsers/").await.unwrap();
    let mount = format!("core/login/lockedUsers/{}", mounts[0]);
    assert_eq!(locks.list(&mount).await.unwrap(), ["ada"]);
}

#[tokio::test]
async fn users_that_cannot_be_are_refused() {
    let node = node_with(json!({"password": "secret", "token_policies": "root"})).await;
    let refused = node.login("ada", "secret").await.unwrap_err();
    assert_eq!(
        refused.to_string(),
        "auth methods cannot create root tokens"
    );
    for (body, expected) in [
        (json!({}), "must provide either password or password_hash"),
        (
            json!({"password_hash": "x"}),
            "password_hash is not a valid bcrypt hash",
        ),
        (
            json!({"password": "p".repeat(73)}),
            "bcrypt: password length exceeds 72 bytes",
        ),
        (
            json!({"password": "p", "token_ttl": "5h", "token_max_ttl": "1h"}),
            "'token_ttl' cannot be greater than 'token_max_ttl'",
        ),
        (
            json!({"password": "p", "token_type": "zz"}),
            "invalid 'token_type' value \"zz\"",
        ),
    ] {
        let refused = node.update("auth/people/users/eve", body).await;
        assert_eq!(refused.unwrap_err().to_string(), expected);
    }
}
