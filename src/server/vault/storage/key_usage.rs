//! Counts the encryptions under the active key, across leaders and restarts.
//!
//! Only the active node encrypts. It reserves a block of encryptions by raising a stored count
//! within a client's transaction, so counting costs no commit of its own. A new leader
//! continues from the end of the last block, and may thus count too many.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::{Mutex, MutexGuard};

use super::{Batch, decryption_failed, malformed};
use crate::barrier::{Barrier, envelope};
use crate::physical::Reader;
use crate::vault::Result;

/// A big-endian `u64`. It counts for the key that encrypts it, so a rotation resets it.
pub(crate) const KEY_USAGE: &str = "core/key-usage";
pub(crate) const BLOCK: u64 = 256;

/// Relates this node's count, [`Barrier::encryptions`], to the stored one.
pub(crate) struct KeyUsage {
    /// The stored count includes this node's up to here.
    reserved: AtomicU64,
    /// The stored count when this node last read or raised it.
    stored: AtomicU64,
    turn: Mutex<()>,
}

/// A block whose transaction has not been applied yet.
pub(crate) struct Reservation<'a> {
    usage: &'a KeyUsage,
    reserved: u64,
    stored: u64,
    _turn: MutexGuard<'a, ()>,
}

impl KeyUsage {
    /// For a barrier that has not encrypted anything yet.
    pub(crate) async fn read(reader: &dyn Reader, barrier: &Barrier) -> Result<Self> {
        Ok(Self {
            reserved: barrier.encryptions().into(),
            stored: stored_count(reader, barrier).await?.into(),
            turn: Mutex::default(),
        })
    }

    /// The cluster's count as of `reader`.
    pub(crate) async fn total(&self, reader: &dyn Reader, barrier: &Barrier) -> Result<u64> {
        Ok(self.with_own(self.highest(reader, barrier).await?, barrier))
    }

    /// As [`Self::total`], but lacks other leaders' encryptions until the next reservation.
    pub(crate) fn estimate(&self, barrier: &Barrier) -> u64 {
        self.with_own(self.stored.load(Relaxed), barrier)
    }

    /// The stored count, or the higher one that this node knew before a database rollback.
    async fn highest(&self, reader: &dyn Reader, barrier: &Barrier) -> Result<u64> {
        let stored = stored_count(reader, barrier).await?;
        Ok(stored.max(self.stored.load(Relaxed)))
    }

    fn with_own(&self, stored: u64, barrier: &Barrier) -> u64 {
        let own = barrier.encryptions();
        (stored.saturating_add(own)).saturating_sub(self.reserved.load(Relaxed))
    }

    pub(crate) fn needs_block(&self, barrier: &Barrier) -> bool {
        self.reserved.load(Relaxed) < barrier.encryptions()
    }

    /// Adds the next block to `batch`, unless another transaction is reserving it.
    pub(crate) async fn reserve(
        &self,
        reader: &dyn Reader,
        barrier: &Barrier,
        batch: &mut Batch<'_>,
    ) -> Option<Reservation<'_>> {
        let turn = self.turn.try_lock().ok()?;
        let stored = self.highest(reader, barrier).await.ok()?;
        let reserved = barrier.encryptions().saturating_add(BLOCK);
        let stored = stored.saturating_add(reserved - self.reserved.load(Relaxed));
        batch.put(KEY_USAGE, &stored.to_be_bytes());
        Some(Reservation {
            usage: self,
            reserved,
            stored,
            _turn: turn,
        })
    }
}

impl Reservation<'_> {
    /// The transaction was applied.
    pub(crate) fn confirm(self) {
        self.usage.reserved.store(self.reserved, Relaxed);
        self.usage.stored.store(self.stored, Relaxed);
    }
}

/// OpenBao and Vault keep their count in the keyring.
async fn stored_count(reader: &dyn Reader, barrier: &Barrier) -> Result<u64> {
    let keyring = barrier.keyring();
    let is_current = |stored: &[u8]| envelope::term(KEY_USAGE, stored) == Ok(keyring.active_term());
    let count = match reader.value(KEY_USAGE).await? {
        Some(stored) if is_current(&stored) => {
            let bytes = barrier.decrypt(KEY_USAGE, &stored);
            let bytes = bytes.map_err(decryption_failed)?.as_slice().try_into();
            u64::from_be_bytes(bytes.map_err(|_| malformed(KEY_USAGE))?)
        }
        _ => 0,
    };
    Ok(count.max(keyring.active_encryptions()))
}
