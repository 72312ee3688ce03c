//! The entry point of the fuzz target for the replication protocol.

use std::io::Cursor;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::activation::Activation;
use super::state::to_json;
use super::wire::{Ask, Greeting, Hello, Round, Verdict, Wire};
use crate::vault::storage::dr::{is_local, key_of};

/// `bytes` as a stream of frames, as one frame of each type, and as an activation token.
/// What decodes survives a round trip, and no change reaches a cluster's own entries.
pub async fn fuzz_replication(bytes: &[u8]) {
    for stream in [bytes.to_vec(), framed(bytes)] {
        let mut wire = Wire::new(Cursor::new(stream));
        while let Ok(Some((_, operations))) = wire.receive_change().await {
            assert!(!operations.is_empty() && !operations.iter().map(key_of).any(is_local));
        }
    }
    message::<Hello>(bytes).await;
    message::<Greeting>(bytes).await;
    message::<Ask>(bytes).await;
    message::<Verdict>(bytes).await;
    if let Some(keys) = message::<Round>(bytes).await.and_then(|round| round.keys) {
        assert!(keys.barrier().is_err(), "no input has a valid keyring");
    }
    if let Ok(activation) = Activation::decode(&format!(".{}.", BASE64.encode(bytes))) {
        let token = activation.encode();
        assert!(
            Activation::decode(&token)
                .ok()
                .is_none_or(|again| again.encode() == token)
        );
    }
}

async fn message<T: Serialize + DeserializeOwned>(payload: &[u8]) -> Option<T> {
    let message: T = Wire::new(Cursor::new(framed(payload)))
        .receive()
        .await
        .ok()?;
    let json = to_json(&message);
    let again: T = serde_json::from_slice(&json).expect("a message decodes again");
    assert_eq!(to_json(&again), json);
    Some(message)
}

fn framed(payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes(), payload].concat()
}
