//! One invocation of a command: its arguments, its client and its output.

use std::io::IsTerminal;

use anyhow::Context;
use clap::{ArgMatches, FromArgMatches};
use http::{Method, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};
use tokio::runtime::Handle;
use zeroize::Zeroizing;

use super::errors::Attempt;
use super::{ARGUMENTS, Command, input};
use crate::cli::client::{Client, Connection, Refused, Reply, variable};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Duration, Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{Format, Output, text};

const CURL: &str = "output-curl-string";
pub(super) const COMMON: &[Flag] = &[
    flag(
        "field",
        Text,
        "Print only this field, without a trailing newline",
    ),
    flag(
        "wrap-ttl",
        Duration,
        "Return a wrapping token with this TTL [BAO_WRAP_TTL]",
    ),
    // Holdfast has no namespaces. The flag is accepted for scripts written for `bao`.
    flag("namespace", Text, "").hidden(),
    flag("non-interactive", Switch, "Fail instead of prompting"),
    flag(
        CURL,
        Switch,
        "Print the request as a curl command instead of sending it",
    ),
];

pub(super) struct Call {
    pub arguments: Vec<String>,
    pub output: Output,
    pub client: Client,
    matches: ArgMatches,
}

impl Call {
    pub fn new(command: &Command, matches: ArgMatches) -> anyhow::Result<Self> {
        let arguments = matches.get_many::<String>(ARGUMENTS).into_iter().flatten();
        let arguments: Vec<String> = arguments.cloned().collect();
        command.check_count(arguments.len())?;
        let format = Format::resolve(matches.get_one("format").copied())?;
        let connection = Connection::from_arg_matches(&matches)?;
        let client = match matches.get_one(CURL) == Some(&true) {
            true => connection.curl_client()?,
            false => connection.client()?,
        };
        let mut call = Self {
            arguments,
            output: Output::new(format, matches.get_one("field").cloned()),
            client,
            matches,
        };
        let namespace = call.text("namespace").map(str::to_owned);
        if let Some(namespace) = namespace.or_else(|| variable("NAMESPACE")) {
            call.client.add_header("X-Vault-Namespace", &namespace)?;
        }
        Ok(call)
    }

    /// For a command that no single request can replace.
    pub fn refuse_curl(&self) -> anyhow::Result<()> {
        match self.is_set(CURL) {
            true => Err(Exit::local(format!(
                "-{CURL}: this command sends several requests"
            ))),
            false => Ok(()),
        }
    }

    pub fn argument(&self, index: usize) -> Option<&str> {
        self.arguments.get(index).map(String::as_str)
    }

    /// The first argument without surrounding slashes.
    pub fn path(&self) -> &str {
        trimmed(self.argument(0).unwrap_or_default())
    }

    /// The `DATA` arguments that follow the first argument.
    pub fn data(&self) -> anyhow::Result<Map<String, Value>> {
        input::data(&self.arguments[1..])
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.matches.get_one(name) == Some(&true)
    }

    /// A text or duration flag, unless it is absent or empty.
    pub fn text(&self, name: &str) -> Option<&str> {
        let value = self.matches.get_one::<String>(name);
        value.map(String::as_str).filter(|text| !text.is_empty())
    }

    pub fn integer(&self, name: &str) -> Option<i64> {
        self.matches.get_one(name).copied()
    }

