use super::*;
use crate::barrier::STORED_ROOT_KEY_PATH;
use crate::physical::Physical as _;

async fn rotated(node: &Node, paths: &[&str]) {
    for path in paths {
        let path = format!("sys/{path}");
        let response = node.call(Method::Update, &path, None).await;
        assert_eq!(response.unwrap(), Response::default(), "{path}");
    }
}

async fn status(node: &Node) -> Value {
    Value::Object(node.read("sys/rotate/root/init").await.unwrap())
}

#[tokio::test]
async fn next_key_counts_its_term_and_leaves_what_is_stored() {
    let node = unsealed().await;
    rotated(&node, &["rotate", "rotate/keyring", "rotate/root"]).await;
    assert_eq!(node.read("sys/key-status").await.unwrap()["term"], 3);
    // The token's entry is older than all three.
    node.read("auth/token/lookup-self").await.unwrap();
    let root_token = Some(node.root_token.as_str());
    node.vault.seal(root_token).await.unwrap();
    assert!(!node.unseal(&node.shares[1..]).await.sealed);
    assert_eq!(node.read("sys/key-status").await.unwrap()["term"], 3);
}

// A standby that looks at its keyring only now and then, while keyring and root
// key are replaced in turn.
#[tokio::test]
async fn node_that_missed_several_rotations_follows() {
    let node = unsealed().await;
    let behind = node.vault.storage.keys().unwrap();
    let paths = ["rotate", "rotate/root", "rotate", "rotate/root", "rotate"];
    rotated(&node, &paths).await;
    let newest = node.backend.local();
    let opened = node.vault.seal.reopen(&behind, newest.as_ref()).await;
    let opened = opened
        .ok()
        .expect("each key is stored under the one before");
    assert_eq!(opened.barrier.keyring().active_term(), 4);
}

