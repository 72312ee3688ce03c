//! Errors in the words and layout of `bao`, which scripts match. A remedy follows as `Hint:`.

use http::Method;
use serde_json::Value;

use super::call::trimmed;
use crate::cli::client::{Client, Refused};

/// The request that failed, as the context of an error.
#[derive(Debug, thiserror::Error)]
#[error("{method} {path}")]
pub(super) struct Attempt {
    method: Method,
    path: String,
    /// Without the user's query, which may hold a secret.
    url: String,
    verb: &'static str,
}

impl Attempt {
    pub fn new(client: &Client, method: &Method, path: &str, fields: &Value) -> Self {
        let (verb, query) = match *method {
            Method::GET if fields["list"] == true => ("listing", "?list=true"),
            Method::GET if fields["scan"] == true => ("scanning", "?scan=true"),
            Method::GET => ("reading", ""),
            Method::DELETE => ("deleting", ""),
            _ => ("writing data to", ""),
        };
        Self {
            method: method.clone(),
            path: path.to_owned(),
            url: client.url(path) + query,
            verb,
        }
    }

    fn heading(&self, command: &str, argument: &str) -> String {
        match ACTIONS.iter().find(|(name, _)| *name == command) {
            Some((_, action)) => format!("Error {}: ", action.replace("{}", trimmed(argument))),
            None if command.starts_with("kv ") && self.path.starts_with("sys/internal/") => {
                String::new()
            }
            None => format!("Error {} {}: ", self.verb, self.path),
        }
    }
}

/// `argument` is the command's first one.
pub(super) fn describe(error: &anyhow::Error, command: &str, argument: &str) -> String {
    let text = match error.downcast_ref::<Attempt>() {
        None => format!("{error:#}"),
        Some(attempt) => attempt.heading(command, argument) + &cause(error, attempt),
    };
    // A terminal would interpret the other control characters in a server's text.
    text.trim_end().replace(
        |it: char| it.is_control() && !matches!(it, '\n' | '\t'),
        " ",
    )
}

fn cause(error: &anyhow::Error, Attempt { method, url, .. }: &Attempt) -> String {
    let Some(refused) = error.downcast_ref::<Refused>() else {
        let causes = error.chain().skip(1).map(ToString::to_string);
        return causes.collect::<Vec<_>>().join(": ");
    };
    let code = refused.status.as_u16();
    let mut text =
        format!("Error making API request.\n\nURL: {method} {url}\nCode: {code}. Errors:\n");
    for error in &refused.errors {
        text += &format!("\n* {}", error.trim_end());
    }
    if !refused.remedy.is_empty() {
        text += &format!("\nHint: {}", refused.remedy);
    }
    text
}

/// What a command failed to do, unless its request says that. `{}` is the first argument.
const ACTIONS: &[(&str, &str)] = &[
    ("audit disable", "disabling audit device"),
    ("audit enable", "enabling audit device"),
    ("audit list", "listing audits"),
    ("auth disable", "disabling auth method at {}/"),
    ("auth enable", "enabling {} auth"),
    ("auth list", "listing enabled authentications"),
    ("auth tune", "tuning auth method {}/"),
    ("events subscribe", "subscribing to {}"),
    ("kv enable-versioning", "tuning secrets engine {}/"),
    ("kv watch", "watching {}"),
    ("lease renew", "renewing {}"),
    ("lease revoke", "revoking lease {}"),
    ("login", "authenticating"),
    ("operator init", "initializing"),
    ("operator key-status", "reading key status"),
    ("operator raft autopilot state", "checking autopilot state"),
    (
        "operator raft list-peers",
        "reading the raft cluster configuration",
    ),
    ("operator raft promote", "promoting server"),
    (
        "operator raft remove-peer",
        "removing the peer from raft cluster",
    ),
    ("operator rotate", "rotating key"),
    ("operator seal", "sealing"),
    ("operator unseal", "unsealing"),
    ("path-help", "retrieving help"),
    ("policy delete", "deleting {}"),
    ("policy list", "listing policies"),
    ("policy read", "reading policy named {}"),
    ("policy write", "uploading policy"),
    ("secrets disable", "disabling secrets engine at {}/"),
    ("secrets enable", "enabling"),
    ("secrets list", "listing secrets engines"),
    ("secrets tune", "tuning secrets engine {}/"),
    ("status", "checking seal status"),
    ("token capabilities", "listing capabilities"),
    ("token create", "creating token"),
    ("token lookup", "looking up token"),
    ("token renew", "renewing token"),
    ("token revoke", "revoking token"),
    ("unwrap", "unwrapping"),
];
