//! Storage as requests see it: one confirmed picture, decrypted; and batches
//! of encrypted writes.

use std::sync::Arc;

use zeroize::Zeroizing;

use super::lifecycle::key_usage::{KeyUsage, Reservation};
use super::lifecycle::seal_state::Unsealed;
use super::pipeline::Tentative;
use super::{Vault, VaultError};
use crate::barrier::{Barrier, BarrierError};
pub(super) use crate::logical::malformed;
use crate::physical::bounds::SizeLimits;
use crate::physical::{Backend, PhysicalError, RaftRole, Reader, VALUE_BYTES_MAX};
use crate::types::{Operation, Outcome, Precondition, StoredValue, Transaction};

/// Seal configuration: plain JSON.
pub(super) const SEAL_CONFIG: &str = "core/seal-config";
/// Name and id of the cluster, as clients see them.
pub(super) const CLUSTER_INFO: &str = "core/cluster/local/info";
/// Peer TLS keyring.
pub(super) const PEER_KEYRING: &str = "core/raft/tls";
/// For members that miss the restore that it came with (`successor`); sealed with
/// the unseal key of before.
pub(super) const SUCCESSION: &str = "core/raft/tls-succession";
/// Audit devices, an empty table.
pub(super) const AUDIT: &str = "core/audit";
/// Audit devices of this cluster only, an empty table.
pub(super) const LOCAL_AUDIT: &str = "core/local-audit";
/// Key of the consistency header's HMAC.
pub(super) const INDEX_HEADER_KEY: &str = "core/index-header-hmac-key";

/// One picture of storage with the keys that fit it.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) reader: Arc<dyn Reader>,
    pub(super) unsealed: Arc<Unsealed>,
    /// Set if no quorum had confirmed the view when it was taken.
    pub(super) tentative: Option<Arc<Tentative>>,
}

impl Session {
    pub(super) fn new(reader: Arc<dyn Reader>, unsealed: Arc<Unsealed>) -> Self {
        Self {
            reader,
            unsealed,
            tentative: None,
        }
    }

    /// Whether a cached value of `epoch` may serve this view, if the entry that validates it is
    /// unchanged. The local reader of shared storage takes any: its epoch may lag, and it cannot
    /// reload while the database is down.
    pub(super) fn accepts_epoch(&self, epoch: u64) -> bool {
        epoch == self.reader.restore_epoch() || !self.reader.is_consistent()
    }

    /// The entry as it is stored.
    pub(super) async fn stored(&self, path: &str) -> Result<Option<StoredValue>, VaultError> {
        Ok(self.reader.value(path).await?)
    }

    /// The entry's plaintext.
    pub(super) async fn value(&self, path: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
        match self.stored(path).await? {
            Some(stored) => Ok(Some(self.decrypt(path, &stored)?)),
            None => Ok(None),
        }
    }

    pub(super) fn decrypt(
        &self,
        path: &str,
        stored: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, VaultError> {
        let plaintext = self.unsealed.barrier.decrypt(path, stored);
        plaintext.map_err(decryption_failed)
    }

    /// How often the cluster has encrypted with the active key.
    pub(super) async fn encryptions(&self) -> Result<u64, VaultError> {
        let held = &self.unsealed;
        held.key_usage
            .total(self.reader.as_ref(), &held.barrier)
            .await
    }

    /// Writes under the keys of this picture, as long as they are those of storage:
    /// a restore may take away the one that was active.
    pub(super) fn batch(&self) -> Batch<'_> {
        let mut batch = Batch::new(&self.unsealed.barrier);
        let (path, stored) = &self.unsealed.fence;
        batch.expect(path, Some(stored));
        batch.tentative = self.tentative.as_deref();
        batch.key_usage =
            Some(&self.unsealed.key_usage).filter(|_| !self.unsealed.dr_role.is_secondary());
        batch
    }
}

