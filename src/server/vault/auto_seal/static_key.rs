//! `seal "static"`: AES-256-GCM under a key from the configuration.

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use zeroize::Zeroizing;

use crate::barrier::envelope::EntryKey;
use crate::kms::{Encrypted, Error, KeyService, Parameters};

struct StaticKeys {
    current: NamedKey,
    previous: Option<NamedKey>,
}

struct NamedKey {
    id: String,
    key: EntryKey,
}

pub(super) fn open(parameters: &Parameters) -> Result<Box<dyn KeyService>, Error> {
    let given = &parameters.0;
    let current = read(parameters, "current_key")?;
    let has_previous = given.keys().any(|name| name.starts_with("previous_key"));
    let previous = has_previous
        .then(|| read(parameters, "previous_key"))
        .transpose()?;
    if given.get("previous_key_id") == given.get("current_key_id")
        && given.get("previous_key") != given.get("current_key")
    {
        return Err("previous_key_id and current_key_id must differ".into());
    }
    Ok(Box::new(StaticKeys { current, previous }))
}

fn read(parameters: &Parameters, name: &str) -> Result<NamedKey, Error> {
    let text = Zeroizing::new(parameters.required(name)?);
    let bytes = match text.len() {
        64 => hex::decode(&text).ok(),
        44 => STANDARD.decode(&text).ok(),
        43 => URL_SAFE_NO_PAD.decode(&text).ok(),
        _ => Some(text.as_bytes().to_vec()),
    };
    let key = bytes.and_then(|bytes| EntryKey::new(&Zeroizing::new(bytes)).ok());
    Ok(NamedKey {
        key: key.ok_or_else(|| format!("{name} must be 32 bytes: raw, in hex or in base64"))?,
        id: parameters.required(&format!("{name}_id"))?,
    })
}

#[async_trait]
impl KeyService for StaticKeys {
    async fn encrypt(&self, plaintext: &[u8]) -> Result<Encrypted, Error> {
        let mut ciphertext = Vec::new();
        self.current.key.seal_into(&mut ciphertext, &[], plaintext);
        Ok(Encrypted {
            ciphertext,
            key_id: self.current.id.clone(),
        })
    }

    async fn decrypt(&self, encrypted: &Encrypted) -> Result<Zeroizing<Vec<u8>>, Error> {
        let mut keys = std::iter::once(&self.current).chain(&self.previous);
        let Some(named) = keys.find(|named| named.id == encrypted.key_id) else {
            let id: String = encrypted.key_id.chars().take(64).collect();
            return Err(format!("the data needs key id {id:?}, which is not configured").into());
        };
        Ok(named.key.open_slice(&[], &encrypted.ciphertext)?)
    }
}
