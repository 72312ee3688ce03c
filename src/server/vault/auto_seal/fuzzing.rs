//! The entry point of the fuzz target for seal blobs.

use std::sync::Arc;

use super::wrapper::Layout;
use super::{Wrapper, static_key};
use crate::barrier::UnsealKey;
use crate::barrier::unseal_key::decode_root_key;
use crate::kms::Parameters;

/// `bytes` as a blob of each layout, and as changes to a valid one. A blob opens to what was
/// sealed or not at all.
pub async fn fuzz_seal(bytes: &[u8]) {
    const SECRET: &[u8] = b"the root key";
    let _ = decode_root_key(bytes);
    let shamir = UnsealKey::from_slice(&[7; 32]).expect("a key");
    assert!(shamir.open(bytes).is_err());
    let key = [
        ("current_key", "07".repeat(32)),
        ("current_key_id", "k".into()),
    ];
    let parameters = Parameters(key.map(|(name, value)| (name, value.into())).into());
    for layout in [
        Layout::Direct { iv_bytes: 12 },
        Layout::Direct { iv_bytes: 0 },
        Layout::Envelope { mechanism: 0 },
        Layout::Envelope { mechanism: 1 },
    ] {
        let service = Arc::from(static_key::open(&parameters).expect("valid parameters"));
        let seal = Wrapper::over("static", service, layout, &parameters);
        assert!(seal.open(bytes).await.is_err(), "no input knows the key");
        let mut blob = seal.seal(SECRET).await.expect("a static key seals");
        blob.resize(blob.len().max(bytes.len()), 0);
        blob.iter_mut()
            .zip(bytes)
            .for_each(|(byte, change)| *byte ^= change);
        if let Ok(opened) = seal.open(&blob).await {
            assert_eq!(*opened, SECRET);
        }
    }
}
