//! `sys/rotate/root/…` and Vault's `sys/rekey/…`: issues new key shares for a threshold of the
//! current ones. The server returns them once. With `require_verification` they take effect only
//! after a threshold of them is submitted back, so a lost response does no harm.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::consent::{
    Consent, Consents, GivenShare, Purpose, consents_to_begin, must_open_seal, once_more,
    refuse_while_done,
};
use super::init::{seal_config, split};
use super::root_key::{KEYRING_CHANGED, rotated};
use super::{Call, Route, Seal};
use crate::barrier::UnsealKey;
use crate::logical::{Body, Fields, Handler, Reply, Schema, bad, data, for_older_clients};
use crate::physical::PhysicalError;
use crate::vault::storage::seal_config::{SealConfig, read_seal_config};
use crate::vault::storage::{Batch, Committed, SUCCESSION, Session};
use crate::vault::{InitRequest, Response, Result, lock, object, uuid};

/// For a rekey whose outcome is unknown.
const UNKNOWN: &str = "the new keys may or may not be in effect: keep both the new and the old \
     keys until another rotation has completed, which accepts only the valid set";

/// Also reaches a client that repeats the last share because it lost the first response.
const NOT_IN_PROGRESS: &str = "no rotation in progress: if enough new keys were submitted for \
     verification, they may be in effect; keep both the new and the old keys until another \
     rotation has completed, which accepts only the valid set";

/// A wrapped response is stored behind the barrier, which only the shares in it would open.
const NOT_WRAPPED: &str = "new unseal keys are wrapped only with require_verification: if the \
                           wrapped reply were lost or expired, nothing would unseal the cluster";

const NO_UNSEAL_KEYS: &str = "an auto seal has no unseal keys: replace the recovery keys with \
     -target=recovery, or the root key at sys/rotate/root";

/// A rekey in progress.
pub(crate) struct Rotation {
    config: SealConfig,
    consent: Consent,
    requires_verification: bool,
    unverified: Option<Unverified>,
    /// The threshold of old or new shares was reached, and the operation is running.
    is_being_done: bool,
}

/// An unseal key whose shares were issued but are not in effect yet.
struct Unverified {
    unseal_key: UnsealKey,
    verification: Consent,
}

/// The same operations under OpenBao's paths and under Vault's.
macro_rules! rotation_routes {
    ($path:literal, $id:literal, $body:expr) => {
        [
            Route::new(concat!($path, "/init"))
                .read(concat!($id, "-read-progress"), "Read the progress.")
                .responds(200, $body)
                .run(async |call| Ok(rotation_status(&call.owner).await))
                .write(concat!($id, "-initialize"), "Start replacing the shares.")
                .takes(ROTATION_REQUEST)
                .responds(200, $body)
                .run(async |call| begin_rotation(&call.owner, &call).await)
                .delete(concat!($id, "-cancel"), "Cancel the rotation.")
                .run(async |call| cancel_rotation(&call.owner)),
            Route::new(concat!($path, "/update"))
                .write(concat!($id, "-update"), "Submit a current key share.")
                .takes(SHARE_REQUEST)
                .responds(200, $body)
                .run(async |call| consent_to_rotation(&call.owner, &call).await),
            Route::new(concat!($path, "/verify"))
                .read(concat!($id, "-read-verification"), "Read the progress.")
                .responds(200, $body)
                .run(async |call| verification_status(&call.owner))
                .write(concat!($id, "-verify"), "Submit a new key share.")
                .takes(SHARE_REQUEST)
                .responds(200, $body)
                .run(async |call| verify_shares(&call.owner, &call).await)
                .delete(concat!($id, "-restart-verification"), "Start over.")
                .responds(200, $body)
                .run(async |call| restart_verification(&call.owner)),
            Route::new(concat!($path, "/backup"))
                .read(concat!($id, "-read-backup"), "Fails: PGP is not supported.")
                .run(async |_| bad::<()>("no backed-up keys found"))
                .delete(concat!($id, "-delete-backup"), "Does nothing.")
                .run(async |_| Ok(())),
        ]
    };
}

