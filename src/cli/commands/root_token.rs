//! `operator generate-root`: a root or DR operation token from a threshold of key shares.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use holdfast_server::vault::self_init::ChallengeSecret;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::call::has_status;
use super::secret::{confirm, project};
use super::{Call, Command, Outcome};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{Format, cell, table};
use crate::cli::seal_config;

/// The steps that this command and `rotate-keys` share.
pub(super) const STEPS: &[Flag] = &[
    flag("init", Switch, "Start an attempt"),
    flag("cancel", Switch, "Cancel the attempt"),
    flag("status", Switch, "Show the attempt's progress"),
    flag(
        "nonce",
        Text,
        "Nonce of the attempt; required unless the key is prompted for",
    ),
];
const OTP: &[Flag] = &[flag("otp", Text, "One-time password, for -init or -decode")];
const FLAGS: &[Flag] = &[
    flag(
        "decode",
        Text,
        "Decode this encoded token with -otp; - reads standard input",
    ),
    flag(
        "generate-otp",
        Switch,
        "Print a one-time password for -init",
    ),
    flag(
        "dr-token",
        Switch,
        "Generate a DR operation token on a secondary",
    ),
    flag(
        "seal-config",
        Text,
        "Without recovery keys: prove access to the auto seal of this server configuration",
    ),
];

pub(super) const COMMANDS: &[Command] = &[Command {
    usage: "operator generate-root [KEY]",
    about: "Generate a root token from unseal or recovery keys",
    flags: &[STEPS, OTP, FLAGS],
    run: generate,
}];

fn generate(call: &Call) -> Outcome {
    if let Some(encoded) = call.text("decode") {
        let token = decode(
            &call.secret(Some(encoded), "encoded token")?,
            call.text("otp"),
        )?;
        return print_one(call, &json!({"token": token}), "token");
    }
    if let Some(path) = call.text("seal-config") {
        return print_one(call, &json!({"token": prove_seal(call, path)?}), "token");
    }
    let (api, status) = locate(call)?;
    let attempt = format!("{api}/attempt");
    if call.is_set("generate-otp") {
        let length = status["otp_length"].as_u64().unwrap_or_default().min(1024) as usize;
        return print_one(
            call,
            &json!({"otp": random_otp(length)?, "otp_length": length}),
            "otp",
        );
    }
    if call.is_set("cancel") {
        return confirm(
            &call.delete(&attempt)?,
            "Root token generation canceled (if it was started)",
        );
    }
    let status = if call.is_set("init") {
        unwrapped(call.put(&attempt, &call.body(OTP))?)
    } else if call.is_set("status") {
        status
    } else {
        unwrapped(call.put(&format!("{api}/update"), &share(call, &status)?)?)
    };
    show(call, &status)
}

/// Decrypts the server's challenge with the seal in the configuration at `path`.
fn prove_seal(call: &Call, path: &str) -> anyhow::Result<String> {
    const API: &str = "sys/generate-root-token/seal";
    call.refuse_curl()?;
    let mut others = [STEPS, OTP, FLAGS].into_iter().flatten().map(|it| it.name);
    if call.argument(0).is_some() || others.any(|it| it != "seal-config" && call.is_set(it)) {
        return Err(Exit::local(
            "-seal-config takes no key and no flag of an attempt",
        ));
    }
    let local = |error| Exit::local(format!("-seal-config: {error:#}"));
    let (seal, _) = seal_config::read(&[path.into()]).map_err(local)?;
    let response = unwrapped(call.put(&format!("{API}/challenge"), &json!({}))?);
    let challenge = cell(&response["challenge"]);
    let secret = Handle::current().block_on(ChallengeSecret::open(&seal, &challenge));
    let secret = secret.map_err(|error| local(error.into()))?;
    let answer = json!({"answer": secret.answer()});
    let response = unwrapped(call.put(&format!("{API}/answer"), &answer)?);
    let token = secret.token(&cell(&response["encoded_token"]));
    token.ok_or_else(|| anyhow::anyhow!("the server's token does not decode"))
}

