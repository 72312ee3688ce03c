//! Raft elects, and the entries are elsewhere: what `api.md` calls HA-only.

use super::*;
use crate::membership::Keyring;
use crate::physical::{PeerInfo, Physical, PhysicalError};
use crate::shared::journal::Journal;
use crate::shared::{SharedBackend, SharedStorage};
use crate::types::{Operation, Transaction};
use crate::vault::storage::{Committed, PEER_KEYRING, SEAL_CONFIG};

const NOBODY_LEADS: &str = "unable to fetch leadership entry";
const MOMENT: std::time::Duration = std::time::Duration::from_millis(20);

/// One server over storage that others reach too.
struct Server {
    vault: Arc<Vault>,
    backend: Arc<SharedBackend>,
}

struct Place {
    storage: Arc<dyn SharedStorage>,
    directory: Arc<Directory>,
}

impl Place {
    fn new() -> Self {
        Self {
            storage: Journal::in_memory(),
            directory: Arc::default(),
        }
    }

    fn server(&self, name: &str, raft: Option<Arc<InMemory>>) -> Server {
        let api_address = format!("http://{name}:8200");
        let own = PeerInfo {
            node_id: name.to_owned(),
            cluster_address: format!("{name}:8201"),
            api_address: api_address.clone(),
        };
        let raft = raft.map(|raft| raft as Arc<dyn Backend>);
        let backend = SharedBackend::new(Arc::clone(&self.storage), raft, own);
        let options = VaultOptions {
            api_address,
            cluster_address: format!("{name}:8201"),
            ..VaultOptions::default()
        };
        let parts = VaultParts {
            leader_api: Arc::clone(&self.directory) as Arc<dyn LeaderApi>,
            generate_peer_keyring: || b"{\"keys\":[]}".to_vec(),
            scratch: Arc::default(),
        };
        let vault = Vault::with_parts(Arc::clone(&backend) as _, options, parts);
        lock(&self.directory.0).push(Arc::downgrade(&vault));
        Server { vault, backend }
    }
}

impl Server {
    async fn init(&self) -> InitResponse {
        let request = InitRequest {
            secret_shares: 1,
            secret_threshold: 1,
            unsupported: Vec::new(),
        };
        self.vault.init(request).await.unwrap()
    }

    async fn unseal(&self, keys: &InitResponse) {
        let request = UnsealRequest {
            key: Some(BASE64.encode(&keys.shares[0]).into()),
            ..UnsealRequest::default()
        };
        assert!(!self.vault.unseal(request).await.unwrap().sealed);
    }

    async fn join(&self, body: JoinBody) -> Result<bool, String> {
        self.vault
            .join(body)
            .await
            .map_err(|error| error.to_string())
    }

    /// The leader writes its address a moment after it is elected.
    async fn join_when_led(&self) {
        let mut joined = self.join(JoinBody::default()).await;
        while joined == Err(NOBODY_LEADS.to_owned()) {
            tokio::time::sleep(MOMENT).await;
            joined = self.join(JoinBody::default()).await;
        }
        assert_eq!(joined, Ok(true));
    }

    async fn bootstrap(&self, token: Option<&str>, force: bool) -> Result<(), String> {
        let done = self.vault.raft_bootstrap(token, force).await;
        done.map_err(|error| error.to_string())
    }

    async fn read(&self, path: &str, keys: &InitResponse) -> Result<Response, VaultError> {
        let request = request(Method::Read, path, Some(&keys.root_token), None);
        self.vault.handle(request).await
    }
}

