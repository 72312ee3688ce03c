use std::time::Duration;

use super::*;
use crate::physical::Physical;

const SELF: &str = "auth/token/lookup-self";

async fn create(node: &Node, maker: &str, body: Value) -> Value {
    let made = node
        .call_as(maker, Method::Update, "auth/token/create", body)
        .await;
    made.unwrap().auth.unwrap()
}

async fn token(node: &Node, body: Value) -> String {
    let made = create(node, &node.root_token, body).await;
    made["client_token"].as_str().unwrap().to_owned()
}

async fn look_up(node: &Node, token: &str) -> Result<Value, VaultError> {
    let found = node.call_as(token, Method::Read, SELF, json!({})).await?;
    Ok(Value::Object(found.data.unwrap()))
}

async fn is_refused(node: &Node, token: &str) -> bool {
    matches!(
        look_up(node, token).await,
        Err(VaultError::PermissionDenied)
    )
}

/// Entries of tokens and leases, and what is in cubbyholes.
async fn entries(node: &Node) -> Vec<String> {
    let reader = node.backend.local();
    let (mut found, mut folders) = (Vec::new(), vec!["sys/".to_owned(), "logical/".to_owned()]);
    while let Some(folder) = folders.pop() {
        for name in reader.list(&folder).await.unwrap() {
            let path = format!("{folder}{name}");
            match name.ends_with('/') {
                true => folders.push(path),
                false => found.push(path),
            }
        }
    }
    found.sort();
    found
}

