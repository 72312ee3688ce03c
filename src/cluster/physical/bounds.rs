//! How large a write may be, whatever keeps it.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::{KEY_BYTES_MAX, PhysicalError, TRANSACTION_BYTES_MAX, VALUE_BYTES_MAX};
use crate::types::{Operation, Transaction};

/// The largest value that every format holds, in every released version. A snapshot
/// archive takes 8 MiB for a key and its value. A peer decodes 16 MiB, which must
/// fit a value, the one it replaces as a precondition, and 1 MiB of other entries.
#[doc(hidden)]
pub const VALUE_BYTES_CEILING: usize = 7 << 20;
const TRANSACTION_BYTES_CEILING: usize = 2 * VALUE_BYTES_CEILING + (512 << 10);
/// More than an operation or a precondition adds to its bytes when it is decoded.
const ITEM_BYTES: usize = 128;

// Process-wide, because the released options of the backends cannot gain a field.
static ENTRY_BYTES: AtomicUsize = AtomicUsize::new(VALUE_BYTES_MAX);
static TRANSACTION_BYTES: AtomicUsize = AtomicUsize::new(TRANSACTION_BYTES_MAX);

/// `max_entry_size` and `max_transaction_size`. They limit what this process
/// proposes, never what it replicates, restores or has already stored.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct SizeLimits {
    pub entry_bytes: usize,
    /// Of all values in a transaction that writes more than one.
    pub transaction_bytes: usize,
}

impl Default for SizeLimits {
    fn default() -> Self {
        Self {
            entry_bytes: VALUE_BYTES_MAX,
            transaction_bytes: TRANSACTION_BYTES_MAX,
        }
    }
}

impl SizeLimits {
    /// Applies the limits to every later write of this process.
    #[doc(hidden)]
    pub fn enforce(self) {
        ENTRY_BYTES.store(self.entry_bytes.min(VALUE_BYTES_CEILING), Relaxed);
        TRANSACTION_BYTES.store(self.transaction_bytes, Relaxed);
    }

    #[doc(hidden)]
    pub fn current() -> Self {
        Self {
            entry_bytes: ENTRY_BYTES.load(Relaxed),
            transaction_bytes: TRANSACTION_BYTES.load(Relaxed),
        }
    }
}

/// Refuses what is over a limit, with OpenBao's words.
///
/// # Errors
/// `KeyTooLarge`, `ValueTooLarge`.
pub fn check_bounds(transaction: &Transaction) -> Result<(), PhysicalError> {
    check_within(transaction, SizeLimits::current())
}

fn check_within(transaction: &Transaction, limits: SizeLimits) -> Result<(), PhysicalError> {
    let (note, preconditions) = super::notes::split(transaction);
    let mut total: usize = note.iter().map(|it| it.key.len()).sum();
    let mut check_key = |key: &String| {
        total += key.len();
        if key.len() > KEY_BYTES_MAX {
            return Err(PhysicalError::KeyTooLarge {
                bytes: key.len(),
                max: KEY_BYTES_MAX,
            });
        }
        Ok(())
    };
    for precondition in preconditions {
        check_key(&precondition.key)?;
    }
    for operation in &transaction.operations {
        let (Operation::Put { key, .. } | Operation::Delete { key }) = operation;
        check_key(key)?;
    }
    let (mut puts, mut written) = (0, 0);
    for operation in &transaction.operations {
        if let Operation::Put { value, .. } = operation {
            check_size(value.len(), limits.entry_bytes)?;
            puts += 1;
            written += value.len();
        }
    }
    let expected = transaction.preconditions.iter();
    total += written
        + expected
            .filter_map(|known| known.expected.as_ref().map(Vec::len))
            .sum::<usize>();
    if limits.entry_bytes <= VALUE_BYTES_MAX {
        check_size(total, TRANSACTION_BYTES_MAX)?;
    } else {
        let items = transaction.operations.len() + transaction.preconditions.len();
        check_size(total + items * ITEM_BYTES, TRANSACTION_BYTES_CEILING)?;
    }
    if 1 < puts {
        check_size(written, limits.transaction_bytes)?;
    }
    Ok(())
}

fn check_size(bytes: usize, max: usize) -> Result<(), PhysicalError> {
    match bytes <= max {
        true => Ok(()),
        false => Err(PhysicalError::ValueTooLarge { bytes, max }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Precondition;

    #[test]
    fn largest_value_can_be_replaced_and_nothing_larger_is_proposed() {
        let fits = |puts: &[usize], expected, transaction_bytes| {
            let put = |bytes: &usize| Operation::Put {
                key: "k".into(),
                value: vec![0; *bytes],
            };
            let transaction = Transaction {
                preconditions: vec![Precondition {
                    key: "k".into(),
                    expected: Some(vec![0; expected]),
                }],
                operations: puts.iter().map(put).collect(),
            };
            check_within(
                &transaction,
                SizeLimits {
                    entry_bytes: VALUE_BYTES_CEILING,
                    transaction_bytes,
                },
            )
            .is_ok()
        };
        let most = VALUE_BYTES_CEILING;
        assert!(fits(&[most], most, 100));
        assert!(!fits(&[most + 1], 0, usize::MAX));
        assert!(!fits(&[most, 1 << 20], most, usize::MAX));
        assert!(fits(&[50, 50], 0, 100));
        assert!(!fits(&[50, 51], 0, 100));
    }
}
