//! Parses `raft/peers.json` as editors and shells save it.
//!
//! As in Go's JSON decoder, keys are case-insensitive, `null` means absent,
//! unknown keys are ignored, and so is stray text after the list.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A member in `peers.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// Its configured `node_id`.
    pub id: String,
    /// Its cluster address, `host:port`.
    pub address: String,
    /// A permanent non-voter.
    #[serde(default)]
    pub non_voter: bool,
}

/// An entry of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Listed {
    #[serde(flatten)]
    pub server: Survivor,
    /// The `node_id` that a renamed directory had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_id: Option<String>,
}

const KEYS: [&str; 4] = ["id", "address", "non_voter", "previous_id"];
const EXAMPLE: &str = r#"[{"id": "node1", "address": "host:8201", "non_voter": false}]"#;

/// The servers that the file lists, or what is wrong with it.
pub(super) fn parse(bytes: &[u8]) -> Result<Vec<Listed>, String> {
    let text = holdfast_formats::text::decode(bytes);
    let text = text.map_err(|_| "the file is neither valid UTF-8 nor UTF-16")?;
    let text = text.as_str();
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    let servers: Vec<Map<String, Value>> = match values.next() {
        Some(Ok(servers)) => servers,
        Some(Err(error)) => return Err(format!("{error}; the format is {EXAMPLE}")),
        None => return Err(format!("the file is empty; the format is {EXAMPLE}")),
    };
    // Ignoring a server would remove it from the cluster.
    if text[values.byte_offset()..].contains('{') {
        return Err("more servers follow the list: put all servers in one list".into());
    }
    let numbered = servers.iter().zip(1..);
    numbered
        .map(|(fields, number)| server(fields).map_err(|error| format!("server {number}: {error}")))
        .collect()
}

fn server(fields: &Map<String, Value>) -> Result<Listed, String> {
    for key in fields.keys() {
        if !KEYS.iter().any(|known| known.eq_ignore_ascii_case(key)) {
            let known = KEYS.join(", ");
            tracing::warn!(key, known, "ignoring unknown key in raft/peers.json");
        }
    }
    let text = |key| match field(fields, key)? {
        Some(Value::String(text)) => Ok(text.as_str()),
        Some(_) => Err(format!("`{key}` must be a string")),
        None => Err(format!("missing field `{key}`")),
    };
    let id = text("id")?.to_owned();
    // Operators copy the address from `cluster_addr`, which is a URL.
    let address = text("address")?.trim();
    let address = match address.split_once("://") {
        Some(("http" | "https", rest)) => rest.trim_end_matches('/'),
        _ => address,
    };
    let non_voter = field(fields, "non_voter")?.map_or(Some(false), Value::as_bool);
    let server = Survivor {
        id,
        address: address.to_owned(),
        non_voter: non_voter.ok_or("`non_voter` must be true or false, without quotes")?,
    };
    let previous_id = field(fields, "previous_id")?.map(|_| text("previous_id"));
    Ok(Listed {
        server,
        previous_id: previous_id.transpose()?.map(str::to_owned),
    })
}

fn field<'a>(fields: &'a Map<String, Value>, key: &str) -> Result<Option<&'a Value>, String> {
    let mut values = fields
        .iter()
        .filter(|(name, value)| name.eq_ignore_ascii_case(key) && !value.is_null())
        .map(|(_, value)| value);
    let first = values.next();
    if values.any(|other| Some(other) != first) {
        return Err(format!("`{key}` is given twice with different values"));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_is_read_in_every_encoding() {
        let server = Survivor {
            id: "né".into(),
            address: "a:1".into(),
            non_voter: false,
        };
        let previous_id = None;
        let expected = Ok(vec![Listed {
            server,
            previous_id,
        }]);
        for text in [
            r#"[{"ID":"né","Address":"a:1","NON_VOTER":false}]"#,
            r#"[{"Id":"né","address":"https://a:1/","non_voter":null,"note":1}]"#,
            "\u{feff}[\r\n{\"id\":\"né\",\"address\":\"a:1\"}\r\n]\r\nEOF\r\n",
        ] {
            assert_eq!(parse(text.as_bytes()), expected, "{text}");
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes: Vec<u8> = text.encode_utf16().flat_map(order).collect();
                assert_eq!(parse(&bytes), expected, "UTF-16: {text}");
            }
        }
        let peers = parse(br#"[{"id":"n","address":"a:1","Non_Voter":true}]"#);
        assert!(peers.expect("valid")[0].server.non_voter);
    }

    #[test]
    fn malformed_or_ambiguous_file_is_refused_with_the_reason() {
        for (bytes, reason) in [
            (&b""[..], "empty"),
            (b"[\xe9]", "UTF-8"),
            (b"\xff\xfe[", "UTF-16"),
            (br#"["a:1"]"#, "the format is"),
            (br#"[{"id":1}]"#, "server 1: `id` must be a string"),
            (br#"[{"id":"n","ID":"m"}]"#, "twice"),
            (
                br#"[{"id":"n","address":"a:1","non_voter":"true"}]"#,
                "quotes",
            ),
            (br#"[{"id":"n","address":"a:1"}] [{"id":"m"}]"#, "one list"),
        ] {
            let error = parse(bytes).expect_err(reason);
            assert!(error.contains(reason), "{error}");
        }
    }
}
