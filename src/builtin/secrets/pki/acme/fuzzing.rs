//! The entry point for the fuzz target.

use serde_json::{Value, json};

use super::account::{AccountRequest, verify_key_change};
use super::finalize::{FinalizeRequest, common_name};
use super::jws::{Jws, Key, parse_object};
use super::order::{Identifier, OrderRequest};
use super::probe::{Method, Probe};
use super::revoke::RevokeRequest;
use super::{renewal, to_base64url};
use crate::crypto::Hash;

/// A request's body, and also its header, payload and signature on one line each, not yet encoded.
/// No input has a valid signature, and an accepted name is plain enough for a certificate and a URL.
pub fn acme(bytes: &[u8]) {
    let mut lines = bytes.splitn(3, |byte| *byte == b'\n');
    let [header, payload, signature] = [(); 3].map(|()| lines.next().unwrap_or_default());
    let [protected, encoded, signature] = [header, payload, signature].map(to_base64url);
    let built = json!({"protected": protected, "payload": encoded, "signature": signature});
    for body in [
        built,
        serde_json::from_slice::<Value>(bytes).unwrap_or_default(),
    ] {
        if let Ok(jws) = Jws::of_body(body.as_object()) {
            check_signed(&jws);
        }
    }
    check_payload(payload);
    let der = to_base64url(bytes);
    check_payload(
        json!({"csr": der, "certificate": der})
            .to_string()
            .as_bytes(),
    );
    check_proof(bytes);
    let _ = renewal::parse_id(&String::from_utf8_lossy(header));
}

/// The fuzzer can learn the expected digest from the comparison, so an input may be a valid proof.
/// It must then contain the host's name, and the digest in a critical extension.
fn check_proof(der: &[u8]) {
    const CRITICAL_DIGEST: [u8; 7] = [0x01, 0x01, 0xff, 0x04, 0x22, 0x04, 0x20];
    const DNS_NAME: &[u8] = b"\x82\x09a.example";
    let probe = Probe {
        method: Method::TlsAlpn,
        host: "a.example".to_owned(),
        token: "token".to_owned(),
        thumbprint: "thumbprint".to_owned(),
    };
    if probe.is_proved_by(der) {
        let digest = Hash::Sha256.digest(b"token.thumbprint");
        let proof = [&CRITICAL_DIGEST[..], &digest].concat();
        assert!(der.windows(proof.len()).any(|it| it == proof));
        let mut names = der.windows(DNS_NAME.len());
        assert!(names.any(|it| it.eq_ignore_ascii_case(DNS_NAME)));
    }
}

fn check_signed(jws: &Jws) {
    assert!(!jws.has_mac_of(&[7; 32]));
    let own = br#"{"kty":"OKP","crv":"Ed25519","x":"6kpsY-KcUgq-9VB7Ey7F-ZVHdq6-vnuSQh7qaRRG0iw"}"#;
    assert!(Key::parse(own).is_ok_and(|key| jws.verify(&key).is_err()));
    if let Some(Ok(key)) = jws.header.jwk.as_ref().map(|it| it.key()) {
        assert!(Key::parse(key.json.as_bytes()).is_ok_and(|stored| stored == key));
        // A client may choose a weak key of its own, for which anything verifies.
        let _ = (jws.verify(&key), verify_key_change(jws, &key));
    }
}

fn check_payload(json: &[u8]) {
    let _ = parse_object::<AccountRequest>(json, "");
    let _ = parse_object::<RevokeRequest>(json, "").and_then(|it| it.certificate());
    let identifiers = parse_object::<OrderRequest>(json, "").and_then(|it| it.identifiers());
    for name in identifiers.unwrap_or_default().iter().map(Identifier::name) {
        let rest = name.strip_prefix("*.").unwrap_or(&name);
        assert!(
            rest.bytes()
                .all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b':'))
        );
    }
    if let Ok(csr) = parse_object::<FinalizeRequest>(json, "").and_then(|it| it.csr()) {
        let ordered = Vec::from_iter(Identifier::parse("dns", "a.example"));
        let name = common_name(&csr, &ordered).unwrap_or_default();
        assert!(name.is_none_or(|it| it == "a.example"));
    }
}
