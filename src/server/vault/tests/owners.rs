//! The lifecycle events reach every owner, and the task runner.

use std::any::Any;
use std::sync::Weak;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::restores::saved;
use super::*;
use crate::vault::events::{Event, Subscriber};
use crate::vault::identity::IdentityStore;
use crate::vault::mounts::MountTable;

const REKEY: &str = "sys/rotate/root/init";
const GENERATION: &str = "sys/generate-root-token/attempt";
const LOGIN: &str = "auth/people/login/ada";

type Watched = (&'static str, Weak<dyn Any + Send + Sync>);

fn watched<T: Any + Send + Sync>(name: &'static str, value: &Arc<T>) -> Watched {
    (name, Arc::<T>::downgrade(value))
}

pub(super) async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    for _ in 0..6000 {
        if holds().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out: {what}");
}

async fn log_in(node: &Node, password: &str) -> Result<Response, VaultError> {
    let body = object(json!({"password": password}));
    let login = request(Method::Update, LOGIN, None, Some(body));
    node.vault.handle(login).await
}

/// A node with state in every owner's memory, and a handle on each key and cache in it.
async fn busy_node() -> (Node, Vec<Watched>) {
    let node = unsealed().await;
    let lockout = json!({"user_lockout_config": {"lockout_threshold": "2"}});
    for (path, body) in [
        ("sys/auth/people", json!({"type": "userpass"})),
        ("sys/auth/people/tune", lockout),
        ("auth/people/users/ada", json!({"password": "right"})),
        (REKEY, json!({"secret_shares": 1, "secret_threshold": 1})),
        (GENERATION, json!({})),
    ] {
        node.call(Method::Update, path, Some(body)).await.unwrap();
    }
    let auth = log_in(&node, "right").await.unwrap().auth.unwrap();
    log_in(&node, "wrong").await.unwrap_err();
    let vault = &node.vault;
    vault.tokens.end_what_is_due().await.unwrap();
    assert_eq!(vault.tokens.scheduled_leases(), 1);

    let load = vault.snapshot_load(Some(&node.root_token), saved(&node).await);
    let loaded = load.await.unwrap().data.unwrap();
    let id = loaded["snapshot_id"].as_str().unwrap();
    eventually("loading", async || vault.backups.loaded(id).is_ok()).await;

    let session = vault.storage.session().await.unwrap();
    let text = auth["client_token"].as_str();
    let token = vault.tokens.presented(&session, text).await.unwrap();
    let loaded = vault.backups.loaded(id).unwrap();
    let state = vec![
        watched("loaded snapshot's keys", &loaded.unsealed),
        watched("audit keys", &vault.controls.of(&session).await.unwrap()),
        watched("mounts", &MountTable::read(&session).await.unwrap()),
        watched("identities", &IdentityStore::read(&session).await.unwrap()),
        watched("token", &token.entry),
        watched("ACL", &token.entry.acl(&session).await.unwrap()),
        watched(
            "salt",
            &crate::vault::tokens::present_salt(&session).await.unwrap(),
        ),
    ];
    drop((session, token, loaded));
    for (name, handle) in &state {
        assert_ne!(handle.strong_count(), 0, "the node does not cache: {name}");
    }
    (node, state)
}

async fn assert_dropped(state: &[Watched]) {
    for (name, handle) in state {
        eventually(name, async || handle.strong_count() == 0).await;
    }
}

async fn assert_no_attempt_is_remembered(node: &Node) {
    for path in [REKEY, GENERATION] {
        assert_eq!(node.read(path).await.unwrap()["started"], false, "{path}");
    }
    // A second failure in a row would lock the user out.
    log_in(node, "wrong").await.unwrap_err();
    log_in(node, "right").await.unwrap();
}

#[tokio::test]
async fn no_key_or_cache_survives_a_seal() {
    let (node, mut state) = busy_node().await;
    state.push(watched("keyring", &node.vault.storage.keys().unwrap()));
    node.vault.seal(Some(&node.root_token)).await.unwrap();
    assert_eq!(node.vault.tokens.scheduled_leases(), 0);
    assert_dropped(&state).await;
    node.unseal(&node.shares[..2]).await;
    assert_no_attempt_is_remembered(&node).await;
}

// The snapshot has the same keyring and the same entries, so only the event can clear them.
#[tokio::test]
async fn no_cache_survives_a_replaced_state() {
    let (node, state) = busy_node().await;
    let restore = (node.vault).snapshot_restore(Some(&node.root_token), saved(&node).await, false);
    restore.await.unwrap();
    assert_dropped(&state).await;
    assert_no_attempt_is_remembered(&node).await;
}

#[tokio::test]
async fn no_key_survives_another_clusters_state() {
    let (node, mut state) = busy_node().await;
    state.push(watched("keyring", &node.vault.storage.keys().unwrap()));
    let foreign = saved(&unsealed().await).await;
    let restore = (node.vault).snapshot_restore(Some(&node.root_token), foreign, true);
    restore.await.unwrap();
    assert!(node.vault.storage.is_sealed());
    assert_dropped(&state).await;
}

#[tokio::test]
async fn dropping_the_vault_ends_its_tasks_and_drops_its_keys() {
    let (node, mut state) = busy_node().await;
    state.push(watched("keyring", &node.vault.storage.keys().unwrap()));
    state.push(watched("backend", &node.backend));
    drop(node);
    assert_dropped(&state).await;
}

#[derive(Default)]
struct Recorder(Mutex<Vec<Event>>);

impl Subscriber for Recorder {
    fn on_event(&self, event: Event) {
        lock(&self.0).push(event);
    }
}

// A second `Storage` over the node's backend sees what the node's own does.
#[tokio::test]
async fn leadership_and_restores_are_announced_once_each() {
    let node = unsealed().await;
    let (vault, recorder) = (&node.vault, Arc::new(Recorder::default()));
    let storage = Storage::new(
        crate::physical::parts_of(node.backend.clone()),
        VaultOptions::default(),
    );
    storage.connect(Hooks {
        keyring: Arc::<Seal>::downgrade(&vault.seal),
        leases: vault.tokens.lease_watcher(),
        subscribers: vec![Arc::<Recorder>::downgrade(&recorder)],
    });
    let observed = || {
        storage.observe();
        storage.observe();
        std::mem::take(&mut *lock(&recorder.0))
    };
    assert_eq!(observed(), []);
    storage.set_keys(vault.storage.keys());
    assert_eq!(observed(), [Event::BecameActive]);
    let restore = vault.snapshot_restore(Some(&node.root_token), saved(&node).await, false);
    restore.await.unwrap();
    assert_eq!(observed(), [Event::StateReplaced]);
    vault.shutdown().await;
    assert_eq!(observed(), [Event::SteppedDown]);
}

#[tokio::test]
async fn task_runs_only_under_its_condition_and_then_starts_over() {
    let node = initialized(1, 1).await;
    let (vault, steps) = (&node.vault, Arc::new(AtomicUsize::new(0)));
    let wake = Wake::Every(Duration::from_millis(1));
    let task = ("count", When::Unsealed, wake);
    vault.tasks.spawn(task, &steps, |steps, count: &mut usize| {
        *count += 1;
        steps.store(*count, Ordering::SeqCst);
        // A failed step does not end the task.
        Box::pin(async { Err(VaultError::Standby) })
    });
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(steps.load(Ordering::SeqCst), 0);
    node.unseal(&node.shares).await;
    eventually("steps", async || 500 < steps.load(Ordering::SeqCst)).await;
    vault.shutdown().await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    node.unseal(&node.shares).await;
    eventually("a reset", async || steps.load(Ordering::SeqCst) < 500).await;
}

#[tokio::test]
async fn task_that_dies_is_a_health_warning() {
    let vault = unsealed().await.vault;
    assert!(problems(&vault).is_empty());
    let task = ("doomed", When::Always, Wake::OnLeadership);
    (vault.tasks).spawn(task, &vault.storage, |_, ()| panic!("on purpose"));
    eventually("a warning", async || !problems(&vault).is_empty()).await;
    let text = "the background task \"doomed\" has failed: restart this node";
    assert_eq!(problems(&vault)[0].text, text);
}

#[tokio::test]
async fn address_bound_token_needs_a_context_with_its_address() {
    let node = unsealed().await;
    let role = json!({"token_bound_cidrs": ["192.0.2.0/24"], "allowed_policies": ["default"]});
    let (roles, create) = ("auth/token/roles/bound", "auth/token/create/bound");
    node.call(Method::Update, roles, Some(role)).await.unwrap();
    let created = node.call(Method::Update, create, Some(json!({}))).await;
    let auth = created.unwrap().auth.unwrap();
    let token = auth["client_token"].as_str();
    let lookup = || request(Method::Read, "auth/token/lookup-self", token, None);
    let from = |text: &str| RequestContext::default().with_client_address(text.parse().ok());
    let vault = &node.vault;
    vault.handle(lookup()).await.unwrap_err();
    let outside = vault.handle_with(lookup(), from("198.51.100.1"));
    outside.await.unwrap_err();
    let inside = vault.handle_with(lookup(), from("::ffff:192.0.2.1"));
    inside.await.unwrap();
    let released = with_client_address("192.0.2.1".parse().ok(), vault.handle(lookup()));
    released.await.unwrap();
}
