//! Turns a failed request into one line with the cause and the remedy.

use std::fmt;

use holdfast_cloud::outbound::{ClientError, chain};
use http::StatusCode;
use rustls::{AlertDescription, CertificateError};

use super::{Client, Reply};

/// No response arrived.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) struct Unreachable(pub ClientError);

/// The server responded with an error status.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(in crate::cli) struct Refused {
    pub status: StatusCode,
    /// The server's own texts.
    pub errors: Vec<String>,
    /// Empty if none is known.
    pub remedy: String,
    message: String,
}

const CHECK_ADDRESS: &str =
    "check that the server is running and that -address or BAO_ADDR names it";
const USE_HTTPS: &str = "if the server uses TLS, start the address with https://";

impl fmt::Display for Unreachable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = chain(&self.0);
        let remedy = match &self.0 {
            ClientError::TlsSetup { .. } => "check the certificate and key files",
            ClientError::Tls { source, .. } => {
                handshake_remedy(source.get_ref().and_then(|inner| inner.downcast_ref()))
            }
            ClientError::Http { .. } if cause.contains("Certificate") => {
                "set -client-cert and -client-key to a certificate that the server trusts"
            }
            ClientError::Http { origin, source } if !origin.secure && source.is_parse() => {
                USE_HTTPS
            }
            ClientError::Http { .. } => "the request may have been executed, so check the server",
            _ => CHECK_ADDRESS,
        };
        write!(f, "{cause}; {remedy}")
    }
}

fn handshake_remedy(error: Option<&rustls::Error>) -> &'static str {
    use CertificateError as Cause;
    match error {
        Some(rustls::Error::InvalidCertificate(cause)) => match cause {
            Cause::NotValidForName | Cause::NotValidForNameContext { .. } => {
                "use one of the certificate's names in the address, or set -tls-server-name"
            }
            Cause::ExpiredContext { .. } | Cause::NotValidYetContext { .. } => {
                "renew the server's certificate, or correct this host's clock"
            }
            _ => "the certificate is not trusted: set -ca-cert or BAO_CACERT to its CA's file",
        },
        Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
            "this is probably the cluster port: set -address or BAO_ADDR to the node's api_addr"
        }
        Some(rustls::Error::AlertReceived(_)) => {
            "check the listener's TLS settings, and -client-cert if it requires one"
        }
        _ => "if the server does not use TLS, start the address with http://",
    }
}

impl Refused {
    pub(super) fn new(client: &Client, path: &str, reply: &Reply) -> Self {
        let errors = reply.json["errors"].as_array();
        let texts = errors
            .into_iter()
            .flatten()
            .filter_map(|text| text.as_str());
        let errors: Vec<String> = texts.map(str::to_owned).collect();
        let text = errors.join("; ");
        let text = text.trim_start_matches("1 error occurred:\n\t* ").trim();
        let (address, status) = (client.address(), reply.status);
        let cause = match text {
            "" => format!("{address} returned {status}"),
            text => format!("{address} returned {status}: {text}"),
        };
        let is_login = path.starts_with("auth/") && path.contains("/login");
        let is_denied = status == StatusCode::FORBIDDEN || text == "missing client token";
        let explain = explain_remedy(path);
        let remedy = if is_denied && is_login {
            "check -method and -path, and that the user is not locked out"
        } else if is_denied && client.token.is_empty() {
            "no token was sent: run `holdfast login` or set BAO_TOKEN"
        } else if is_denied && errors.iter().any(|it| it.starts_with("1 error occurred")) {
            &explain
        } else if is_denied && text.starts_with("preflight capability check") {
            "no policy of the token covers that mount: see `holdfast policy explain PATH`"
        } else if is_denied {
            "check the token's validity and policies with `holdfast token lookup`"
        } else if status == StatusCode::SERVICE_UNAVAILABLE && text == "Vault is sealed" {
            "run `holdfast operator unseal`, or first `holdfast operator init` for a new cluster"
        } else if reply.json["oldest_index"].is_u64() {
            "changes were missed: subscribe without -after, and then read the secrets again"
        } else if reply.bytes.starts_with(b"Client sent an HTTP request") {
            USE_HTTPS
        } else if reply.json.is_null() && !reply.bytes.is_empty() {
            CHECK_ADDRESS
        } else {
            ""
        };
        let remedy = kv_remedy(reply).unwrap_or_else(|| remedy.to_owned());
        let separator = if remedy.is_empty() { "" } else { "; " };
        let message = format!("{}{separator}{remedy}", one_line(&cause));
        Self {
            status,
            errors,
            remedy,
            message,
        }
    }
}

/// For a valid token that no rule allows to use `path`.
fn explain_remedy(path: &str) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/-_.@".contains(it);
    match path {
        "sys/policies/explain" => "the token must be allowed to look up the token to explain and \
                                   to query its capabilities, or to read each -policy"
            .to_owned(),
        _ if path.chars().all(is_plain) => format!("see why with `holdfast policy explain {path}`"),
        _ => "see why with `holdfast policy explain PATH`".to_owned(),
    }
}

/// KV version 2 refuses a version 1 path with no error, but with a warning that names a command.
fn kv_remedy(reply: &Reply) -> Option<String> {
    let warning = reply.json["warnings"][0].as_str()?;
    let advice = warning.strip_prefix("Invalid path for a versioned K/V")?;
    let mut commands = ["get", "put", "patch", "delete", "list"].into_iter();
    let command = commands.find(|command| advice.contains(&format!(" kv {command}'")))?;
    Some(format!(
        "this is a KV version 2 mount: use `holdfast kv {command}`"
    ))
}

/// Replaces line breaks and other control characters, which a terminal would interpret.
pub(in crate::cli) fn one_line(text: &str) -> String {
    let words = text.split(|character: char| character.is_control() || character.is_whitespace());
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    words.join(" ")
}
