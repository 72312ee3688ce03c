//! Checks a stored credential again when its token is renewed.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use crate::logical::{Context, Params, Reply, find_route};
use crate::vault::mounts::{MountEntry, MountStorage};
use crate::vault::tokens::Call;
use crate::vault::{Method, Request, Result, VaultError};

impl Call {
    /// Runs the `login` handler of `mount` on `body`. Issues no token and commits nothing.
    pub(super) async fn repeat_login(
        &self,
        mount: &MountEntry,
        storage: Arc<MountStorage>,
        body: &Value,
    ) -> Result<Reply> {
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
        let mut environment = self.environment(mount);
        environment.is_renewal = true;
        handler(Context::new(
            Arc::new(request),
            Params::default(),
            storage,
            environment,
        ))
        .await
    }
}
