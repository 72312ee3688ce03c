//! A cluster that an archive founds on a node without one.

use std::fs::File;
use std::io::Write;

use super::openbao::{ARCHIVE, ROOT_TOKEN, SHARES};
use super::restores::saved;
use super::*;
use crate::physical::Physical;
use crate::vault::storage::PEER_KEYRING;

/// A node that nobody initialised.
fn founder(directory: &Arc<Directory>, node_id: &str) -> (Arc<Vault>, Arc<InMemory>) {
    let backend = InMemory::new(node_id);
    let options = VaultOptions {
        api_address: format!("http://{node_id}:8200"),
        ..VaultOptions::default()
    };
    let parts = VaultParts {
        leader_api: Arc::clone(directory) as Arc<dyn LeaderApi>,
        generate_peer_keyring: || crate::peer::generate_keyring().unwrap().to_vec(),
        scratch: Arc::default(),
    };
    let vault = Vault::with_parts(Arc::clone(&backend) as Arc<dyn Backend>, options, parts);
    (vault, backend)
}

async fn leader_with_a_secret() -> (Arc<Directory>, Node, File) {
    let directory = Arc::default();
    let node = initialized_in(&directory, 3, 2).await;
    node.unseal(&node.shares[..2]).await;
    let kv = Some(json!({"type": "kv"}));
    node.call(Method::Update, "sys/mounts/kv", kv)
        .await
        .unwrap();
    let secret = Some(json!({"n": 1}));
    node.call(Method::Update, "kv/a", secret).await.unwrap();
    let archive = saved(&node).await;
    (directory, node, archive)
}

fn again(archive: &File) -> File {
    archive.try_clone().unwrap()
}

async fn status_without_token(vault: &Arc<Vault>) -> Result<Map<String, Value>, VaultError> {
    let path = "sys/storage/raft/restore/status";
    let answered = vault.handle(request(Method::Read, path, None, None)).await;
    answered.map(|response| response.data.unwrap_or_default())
}

fn init(vault: &Arc<Vault>) -> impl Future<Output = Result<InitResponse, VaultError>> {
    vault.init(InitRequest {
        secret_shares: 1,
        secret_threshold: 1,
        unsupported: Vec::new(),
    })
}

#[tokio::test]
async fn archive_founds_another_cluster_that_its_shares_unseal() {
    let (directory, former, archive) = leader_with_a_secret().await;
    let (vault, backend) = founder(&directory, "node2");
    assert_eq!(status_without_token(&vault).await.unwrap()["phase"], "none");
    let restored = vault.snapshot_restore(None, archive, false).await;
    restored.unwrap();

    let status = vault.seal_status().await;
    assert!(status.initialized && status.sealed);
    assert_eq!((status.threshold, status.shares), (2, 3));
    let told = status_without_token(&vault).await.unwrap();
    assert_eq!(
        (&told["phase"], &told["founds"]),
        (&json!("done"), &json!(true))
    );
    // Nobody can read the archive's keys of the cluster port, not even encrypted.
    let stored = backend.local().value(PEER_KEYRING).await.unwrap();
    assert!(stored.is_none());

    let status = unseal(&vault, &former.shares[1..]).await;
    assert!(!status.sealed);
    let old = former.vault.seal_status().await;
    assert_eq!(status.cluster_name, old.cluster_name);
    assert_ne!(status.cluster_id, old.cluster_id);
    assert_ne!(backend.cluster_id(), former.backend.cluster_id());
    let keyring = backend.tls_keyring();
    crate::membership::Keyring::parse(&keyring).unwrap();

    let founded = Node {
        vault,
        backend,
        ..former
    };
    assert_eq!(founded.read("kv/a").await.unwrap()["n"], 1);
    // Sealed and unsealed again it is still the same cluster.
    founded.vault.seal(Some(&founded.root_token)).await.unwrap();
    assert!(matches!(
        status_without_token(&founded.vault).await,
        Ok(status) if status["founds"] == true
    ));
    let later = founded.unseal(&founded.shares[..2]).await;
    assert_eq!(later.cluster_id, status.cluster_id);
    assert_eq!(founded.backend.tls_keyring(), keyring);
}

