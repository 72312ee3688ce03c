//! Replaces the encryption key: on request, and when it reaches its limit of use or age.
//!
//! The keyring keeps every earlier key, so no stored entry is encrypted again. A node that
//! missed rotations finds the keys in between below `core/upgrade/`, for two minutes.

use std::time::SystemTime;

use serde_json::json;

use super::root_key::forget_upgrades;
use super::{Call, Route, Seal};
use crate::barrier::keyring::{OPERATIONS_MAX, Rotation};
use crate::barrier::{Barrier, KEYRING_PATH, Keyring, ROOT_KEY_PATH, upgrade_path};
use crate::clock;
use crate::logical::{Access, Schema, bad, data};
use crate::membership::GoDuration;
use crate::membership::timestamp::Timestamp;
use crate::vault::storage::{Batch, Committed, Session, Storage, Unsealed, decryption_failed};
use crate::vault::{Response, Result, object, rfc3339};

const OPERATIONS_MIN: i64 = 1_000_000;
const INTERVAL_MIN: GoDuration = GoDuration::from_seconds(24 * 60 * 60);

macro_rules! config_route {
    ($path:literal, $id:literal) => {
        Route::new($path)
            .read(
                concat!("read-", $id),
                "Read the automatic rotation settings.",
            )
            .returns(CONFIG)
            .run(async |call| Ok(read_config(call.session.unsealed.barrier.keyring())))
            .write(concat!("configure-", $id), "Configure automatic rotation.")
            .takes(CONFIG_REQUEST)
            .run(write_config)
    };
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("rotate")
            .access(Access::Sudo)
            .write("encryption-key-rotate", "Rotate the encryption key.")
            .takes(ROTATE_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(rotate),
        Route::new("rotate/keyring")
            .access(Access::Sudo)
            .write("rotate-keyring", "Rotate the encryption key.")
            .takes(ROTATE_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(rotate),
        config_route!("rotate/config", "encryption-key-config"),
        config_route!("rotate/keyring/config", "rotate-keyring-config"),
    ]
}

async fn rotate(call: Call) -> Result<Option<Response>> {
    let mut keyring = next_keyring(&call.session).await?;
    let term = keyring.active_term();
    let requested = call.fields().boolean("revoke_batch_tokens")?;
    let mut revokes = requested.unwrap_or(keyring.batch_tokens.is_exposed);
    let mut response = Response::default();
    match call.storage.require_level(2, "revoking batch tokens") {
        Err(error) if requested == Some(true) => return Err(error),
        Err(error) if revokes => {
            revokes = false;
            let text = format!("a former DR secondary can still create batch tokens: {error}");
            response.warnings.push(text);
        }
        _ => keyring.batch_tokens.is_exposed = false,
    }
    if revokes {
        // A restore carries over the revocation that it read when it began.
        call.storage.refuse_during_restore()?;
        keyring.batch_tokens.term_min = term;
    }
    let next = Barrier::new(keyring).map_err(decryption_failed)?;
    let batch = replacement(&call.session.unsealed, &next).queued_with(&call.session);
    let committed = call.storage.finish(batch, response).await?;
    Ok(committed.inspect(|_| match revokes {
        false => tracing::info!(term, "rotated the encryption key"),
        true => tracing::warn!(
            term,
            "rotated the encryption key and revoked all batch tokens, including DR operation tokens"
        ),
    }))
}

/// The retired key keeps its final count, in case a restore makes it active again.
pub(super) async fn next_keyring(session: &Session) -> Result<Keyring> {
    let keyring = session.unsealed.barrier.keyring();
    let keyring = keyring.with_encryptions(session.encryptions().await?);
    Ok(keyring.with_next_term(rfc3339(clock::now())))
}

/// Stores the keyring of `next` in place of the one in `held`.
fn replacement<'a>(held: &Unsealed, next: &'a Barrier) -> Batch<'a> {
    let mut batch = Batch::new(next);
    batch.expect(KEYRING_PATH, Some(&held.keyring_stored));
    batch.put_plain(KEYRING_PATH, next.keyring().seal());
    batch.put(ROOT_KEY_PATH, &next.keyring().root_key_entry());
    let term = held.barrier.keyring().active_term();
    if term != next.keyring().active_term() {
        let (path, upgrade) = (upgrade_path(term), next.keyring().upgrade_entry());
        batch.put_plain(&path, held.barrier.encrypt(&path, &upgrade));
    }
    batch
}

/// The stored settings within their bounds. Old versions of Vault stored zeros.
fn settings(keyring: &Keyring) -> Rotation {
    let stored = &keyring.rotation;
    Rotation {
        disabled: stored.disabled,
        max_operations: match stored.max_operations {
            ..=0 => OPERATIONS_MAX,
            limit => limit.clamp(OPERATIONS_MIN, OPERATIONS_MAX),
        },
        interval: match stored.interval {
            ..=0 => 0,
            interval => interval.max(INTERVAL_MIN.nanoseconds),
        },
    }
}

