//! `operator rotate-keys`: replaces the unseal or recovery keys.

use http::Method;
use serde_json::{Value, json};

use super::call::send;
use super::root_token::{STEPS, share, unwrapped};
use super::seal::{SHARES, numbered};
use super::secret::{self, confirm, project, warn};
use super::{Call, Command, Outcome};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{Format, Output, cell, pairs, print};

const FLAGS: &[Flag] = &[
    flag(
        "target",
        Text,
        "barrier (default) for unseal keys, or recovery",
    ),
    flag(
        "verify",
        Switch,
        "With -init, require verification; otherwise act on the verification",
    ),
];

pub(super) const COMMANDS: &[Command] = &[Command {
    usage: "operator rotate-keys [KEY]",
    about: "Replace the unseal or recovery keys",
    flags: &[STEPS, SHARES, FLAGS],
    run: rotate,
}];

fn rotate(call: &Call) -> Outcome {
    if call.output.field.is_some() {
        return Err(Exit::local(
            "-field would discard keys that are shown only once",
        ));
    }
    let api = match call.text("target") {
        None | Some("barrier") => "sys/rotate/root",
        Some("recovery" | "hsm") => "sys/rotate/recovery",
        Some(_) => return Err(Exit::local("-target: expected barrier or recovery")),
    };
    let is_verifying = call.is_set("verify");
    if call.is_set("init") {
        let defaults = json!({"secret_shares": 5, "secret_threshold": 3});
        let mut body = project(&call.body(SHARES), defaults);
        body["require_verification"] = is_verifying.into();
        return show(call, call.put(&format!("{api}/init"), &body)?, false);
    }
    let [attempt, update] = match is_verifying {
        true => ["verify", "verify"],
        false => ["init", "update"],
    }
    .map(|step| format!("{api}/{step}"));
    if call.is_set("cancel") {
        let done = if is_verifying {
            "Restarted the verification"
        } else {
            "Canceled rotation (if it was started)"
        };
        return confirm(&call.delete(&attempt)?, done);
    }
    if !call.is_set("status") {
        call.refuse_curl()?;
        let body = share(call, &unwrapped(call.get(&attempt)?))?;
        let response = send(&call.wrapping()?, Method::PUT, &update, &body)?;
        if response["wrap_info"].is_object() {
            return secret::show(&call.output, &response);
        }
        match (response["data"]["complete"] == true, is_verifying) {
            (true, true) => {
                warn(&Output::new(Format::Table, None), &response);
                return print("Success! The new keys are verified and active.");
            }
            (true, false) => return show(call, response, false),
            (false, _) => {}
        }
    }
    show(call, call.get(&attempt)?, is_verifying)
}

/// Prints the new keys if the response has them, or else the progress.
fn show(call: &Call, response: Value, is_verifying: bool) -> Outcome {
    // A warning that the outcome is unknown matters in every format.
    warn(&Output::new(Format::Table, None), &response);
    let has_warned = response["warnings"][0].is_string();
    let data = unwrapped(response);
    let has_keys = data["keys"].is_array();
    if has_keys && data["verification_required"] == true && call.output.is_table() && !has_warned {
        eprintln!(
            "warning: the new keys are inactive until you enter them with -verify; keep the old \
             keys until then"
        );
    }
    let mut defaults = match has_keys {
        true => json!({"nonce": "", "complete": false, "keys": null, "keys_base64": null}),
        false => json!({"nonce": "", "started": false, "t": 0, "n": 0, "progress": 0}),
    };
    if !is_verifying {
        defaults["pgp_fingerprints"] = Value::Null;
        defaults["backup"] = false.into();
        defaults["verification_required"] = false.into();
        defaults["verification_nonce"] = "".into();
        if !has_keys {
            defaults["required"] = 0.into();
        }
    }
    let result = project(&data, defaults);
    let rows = [
        ("Nonce", "nonce"),
        ("Started", "started"),
        ("Progress", "progress"),
        ("Required", "required"),
        ("New Shares", "n"),
        ("New Threshold", "t"),
        ("Verification Required", "verification_required"),
        ("Verification Nonce", "verification_nonce"),
    ];
    let rows = rows
        .iter()
        .filter_map(|(title, name)| Some(((*title).to_owned(), cell(result.get(name)?))));
    call.output.data(&result, || {
        let keys = numbered("Key", &result["keys_base64"]);
        format!("{keys}{}{}", if has_keys { "\n" } else { "" }, pairs(rows))
    })
}