pub(crate) fn routes() -> Vec<Route> {
    let openbao = rotation_routes!("rotate/root", "rotate-root", Body::Data(ROTATION));
    let seal = rotation_routes!("rekey", "rekey", Body::Json(ROTATION))
        .map(|route| route.around(as_rekey));
    let recovery = rotation_routes!("rotate/recovery", "rotate-recovery", Body::Data(ROTATION));
    let vault_recovery =
        rotation_routes!("rekey-recovery-key", "rekey-recovery", Body::Json(ROTATION))
            .map(|route| route.around(as_rekey));
    // Only the active node holds the submitted shares.
    openbao
        .into_iter()
        .chain(seal)
        .chain(recovery)
        .chain(vault_recovery)
        .map(Route::on_active)
        .collect()
}

/// Responds with the fields that Vault's clients read.
async fn as_rekey(call: Call, handler: Handler<Call>) -> Result<Reply> {
    let is_verification = call.request.path.ends_with("/verify");
    let mut response = match handler(call).await? {
        Reply::Response(response) => response,
        other => return Ok(other),
    };
    let mut absent = json!({});
    if let Some(data) = &mut response.data {
        if data.get("verification_nonce") == Some(&json!("")) {
            data.remove("verification_nonce");
        }
        if !is_verification && !data.contains_key("complete") {
            absent = json!({
                "nonce": "", "progress": 0, "pgp_fingerprints": null, "backup": false,
                "verification_required": false,
            });
        }
    }
    Ok(for_older_clients(response, absent).into())
}

async fn rotation_status(seal: &Seal) -> Response {
    let required = seal.seal_config().await.map(|now| now.secret_threshold);
    let consents = lock(&seal.consents);
    let status = match &consents.rotation {
        None => json!({"started": false, "t": 0, "n": 0, "required": required}),
        Some(rotation) => json!({
            "started": true,
            "nonce": rotation.consent.nonce(),
            "t": rotation.config.secret_threshold,
            "n": rotation.config.secret_shares,
            "progress": rotation.consent.count(),
            "required": required,
            "verification_required": rotation.requires_verification,
            "verification_nonce": rotation.verification_nonce(),
        }),
    };
    data(object(status))
}

fn cancel_rotation(seal: &Seal) -> Result<Response> {
    let rotation = &mut lock(&seal.consents).rotation;
    if rotation.as_ref().is_some_and(|now| now.is_being_done) {
        return refuse_while_done();
    }
    *rotation = None;
    Ok(Response::default())
}

async fn begin_rotation(seal: &Seal, call: &Call) -> Result<Response> {
    let (session, request) = (&call.session, &call.request);
    let fields = Fields::of(request.body.as_ref());
    let pgp_keys = request.body.as_ref().and_then(|body| body.get("pgp_keys"));
    let has_pgp_keys = pgp_keys.is_some_and(|keys| !keys.is_null() && *keys != json!([]));
    if fields.boolean("backup")? == Some(true) && !has_pgp_keys {
        return bad(
            "cannot request a backup of the new keys without providing PGP keys for encryption",
        );
    }
    let config = seal_config(&InitRequest {
        secret_shares: fields.count("secret_shares")?,
        secret_threshold: fields.count("secret_threshold")?,
        unsupported: has_pgp_keys
            .then(|| "pgp_keys".to_owned())
            .into_iter()
            .collect(),
    })?;
    let requires_verification = fields.boolean("require_verification")? == Some(true);
    let stored = read_seal_config(session).await?;
    match (stored.is_auto(), request.path.contains("recovery")) {
        (true, false) => return bad(NO_UNSEAL_KEYS),
        (false, true) => return bad("recovery keys are not supported by the shamir seal"),
        _ => {}
    }
    let required = stored.secret_threshold;
    if required == 0 {
        if requires_verification {
            return bad("require_verification is not supported for the first recovery keys");
        }
        return replace_shares(seal, session, "", &config).await;
    }
    {
        let mut consents = consents_to_begin(seal)?;
        if consents.rotation.is_some() {
            return bad("rotation already in progress");
        }
        consents.rotation = Some(Rotation {
            config,
            consent: Consent::new(Purpose::NewShares, required),
            requires_verification,
            unverified: None,
            is_being_done: false,
        });
    }
    Ok(rotation_status(seal).await)
}

