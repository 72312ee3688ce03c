//! `sys/tools/…`: random bytes and hashes for clients that have none of their own.

use aws_lc_rs::{digest, rand};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::logical::{Fields, Schema, bad, data};
use crate::vault::tokens::{Call, Route};
use crate::vault::{Request, Response, Result, VaultError, internal, object};

const BYTES_DEFAULT: i64 = 32;
const BYTES_MAX: i64 = 128 << 10;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("tools/random")
            .tolerate_slash()
            .write("generate-random", "Generate random bytes.")
            .takes(RANDOM_REQUEST)
            .returns(RANDOM)
            .run(random),
        Route::new("tools/random/{urlbytes}")
            .write("generate-random-with-bytes", "Generate random bytes.")
            .takes(RANDOM_REQUEST)
            .returns(RANDOM)
            .run(random),
        Route::new("tools/random/{source}/{*urlbytes}")
            .write(
                "generate-random-with-source-and-bytes",
                "Generate random bytes; the source is always the platform.",
            )
            .takes(RANDOM_REQUEST)
            .returns(RANDOM)
            .run(random),
        Route::new("tools/hash")
            .write("generate-hash", "Hash the input.")
            .takes(HASH_REQUEST)
            .returns(HASH)
            .run(hash),
        Route::new("tools/hash/{*urlalgorithm}")
            .write("generate-hash-with-algorithm", "Hash the input.")
            .takes(HASH_REQUEST)
            .returns(HASH)
            .run(hash),
    ]
}

async fn random(call: Call) -> Result<Response> {
    let (source, count, request) = (call.param("source"), call.param("urlbytes"), &call.request);
    if !["", "platform", "seal", "all"].contains(&source) {
        return bad(format!(
            "unsupported entropy source {source:?}; must be \"platform\" or \"seal\", or \"all\""
        ));
    }
    let fields = Fields::of(request.body.as_ref());
    let count = match count {
        "" => count_of(request, fields)?,
        text => text.parse().map_err(|_| {
            VaultError::BadRequest(format!(
                "error parsing url-set byte count: strconv.Atoi: parsing {text:?}: invalid syntax"
            ))
        })?,
    };
    if count < 1 {
        return bad("'bytes' cannot be less than 1");
    }
    if BYTES_MAX < count {
        return bad(format!("'bytes' should be less than {BYTES_MAX}"));
    }
    let Some(encode) = encoding(&fields.text("format")?, "base64") else {
        let format = fields.text("format")?;
        return bad(format!(
            "unsupported encoding format {format:?}; must be \"hex\" or \"base64\""
        ));
    };
    let mut bytes = vec![0; usize::try_from(count).unwrap_or_default()];
    if rand::fill(&mut bytes).is_err() {
        let text = "failed to read random bytes from the operating system";
        return internal(text);
    }
    let mut response = data(object(json!({"random_bytes": encode(&bytes)})));
    if source == "seal" {
        let text = "no seal/entropy augmentation available, using platform entropy source";
        response.warnings.push(text.to_owned());
    }
    Ok(response)
}

fn count_of(request: &Request, fields: Fields<'_>) -> Result<i64> {
    let given = request.body.as_ref().and_then(|body| body.get("bytes"));
    match given {
        None => Ok(BYTES_DEFAULT),
        Some(Value::Number(number)) if number.as_i64().is_some_and(|count| count < 1) => Ok(0),
        Some(_) => Ok(i64::try_from(fields.count("bytes")?).unwrap_or(i64::MAX)),
    }
}

async fn hash(call: Call) -> Result<Response> {
    let fields = call.fields();
    let named = match call.param("urlalgorithm") {
        "" => fields.text("algorithm")?,
        algorithm => algorithm.to_owned(),
    };
    let input = match BASE64.decode(fields.text("input")?) {
        Ok(input) => input,
        Err(error) => return bad(format!("unable to decode input as base64: {error}")),
    };
    let Some(encode) = encoding(&fields.text("format")?, "hex") else {
        let format = fields.text("format")?;
        return bad(format!(
            "unsupported encoding format {format}; must be \"hex\" or \"base64\""
        ));
    };
    let algorithm = match named.as_str() {
        "sha2-224" => &digest::SHA224,
        "" | "sha2-256" => &digest::SHA256,
        "sha2-384" => &digest::SHA384,
        "sha2-512" => &digest::SHA512,
        "sha3-256" => &digest::SHA3_256,
        "sha3-384" => &digest::SHA3_384,
        "sha3-512" => &digest::SHA3_512,
        _ => return bad(format!("unsupported algorithm {named}")),
    };
    let sum = digest::digest(algorithm, &input);
    Ok(data(object(json!({"sum": encode(sum.as_ref())}))))
}