async fn await_entries(node: &Node, expected: &[String]) {
    for _ in 0..100 {
        if entries(node).await == expected {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(entries(node).await, expected);
}

// Golden 03.
#[tokio::test]
async fn new_tokens_are_told_and_found_as_recorded() {
    let node = unsealed().await;
    let body = json!({
        "policies": ["default"], "meta": {"a": "b"}, "ttl": "1h0m0s", "explicit_max_ttl": "0s",
        "period": "30m0s", "display_name": "foo", "num_uses": 0, "renewable": true,
        "type": "service", "entity_alias": "",
    });
    let mut made = create(&node, &node.root_token, body).await;
    let token = made["client_token"].take();
    let accessor = made["accessor"].take();
    assert_eq!(
        made,
        json!({
            "client_token": null, "accessor": null, "policies": ["default"],
            "token_policies": ["default"], "metadata": {"a": "b"}, "lease_duration": 1800,
            "renewable": true, "entity_id": "", "token_type": "service", "orphan": false,
            "mfa_requirement": null, "num_uses": 0,
        })
    );
    let mut found = look_up(&node, token.as_str().unwrap()).await.unwrap();
    for volatile in ["creation_time", "expire_time", "issue_time"] {
        assert!(!found[volatile].take().is_null(), "{volatile}");
    }
    let ttl = found["ttl"].take().as_u64().unwrap();
    assert!((1790..=1800).contains(&ttl));
    assert_eq!(
        found,
        json!({
            "accessor": accessor, "creation_time": null, "creation_ttl": 1800,
            "display_name": "token-foo", "entity_id": "", "expire_time": null,
            "explicit_max_ttl": 0, "id": token, "issue_time": null, "meta": {"a": "b"},
            "num_uses": 0, "orphan": false, "path": "auth/token/create", "period": 1800,
            "policies": ["default"], "renewable": true, "ttl": null, "type": "service",
        })
    );
    let by_accessor = json!({"accessor": accessor});
    let path = "auth/token/lookup-accessor";
    let found = node.call(Method::Update, path, Some(by_accessor)).await;
    assert_eq!(found.unwrap().data.unwrap()["id"], "");
}

#[tokio::test]
async fn refusals_are_a_real_servers() {
    let node = unsealed().await;
    for (path, body, expected) in [
        (
            "create",
            json!({"ttl": "xyz"}),
            "time: invalid duration \"xyz\"",
        ),
        ("create", json!({"ttl": "-1h"}), "ttl must be positive"),
        (
            "create",
            json!({"num_uses": -1}),
            "number of uses cannot be negative",
        ),
        (
            "create",
            json!({"type": "bogus"}),
            "invalid 'token_type' value",
        ),
        (
            "create",
            json!({"type": "batch"}),
            "batch tokens cannot be root tokens",
        ),
        (
            "create",
            json!({"type": "batch", "num_uses": 1, "policies": ["default"]}),
            "batch tokens cannot have \"num_uses\" set",
        ),
        (
            "create",
            json!({"id": "s.bad"}),
            "custom token ID cannot have the 's.' prefix",
        ),
        (
            "create",
            json!({"id": "my.own"}),
            "custom token ID cannot have a '.' in the value",
        ),
        (
            "create",
            json!({"policies": ["response-wrapping"]}),
            "cannot assign policy \"response-wrapping\"",
        ),
        ("create/nope", json!({}), "unknown role nope"),
        ("lookup", json!({"token": "s.nonexistent"}), "bad token"),
        (
            "lookup-accessor",
            json!({"accessor": "nope"}),
            "1 error occurred:\n\t* invalid accessor\n\n",
        ),
        ("renew-self", json!({}), "invalid lease ID"),
        (
            "renew",
            json!({"token": "s.nonexistent"}),
            "token not found",
        ),
        ("revoke", json!({}), "missing token ID"),
        (
            "revoke-orphan",
            json!({"token": "s.x"}),
            "token to revoke not found",
        ),
    ] {
        let path = format!("auth/token/{path}");
        let refused = node.call(Method::Update, &path, Some(body.clone())).await;
        assert_eq!(text(refused.unwrap_err()), expected, "{path} {body}");
    }
    let everlasting = token(&node, json!({})).await;
    let renewed = node
        .call_as(
            &everlasting,
            Method::Update,
            "auth/token/renew-self",
            json!({}),
        )
        .await;
    assert_eq!(text(renewed.unwrap_err()), "lease is not renewable");
}

#[tokio::test]
async fn revoked_token_takes_its_children_and_leaves_nothing() {
    let node = unsealed().await;
    let before = entries(&node).await;
    let parent = token(&node, json!({"ttl": "1h"})).await;
    let child = create(&node, &parent, json!({"ttl": "1h"})).await;
    let child = child["client_token"].as_str().unwrap();
    let grandchild = create(
        &node,
        child,
        json!({"policies": ["default"], "id": "chosen"}),
    )
    .await;
    assert_eq!(grandchild["client_token"], "chosen");
    for token in [&parent, child, "chosen"] {
        let written = node
            .call_as(token, Method::Update, "cubbyhole/a/b", json!({"x": 1}))
            .await;
        written.unwrap();
    }
    let body = Some(json!({"token": parent}));
    let revoked = node.call(Method::Update, "auth/token/revoke", body).await;
    assert_eq!(revoked.unwrap(), Response::default());
    for token in [&parent, child, "chosen"] {
        assert!(is_refused(&node, token).await, "{token}");
    }
    assert_eq!(entries(&node).await, before);
}

// Whoever may make tokens must not be able to make some that cannot be revoked.
#[tokio::test]
async fn tokens_with_much_to_say_are_revoked_together() {
    let node = unsealed().await;
    let before = entries(&node).await;
    let parent = token(&node, json!({"ttl": "1h"})).await;
    for _ in 0..50 {
        let meta = json!({"a": "x".repeat(200_000)});
        create(&node, &parent, json!({"ttl": "1h", "meta": meta})).await;
    }
    let body = Some(json!({"token": parent}));
    let path = "auth/token/revoke";
    node.call(Method::Update, path, body).await.unwrap();
    assert_eq!(entries(&node).await, before);
}

#[tokio::test]
async fn orphans_outlive_who_made_them() {
    let node = unsealed().await;
    let parent = token(&node, json!({"ttl": "1h"})).await;
    let child = create(&node, &parent, json!({"ttl": "1h"})).await;
    let child = child["client_token"].as_str().unwrap();
    let born_free = create(&node, &parent, json!({"ttl": "1h", "no_parent": true})).await;
    assert_eq!(born_free["orphan"], true);
    let body = Some(json!({"token": parent}));
    let path = "auth/token/revoke-orphan";
    node.call(Method::Update, path, body).await.unwrap();
    assert!(is_refused(&node, &parent).await);
    assert_eq!(look_up(&node, child).await.unwrap()["orphan"], true);
    let body = Some(json!({"accessor": born_free["accessor"]}));
    let path = "auth/token/revoke-accessor";
    node.call(Method::Update, path, body).await.unwrap();
    assert!(is_refused(&node, born_free["client_token"].as_str().unwrap()).await);
}

#[tokio::test]
async fn expired_tokens_are_refused_at_once_and_removed_soon() {
    let node = unsealed().await;
    let before = entries(&node).await;
    let short = token(&node, json!({"ttl": "4s"})).await;
    let child = create(&node, &short, json!({"ttl": "1h"})).await;
    let child = child["client_token"].as_str().unwrap();
    assert!(!is_refused(&node, &short).await);
    tokio::time::sleep(Duration::from_millis(4100)).await;
    assert!(is_refused(&node, &short).await);
    await_entries(&node, &before).await;
    assert!(is_refused(&node, child).await);
}

#[tokio::test]
async fn renewed_token_lives_on() {
    let node = unsealed().await;
    let short = token(&node, json!({"ttl": "4s", "policies": ["default"]})).await;
    let renew = json!({"increment": "1h"});
    let renewed = node
        .call_as(&short, Method::Update, "auth/token/renew-self", renew)
        .await;
    assert_eq!(renewed.unwrap().auth.unwrap()["lease_duration"], 3600);
    tokio::time::sleep(Duration::from_millis(4700)).await;
    let found = look_up(&node, &short).await.unwrap();
    assert_eq!(found["creation_ttl"], 4);
    assert!(found["last_renewal_time"].is_u64());
}

/// The user's pain: a token for one use, shown by two at the same moment.
#[tokio::test]
async fn limited_token_works_as_often_as_it_says_however_many_ask_at_once() {
    let node = unsealed().await;
    let before = entries(&node).await;
    for uses in [1, 3] {
        let body = json!({"policies": ["default"], "num_uses": uses, "ttl": "1h"});
        let limited = token(&node, body).await;
        let asking = (0..12).map(|_| {
            let vault = Arc::clone(&node.vault);
            let request = request(Method::Read, SELF, Some(&limited), None);
            tokio::spawn(async move { vault.handle(request).await })
        });
        let asking: Vec<_> = asking.collect();
        let mut left = Vec::new();
        for asked in asking {
            match asked.await.unwrap() {
                Ok(found) => left.push(found.data.unwrap()["num_uses"].as_u64().unwrap()),
                Err(error) => assert!(matches!(error, VaultError::PermissionDenied), "{error}"),
            }
        }
        left.sort_unstable();
        assert_eq!(left, (0..uses).collect::<Vec<u64>>());
    }
    await_entries(&node, &before).await;
}

// The leader is lost after the first step of a revocation.
#[tokio::test]
async fn half_a_revocation_is_finished_by_whoever_is_active() {
    let node = unsealed().await;
    let before = entries(&node).await;
    let parent = token(&node, json!({"ttl": "1h"})).await;
    let child = create(&node, &parent, json!({"ttl": "1h"})).await;
    let child = child["client_token"].as_str().unwrap();
    *node.backend.next_commit().await = Some(outcome_unknown());
    let revoked = node
        .call_as(&parent, Method::Update, "auth/token/revoke-self", json!({}))
        .await;
    assert!(revoked.is_err());
    assert!(is_refused(&node, &parent).await);
    await_entries(&node, &before).await;
    assert!(is_refused(&node, child).await);
}

#[tokio::test]
async fn batch_tokens_are_stored_nowhere() {
    let node = unsealed().await;
    let maker = token(&node, json!({"ttl": "1h"})).await;
    let before = entries(&node).await;
    let body = json!({"type": "batch", "policies": ["default"], "ttl": "1h"});
    let made = create(&node, &maker, body).await;
    assert_eq!(
        (&made["accessor"], &made["token_type"]),
        (&json!(""), &json!("batch"))
    );
    assert_eq!(entries(&node).await, before);
    let batch = made["client_token"].as_str().unwrap();
    let found = look_up(&node, batch).await.unwrap();
    assert_eq!(
        (&found["type"], &found["orphan"]),
        (&json!("batch"), &json!(false))
    );
    assert!(is_refused(&node, &format!("{batch}A")).await);
    let refused = async |path: &str| {
        let refused = node.call_as(batch, Method::Update, path, json!({"a": 1}));
        text(refused.await.unwrap_err())
    };
    for (path, expected) in [
        ("auth/token/renew-self", "batch tokens cannot be renewed"),
        ("auth/token/revoke-self", "batch tokens cannot be revoked"),
        (
            "cubbyhole/a",
            "cubbyhole operations are only supported by 'service' type tokens",
        ),
    ] {
        assert_eq!(refused(path).await, expected);
    }
    // It ends with whoever made it.
    let body = Some(json!({"token": maker}));
    node.call(Method::Update, "auth/token/revoke", body)
        .await
        .unwrap();
    assert!(is_refused(&node, batch).await);
}

#[tokio::test]
async fn cubbyhole_is_its_tokens_own() {
    let node = unsealed().await;
    let other = token(&node, json!({"policies": ["default"]})).await;
    node.call(Method::Update, "cubbyhole/foo", Some(json!({"a": 1})))
        .await
        .unwrap();
    let read = node.read("cubbyhole/foo").await.unwrap();
    assert_eq!(Value::Object(read), json!({"a": 1}));
    let listed = node.call(Method::List, "cubbyhole/", None).await.unwrap();
    assert_eq!(listed.data.unwrap()["keys"], json!(["foo"]));
    for method in [Method::Read, Method::List] {
        let path = if method == Method::List {
            "cubbyhole/"
        } else {
            "cubbyhole/foo"
        };
        let found = node.call_as(&other, method, path, json!({})).await;
        assert!(matches!(found, Err(VaultError::NotFound)), "{path}");
    }
}

// Golden 03, and what a throw-away server answered.
#[tokio::test]
async fn role_says_what_its_tokens_get() {
    let node = unsealed().await;
    let role = "auth/token/roles/r1";
    let body = json!({"allowed_policies": "default", "orphan": "true", "token_period": "1h"});
    let written = node.call(Method::Update, role, Some(body)).await;
    assert_eq!(written.unwrap(), Response::default());
    assert_eq!(
        Value::Object(node.read(role).await.unwrap()),
        json!({
            "allowed_entity_aliases": null, "allowed_policies": ["default"],
            "allowed_policies_glob": [], "disallowed_policies": [],
            "disallowed_policies_glob": [], "explicit_max_ttl": 0, "name": "r1",
            "orphan": true, "path_suffix": "", "period": 0, "renewable": true,
            "token_explicit_max_ttl": 0, "token_no_default_policy": false,
            "token_period": 3600, "token_type": "default-service",
        })
    );
    let path = "auth/token/create/r1";
    let made = node.call(Method::Update, path, Some(json!({}))).await;
    let made = made.unwrap().auth.unwrap();
    assert_eq!(
        (&made["orphan"], &made["lease_duration"]),
        (&json!(true), &json!(3600))
    );
    let asked = Some(json!({"policies": ["x"]}));
    assert_eq!(
        text(node.call(Method::Update, path, asked).await.unwrap_err()),
        "token policies ([\"default\" \"x\"]) must be subset of the role's allowed policies \
         ([\"default\"]) or glob policies ([])"
    );
    let listed = node.call(Method::List, "auth/token/roles/", None).await;
    assert_eq!(listed.unwrap().data.unwrap()["keys"], json!(["r1"]));
    node.call(Method::Delete, role, None).await.unwrap();
    assert!(matches!(node.read(role).await, Err(VaultError::NotFound)));
}

#[tokio::test]
async fn leases_of_tokens() {
    let node = unsealed().await;
    let leased = token(&node, json!({"policies": ["default"], "ttl": "1h"})).await;
    let path = "sys/leases/lookup/auth/token/create/";
    let listed = node.call(Method::List, path, None).await.unwrap();
    let name = listed.data.unwrap()["keys"][0].as_str().unwrap().to_owned();
    let id = format!("auth/token/create/{name}");
    let ask = async |step: &str| {
        let body = Some(json!({"lease_id": id}));
        node.call(Method::Update, &format!("sys/leases/{step}"), body)
            .await
    };
    let found = ask("lookup").await.unwrap().data.unwrap();
    assert_eq!(
        (&found["id"], &found["renewable"]),
        (&json!(id), &json!(true))
    );
    assert_eq!(
        text(ask("renew").await.unwrap_err()),
        "tokens cannot be renewed through this endpoint"
    );
    ask("revoke").await.unwrap();
    assert!(is_refused(&node, &leased).await);
    assert_eq!(text(ask("lookup").await.unwrap_err()), "invalid lease");

    let others = [
        token(&node, json!({"ttl": "1h"})).await,
        token(&node, json!({})).await,
    ];
    let path = "sys/leases/revoke-prefix/auth/token/create";
    node.call(Method::Update, path, Some(json!({})))
        .await
        .unwrap();
    for other in others {
        assert!(is_refused(&node, &other).await);
    }
    assert!(!is_refused(&node, &node.root_token).await);
}

#[tokio::test]
async fn token_gives_no_more_than_it_has_unless_it_has_sudo() {
    let node = unsealed().await;
    for (name, capabilities) in [("maker", "\"update\""), ("officer", "\"update\", \"sudo\"")] {
        let text = format!("path \"auth/token/create\" {{ capabilities = [{capabilities}] }}");
        let path = format!("sys/policies/acl/{name}");
        let body = Some(json!({"policy": text}));
        node.call(Method::Update, &path, body).await.unwrap();
    }
    let maker = token(&node, json!({"policies": ["maker", "a"], "ttl": "1h"})).await;
    let officer = token(&node, json!({"policies": ["officer"], "ttl": "1h"})).await;
    let ask = async |token: &str, body: Value| {
        let made = node.call_as(token, Method::Update, "auth/token/create", body);
        match made.await {
            Ok(made) => made.auth.unwrap()["policies"].to_string(),
            Err(error) => text(error),
        }
    };
    let subset = "child policies must be subset of parent";
    for (body, by_maker, by_officer) in [
        (
            json!({"policies": ["a"]}),
            r#"["a","default"]"#,
            r#"["a","default"]"#,
        ),
        (json!({"policies": ["b"]}), subset, r#"["b","default"]"#),
        (
            json!({"policies": ["root"]}),
            subset,
            "root tokens may not be created without parent token being root",
        ),
        (
            json!({"policies": ["a"], "no_parent": true}),
            "root or sudo privileges required to create orphan token",
            r#"["a","default"]"#,
        ),
        (
            json!({"policies": ["a"], "period": "1h"}),
            "root or sudo privileges required to create periodic token",
            r#"["a","default"]"#,
        ),
        (
            json!({"policies": ["a"], "id": "chosen"}),
            "root or sudo privileges required to specify token id",
            r#"["a","default"]"#,
        ),
        (
            json!({}),
            r#"["a","default","maker"]"#,
            r#"["default","officer"]"#,
        ),
    ] {
        assert_eq!(ask(&maker, body.clone()).await, by_maker, "{body}");
        assert_eq!(ask(&officer, body.clone()).await, by_officer, "{body}");
    }
    // It may do that, and nothing else.
    let refused = node
        .call_as(&maker, Method::Read, "sys/mounts", json!({}))
        .await;
    assert!(matches!(refused, Err(VaultError::NotAllowed)));
}

#[tokio::test]
async fn role_keeps_all_that_it_disallows_beside_root() {
    let node = unsealed().await;
    let disallowed = json!({"disallowed_policies": "Root,admin"});
    let role = "auth/token/roles/apps";
    node.call(Method::Update, role, Some(disallowed))
        .await
        .unwrap();
    for (policy, is_given) in [("admin", false), ("app", true)] {
        let path = "auth/token/create/apps";
        let body = Some(json!({"policies": [policy]}));
        let made = node.call(Method::Update, path, body).await;
        assert_eq!(made.is_ok(), is_given, "{policy}");
    }
}

#[tokio::test]
async fn token_that_renews_itself_all_the_time_is_revoked_at_once() {
    let node = Arc::new(unsealed().await);
    let token = token(&node, json!({"ttl": "1h"})).await;
    let renewing: Vec<_> = (0..8)
        .map(|_| {
            let (node, token) = (Arc::clone(&node), token.clone());
            tokio::spawn(async move {
                let path = "auth/token/renew-self";
                let renew = || node.call_as(&token, Method::Update, path, json!({}));
                while !matches!(renew().await, Err(VaultError::PermissionDenied)) {}
            })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let body = Some(json!({"token": token}));
    let path = "auth/token/revoke";
    node.call(Method::Update, path, body).await.unwrap();
    for renewal in renewing {
        renewal.await.unwrap();
    }
    assert!(is_refused(&node, &token).await);
}

#[tokio::test]
async fn list_is_no_longer_than_policies_allow() {
    let node = unsealed().await;
    let text = r#"path "sys/policies/acl" { capabilities = ["list"] pagination_limit = 2 }"#;
    for name in ["a", "b", "c"] {
        let path = format!("sys/policies/acl/{name}");
        let body = Some(json!({"policy": text}));
        node.call(Method::Update, &path, body).await.unwrap();
    }
    let token = token(&node, json!({"policies": ["a"]})).await;
    let path = "sys/policies/acl/";
    for (who, is_cut) in [(&token, true), (&node.root_token.to_string(), false)] {
        let listed = node.call_as(who, Method::List, path, json!({})).await;
        let keys = listed.unwrap().data.unwrap()["keys"].clone();
        assert_eq!(keys.as_array().unwrap().len() == 2, is_cut, "{keys}");
    }
}

/// A parent that may make tokens, and its child.
async fn family(node: &Node, body: Value) -> [String; 2] {
    let parent = token(node, body.clone()).await;
    let child = create(node, &parent, body).await;
    [parent, child["client_token"].as_str().unwrap().to_owned()]
}

/// The parent was marked, but the leader did not hear so in time and stayed the
/// leader: nobody looked at the lease again, and the child lived on.
#[tokio::test]
async fn revocation_of_unknown_outcome_is_finished() {
    let node = unsealed().await;
    let before = entries(&node).await;
    let [parent, child] = family(&node, json!({"ttl": "1h"})).await;
    // Their leases are looked at once because they are new.
    node.vault.tokens.end_what_is_due().await.unwrap();
    *node.backend.next_commit().await = Some(outcome_unknown());
    let revoked = node.call_as(&parent, Method::Update, "auth/token/revoke-self", json!({}));
    revoked.await.unwrap_err();
    await_entries(&node, &before).await;
    assert!(is_refused(&node, &child).await);
}

/// Both leases were found due, then the child's was renewed: having been looked at
/// already, it was passed over among its parent's children.
#[tokio::test]
async fn child_that_is_renewed_at_the_last_moment_ends_with_its_parent() {
    let node = unsealed().await;
    let family = family(&node, json!({"ttl": "1h"})).await;
    let session = node.vault.storage.session().await.unwrap();
    let mut names = Vec::new();
    for text in &family {
        let found = node.vault.tokens.live_token(&session, text).await.unwrap();
        names.push(found.unwrap().name.to_string());
    }
    // Leaves the parent's lease due and the child's not.
    *node.backend.next_commit().await = Some(outcome_unknown());
    let parent = names[..1].to_vec();
    node.vault
        .tokens
        .revoke_trees(parent, false)
        .await
        .unwrap_err();
    node.vault.tokens.revoke_trees(names, true).await.unwrap();
    assert!(is_refused(&node, &family[1]).await);
}

/// The next leader was asked again, and answered 403 to the revoked token.
#[tokio::test]
async fn token_that_revoked_itself_is_not_sent_to_the_next_leader() {
    let node = unsealed().await;
    let [parent, _] = family(&node, json!({"ttl": "1h"})).await;
    let first = node.backend.next_commit().await;
    let no_leader = async {
        drop(first);
        *node.backend.next_commit().await = Some(PhysicalError::NotLeader);
    };
    let revoked = node.call_as(&parent, Method::Update, "auth/token/revoke-self", json!({}));
    let (revoked, ()) = tokio::join!(revoked, no_leader);
    let error = revoked.unwrap_err();
    assert!(
        matches!(&error, VaultError::Internal(text) if text.starts_with("the token is revoked"))
    );
}
