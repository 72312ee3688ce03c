//! What a server prints once it has started: which node it is, and what the operator does next.

use std::io::Write;

use super::Server;
use crate::cli::output::text;
use crate::cli::{storage, version};
use crate::config::LogFormat;

pub(super) async fn print(server: &Server) {
    let (config, settings) = (&server.config, &server.sanitized);
    let listeners = settings["listeners"].as_array().into_iter().flatten();
    let listeners = listeners.map(|listener| {
        let tls = if listener["config"]["tls_disable"] == true {
            "no TLS"
        } else {
            "TLS"
        };
        format!("{} ({tls})", text(&listener["config"]["address"]))
    });
    let page = match settings["enable_ui"] == true {
        true => format!("{}/ui/", config.api_addr.trim_end_matches('/')),
        false => "off; set ui = true to serve it".to_owned(),
    };
    let path = config
        .storage
        .path
        .as_ref()
        .map(|path| path.display().to_string());
    let of_raft = |value: String| {
        if config.has_raft {
            value
        } else {
            String::new()
        }
    };
    let rows = [
        ("Version", version()),
        ("Node ID", of_raft(text(&settings["node_id"]))),
        ("Storage", storage::name(config).to_owned()),
        ("Raft Path", path.unwrap_or_default()),
        ("API Address", config.api_addr.clone()),
        ("Cluster Address", of_raft(text(&settings["cluster_addr"]))),
        ("Listeners", Vec::from_iter(listeners).join(", ")),
        ("Seal", text(&settings["seals"][0]["type"])),
        ("Web UI", page),
        ("Next Step", next_step(server).await.to_owned()),
    ];
    let rows = rows.iter().filter(|(_, value)| !value.is_empty());
    // A collector of JSON logs reads both output streams.
    if config.log_format == LogFormat::Json {
        let rows = Vec::from_iter(rows.map(|(name, value)| format!("{name}: {value}")));
        return tracing::info!(summary = rows.join("; "), "started");
    }
    let lines = String::from_iter(rows.map(|(name, value)| format!("{name:>17}: {value}\n")));
    // A closed standard output must not stop the server.
    let _ = writeln!(
        std::io::stdout(),
        "\n==> Holdfast server started\n\n{lines}"
    );
}

async fn next_step(server: &Server) -> &'static str {
    let (status, seal) = (
        server.vault.seal_status().await,
        server.vault.auto_seal_status().await,
    );
    let storage = &server.config.storage;
    if status.removed_from_cluster {
        "this node was removed from its cluster; to add it again, run `holdfast operator raft join`"
    } else if !status.initialized && server.self_init.is_some() {
        "none; this node creates or joins its cluster, and `holdfast status` shows the result"
    } else if !status.initialized && !storage.retry_join.is_empty() {
        "this node is looking for its cluster; if there is none yet, run `holdfast operator init` \
         on one node"
    } else if !status.initialized && server.config.has_raft {
        "run `holdfast operator init` for a new cluster, or `holdfast operator raft join` to join one"
    } else if !status.initialized {
        "run `holdfast operator init`"
    } else if seal.migration {
        "to migrate the seal, run `holdfast operator unseal -migrate`"
    } else if seal.recovery_seal {
        "none; this node unseals itself, and `holdfast status` shows the result"
    } else {
        "run `holdfast operator unseal`"
    }
}
