//! Against a double of the Kubernetes API, over TLS.

use std::path::Path;

use serde_json::json;

use super::super::syntax;
use super::super::tests::host;
use super::*;
use crate::discovery::tests::{http, tls_server};

fn account(folder: &Path, authority: &str) {
    for (name, text) in [
        ("token", "t0ken\n"),
        ("ca.crt", authority),
        ("namespace", "vault"),
    ] {
        std::fs::write(folder.join(name), text).expect("written");
    }
}

fn provider(text: &str, address: &str, account: &Path) -> Box<dyn Provider> {
    let (host, port) = address.rsplit_once(':').expect("a port");
    let environment = Environment::of(&[
        ("KUBERNETES_SERVICE_HOST", host),
        ("KUBERNETES_SERVICE_PORT", port),
        (
            "HOLDFAST_K8S_ACCOUNT_PATH",
            account.to_str().expect("UTF-8"),
        ),
    ]);
    let keys = Keys::new("k8s", syntax::pairs(text).expect("pairs"));
    open(keys, AskedBy::Operator, &environment).expect("a provider")
}

#[tokio::test]
async fn running_pods_with_the_label_are_found_on_all_pages() {
    let pod = |ip: &str, phase: &str, ready: &str| {
        json!({"status": {
            "phase": phase, "podIP": ip, "hostIP": "10.9.9.9",
            "conditions": [{"type": "Ready", "status": ready}],
        }})
    };
    let first = json!({
        "metadata": {"continue": "next page"},
        "items": [pod("10.0.0.1", "Running", "True"), pod("10.0.0.2", "Running", "False")],
    });
    let second = json!({
        "metadata": {},
        "items": [pod("10.0.0.3", "Pending", "True"), pod("fd00::4", "Running", "True")],
    });
    let answers = [first, second].map(|page| http("200 OK", "", &page.to_string()));
    let (address, authority, mut asked) =
        tls_server("127.0.0.1", rcgen::IsCa::NoCa, answers.into()).await;
    let folder = tempfile::tempdir().expect("a folder");
    account(folder.path(), &authority);
    let text = "label_selector=\"app=holdfast,component=server\"";
    let found = provider(text, &address, folder.path()).find().await;
    assert_eq!(
        found.expect("pods"),
        [
            host("10.0.0.1", None),
            host("10.0.0.2", None),
            host("fd00::4", None)
        ]
    );
    for page in ["", "next%20page"] {
        let request = asked.recv().await.expect("a request for each page");
        let line = format!(
            "GET /api/v1/namespaces/vault/pods?limit=250&continue={page}\
             &labelSelector=app%3Dholdfast%2Ccomponent%3Dserver&fieldSelector= HTTP/1.1\r\n"
        );
        assert!(request.starts_with(&line), "{request}");
        assert!(request.contains("\r\nauthorization: Bearer t0ken\r\n"));
    }
    assert!(asked.try_recv().is_err(), "there are two pages");
}

#[tokio::test]
async fn request_is_the_service_accounts_and_only_over_trusted_tls() {
    let refusal = json!({"kind": "Status", "reason": "Forbidden", "message": "t0ken"});
    let refusal = http("403 Forbidden", "", &refusal.to_string());
    let (address, authority, mut asked) =
        tls_server("127.0.0.1", rcgen::IsCa::NoCa, vec![refusal]).await;
    let folder = tempfile::tempdir().expect("a folder");
    account(folder.path(), &authority);
    let refused = provider("namespace=other", &address, folder.path())
        .find()
        .await;
    assert_eq!(
        refused.expect_err("refused").to_string(),
        "the Kubernetes API: status 403 Forbidden"
    );
    let request = asked.recv().await.expect("a request");
    assert!(request.starts_with("GET /api/v1/namespaces/other/pods?"));
    assert!(request.contains("\r\nauthorization: Bearer t0ken\r\n"));
    let (other, _, mut asked) =
        tls_server("127.0.0.1", rcgen::IsCa::NoCa, vec![String::new()]).await;
    let distrusted = provider("", &other, folder.path()).find().await;
    let text = distrusted.expect_err("another authority").to_string();
    assert!(
        text.starts_with("the Kubernetes API: TLS handshake"),
        "{text}"
    );
    assert!(asked.try_recv().is_err(), "the token is for one authority");
}

#[tokio::test]
async fn machine_outside_of_a_pod_says_so() {
    let keys = Keys::new("k8s", syntax::pairs("").expect("pairs"));
    let provider = open(keys, AskedBy::Operator, &Environment::of(&[]));
    let error = provider.expect("a provider").find().await;
    assert_eq!(
        error.expect_err("no pod").to_string(),
        "KUBERNETES_SERVICE_HOST is not set: the server is not running in a Kubernetes pod"
    );
}