/// Writes that happen together, or not at all.
pub(super) struct Batch<'a> {
    barrier: &'a Barrier,
    transaction: Transaction,
    is_removal: bool,
    tentative: Option<&'a Tentative>,
    key_usage: Option<&'a KeyUsage>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(barrier: &'a Barrier) -> Self {
        Self {
            barrier,
            transaction: Transaction::default(),
            is_removal: false,
            tentative: None,
            key_usage: None,
        }
    }

    /// It marks what is deleted next: full storage takes it all the same.
    pub(super) fn begin_removal(&mut self) {
        self.is_removal = true;
    }

    /// Encrypts and sets.
    pub(super) fn put(&mut self, path: &str, plaintext: &[u8]) {
        self.put_plain(path, self.barrier.encrypt(path, plaintext));
    }

    /// Sets bytes that are no business of the barrier.
    pub(super) fn put_plain(&mut self, path: &str, value: Vec<u8>) {
        self.transaction.operations.push(Operation::Put {
            key: path.to_owned(),
            value,
        });
    }

    pub(super) fn delete(&mut self, path: &str) {
        self.transaction.operations.push(Operation::Delete {
            key: path.to_owned(),
        });
    }

    /// For whoever writes: values that will soon be too large, if they grow on.
    pub(super) fn warnings(&self, bytes_max: usize) -> Vec<String> {
        let large = self.large_values(bytes_max).map(|(_, bytes)| {
            format!(
                "the entry takes {bytes} bytes in storage, over 80 % of max_entry_size \
                 ({bytes_max}): beyond that, writes fail. Split it before it grows"
            )
        });
        large.collect()
    }

    fn large_values(&self, bytes_max: usize) -> impl Iterator<Item = (&str, usize)> {
        let operations = self.transaction.operations.iter();
        operations.filter_map(move |operation| match operation {
            Operation::Put { key, value } if bytes_max / 5 * 4 < value.len() => {
                Some((key.as_str(), value.len()))
            }
            _ => None,
        })
    }

    /// Appends this batch's preconditions and writes to `other`.
    pub(super) fn move_into(mut self, other: &mut Transaction) {
        append(other, &mut self.transaction);
    }

    /// The entries that this batch sets, for a restore.
    pub(super) fn into_puts(self) -> Vec<(String, Vec<u8>)> {
        let entry = |operation| match operation {
            Operation::Put { key, value } => Some((key, value)),
            Operation::Delete { .. } => None,
        };
        (self.transaction.operations.into_iter().filter_map(entry)).collect()
    }

    /// Takes over the preconditions and writes of `other`.
    pub(super) fn take_from(&mut self, other: &mut Transaction) {
        append(&mut self.transaction, other);
    }

    /// The keys that the batch both expects and changes.
    pub(super) fn read_and_written(&self) -> Vec<String> {
        let is_written = |read: &&String| {
            self.transaction
                .operations
                .iter()
                .any(|operation| match operation {
                    Operation::Put { key, .. } | Operation::Delete { key } => key == *read,
                })
        };
        let read = self
            .transaction
            .preconditions
            .iter()
            .map(|precondition| &precondition.key);
        read.filter(is_written).cloned().collect()
    }

    /// Whether it would change nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.transaction.operations.is_empty()
    }

    /// Whether more should go into another one: values may be large.
    pub(super) fn is_large(&self) -> bool {
        let bytes_max = (SizeLimits::current().transaction_bytes / 4).min(1 << 20);
        let written = self.transaction.operations.iter();
        let written = written.map(|operation| match operation {
            Operation::Put { value, .. } => value.len(),
            _ => 0,
        });
        let expected = self.transaction.preconditions.iter();
        let expected = expected.map(|known| known.expected.as_ref().map_or(0, Vec::len));
        bytes_max < written.chain(expected).sum::<usize>()
    }

    /// Reserves more encryptions if this node has used up its last block. A clean-up never does,
    /// because full storage could then refuse it.
    async fn count_encryptions(&mut self, backend: &dyn Backend) -> Option<Reservation<'a>> {
        let (barrier, operations) = (self.barrier, &self.transaction.operations);
        let usage = self.key_usage.filter(|usage| usage.needs_block(barrier))?;
        let is_put = |operation: &Operation| matches!(operation, Operation::Put { .. });
        if self.is_removal || operations.is_empty() || !operations.iter().all(is_put) {
            return None;
        }
        Box::pin(usage.reserve(backend.local().as_ref(), barrier, self)).await
    }

    /// Only if `path` still holds these stored bytes.
    pub(super) fn expect(&mut self, path: &str, stored: Option<&[u8]>) {
        self.transaction.preconditions.push(Precondition {
            key: path.to_owned(),
            expected: stored.map(<[u8]>::to_vec),
        });
    }
}

