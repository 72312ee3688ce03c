//! The flags and variables that select a server and say how to trust it.

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use holdfast_cloud::outbound::{Pem, Trust};
use zeroize::Zeroizing;

use super::curl::Curl;
use super::{Client, token_file};
use crate::cli::flag::{duration, switch_value};

#[derive(Args, Debug)]
#[command(next_help_heading = "Connection")]
pub(in crate::cli) struct Connection {
    /// URL of a node's API (BAO_ADDR; default: 127.0.0.1:8200 with TLS).
    #[arg(long, value_name = "URL")]
    address: Option<String>,
    /// PEM file of the CA that signed the server's certificate (BAO_CACERT).
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<String>,
    /// Directory of such files; -ca-cert takes precedence (BAO_CAPATH).
    #[arg(long, value_name = "DIR")]
    ca_path: Option<String>,
    /// PEM file of a client certificate (BAO_CLIENT_CERT).
    #[arg(long, value_name = "FILE")]
    client_cert: Option<String>,
    /// PEM file of the client certificate's private key (BAO_CLIENT_KEY).
    #[arg(long, value_name = "FILE")]
    client_key: Option<String>,
    /// Name expected in the server's certificate (BAO_TLS_SERVER_NAME).
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Accept any server certificate. This is insecure (BAO_SKIP_VERIFY).
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    tls_skip_verify: Option<String>,
    /// Do not follow a redirect (BAO_DISABLE_REDIRECTS).
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    disable_redirects: Option<String>,
    /// Add an HTTP header; may be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    header: Vec<String>,
}

impl Connection {
    /// Builds a client from the flags, the environment and the token file, in that order.
    pub fn client(&self) -> anyhow::Result<Client> {
        let file = |flag, name, label| {
            let read = |path: String| {
                Pem::read(label, &path).with_context(|| format!("{label}: read {path}"))
            };
            setting(flag, name).map(read).transpose()
        };
        let switch = |flag, name| {
            let value = setting(flag, name).map_or(Ok(false), |text| switch_value(&text));
            value.with_context(|| format!("BAO_{name} or its flag"))
        };
        let address = setting(&self.address, "ADDR");
        let mut client = Client::new(address.as_deref().unwrap_or("https://127.0.0.1:8200"))?;
        let authorities = match (
            file(&self.ca_cert, "CACERT", "-ca-cert")?,
            setting(&self.ca_path, "CAPATH"),
        ) {
            (Some(pem), _) => Some(pem),
            (None, Some(path)) => {
                let pem = Pem::read_directory("-ca-path", &path);
                Some(pem.with_context(|| format!("-ca-path {path}"))?)
            }
            (None, None) => variable("CACERT_BYTES").map(|text| Pem::new("BAO_CACERT_BYTES", text)),
        };
        let certificates = file(&self.client_cert, "CLIENT_CERT", "-client-cert")?;
        let key = file(&self.client_key, "CLIENT_KEY", "-client-key")?;
        ensure!(
            certificates.is_some() == key.is_some(),
            "-client-cert and -client-key must be given together"
        );
        let tls = &mut client.endpoint.tls;
        tls.identity = certificates.zip(key);
        tls.server_name = setting(&self.tls_server_name, "TLS_SERVER_NAME");
        tls.trust = match switch(&self.tls_skip_verify, "SKIP_VERIFY")? {
            true => Trust::Unverified,
            false => authorities.map_or(Trust::System, Trust::Authorities),
        };
        client.follows_redirects = !switch(&self.disable_redirects, "DISABLE_REDIRECTS")?;
        if let Some(text) = variable("CLIENT_TIMEOUT") {
            let timeout = duration(&text).context("BAO_CLIENT_TIMEOUT")?;
            if 0 < timeout.as_milliseconds() {
                client.timeout = Duration::from_millis(timeout.as_milliseconds());
            }
        }
        for header in &self.header {
            let (name, value) = header
                .split_once('=')
                .context("-header: expected NAME=VALUE")?;
            let is_reserved = name.to_ascii_lowercase().starts_with("x-vault-");
            ensure!(!is_reserved, "-header: X-Vault- headers are reserved");
            client.add_header(name, value)?;
        }
        client.token = variable("TOKEN").map_or_else(token_file::read, Zeroizing::new);
        Ok(client)
    }

