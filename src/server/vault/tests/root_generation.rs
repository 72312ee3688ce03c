use base64::engine::general_purpose::STANDARD_NO_PAD;

use super::*;
use crate::barrier::{RootKey, STORED_ROOT_KEY_PATH, UnsealKey};
use crate::physical::Physical as _;
use crate::types::{Operation, Transaction};

const ATTEMPT: &str = "sys/generate-root-token/attempt";
const UPDATE: &str = "sys/generate-root-token/update";

async fn begun(node: &Node, body: Value) -> Result<Value, String> {
    let response = node.call(Method::Update, ATTEMPT, Some(body)).await;
    response
        .map(|response| Value::Object(response.data.unwrap()))
        .map_err(text)
}

async fn give(node: &Node, nonce: &Value, share: &[u8]) -> Result<Value, String> {
    let body = json!({"nonce": nonce, "key": BASE64.encode(share)});
    let response = node.call(Method::Update, UPDATE, Some(body)).await;
    response
        .map(|response| Value::Object(response.data.unwrap()))
        .map_err(text)
}

fn unmasked(masked: &Value, one_time_password: &Value) -> String {
    let masked = STANDARD_NO_PAD.decode(masked.as_str().unwrap()).unwrap();
    let password = one_time_password.as_str().unwrap().bytes();
    let bytes = masked.into_iter().zip(password);
    let bytes = bytes.map(|(left, right)| left ^ right).collect();
    String::from_utf8(bytes).unwrap()
}

async fn may_everything(node: &Node, token: &str) -> bool {
    let lookup = request(Method::Read, "auth/token/lookup-self", Some(token), None);
    let found = node.vault.handle(lookup).await;
    found.is_ok_and(|found| found.data.unwrap()["policies"] == json!(["root"]))
}

#[tokio::test]
async fn holders_of_enough_shares_make_another_root_token() {
    let node = unsealed().await;
    let idle = node.read(ATTEMPT).await.unwrap();
    let recorded = json!({
        "complete": false, "otp": "", "otp_length": 26, "progress": 0, "required": 2,
        "started": false,
    });
    assert_eq!(Value::Object(idle), recorded);

    let begun_once = begun(&node, json!({})).await.unwrap();
    let (nonce, password) = (&begun_once["nonce"], &begun_once["otp"]);
    assert_eq!(password.as_str().unwrap().len(), 26);
    assert_eq!(node.read(ATTEMPT).await.unwrap()["otp"], "", "told once");
    let again = begun(&node, json!({})).await.unwrap_err();
    assert_eq!(
        again,
        "root generation already in progress for this namespace"
    );

    let first = give(&node, nonce, &node.shares[2]).await.unwrap();
    assert_eq!(
        (&first["progress"], &first["complete"]),
        (&json!(1), &json!(false))
    );
    let last = give(&node, nonce, &node.shares[0]).await.unwrap();
    assert_eq!(
        (&last["progress"], &last["complete"]),
        (&json!(2), &json!(true))
    );
    let token = unmasked(&last["encoded_token"], password);
    assert!(token.starts_with("s.") && token.len() == 26);
    assert!(may_everything(&node, &token).await);
    assert!(
        may_everything(&node, &node.root_token).await,
        "the first stays"
    );
    let late = give(&node, nonce, &node.shares[0]).await.unwrap_err();
    assert_eq!(late, "no root generation in progress");
}

#[tokio::test]
async fn one_time_password_may_be_chosen_and_is_not_repeated() {
    let node = unsealed().await;
    for (body, refusal) in [
        (json!({"otp": "short"}), "OTP string has incorrect length"),
        (json!({"pgp_key": "mQ=="}), "pgp_key is not supported"),
    ] {
        let refused = begun(&node, body).await.unwrap_err();
        assert!(refused.starts_with(refusal), "{refused}");
    }
    let chosen = json!("abcdefghijklmnopqrstuvwxyz");
    let begun = begun(&node, json!({"otp": chosen})).await.unwrap();
    assert_eq!(begun["otp"], "");
    give(&node, &begun["nonce"], &node.shares[0]).await.unwrap();
    let last = give(&node, &begun["nonce"], &node.shares[1]).await;
    let token = unmasked(&last.unwrap()["encoded_token"], &chosen);
    assert!(may_everything(&node, &token).await);
}

// Nobody learns which of them was wrong.
#[tokio::test]
async fn wrong_share_voids_those_given_and_nothing_else() {
    let node = unsealed().await;
    let begun = begun(&node, json!({})).await.unwrap();
    let nonce = &begun["nonce"];
    let mut wrong = node.shares[0].to_vec();
    wrong[3] ^= 1;
    for shares in [[&wrong, &*node.shares[1]], [&*node.shares[1], &wrong]] {
        give(&node, nonce, shares[0]).await.unwrap();
        let refused = give(&node, nonce, shares[1]).await.unwrap_err();
        assert!(refused.starts_with("root generation aborted"), "{refused}");
        assert_eq!(node.read(ATTEMPT).await.unwrap()["progress"], 0);
    }
    let stranger = give(&node, &json!("x"), &node.shares[0]).await.unwrap_err();
    assert!(stranger.starts_with("incorrect nonce supplied"));
    let short = give(&node, nonce, b"short").await.unwrap_err();
    assert_eq!(short, "invalid key: key is shorter than minimum 16 bytes");
    let canceled = node.call(Method::Delete, ATTEMPT, None).await;
    assert_eq!(canceled.unwrap(), Response::default());
    let late = give(&node, nonce, &node.shares[0]).await.unwrap_err();
    assert_eq!(late, "no root generation in progress");
}