#[tokio::test]
async fn new_cluster_activates_raft_at_init_and_others_join_by_storage() {
    let place = Place::new();
    let raft = InMemory::new("n1");
    let first = place.server("n1", Some(Arc::clone(&raft)));
    let second = place.server("n2", Some(InMemory::beside(&raft, "n2")));
    let sealed = "node must be unsealed before joining";
    assert_eq!(second.join(JoinBody::default()).await.unwrap_err(), sealed);
    let keys = first.init().await;
    first.unseal(&keys).await;
    assert!(first.vault.health().await.initialized);
    let has_state = "could not bootstrap clustered storage: error bootstrapping cluster: cluster \
                     already has state";
    assert_eq!(first.bootstrap(None, false).await.unwrap_err(), has_state);

    // The storage is the same: the second node is initialised, too.
    assert!(second.vault.seal_status().await.initialized);
    second.unseal(&keys).await;
    assert!(second.vault.health().await.standby);
    let body = JoinBody {
        leader_api_addr: "http://n1:8200".into(),
        ..JoinBody::default()
    };
    assert_eq!(
        second.join(body).await.unwrap_err(),
        "leader API address and auto-join metadata must be unset when raft is used exclusively \
         for HA"
    );
    assert!(
        second.bootstrap(None, false).await.is_err(),
        "a second cluster"
    );
    second.join_when_led().await;
    let (_, servers) = second.backend.servers();
    assert_eq!(servers.len(), 2);

    let refused = first.vault.snapshot_save(Some(&keys.root_token)).await;
    assert_eq!(
        refused.err().unwrap().to_string(),
        "raft storage is not in use"
    );
    let leader = first.vault.leader().await.unwrap();
    assert!(leader.is_self && !leader.alone);
    assert_eq!(leader.raft_committed_index, 0);
}

#[tokio::test]
async fn existing_storage_gets_a_cluster_by_bootstrap() {
    let place = Place::new();
    let alone = place.server("n0", None);
    let keys = alone.init().await;
    alone.unseal(&keys).await;
    assert!(alone.vault.leader().await.unwrap().alone);
    assert_eq!(
        alone.bootstrap(None, false).await.unwrap_err(),
        "raft backend not in use"
    );
    let unknown = alone.read("sys/storage/raft/configuration", &keys).await;
    assert!(matches!(unknown, Err(VaultError::UnsupportedPath)));
    alone.vault.shutdown().await;

    let raft = InMemory::new("n1");
    let node = place.server("n1", Some(raft));
    let sealed = "node must be unsealed to bootstrap";
    assert_eq!(node.bootstrap(None, false).await.unwrap_err(), sealed);
    node.unseal(&keys).await;
    assert!(node.vault.health().await.standby, "nobody elected it yet");
    let nobody = node.join(JoinBody::default()).await.unwrap_err();
    assert_eq!(nobody, NOBODY_LEADS);
    node.bootstrap(None, false).await.unwrap();
    let mut leadership = node.backend.leadership();
    leadership.wait_for(|seen| seen.is_leader).await.unwrap();
    assert!(
        node.read("sys/storage/raft/configuration", &keys)
            .await
            .is_ok()
    );
    assert!(node.bootstrap(None, false).await.is_err());

    // A server that knows nothing of the cluster must not write beside it.
    let stray = place.server("n3", None);
    let request = UnsealRequest {
        key: Some(BASE64.encode(&keys.shares[0]).into()),
        ..UnsealRequest::default()
    };
    let error = stray.vault.unseal(request).await.unwrap_err().to_string();
    assert!(error.contains("belongs to a raft cluster"), "{error}");
}

#[tokio::test]
async fn lost_cluster_is_replaced_with_a_token_and_writes_no_more() {
    let place = Place::new();
    let first = place.server("n1", Some(InMemory::new("n1")));
    let keys = first.init().await;
    first.unseal(&keys).await;
    let second = place.server("n2", Some(InMemory::new("n2")));
    second.unseal(&keys).await;
    assert_eq!(
        second.bootstrap(None, true).await.unwrap_err(),
        "permission denied"
    );
    second
        .bootstrap(Some(&keys.root_token), true)
        .await
        .unwrap();
    let late = first.backend.commit(crate::types::Transaction {
        preconditions: Vec::new(),
        operations: vec![crate::types::Operation::Delete { key: "x".into() }],
    });
    assert!(matches!(late.await, Err(PhysicalError::NotLeader)));
}

