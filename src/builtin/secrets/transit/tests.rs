use aws_lc_rs::signature::{self, RsaPssSaltLength, RsaSignatureEncoding};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::BACKEND;
use super::key::{Key, policy_path};
use crate::crypto::{KeyKind, PrivateKey, to_base64};
use crate::logical::testing::TestMount;
use crate::stored::Stored as _;

async fn write(mount: &mut TestMount, path: &str, body: Value) -> Result<Value, String> {
    let response = mount.write(path, body).await.map_err(|it| it.to_string())?;
    Ok(response.data.into())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Each step encrypts, and then rotates, moves the minimum version or trims.
    #[test]
    fn ciphertext_decrypts_exactly_while_its_version_is_allowed(
        steps in prop::collection::vec((0..4_u8, 1..6_i64), 1..20),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let (mount, mut sealed, mut least) = (&mut TestMount::new(&BACKEND), Vec::new(), 1);
            for (index, (kind, version)) in steps.into_iter().enumerate() {
                let plaintext = json!({"plaintext": to_base64(index.to_string())});
                sealed.push((write(mount, "encrypt/k", plaintext.clone()).await.unwrap(), plaintext));
                let (path, body) = match kind {
                    0 => ("config", json!({"min_decryption_version": version, "min_encryption_version": version})),
                    1 => ("trim", json!({"min_available_version": version})),
                    _ => ("rotate", json!({})),
                };
                if write(mount, &format!("keys/k/{path}"), body).await.is_ok() && kind == 0 {
                    least = version;
                }
                for (made, plaintext) in &sealed {
                    let opened = write(mount, "decrypt/k", json!({"ciphertext": made["ciphertext"]})).await;
                    let is_allowed = Some(least) <= made["key_version"].as_i64();
                    assert_eq!(opened.ok().as_ref(), is_allowed.then_some(plaintext));
                }
            }
        });
    }
}

#[tokio::test]
async fn long_batch_keeps_its_order_and_has_a_limit() {
    let mount = &mut TestMount::new(&BACKEND);
    let batch = |count: usize, field: &str| {
        let item =
            |number: usize| json!({field: to_base64(number.to_string()), "reference": number});
        json!({"batch_input": Value::from_iter((0..count).map(item))})
    };
    let mut sealed = write(mount, "encrypt/new", batch(3000, "plaintext"))
        .await
        .unwrap();
    let items = json!({"batch_input": sealed["batch_results"].take()});
    let opened = write(mount, "decrypt/new", items).await.unwrap();
    for number in 0..3000 {
        let expected =
            json!({"plaintext": to_base64(number.to_string()), "reference": number.to_string()});
        assert_eq!(opened["batch_results"][number], expected);
    }
    write(mount, "keys/e", json!({"type": "ed25519"}))
        .await
        .unwrap();
    for (path, limit) in [("sign/e", 10_000), ("hmac/e", 100_000)] {
        let error = write(mount, path, batch(limit + 1, "input"))
            .await
            .unwrap_err();
        assert!(error.contains(&format!("at most {limit} items")), "{error}");
    }
}

#[tokio::test]
async fn pss_signature_verifies_with_any_salt() {
    const fn salted(length: u16) -> RsaSignatureEncoding {
        signature::RSA_PSS_SHA256.with_pss_salt_length(RsaPssSaltLength::Custom(length))
    }
    static ENCODINGS: [RsaSignatureEncoding; 4] = [salted(0), salted(20), salted(32), salted(221)];
    let mount = &mut TestMount::new(&BACKEND);
    write(mount, "keys/k", json!({"type": "rsa-2048"}))
        .await
        .unwrap();
    let key = Key::get(&*mount.storage(), &policy_path("k"))
        .await
        .unwrap()
        .unwrap();
    let key = key
        .version(1)
        .unwrap()
        .private_key(KeyKind::Rsa(2048))
        .unwrap();
    let PrivateKey::Rsa(pair) = &*key else {
        panic!("not RSA")
    };
    for encoding in &ENCODINGS {
        let mut bytes = [0; 256];
        let random = aws_lc_rs::rand::SystemRandom::new();
        pair.sign(encoding, &random, b"signed", &mut bytes).unwrap();
        let signature = format!("vault:v1:{}", to_base64(bytes));
        for (input, salt, is_valid) in [
            ("signed", "auto", true),
            ("other", "auto", false),
            ("signed", "7", false),
        ] {
            let body =
                json!({"input": to_base64(input), "signature": signature, "salt_length": salt});
            assert_eq!(
                write(mount, "verify/k", body).await.unwrap()["valid"],
                is_valid
            );
        }
    }
    for bytes in [&[0; 256][..], &[0xff; 256], &[1]] {
        let body = json!({"input": "", "signature": format!("vault:v1:{}", to_base64(bytes))});
        assert_eq!(
            write(mount, "verify/k", body).await.unwrap()["valid"],
            false
        );
    }
}

#[tokio::test]
async fn item_of_a_batch_cannot_choose_its_nonce() {
    let items = json!({"batch_input": [{"plaintext": "", "nonce": "AAAAAAAAAAAAAAAA"}]});
    let outcome = write(&mut TestMount::new(&BACKEND), "encrypt/k", items).await;
    assert!(outcome.unwrap_err().to_string().contains("nonce"));
}