// As OpenBao: name and id are entries of the state, and clients see those that
// were restored. Whose member a node is does not hang on them.
#[tokio::test]
async fn cluster_that_restores_an_archive_is_called_as_the_archives() {
    let (directory, former, archive) = leader_with_a_secret().await;
    let (vault, backend) = founder(&directory, "node2");
    let founded = vault.snapshot_restore(None, again(&archive), false).await;
    founded.unwrap();
    let own = unseal(&vault, &former.shares[..2]).await.cluster_id;
    let (members, keyring) = (backend.cluster_id(), backend.tls_keyring());

    let token = Some(former.root_token.as_str());
    vault.snapshot_restore(token, archive, false).await.unwrap();
    let status = vault.seal_status().await;
    let former = former.vault.seal_status().await;
    assert!(!status.sealed && status.cluster_id != own);
    assert_eq!(status.cluster_id, former.cluster_id);
    assert_eq!(vault.health().await.cluster_id, former.cluster_id);
    assert_eq!(
        (backend.cluster_id(), backend.tls_keyring()),
        (members, keyring)
    );
}

// Otherwise a sealed node would go on leading a cluster whose keys it forgot.
#[tokio::test]
async fn first_unseal_that_fails_leaves_a_founder_out_of_raft() {
    let (directory, former, archive) = leader_with_a_secret().await;
    let (vault, backend) = founder(&directory, "node2");
    vault.snapshot_restore(None, archive, false).await.unwrap();
    unseal(&vault, &former.shares[..1]).await;
    *backend.next_commit().await = Some(outcome_unknown());
    let last = key(&BASE64.encode(&former.shares[1]));
    vault.unseal(last).await.unwrap_err();
    assert!(vault.seal_status().await.sealed && !backend.is_running());
    assert!(!unseal(&vault, &former.shares[..2]).await.sealed);
    assert!(backend.is_running());
}

#[tokio::test]
async fn openbaos_archive_founds_a_cluster_with_and_without_force() {
    for force in [false, true] {
        let (vault, backend) = founder(&Arc::default(), "node1");
        let mut archive = tempfile::tempfile().unwrap();
        archive.write_all(ARCHIVE).unwrap();
        let restored = vault.snapshot_restore(None, archive, force).await;
        restored.unwrap();
        for share in SHARES {
            vault.unseal(key(share)).await.unwrap();
        }
        let node = Node {
            vault,
            backend,
            shares: Vec::new(),
            root_token: ROOT_TOKEN.to_owned(),
        };
        assert_eq!(node.read("kv/app/two").await.unwrap()["value"], "second");
    }
}

#[tokio::test]
async fn one_cluster_at_a_time_is_founded() {
    let (directory, former, archive) = leader_with_a_secret().await;
    let (vault, _) = founder(&directory, "node2");
    let accepted = vault.snapshot_accept(None, again(&archive), false).await;
    let accepted = accepted.unwrap();
    let second = vault.snapshot_restore(None, again(&archive), true).await;
    let begun = init(&vault).await.map(drop);
    let joined = vault.join(JoinBody {
        leader_api_addr: "http://node1:8200".to_owned(),
        ..JoinBody::default()
    });
    for refused in [second, begun, joined.await.map(drop)] {
        let refused = text(refused.unwrap_err());
        assert!(refused.starts_with("a restore is in progress"), "{refused}");
    }
    vault.snapshot_apply(accepted).await.unwrap();
    assert!(matches!(
        init(&vault).await,
        Err(VaultError::AlreadyInitialized)
    ));
    // It is a cluster now: its state is replaced by who has its token.
    assert!(matches!(vault.may_found().await, Err(VaultError::Sealed)));
    let third = vault.snapshot_restore(None, again(&archive), true).await;
    assert!(matches!(third, Err(VaultError::Sealed)));
    unseal(&vault, &former.shares[..2]).await;
    let fourth = vault.snapshot_restore(None, archive, true).await;
    assert!(matches!(fourth, Err(VaultError::PermissionDenied)));
}

#[tokio::test]
async fn archive_founds_no_cluster_beside_a_living_one() {
    let (directory, former, archive) = leader_with_a_secret().await;
    let (vault, _) = founder(&directory, "node2");
    let target = JoinTarget {
        leader_api_addr: "http://node1:8200".to_owned(),
        ..JoinTarget::default()
    };
    vault.joiner.set_stanzas(vec![target]);
    for refused in [
        vault.may_found().await,
        vault.snapshot_restore(None, again(&archive), true).await,
    ] {
        let refused = text(refused.unwrap_err());
        assert!(refused.contains("retry_join target"));
    }
    // Nothing is left of it: the members being gone, it may.
    assert!(!vault.initialized().await);
    former.vault.seal(Some(&former.root_token)).await.unwrap();
    vault.snapshot_restore(None, archive, false).await.unwrap();
}

#[tokio::test]
async fn node_that_waits_to_join_founds_nothing() {
    let (directory, _former, archive) = leader_with_a_secret().await;
    let (vault, _) = founder(&directory, "node2");
    let joined = vault.join(JoinBody {
        leader_api_addr: "http://node1:8200".to_owned(),
        ..JoinBody::default()
    });
    assert!(joined.await.unwrap());
    let refused = vault.snapshot_restore(None, archive, true).await;
    let refused = text(refused.unwrap_err());
    assert!(
        refused.contains("cluster of http://node1:8200"),
        "{refused}"
    );
}

