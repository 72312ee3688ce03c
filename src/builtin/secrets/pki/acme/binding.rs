//! External account binding (RFC 8555, section 7.3.4): one-use keys that an operator hands out.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::jws::{Flattened, Jws, Key};
use super::problem::{Kind, Outcome};
use super::request::Call;
use super::{directory, is_id, new_id, seconds_text, to_base64url};
use crate::crypto::{from_base64, random, to_base64};
use crate::logical::{Context, Response, VaultError, data, object};
use crate::stored::{Stored, decode};

pub(super) const BINDING_KEYS: &str = "acme/eab/";
/// In base64url this is `vault-eab-0-`, so that no key begins with `-`, like a flag.
const PREFIX: [u8; 9] = [0xbd, 0xab, 0xa5, 0xb7, 0xe7, 0x9a, 0x6f, 0xed, 0x3e];

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct BindingKey {
    key_type: String,
    /// In base64.
    private_bytes: Zeroizing<String>,
    acme_directory: String,
    pub(super) created_on: String,
}

impl Stored for BindingKey {
    const KIND: &str = "an ACME binding key";
}

impl BindingKey {
    fn shown(&self) -> Map<String, Value> {
        let directory = format!("{}directory", self.acme_directory);
        object(
            json!({"key_type": self.key_type, "acme_directory": directory, "created_on": self.created_on}),
        )
    }
}

pub(super) async fn create(cx: Context) -> Result<Response, VaultError> {
    let (id, secret) = (
        new_id(),
        Zeroizing::new([&PREFIX, &random(32)[..]].concat()),
    );
    let key = BindingKey {
        key_type: "hs".to_owned(),
        private_bytes: to_base64(&secret).into(),
        acme_directory: directory::path_of(&cx),
        created_on: seconds_text(cx.now()),
    };
    key.put(cx.storage(), &[BINDING_KEYS, &id].concat());
    let mut shown = key.shown();
    shown.extend(object(json!({"id": id, "key": to_base64url(&secret)})));
    Ok(data(shown))
}

pub(super) async fn list(cx: Context) -> Result<Response, VaultError> {
    cx.list_with_info(BINDING_KEYS, |json| Ok(decode::<BindingKey>(json)?.shown()))
        .await
}

pub(super) async fn delete(cx: Context) -> Result<Response, VaultError> {
    let (id, mut response) = (cx.param("key_id"), Response::default());
    let path = [BINDING_KEYS, id].concat();
    match cx.storage().get_for_update(&path).await? {
        Some(_) => cx.storage().delete(&path),
        None => response
            .warnings
            .push(format!("no unused binding key has the id {id}")),
    }
    Ok(response)
}

/// Deletes the key that has signed `given`, and returns it without its secret.
pub(super) async fn redeem(call: &Call<'_>, given: &Flattened) -> Outcome<BindingKey> {
    let (storage, jws) = (call.cx.storage(), Jws::of(given)?);
    if jws.header.nonce.is_some() || jws.header.url != call.directory.url_of(call.cx) {
        return Kind::Malformed.because("the binding must have the request's url, and no nonce");
    } else if Key::parse(&jws.payload)? != *call.key {
        return Kind::Malformed.because("the binding is for another account key");
    }
    let id = jws
        .header
        .kid
        .as_deref()
        .filter(|it| is_id(it))
        .unwrap_or("none");
    let path = [BINDING_KEYS, id].concat();
    let key = BindingKey::get_for_update(storage, &path)
        .await?
        .filter(|key| {
            let secret = from_base64(&key.private_bytes, "")
                .ok()
                .filter(|it| !it.is_empty());
            secret.is_some_and(|it| jws.has_mac_of(&it))
                && key.acme_directory == call.directory.path
        });
    let Some(key) = key else {
        return Kind::Unauthorized
            .because("the binding key is wrong, used, or for another directory");
    };
    storage.delete(&path);
    Ok(BindingKey {
        private_bytes: Zeroizing::default(),
        ..key
    })
}
