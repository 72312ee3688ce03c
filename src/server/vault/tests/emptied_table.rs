//! A database restore fills the table in several steps.

use std::time::Duration;

use super::owners::eventually;
use super::*;
use crate::kms::Parameters;
use crate::vault::auto_seal::{Seals, Wrapper};
use crate::vault::storage::SEAL_CONFIG;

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