    pub fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        let values = self.matches.get_many::<String>(name);
        values.into_iter().flatten().map(String::as_str)
    }

    /// A request body with a field for each of these flags that was given.
    pub fn body(&self, flags: &[Flag]) -> Value {
        let field = |flag: &Flag| Some((flag.field(), flag.value(&self.matches)?));
        Value::Object(flags.iter().filter_map(field).collect())
    }

    /// The given secret; standard input for `-`; or else the answer to a hidden prompt.
    pub fn secret(&self, given: Option<&str>, name: &str) -> anyhow::Result<Zeroizing<String>> {
        let secret = Zeroizing::new(match given {
            _ if self.is_set(CURL) && given != Some(self.client.token()) => {
                crate::cli::client::CURL_SECRET.to_owned()
            }
            Some("-") => input::stdin(holdfast_formats::text::decode)?
                .trim()
                .to_owned(),
            Some(given) => given.to_owned(),
            None if self.is_set("non-interactive") || !std::io::stdin().is_terminal() => {
                return Err(Exit::local(format!(
                    "cannot prompt for the {name}; pass - to read it from standard input"
                )));
            }
            None => rpassword::prompt_password(format!("Enter the {name} (hidden): "))
                .map_err(|error| Exit::local(format!("read the {name}: {error}")))?,
        });
        match secret.is_empty() {
            true => Err(Exit::local(format!("the {name} is empty"))),
            false => Ok(secret),
        }
    }

    /// The client for the one request whose response `-wrap-ttl` applies to.
    pub fn wrapping(&self) -> anyhow::Result<Client> {
        let mut client = self.client.clone();
        let ttl = self.text("wrap-ttl").map(str::to_owned);
        if let Some(ttl) = ttl.or_else(|| variable("WRAP_TTL")) {
            client.add_header("X-Vault-Wrap-TTL", &ttl)?;
        }
        Ok(client)
    }

    pub fn get(&self, path: &str) -> anyhow::Result<Value> {
        send(&self.client, Method::GET, path, &Value::Null)
    }

    pub fn put(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        send(&self.client, Method::PUT, path, body)
    }

    pub fn delete(&self, path: &str) -> anyhow::Result<Value> {
        send(&self.client, Method::DELETE, path, &Value::Null)
    }
}

/// Sends a request that must succeed. GET, DELETE and RECOVER carry `fields` in the query.
pub(super) fn send(
    client: &Client,
    method: Method,
    path: &str,
    fields: &Value,
) -> anyhow::Result<Value> {
    let reply = exchange(client, method.clone(), path, fields)?;
    client
        .accept(path, reply)
        .with_context(|| Attempt::new(client, &method, path, fields))
}

/// Reads a path; `None` if nothing is there. A deleted KV version is a 404 that has data.
pub(super) fn find(client: &Client, path: &str, query: &Value) -> anyhow::Result<Option<Value>> {
    let reply = exchange(client, Method::GET, path, query)?;
    if reply.status == StatusCode::NOT_FOUND && reply.json.is_object() {
        let has_content = reply.json["data"].is_object() || reply.json["warnings"].is_array();
        return Ok(has_content.then_some(reply.json));
    }
    // The server checks a list with a final slash, so the remedy for a denial must have it.
    let is_list = (query["list"] == true || query["scan"] == true) && !path.ends_with('/');
    let json = client
        .accept(&[path, if is_list { "/" } else { "" }].concat(), reply)
        .with_context(|| Attempt::new(client, &Method::GET, path, query))?;
    Ok(Some(json).filter(|json| !json.is_null()))
}

pub(super) fn exchange(
    client: &Client,
    method: Method,
    path: &str,
    fields: &Value,
) -> anyhow::Result<Reply> {
    let (mut uri, body) = match method.as_str() {
        "GET" | "DELETE" | "RECOVER" => (uri(path, fields), &Value::Null),
        _ => (uri(path, &Value::Null), fields),
    };
    if client.has_exact_paths {
        let (path, query) = uri.split_at(uri.find('?').unwrap_or(uri.len()));
        uri = path.replace("//", "/%2F").replace("/.", "/%2E") + query;
    }
    let reply = Handle::current().block_on(client.exchange(method.clone(), &uri, body));
    reply.with_context(|| Attempt::new(client, &method, path, fields))
}

/// Percent-encodes a path and its query.
pub(super) fn uri(path: &str, query: &Value) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'/')
        .remove(b'-')
        .remove(b'_')
        .remove(b'.');
    let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
    let mut uri = encode(path);
    for (key, value) in query.as_object().into_iter().flatten() {
        for item in value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice)
        {
            uri.push(if uri.contains('?') { '&' } else { '?' });
            uri += &format!("{}={}", encode(key), encode(&text(item)));
        }
    }
    uri
}

/// Whether the server refused a request with this status.
pub(super) fn has_status(error: &anyhow::Error, status: StatusCode) -> bool {
    error
        .downcast_ref::<Refused>()
        .is_some_and(|refused| refused.status == status)
}

pub(super) fn trimmed(path: &str) -> &str {
    path.trim_matches('/')
}
