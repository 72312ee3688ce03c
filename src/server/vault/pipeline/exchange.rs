//! What the pipeline needs of an HTTP request beyond [`Request`](crate::vault::Request),
//! which is a released type. It is task-local, like the client's address.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, OnceLock};

use hyper::HeaderMap;

use super::endpoint::Progress;

tokio::task_local! {
    static EXCHANGE: Option<Arc<Exchange>>;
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

    pub fn scope<F: Future>(
        exchange: Option<Arc<Self>>,
        work: F,
    ) -> impl Future<Output = F::Output> {
        EXCHANGE.scope(exchange, work)
    }

    /// `None` when the vault is called as a library.
    pub fn current() -> Option<Arc<Self>> {
        EXCHANGE.try_with(Clone::clone).ok().flatten()
    }

    /// The id that the response and its audit records share.
    pub fn request_id() -> String {
        Self::current().map_or_else(new_id, |exchange| exchange.id.get_or_init(new_id).clone())
    }
}

/// A request id is no secret, so it needs no system call: each `RandomState` is a new
/// 128-bit key, derived from one that the thread drew from the kernel.
fn new_id() -> String {
    let key = RandomState::new();
    let bits = u128::from(key.hash_one(0)) << 64 | u128::from(key.hash_one(1));
    let id = uuid::Builder::from_random_bytes(bits.to_le_bytes()).into_uuid();
    id.to_string()
}