#[tokio::test]
async fn removed_node_opens_and_joins_again_when_told() {
    let place = Place::new();
    let raft = InMemory::new("n1");
    let first = place.server("n1", Some(Arc::clone(&raft)));
    let keys = first.init().await;
    first.unseal(&keys).await;
    let raft = InMemory::beside(&raft, "n2");
    let second = place.server("n2", Some(Arc::clone(&raft)));
    second.unseal(&keys).await;
    second.join_when_led().await;

    raft.exclude();
    while !second.vault.seal_status().await.sealed {
        tokio::time::sleep(MOMENT).await;
    }
    second.unseal(&keys).await;
    assert!(second.vault.seal_status().await.removed_from_cluster);
    assert!(!raft.is_running(), "it takes no part before it joins");
    assert_eq!(second.join(JoinBody::default()).await, Ok(true));
    assert!(raft.is_running());
    let status = second.vault.seal_status().await;
    assert!(!status.sealed && !status.removed_from_cluster);
}

#[tokio::test]
async fn join_that_waits_for_a_leader_says_so() {
    let place = Place::new();
    let alone = place.server("n0", None);
    let keys = alone.init().await;
    alone.vault.shutdown().await;
    let node = place.server("n1", Some(InMemory::new("n1")));
    node.unseal(&keys).await;
    let body = JoinBody {
        retry: true,
        ..JoinBody::default()
    };
    assert_eq!(node.join(body).await, Ok(false));
    let mut status = node.vault.join_status().await;
    while status["targets"] == json!([]) {
        assert_eq!(status["phase"], "searching");
        tokio::time::sleep(MOMENT).await;
        status = node.vault.join_status().await;
    }
    // The next round is half a second away.
    assert_eq!(
        (&status["phase"], &status["retry"]),
        (&json!("searching"), &json!(true))
    );
    let target = &status["targets"][0];
    assert_eq!(
        (&target["leader_api_addr"], &target["last_error"]),
        (&json!("storage"), &json!(NOBODY_LEADS))
    );
}

#[tokio::test]
async fn target_with_an_address_is_asked_though_the_storage_names_nobody() {
    const LEADERS: &str = "core/leader/";
    let place = Place::new();
    let raft = InMemory::new("n1");
    let first = place.server("n1", Some(Arc::clone(&raft)));
    let second = place.server("n2", Some(InMemory::beside(&raft, "n2")));
    let keys = first.init().await;
    first.unseal(&keys).await;
    second.unseal(&keys).await;
    let named = || async {
        first
            .backend
            .confirmed()
            .await
            .unwrap()
            .list(LEADERS)
            .await
            .unwrap()
    };
    while named().await.is_empty() {
        tokio::time::sleep(MOMENT).await;
    }
    // Before all others, and nothing that this cluster wrote.
    let damaged = crate::types::Operation::Put {
        key: format!("{LEADERS}!"),
        value: b"damaged".to_vec(),
    };
    let write = first.backend.commit(crate::types::Transaction {
        preconditions: Vec::new(),
        operations: vec![damaged],
    });
    write.await.unwrap();
    let with_address = JoinTarget {
        leader_api_addr: "http://n1:8200".into(),
        ..JoinTarget::default()
    };
    let targets = vec![JoinTarget::default(), with_address];
    second.vault.start_retry_join(targets, false).await;
    while second.vault.join_status().await["phase"] != "joined" {
        tokio::time::sleep(MOMENT).await;
    }
}

// Whoever lost the raft directories of all nodes must know that they are gone.
#[tokio::test]
async fn cluster_is_founded_beside_a_known_keyring_only_by_force() {
    let place = Place::new();
    let lost = place.server("n1", Some(InMemory::new("n1")));
    let keys = lost.init().await;
    lost.unseal(&keys).await;
    lost.vault.shutdown().await;

    let node = place.server("n1", Some(InMemory::new("n1")));
    node.unseal(&keys).await;
    assert_eq!(
        node.bootstrap(None, false).await.unwrap_err(),
        "could not generate TLS keyring during bootstrap: TLS keyring already present"
    );
    assert!(node.bootstrap(None, true).await.is_err());
    node.bootstrap(Some(&keys.root_token), true).await.unwrap();
}

