//! The paths of mounts, which a snapshot holds only in encrypted form.

use std::time::Duration;

use anyhow::Context;
use hyper::Method;
use serde_json::Value;

use crate::cli::client::{Connection, one_line};

/// Each mount's storage prefix and current path.
#[derive(Default)]
pub(super) struct MountNames(Vec<(String, String)>);

const TIMEOUT: Duration = Duration::from_secs(3);

impl MountNames {
    /// Asks the server, if the user has an address and a token. A failure is only a warning.
    pub async fn fetch(server: &Connection) -> Self {
        let mut names = Self::default();
        if server.has_address()
            && let Err(error) = names.read(server).await
        {
            let error = one_line(&format!("{error:#}"));
            eprintln!("warning: cannot name the mounts: {error}");
        }
        names
    }

    async fn read(&mut self, server: &Connection) -> anyhow::Result<()> {
        let client = server.client()?;
        if client.token().is_empty() {
            return Ok(());
        }
        for (api, stored, shown) in [("sys/mounts", "logical", ""), ("sys/auth", "auth", "auth/")] {
            let request = client.call(Method::GET, api, &Value::Null);
            let response = tokio::time::timeout(TIMEOUT, request).await;
            let response = response
                .context("the server did not respond")?
                .context(api)?;
            for (path, mount) in response["data"].as_object().into_iter().flatten() {
                if let Some(uuid) = mount["uuid"].as_str() {
                    self.0
                        .push((format!("{stored}/{uuid}/"), format!("{shown}{path}")));
                }
            }
        }
        Ok(())
    }

    /// The path of the mount that holds a storage prefix, and the rest of that prefix.
    pub fn find<'a>(&'a self, prefix: &'a str) -> Option<(&'a str, &'a str)> {
        let mut mounts = self.0.iter();
        mounts
            .find_map(|(stored, path)| Some((path.as_str(), prefix.strip_prefix(stored.as_str())?)))
    }
}
