//! The document holds together by itself; whether it tells the truth, tests
//! with running servers find out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::DiscoveredLeader;
use crate::http::fake::{Nowhere, ask, listen, router};
use crate::http::server::Limits;
use crate::physical::in_memory::InMemory;
use crate::vault::{
    InitRequest, Method, Request, Response, UnsealRequest, Vault, VaultOptions, VaultParts,
};

async fn write(vault: &Arc<Vault>, token: &str, path: &str, body: Value) -> Response {
    let request = Request {
        method: Method::Update,
        path: path.to_owned(),
        query: Default::default(),
        body: body.as_object().cloned(),
        token: Some(token.to_owned().into()),
        forwarded: false,
        is_private: false,
        may_generate_root: false,
        wrap_ttl: None,
    };
    vault.handle(request).await.unwrap()
}

/// An unsealed vault and a token with exactly these policies.
async fn vault_with_token_of(policies: &[&str]) -> (Arc<Vault>, String) {
    let parts = VaultParts {
        leader_api: Arc::new(DiscoveredLeader),
        generate_peer_keyring: || br#"{"keys":[]}"#.to_vec(),
        scratch: Arc::default(),
    };
    let vault = Vault::with_parts(InMemory::new("node1"), VaultOptions::default(), parts);
    let init = InitRequest {
        secret_shares: 1,
        secret_threshold: 1,
        unsupported: Vec::new(),
    };
    let keys = vault.init(init).await.unwrap();
    let unseal = UnsealRequest {
        key: Some(hex::encode(&keys.shares[0]).into()),
        ..UnsealRequest::default()
    };
    vault.unseal(unseal).await.unwrap();
    let body = json!({"policies": policies, "no_default_policy": !policies.contains(&"default")});
    let created = write(&vault, &keys.root_token, "auth/token/create", body).await;
    let token = &created.auth.unwrap()["client_token"];
    (vault, token.as_str().unwrap().to_owned())
}

async fn document(generic: bool) -> Value {
    let (vault, token) = vault_with_token_of(&["root"]).await;
    let write = async |path: &str, body| write(&vault, &token, path, body).await;
    for (path, kind) in [
        ("mounts/kv", "kv"),
        ("mounts/team/kv", "kv"),
        ("auth/people", "userpass"),
    ] {
        write(&format!("sys/{path}"), json!({"type": kind})).await;
    }
    json!(
        write(
            "sys/internal/specs/openapi",
            json!({"generic_mount_paths": generic})
        )
        .await
        .data
    )
}

/// Verb, path and description of every operation.
fn operations(document: &Value) -> Vec<(String, &str, &Value)> {
    let paths = document["paths"].as_object().unwrap().iter();
    paths
        .flat_map(|(path, item)| {
            ["get", "head", "post", "delete"]
                .into_iter()
                .filter_map(|verb| Some((verb.to_uppercase(), &path[1..], item.get(verb)?)))
        })
        .collect()
}

/// Every `$ref`, wherever it is.
fn references(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::String(target)) = fields.get("$ref") {
                found.insert(target.clone());
            }
            fields.values().for_each(|value| references(value, found));
        }
        Value::Array(values) => values.iter().for_each(|value| references(value, found)),
        _ => {}
    }
}

#[tokio::test]
async fn every_shape_that_is_named_is_described_and_every_described_one_named() {
    let document = document(false).await;
    let mut named = BTreeSet::new();
    references(&document, &mut named);
    let described: BTreeSet<String> = document["components"]["schemas"]
        .as_object()
        .unwrap()
        .iter()
        .map(|(name, _)| format!("#/components/schemas/{name}"))
        .collect();
    assert_eq!(named, described);
}

#[tokio::test]
async fn operations_have_names_of_their_own_and_describe_a_success_or_say_why_not() {
    let mut ids = BTreeSet::new();
    let document = document(false).await;
    for (_, path, operation) in operations(&document) {
        assert!(
            ids.insert(operation["operationId"].as_str()),
            "twice: {path}"
        );
        assert!(
            operation["responses"]
                .as_object()
                .unwrap()
                .keys()
                .any(|status| status.starts_with('2')),
            "{path}"
        );
    }
}

#[tokio::test]
async fn engines_are_described_where_they_are_mounted() {
    let fixed = document(false).await;
    let key_values = &fixed["paths"]["/team/kv/{path}"];
    assert_eq!(key_values["get"]["operationId"], "kv-read-path-2");
    assert_eq!(key_values["parameters"][0]["name"], "path");
    let login = &fixed["paths"]["/auth/people/login/{username}"]["post"];
    assert_eq!(login["operationId"], "userpass-login");
    let generic = document(true).await;
    let key_values = &generic["paths"]["/{team_kv_mount_path}/{path}"];
    assert_eq!(key_values["parameters"][0]["schema"]["default"], "team/kv");
    let login = &generic["paths"]["/auth/{people_mount_path}/login/{username}"];
    assert_eq!(login["parameters"][0]["schema"]["default"], "people");
}

