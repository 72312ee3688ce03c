//! `sys/generate-root-token/…` and Vault's `sys/generate-root/…`: issues a root token for a
//! threshold of key shares. The response masks it with the attempt's one-time password.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::Seal;
use super::consent::{
    Consent, GivenShare, Purpose, consents_to_begin, must_open_seal, once_more, refuse_while_done,
};
use super::new_shares::SHARE_REQUEST;
use super::root_key::KEYRING_CHANGED;
use crate::barrier::KEYRING_PATH;
use crate::logical::{
    Access, Body, Fields, Handler, Reply, Schema, Secondary, bad, data, for_older_clients,
};
use crate::physical::BoxFuture;
use crate::vault::call::require_secondary;
use crate::vault::storage::seal_config::stored_seal_config;
use crate::vault::storage::{Committed, Session};
use crate::vault::tokens::ROOT_TOKEN_BYTES;
use crate::vault::{Response, Result, VaultError, lock, object, random_text, tokens};

type Call = crate::vault::call::Call<Issuer>;
type Route = crate::logical::Route<Call>;

const PROTECTED: &str =
    "permission denied: this attempt was started with a token, so only a valid token can cancel it";

/// What the pipeline lends to these routes.
pub(crate) struct Issuer {
    pub(crate) seal: Arc<Seal>,
    pub(crate) operation_tokens: Arc<dyn OperationTokens>,
    /// The client of a DR secondary has presented a valid token.
    pub(crate) has_token: bool,
}

/// Issues the token that takes the place of a root token on a DR secondary.
pub(crate) trait OperationTokens: Send + Sync {
    /// The caller has verified a threshold of key shares against `session`.
    fn issue<'a>(&'a self, session: &'a Session) -> BoxFuture<'a, Result<Zeroizing<String>>>;
}

/// An attempt that is collecting key shares.
pub(crate) struct RootGeneration {
    consent: Consent,
    one_time_password: Zeroizing<String>,
    /// The threshold was reached, and further shares are rejected: a second token under the same
    /// password would reveal both.
    is_being_made: bool,
    /// Started on a DR secondary, perhaps without a token, so it must never yield a root token.
    is_for_dr: bool,
    /// Started there with a token. A client without one can neither cancel it nor learn its
    /// nonce, with which it could submit false shares.
    has_token: bool,
}

impl RootGeneration {
    fn is_hidden_from(&self, call: &Call) -> bool {
        self.has_token && !call.owner.has_token && call.session.unsealed.dr_role.is_secondary()
    }
}

/// The same operations under OpenBao's paths and under Vault's.
macro_rules! generation_routes {
    ($name:literal, $body:expr) => {
        generation_routes!($name, $name, $body)
    };
    ($path:literal, $name:literal, $body:expr) => {
        [
            Route::new(concat!($path, "/attempt"))
                .read(concat!($name, "-read-progress"), "Read the progress.")
                .responds(200, $body)
                .responds(405, Body::ERRORS)
                .run(async |call| root_generation_status(&call.owner.seal, &call, "").await)
                .write(concat!($name, "-initialize"), "Start generating the token.")
                .takes(ROOT_GENERATION_REQUEST)
                .responds(200, $body)
                .responds(405, Body::ERRORS)
                .run(async |call| begin_root_generation(&call.owner.seal, &call).await)
                .delete(concat!($name, "-cancel"), "Cancel the attempt.")
                .responds(405, Body::ERRORS)
                .run(async |call| cancel_root_generation(&call.owner.seal, &call)),
            Route::new(concat!($path, "/update"))
                .write(concat!($name, "-update"), "Submit a key share.")
                .takes(SHARE_REQUEST)
                .responds(200, $body)
                .responds(405, Body::ERRORS)
                .run(async |call| {
                    let given = GivenShare::of(&call.request, Purpose::RootToken)?;
                    consent_to_root_token(&call.owner.seal, &call, &given).await
                }),
        ]
    };
}

