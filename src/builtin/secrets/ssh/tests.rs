use std::time::Duration;

use serde_json::{Value, json};

use super::issuers::MIGRATION;
use super::keys::{PublicKey, blob_of, generate};
use super::{BACKEND, records};
use crate::crypto::{KeyKind, to_base64};
use crate::logical::testing::TestMount;
use crate::logical::{Method, Output};

const HOUR: Duration = Duration::from_secs(3600);

/// A mount with the role `any`, which records its certificates.
struct Ssh(TestMount);

impl Ssh {
    async fn new() -> Self {
        let mut ssh = Self(TestMount::new(&BACKEND));
        ssh.write("config/ca", json!({"key_type": "ed25519"})).await;
        let role = json!({
            "key_type": "ca",
            "allow_user_certificates": true,
            "allowed_users": "*",
            "allow_user_key_ids": true,
            "record_certificates": true,
        });
        ssh.write("roles/any", role).await;
        ssh
    }

    async fn write(&mut self, path: &str, body: Value) -> Value {
        self.0.write(path, body).await.expect(path).data.into()
    }

    async fn issue(&mut self, key_id: &str, ttl: &str) -> Value {
        let body =
            json!({"key_type": "ed25519", "valid_principals": "a", "key_id": key_id, "ttl": ttl});
        self.write("issue/any", body).await
    }

    async fn bytes(&mut self, path: &str) -> Vec<u8> {
        match self.0.request(Method::Read, path, Value::Null).await {
            Ok(Output::Raw(raw)) => raw.body,
            other => panic!("{other:?}"),
        }
    }

    async fn lists(&mut self, issued: &Value) -> bool {
        let serial = u64::from_str_radix(issued["serial_number"].as_str().unwrap(), 16).unwrap();
        self.bytes("krl")
            .await
            .windows(8)
            .any(|it| it == serial.to_be_bytes())
    }

    fn count(&self, prefix: &str) -> usize {
        self.0
            .entries
            .keys()
            .filter(|it| it.starts_with(prefix))
            .count()
    }
}

#[tokio::test]
async fn key_id_revokes_more_certificates_than_one_transaction_takes() {
    let (mut ssh, mut issued) = (Ssh::new().await, Vec::new());
    for _ in 0..300 {
        issued.push(ssh.issue("laptop", "1h").await);
    }
    let other = ssh.issue("laptop2", "1h").await;
    let revoked = ssh.write("revoke", json!({"key_id": "laptop"})).await;
    assert_eq!(revoked["serial_numbers"].as_array().unwrap().len(), 300);
    for certificate in &issued {
        assert!(ssh.lists(certificate).await);
    }
    let later = ssh.issue("laptop", "1h").await;
    assert!(!ssh.lists(&other).await && !ssh.lists(&later).await);
}

#[tokio::test]
async fn records_and_revocations_go_three_days_after_the_expiry() {
    let mut ssh = Ssh::new().await;
    let (short, long) = (ssh.issue("a", "1h").await, ssh.issue("a", "10h").await);
    ssh.write("revoke", json!({"key_id": "a"})).await;
    for (hours, kept) in [(72, 2), (2, 1), (9, 0)] {
        for _ in 0..hours {
            ssh.0.now += HOUR;
            ssh.0.run((records::TIDY.start)()).await.unwrap();
        }
        assert_eq!(
            (ssh.count("records/"), ssh.count("revoked/")),
            (2 * kept, kept)
        );
        assert_eq!(
            (ssh.lists(&short).await, ssh.lists(&long).await),
            (kept == 2, 0 < kept)
        );
    }
}

#[tokio::test]
async fn key_that_vault_has_stored_becomes_the_default_under_one_id() {
    let mut ssh = Ssh::new().await;
    let (public, private) = generate(KeyKind::Ed25519).unwrap();
    for (name, key) in [("public", &public.text()), ("private", &*private)] {
        let entry = json!({"key": key}).to_string().into();
        ssh.0.entries.insert(format!("config/ca_{name}_key"), entry);
    }
    let before = ssh.issue("a", "1h").await;
    assert_eq!(ssh.bytes("public_key").await, public.text().as_bytes());
    ssh.0.run((MIGRATION.start)()).await.unwrap();
    assert_eq!(ssh.count("config/issuer/"), 2);
    assert_eq!(ssh.issue("a", "1h").await["issuer_id"], before["issuer_id"]);

    ssh.0
        .request(Method::Delete, "config/ca", Value::Null)
        .await
        .unwrap();
    let has_key = |entry: &Vec<u8>| String::from_utf8_lossy(entry).contains("PRIVATE KEY");
    assert!(!ssh.0.entries.values().any(has_key));
}

