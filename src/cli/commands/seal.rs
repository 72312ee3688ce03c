//! `operator init`, `unseal`, `seal`, `rotate` and `key-status`.

use http::Method;
use serde_json::{Value, json};

use super::call::send;
use super::secret::{confirm, project, warn};
use super::{Call, Command, Outcome, status};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Integer, Switch};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{cell, table};

pub(super) const SHARES: &[Flag] = &[
    flag("key-shares", Integer, "Number of key shares [default: 5]")
        .sets("secret_shares")
        .short("n"),
    flag(
        "key-threshold",
        Integer,
        "Shares needed to unseal [default: 3]",
    )
    .sets("secret_threshold")
    .short("t"),
];
const RECOVERY: &[Flag] = &[
    flag(
        "recovery-shares",
        Integer,
        "Number of recovery keys, with auto-unseal [default: 5]",
    ),
    flag(
        "recovery-threshold",
        Integer,
        "Recovery keys needed [default: 3]",
    ),
];
const STATUS: &[Flag] = &[flag(
    "status",
    Switch,
    "Only check; exits with 2 if not initialized",
)];
const UNSEAL: &[Flag] = &[
    flag("reset", Switch, "Discard the shares entered so far"),
    flag("migrate", Switch, "The share is for a seal migration"),
    flag(
        "emergency",
        Switch,
        "The share is a recovery key that stands in for a lost key service",
    ),
];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "operator init",
        about: "Initialize a new cluster and print its keys and root token",
        flags: &[SHARES, RECOVERY, STATUS],
        run: init,
    },
    Command {
        usage: "operator unseal [KEY]",
        about: "Enter one unseal key; prompts if KEY is missing",
        flags: &[UNSEAL],
        run: |call| {
            let mut body = call.body(UNSEAL);
            if !call.is_set("reset") {
                body["key"] = call.secret(call.argument(0), "unseal key")?.trim().into();
            }
            status::show(call, &call.put("sys/unseal", &body)?)
        },
    },
    Command {
        usage: "operator seal",
        about: "Seal the node",
        flags: &[],
        run: |call| confirm(&call.put("sys/seal", &Value::Null)?, "Vault is sealed."),
    },
    Command {
        usage: "operator rotate",
        about: "Rotate the encryption key",
        flags: &[],
        run: |call| {
            call.put("sys/rotate/keyring", &Value::Null)?;
            key_status(call, "Success! Rotated key\n\n")
        },
    },
    Command {
        usage: "operator key-status",
        about: "Show the active encryption key's term and age",
        flags: &[],
        run: |call| key_status(call, ""),
    },
];

fn init(call: &Call) -> Outcome {
    if call.is_set("status") {
        return init_status(call);
    }
    if call.output.field.is_some() {
        return Err(Exit::local(
            "-field would discard keys that are shown only once",
        ));
    }
    let seal = send(
        &call.client.preflight(),
        Method::GET,
        "sys/seal-status",
        &Value::Null,
    )?;
    let is_auto = seal["recovery_seal"] == true;
    let (shamir, auto) = if is_auto { (0, 1) } else { (1, 0) };
    let defaults = json!({
        "secret_shares": 5 * shamir, "secret_threshold": 3 * shamir,
        "recovery_shares": 5 * auto, "recovery_threshold": 3 * auto,
    });
    let body = project(&call.body(&[SHARES, RECOVERY].concat()), defaults);
    let response = call.put("sys/init", &body)?;
    warn(&call.output, &response);
    let count = |name: &str| {
        if is_auto {
            json!(1)
        } else {
            body[name].clone()
        }
    };
    let result = json!({
        "unseal_keys_b64": response["keys_base64"],
        "unseal_keys_hex": response["keys"],
        "unseal_shares": count("secret_shares"),
        "unseal_threshold": count("secret_threshold"),
        "recovery_keys_b64": response["recovery_keys_base64"],
        "recovery_keys_hex": response["recovery_keys"],
        "recovery_keys_shares": body["recovery_shares"],
        "recovery_keys_threshold": body["recovery_threshold"],
        "root_token": response["root_token"],
    });
    call.output.data(&result, || {
        let (keys, threshold, purpose) = match is_auto {
            true => (
                numbered("Recovery Key", &result["recovery_keys_b64"]),
                &body["recovery_threshold"],
                "generate a root token",
            ),
            false => (
                numbered("Unseal Key", &result["unseal_keys_b64"]),
                &body["secret_threshold"],
                "unseal a node",
            ),
        };
        format!(
            "{keys}\nInitial Root Token: {}\n\n\
             Store the keys separately; they cannot be shown again.\n\
             It takes {threshold} of them to {purpose}.",
            cell(&result["root_token"])
        )
    })
}

fn init_status(call: &Call) -> Outcome {
    let is_initialized = call.get("sys/init")?["initialized"] == true;
    let not = if is_initialized { "" } else { "not " };
    let result = json!({"Initialized": is_initialized});
    call.output
        .data(&result, || format!("Vault is {not}initialized"))?;
    is_initialized.then_some(()).ok_or_else(Exit::negative)
}

/// One `<label> N: <key>` line for each key.
pub(super) fn numbered(label: &str, keys: &Value) -> String {
    let keys = (1..).zip(keys.as_array().into_iter().flatten());
    keys.map(|(number, key)| format!("{label} {number}: {}\n", cell(key)))
        .collect()
}

fn key_status(call: &Call, heading: &str) -> Outcome {
    let defaults = json!({"term": 0, "install_time": "", "encryptions": 0});
    let status = &call.get("sys/key-status")?["data"];
    if status["exposed"] == true {
        eprintln!(
            "A former DR secondary holds this key. `operator rotate` will revoke all batch tokens."
        );
    } else if status.get("batch_token_term_min") == Some(&status["term"]) {
        eprintln!("Batch tokens from before this key are revoked, including DR operation tokens.");
    }
    let key = project(status, defaults);
    let rows = [
        ("Key Term", "term"),
        ("Install Time", "install_time"),
        ("Encryption Count", "encryptions"),
    ];
    let rows = rows.map(|(title, name)| vec![title.to_owned(), cell(&key[name])]);
    call.output
        .data(&key, || format!("{heading}{}", table(&[], rows)))
}