pub(crate) fn routes() -> Vec<Route> {
    let openbao = generation_routes!("generate-root-token", Body::Data(ROOT_GENERATION));
    let seal = generation_routes!("generate-root", Body::Json(ROOT_GENERATION))
        .map(|route| route.access(Access::Unauthenticated).around(without_token));
    let dr = generation_routes!(
        "replication/dr/secondary/generate-operation-token",
        "dr-operation-token",
        Body::Json(ROOT_GENERATION)
    )
    .map(|route| {
        route
            .access(Access::Unauthenticated)
            .on_secondary(Secondary::PreferringToken)
            .around(require_secondary)
            .around(in_vault_format)
    });
    // Only the active node holds the submitted shares.
    openbao
        .into_iter()
        .chain(seal)
        .chain(dr)
        .map(Route::on_active)
        .collect()
}

/// Serves Vault's paths if the listener enables them, with the fields that its clients read.
async fn without_token(call: Call, handler: Handler<Call>) -> Result<Reply> {
    if !call.request.may_generate_root {
        return Err(VaultError::SwitchedOff);
    }
    in_vault_format(call, handler).await
}

async fn in_vault_format(mut call: Call, handler: Handler<Call>) -> Result<Reply> {
    let session = call.storage.session().await?;
    call.session = session.for_client(&call.session.client).into();
    let response = match handler(call).await? {
        Reply::Response(response) => response,
        other => return Ok(other),
    };
    let token = response
        .data
        .as_ref()
        .and_then(|data| data.get("encoded_token"))
        .cloned();
    let absent = json!({
        "nonce": "", "encoded_token": "", "pgp_fingerprint": "", "otp": "", "otp_length": 0,
        "encoded_root_token": token.unwrap_or_else(|| json!("")),
    });
    Ok(for_older_clients(response, absent).into())
}

fn cancel_root_generation(seal: &Seal, call: &Call) -> Result<Response> {
    let generation = &mut lock(&seal.consents).root_generation;
    if generation
        .as_ref()
        .is_some_and(|now| now.is_hidden_from(call))
    {
        return Err(VaultError::Forbidden(PROTECTED));
    }
    if generation.as_ref().is_some_and(|now| now.is_being_made) {
        return refuse_while_done();
    }
    *generation = None;
    Ok(Response::default())
}

async fn root_generation_status(
    seal: &Seal,
    call: &Call,
    one_time_password: &str,
) -> Result<Response> {
    let required = stored_seal_config(&call.session).await?.secret_threshold;
    let consents = lock(&seal.consents);
    let generation = consents.root_generation.as_ref();
    let mut status = object(json!({
        "started": generation.is_some(),
        "progress": generation.map_or(0, |generation| generation.consent.count()),
        "required": required,
        "complete": false,
        "otp": one_time_password,
        "otp_length": ROOT_TOKEN_BYTES,
    }));
    if let Some(generation) = generation.filter(|now| !now.is_hidden_from(call)) {
        status.insert("nonce".to_owned(), json!(generation.consent.nonce()));
        status.insert("pgp_fingerprint".to_owned(), json!(""));
    }
    Ok(data(status))
}

async fn begin_root_generation(seal: &Seal, call: &Call) -> Result<Response> {
    let (session, request) = (&call.session, &call.request);
    let fields = Fields::of(request.body.as_ref());
    if !fields.text("pgp_key")?.is_empty() {
        return bad("pgp_key is not supported: provide an otp, or neither");
    }
    let mut one_time_password = Zeroizing::new(fields.text("otp")?);
    let is_chosen = !one_time_password.is_empty();
    if !is_chosen {
        one_time_password = Zeroizing::new(random_text::<ROOT_TOKEN_BYTES>());
    }
    if one_time_password.len() != ROOT_TOKEN_BYTES {
        return bad("OTP string has incorrect length");
    }
    // A password that the client supplied is not echoed.
    let told = match is_chosen {
        true => Zeroizing::default(),
        false => one_time_password.clone(),
    };
    let required = stored_seal_config(session).await?.secret_threshold;
    {
        let mut consents = consents_to_begin(seal)?;
        // An attempt without a token must not block one that has a token.
        let has_token = call.owner.has_token;
        (consents.root_generation).take_if(|now| has_token && !now.has_token && !now.is_being_made);
        if consents.root_generation.is_some() {
            return bad("root generation already in progress for this namespace");
        }
        consents.root_generation = Some(RootGeneration {
            consent: Consent::new(Purpose::RootToken, required),
            one_time_password,
            is_being_made: false,
            is_for_dr: session.unsealed.dr_role.is_secondary(),
            has_token,
        });
    }
    tracing::info!("root token generation started");
    root_generation_status(seal, call, &told).await
}

