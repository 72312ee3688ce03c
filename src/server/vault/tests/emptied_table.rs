//! A database restore empties the table between two reads, and then fills it again.

use super::restores::RolledBack;
use super::*;
use crate::physical::{Physical, Reader};
use crate::vault::events::{Event, Subscriber};
use crate::vault::storage::Session;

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