    /// A client for `-output-curl-string`.
    pub fn curl_client(&self) -> anyhow::Result<Client> {
        let mut client = self.client()?;
        let option = |option: &str, flag, name| Some([option.to_owned(), setting(flag, name)?]);
        let mut options = Vec::new();
        match client.endpoint.tls.trust {
            Trust::System => {}
            Trust::Unverified => options.push("--insecure".to_owned()),
            _ => options.extend(
                option("--cacert", &self.ca_cert, "CACERT")
                    .or(option("--capath", &self.ca_path, "CAPATH"))
                    .context("curl cannot use BAO_CACERT_BYTES; pass a file as -ca-cert")?,
            ),
        }
        let identity = [
            option("--cert", &self.client_cert, "CLIENT_CERT"),
            option("--key", &self.client_key, "CLIENT_KEY"),
        ];
        options.extend(identity.into_iter().flatten().flatten());
        let own_token = client.token.clone();
        client.curl = Some(Curl { options, own_token });
        Ok(client)
    }

    /// Whether the user chose a server, rather than leaving the default.
    pub fn has_address(&self) -> bool {
        setting(&self.address, "ADDR").is_some()
    }
}

fn setting(flag: &Option<String>, name: &str) -> Option<String> {
    let value = flag.clone().or_else(|| variable(name));
    value.filter(|value| !value.is_empty())
}

/// A second server. The environment's settings are for the first one.
#[derive(Args, Debug)]
#[command(next_help_heading = "Source")]
pub(in crate::cli) struct SourceConnection {
    /// URL of a node of the OpenBao or Vault cluster.
    #[arg(long, value_name = "URL")]
    from: String,
    /// PEM file of the CA that signed the source's certificates.
    #[arg(long, value_name = "FILE")]
    from_ca_cert: Option<String>,
    /// PEM file of a client certificate for the source.
    #[arg(long, value_name = "FILE", requires = "from_client_key")]
    from_client_cert: Option<String>,
    /// PEM file of that certificate's private key.
    #[arg(long, value_name = "FILE", requires = "from_client_cert")]
    from_client_key: Option<String>,
    /// Name expected in the source's certificates.
    #[arg(long, value_name = "NAME")]
    from_tls_server_name: Option<String>,
}

impl SourceConnection {
    /// A client without a token.
    pub fn client(&self) -> anyhow::Result<Client> {
        let file = |path: &Option<String>, label| {
            let read = |path| Pem::read(label, path).with_context(|| format!("{label} {path}"));
            path.as_deref().map(read).transpose()
        };
        let mut client = Client::new(&self.from).context("-from")?;
        let tls = &mut client.endpoint.tls;
        let authorities = file(&self.from_ca_cert, "-from-ca-cert")?;
        tls.trust = authorities.map_or(Trust::System, Trust::Authorities);
        let certificates = file(&self.from_client_cert, "-from-client-cert")?;
        tls.identity = certificates.zip(file(&self.from_client_key, "-from-client-key")?);
        tls.server_name.clone_from(&self.from_tls_server_name);
        Ok(client)
    }
}

/// The first of `HOLDFAST_<suffix>`, `BAO_<suffix>` and `VAULT_<suffix>` that is not empty.
pub(in crate::cli) fn variable(suffix: &str) -> Option<String> {
    ["HOLDFAST", "BAO", "VAULT"]
        .iter()
        .filter_map(|prefix| std::env::var(format!("{prefix}_{suffix}")).ok())
        .find(|value| !value.is_empty())
}