async fn consent_to_rotation(seal: &Seal, call: &Call) -> Result<Response> {
    let (session, request) = (&call.session, &call.request);
    let given = GivenShare::of(request, Purpose::NewShares)?;
    let combined = {
        let mut consents = lock(&seal.consents);
        let Some(rotation) = consents.rotation.as_mut() else {
            return bad("no rotation in progress");
        };
        if rotation.is_being_done {
            return refuse_while_done();
        }
        if rotation.unverified.is_some() {
            return bad(format!(
                "rotation already finished; verification must be performed; nonce for the \
                 verification operation is {:?}",
                rotation.verification_nonce()
            ));
        }
        if request.wrap_ttl.is_some() && !rotation.requires_verification {
            return bad(NOT_WRAPPED);
        }
        let combined = rotation.consent.give(&given)?;
        rotation.is_being_done = combined.is_some();
        let requires_verification = rotation.requires_verification;
        combined.map(|combined| (combined, rotation.config.clone(), requires_verification))
    };
    let Some((combined, config, requires_verification)) = combined else {
        return Ok(rotation_status(seal).await);
    };
    let told = match must_open_seal(session, &combined, "failed to read root key").await {
        Ok(()) if requires_verification => await_verification(seal, &given.nonce, &config),
        Ok(()) => replace_shares(seal, session, &given.nonce, &config).await,
        Err(error) => Err(error),
    };
    end_of_doing(seal, &given.nonce);
    told.map_err(once_more)
}

// Lets the rekey accept shares again after a failure. Does nothing if it has ended.
fn end_of_doing(seal: &Seal, nonce: &str) {
    let rotation = &mut lock(&seal.consents).rotation;
    let rotation = rotation.as_mut();
    if let Some(now) = rotation.filter(|now| now.consent.nonce() == nonce) {
        now.is_being_done = false;
    }
}

async fn replace_shares(
    seal: &Seal,
    session: &Session,
    nonce: &str,
    config: &SealConfig,
) -> Result<Response> {
    let unseal_key = UnsealKey::generate();
    let shares = split(&unseal_key, config)?;
    let batch = with_shares(seal, session, &unseal_key, config).await?;
    let (warnings, verification_nonce) = match seal.storage.commit(batch).await {
        Ok(Committed::Applied) => (seal.storage.make_known().await, String::new()),
        Ok(Committed::Conflict) => return bad(KEYRING_CHANGED),
        // The new shares may be the only valid ones, and clients print them only with
        // `complete`. A pending verification tells those clients to keep the old ones too.
        Err(PhysicalError::OutcomeUnknown { .. }) => (vec![UNKNOWN.to_owned()], uuid()),
        Err(error) => return Err(error.into()),
    };
    replaced_shares(seal);
    Ok(Response {
        warnings,
        ..new_shares(nonce, &shares, &verification_nonce)
    })
}

/// A batch that activates new shares. The successor record depends on the old ones, so the
/// batch deletes it, and is refused during a restore, which may write one.
async fn with_shares<'a>(
    owner: &Seal,
    session: &'a Session,
    unseal_key: &UnsealKey,
    config: &SealConfig,
) -> Result<Batch<'a>> {
    let seal = owner.seal_in_use(session).await?;
    let mut batch = rotated(session, seal.as_ref(), unseal_key, config).await?;
    owner.storage.refuse_during_restore()?;
    batch.delete(SUCCESSION);
    Ok(batch)
}

// Every other pending operation was collecting the old shares.
fn replaced_shares(seal: &Seal) {
    *lock(&seal.consents) = Consents::default();
    tracing::info!("the cluster has new unseal keys");
}

fn await_verification(seal: &Seal, nonce: &str, config: &SealConfig) -> Result<Response> {
    let unseal_key = UnsealKey::generate();
    let shares = split(&unseal_key, config)?;
    let mut consents = lock(&seal.consents);
    let rotation = consents.rotation.as_mut();
    let Some(rotation) = rotation.filter(|now| now.consent.nonce() == nonce) else {
        return bad("the rotation was canceled: this node is no longer active");
    };
    let unverified = Unverified {
        unseal_key,
        verification: Consent::new(Purpose::Verification, rotation.config.secret_threshold),
    };
    let response = new_shares(nonce, &shares, unverified.verification.nonce());
    rotation.unverified = Some(unverified);
    Ok(response)
}

fn verification_status(seal: &Seal) -> Result<Response> {
    let consents = lock(&seal.consents);
    let Some(rotation) = &consents.rotation else {
        return bad("no rotation configuration found");
    };
    let unverified = rotation.unverified.as_ref();
    Ok(data(object(json!({
        "started": unverified.is_some(),
        "nonce": rotation.verification_nonce(),
        "t": rotation.config.secret_threshold,
        "n": rotation.config.secret_shares,
        "progress": unverified.map_or(0, |unverified| unverified.verification.count()),
    }))))
}

