//! `holdfast server -dev`: one server in memory, initialised and unsealed.

use std::path::Path;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::ServerFlags;
use super::client::{one_line, variable};
use super::dev_tls::DevTls;
use super::server::self_init::{configure, send};
use super::server::{Server, load, protect_memory, start_logging};
use super::signals::{Signals, Wish};
use crate::config::{Config, HostPort, ListenerConfig, LogFormat, StorageConfig};
use crate::http::boolean_word;
use crate::vault::{InitRequest, UnsealRequest};

pub(super) async fn run(flags: &ServerFlags) -> anyhow::Result<()> {
    let mut signals = Signals::listen(false)?;
    let (mut config, mut extras) = load(flags)?;
    let logs = start_logging(&config, &extras)?;
    protect_memory(&config, &extras)?;
    let hosts = [&flags.dev_tls_san, &[config.cluster_addr.host.clone()][..]].concat();
    let create = || DevTls::create(flags.dev_tls_cert_dir.as_deref(), &hosts);
    let tls = flags.dev_tls.then(create).transpose().context("-dev-tls")?;
    config.listeners[0].tls = tls.as_ref().map(DevTls::files);
    extras.listeners[0].base.tls = tls.as_ref().map(DevTls::files);
    let stanzas = std::mem::take(&mut extras.initialize);
    let server = Server::prepare(config, extras, logs).await?;
    let (unseal_key, mut root_token) = initialise(&server).await?;
    // Command lines that worked before version 2 existed keep version 1.
    let variable_v2 = variable("DEV_KV_V2").filter(|it| !it.is_empty());
    let variable_v2 = variable_v2.map_or(Some(false), |it| boolean_word(&it));
    let prefers_v2 = variable_v2.context("HOLDFAST_DEV_KV_V2: expected true or false")?
        || flags.dev_root_token_id.is_some();
    let is_versioned = flags.dev_kv_v2 || prefers_v2 && !flags.dev_kv_v1;
    let kind = if is_versioned { "kv-v2" } else { "kv" };
    write(
        &server,
        "sys/mounts/secret",
        &root_token,
        json!({"type": kind}),
    )
    .await?;
    let chosen = flags
        .dev_root_token_id
        .clone()
        .or_else(|| variable("DEV_ROOT_TOKEN_ID"));
    if let Some(id) = chosen.filter(|id| !id.is_empty()) {
        let body = json!({"id": id, "policies": ["root"], "no_parent": true});
        let created = write(&server, "auth/token/create", &root_token, body).await;
        created.context("-dev-root-token-id")?;
        write(&server, "auth/token/revoke-self", &root_token, json!({})).await?;
        root_token = Zeroizing::new(id);
    }
    configure(&server.router, stanzas, &root_token).await?;
    // Test frameworks use the token as soon as sys/health succeeds.
    server.open();
    let (address, authority) = (
        defaults(flags)?.api_addr,
        tls.as_ref().map(DevTls::authority),
    );
    print_welcome(&address, authority, &unseal_key, &root_token, is_versioned);
    while signals.next().await == Wish::Reload {
        server.reload(flags);
    }
    server.stop().await;
    Ok(())
}

async fn write(server: &Server, path: &str, token: &str, data: Value) -> anyhow::Result<()> {
    let request = json!({"operation": "update", "path": path, "data": data});
    let (status, response) = send(&server.router, &request, token).await?;
    let reason = response["errors"][0].as_str().unwrap_or_default();
    anyhow::ensure!(status.is_success(), "{path}: {}", one_line(reason));
    Ok(())
}

/// The configuration before any file applies.
pub(super) fn defaults(flags: &ServerFlags) -> anyhow::Result<Config> {
    let listen = (flags.dev_listen_address.clone()).or_else(|| variable("DEV_LISTEN_ADDRESS"));
    let mut config = config(listen.as_deref().unwrap_or("127.0.0.1:8200"), "info")?;
    if flags.dev_tls {
        config.api_addr = config.api_addr.replacen("http", "https", 1);
    }
    Ok(config)
}

pub(super) fn config(listen: &str, log_level: &'static str) -> anyhow::Result<Config> {
    let address = HostPort::parse(listen);
    let address = address.with_context(|| format!("-dev-listen-address: {listen:?}"))?;
    // Clients cannot dial an unspecified address, and the server has no peers to listen for.
    let mut local = address.clone();
    if local.is_unspecified() {
        "127.0.0.1".clone_into(&mut local.host);
    }
    let cluster = local.next_port();
    let cluster = cluster.context(
        "-dev-listen-address: the port must be below 65535 because the cluster uses the next port",
    )?;
    Ok(Config {
        storage: StorageConfig {
            node_id: Some("dev".into()),
            ..StorageConfig::default()
        },
        shared: None,
        has_raft: true,
        api_addr: format!("http://{local}"),
        cluster_addr: cluster.clone(),
        cluster_listen: cluster,
        cluster_name: None,
        disable_mlock: true,
        log_level,
        log_format: LogFormat::Standard,
        response_header_node_id: false,
        response_header_hostname: false,
        pid_file: None,
        listeners: vec![ListenerConfig {
            address,
            cluster_address: None,
            tls: None,
            limits: crate::http::server::Limits::default(),
            open_root_generation: false,
            metrics: crate::http::MetricsAccess::default(),
        }],
        warnings: Vec::new(),
    })
}

/// Unseal key (base64) and root token.
async fn initialise(server: &Server) -> anyhow::Result<(Zeroizing<String>, Zeroizing<String>)> {
    let request = InitRequest {
        secret_shares: 1,
        secret_threshold: 1,
        unsupported: Vec::new(),
    };
    let initialised = server.vault.init(request).await.context("initialise")?;
    let share = initialised.shares.first().context("no unseal key")?;
    let key = Zeroizing::new(STANDARD.encode(share));
    let request = UnsealRequest {
        key: Some(key.clone()),
        ..UnsealRequest::default()
    };
    let status = server.vault.unseal(request).await.context("unseal")?;
    anyhow::ensure!(
        !status.sealed,
        "still sealed after submitting the only key share"
    );
    Ok((key, initialised.root_token))
}

fn print_welcome(
    address: &str,
    authority: Option<&Path>,
    unseal_key: &str,
    root_token: &str,
    is_versioned: bool,
) {
    let (version, path, body) = match is_versioned {
        true => ("2", "data/first", json!({"data": {"message": "hello"}})),
        false => (
            "1; start with -dev-kv-v2 for version 2",
            "first",
            json!({"message": "hello"}),
        ),
    };
    let (export, curl) = match authority.map(Path::display) {
        Some(file) => (
            format!("\n    export BAO_CACERT='{file}'"),
            format!("curl --cacert '{file}'"),
        ),
        None => (String::new(), "curl".to_owned()),
    };
    println!(
        "\nWARNING! dev mode is enabled! Everything is in memory, unsealed, and lost when this\n\
         server exits. Never run a dev mode server in production!\n\n\
         Set the address for the command line:\n\n    \
         export BAO_ADDR='{address}'{export}\n\n\
         Unseal Key: {unseal_key}\nRoot Token: {root_token}\n\n\
         secret/ is KV version {version}. Try:\n\n    \
         {curl} -H 'X-Vault-Token: {root_token}' -X PUT -d '{body}' {address}/v1/secret/{path}\n    \
         {curl} -H 'X-Vault-Token: {root_token}' {address}/v1/secret/{path}\n"
    );
}
