//! Collects key shares that authorize a rekey or a root token. Only the active node holds them, in
//! memory, and it drops them when it steps down or seals.

use std::sync::MutexGuard;

use zeroize::Zeroizing;

use super::Seal;
use super::new_shares::Rotation;
use super::root_generation::RootGeneration;
use super::seal_proof::SealChallenge;
use super::unseal::{check_length, decode_share};
use crate::barrier::{STORED_ROOT_KEY_PATH, UnsealKey};
use crate::logical::{Fields, bad};
use crate::seal::{Progress, Provided, SecretBytes};
use crate::vault::storage::Session;
use crate::vault::storage::seal_config::stored_seal_config;
use crate::vault::{Request, Result, VaultError, lock, uuid};

pub(crate) const WRONG_RECOVERY_KEY: &str = "recovery key does not match submitted values";

/// The operations that are collecting shares.
#[derive(Default)]
pub(crate) struct Consents {
    pub(crate) rotation: Option<Rotation>,
    pub(crate) root_generation: Option<RootGeneration>,
    pub(crate) seal_challenge: Option<SealChallenge>,
    /// The shares for a forced bootstrap, on a node that is in no cluster.
    pub(crate) takeover: Option<Progress>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    NewShares,
    /// Proves that the new shares have reached their holders.
    Verification,
    RootToken,
}

/// The shares submitted for one purpose, under one nonce.
pub(crate) struct Consent {
    purpose: Purpose,
    nonce: String,
    progress: Progress,
}

/// A share from a request, not yet decoded.
pub(crate) struct GivenShare {
    pub(crate) nonce: String,
    key: Zeroizing<String>,
}

impl Consent {
    pub(crate) fn new(purpose: Purpose, threshold: u8) -> Self {
        Self {
            purpose,
            nonce: uuid(),
            progress: Progress::new(usize::from(threshold)),
        }
    }

    pub(crate) fn nonce(&self) -> &str {
        &self.nonce
    }

    pub(crate) fn count(&self) -> usize {
        self.progress.count()
    }

    pub(crate) fn required(&self) -> usize {
        self.progress.threshold()
    }

    /// Discards the shares and generates a new nonce.
    pub(crate) fn restart(&mut self) {
        self.progress.reset();
        self.nonce = uuid();
    }

    /// Adds a share. At the threshold it returns the combined key and discards the shares, whether
    /// or not the key is correct. The error texts match OpenBao's.
    pub(crate) fn give(&mut self, given: &GivenShare) -> Result<Option<SecretBytes>> {
        let (what, during, sum) = match self.purpose {
            Purpose::NewShares => ("rotation", "rotation", "combined key"),
            Purpose::Verification => (
                "this verify operation",
                "verify operation",
                "key for verification",
            ),
            Purpose::RootToken => (
                "this root generation operation",
                "generation operation",
                "root key",
            ),
        };
        let share = given.share()?;
        if given.nonce != self.nonce {
            return bad(format!(
                "incorrect nonce supplied; nonce for {what} is {:?}",
                self.nonce
            ));
        }
        let count = self.count();
        match self.progress.provide(share, String::new) {
            Ok(Provided::Complete(combined)) => Ok(Some(combined)),
            Ok(Provided::Pending) if self.count() == count => bad(format!(
                "given key has already been provided during this {during}"
            )),
            Ok(Provided::Pending) => Ok(None),
            Err(error) => bad(format!("failed to compute {sum}: {error}")),
        }
    }
}

impl GivenShare {
    pub(crate) fn of(request: &Request, purpose: Purpose) -> Result<Self> {
        let fields = Fields::of(request.body.as_ref());
        let (nonce, key) = (fields.text("nonce")?, Zeroizing::new(fields.text("key")?));
        match (purpose, key.is_empty(), nonce.is_empty()) {
            (Purpose::RootToken, _, true) => bad("nonce is required"),
            (Purpose::RootToken, true, _) => bad("key is required"),
            (_, true, _) => bad("missing required field 'key'"),
            (_, _, true) => bad("missing required field 'nonce'"),
            _ => Ok(Self { nonce, key }),
        }
    }

    fn share(&self) -> Result<SecretBytes> {
        let share = decode_share(self.key.trim())?;
        check_length(&share)?;
        Ok(share)
    }
}

/// Locks the consents to start an operation. Fails with `Standby` unless this node is active,
/// so that a later step-down is certain to clear the operation.
pub(super) fn consents_to_begin(seal: &Seal) -> Result<MutexGuard<'_, Consents>> {
    seal.storage.observe();
    let consents = lock(&seal.consents);
    match seal.storage.is_active() {
        true => Ok(consents),
        false => Err(VaultError::Standby),
    }
}

/// Rejects further shares, and cancellation, while an authorized operation runs: it may already
/// have taken effect.
pub(crate) fn refuse_while_done<T>() -> Result<T> {
    bad("enough key shares were already provided: wait for the result")
}

/// Turns a failure after the threshold into `BadRequest`. Clients and routers retry other errors,
/// and the last share would then count as the first of a new round.
pub(crate) fn once_more(error: VaultError) -> VaultError {
    match error {
        VaultError::BadRequest(_) => error,
        error => VaultError::BadRequest(format!("{error}: provide the key shares again")),
    }
}

/// Checks that the combined shares open the stored seal; the error begins with `refusal`.
///
/// The barrier does not protect that entry, so an attacker who can write to storage could plant a
/// root key for their own shares. The root key must therefore match this barrier's.
pub(crate) async fn must_open_seal(
    session: &Session,
    combined: &[u8],
    refusal: &str,
) -> Result<()> {
    let stored = session.stored(STORED_ROOT_KEY_PATH).await?;
    let stored = stored.as_deref().unwrap_or_default();
    let opened = UnsealKey::from_slice(combined).and_then(|key| key.open_root_key(stored));
    let is_auto = stored_seal_config(session).await?.is_auto();
    let error = match opened {
        _ if is_auto && session.unsealed.unseal_key.matches(combined) => return Ok(()),
        _ if is_auto => WRONG_RECOVERY_KEY.to_owned(),
        Ok(root_key) if root_key == *session.unsealed.barrier.keyring().root_key() => return Ok(()),
        Ok(_) => "the root key does not match the one in use".to_owned(),
        Err(error) => error.to_string(),
    };
    tracing::warn!("the key share threshold was reached, but the combined key is invalid");
    bad(format!("{refusal}: {error}"))
}
