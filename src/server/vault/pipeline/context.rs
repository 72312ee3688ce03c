//! What the pipeline needs of a request beyond `Request`, which as a released type cannot grow.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};

use hyper::HeaderMap;
use serde_json::{Map, Value};

use super::endpoint::Progress;
use crate::logical::{Foreign, Output};
use crate::vault::storage::Client;

/// The circumstances of one request. The default has no client address, so it denies every
/// address-bound token.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct RequestContext {
    pub(crate) client: Client,
    pub(crate) exchange: Option<Arc<Exchange>>,
}

impl RequestContext {
    /// For a request from `address`, to which bound CIDRs, quotas and audit records refer.
    #[must_use]
    pub fn with_client_address(mut self, address: Option<IpAddr>) -> Self {
        self.client.address = address.map(|address| address.to_canonical());
        self
    }

    /// Hands a response's headers to the HTTP layer, because `Output` is released and cannot grow.
    pub(super) fn pass_headers(&self, foreign: Foreign) -> Output {
        if let Some(exchange) = &self.exchange {
            exchange.backend_headers.get_or_init(|| foreign.headers);
        }
        Output::Raw(foreign.raw)
    }

    pub(super) fn has_header(&self, name: &str) -> bool {
        let exchange = self.exchange.as_ref();
        exchange.is_some_and(|exchange| exchange.headers.contains_key(name))
    }
}

/// One HTTP request, through all attempts on this node.
#[derive(Default)]
pub struct Exchange {
    pub path: String,
    pub headers: HeaderMap,
    pub(super) query: BTreeMap<String, String>,
    /// Set once a quota has counted the request: the headers for its response.
    pub quota_headers: OnceLock<Vec<(&'static str, u64)>>,
    pub quota_error: OnceLock<String>,
    /// The headers that a backend has given its response.
    pub backend_headers: OnceLock<Vec<(&'static str, String)>>,
    /// The `mount_type` of the response.
    pub mount_type: OnceLock<&'static str>,
    /// The body of a write to an endpoint, for the policy's parameter constraints and the audit.
    pub(crate) body: OnceLock<Map<String, Value>>,
    pub(super) endpoint: Mutex<Option<Box<Progress>>>,
    id: OnceLock<String>,
}

impl Exchange {
    pub fn new(path: String, query: BTreeMap<String, String>, headers: HeaderMap) -> Arc<Self> {
        Arc::new(Self {
            path,
            headers,
            query,
            ..Self::default()
        })
    }

    /// The id that the response and its audit records share.
    pub(crate) fn id(&self) -> &str {
        self.id.get_or_init(new_id)
    }
}

/// A request id is no secret, so it needs no system call: each `RandomState` is a new
/// 128-bit key, derived from one that the thread drew from the kernel.
fn new_id() -> String {
    let key = RandomState::new();
    let bits = u128::from(key.hash_one(0)) << 64 | u128::from(key.hash_one(1));
    let id = uuid::Builder::from_random_bytes(bits.to_le_bytes()).into_uuid();
    let mut buffer = uuid::Uuid::encode_buffer();
    id.hyphenated().encode_lower(&mut buffer).to_owned()
}