// The member was unsealed with the current shares, and sealed itself when it caught up.
#[tokio::test]
async fn node_that_missed_rotations_long_ago_follows_with_its_shares() {
    let node = unsealed().await;
    let behind = node.vault.storage.keys().unwrap();
    rotated(&node, &["rotate", "rotate/root"]).await;
    let session = node.vault.storage.session().await.unwrap();
    let mut batch = session.batch();
    batch.delete(&crate::barrier::upgrade_path(1));
    node.vault.storage.commit(batch).await.unwrap();
    let newest = node.backend.local();
    assert!(
        node.vault
            .seal
            .reopen(&behind, newest.as_ref())
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn new_shares_are_given_for_the_old_ones() {
    let node = unsealed().await;
    let nothing = json!({"started": false, "t": 0, "n": 0, "required": 2});
    assert_eq!(status(&node).await, nothing);
    let begin = |body: Value| node.call(Method::Update, "sys/rotate/root/init", Some(body));
    let senseless = begin(json!({"secret_shares": 3, "secret_threshold": 1})).await;
    assert!(text(senseless.unwrap_err()).contains("threshold must be greater than one"));
    let wanted = json!({"secret_shares": 5, "secret_threshold": 4});
    let begun = begin(wanted.clone()).await.unwrap().data.unwrap();
    assert_eq!((&begun["t"], &begun["n"]), (&json!(4), &json!(5)));
    let again = text(begin(wanted).await.unwrap_err());
    assert_eq!(again, "rotation already in progress");

    let give = async |nonce: &Value, share: &[u8]| {
        let body = json!({"nonce": nonce, "key": BASE64.encode(share)});
        let path = "sys/rotate/root/update";
        node.call(Method::Update, path, Some(body)).await
    };
    let nonce = &begun["nonce"];
    let refused = text(give(&json!("x"), &node.shares[0]).await.unwrap_err());
    assert!(refused.starts_with("incorrect nonce supplied"), "{refused}");
    // A wrong one is found out by what the shares open: all are forgotten.
    give(nonce, &node.shares[0]).await.unwrap();
    let twice = text(give(nonce, &node.shares[0]).await.unwrap_err());
    assert_eq!(
        twice,
        "given key has already been provided during this rotation"
    );
    let mut wrong = node.shares[1].to_vec();
    wrong[0] ^= 1;
    let refused = text(give(nonce, &wrong).await.unwrap_err());
    assert!(refused.starts_with("failed to read root key"), "{refused}");
    assert_eq!(status(&node).await["progress"], 0);

    give(nonce, &node.shares[2]).await.unwrap();
    let done = give(nonce, &node.shares[1]).await.unwrap().data.unwrap();
    assert_eq!(done["complete"], true);
    assert_eq!(status(&node).await["started"], false);
    let new: Vec<_> = done["keys_base64"].as_array().unwrap().iter().collect();
    assert_eq!(new.len(), 5);

    node.vault.seal(Some(&node.root_token)).await.unwrap();
    let seal = node.vault.seal_status().await;
    assert_eq!((seal.threshold, seal.shares), (4, 5));
    for share in &new[1..] {
        node.vault
            .unseal(key(share.as_str().unwrap()))
            .await
            .unwrap();
    }
    node.read("auth/token/lookup-self").await.unwrap();
}

async fn give(node: &Node, step: &str, nonce: &Value, share: &str) -> Result<Value, String> {
    let body = json!({"nonce": nonce, "key": share});
    let path = format!("sys/rotate/root/{step}");
    let response = node.call(Method::Update, &path, Some(body)).await;
    response
        .map(|response| Value::Object(response.data.unwrap()))
        .map_err(text)
}

/// New shares that wait to be given back: them, and the nonce for it.
async fn unverified(node: &Node) -> (Vec<String>, Value) {
    let wanted = json!({"secret_shares": 3, "secret_threshold": 2, "require_verification": true});
    let begun = node
        .call(Method::Update, "sys/rotate/root/init", Some(wanted))
        .await;
    let begun = begun.unwrap().data.unwrap();
    let mut told = Value::Null;
    for share in &node.shares[..2] {
        let given = give(node, "update", &begun["nonce"], &BASE64.encode(share)).await;
        told = given.unwrap();
    }
    assert_eq!(told["verification_required"], true);
    let shares = told["keys_base64"].as_array().unwrap().iter();
    let shares = shares.map(|share| share.as_str().unwrap().to_owned());
    (shares.collect(), told["verification_nonce"].clone())
}

#[tokio::test]
async fn new_shares_to_be_verified_are_in_force_once_enough_came_back() {
    let node = unsealed().await;
    let (new, nonce) = unverified(&node).await;
    let old = BASE64.encode(&node.shares[1]);
    let late = give(&node, "update", &status(&node).await["nonce"], &old).await;
    assert!(late.unwrap_err().contains("verification must be performed"));

    // Old ones prove nothing, and what was given is forgotten with its nonce.
    give(&node, "verify", &nonce, &new[0]).await.unwrap();
    let twice = give(&node, "verify", &nonce, &new[0]).await.unwrap_err();
    assert!(twice.ends_with("already been provided during this verify operation"));
    let wrong = give(&node, "verify", &nonce, &old).await.unwrap_err();
    assert!(wrong.starts_with("rotation verification failed"), "{wrong}");
    let stale = give(&node, "verify", &nonce, &new[0]).await.unwrap_err();
    assert!(stale.starts_with("incorrect nonce supplied"), "{stale}");

    // Until then the old ones open the seal.
    let again = node.read("sys/rotate/root/verify").await.unwrap();
    assert_eq!(
        (&again["started"], &again["progress"]),
        (&json!(true), &json!(0))
    );
    give(&node, "verify", &again["nonce"], &new[2])
        .await
        .unwrap();
    let stored = node.backend.local().value(STORED_ROOT_KEY_PATH).await;
    let stored = stored.unwrap().unwrap();
    let done = give(&node, "verify", &again["nonce"], &new[0]).await;
    assert_eq!(done.unwrap()["complete"], true);
    let replaced = node.backend.local().value(STORED_ROOT_KEY_PATH).await;
    assert_ne!(replaced.unwrap().unwrap(), stored);
    // Who did not get that answer asks again.
    let late = give(&node, "verify", &again["nonce"], &new[0]).await;
    assert!(late.unwrap_err().contains("may be in effect"));

    node.vault.seal(Some(&node.root_token)).await.unwrap();
    for share in &new[1..] {
        node.vault.unseal(key(share)).await.unwrap();
    }
    node.read("auth/token/lookup-self").await.unwrap();
}

// The story: the last answer got lost, and with it all new shares.
#[tokio::test]
async fn new_shares_that_nobody_received_leave_the_old_ones_in_force() {
    let node = unsealed().await;
    unverified(&node).await;
    let canceled = node.call(Method::Delete, "sys/rotate/root/init", None);
    assert_eq!(canceled.await.unwrap(), Response::default());
    let nothing = node.read("sys/rotate/root/verify").await.unwrap_err();
    assert_eq!(text(nothing), "no rotation configuration found");
    node.vault.seal(Some(&node.root_token)).await.unwrap();
    assert!(!node.unseal(&node.shares[1..]).await.sealed);
}

// The story: the leader was lost while it put new shares in force. Whoever gave
// the last of the old ones has the only copy.
#[tokio::test]
async fn new_shares_that_may_be_in_force_are_told_with_a_warning() {
    let node = unsealed().await;
    let (init, update) = ("sys/rotate/root/init", "sys/rotate/root/update");
    let wanted = json!({"secret_shares": 1, "secret_threshold": 1});
    let begun = node.call(Method::Update, init, Some(wanted)).await;
    let nonce = &begun.unwrap().data.unwrap()["nonce"];
    let old = node.shares.iter().map(|share| BASE64.encode(share));
    let old: Vec<_> = old.collect();
    give(&node, "update", nonce, &old[0]).await.unwrap();
    let mut commit = node.backend.next_commit().await;
    let meanwhile = async {
        let third = give(&node, "update", nonce, &old[2]).await.unwrap_err();
        let canceled = node.call(Method::Delete, init, None).await;
        for refused in [third, text(canceled.unwrap_err())] {
            assert!(refused.starts_with("enough key shares were already provided"));
        }
        *commit = Some(outcome_unknown());
        drop(commit);
    };
    let body = json!({"nonce": nonce, "key": old[1]});
    let last = node.call(Method::Update, update, Some(body));
    let (last, ()) = tokio::join!(last, meanwhile);
    let last = last.unwrap();
    assert!(last.warnings[0].starts_with("the new keys may or may not be in effect"));
    assert_eq!(last.data.as_ref().unwrap()["verification_required"], true);

    node.vault.seal(Some(&node.root_token)).await.unwrap();
    let new = &last.data.unwrap()["keys_base64"][0];
    let status = node.vault.unseal(key(new.as_str().unwrap())).await;
    assert!(!status.unwrap().sealed);
}

#[tokio::test]
async fn what_waits_for_shares_ends_when_others_turn_out_to_be_in_force() {
    let node = unsealed().await;
    let attempt = "sys/generate-root-token/attempt";
    node.call(Method::Update, attempt, None).await.unwrap();
    let (new, nonce) = unverified(&node).await;
    give(&node, "verify", &nonce, &new[0]).await.unwrap();
    *node.backend.next_commit().await = Some(outcome_unknown());
    let lost = give(&node, "verify", &nonce, &new[1]).await.unwrap_err();
    assert!(lost.starts_with("the new keys may or may not be in effect"));
    // The next look at the storage tells.
    assert_eq!(node.read(attempt).await.unwrap()["started"], false);
    assert_eq!(status(&node).await["started"], false);
    let late = give(&node, "verify", &nonce, &new[1]).await.unwrap_err();
    assert!(late.starts_with("no rotation in progress"), "{late}");
}

#[tokio::test]
async fn older_names_answer_without_envelope_and_with_every_field() {
    let node = unsealed().await;
    let ask = async |method, step: &str, body: Value| {
        let body = (method == Method::Update).then_some(body);
        let path = format!("sys/rekey/{step}");
        let response = node.call(method, &path, body).await.unwrap();
        assert_eq!(response.shape, Shape::Bare);
        Value::Object(response.data.unwrap_or_default())
    };
    let nothing = ask(Method::Read, "init", json!({})).await;
    let expected = json!({
        "nonce": "", "started": false, "t": 0, "n": 0, "progress": 0, "required": 2,
        "pgp_fingerprints": null, "backup": false, "verification_required": false,
    });
    assert_eq!(nothing, expected);
    let shares = json!({"secret_shares": 1, "secret_threshold": 1});
    let mut begun = ask(Method::Update, "init", shares).await;
    let nonce = begun["nonce"].take();
    let expected = json!({
        "nonce": null, "started": true, "t": 1, "n": 1, "progress": 0, "required": 2,
        "pgp_fingerprints": null, "backup": false, "verification_required": false,
    });
    assert_eq!(begun, expected);
    let mut told = Value::Null;
    for share in &node.shares[..2] {
        let body = json!({"nonce": nonce, "key": hex::encode(share)});
        told = ask(Method::Update, "update", body).await;
    }
    for each_time_another in ["keys", "keys_base64", "nonce"] {
        told[each_time_another].take();
    }
    let expected = json!({
        "nonce": null, "complete": true, "keys": null, "keys_base64": null,
        "pgp_fingerprints": null, "backup": false, "verification_required": false,
    });
    assert_eq!(told, expected);
    assert_eq!(ask(Method::Delete, "init", json!({})).await, json!({}));
}

#[tokio::test]
async fn backup_of_shares_is_never_found() {
    let node = unsealed().await;
    for path in ["sys/rotate/root/backup", "sys/rekey/backup"] {
        let none = node.read(path).await.unwrap_err();
        assert_eq!(text(none), "no backed-up keys found");
        let deleted = node.call(Method::Delete, path, None).await;
        assert_eq!(deleted.unwrap().data, None);
    }
}

/// New shares were in force before their wrapped reply was stored. When leadership
/// moved in between, nobody ever saw them.
#[tokio::test]
async fn new_shares_are_wrapped_only_if_they_await_verification() {
    for is_verified in [false, true] {
        let node = unsealed().await;
        let wanted = json!({
            "secret_shares": 3, "secret_threshold": 2, "require_verification": is_verified,
        });
        let begun = node.call(Method::Update, "sys/rotate/root/init", Some(wanted));
        let nonce = begun.await.unwrap().data.unwrap()["nonce"].clone();
        let first = BASE64.encode(&node.shares[0]);
        give(&node, "update", &nonce, &first).await.unwrap();
        let body = json!({"nonce": nonce, "key": BASE64.encode(&node.shares[1])});
        let token = Some(node.root_token.as_str());
        let mut last = request(
            Method::Update,
            "sys/rekey/update",
            token,
            Some(object(body)),
        );
        last.wrap_ttl = Some(std::time::Duration::from_secs(60));
        let told = node.vault.handle(last).await;
        if is_verified {
            assert!(told.unwrap().data.unwrap()["wrap_info"].is_object());
        } else {
            assert!(text(told.unwrap_err()).contains("only with require_verification"));
            assert_eq!(status(&node).await["progress"], 1);
        }
        node.vault.seal(token).await.unwrap();
        assert!(!node.unseal(&node.shares[1..]).await.sealed);
    }
}

async fn key_status(node: &Node, field: &str) -> u64 {
    node.read("sys/key-status").await.unwrap()[field]
        .as_u64()
        .unwrap()
}

/// Uses the key `count` times, lets the node react, and returns the active term.
async fn term_after(node: &Node, count: u64) -> u64 {
    let held = node.vault.storage.session().await.unwrap().unsealed;
    held.barrier.add_encryptions(count);
    crate::vault::seal::key_rotation::maintain(&node.vault.seal, &mut false)
        .await
        .unwrap();
    key_status(node, "term").await
}

async fn configure(node: &Node, body: Value) {
    let path = "sys/rotate/config";
    node.call(Method::Update, path, Some(body)).await.unwrap();
}

#[tokio::test]
async fn key_rotates_at_max_operations_counted_across_seals() {
    let node = unsealed().await;
    configure(&node, json!({"max_operations": 1_000_000})).await;
    assert_eq!(term_after(&node, 600_000).await, 1);
    node.vault.seal(Some(&node.root_token)).await.unwrap();
    node.unseal(&node.shares[1..]).await;
    rotated(&node, &["rotate/root"]).await;
    assert_eq!(term_after(&node, 300_000).await, 1);
    assert_eq!(term_after(&node, 100_000).await, 2);
    assert!(key_status(&node, "encryptions").await < 1000);
    configure(&node, json!({"enabled": false})).await;
    assert_eq!(term_after(&node, 2_000_000).await, 2);
    configure(&node, json!({"enabled": true})).await;
    assert_eq!(term_after(&node, 0).await, 3);
}

// The answer to a challenge used to be valid for as long as the leader's process ran.
#[tokio::test]
async fn challenge_answered_with_retired_shares_admits_nobody() {
    let node = unsealed().await;
    let challenge = super::join::real_challenge(&node).await;
    let keys = node.vault.storage.keys().unwrap();
    let answer = BASE64.encode(keys.unseal_key.open(&challenge).unwrap());
    let wanted = json!({"secret_shares": 1, "secret_threshold": 1});
    let begun = node.call(Method::Update, "sys/rotate/root/init", Some(wanted));
    let nonce = &begun.await.unwrap().data.unwrap()["nonce"];
    for share in &node.shares[..2] {
        let share = BASE64.encode(share);
        give(&node, "update", nonce, &share).await.unwrap();
    }
    let body = json!({
        "server_id": "node2", "cluster_addr": "node2:8201", "incarnation": 1, "answer": answer,
    });
    let path = "sys/storage/raft/bootstrap/answer";
    let request = request(Method::Update, path, None, Some(object(body)));
    let admitted = node.vault.handle(request).await.map(drop).map_err(text);
    assert_eq!(admitted, Err("invalid answer given".to_owned()));
}
