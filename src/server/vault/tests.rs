//! The vault over the backend in memory, against what a real OpenBao 2.7.2
//! was seen to answer.

mod auto_snapshots;
mod emptied_table;
mod founding;
mod growth;
mod ha_only;
mod join;
mod join_pace;
mod lease_quotas;
mod lifecycle;
mod loaded_snapshot;
mod openbao;
mod owners;
mod peer_keyring;
mod policies;
mod raft;
mod requests;
mod restores;
mod root_generation;
mod rotation;
mod successor;
mod tokens;
mod unmount;
mod userpass;
mod wrapping;

use std::sync::{Arc, Weak};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::*;
use crate::discovery::Host;
use crate::physical::in_memory::InMemory;
use crate::physical::{BoxFuture, PhysicalError};

/// A vault and what its operator wrote down.
pub(super) struct Node {
    pub(super) vault: Arc<Vault>,
    backend: Arc<InMemory>,
    shares: Vec<Zeroizing<Vec<u8>>>,
    root_token: String,
}

/// Reaches another vault of this process by its API address.
#[derive(Default)]
struct Directory(Mutex<Vec<Weak<Vault>>>);

impl Directory {
    fn vault_at(&self, address: &str) -> Option<Arc<Vault>> {
        let vaults: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        let mut vaults = vaults.into_iter();
        vaults.find(|vault| vault.options().api_address == address)
    }
}

impl LeaderApi for Directory {
    fn put<'a>(
        &'a self,
        target: &'a JoinTarget,
        path: &'a str,
        body: Value,
    ) -> BoxFuture<'a, Result<Map<String, Value>, LeaderApiError>> {
        Box::pin(async move {
            let Some(vault) = self.vault_at(&target.leader_api_addr) else {
                return Err(LeaderApiError::Unreachable {
                    kind: JoinFailure::Tcp,
                    reason: "connection refused".to_owned(),
                });
            };
            let request = request(Method::Update, path, None, Some(object(body)));
            match vault.handle(request).await {
                Ok(response) => Ok(response.data.unwrap_or_default()),
                Err(error) => Err(LeaderApiError::Refused {
                    status: 400,
                    text: error.to_string(),
                }),
            }
        })
    }

    fn member<'a>(&'a self, target: &'a JoinTarget) -> BoxFuture<'a, Option<MemberSeal>> {
        Box::pin(async move {
            let vault = self.vault_at(&target.leader_api_addr)?;
            let status = vault.seal_status().await;
            status.initialized.then_some(match status.sealed {
                true => MemberSeal::Sealed,
                false => MemberSeal::Unsealed,
            })
        })
    }

    fn newcomer<'a>(&'a self, target: &'a JoinTarget) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let vault = self.vault_at(&target.leader_api_addr)?;
            let status = vault.join_status().await;
            status.get("node_id")?.as_str().map(str::to_owned)
        })
    }

    /// Finds what the text names, as `hosts=node1,node2`.
    fn discover<'a>(
        &'a self,
        auto_join: &'a AutoJoinTarget,
    ) -> BoxFuture<'a, Result<Vec<Host>, LeaderApiError>> {
        Box::pin(async move {
            match auto_join.text.strip_prefix("hosts=") {
                Some(hosts) => Ok(hosts.split(',').map(host).collect()),
                None => Err(LeaderApiError::Unreachable {
                    kind: JoinFailure::Target,
                    reason: "discover: no provider".to_owned(),
                }),
            }
        })
    }
}

fn host(name: &str) -> Host {
    Host {
        host: name.to_owned(),
        port: None,
    }
}

fn vault_over(backend: &Arc<InMemory>, directory: &Arc<Directory>) -> Arc<Vault> {
    vault_with(VaultOptions::default(), backend, directory)
}

fn vault_with(
    options: VaultOptions,
    backend: &Arc<InMemory>,
    directory: &Arc<Directory>,
) -> Arc<Vault> {
    let node_id = backend.node_id();
    let options = VaultOptions {
        api_address: format!("http://{node_id}:8200"),
        cluster_address: format!("{node_id}:8201"),
        ..options
    };
    let parts = VaultParts {
        leader_api: Arc::clone(directory) as Arc<dyn LeaderApi>,
        generate_peer_keyring: || b"{\"keys\":[]}".to_vec(),
        scratch: Arc::default(),
    };
    let vault = Vault::with_parts(Arc::clone(backend) as Arc<dyn Backend>, options, parts);
    lock(&directory.0).push(Arc::downgrade(&vault));
    vault
}

async fn initialized(shares: u64, threshold: u64) -> Node {
    initialized_in(&Arc::default(), shares, threshold).await
}

async fn initialized_in(directory: &Arc<Directory>, shares: u64, threshold: u64) -> Node {
    let backend = InMemory::new("node1");
    let vault = vault_over(&backend, directory);
    let request = InitRequest {
        secret_shares: shares,
        secret_threshold: threshold,
        unsupported: Vec::new(),
    };
    let response = vault.init(request).await.unwrap();
    Node {
        vault,
        backend,
        shares: response.shares,
        root_token: response.root_token.to_string(),
    }
}

pub(super) async fn unsealed() -> Node {
    let node = initialized(3, 2).await;
    node.unseal(&node.shares[..2]).await;
    node
}

impl Node {
    async fn call_as(
        &self,
        token: &str,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<Response, VaultError> {
        let body = (method == Method::Update).then(|| object(body));
        let request = request(method, path, Some(token), body);
        self.vault.handle(request).await
    }

    async fn unseal(&self, shares: &[Zeroizing<Vec<u8>>]) -> SealStatus {
        unseal(&self.vault, shares).await
    }

    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response, VaultError> {
        let request = request(method, path, Some(&self.root_token), body.map(object));
        self.vault.handle(request).await
    }

    async fn read(&self, path: &str) -> Result<Map<String, Value>, VaultError> {
        let response = self.call(Method::Read, path, None).await?;
        Ok(response.data.unwrap_or_default())
    }
}

async fn unseal(vault: &Arc<Vault>, shares: &[Zeroizing<Vec<u8>>]) -> SealStatus {
    let mut status = SealStatus::default();
    for share in shares {
        status = vault.unseal(key(&BASE64.encode(share))).await.unwrap();
    }
    status
}

fn key(text: &str) -> UnsealRequest {
    UnsealRequest {
        key: Some(Zeroizing::new(text.to_owned())),
        ..UnsealRequest::default()
    }
}

pub(crate) fn request(
    method: Method,
    path: &str,
    token: Option<&str>,
    body: Option<Map<String, Value>>,
) -> Request {
    Request {
        method,
        path: path.to_owned(),
        query: std::collections::BTreeMap::new(),
        body,
        token: token.map(|token| Zeroizing::new(token.to_owned())),
        forwarded: false,
        is_private: false,
        may_generate_root: false,
        wrap_ttl: None,
    }
}

/// What is told of a commit whose leader was lost.
fn outcome_unknown() -> PhysicalError {
    PhysicalError::OutcomeUnknown {
        reason: "leadership was lost".to_owned(),
    }
}

fn text(error: VaultError) -> String {
    error.to_string()
}