// The story: the leader was lost while it made the token.
#[tokio::test]
async fn token_that_may_have_been_made_takes_the_shares_again() {
    let node = unsealed().await;
    let begun = begun(&node, json!({})).await.unwrap();
    let nonce = &begun["nonce"];
    give(&node, nonce, &node.shares[0]).await.unwrap();
    let mut commit = node.backend.next_commit().await;
    let meanwhile = async {
        let third = give(&node, nonce, &node.shares[2]).await.unwrap_err();
        let canceled = node.call(Method::Delete, ATTEMPT, None).await;
        for refused in [third, text(canceled.unwrap_err())] {
            assert!(refused.starts_with("enough key shares were already provided"));
        }
        *commit = Some(outcome_unknown());
        drop(commit);
    };
    let (last, ()) = tokio::join!(give(&node, nonce, &node.shares[1]), meanwhile);
    let lost = last.unwrap_err();
    assert!(lost.ends_with("provide the key shares again"), "{lost}");

    give(&node, nonce, &node.shares[2]).await.unwrap();
    let last = give(&node, nonce, &node.shares[1]).await.unwrap();
    let token = unmasked(&last["encoded_token"], &begun["otp"]);
    assert!(may_everything(&node, &token).await);
}

// The attack: whoever writes to the storage, a database perhaps, replaces the
// root key that the shares open by one that shares of their own open.
#[tokio::test]
async fn shares_of_a_root_key_that_was_put_into_storage_make_no_token() {
    let node = unsealed().await;
    let own = UnsealKey::generate();
    let operation = Operation::Put {
        key: STORED_ROOT_KEY_PATH.to_owned(),
        value: own.seal_root_key(&RootKey::generate()),
    };
    let planted = Transaction {
        operations: vec![operation],
        ..Transaction::default()
    };
    node.backend.commit(planted).await.unwrap();
    let begun = begun(&node, json!({})).await.unwrap();
    let fill = |bytes: &mut [u8]| aws_lc_rs::rand::fill(bytes).is_ok();
    let shares = crate::seal::split(own.as_bytes(), 2, 2, fill).unwrap();
    give(&node, &begun["nonce"], &shares[0]).await.unwrap();
    let refused = give(&node, &begun["nonce"], &shares[1]).await.unwrap_err();
    assert!(refused.starts_with("root generation aborted"), "{refused}");
}

#[tokio::test]
async fn new_shares_end_what_waits_for_old_ones() {
    let node = unsealed().await;
    let begun = begun(&node, json!({})).await.unwrap();
    give(&node, &begun["nonce"], &node.shares[0]).await.unwrap();
    let wanted = json!({"secret_shares": 1, "secret_threshold": 1});
    let rotation = node.call(Method::Update, "sys/rotate/root/init", Some(wanted));
    let nonce = rotation.await.unwrap().data.unwrap()["nonce"].clone();
    for share in &node.shares[..2] {
        let body = json!({"nonce": nonce, "key": BASE64.encode(share)});
        let given = node.call(Method::Update, "sys/rotate/root/update", Some(body));
        given.await.unwrap();
    }
    assert_eq!(node.read(ATTEMPT).await.unwrap()["started"], false);
}

#[tokio::test]
async fn no_token_is_needed_only_where_the_listener_has_it_so() {
    let node = unsealed().await;
    let ask = async |method, path: &str, body: Value, may_generate_root| {
        let body = (method == Method::Update).then(|| object(body));
        let request = Request {
            may_generate_root,
            ..request(method, path, None, body)
        };
        node.vault.handle(request).await
    };
    let (attempt, update) = ("sys/generate-root/attempt", "sys/generate-root/update");
    for (method, path) in [
        (Method::Read, attempt),
        (Method::Update, attempt),
        (Method::Delete, attempt),
        (Method::Update, update),
    ] {
        let refused = ask(method, path, json!({}), false).await;
        assert!(matches!(refused, Err(VaultError::SwitchedOff)), "{path}");
    }
    for path in [ATTEMPT, "sys/generate-root/other", "sys/rotate/root/init"] {
        let refused = ask(Method::Read, path, json!({}), true).await;
        assert!(
            matches!(refused, Err(VaultError::PermissionDenied)),
            "{path}"
        );
    }
    let begun = ask(Method::Update, attempt, json!({}), true).await.unwrap();
    assert_eq!(begun.shape, Shape::Bare);
    let begun = begun.data.unwrap();
    let mut last = Map::new();
    for share in &node.shares[1..] {
        let body = json!({"nonce": begun["nonce"], "key": hex::encode(share)});
        let given = ask(Method::Update, update, body, true).await;
        last = given.unwrap().data.unwrap();
    }
    let token = unmasked(&last["encoded_root_token"], &begun["otp"]);
    assert!(may_everything(&node, &token).await);
}
