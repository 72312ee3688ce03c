//! `-output-curl-string`: a request as a command for a POSIX shell.

use http::Method;
use serde_json::Value;
use zeroize::Zeroizing;

use super::Client;

/// Stands for a password, key share or token, which the printed command reads from `$SECRET`.
pub(in crate::cli) const CURL_SECRET: &str = "<holdfast-secret>";

/// The settings that a [`Client`] does not keep as text.
#[derive(Clone)]
pub(super) struct Curl {
    /// curl's arguments for TLS.
    pub options: Vec<String>,
    /// The output of `holdfast print token`.
    pub own_token: Zeroizing<String>,
}

/// Ends a command in place of its first request.
#[derive(Debug, thiserror::Error)]
#[error("the request was not sent, because of -output-curl-string")]
pub(in crate::cli) struct CurlCommand(pub String);

impl Client {
    pub(super) fn divert_to_curl(
        &self,
        method: &Method,
        path: &str,
        body: &Value,
    ) -> Result<(), CurlCommand> {
        let Some(curl) = &self.curl else {
            return Ok(());
        };
        let mut words = vec!["curl".to_owned()];
        words.extend((method != Method::GET).then(|| format!("-X {method}")));
        words.extend(curl.options.iter().map(|option| quoted(option)));
        let mut origin = self.address();
        if let Some(socket) = &self.endpoint.socket {
            words.push(format!("--unix-socket {}", quoted(socket)));
            origin = "http://localhost".to_owned();
        } else if let Some(name) = &self.endpoint.tls.server_name
            && let Some(authority) = origin.strip_prefix("https://")
        {
            words.push(format!(
                "--connect-to {}",
                quoted(&format!("::{authority}"))
            ));
            origin = format!("https://{name}");
        }
        words.push("-H 'X-Vault-Request: true'".to_owned());
        if method == Method::PATCH {
            words.push("-H 'Content-Type: application/merge-patch+json'".to_owned());
        }
        for (name, value) in &self.headers {
            let value = String::from_utf8_lossy(value.as_bytes());
            words.push(format!("-H {}", quoted(&format!("{name}: {value}"))));
        }
        let mut data = quoted(&body.to_string()).replace(CURL_SECRET, r#"'"${SECRET:?}"'"#);
        if !self.token.is_empty() {
            let token = match self.token == curl.own_token {
                true => "$(holdfast print token)",
                false => "${TOKEN:?}",
            };
            words.push(format!("-H \"X-Vault-Token: {token}\""));
            // Some requests repeat the token in their body.
            let field = format!("token\":\"{}\"", self.token());
            data = data.replace(&field, &format!("token\":\"'\"{token}\"'\""));
        }
        words.extend((!body.is_null()).then(|| format!("-d {data}")));
        words.push(quoted(&(origin + &self.endpoint.uri(path))));
        Err(CurlCommand(words.join(" ")))
    }
}

fn quoted(word: &str) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_./:".contains(it);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
