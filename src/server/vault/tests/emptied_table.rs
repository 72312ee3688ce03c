//! A database restore empties the table between two reads, and then fills it again.

use std::time::Duration;

use super::owners::eventually;
use super::restores::RolledBack;
use super::*;
use crate::kms::Parameters;
use crate::physical::{Physical, Reader};
use crate::vault::auto_seal::{Seals, Wrapper};
use crate::vault::events::{Event, Subscriber};
use crate::vault::policies::store::cached_acl;
use crate::vault::storage::{SEAL_CONFIG, Session, Unsealed};

fn emptied_after(reads: usize, node: &Node) -> Arc<dyn Reader> {
    Arc::new(RolledBack {
        views: [node.backend.local(), InMemory::new("empty").local()],
        left: Mutex::new(reads),
    })
}

#[tokio::test]
async fn requests_never_use_controls_that_were_read_from_an_emptied_table() {
    let node = unsealed().await;
    node.vault.tasks.stop();
    let quota = Some(json!({"rate": 100}));
    let written = node.call(Method::Update, "sys/quotas/rate-limit/all", quota);
    written.await.unwrap();
    let controls = &node.vault.controls;
    let whole = node.vault.storage.session().await.unwrap();
    for reads in 0..20 {
        controls.on_event(Event::Sealed);
        let local = Session::new(emptied_after(reads, &node), Arc::clone(&whole.unsealed));
        let _ = controls.of(&local).await;
        controls.of(&whole).await.unwrap();
        assert!(controls.apply(), "after {reads} reads");
    }
}

#[tokio::test]
async fn keys_are_not_opened_with_parts_from_an_emptied_table() {
    let node = unsealed().await;
    let held = node.vault.storage.keys().unwrap();
    let mut ids = Vec::new();
    for reads in 0..20 {
        let database = emptied_after(reads, &node);
        let opened = node.vault.seal.reopen(&held, &*database).await;
        ids.extend(opened.ok().map(|keys| keys.cluster.id));
    }
    ids.dedup();
    assert_eq!(ids, [held.cluster.id.as_str()]);
}

#[tokio::test]
async fn emptied_table_is_not_taken_for_a_cluster_that_needs_a_bootstrap() {
    let node = unsealed().await;
    let (members, held) = (&node.vault.members, node.vault.storage.keys().unwrap());
    let (emptied, whole) = (emptied_after(0, &node), emptied_after(20, &node));
    assert!(members.keys_for_peers(&*emptied, &held).await.is_err());
    assert!(members.keys_for_peers(&*whole, &held).await.is_ok());
}

#[tokio::test]
async fn emptied_table_does_not_replace_the_cached_controls() {
    let node = unsealed().await;
    node.vault.tasks.stop();
    let quota = Some(json!({"rate": 100}));
    let written = node.call(Method::Update, "sys/quotas/rate-limit/all", quota);
    written.await.unwrap();
    let controls = &node.vault.controls;
    let keys = node.vault.storage.keys().unwrap();
    // Like every view of shared storage, it has no index that would make it the newer one.
    let whole = Arc::new(RolledBack {
        views: [node.backend.local(), node.backend.local()],
        left: Mutex::new(0),
    });
    controls.on_event(Event::Sealed);
    let whole = Session::new(whole, Arc::clone(&keys));
    controls.of(&whole).await.unwrap();
    assert!(controls.apply());
    let local = Session::new(emptied_after(0, &node), keys);
    let _ = controls.of(&local).await;
    assert!(controls.apply());
}

#[tokio::test]
async fn cached_acl_keeps_a_policy_that_disappeared_between_two_reads() {
    let node = unsealed().await;
    // The expiration shows whether the ACL has the rule.
    let text = r#"path "a" { capabilities = ["deny"] expiration = "2999-01-01T00:00:00Z" }"#;
    let policy = Some(json!({"policy": text}));
    let written = node.call(Method::Update, "sys/policies/acl/denial", policy);
    written.await.unwrap();
    let whole = node.vault.storage.session().await.unwrap();
    let local = Session::new(emptied_after(1, &node), Arc::clone(&whole.unsealed));
    for session in [local, whole] {
        let cached = cached_acl(&session, (vec!["denial".to_owned()], 1), None).await;
        assert!(cached.unwrap().acl.until.is_some());
    }
}

async fn with_old_upgrade_key() -> (Node, Arc<Unsealed>) {
    let node = unsealed().await;
    node.vault.tasks.stop();
    node.call(Method::Update, "sys/rotate", None).await.unwrap();
    let held = node.vault.storage.session().await.unwrap().unsealed;
    let opened = node.vault.seal.open_local(held.unseal_key.clone());
    let (mut keys, _) = opened.await.unwrap();
    keys.since -= Duration::from_secs(3600);
    assert!(has_upgrade_key(&node).await);
    (node, Arc::new(keys))
}

async fn has_upgrade_key(node: &Node) -> bool {
    let (local, path) = (node.backend.local(), crate::barrier::upgrade_path(1));
    local.value(&path).await.unwrap().is_some()
}

#[tokio::test]
async fn upgrade_keys_are_deleted_if_the_table_is_back_right_after_the_listing() {
    let (node, keys) = with_old_upgrade_key().await;
    // It lists the emptied table, and reads values from the full one.
    let session = Session::new(emptied_after(usize::MAX, &node), keys);
    node.vault.seal.forget_upgrades(&session).await;
    assert!(!has_upgrade_key(&node).await);
}

#[tokio::test]
async fn controls_that_were_read_while_the_table_was_empty_are_loaded_again() {
    let node = unsealed().await;
    node.vault.tasks.stop();
    let quota = Some(json!({"rate": 100}));
    let written = node.call(Method::Update, "sys/quotas/rate-limit/all", quota);
    written.await.unwrap();
    let (controls, keys) = (&node.vault.controls, node.vault.storage.keys().unwrap());
    controls.on_event(Event::Sealed);
    let local = Session::new(emptied_after(usize::MAX, &node), keys);
    controls.of(&local).await.unwrap();
    assert!(!controls.apply());
    controls.start(&node.vault.tasks);
    eventually("the quota applies", async || controls.apply()).await;
}

#[tokio::test]
async fn auto_unseal_tries_again_if_the_seal_configuration_was_absent() {
    let parameters = [
        ("current_key", "k".repeat(32)),
        ("current_key_id", "1".into()),
    ];
    let parameters = Parameters(parameters.map(|(name, text)| (name, text.into())).into());
    let seals = Seals {
        current: Some(Wrapper::new("static", &parameters).unwrap()),
        disabled: None,
    };
    let backend = InMemory::new("node1");
    let first = vault_over(&backend, &Arc::default());
    first.start_auto_unseal(seals.clone());
    let request = InitRequest {
        secret_shares: 1,
        secret_threshold: 1,
        unsupported: Vec::new(),
    };
    first.init(request).await.unwrap();
    first.tasks.stop();
    let session = first.storage.session().await.unwrap();
    let config = session.stored(SEAL_CONFIG).await.unwrap().unwrap();
    let (mut removal, mut restore) = (session.batch(), session.batch());
    removal.delete(SEAL_CONFIG);
    restore.put_plain(SEAL_CONFIG, config.to_vec());

    first.storage.commit(removal).await.unwrap();
    let second = vault_over(&backend, &Arc::default());
    second.start_auto_unseal(seals);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(second.storage.is_sealed());
    first.storage.commit(restore).await.unwrap();
    eventually("the node unseals", async || !second.storage.is_sealed()).await;
}