#[tokio::test]
async fn role_with_an_unknown_stored_field_signs_nothing() {
    let mut ssh = Ssh::new().await;
    let mut role: Value = serde_json::from_slice(&ssh.0.entries["roles/any"]).unwrap();
    role["denied_users"] = "root".into();
    ssh.0
        .entries
        .insert("roles/any".to_owned(), role.to_string().into());
    let refusal = ssh
        .0
        .write("issue/any", json!({"valid_principals": "a"}))
        .await;
    assert!(refusal.unwrap_err().to_string().contains("denied_users"));
    assert_eq!(
        super::report(ssh.0.storage()).await.unwrap()[0].0,
        "roles/any"
    );
}

#[tokio::test]
async fn clock_that_is_a_year_ahead_for_hours_deletes_no_revocation() {
    let mut ssh = Ssh::new().await;
    let issued = ssh.issue("a", "10h").await;
    ssh.write("revoke", json!({"key_id": "a"})).await;
    ssh.0.run((records::TIDY.start)()).await.unwrap();
    ssh.0.now += 8760 * HOUR;
    for _ in 0..12 {
        ssh.0.run((records::TIDY.start)()).await.unwrap();
    }
    assert!(ssh.lists(&issued).await);
}

#[tokio::test]
async fn only_an_authentic_certificate_is_revoked_and_also_after_its_issuer_is_deleted() {
    for (key_type, key_bits) in [("ed25519", 0), ("ec", 256), ("ec", 521), ("rsa", 2048)] {
        let mut ssh = Ssh::new().await;
        ssh.write(
            "config/ca",
            json!({"key_type": key_type, "key_bits": key_bits}),
        )
        .await;
        let (issued, foreign) = (
            ssh.issue("laptop", "1h").await,
            Ssh::new().await.issue("a", "1h").await,
        );
        ssh.0
            .request(Method::Delete, "config/ca", Value::Null)
            .await
            .unwrap();
        let mut forged = blob_of(issued["signed_key"].as_str().unwrap(), "").unwrap();
        let position = forged.windows(6).position(|it| it == b"laptop").unwrap();
        forged[position] = b'L';
        for refused in [to_base64(forged).into(), foreign["signed_key"].clone()] {
            assert!(
                ssh.0
                    .write("revoke", json!({"signed_key": refused}))
                    .await
                    .is_err()
            );
        }
        ssh.write("revoke", json!({"signed_key": issued["signed_key"]}))
            .await;
        assert!(ssh.lists(&issued).await);
    }
}

#[tokio::test]
async fn size_of_a_key_counts_to_the_bit() {
    let mut ssh = Ssh::new().await;
    let role = json!({"key_type": "ca", "allow_user_certificates": true, "allow_empty_principals": true, "allowed_user_key_lengths": {"rsa": 2048}});
    ssh.write("roles/rsa", role).await;
    for (byte, is_signed) in [(0x81, true), (0x7f, false)] {
        let [e, n] = [&[3][..], &[byte; 256]].map(|it| ssh_key::Mpint::from_bytes(it).unwrap());
        let key = PublicKey::of(ssh_key::public::RsaPublicKey::new(e, n).unwrap().into()).unwrap();
        assert_eq!(
            ssh.0
                .write("sign/rsa", json!({"public_key": key.text()}))
                .await
                .is_ok(),
            is_signed
        );
    }
}

#[tokio::test]
async fn default_issuer_that_openbao_has_stored_becomes_vaults_key() {
    let mut ssh = Ssh::new().await;
    let copy = ssh.0.entries["config/ca_private_key"].clone();
    ssh.0
        .entries
        .retain(|key, _| !key.starts_with("config/ca_") && key != "config/migrationLog");
    ssh.0.run((MIGRATION.start)()).await.unwrap();
    assert_eq!(ssh.0.entries["config/ca_private_key"], copy);
}
