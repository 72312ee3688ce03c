//! Runs a backend without a server, for its unit tests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use serde_json::Value;
use zeroize::Zeroizing;

use super::{
    Backend, Context, Environment, LeaseLimits, Method, Page, Reply, Request, Route, Storage,
    VaultError, find_route,
};

type Entries = BTreeMap<String, Vec<u8>>;

/// One mount in memory. It checks no token and no policy.
pub struct TestMount {
    /// The time that handlers see.
    pub now: SystemTime,
    routes: Vec<Route<Context>>,
    entries: Entries,
}

impl TestMount {
    /// Mounts `backend` on empty storage.
    pub fn new(backend: &Backend) -> Self {
        Self {
            now: SystemTime::now(),
            routes: (backend.routes)(),
            entries: Entries::new(),
        }
    }

    /// Serves a request for `path`, relative to the mount, and commits its writes.
    pub async fn request(
        &mut self,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<Reply, VaultError> {
        let matched = find_route(&self.routes, path).ok_or(VaultError::UnsupportedPath)?;
        let params = matched.params.ok_or(VaultError::UnsupportedPath)?;
        let request = Request {
            method,
            path: path.to_owned(),
            query: BTreeMap::new(),
            body: body.as_object().cloned(),
            token: None,
            forwarded: false,
            is_private: false,
            may_generate_root: false,
            wrap_ttl: None,
        };
        let storage = Arc::new(Transaction {
            before: self.entries.clone(),
            after: Mutex::new(self.entries.clone()),
        });
        let leases = LeaseLimits {
            default_seconds: 3600,
            max_seconds: 86_400,
        };
        let environment = Environment {
            leases,
            now: self.now,
            page: Page::ALL,
            is_renewal: false,
            is_active: true,
            caller: None,
            client_chain: None,
            client_address: Some([127, 0, 0, 1].into()),
        };
        let context = Context::new(Arc::new(request), params, storage.clone(), environment);
        let reply = matched.route.handler(method)?(context).await?;
        self.entries = storage.after().clone();
        Ok(reply)
    }
}

struct Transaction {
    before: Entries,
    after: Mutex<Entries>,
}

impl Transaction {
    fn after(&self) -> MutexGuard<'_, Entries> {
        self.after.lock().expect("no handler panicked")
    }
}

#[async_trait::async_trait]
impl Storage for Transaction {
    async fn permit(&self) -> Result<super::Permit, VaultError> {
        Ok(super::Permit)
    }

    async fn get(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
        Ok(self.before.get(key).cloned().map(Zeroizing::new))
    }

    async fn get_for_update(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
        self.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>, VaultError> {
        let names = self
            .before
            .keys()
            .filter_map(|key| key.strip_prefix(prefix)?.split_inclusive('/').next());
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.dedup();
        Ok(names)
    }

    fn backend_uuid(&self) -> &str {
        "test"
    }

    fn put(&self, key: &str, value: &[u8]) {
        self.after().insert(key.to_owned(), value.to_vec());
    }

    fn delete(&self, key: &str) {
        self.after().remove(key);
    }
}
