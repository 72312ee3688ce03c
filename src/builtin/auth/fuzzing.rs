//! Entry points for the fuzz targets.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde_json::{Value, json};

use super::signed_token::{ALGORITHMS, Expected, PublicKey, SignedToken};

static KEY: LazyLock<[PublicKey; 1]> = LazyLock::new(|| {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("any seed is a key");
    let jwk = json!({"kty": "OKP", "x": BASE64.encode(pair.public_key())});
    [PublicKey::from_jwk(&jwk).expect("a valid key")]
});

/// A whole token, and also its header, claims and signature on one line each, not yet encoded.
/// No input is a valid signature, and accepted claims have the expected values.
pub fn jwt(bytes: &[u8]) {
    let parts = bytes
        .splitn(3, |byte| *byte == b'\n')
        .map(|part| BASE64.encode(part));
    let encoded = parts.collect::<Vec<_>>().join(".");
    for text in [&encoded, &*String::from_utf8_lossy(bytes)] {
        let Ok(token) = SignedToken::parse(text) else {
            continue;
        };
        assert!(!token.is_signed_by(&*KEY));
        let expected = Expected {
            issuer: "issuer",
            audiences: &["api".to_owned()],
            ..Expected::default()
        };
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
        if let Ok(claims) = token.claims()
            && claims.check(&expected, now).is_ok()
        {
            assert!(claims.all["iss"] == "issuer" && claims.audiences.contains(&"api".into()));
            let end = claims.all["exp"].as_f64().map(f64::trunc);
            assert!(end.is_none_or(|end| end == 0.0 || 940.0 <= end));
        }
    }
}

/// A key set, or a key in PEM. Every key that is accepted can be tried with every algorithm.
pub fn jwks(bytes: &[u8]) {
    const KEYS_MAX: usize = 4;
    let document: Value = serde_json::from_slice(bytes).unwrap_or_default();
    let mut keys = PublicKey::from_set(&document).unwrap_or_default();
    let pem = format!(
        "-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----",
        { base64::engine::general_purpose::STANDARD.encode(bytes) }
    );
    for text in [pem, String::from_utf8_lossy(bytes).into_owned()] {
        keys.extend(PublicKey::from_pems(&[text]).unwrap_or_default());
    }
    keys.truncate(KEYS_MAX);
    for algorithm in ALGORITHMS.into_iter().filter(|_| !keys.is_empty()) {
        let header = BASE64.encode(json!({"alg": algorithm}).to_string());
        let token = SignedToken::parse(&format!("{header}.e30.{}", BASE64.encode([0x5a; 64])));
        assert!(!token.expect("a well-formed token").is_signed_by(&keys));
    }
}
