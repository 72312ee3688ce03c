//! The peers' keyring: who is told it, and renewing it on request.

use super::*;
use crate::barrier::UnsealKey;
use crate::membership::Keyring;
use crate::membership::challenge::{Answer, Claim};
use crate::vault::storage::{Batch, CLUSTER_INFO};

/// A leader with a keyring that could be used, one share, and its API.
pub(super) async fn leader(plain_keyring_over_http: bool) -> Node {
    let backend = InMemory::new("node1");
    let options = VaultOptions {
        plain_keyring_over_http,
        ..VaultOptions::default()
    };
    let parts = VaultParts {
        leader_api: Arc::new(Directory::default()),
        generate_peer_keyring: || {
            let keyring = crate::peer::generate_keyring();
            keyring.expect("a keyring").to_vec()
        },
        scratch: Arc::default(),
    };
    let vault = Vault::with_parts(Arc::clone(&backend) as Arc<dyn Backend>, options, parts);
    let request = InitRequest {
        secret_shares: 1,
        secret_threshold: 1,
        unsupported: Vec::new(),
    };
    let response = vault.init(request).await.unwrap();
    let node = Node {
        vault,
        backend,
        shares: response.shares,
        root_token: response.root_token.to_string(),
    };
    node.unseal(&node.shares).await;
    node
}

/// What a joiner is answered that sends the answer itself.
async fn answer(leader: &Node, is_private: bool) -> Map<String, Value> {
    let answer = |answer: &Answer| object(json!({"answer": BASE64.encode(answer.as_slice())}));
    join(leader, is_private, answer).await
}

async fn join(
    leader: &Node,
    is_private: bool,
    show: impl Fn(&Answer) -> Map<String, Value>,
) -> Map<String, Value> {
    let step = |name: &str, body: Value| Request {
        is_private,
        ..request(
            Method::Update,
            &format!("sys/storage/raft/bootstrap/{name}"),
            None,
            Some(object(body)),
        )
    };
    let challenge = step("challenge", json!({"server_id": "node2"}));
    let data = leader.vault.handle(challenge).await.unwrap().data.unwrap();
    let sealed = BASE64.decode(data["challenge"].as_str().unwrap()).unwrap();
    let unseal_key = UnsealKey::from_slice(&leader.shares[0]).unwrap();
    let answer = unseal_key.open(&sealed).unwrap();
    let mut body = object(json!({
        "server_id": "node2",
        "cluster_addr": "node2:8201",
        "incarnation": 7,
    }));
    body.extend(show(&Answer::new(answer[..].try_into().unwrap())));
    let answered = leader.vault.handle(step("answer", body.into())).await;
    answered.unwrap().data.unwrap()
}

#[tokio::test]
async fn joiner_is_told_the_keyring_in_the_clear_only_where_nobody_listens() {
    let careful = leader(false).await;
    let overheard = answer(&careful, false).await;
    assert!(overheard.contains_key("tls_keyring_sealed"));
    assert!(!overheard.contains_key("tls_keyring"));
    let private = answer(&careful, true).await;
    assert!(private.contains_key("tls_keyring_sealed"));
    let told = Keyring::from_value(&private["tls_keyring"]).unwrap();
    assert_eq!(told.to_stored().to_vec(), careful.backend.tls_keyring());
    let open = answer(&leader(true).await, false).await;
    assert!(open.contains_key("tls_keyring"));
}

// Whoever passes the proof on may add to it, and must gain nothing.
#[tokio::test]
async fn proof_gets_the_keyring_sealed_whatever_stands_beside_it() {
    let leader = leader(false).await;
    let prove = |answer: &Answer| {
        let claim = Claim {
            server_id: "node2",
            cluster_address: "node2:8201",
            incarnation: 7,
            non_voter: false,
        };
        let proof = BASE64.encode(claim.proof(answer));
        object(json!({"proof": proof, "answer": ""}))
    };
    let told = join(&leader, true, prove).await;
    assert!(told.contains_key("tls_keyring_sealed"));
    assert!(!told.contains_key("tls_keyring"));
}

/// Renews the key of a cluster's only member; its id, once no other is good.
pub(super) async fn renewed(node: &Node) -> Value {
    let before = node.read("sys/storage/raft/keyring").await.unwrap();
    let rotate = "sys/storage/raft/keyring/rotate";
    // The second finds one under way.
    for _ in 0..2 {
        let answered = node.call(Method::Update, rotate, None).await.unwrap();
        assert_eq!(answered, Response::default());
    }
    let settled = async {
        loop {
            let now = node.read("sys/storage/raft/keyring").await.unwrap();
            assert!(now["keys"].as_array().unwrap().len() <= 2);
            if now["phase"] == "settled" && now["active_key_id"] != before["active_key_id"] {
                return now["active_key_id"].clone();
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let limit = std::time::Duration::from_secs(60);
    tokio::time::timeout(limit, settled).await.unwrap()
}

#[tokio::test]
async fn key_is_renewed_on_request_and_storage_tells_how_far_it_is() {
    let node = leader(false).await;
    let before = node.read("sys/storage/raft/keyring").await.unwrap();
    assert_eq!(before["phase"], json!("settled"));
    assert_eq!(before["rotation_period"], json!(86_400));
    renewed(&node).await;
}

// As a cluster's founder does: whoever was opened before has the archive's id.
#[tokio::test]
async fn id_of_the_cluster_is_read_again_with_another_keyring() {
    let node = leader(false).await;
    let held = node.vault.storage.keys().unwrap();
    let mut batch = Batch::new(&held.barrier);
    batch.put(CLUSTER_INFO, br#"{"name":"c","id":"another"}"#);
    node.vault.storage.commit(batch).await.unwrap();
    renewed(&node).await;
    let status = node.vault.seal_status().await;
    assert_eq!(status.cluster_id.as_deref(), Some("another"));
}
