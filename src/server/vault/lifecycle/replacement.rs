//! The state was replaced: a snapshot was restored, or the database was rolled back.
//!
//! `Reader::restore_epoch` is the one signal. Whatever a request uses is validated against the
//! epoch of the request's own view, and the expiry schedule against the local one. This module
//! resets the remaining memory, which no request validates.

use std::sync::atomic::Ordering;

use super::seal_state::Unsealed;
use crate::vault::{Vault, lock};

/// Does nothing unless `epoch` differs from that of the last call.
pub(super) fn follow(vault: &Vault, unsealed: &Unsealed, epoch: u64) {
    {
        let mut state = lock(&vault.active_state);
        if std::mem::replace(&mut state.restore_epoch, epoch) == epoch {
            return;
        }
        state.advertised = None;
    }
    unsealed.upgrades_forgotten.store(false, Ordering::Relaxed);
    vault.logins.forget_failures();
}