/// `None`: there is no such format.
fn encoding(format: &str, default: &str) -> Option<fn(&[u8]) -> String> {
    match if format.is_empty() { default } else { format } {
        "hex" => Some(|bytes| hex::encode(bytes)),
        "base64" => Some(|bytes| BASE64.encode(bytes)),
        _ => None,
    }
}

const RANDOM_REQUEST: Schema = Schema::new(
    "RandomRequest",
    "bytes     integer=32       1 to 131072, unless the path has the number.
     format    string=base64    base64 or hex.
     source    string=platform  Ignored: the operating system is the only source.
     urlbytes  string           Unsupported: use bytes, or the path.",
);
const HASH_REQUEST: Schema = Schema::new(
    "HashRequest",
    "input         string!          In base64.
     algorithm     string=sha2-256  sha2-224, sha2-256, sha2-384, sha2-512, sha3-256, sha3-384 or sha3-512.
     format        string=hex       hex or base64.
     urlalgorithm  string           Unsupported: use algorithm, or the path.",
);
const RANDOM: Schema = Schema::new("Random", "random_bytes  string!");
const HASH: Schema = Schema::new("Hash", "sum  string!");

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(path: &str, body: Value) -> Result<Response> {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let node = crate::vault::tests::unsealed().await;
            node.call(
                crate::vault::Method::Update,
                &format!("sys/tools/{path}"),
                Some(body),
            )
            .await
        })
    }

    // As a real OpenBao 2.7.2 answers.
    #[test]
    fn hashes_are_known_ones() {
        for (path, body, sum) in [
            (
                "hash",
                json!({"input": "YWJj"}),
                "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
            ),
            (
                "hash",
                json!({}),
                "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
            ),
            (
                "hash/sha2-224",
                json!({"input": "YWJj", "format": "base64"}),
                "Iwl9IjQF2CKGQqR3vaJVsyqtvOS9oLP342ydpw==",
            ),
            (
                "hash",
                json!({"input": "YWJj", "algorithm": "sha3-256"}),
                "3a985da74fe225b2045c172d6bd390bd855f086e3e9d525b46bfe24511431532",
            ),
        ] {
            let told = ask(path, body).unwrap().data.unwrap();
            assert_eq!(told["sum"], json!(sum));
        }
    }

    #[test]
    fn random_bytes_are_as_many_as_asked_for() {
        for (path, body, count) in [
            ("random", json!({}), 32),
            ("random/5", json!({"bytes": 9}), 5),
            ("random/platform/7", json!({}), 7),
            ("random/seal/8", json!({}), 8),
            ("random", json!({"bytes": "131072"}), 131_072),
        ] {
            let told = ask(path, body).unwrap().data.unwrap();
            let bytes = BASE64.decode(told["random_bytes"].as_str().unwrap());
            assert_eq!(bytes.unwrap().len(), count, "{path}");
        }
        let told = ask("random/4", json!({"format": "hex"})).unwrap().data;
        assert_eq!(told.unwrap()["random_bytes"].as_str().unwrap().len(), 8);
    }

    #[test]
    fn refusals_are_a_real_servers() {
        for (path, body, expected) in [
            (
                "random",
                json!({"bytes": 0}),
                "'bytes' cannot be less than 1",
            ),
            (
                "random",
                json!({"bytes": -1}),
                "'bytes' cannot be less than 1",
            ),
            (
                "random/131073",
                json!({}),
                "'bytes' should be less than 131072",
            ),
            (
                "random/x",
                json!({}),
                "error parsing url-set byte count: strconv.Atoi: parsing \"x\": invalid syntax",
            ),
            (
                "random/nope/8",
                json!({}),
                "unsupported entropy source \"nope\"; must be \"platform\" or \"seal\", or \"all\"",
            ),
            (
                "random",
                json!({"format": "x"}),
                "unsupported encoding format \"x\"; must be \"hex\" or \"base64\"",
            ),
            (
                "hash",
                json!({"format": "x"}),
                "unsupported encoding format x; must be \"hex\" or \"base64\"",
            ),
            ("hash/nope", json!({}), "unsupported algorithm nope"),
        ] {
            assert_eq!(ask(path, body).unwrap_err().to_string(), expected);
        }
        assert!(ask("hash", json!({"input": "!"})).is_err());
    }
}