#[tokio::test]
async fn path_is_described_in_the_shape_of_real_servers() {
    let document = document(false).await;
    assert_eq!(document["openapi"], "3.0.2");
    let removal = &document["paths"]["/sys/storage/raft/remove-peer"]["post"];
    assert_eq!(removal["operationId"], "raft-remove-peer");
    assert_eq!(
        removal["requestBody"]["content"]["application/json"]["schema"]["$ref"],
        "#/components/schemas/MemberRequest"
    );
    let statuses: Vec<&String> = removal["responses"].as_object().unwrap().keys().collect();
    assert_eq!(
        statuses,
        [
            "200", "204", "400", "403", "408", "413", "429", "500", "503", "507"
        ]
    );
    let health = &document["paths"]["/sys/health"];
    assert_eq!(health["x-vault-unauthenticated"], true);
    let errors = &document["components"]["schemas"]["Errors"];
    assert_eq!(errors["required"][0], "errors");
}

const LIMITS: Limits = Limits {
    body_bytes_max: 1 << 20,
    head_time_max: Duration::from_secs(5),
    body_time_max: Duration::from_secs(5),
    idle_time_max: Duration::from_secs(5),
};

/// Refused by what they show, not by a rule: every token may ask.
const SHOWN_TO_ALL: &str = "sys/internal/ui/mounts/{path}";

/// What the policy `default` allows.
const DEFAULT: [&str; 14] = [
    "auth/token/lookup-self",
    "auth/token/renew-self",
    "auth/token/revoke-self",
    "cubbyhole/{path}",
    "sys/capabilities-self",
    "sys/internal/ui/resultant-acl",
    "sys/leases/lookup",
    "sys/leases/renew",
    // It needs the grant on `sys/capabilities-self`.
    "sys/policies/explain",
    "sys/tools/hash",
    "sys/tools/hash/{urlalgorithm}",
    "sys/wrapping/lookup",
    "sys/wrapping/unwrap",
    "sys/wrapping/wrap",
];

/// Every operation that needs a token, asked with one that has these policies:
/// path and status.
async fn answers(policies: &[&str]) -> Vec<(String, String, u16, String)> {
    let (vault, token) = vault_with_token_of(policies).await;
    let server = listen(router(&Arc::new(vault), Nowhere), LIMITS).await;
    let headers = format!("X-Vault-Token: {token}\r\n");
    // The token has to last for all of them.
    let document = document(false).await;
    let mut answers = Vec::new();
    for (name, path, operation) in operations(&document) {
        if operation.get("security").is_some() && !path.ends_with("/revoke-self") {
            let pieces = path.split(['{', '}']).enumerate();
            let concrete: String = pieces
                .map(|(position, piece)| if position % 2 == 1 { "kv/x" } else { piece })
                .collect();
            let reply = ask(
                server.address,
                &format!("{name} /v1/{concrete}"),
                &headers,
                b"",
            )
            .await;
            let error = match reply.status {
                400.. => reply.error(),
                _ => String::new(),
            };
            answers.push((name, path.to_owned(), reply.status, error));
        }
    }
    answers
}

#[tokio::test]
async fn token_without_rights_is_refused_everywhere() {
    let answers = answers(&["undefined"]).await;
    assert!(80 < answers.len(), "{}", answers.len());
    for (verb, path, status, error) in answers {
        let says = match path.as_str() {
            SHOWN_TO_ALL => "preflight capability check returned 403",
            _ => "1 error occurred:\n\t* permission denied\n\n",
        };
        assert_eq!(status, 403, "{verb} {path}: {error}");
        assert!(error.starts_with(says), "{verb} {path}: {error}");
    }
}

#[tokio::test]
async fn default_policy_allows_what_it_names() {
    for (verb, path, status, error) in answers(&["default"]).await {
        // It may look itself up by reading.
        let is_update = (&*verb, &*path) == ("POST", "auth/token/lookup-self");
        let is_allowed = DEFAULT.contains(&&*path) && !is_update;
        assert_eq!(status != 403, is_allowed, "{verb} {path}: {status} {error}");
    }
}

#[tokio::test]
async fn paths_that_need_sudo_are_openbaos() {
    let document = document(false).await;
    let paths = document["paths"].as_object().unwrap().iter();
    let sudo: Vec<_> = paths
        .filter(|(_, item)| item["x-vault-sudo"] == true)
        .map(|(path, _)| path)
        .collect();
    assert_eq!(
        sudo,
        [
            "/auth/token/accessors",
            "/sys/audit",
            "/sys/audit/{path}",
            "/sys/auth/{path}",
            "/sys/auth/{path}/tune",
            "/sys/config/auditing/request-headers",
            "/sys/config/auditing/request-headers/{header}",
            "/sys/config/cors",
            "/sys/config/emergency-unseal",
            "/sys/import/audit-check",
            "/sys/import/due-times",
            "/sys/leases/lookup/{prefix}",
            "/sys/leases/revoke-force/{prefix}",
            "/sys/leases/revoke-prefix/{prefix}",
            "/sys/remount",
            "/sys/replication/dr/primary/secondary-token",
            "/sys/rotate",
            "/sys/rotate/keyring",
            "/sys/rotate/root",
            "/sys/seal",
            "/sys/step-down",
            "/sys/storage/raft/drill",
            "/sys/storage/raft/lost-keys",
            "/sys/storage/raft/purge",
            "/sys/storage/raft/rollback/acknowledge",
            "/sys/storage/raft/snapshot-at",
            "/sys/storage/raft/snapshot-auto/adopt/{name}",
            "/sys/storage/raft/snapshot-auto/config",
            "/sys/storage/raft/snapshot-auto/config/{name}",
            "/sys/storage/raft/verify"
        ]
    );
}
