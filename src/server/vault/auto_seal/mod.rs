//! Auto-unseal: a key service protects the root key in place of key shares.
//!
//! The recovery key takes over the other roles of the unseal key: its shares
//! authorize operations, and it authenticates joins. It is therefore held as
//! `Unsealed::unseal_key`, and a seal migration leaves it unchanged.
//!
//! Invariant: a running node needs no key service to serve requests, follow a
//! key rotation or become active.

mod archive;
pub(super) mod emergency;
pub(super) mod fuzzing;
mod static_key;
mod stored;

mod wrapper;

use crate::vault::storage::seal_config::SHAMIR;
pub(super) use archive::ArchiveSeal;
pub(super) use stored::{
    RECOVERY_KEY, RECOVERY_KEY_COPY, Shares, Unwrapped, copied_recovery_key, put_seal_under,
    put_wrapped_keys,
};
pub use wrapper::Wrapper;

/// The `seal` stanzas of this node.
#[derive(Clone, Debug, Default)]
pub struct Seals {
    /// `None` selects Shamir.
    pub current: Option<Wrapper>,
    /// The seal to migrate from.
    pub disabled: Option<Wrapper>,
}

impl Seals {
    pub fn kind(&self) -> &'static str {
        self.current.as_ref().map_or(SHAMIR, |seal| seal.kind)
    }

    pub(super) fn has(&self, kind: &str) -> bool {
        self.iter().any(|seal| seal.kind == kind)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Wrapper> {
        self.current.iter().chain(&self.disabled)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }
}