fn read_config(keyring: &Keyring) -> Response {
    let settings = settings(keyring);
    data(object(json!({
        "enabled": !settings.disabled,
        "max_operations": settings.max_operations,
        "interval": match settings.interval {
            0 => json!(0),
            nanoseconds => json!(GoDuration { nanoseconds }.to_string()),
        },
    })))
}

async fn write_config(call: Call) -> Result<Option<Response>> {
    let (fields, held) = (call.fields(), &call.session.unsealed);
    let mut settings = settings(held.barrier.keyring());
    if let Some(enabled) = fields.boolean("enabled")? {
        settings.disabled = !enabled;
    }
    if fields.has("max_operations") {
        settings.max_operations = fields.integer("max_operations")?;
    }
    if fields.has_duration("interval") {
        let seconds = i64::try_from(fields.seconds("interval")?).unwrap_or(i64::MAX);
        settings.interval = GoDuration::from_seconds(seconds).nanoseconds;
    }
    if (1..INTERVAL_MIN.nanoseconds).contains(&settings.interval) {
        return bad(format!(
            "interval must be greater or equal to {INTERVAL_MIN}"
        ));
    }
    if !(OPERATIONS_MIN..=OPERATIONS_MAX).contains(&settings.max_operations) {
        return bad(format!(
            "max_operations must be in the range [{OPERATIONS_MIN},{OPERATIONS_MAX}]"
        ));
    }
    call.storage.require_level(2, "automatic key rotation")?;
    let mut keyring = held.barrier.keyring().copy();
    keyring.rotation = settings;
    let next = Barrier::new(keyring).map_err(decryption_failed)?;
    let batch = replacement(held, &next).queued_with(&call.session);
    call.storage.finish(batch, Response::default()).await
}

/// Deletes old upgrade keys, stores the encryptions that no write has counted, and rotates the
/// key if it is due.
pub(crate) async fn maintain(seal: &Seal, is_failing: &mut bool) -> Result<()> {
    let (storage, session) = (&*seal.storage, seal.storage.local_session().await?);
    forget_upgrades(seal, &session).await;
    let held = &session.unsealed;
    let result = match reason_to_rotate(held, clock::now()) {
        _ if !storage.serves_clients() => Ok(()),
        Some(reason) => rotate_automatically(storage, &session, reason).await,
        None if held.key_usage.needs_block(&held.barrier) => count(storage, &session).await,
        None => Ok(()),
    };
    let was_failing = std::mem::replace(is_failing, result.is_err());
    if let (Err(error), false) = (result, was_failing) {
        tracing::warn!(%error, "failed to count or rotate the encryption key; will retry");
    }
    Ok(())
}

fn reason_to_rotate(held: &Unsealed, now: SystemTime) -> Option<&'static str> {
    let keyring = held.barrier.keyring();
    let settings = settings(keyring);
    if settings.disabled {
        return None;
    }
    if settings.max_operations.unsigned_abs() <= held.key_usage.estimate(&held.barrier) {
        return Some("max_operations");
    }
    let installed = Timestamp::parse(keyring.active_install_time())?.seconds;
    let age = (now.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())
        .saturating_add_signed(-installed);
    let is_old = settings.interval.unsigned_abs() / 1_000_000_000 <= age;
    (0 < settings.interval && is_old).then_some("interval")
}

async fn rotate_automatically(storage: &Storage, session: &Session, reason: &str) -> Result<()> {
    let next = Barrier::new(next_keyring(session).await?).map_err(decryption_failed)?;
    let mut batch = replacement(&session.unsealed, &next);
    // Batch tokens use the key even while storage is full.
    batch.begin_removal();
    if storage.commit(batch).await? == Committed::Applied {
        let term = next.keyring().active_term();
        tracing::info!(term, reason, "rotated the encryption key automatically");
    }
    Ok(())
}

async fn count(storage: &Storage, session: &Session) -> Result<()> {
    let (held, mut batch) = (&session.unsealed, session.batch());
    let reader = session.reader.as_ref();
    let Some(block) = held
        .key_usage
        .reserve(reader, &held.barrier, &mut batch)
        .await
    else {
        return Ok(());
    };
    batch.begin_removal();
    if storage.commit(batch).await? == Committed::Applied {
        block.confirm();
    }
    Ok(())
}

const ROTATE_REQUEST: Schema = Schema::new(
    "RotateRequest",
    "revoke_batch_tokens  boolean  Reject all earlier batch tokens; by default only after a DR secondary was cut off.",
);
const CONFIG_REQUEST: Schema = Schema::new(
    "KeyRotationRequest",
    "enabled         boolean   Rotate the encryption key automatically.
     max_operations  integer   Encryptions per key, from 1000000 to 3865470566.
     interval        duration  The key's maximum age: at least 24 hours, or 0 for none.",
);
const CONFIG: Schema = Schema::new(
    "KeyRotation",
    "enabled         boolean!
     max_operations  integer!
     interval        duration!",
);
