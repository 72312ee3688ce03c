use serde_json::{Value, json};

use super::config::Config;
use super::roles::Role;
use super::*;
use crate::logical::PASSWORD_POLICIES;
use crate::logical::testing::TestMount;

/// A mount whose connection `main` leads to a closed port of loopback.
async fn mount(settings: Value) -> (TestMount, Result<Vec<String>, String>) {
    let mut body = json!({
        "plugin_name": "mysql-database-plugin",
        "connection_url": "{{username}}:{{password}}@tcp(127.0.0.1:1)/",
        "username": "admin",
        "allowed_roles": "*",
        "verify_connection": false,
    });
    (body.as_object_mut().unwrap()).extend(crate::logical::object(settings));
    let mut mount = TestMount::new(&BACKEND);
    let written = mount.write("config/main", body).await;
    (
        mount,
        written.map(|it| it.warnings).map_err(|it| it.to_string()),
    )
}

#[tokio::test]
async fn connection_is_checked_without_connecting() {
    let outcome = async |settings| format!("{:?}", mount(settings).await.1);
    assert_eq!(outcome(json!({})).await, "Ok([])");
    for (settings, start, named) in [
        (
            json!({"connection_url": "u@/?parseTime=true"}),
            "Ok",
            "parseTime",
        ),
        (json!({"tls_server_name": "db"}), "Ok", "tls_server_name"),
        (
            json!({"password_policy": "long"}),
            "Ok",
            "no password policy",
        ),
        (
            json!({"connection_url": "u@/?serverPubKey=a"}),
            "Err",
            "serverPubKey",
        ),
        (
            json!({"connection_url": "u@/?tls=custom"}),
            "Err",
            "tls must be",
        ),
        (json!({"auth_type": "gcp_iam"}), "Err", "auth_type"),
        (
            json!({"plugin_name": "cassandra-database-plugin"}),
            "Err",
            "cassandra",
        ),
    ] {
        let outcome = outcome(settings).await;
        assert!(
            outcome.starts_with(start) && outcome.contains(named),
            "{outcome}"
        );
    }
}

#[tokio::test]
async fn report_lists_each_connection_that_would_be_refused() {
    let (mut mount, _) = mount(json!({})).await;
    for (name, details) in [
        (
            "a",
            json!({"connection_url": "u@/?allowNativePasswords=false"}),
        ),
        (
            "b",
            json!({"connection_url": "u@/", "username_template": "{{if .RoleName}}"}),
        ),
    ] {
        let stored = json!({"plugin_name": "mysql-database-plugin", "connection_details": details});
        (mount.entries).insert(config::path(name), stored.to_string().into());
    }
    let found = report(mount.storage()).await.unwrap();
    assert_eq!(
        Vec::from_iter(found.iter().map(|it| &*it.0)),
        ["config/a", "config/b"]
    );
}

#[tokio::test]
async fn static_and_dynamic_roles_cannot_share_a_name() {
    let (mut mount, _) = mount(json!({})).await;
    let role = json!({"db_name": "main", "username": "app", "rotation_period": 60});
    mount.entries.insert(format!("{STATIC}b"), b"{}".to_vec());
    mount
        .write("roles/a", json!({"db_name": "main"}))
        .await
        .unwrap();
    for path in ["static-roles/a", "roles/b"] {
        let error = mount.write(path, role.clone()).await.unwrap_err();
        assert!(error.to_string().contains("must be unique"), "{error}");
    }
}

#[tokio::test]
async fn password_follows_the_roles_policy_and_stays_text() {
    let (mut mount, _) = mount(json!({"password_policy": "own", "disable_escaping": true})).await;
    for (name, charset) in [("own", "a'%"), ("quotes", "'")] {
        let policy = format!("length = 4\nrule \"charset\" {{ charset = \"{charset}\" }}");
        let stored = json!({"policy": policy}).to_string();
        (mount.entries).insert(format!("{PASSWORD_POLICIES}{name}"), stored.into());
    }
    let role = json!({"db_name": "main", "credential_config": "password_policy=quotes"});
    mount.write("roles/a", role).await.unwrap();
    let other = json!({"credential_type": "rsa_private_key"});
    assert!(mount.write("roles/a", other).await.is_err());
    let storage = &*mount.storage();
    let config = Config::require(storage, "main").await.unwrap();
    assert_eq!(*config.new_password(storage, None).await.unwrap(), "aaaa");

    let role = Role::find(storage, DYNAMIC, "a").await.unwrap();
    let password = config.new_password(storage, role.as_ref()).await.unwrap();
    let fill = |statement: &str| config.fill(&[statement.to_owned()], "u", &password, "");
    assert_eq!(
        *fill("BY '{{password}}'").unwrap()[0],
        format!("BY {}", "'".repeat(10))
    );
    assert!(fill("DO $$ '{{password}}' $$").is_err());
}
