//! Headers that say which node answered, for whoever looks for it behind a
//! load balancer.

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};

use crate::config::Config;

const NODE_ID: HeaderName = HeaderName::from_static("x-vault-raft-node-id");
const HOSTNAME: HeaderName = HeaderName::from_static("x-vault-hostname");

/// Those that the configuration asks for.
pub(super) fn of(config: &Config, node_id: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut add = |name, text: &str| match HeaderValue::from_bytes(text.trim().as_bytes()) {
        Ok(value) => drop(headers.insert(name, value)),
        Err(_) => {
            tracing::warn!(%name, "omitting response header: its value contains invalid characters")
        }
    };
    if config.response_header_node_id && !node_id.is_empty() {
        add(NODE_ID, node_id);
    }
    if config.response_header_hostname {
        match std::fs::read_to_string("/proc/sys/kernel/hostname") {
            Ok(hostname) => add(HOSTNAME, &hostname),
            Err(error) => {
                tracing::warn!(%error, "failed to read the hostname; omitting its response header")
            }
        }
    }
    headers
}