// Rejects shares with 400. Vault and OpenBao use 500 on the routes that need a token, which
// makes their client send the same share again.
async fn consent_to_root_token(seal: &Seal, call: &Call, given: &GivenShare) -> Result<Response> {
    let (session, dr) = (&*call.session, &*call.owner.operation_tokens);
    let (combined, count, required, one_time_password) = {
        let mut consents = lock(&seal.consents);
        let is_for_dr = session.unsealed.dr_role.is_secondary();
        consents
            .root_generation
            .take_if(|begun| begun.is_for_dr != is_for_dr);
        let Some(generation) = consents.root_generation.as_mut() else {
            return bad("no root generation in progress");
        };
        if generation.is_being_made {
            return refuse_while_done();
        }
        if generation.is_hidden_from(call) && given.nonce != generation.consent.nonce() {
            return bad("incorrect nonce supplied");
        }
        let consent = &mut generation.consent;
        let combined = consent.give(given)?;
        generation.is_being_made = combined.is_some();
        let password = generation.one_time_password.clone();
        (combined, consent.count(), consent.required(), password)
    };
    let told = |progress: usize, masked: String| -> Value {
        json!({
            "started": true,
            "nonce": given.nonce,
            "progress": progress,
            "required": required,
            "complete": progress == required,
            "encoded_token": masked,
            "pgp_fingerprint": "",
        })
    };
    let Some(combined) = combined else {
        return Ok(data(object(told(count, String::new()))));
    };
    let made = new_root_token(seal, session, &combined, dr).await;
    end_root_generation(seal, &given.nonce, made.is_ok());
    let masked = mask(&made.map_err(once_more)?, &one_time_password);
    Ok(data(object(told(required, masked))))
}

// A step-down may have dropped the attempt. After a failure it accepts shares again.
fn end_root_generation(seal: &Seal, nonce: &str, is_made: bool) {
    let mut consents = lock(&seal.consents);
    let generation = &mut consents.root_generation;
    if let Some(now) = generation
        .as_mut()
        .filter(|now| now.consent.nonce() == nonce)
    {
        now.is_being_made = false;
        if is_made {
            *generation = None;
        }
    }
}

async fn new_root_token(
    seal: &Seal,
    session: &Session,
    combined: &[u8],
    dr: &dyn OperationTokens,
) -> Result<Zeroizing<String>> {
    let refusal = "root generation aborted: unable to authenticate: unable to retrieve stored \
                   keys: invalid key: failed to decrypt keys from storage";
    must_open_seal(session, combined, refusal).await?;
    if session.unsealed.dr_role.is_secondary() {
        return dr.issue(session).await;
    }
    let salt = tokens::present_salt(session).await?;
    let mut batch = session.batch();
    // The shares were verified against this keyring.
    batch.expect(KEYRING_PATH, Some(&session.unsealed.keyring_stored));
    let token = tokens::put_root_token(&mut batch, &salt);
    match seal.storage.commit(batch).await? {
        Committed::Applied => {
            tracing::info!("root token generation finished");
            Ok(token)
        }
        Committed::Conflict => bad(KEYRING_CHANGED),
    }
}

/// The token and the password have the same length.
fn mask(token: &str, one_time_password: &str) -> String {
    let bytes = token.bytes().zip(one_time_password.bytes());
    BASE64.encode(bytes.map(|(left, right)| left ^ right).collect::<Vec<u8>>())
}

const ROOT_GENERATION_REQUEST: Schema = Schema::new(
    "RootGenerationRequest",
    "otp      string  One-time password of a root token's length; generated by default.
     pgp_key  string  Not supported.",
);
const ROOT_GENERATION: Schema = Schema::new(
    "RootGeneration",
    "started             boolean!
     complete            boolean!  The token was generated.
     progress            integer!  Shares submitted.
     required            integer!  Shares needed.
     nonce               string
     otp                 string    One-time password, returned only at the start.
     otp_length          integer
     encoded_token       string    Base64, without padding, of the token XOR the one-time password.
     encoded_root_token  string    Its name below sys/generate-root.
     pgp_fingerprint     string",
);
