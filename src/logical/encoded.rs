//! Responses whose data is already JSON, so that a stored secret reaches the client without
//! becoming a tree.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::{Response, VaultError, data, malformed, object};

/// A 200 response without warnings.
pub struct Encoded {
    /// The JSON object for the field `data`. It is sent unchecked.
    pub data: Zeroizing<Vec<u8>>,
    /// See [`Response::lease_duration`].
    pub lease_duration: u64,
}

impl Encoded {
    /// The fields that `T` names, if all of `json` is a valid JSON object.
    pub fn check<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
        // serde does not check the encoding of the strings that it skips.
        let text = str::from_utf8(json).ok()?;
        text.starts_with('{')
            .then(|| serde_json::from_str(text).ok())?
    }

    /// An object as JSON. The buffer seldom has to grow, which would leave a copy unwiped.
    pub fn json(object: &Map<String, Value>) -> Zeroizing<Vec<u8>> {
        let bytes =
            |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(64, str::len) + 8;
        let mut json = Zeroizing::new(Vec::with_capacity(object.iter().map(bytes).sum()));
        serde_json::to_writer(&mut *json, object).expect("JSON values always encode");
        json
    }

    /// The same response as a tree.
    pub fn decode(&self) -> Result<Response, VaultError> {
        Ok(Response {
            data: serde_json::from_slice(&self.data).map_err(|_| malformed("the secret"))?,
            lease_duration: self.lease_duration,
            ..Response::default()
        })
    }
}

impl std::fmt::Debug for Encoded {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Encoded")
    }
}

/// A response without the JSON envelope, such as a certificate.
#[derive(Debug)]
pub struct Raw {
    /// The HTTP status.
    pub status: u16,
    /// The media type.
    pub content_type: &'static str,
    /// The body.
    pub body: Vec<u8>,
}

impl Raw {
    /// The fields by which Vault represents such a response.
    pub fn decode(&self) -> Response {
        data(object(json!({
            "http_status_code": self.status,
            "http_content_type": self.content_type,
            "http_raw_body": STANDARD.encode(&self.body),
        })))
    }
}

/// The response of another protocol than Vault's, such as ACME.
#[derive(Debug)]
pub struct Foreign {
    /// The status and the body.
    pub raw: Raw,
    /// Further headers, with their names in lowercase. No tuning of the mount is needed for them.
    pub headers: Vec<(&'static str, String)>,
    /// The server starts the mount's periodic work after the commit.
    pub starts_work: bool,
}

/// A response in any form.
#[derive(Debug)]
pub enum Output {
    /// A tree.
    Decoded(Response),
    /// JSON text.
    Encoded(Encoded),
    /// Bytes.
    Raw(Raw),
    /// A tree, with the id of its lease and whether that is renewable.
    Leased(Response, String, bool),
}

impl Output {
    /// The response as a tree.
    pub fn into_response(self) -> Result<Response, VaultError> {
        match self {
            Self::Decoded(response) | Self::Leased(response, ..) => Ok(response),
            Self::Raw(raw) => Ok(raw.decode()),
            Self::Encoded(encoded) => encoded.decode(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::de::IgnoredAny;

    use super::*;

    #[test]
    fn only_one_whole_object_passes() {
        assert!(Encoded::check::<IgnoredAny>(b"{\"a\":[1,{}]}\n").is_some());
        let others: [&[u8]; 6] = [
            b"",
            b"null",
            b"[]",
            b"{",
            b"{},\"auth\":{}",
            b"{\"a\":\"\xff\"}",
        ];
        for json in others {
            assert!(Encoded::check::<IgnoredAny>(json).is_none(), "{json:?}");
        }
    }
}
