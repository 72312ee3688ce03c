//! Reads when another cluster's entries fall due, so that an import can tell an expiry or a
//! scheduled rotation from a client's request. It reveals nothing else of an entry.
//!
//! The import reads them itself if it has key shares. Under an auto seal only the target can open
//! the source's entries, so the import sends the same request to `sys/import/due-times`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::archived::OpeningEntries;
use super::survey::open_with_shares;
use super::{Call, Route};
use crate::barrier::Barrier;
use crate::logical::{Access, Schema, bad, data, object};
use crate::membership::timestamp::Timestamp;
use crate::vault::{Response, Result};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("import/due-times")
            .access(Access::Sudo)
            .write(
                "import-read-due-times",
                "Read when entries of a snapshot under this cluster's seal fall due.",
            )
            .takes(REQUEST)
            .returns(RESPONSE)
            .run(read_with_seal),
    ]
}

/// Answers a request for `sys/import/due-times` with key shares instead of a server.
pub async fn read_due_times(request: &Value, shares: &[Zeroizing<String>]) -> Result<Value> {
    let opening = opening_of(request.get("opening"))?;
    let keys = open_with_shares(&opening, shares).await?;
    due_times(&keys.barrier, request.get("entries"))
}

async fn read_with_seal(call: Call) -> Result<Response> {
    let field = |name| call.request.body.as_ref()?.get(name);
    let (opening, held) = (opening_of(field("opening"))?, &call.session.unsealed);
    let Ok(keys) = call.owner.seal.reopen_or_unwrap(held, &opening).await else {
        return bad("this cluster's seal does not open these entries");
    };
    let due = due_times(&keys.barrier, field("entries"))?;
    Ok(data(object(json!({"due": due}))))
}

fn due_times(barrier: &Barrier, entries: Option<&Value>) -> Result<Value> {
    let due = |(path, stored): (String, Vec<u8>)| {
        let plaintext = barrier.decrypt(&path, &stored).ok()?;
        // A token's index names a lease that ends with that token. Lease ids are storage paths.
        if path.starts_with("sys/expire/token/") {
            return Some(json!({"lease_id": str::from_utf8(&plaintext).ok()?}));
        }
        let time = due_time(&path, &serde_json::from_slice(&plaintext).ok()?)?;
        Some(json!({"time": time}))
    };
    let times = decoded(entries)?.into_iter().map(due);
    Ok(times.map(|it| it.unwrap_or_else(|| json!({}))).collect())
}

/// When Vault and OpenBao delete or replace this entry by themselves, in seconds since 1970.
fn due_time(path: &str, entry: &Value) -> Option<i64> {
    // Go's zero time means never.
    let time = |text: &Value| Some(Timestamp::parse(text.as_str()?)?.seconds).filter(|it| 0 <= *it);
    let after = |start: &Value, nanoseconds: &Value| {
        Some(time(start)? + nanoseconds.as_i64().filter(|it| 0 < *it)? / 1_000_000_000)
    };
    match path.splitn(4, '/').collect::<Vec<_>>()[..] {
        ["sys", "expire", "id", _] => time(&entry["expire_time"]),
        // Its revocation has begun.
        ["sys", "token", "id", _] => (entry["num_uses"].as_i64()? < 0).then_some(0),
        ["auth", _, "secret_id" | "secret_id_local", _] => time(&entry["expiration_time"]),
        ["logical", _, "static-role", _] => {
            let account = &entry["static_account"];
            after(&account["last_vault_rotation"], &account["rotation_period"])
                .or(time(&account["next_vault_rotation"]))
        }
        ["logical", _, "policy", _] => {
            let newest = &entry["keys"][entry["latest_version"].to_string()];
            after(&newest["time"], &entry["auto_rotate_period"])
        }
        _ => None,
    }
}

pub(super) fn encoded(opening: &OpeningEntries) -> Value {
    (opening.0.iter())
        .map(|(path, stored)| json!({"path": path, "value": BASE64.encode(&stored[..])}))
        .collect()
}

fn opening_of(entries: Option<&Value>) -> Result<OpeningEntries> {
    let mut opening = OpeningEntries::default();
    for (path, stored) in decoded(entries)? {
        opening.keep(path, &stored);
    }
    Ok(opening)
}

fn decoded(entries: Option<&Value>) -> Result<Vec<(String, Vec<u8>)>> {
    #[derive(Deserialize)]
    struct Entry {
        path: String,
        value: String,
    }
    let decode = |entry: Entry| Some((entry.path, BASE64.decode(entry.value).ok()?));
    let entries = entries.and_then(|it| Vec::<Entry>::deserialize(it).ok());
    match entries.and_then(|it| it.into_iter().map(decode).collect()) {
        Some(entries) => Ok(entries),
        None => bad("opening and entries must be lists of objects with a path and a base64 value"),
    }
}

const REQUEST: Schema = Schema::new(
    "DueTimesRequest",
    "opening  [object]!  The snapshot's keyring and seal entries: path, and stored value in base64.
     entries  [object]!  The entries to read, in the same form.",
);
const RESPONSE: Schema = Schema::new(
    "DueTimes",
    "due  [object]!  For each entry: its Unix time, the lease_id that a token's index names, or neither.",
);
