//! Policies as they are written, read and enforced.

use super::*;

impl Node {
    pub(super) async fn token_of(&self, policies: &[&str]) -> String {
        // A policy that nobody has written allows nothing.
        let policies = if policies.is_empty() {
            &["nothing"]
        } else {
            policies
        };
        let body = json!({
            "policies": policies, "no_default_policy": !policies.contains(&"default"),
        });
        let made = self
            .call(Method::Update, "auth/token/create", Some(body))
            .await;
        let auth = made.unwrap().auth.unwrap();
        auth["client_token"].as_str().unwrap().to_owned()
    }

    pub(super) async fn set(&self, name: &str, text: &str) -> Response {
        let body = Some(json!({"policy": text}));
        let path = format!("sys/policies/acl/{name}");
        self.call(Method::Update, &path, body).await.unwrap()
    }
}

// Golden 04.
#[tokio::test]
async fn policies_are_written_and_read_as_recorded() {
    let node = unsealed().await;
    let text = "path \"kv/app/*\" { capabilities = [\"read\"] }";
    assert_eq!(
        node.set("App", text).await.warnings,
        ["policy name was converted to app"]
    );
    let read = async |path: &str| Value::Object(node.read(path).await.unwrap());
    assert_eq!(
        read("sys/policies/acl/app").await,
        json!({"name": "app", "policy": text})
    );
    assert_eq!(
        read("sys/policy/APP").await,
        json!({"name": "app", "rules": text})
    );
    assert_eq!(
        read("sys/policies/acl/root").await,
        json!({"name": "root", "policy": ""})
    );
    let names = json!(["app", "default", "root"]);
    let listed = node.call(Method::List, "sys/policies/acl/", None).await;
    assert_eq!(
        Value::Object(listed.unwrap().data.unwrap()),
        json!({"keys": names})
    );
    assert_eq!(
        read("sys/policy").await,
        json!({"keys": names, "policies": names})
    );
    let absent = node.read("sys/policies/acl/nope").await;
    assert!(matches!(absent, Err(VaultError::NotFound)));

    let encoded = json!({"policy": BASE64.encode(text)});
    node.call(Method::Update, "sys/policy/b", Some(encoded))
        .await
        .unwrap();
    assert_eq!(read("sys/policy/b").await["rules"], json!(text));
    let older = json!({"rules": text});
    let warned = node
        .call(Method::Update, "sys/policy/c", Some(older.clone()))
        .await;
    assert_eq!(
        warned.unwrap().warnings,
        ["'rules' is deprecated, please use 'policy' instead"]
    );
    for (method, path, body, expected) in [
        (
            Method::Update,
            "policies/acl/c",
            older,
            "'policy' parameter not supplied or empty",
        ),
        (
            Method::Update,
            "policy/c",
            json!({}),
            "'policy' parameter not supplied or empty",
        ),
        (
            Method::Update,
            "policies/acl/root",
            json!({"policy": text}),
            "cannot update \"root\" policy",
        ),
        (
            Method::Delete,
            "policies/acl/root",
            json!({}),
            "cannot delete \"root\" policy",
        ),
        (
            Method::Delete,
            "policies/acl/default",
            json!({}),
            "cannot delete default policy",
        ),
        (
            Method::Delete,
            "policies/acl/response-wrapping",
            json!({}),
            "cannot delete \"response-wrapping\" policy",
        ),
        (
            Method::Update,
            "policies/acl/app",
            json!({"policy": text, "cas": 0}),
            "check-and-set parameter 0 did not match the current version 1",
        ),
    ] {
        let path = format!("sys/{path}");
        let refused = node.call_as(&node.root_token, method, &path, body).await;
        assert_eq!(self::text(refused.unwrap_err()), expected);
    }
    for name in ["app", "b", "nope"] {
        let path = format!("sys/policies/acl/{name}");
        let deleted = node.call(Method::Delete, &path, None).await;
        assert_eq!(deleted.unwrap(), Response::default());
    }
    let unsupported = node.read("sys/policies/acl").await;
    assert!(matches!(unsupported, Err(VaultError::UnsupportedOperation)));
}