fn restart_verification(seal: &Seal) -> Result<Response> {
    if let Some(rotation) = &mut lock(&seal.consents).rotation
        && let Some(unverified) = &mut rotation.unverified
    {
        unverified.verification.restart();
    }
    verification_status(seal)
}

async fn verify_shares(seal: &Seal, call: &Call) -> Result<Response> {
    let (session, request) = (&call.session, &call.request);
    let given = GivenShare::of(request, Purpose::Verification)?;
    let verified = {
        let mut consents = lock(&seal.consents);
        let Some(rotation) = consents.rotation.as_mut() else {
            return bad(NOT_IN_PROGRESS);
        };
        if rotation.is_being_done {
            return refuse_while_done();
        }
        let Some(unverified) = rotation.unverified.as_mut() else {
            return bad("no rotation verification in progress");
        };
        rotation.is_being_done = unverified.give(&given)?;
        let nonce = rotation.consent.nonce().to_owned();
        let unseal_key = unverified.unseal_key.clone();
        let is_verified = rotation.is_being_done;
        is_verified.then(|| (nonce, unseal_key, rotation.config.clone()))
    };
    let Some((nonce, unseal_key, config)) = verified else {
        return verification_status(seal);
    };
    let batch = match with_shares(seal, session, &unseal_key, &config).await {
        Ok(batch) => batch,
        Err(error) => {
            end_of_doing(seal, &nonce);
            return Err(once_more(error));
        }
    };
    let told = match seal.storage.commit(batch).await {
        Ok(Committed::Applied) => {
            let warnings = seal.storage.make_known().await;
            replaced_shares(seal);
            let done = data(object(json!({"complete": true, "nonce": given.nonce})));
            Ok(Response { warnings, ..done })
        }
        Ok(Committed::Conflict) => bad(KEYRING_CHANGED),
        Err(PhysicalError::OutcomeUnknown { .. }) => bad(UNKNOWN),
        Err(error) => Err(once_more(error.into())),
    };
    end_of_doing(seal, &nonce);
    told
}

impl Rotation {
    fn verification_nonce(&self) -> &str {
        let unverified = self.unverified.as_ref();
        unverified.map_or("", |unverified| unverified.verification.nonce())
    }
}

impl Unverified {
    /// Returns whether a threshold of the new shares has been verified.
    fn give(&mut self, given: &GivenShare) -> Result<bool> {
        let Some(combined) = self.verification.give(given)? else {
            return Ok(false);
        };
        if combined.as_slice().ct_eq(self.unseal_key.as_bytes()).into() {
            return Ok(true);
        }
        self.verification.restart();
        bad("rotation verification failed; incorrect key shares supplied")
    }
}

fn new_shares(nonce: &str, shares: &[Zeroizing<Vec<u8>>], verification_nonce: &str) -> Response {
    let texts = |encode: fn(&Zeroizing<Vec<u8>>) -> String| -> Value {
        shares.iter().map(encode).collect()
    };
    data(object(json!({
        "complete": true,
        "nonce": nonce,
        "keys": texts(|share| hex::encode(share)),
        "keys_base64": texts(|share| BASE64.encode(share)),
        "backup": false,
        "pgp_fingerprints": null,
        "verification_required": !verification_nonce.is_empty(),
        "verification_nonce": verification_nonce,
    })))
}

const ROTATION_REQUEST: Schema = Schema::new(
    "RotationRequest",
    "secret_shares         integer!  How many key shares to make.
     secret_threshold      integer!  Shares needed to unseal.
     pgp_keys              [string]  Not supported.
     backup                boolean   Not supported.
     require_verification  boolean   Activate the new shares only after verification.",
);
pub(crate) const SHARE_REQUEST: Schema = Schema::new(
    "ShareRequest",
    "key    string!  A key share, in hexadecimal or base64.
     nonce  string!  The nonce of the operation.",
);
const ROTATION: Schema = Schema::new(
    "Rotation",
    "started                boolean
     complete               boolean    The rotation has finished.
     nonce                  string
     t                      integer    Shares that will be needed.
     n                      integer    Total new shares.
     progress               integer    Shares submitted.
     required               integer    Shares needed now.
     keys                   [string]   The new shares in hexadecimal.
     keys_base64            [string]   The same in base64.
     backup                 boolean    Always false.
     pgp_fingerprints       [string]?  Always null.
     verification_required  boolean    The new shares await verification.
     verification_nonce     string     The nonce for verification.
     warnings               [string]   Below sys/rekey, which has no envelope.",
);
