//! `sys/config/emergency-unseal`: lets the recovery keys open a node without the key service.

use serde_json::json;

use super::key_rotation::next_keyring;
use super::{Call, Route};
use crate::barrier::keyring::BatchTokens;
use crate::barrier::{Barrier, KEYRING_PATH, RootKey};
use crate::logical::{Access, Schema, bad, data};
use crate::vault::auto_seal::emergency::{self, EMERGENCY_KEY};
use crate::vault::auto_seal::{Shares, put_seal_under};
use crate::vault::storage::outside::LAPSED_EMERGENCY_UNSEAL;
use crate::vault::storage::seal_config::{SealConfig, read_seal_config};
use crate::vault::storage::{Batch, Session, decryption_failed};
use crate::vault::{Response, Result, object};

const DISABLED: &str = "the root key and the encryption key were rotated, and all batch tokens \
     are revoked. The recovery keys still open the snapshots that were taken while emergency \
     unseal was enabled";

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("config/emergency-unseal")
            .access(Access::Sudo)
            .read(
                "read-emergency-unseal-config",
                "Read whether recovery keys can unseal a node.",
            )
            .returns(CONFIG)
            .run(async |call| {
                let session = &call.session;
                let enabled = emergency::is_enabled(&*session.reader, &session.unsealed).await?;
                Ok(data(object(json!({"enabled": enabled}))))
            })
            .write(
                "configure-emergency-unseal",
                "Allow or forbid unsealing with recovery keys.",
            )
            .takes(CONFIG)
            .may_return(Schema::NO_DATA)
            .run(configure),
    ]
}

async fn configure(call: Call) -> Result<Option<Response>> {
    let Some(enabled) = call.fields().boolean("enabled")? else {
        return bad("enabled is required");
    };
    call.storage.refuse_on_standby(&call.request)?;
    let (session, config) = (&call.session, read_seal_config(&call.session).await?);
    let next;
    let (mut batch, warnings) = match enabled {
        true if !config.is_auto() => {
            return bad(
                "emergency unseal is for auto seals: unseal keys already open this cluster",
            );
        }
        true => {
            config.require_shares()?;
            call.storage.require_level(4, "emergency unseal")?;
            // This needs no key service, so it can still save a running cluster whose key is lost.
            let (held, mut batch) = (&session.unsealed, session.batch());
            emergency::put(
                &mut batch,
                held.barrier.keyring().root_key(),
                &held.unseal_key,
            );
            (batch, Vec::new())
        }
        false if session.stored(EMERGENCY_KEY).await?.is_none() => {
            if session.stored(LAPSED_EMERGENCY_UNSEAL).await?.is_none() {
                return Ok(Some(Response::default()));
            }
            (session.batch(), Vec::new())
        }
        false => {
            next = unexposed_keys(session).await?;
            (
                disabling(&call, &next, &config).await?,
                vec![DISABLED.to_owned()],
            )
        }
    };
    batch.delete(LAPSED_EMERGENCY_UNSEAL);
    // A restore carries over the setting that it read when it began.
    call.storage.refuse_during_restore()?;
    let response = Response {
        warnings,
        ..Response::default()
    };
    let mut committed = call
        .storage
        .finish(batch.queued_with(session), response)
        .await?;
    if let Some(response) = &mut committed {
        response.warnings.extend(call.storage.make_known().await);
        tracing::warn!(enabled, "emergency unseal was configured");
    }
    Ok(committed)
}

/// The recovery keys and one snapshot reveal every key so far, and any of those can make a batch
/// token. The revocation also makes a restore of an earlier snapshot add a new key.
async fn unexposed_keys(session: &Session) -> Result<Barrier> {
    let mut keyring = next_keyring(session)
        .await?
        .with_root_key(RootKey::generate());
    keyring.batch_tokens = BatchTokens {
        term_min: keyring.active_term(),
        is_exposed: false,
    };
    Barrier::new(keyring).map_err(decryption_failed)
}

/// Unlike a rotation it stores no new key under an old one, so standbys ask the key service.
async fn disabling<'a>(call: &Call, next: &'a Barrier, config: &SealConfig) -> Result<Batch<'a>> {
    let held = &call.session.unsealed;
    // Fails unless the key service works, because it is the only way in afterwards.
    let seal = call.owner.seal_in_use(&call.session).await?;
    let mut batch = Batch::new(next);
    batch.expect(KEYRING_PATH, Some(&held.keyring_stored));
    batch.delete("core/master");
    let shares = Shares {
        key: &held.unseal_key,
        config,
        emergency_unseal: false,
    };
    put_seal_under(seal.as_ref(), &mut batch, next.keyring(), shares).await?;
    Ok(batch)
}

const CONFIG: Schema = Schema::new(
    "EmergencyUnsealConfig",
    "enabled  boolean!  A threshold of recovery keys opens a node without the key service.",
);
