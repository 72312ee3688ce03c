//! A join between two vaults, through a proxy that alters every message.

use std::sync::Arc;

use holdfast::http::json::decode_object;
use holdfast::physical::Backend;
use holdfast::physical::in_memory::InMemory;
use holdfast::vault::{JoinTarget, LeaderApiError};
use serde_json::{Map, Value, json};
use tokio::sync::Notify;

use super::address::check_origin;
use super::server::{CLUSTER_ADDRESS, Network, Server, runtime};

/// Five lines of JSON: the body of `sys/storage/raft/join`, then merge patches for
/// the challenge request, its response, the answer request and its response.
///
/// The leader may admit only the joiner, as it described itself and without a vote,
/// and the proxy never sees the peer keyring. An unaltered join succeeds.
pub fn join(bytes: &[u8]) {
    let mut objects: [Map<String, Value>; 5] = Default::default();
    for (object, line) in objects.iter_mut().zip(bytes.split(|byte| *byte == b'\n')) {
        let Ok(decoded) = decode_object(line) else {
            return;
        };
        *object = decoded.unwrap_or_default();
    }
    let [body, patches @ ..] = objects;
    runtime().block_on(check(body.into(), patches));
}

async fn check(body: Value, patches: [Map<String, Value>; 4]) {
    let is_unaltered = patches.iter().all(Map::is_empty);
    let proxy = Arc::new(Proxy {
        leader: Server::unsealed().await,
        patches,
        answered: Notify::new(),
    });
    let backend = InMemory::beside(&proxy.leader.backend, "joiner");
    let joiner = Server::uninitialized(backend, Network(Some(proxy.clone())));
    let response = joiner.call("", "PUT", "sys/storage/raft/join", &body).await;
    settle().await;
    assert!(
        proxy.admitted().await.is_none(),
        "admitted without the unseal key"
    );

    let key = json!({"key": proxy.leader.unseal_key});
    tokio::select! {
        biased;
        _ = joiner.call("", "PUT", "sys/unseal", &key) => {}
        // A refused joiner would retry for seconds.
        () = async { proxy.answered.notified().await; settle().await } => {}
    }
    let is_admitted = proxy.admitted().await.is_some();
    assert!(is_admitted || !joiner.backend.is_member());
    if is_unaltered && response.body()["joined"] == true {
        assert!(joiner.backend.is_member(), "an unaltered join failed");
    }
    let status = joiner
        .call("", "GET", "sys/storage/raft/join/status", &Value::Null)
        .await;
    assert_eq!(status.status(), 200);
}

/// Runs background tasks until they wait for a timer.
async fn settle() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

pub struct Proxy {
    leader: Server,
    patches: [Map<String, Value>; 4],
    answered: Notify,
}

impl Proxy {
    pub async fn relay(
        &self,
        target: &JoinTarget,
        path: &str,
        mut body: Value,
    ) -> Result<Map<String, Value>, LeaderApiError> {
        check_origin(&target.leader_api_addr);
        let is_answer = path.ends_with("answer");
        let patches = &self.patches[2 * usize::from(is_answer)..];
        let non_voter = body["non_voter"] == true;
        merge(body.as_object_mut().expect("an object"), &patches[0]);
        let (head, mut response) = self.leader.call("", "PUT", path, &body).await.into_parts();
        assert!(!head.status.is_server_error(), "{response}");
        if is_answer {
            assert_eq!(
                self.admitted().await,
                (head.status == 200).then_some(non_voter)
            );
            self.answered.notify_one();
        }
        let Value::Object(mut data) = response["data"].take() else {
            return Err(LeaderApiError::Refused {
                status: head.status.as_u16(),
                text: response.to_string(),
            });
        };
        assert!(
            !data.contains_key("tls_keyring"),
            "the keyring was sent in plaintext"
        );
        merge(&mut data, &patches[1]);
        Ok(data)
    }

    /// If the joiner is a member, whether it is a permanent non-voter.
    async fn admitted(&self) -> Option<bool> {
        let (_, mut servers) = self
            .leader
            .backend
            .committed_servers()
            .await
            .expect("a leader");
        servers.retain(|server| !(server.node_id == "leader" && server.voter));
        let server = servers.pop()?;
        assert!(servers.is_empty() && !server.voter);
        assert_eq!(
            (&*server.node_id, &*server.address),
            ("joiner", CLUSTER_ADDRESS)
        );
        Some(server.non_voter)
    }
}

/// A JSON merge patch: `null` removes a field, and objects merge recursively.
fn merge(object: &mut Map<String, Value>, patch: &Map<String, Value>) {
    for (name, value) in patch {
        match (object.get_mut(name), value) {
            (_, Value::Null) => drop(object.remove(name)),
            (Some(Value::Object(inner)), Value::Object(patch)) => merge(inner, patch),
            _ => drop(object.insert(name.clone(), value.clone())),
        }
    }
}