/// The API to use and its status. Without a valid token, tries the endpoint that a
/// listener may leave unauthenticated.
fn locate(call: &Call) -> anyhow::Result<(&'static str, Value)> {
    call.refuse_curl()?;
    let status = |api| Ok((api, unwrapped(call.get(&format!("{api}/attempt"))?)));
    if call.is_set("dr-token") {
        return status("sys/replication/dr/secondary/generate-operation-token");
    }
    status("sys/generate-root-token").or_else(|error| {
        match has_status(&error, StatusCode::FORBIDDEN) {
            true => status("sys/generate-root").map_err(|_| error),
            false => Err(error),
        }
    })
}

/// Only the authenticated endpoints put their result in an envelope.
pub(super) fn unwrapped(mut response: Value) -> Value {
    match response["data"].is_object() {
        true => response["data"].take(),
        false => response,
    }
}

/// The request that submits one key share to the attempt that `status` describes.
pub(super) fn share(call: &Call, status: &Value) -> anyhow::Result<Value> {
    if status["started"] != true {
        return Err(Exit::local(
            "no attempt is in progress; start one with -init",
        ));
    }
    let nonce = match (call.text("nonce"), call.argument(0)) {
        (Some(nonce), _) => nonce.to_owned(),
        (None, Some(_)) => return Err(Exit::local("pass the attempt's nonce as -nonce")),
        (None, None) => {
            eprintln!("Operation nonce: {}", status["nonce"]);
            cell(&status["nonce"])
        }
    };
    let key = call.secret(call.argument(0), "unseal or recovery key")?;
    Ok(json!({"key": key.trim(), "nonce": nonce}))
}

fn show(call: &Call, status: &Value) -> Outcome {
    let defaults = json!({
        "nonce": "", "started": false, "progress": 0, "required": 0, "complete": false,
        "encoded_token": "", "encoded_root_token": "", "pgp_fingerprint": "", "otp": "",
        "otp_length": 0,
    });
    let status = project(status, defaults);
    let row = |title: &str, name: &str| vec![title.to_owned(), cell(&status[name])];
    let progress = format!("{}/{}", status["progress"], status["required"]);
    let mut rows = vec![
        row("Nonce", "nonce"),
        row("Started", "started"),
        vec!["Progress".to_owned(), progress],
        row("Complete", "complete"),
    ];
    for (title, name) in [
        ("Encoded Token", "encoded_token"),
        ("OTP", "otp"),
        ("OTP Length", "otp_length"),
    ] {
        if status[name] != "" && status[name] != 0 {
            rows.push(row(title, name));
        }
    }
    call.output.data(&status, || table(&[], rows))
}

/// Prints the object, or in table format only its field `name`.
fn print_one(call: &Call, object: &Value, name: &str) -> Outcome {
    match call.output.format {
        Format::Table => call.output.bare(&object[name]),
        _ => call.output.data(object, String::new),
    }
}

fn decode(encoded: &str, otp: Option<&str>) -> anyhow::Result<String> {
    let otp = otp.ok_or_else(|| Exit::local("-decode needs -otp"))?;
    let bytes = STANDARD_NO_PAD.decode(encoded.trim_end_matches('=')).ok();
    let bytes = bytes.filter(|bytes| bytes.len() == otp.len());
    let token = bytes.map(|bytes| bytes.iter().zip(otp.bytes()).map(|(a, b)| a ^ b).collect());
    let token = token.and_then(|token| String::from_utf8(token).ok());
    token.ok_or_else(|| Exit::local("the encoded token and -otp are not from the same attempt"))
}

fn random_otp(length: usize) -> anyhow::Result<String> {
    let mut otp = String::new();
    while otp.len() < length {
        let mut byte = [0];
        aws_lc_rs::rand::fill(&mut byte)
            .map_err(|_| anyhow::anyhow!("failed to read random bytes"))?;
        otp.extend(Some(char::from(byte[0])).filter(char::is_ascii_alphanumeric));
    }
    Ok(otp)
}