#[tokio::test]
async fn peer_keyring_of_an_unseal_outlasts_a_rollback_before_the_first_poll() {
    let raft = InMemory::new("n1");
    let server = Place::new().server("n1", Some(Arc::clone(&raft)));
    let keys = server.init().await;
    server.unseal(&keys).await;
    server.vault.tasks.stop();
    let storage = &server.vault.storage;
    let mut keyring = Keyring::parse(&crate::peer::generate_keyring().unwrap()).unwrap();
    let mut store = async |term| {
        keyring.term = term;
        let session = storage.session().await.unwrap();
        let mut batch = session.batch();
        batch.put(PEER_KEYRING, &keyring.to_stored());
        assert!(storage.commit(batch).await.unwrap() == Committed::Applied);
    };
    store(7).await;
    server.vault.shutdown().await;
    server.unseal(&keys).await;
    store(6).await;
    let session = storage.session().await.unwrap();
    server.vault.members.follow_keyring(&session).await.unwrap();
    assert_eq!(Keyring::parse(&raft.tls_keyring()).unwrap().term, 7);
}

#[tokio::test]
async fn every_view_of_storage_that_lost_its_keys_is_unavailable() {
    for key in [crate::barrier::KEYRING_PATH, SEAL_CONFIG] {
        let server = Place::new().server("n1", Some(InMemory::new("n1")));
        let keys = server.init().await;
        server.unseal(&keys).await;
        let token = Some(keys.root_token.as_str());
        server.vault.metrics(token, false).await.unwrap();
        let (before, mut removal) = (server.backend.local(), Transaction::default());
        assert!(before.value(key).await.unwrap().is_some());
        (removal.operations).push(Operation::Delete { key: key.into() });
        server.backend.commit(removal).await.unwrap();

        assert!(
            before.value(key).await.unwrap().is_some(),
            "a view is repeatable"
        );
        let local = server.backend.local().list("core/").await.err();
        for error in [local, server.backend.confirmed().await.err()] {
            assert!(matches!(error, Some(PhysicalError::Unavailable { .. })));
        }
        let status = server.vault.seal_status().await;
        assert!(status.initialized && !status.sealed && status.threshold == 1);
        server.vault.metrics(token, false).await.unwrap();
        assert!(
            server
                .vault
                .metrics(Some("s.unknown"), false)
                .await
                .is_err()
        );
        server.vault.seal(token).await.unwrap();
        assert!(server.vault.seal_status().await.initialized);
    }
}

// The unseal found no peer keyring in an emptied table, which a restore has filled since.
#[tokio::test]
async fn unseal_does_not_overwrite_a_restored_peer_keyring() {
    let server = Place::new().server("n1", Some(InMemory::new("n1")));
    server.unseal(&server.init().await).await;
    server.vault.tasks.stop();
    let stored = async || server.backend.local().value(PEER_KEYRING).await.unwrap();
    let (seal, held) = (&server.vault.seal, server.vault.storage.keys().unwrap());
    let (keys, _) = crate::vault::seal::open_local(seal, held.unseal_key.clone())
        .await
        .unwrap();
    let restored = stored().await;
    let refused = crate::vault::seal::open_without_keyring(seal, keys)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("changed during the bootstrap"));
    assert!(restored.is_some() && stored().await == restored);
}

#[tokio::test]
async fn bootstrap_creates_no_cluster_over_a_table_that_was_emptied_meanwhile() {
    let place = Place::new();
    let alone = place.server("n0", None);
    let keys = alone.init().await;
    alone.unseal(&keys).await;
    alone.vault.tasks.stop();
    let node = place.server("n1", Some(InMemory::new("n1")));
    node.unseal(&keys).await;
    let session = alone.vault.storage.session().await.unwrap();
    let guard = node.vault.seal.delay_transitions().await;
    let empty = async {
        tokio::time::sleep(MOMENT).await;
        let mut batch = session.batch();
        batch.delete(crate::barrier::KEYRING_PATH);
        assert!(alone.vault.storage.commit(batch).await.unwrap() == Committed::Applied);
        drop(guard);
    };
    let (refused, ()) = tokio::join!(node.bootstrap(None, false), empty);
    assert!(refused.is_err());
    assert_eq!(node.backend.cluster_id(), None);
}