#[tokio::test]
async fn archive_that_is_none_leaves_the_node_as_it_was() {
    let (directory, former, archive) = leader_with_a_secret().await;
    let (vault, _) = founder(&directory, "node2");
    let mut garbage = tempfile::tempfile().unwrap();
    garbage.write_all(b"no archive").unwrap();
    assert!(vault.snapshot_restore(None, garbage, true).await.is_err());
    let told = status_without_token(&vault).await.unwrap();
    assert_eq!(told["phase"], "failed");
    assert!(!vault.initialized().await);
    let told = vault.snapshot_examine(None, again(&archive), false).await;
    let told = told.unwrap().data.unwrap();
    assert_eq!(
        (&told["secret_shares"], &told["servers"]),
        (&json!(3), &json!(["node1"]))
    );
    assert!(!vault.initialized().await);
    vault.snapshot_restore(None, archive, false).await.unwrap();
    assert!(!unseal(&vault, &former.shares[..2]).await.sealed);
}

#[tokio::test]
async fn one_request_to_initialize_at_a_time() {
    let (vault, _) = founder(&Arc::default(), "node1");
    let turn = vault.seal.lock_init().await;
    let refused = init(&vault).await.err();
    assert!(matches!(refused, Some(VaultError::TooMany(_))));
    drop(turn);
    init(&vault).await.unwrap();
}

#[tokio::test]
async fn node_whose_join_was_interrupted_is_no_newcomer() {
    let (directory, former, _) = leader_with_a_secret().await;
    let new = vault_over(&InMemory::new("node2"), &directory);
    assert_eq!(new.join_status().await["node_id"], "node2");
    let prepared = vault_over(&InMemory::beside(&former.backend, "node3"), &directory);
    assert_eq!(prepared.join_status().await.get("node_id"), None);
}

/// A stanza that leaves it to a provider who is there.
fn discovering(provider: &str) -> JoinTarget {
    let asked_by = crate::discovery::AskedBy::Operator;
    let auto_join = AutoJoinTarget::new(provider.to_owned(), asked_by, "http", 0);
    JoinTarget {
        auto_join: Some(auto_join.unwrap()),
        ..JoinTarget::default()
    }
}

#[tokio::test]
async fn refusal_for_want_of_others_says_why_discovery_found_none() {
    let options = VaultOptions {
        bootstrap_expect: 2,
        ..VaultOptions::default()
    };
    let vault = vault_with(options, &InMemory::new("node1"), &Arc::default());
    vault.joiner.set_stanzas(vec![discovering("nope")]);
    let refused = text(init(&vault).await.err().expect("it is alone"));
    assert!(refused.contains("cluster are node1: start"), "{refused}");
    assert!(refused.ends_with("(discover: no provider)"), "{refused}");
}

/// Finds a living member, after longer than a server has to answer.
struct Slow;

impl LeaderApi for Slow {
    fn put<'a>(
        &'a self,
        _target: &'a JoinTarget,
        _path: &'a str,
        _body: Value,
    ) -> BoxFuture<'a, Result<Map<String, Value>, LeaderApiError>> {
        unreachable!("nothing joins here")
    }

    fn member<'a>(&'a self, _target: &'a JoinTarget) -> BoxFuture<'a, Option<MemberSeal>> {
        Box::pin(std::future::ready(Some(MemberSeal::Unsealed)))
    }

    fn newcomer<'a>(&'a self, _target: &'a JoinTarget) -> BoxFuture<'a, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    fn discover<'a>(
        &'a self,
        _auto_join: &'a AutoJoinTarget,
    ) -> BoxFuture<'a, Result<Vec<Host>, LeaderApiError>> {
        Box::pin(async {
            tokio::time::sleep(std::time::Duration::from_secs(3)).await;
            Ok(vec![host("node1")])
        })
    }
}

#[tokio::test]
async fn cluster_that_discovery_finds_late_is_found() {
    let parts = VaultParts {
        leader_api: Arc::new(Slow),
        generate_peer_keyring: || b"{\"keys\":[]}".to_vec(),
        scratch: Arc::default(),
    };
    let vault = Vault::with_parts(InMemory::new("node2"), VaultOptions::default(), parts);
    vault.joiner.set_stanzas(vec![discovering("slow")]);
    let refused = text(init(&vault).await.err().expect("there would be two"));
    assert!(
        refused.starts_with("retry_join target http://node1:8200 is"),
        "{refused}"
    );
}
