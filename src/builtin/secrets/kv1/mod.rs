//! KV version 1: one JSON object a path, stored as OpenBao's passthrough
//! engine stores it.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use crate::logical::fields::seconds_of;
use crate::logical::{
    Backend, Class, Context, Encoded, EventType, GoDuration, LeaseLimits, Reply, Response, Route,
    Schema, SecretsEngine, VaultError, bad, malformed,
};

pub const BACKEND: Backend = Backend {
    types: &["kv", "generic"],
    versions: &["", "1"],
    level: 0,
    class: Class::Secrets(SecretsEngine {
        events: &[&WRITE, &DELETE],
        ..SecretsEngine::PLAIN
    }),
    routes,
};

const WRITE: EventType = EventType {
    name: "kv-v1/write",
    path: "",
    subject: "",
    has_data_path: true,
    fields: &[],
    is_plain: true,
};
const DELETE: EventType = EventType {
    name: "kv-v1/delete",
    has_data_path: false,
    ..WRITE
};

const RECOVERY: &str = "
    recover_snapshot_id  string  Copy the secret from this loaded snapshot; ignore the body.
    recover_source_path  string  Its path in the snapshot, if that differs.";

fn routes() -> Vec<Route<Context>> {
    vec![
        Route::new("{*path}")
            .stored_at(|params| params.get("path").to_owned())
            .recoverable()
            .scannable()
            .read("kv-read-path", "Read a secret.")
            .query("read_snapshot_id  string  Read from this loaded snapshot.")
            .returns(Schema::OBJECT)
            .run(read)
            .list("", "List the keys in a folder.")
            .run(list)
            .write("kv-write-path", "Create or replace a secret.")
            .query(RECOVERY)
            .takes(Schema::OBJECT)
            .may_return(Schema::NO_DATA)
            .run(write)
            .delete("kv-delete-path", "Delete a secret.")
            .run(delete),
    ]
}

/// Which of the fields that [`lease`] reads a secret has.
#[derive(Deserialize)]
struct LeaseFields {
    ttl: Option<IgnoredAny>,
    lease: Option<IgnoredAny>,
}

async fn read(cx: Context) -> Result<Reply, VaultError> {
    let path = cx.param("path");
    if names_nothing(path) {
        return Err(VaultError::NotFound);
    }
    let json = cx.storage().get(path).await?.ok_or(VaultError::NotFound)?;
    if Encoded::check(&json).is_some_and(|has: LeaseFields| has.ttl.or(has.lease).is_none()) {
        return Ok(Reply::Encoded(Encoded {
            data: json,
            lease_duration: lease(cx.leases(), &Map::new()).0,
        }));
    }
    let data = serde_json::from_slice(&json).map_err(|_| malformed(cx.raw_path()))?;
    let (lease_duration, warnings) = lease(cx.leases(), &data);
    Ok(Reply::Response(Response {
        data: Some(data),
        lease_duration,
        warnings,
        ..Response::default()
    }))
}

async fn list(cx: Context) -> Result<Response, VaultError> {
    cx.list_stored(cx.param("path")).await
}

async fn write(cx: Context) -> Result<(), VaultError> {
    if cx.raw_path().ends_with('/') {
        return bad("cannot write to a path ending in '/'");
    }
    let path = cx.param("path");
    if path.is_empty() {
        return bad("missing path");
    }
    let Some(body) = cx.body() else {
        return bad("missing data fields");
    };
    cx.storage().put(path, &Encoded::json(body));
    cx.publish(&WRITE, path, "");
    Ok(())
}

async fn delete(cx: Context) -> Result<(), VaultError> {
    if !names_nothing(cx.param("path")) {
        cx.storage().delete(cx.param("path"));
        cx.publish(&DELETE, cx.param("path"), "");
    }
    Ok(())
}

// What the secret asks for in `ttl` (or the older `lease`), within the mount's
// bounds. Advice to the reader: nothing is revoked.
fn lease(limits: LeaseLimits, data: &Map<String, Value>) -> (u64, Vec<String>) {
    let asked = data.get("ttl").or_else(|| data.get("lease"));
    let asked = asked.and_then(seconds_of).filter(|seconds| 0 < *seconds);
    let max = limits.max_seconds;
    match asked {
        None => (limits.default_seconds.min(max), Vec::new()),
        Some(seconds) if max < seconds => {
            let text = format!(
                "TTL of \"{}\" exceeded the effective max_ttl of \"{}\"; TTL value is capped accordingly",
                go_duration(seconds),
                go_duration(max)
            );
            (max, vec![text])
        }
        Some(seconds) => (seconds, Vec::new()),
    }
}

fn go_duration(seconds: u64) -> GoDuration {
    GoDuration::from_seconds(i64::try_from(seconds).unwrap_or(i64::MAX))
}

fn names_nothing(path: &str) -> bool {
    path.is_empty() || path.ends_with('/')
}
