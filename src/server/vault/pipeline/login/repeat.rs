//! Checks a stored credential again when its token is renewed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use serde_json::Value;

use super::{Call, MountStorage};
use crate::logical::{Context, Environment, LeaseLimits, Page, Params, Reply, find_route};
use crate::vault::mounts::MountEntry;
use crate::vault::{Method, Request, VaultError, client_address};

impl Call {
    /// Runs the `login` handler of `mount` on `body`. Issues no token and commits nothing.
    pub(in crate::vault) async fn repeat_login(
        &self,
        mount: &MountEntry,
        storage: Arc<MountStorage>,
        body: &Value,
    ) -> Result<Reply, VaultError> {
        let routes = mount
            .backend()
            .map(|backend| (backend.routes)())
            .unwrap_or_default();
        let login = find_route(&routes, "login").ok_or(VaultError::UnsupportedPath)?;
        let handler = self
            .resumed
            .as_ref()
            .unwrap_or(login.route.handler(Method::Update)?);
        let request = Request {
            path: mount.api_path() + "login",
            query: BTreeMap::new(),
            body: body.as_object().cloned(),
            token: None,
            ..*self.request
        };
        let settings = self.vault.settings();
        let environment = Environment {
            leases: LeaseLimits {
                default_seconds: mount.default_lease_seconds(&settings),
                max_seconds: mount.max_lease_seconds(&settings),
            },
            now: SystemTime::now(),
            client_address: client_address(),
            page: Page::ALL,
        };
        handler(Context::new(
            Arc::new(request),
            Params::default(),
            storage,
            environment,
        ))
        .await
    }
}
