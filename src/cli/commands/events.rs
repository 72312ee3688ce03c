//! `events subscribe` and `kv watch`.

use std::process::Stdio;

use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::events_stream::Subscription;
use super::kv::{Key, MOUNT};
use super::{Call, Command, Outcome};
use crate::cli::client::one_line;
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Duration, List, Name, Text};
use crate::cli::flag::{Flag, duration, flag};
use crate::cli::output::{Format, cell, print};

const AFTER: &[Flag] = &[flag("after", Name, "Resume after this cursor or log index")];
const TIMEOUT: &[Flag] = &[flag("timeout", Duration, "Exit after this time")];
const SELECTION: &[Flag] = &[
    flag(
        "filter",
        Text,
        "Print only the events for which this holds, such as 'operation == data-write'",
    ),
    flag("namespaces", List, "").hidden(),
];
const EXEC: &[Flag] = &[flag(
    "exec",
    Name,
    "Run this command after each change, without a shell; quotes group words. It gets \
     HOLDFAST_EVENT_PATH, _TYPE, _INDEX, _VERSION and _CURSOR",
)];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "events subscribe TYPE",
        about: "Print events as lines of JSON; TYPE may contain *",
        flags: &[AFTER, TIMEOUT, SELECTION],
        run: |call| {
            let query = call.body(&[AFTER, SELECTION].concat());
            follow(call, call.path(), (query, None), async |event| {
                print(&event.to_string())
            })
        },
    },
    Command {
        usage: "kv watch [KEY]",
        about: "Print each change of a secret, and of the secrets below it",
        flags: &[MOUNT, EXEC, AFTER, TIMEOUT],
        run: watch,
    },
];

/// Handles one event at a time, until `-timeout` or an error. `doubt` is a warning for the case that
/// the server gives none.
fn follow(
    call: &Call,
    event_type: &str,
    (query, doubt): (Value, Option<String>),
    handle: impl AsyncFn(Value) -> Outcome,
) -> Outcome {
    if call.output.field.is_some()
        || call.output.format == Format::Yaml
        || call.text("wrap-ttl").is_some()
    {
        return Err(Exit::local(
            "a stream takes no -field, -format=yaml or -wrap-ttl",
        ));
    }
    let limit = duration(call.text("timeout").unwrap_or("0")).map_err(Exit::local)?;
    let limit =
        u64::try_from(limit.nanoseconds).map_err(|_| Exit::local("-timeout is negative"))?;
    Handle::current().block_on(async {
        // Only `kv watch` sets a prefix. Its command must run, whatever was missed.
        let resets_if_gone = query.get("prefix").is_some();
        let opening = Subscription::open(&call.client, event_type, query, resets_if_gone);
        let mut subscription = opening.await?;
        if let Some(doubt) = doubt.filter(|_| !subscription.has_warned) {
            eprintln!("warning: {doubt}");
        }
        let mut end = std::pin::pin!(tokio::time::sleep(std::time::Duration::from_nanos(limit)));
        loop {
            tokio::select! {
                biased;
                () = &mut end, if 0 < limit => return Ok(()),
                event = subscription.next() => handle(event?).await?,
            }
        }
    })
}

fn watch(call: &Call) -> Outcome {
    let command = call.text("exec").map(words).transpose()?;
    let key = Key::locate_in_kv(call)?;
    let doubt = missing_capabilities(call, &key.path("data"));
    let mut query = call.body(AFTER);
    // Version 1 watches the whole mount, because an upgrade would move the secret below `data/`.
    query["prefix"] = match key.is_versioned() {
        true => key.path("data").into(),
        false => format!("{}/", key.mount_path()).into(),
    };
    follow(call, "kv*", (query, doubt), async |event| {
        let Some(change) = change(&key, &event) else {
            return Ok(());
        };
        let mut line = ["index", "type", "path"]
            .map(|name| cell(&change[name]))
            .join(" ");
        if !change["version"].is_null() {
            line += &format!(" version={}", change["version"]);
        }
        print(&if call.output.is_table() {
            one_line(&line)
        } else {
            change.to_string()
        })?;
        match &command {
            Some(command) => execute(command, &change).await,
            None => Ok(()),
        }
    })
}

/// The server warns only if the whole stream is forbidden, and in version 1 that covers the mount.
fn missing_capabilities(call: &Call, path: &str) -> Option<String> {
    let paths = [path.to_owned(), format!("{}/*", path.trim_end_matches('/'))];
    let response = call
        .put("sys/capabilities-self", &json!({"paths": paths}))
        .ok()?;
    let is_allowed = |path: &String| {
        let granted = response["data"][path].as_array();
        let has = |name: &str| granted.is_some_and(|it| it.contains(&name.into()));
        has("root") || has("list") && has("subscribe")
    };
    let text = format!(
        "the token needs list and subscribe on {} to see its changes",
        one_line(path)
    );
    (!paths.iter().any(is_allowed)).then_some(text)
}

/// The event with its path as `kv get` takes it. `None` unless it concerns the data of `key`.
fn change(key: &Key, event: &Value) -> Option<Value> {
    let (mount, metadata) = (key.mount_path(), &event["data"]["event"]["metadata"]);
    let event_type = event["data"]["event_type"].as_str()?;
    let path = match event_type.split_once('/') {
        // A reset may have changed anything.
        None => key.full.clone(),
        Some((_, "metadata-write" | "metadata-patch")) => return None,
        Some(("kv-v2", _)) => {
            let below = metadata["path"].as_str()?.strip_prefix(mount)?;
            format!("{mount}/{}", below.splitn(3, '/').nth(2)?)
        }
        Some(_) => cell(&metadata["path"]),
    };
    let rest = path.strip_prefix(&key.full)?;
    (rest.is_empty() || rest.starts_with('/')).then(|| {
        json!({
            "index": event["index"],
            "cursor": event["cursor"],
            "type": event_type,
            "path": path,
            "version": cell(&metadata["current_version"]).parse::<u64>().ok(),
        })
    })
}

/// A secret's path is another user's text, so it reaches the command only in a variable.
async fn execute(words: &[String], change: &Value) -> Outcome {
    let program = &words[0];
    let mut command = tokio::process::Command::new(program);
    for (name, value) in change.as_object().into_iter().flatten() {
        let name = format!("HOLDFAST_EVENT_{}", name.to_uppercase());
        command.env(name, cell(value).replace('\0', "\u{fffd}"));
    }
    let status = command
        .args(&words[1..])
        .stdin(Stdio::null())
        .status()
        .await;
    let status = status.map_err(|error| Exit::local(format!("-exec: run {program}: {error}")))?;
    if !status.success() {
        eprintln!("warning: {program} failed: {status}");
    }
    Ok(())
}

/// Splits at spaces outside quotes, into at least one word. No other character is special.
fn words(command: &str) -> anyhow::Result<Vec<String>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for character in command.chars().chain([' ']) {
        match character {
            _ if quote == Some(character) => quote = None,
            '\'' | '"' if quote.is_none() => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            _ if quote.is_none() && character.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    match quote.is_some() || words.is_empty() {
        true => Err(Exit::local(
            "-exec: expected a command with balanced quotes",
        )),
        false => Ok(words),
    }
}
