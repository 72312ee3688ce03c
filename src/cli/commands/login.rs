//! `login`: obtains a token and stores it in the token file.

use anyhow::Context;
use http::Method;
use serde_json::{Map, Value, json};

use super::call::{send, trimmed};
use super::secret::show;
use super::{Call, Command, Outcome, input, oidc};
use crate::cli::client::{token_file, variable};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{cell, print};

const FLAGS: &[Flag] = &[
    flag(
        "method",
        Text,
        "token (default), userpass, approle, jwt, kubernetes, cert or oidc",
    ),
    flag(
        "path",
        Text,
        "Mount path of the auth method; the default is its name",
    ),
    flag("no-store", Switch, "Do not write the token file"),
    flag("no-print", Switch, "Do not print the token"),
    flag("token-only", Switch, "Same as -field=token -no-store"),
];

pub(super) const COMMANDS: &[Command] = &[Command {
    usage: "login [DATA...]",
    about: "Log in and store the token; prompts for a missing token or password",
    flags: &[FLAGS],
    run: login,
}];

/// Each method, and the secret field that it prompts for, if any.
const METHODS: [(&str, &str); 7] = [
    ("token", "token"),
    ("userpass", "password"),
    ("approle", "secret_id"),
    ("jwt", "jwt"),
    ("kubernetes", "jwt"),
    ("cert", ""),
    ("oidc", ""),
];

fn login(call: &Call) -> Outcome {
    let is_stored = !call.is_set("no-store") && !call.is_set("token-only");
    if call.is_set("no-print") && call.is_set("no-store") {
        return Err(Exit::local(
            "-no-store with -no-print would discard the token",
        ));
    }
    let response = authenticate(call, is_stored)?;
    let token = response["auth"]["client_token"].as_str();
    let token = token.or(response["wrap_info"]["token"].as_str());
    let token = token.context("the response contains no token")?;
    if call.is_set("token-only") {
        return call.output.bare(&token.into());
    }
    let stored = is_stored.then(|| token_file::write(token)).transpose()?;
    if is_stored && variable("TOKEN").is_some() {
        eprintln!("warning: BAO_TOKEN, VAULT_TOKEN or HOLDFAST_TOKEN overrides the stored token");
    }
    if call.is_set("no-print") {
        return Ok(());
    }
    if let Some(path) = stored.filter(|_| call.output.is_table()) {
        print(&format!(
            "Success! You are now authenticated. Later commands use the token in {}.\n",
            path.display()
        ))?;
    }
    show(&call.output, &response)
}

fn authenticate(call: &Call, is_stored: bool) -> anyhow::Result<Value> {
    let method = call.text("method").unwrap_or("token");
    let Some((_, field)) = METHODS.iter().find(|(name, _)| *name == method) else {
        let names = METHODS.map(|(name, _)| name).join(", ");
        return Err(Exit::local(format!("-method: expected one of {names}")));
    };
    let mut data = match call.arguments.as_slice() {
        [token] if method == "token" && !token.contains('=') => {
            let token = call.secret(Some(token), "token")?;
            Map::from_iter([("token".to_owned(), token.as_str().into())])
        }
        arguments => input::data(arguments)?,
    };
    let mount = data.remove("mount").as_ref().map(cell);
    let mount = trimmed(call.text("path").or(mount.as_deref()).unwrap_or(method));
    let mount = format!("auth/{}", mount.strip_prefix("auth/").unwrap_or(mount));
    let mut path = format!("{mount}/login");
    if method == "userpass" {
        let name = data
            .remove("username")
            .context("pass the user as username=NAME")?;
        path = format!("{path}/{}", cell(&name));
    }
    if !field.is_empty() && !data.contains_key(*field) {
        data.insert(
            (*field).to_owned(),
            call.secret(None, field)?.as_str().into(),
        );
    }
    if method == "token" {
        return look_up(call, cell(&data["token"]).trim());
    }
    // A wrapping token in the token file would be useless.
    let client = if is_stored {
        call.client.clone()
    } else {
        call.wrapping()?
    };
    if method == "oidc" {
        call.refuse_curl()?;
        let query = oidc::authorize(&call.client.with_token(""), &mount, &data)?;
        return send(
            &client.with_token(""),
            Method::GET,
            &format!("{mount}/oidc/callback"),
            &query,
        );
    }
    send(&client.with_token(""), Method::PUT, &path, &data.into())
}

/// Verifies a token and describes it as a login response.
fn look_up(call: &Call, token: &str) -> anyhow::Result<Value> {
    let client = call.client.with_token(token);
    let response = send(&client, Method::GET, "auth/token/lookup-self", &Value::Null)?;
    let data = &response["data"];
    let lists = ["policies", "identity_policies"].map(|name| data[name].as_array());
    let policies: Vec<&Value> = lists.into_iter().flatten().flatten().collect();
    Ok(json!({"auth": {
        "client_token": token,
        "accessor": data["accessor"],
        "policies": policies,
        "token_policies": data["policies"],
        "identity_policies": data["identity_policies"],
        "metadata": data["meta"],
        "lease_duration": data["ttl"],
        "renewable": data["renewable"],
    }}))
}