fn append(to: &mut Transaction, from: &mut Transaction) {
    to.preconditions.append(&mut from.preconditions);
    to.operations.append(&mut from.operations);
}

/// Whether a batch took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Committed {
    Applied,
    /// Somebody wrote in between: read again.
    Conflict,
}

impl Vault {
    pub(super) fn entry_bytes_max(&self) -> usize {
        self.settings().max_entry_size.unwrap_or(VALUE_BYTES_MAX)
    }

    pub(super) async fn commit(&self, batch: Batch<'_>) -> Result<Committed, PhysicalError> {
        let changed = self.commit_or_conflict(batch).await?;
        Ok(changed.map_or(Committed::Applied, |_| Committed::Conflict))
    }

    /// Returns the key whose precondition failed, or `None` if the batch was applied.
    pub(super) async fn commit_or_conflict(
        &self,
        mut batch: Batch<'_>,
    ) -> Result<Option<String>, PhysicalError> {
        let _turn = self.fence_for_dr(&mut batch.transaction).await?;
        let bytes_max = self.entry_bytes_max();
        for (path, bytes) in batch.large_values(bytes_max) {
            tracing::warn!(
                path,
                bytes,
                bytes_max,
                "an entry is over 80 % of max_entry_size: beyond that, writes fail"
            );
        }
        let leases = self.expiry.leases_in(&batch.transaction);
        let reservation = batch.count_encryptions(self.backend.as_ref()).await;
        let outcome = match (batch.tentative, batch.is_removal) {
            (Some(view), is_removal) => view.commit(self, batch.transaction, is_removal).await,
            (None, true) => self.backend.commit_removal(batch.transaction).await,
            (None, false) => self.backend.commit(batch.transaction).await,
        };
        if let Err(PhysicalError::OutcomeUnknown { .. }) = outcome {
            self.expiry.doubt(&leases);
        }
        match outcome? {
            Outcome::Applied => {
                self.expiry.look_at(leases);
                reservation.into_iter().for_each(Reservation::confirm);
                Ok(None)
            }
            Outcome::PreconditionFailed { key } => Ok(Some(key)),
            Outcome::RestoreRefused { reason } => Err(PhysicalError::Refused {
                reason: reason.to_owned(),
            }),
        }
    }

    /// A node writes down that something is committed with the next thing that it
    /// writes, and knows no more than that while it is sealed. What it is unsealed
    /// with must be known by then: called after it was replaced.
    pub(super) async fn make_known(&self) {
        if self.backend.raft_role() != RaftRole::Storage {
            return;
        }
        if let Err(error) = self.backend.commit(Transaction::default()).await {
            tracing::warn!(%error, "failed to persist the commit index; until the next write, a \
                 restarted node may require the old unseal keys");
        }
    }

    /// A confirmed picture of storage, after which the keys held are known to
    /// be the ones that it was encrypted under.
    pub(super) async fn session(&self) -> Result<Session, VaultError> {
        if self.unsealed.load().is_none() {
            return Err(VaultError::Sealed);
        }
        let reader = self
            .backend
            .confirmed()
            .await
            .map_err(not_running_is_sealed)?;
        self.session_over(reader).await
    }

    pub(super) async fn session_over(
        &self,
        reader: Arc<dyn Reader>,
    ) -> Result<Session, VaultError> {
        let unsealed = self.unsealed.load_full().ok_or(VaultError::Sealed)?;
        let unsealed = self.fresh(unsealed, reader.as_ref()).await?;
        Ok(Session::new(reader, unsealed))
    }
}

fn not_running_is_sealed(error: PhysicalError) -> VaultError {
    match error {
        PhysicalError::NotRunning => VaultError::Sealed,
        other => VaultError::Physical(other),
    }
}

pub(super) fn decryption_failed(error: BarrierError) -> VaultError {
    VaultError::Internal(format!("decryption failed: {error}"))
}
