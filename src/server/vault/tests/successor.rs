//! A member that was away while another cluster's archive was restored.

use std::time::Duration;

use super::peer_keyring::leader;
use super::restores::saved;
use super::*;
use crate::barrier::UnsealKey;
use crate::physical::{Physical, RestoreEntries};
use crate::vault::seal::successor::Successor;
use crate::vault::storage::SUCCESSION;

/// All that a node holds, to be restored elsewhere.
async fn entries_of(node: &Node) -> RestoreEntries {
    let source = node.backend.archive_source().await.unwrap();
    let entries = (source.entries)();
    Box::new(entries.map(|pair| Ok((pair.key().to_owned(), pair.value().to_vec()))))
}

/// What is left for the members of `node`'s cluster that miss the restore of
/// `other`'s archive; the second restore that there is.
async fn word_of_restore(node: &Node, other: &Node) -> Vec<u8> {
    let token = Some(node.root_token.as_str());
    for (archive, force) in [(saved(node).await, false), (saved(other).await, true)] {
        let restored = node.vault.snapshot_restore(token, archive, force).await;
        restored.unwrap();
    }
    assert!(node.vault.seal_status().await.sealed);
    let word = node.backend.local().value(SUCCESSION).await.unwrap();
    word.unwrap().to_vec()
}

async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    for _ in 0..500 {
        if condition().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{what}");
}

#[tokio::test]
async fn member_that_missed_a_foreign_restore_needs_the_former_shares_and_the_new() {
    let (node, other) = (leader(false).await, leader(false).await);
    let away = InMemory::new("node2");
    let cluster_id = node.backend.cluster_id().unwrap();
    away.found(cluster_id, entries_of(&node).await)
        .await
        .unwrap();
    let word = word_of_restore(&node, &other).await;

    let vault = vault_over(&away, &Arc::default());
    assert!(!unseal(&vault, &node.shares).await.sealed);
    away.hear_of_succession(b"anybody's".to_vec());
    away.hear_of_succession(word);
    // Whoever has a leader is not led away.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!vault.seal_status().await.sealed);
    away.lose_leader();
    until("sealed", async || vault.seal_status().await.sealed).await;
    assert!(!away.is_running());

    let former = vault.unseal(key(&BASE64.encode(&node.shares[0]))).await;
    assert!(text(former.unwrap_err()).contains("with the keys of that cluster"));
    assert!(!away.is_running());
    let arrives = async {
        until("taking part", async || away.is_running()).await;
        away.restore(entries_of(&other).await).await.unwrap();
    };
    let (status, ()) = tokio::join!(unseal(&vault, &other.shares), arrives);
    assert!(!status.sealed);
    assert_eq!(
        status.cluster_id,
        other.vault.seal_status().await.cluster_id
    );
}

#[tokio::test]
async fn word_of_a_restore_is_for_its_cluster_and_who_has_not_seen_it() {
    let (node, other) = (leader(false).await, leader(false).await);
    let word = word_of_restore(&node, &other).await;
    let cluster_id = node.backend.cluster_id().unwrap();
    let opens = |holder: &Node, cluster_id, epoch| {
        let unseal_key = UnsealKey::from_slice(&holder.shares[0]).unwrap();
        Successor::open(&unseal_key, &word, cluster_id, epoch).is_some()
    };
    assert!(opens(&node, cluster_id, 0) && opens(&node, cluster_id, 1));
    assert!(!opens(&node, cluster_id, 2));
    assert!(!opens(&node, [9; 16], 1));
    assert!(!opens(&other, cluster_id, 1));
}