// Golden 08, and a real server's answers to a token of this policy.
#[tokio::test]
async fn token_may_do_what_its_policies_say() {
    let node = unsealed().await;
    let kv = json!({"type": "kv", "options": {"version": "1"}});
    node.call(Method::Update, "sys/mounts/kv", Some(kv))
        .await
        .unwrap();
    node.set(
        "app",
        r#"
        path "kv/app/*"   { capabilities = ["create", "read", "list"] }
        path "kv/+/x"     { capabilities = ["update"] }
        path "sys/auth/*" { capabilities = ["create", "read", "update", "delete"] }
        "#,
    )
    .await;
    let token = node.token_of(&["default", "app", "nobody-wrote-it"]).await;
    let secret = json!({"a": 1});
    for (method, path, body, allowed) in [
        (Method::Update, "kv/app/a", secret.clone(), true),
        (Method::Update, "kv/app/a", secret.clone(), false),
        (Method::Read, "kv/app/a", json!({}), true),
        (Method::List, "kv/app/", json!({}), true),
        (Method::Delete, "kv/app/a", json!({}), false),
        (Method::Update, "kv/q/x", secret.clone(), false),
        (Method::Read, "kv/other", json!({}), false),
        (Method::Read, "nope/foo", json!({}), false),
        (Method::Read, "sys/nope", json!({}), false),
        (Method::Read, "sys/auth/token", json!({}), false),
        (Method::Read, "auth/token/lookup-self", json!({}), true),
    ] {
        let answer = node.call_as(&token, method, path, body).await;
        let refused = matches!(answer, Err(VaultError::NotAllowed));
        assert_eq!(!refused, allowed, "{method:?} {path}: {answer:?}");
    }
    node.call(Method::Update, "kv/q/x", Some(secret.clone()))
        .await
        .unwrap();
    node.call_as(&token, Method::Update, "kv/q/x", secret)
        .await
        .unwrap();

    let asked = json!({"paths": ["kv/app/a", "kv/q/x", "nope"]});
    let told = node
        .call_as(&token, Method::Update, "sys/capabilities-self", asked)
        .await;
    assert_eq!(
        Value::Object(told.unwrap().data.unwrap()),
        json!({"kv/app/a": ["create", "list", "read"], "kv/q/x": ["update"], "nope": ["deny"]})
    );
    let asked = json!({"token": token, "path": "kv/q/x"});
    let told = node
        .call(Method::Update, "sys/capabilities", Some(asked))
        .await;
    assert_eq!(
        Value::Object(told.unwrap().data.unwrap()),
        json!({"kv/q/x": ["update"], "capabilities": ["update"]})
    );
    let mounts = node
        .call_as(&token, Method::Read, "sys/internal/ui/mounts", json!({}))
        .await;
    let mounts = mounts.unwrap().data.unwrap();
    let names = |kind: &str| {
        mounts[kind]
            .as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect::<Vec<_>>()
    };
    assert_eq!(names("secret"), ["cubbyhole/", "identity/", "kv/", "sys/"]);
    for path in ["kv/anything", "nope/x"] {
        let path = format!("sys/internal/ui/mounts/{path}");
        let seen = node.call_as(&token, Method::Read, &path, json!({})).await;
        assert_eq!(seen.is_ok(), path.contains("kv"), "{path}");
    }

    // What is taken from a policy counts at once.
    node.set("app", "path \"kv/app/*\" { capabilities = [\"deny\"] }")
        .await;
    let refused = node
        .call_as(&token, Method::Read, "kv/app/a", json!({}))
        .await;
    assert!(matches!(refused, Err(VaultError::NotAllowed)));
}

#[tokio::test]
async fn what_is_no_logical_path_is_guarded_too() {
    let node = unsealed().await;
    let vault = &node.vault;
    let none = node.token_of(&["default"]).await;
    node.set(
        "backup",
        "path \"sys/storage/raft/snapshot\" { capabilities = [\"read\"] }",
    )
    .await;
    node.set(
        "sealer",
        "path \"sys/seal\" { capabilities = [\"update\"] }",
    )
    .await;
    node.set(
        "sudoer",
        "path \"sys/seal\" { capabilities = [\"update\", \"sudo\"] }",
    )
    .await;
    let backup = node.token_of(&["backup"]).await;
    let refused = |answer: Result<(), VaultError>| matches!(answer, Err(VaultError::NotAllowed));
    for token in [&none, &backup] {
        assert!(refused(vault.step_down(Some(token)).await));
        assert!(refused(vault.seal(Some(token)).await));
        assert!(refused(vault.may_send_archive(Some(token), false).await));
        assert!(refused(vault.may_send_archive(Some(token), true).await));
        assert!(refused(vault.metrics(Some(token), false).await.map(drop)));
        let archive = openbao::spooled(openbao::ARCHIVE);
        assert!(refused(
            vault.snapshot_restore(Some(token), archive, true).await
        ));
    }
    assert!(refused(vault.snapshot_save(Some(&none)).await.map(drop)));
    assert!(vault.snapshot_save(Some(&backup)).await.is_ok());
    let sealer = node.token_of(&["sealer"]).await;
    assert!(refused(vault.seal(Some(&sealer)).await), "it needs sudo");
    let sudoer = node.token_of(&["sealer", "sudoer"]).await;
    vault.seal(Some(&sudoer)).await.unwrap();
}

// So that an archive opens there, too.
#[tokio::test]
async fn stored_policies_have_openbaos_fields() {
    let node = unsealed().await;
    node.set("app", "path \"a\" { capabilities = [\"read\"] }")
        .await;
    let session = node.vault.storage.session().await.unwrap();
    let fields = [
        "AllowSlashesInIdentityTemplates",
        "AllowWildcardsInIdentityTemplates",
        "CASRequired",
        "DataVersion",
        "Expiration",
        "Modified",
        "Raw",
        "Templated",
        "Type",
    ];
    for (name, templated) in [
        ("default", true),
        ("response-wrapping", false),
        ("app", false),
    ] {
        let json = session
            .value(&format!("sys/policy/{name}"))
            .await
            .unwrap()
            .unwrap();
        let policy: Map<String, Value> = serde_json::from_slice(&json).unwrap();
        assert_eq!(policy.keys().collect::<Vec<_>>(), fields);
        assert_eq!(policy["Templated"], json!(templated), "{name}");
        assert_eq!(policy["Expiration"], json!("0001-01-01T00:00:00Z"));
        assert_eq!(policy["DataVersion"], json!(1));
    }
}
