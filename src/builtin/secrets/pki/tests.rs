use proptest::prelude::*;
use serde_json::{Value, json};
use x509_cert::crl::CertificateList;
use x509_cert::der::asn1::{Any, OctetString};
use x509_cert::der::oid::db::rfc5912;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::spki::AlgorithmIdentifierOwned;
use x509_ocsp::{CertId, OcspRequest, Request, TbsRequest};

use super::BACKEND;
use crate::crypto::x509::{self, Certificate, Signer};
use crate::crypto::{Hash, PrivateKey, from_pem, to_base64, to_pem};
use crate::logical::testing::TestMount;
use crate::logical::{Method, Output, Response, object};

/// A mount with the role `any`.
struct Pki(TestMount);

impl Pki {
    async fn empty() -> Self {
        let mut pki = Self(TestMount::new(&BACKEND));
        let role = json!({"allow_any_name": true, "key_type": "ec", "ttl": "10m"});
        pki.data("roles/any", role).await;
        pki
    }

    /// Also returns the root's certificate and key.
    async fn with_root(settings: Value) -> (Self, Value) {
        let (mut pki, mut body) = (
            Self::empty().await,
            json!({"common_name": "Root", "key_type": "ec"}),
        );
        body.as_object_mut().unwrap().extend(object(settings));
        let root = pki.data("root/generate/exported", body).await;
        (pki, root)
    }

    async fn write(&mut self, path: &str, body: Value) -> Response {
        self.0.write(path, body).await.expect(path)
    }

    async fn data(&mut self, path: &str, body: Value) -> Value {
        self.write(path, body).await.data.into()
    }

    async fn refusal(&mut self, path: &str, body: Value) -> String {
        self.0.write(path, body).await.expect_err(path).to_string()
    }

    async fn bytes(&mut self, path: &str) -> Vec<u8> {
        match self.0.request(Method::Read, path, Value::Null).await {
            Ok(Output::Raw(raw)) => raw.body,
            other => panic!("{other:?}"),
        }
    }

    async fn issue(&mut self) -> Certificate {
        certificate(&self.data("issue/any", json!({"common_name": "a"})).await)
    }

    async fn revoke(&mut self, certificate: &Certificate) -> Response {
        self.write("revoke", json!({"serial_number": certificate.serial()}))
            .await
    }

    async fn revoked(&mut self) -> Vec<String> {
        let crl = CertificateList::from_der(&self.bytes("crl").await).unwrap();
        let entries = crl.tbs_cert_list.revoked_certificates.unwrap_or_default();
        entries
            .iter()
            .map(|it| x509::serial_text(&it.serial_number))
            .collect()
    }
}

fn text<'a>(data: &'a Value, name: &str) -> &'a str {
    data[name].as_str().unwrap()
}

fn certificate(data: &Value) -> Certificate {
    Certificate::from_pem(text(data, "certificate")).unwrap()
}

/// The certificate or CSR in `data[name]`, changed and signed again with the key beside it.
fn changed(data: &Value, name: &str, change: impl FnOnce(&mut Vec<Any>)) -> String {
    let key = PrivateKey::from_block(&from_pem(text(data, "private_key")).unwrap()[0]).unwrap();
    let (label, der) = from_pem(text(data, name)).unwrap().remove(0);
    let mut fields = x509::signed_fields(&der).unwrap();
    change(&mut fields);
    to_pem(
        &label,
        &Signer::new(&key, 0, false).unwrap().sign(&fields).unwrap(),
    )
}

/// `OU=cccc+OU=bbbb`, which is not in DER's order.
const UNSORTED: &[u8] = b"\x30\x1c\x31\x1a\x30\x0b\x06\x03\x55\x04\x0b\x13\x04cccc\x30\x0b\x06\x03\x55\x04\x0b\x13\x04bbbb";

fn unsorted_names(der: &[u8]) -> usize {
    der.windows(UNSORTED.len())
        .filter(|it| *it == UNSORTED)
        .count()
}

#[tokio::test]
async fn foreign_name_is_copied_into_certificates_crls_and_ocsp_responses() {
    let ((mut other, root), name) = (
        Pki::with_root(json!({})).await,
        Any::from_der(UNSORTED).unwrap(),
    );
    let foreign = changed(&root, "certificate", |fields| {
        (fields[x509::ISSUER], fields[x509::SUBJECT]) = (name.clone(), name.clone());
    });
    let (mut pki, bundle) = (
        Pki::empty().await,
        format!("{foreign}{}", text(&root, "private_key")),
    );
    pki.write("config/ca", json!({"pem_bundle": bundle})).await;
    let leaf = pki.issue().await;
    assert_eq!(unsorted_names(&leaf.der), 1);
    pki.revoke(&leaf).await;
    assert_eq!(pki.revoked().await, [leaf.serial()]);
    assert_eq!(unsorted_names(&pki.bytes("crl").await), 1);
    assert_eq!(unsorted_names(&pki.bytes("crl/delta").await), 1);

    let digest = |bytes| OctetString::new(Hash::Sha1.digest(bytes)).unwrap();
    let key = certificate(&root).public_key().unwrap();
    let req_cert = CertId {
        hash_algorithm: AlgorithmIdentifierOwned {
            oid: rfc5912::ID_SHA_1,
            parameters: None,
        },
        issuer_name_hash: digest(UNSORTED),
        issuer_key_hash: digest(key.bytes()),
        serial_number: leaf.tbs.serial_number,
    };
    let request_list = vec![Request {
        req_cert,
        single_request_extensions: None,
    }];
    let tbs_request = TbsRequest {
        request_list,
        ..TbsRequest::default()
    };
    let request = OcspRequest {
        tbs_request,
        optional_signature: None,
    };
    let response = pki
        .bytes(&format!("ocsp/{}", to_base64(request.to_der().unwrap())))
        .await;
    assert_eq!(unsorted_names(&response), 1);
    let revoked_at = b"\xa1\x11\x18\x0f";
    assert!(response.windows(4).any(|it| it == revoked_at));

    let crossed = other
        .data("root/sign-self-issued", json!({"certificate": foreign}))
        .await;
    assert_eq!(unsorted_names(&certificate(&crossed).der), 1);
    let made = other
        .data("intermediate/generate/exported", json!({"key_type": "ec"}))
        .await;
    let csr = changed(&made, "csr", |fields| fields[1] = name);
    for path in ["sign-verbatim", "root/sign-intermediate"] {
        let signed = pki
            .data(
                path,
                json!({"csr": csr, "use_csr_values": true, "ttl": "10m"}),
            )
            .await;
        assert_eq!(unsorted_names(&certificate(&signed).der), 2, "{path}");
    }
}

#[tokio::test]
async fn issuer_that_stops_signing_keeps_a_last_crl_with_every_revocation() {
    let (mut pki, _) = Pki::with_root(json!({})).await;
    let (first, second) = (pki.issue().await, pki.issue().await);
    assert!(pki.revoke(&first).await.warnings.is_empty());
    pki.write("issuer/default", json!({"usage": "read-only"}))
        .await;
    assert!(pki.revoke(&second).await.warnings[0].contains("crl-signing"));
    for _ in 0..2 {
        assert_eq!(pki.revoked().await, [first.serial()]);
    }
    pki.write("issuer/default", json!({})).await;
    assert_eq!(pki.revoked().await.len(), 2);
    pki.0
        .request(Method::Delete, "issuer/default", Value::Null)
        .await
        .unwrap();
    pki.0.read("crl/rotate").await.unwrap();
    assert_eq!(
        pki.0
            .entries
            .keys()
            .filter(|it| it.starts_with("crls/"))
            .count(),
        2
    );
}

#[tokio::test]
async fn last_crl_is_kept_although_the_mount_stores_none_of_its_size() {
    let (mut pki, _) = Pki::with_root(json!({})).await;
    let first = pki.issue().await;
    pki.revoke(&first).await;
    let mut entries = pki.0.entries.iter();
    let entry = entries
        .find(|it| it.0.starts_with("revoked/"))
        .unwrap()
        .1
        .clone();
    let others = (0..5000).map(|it| (format!("revoked/7f{it:038x}"), entry.clone()));
    pki.0.entries.extend(others);
    let response = pki
        .write("issuer/default", json!({"usage": "read-only"}))
        .await;
    assert!(response.warnings.is_empty());
    assert_eq!(pki.revoked().await.len(), 5001);
}

#[tokio::test]
async fn intermediates_bundle_has_the_root_and_a_mount_without_urls_warns() {
    let ((mut top, root), mut pki) = (Pki::with_root(json!({})).await, Pki::empty().await);
    let made = pki
        .write(
            "intermediate/generate/internal",
            json!({"common_name": "I", "key_type": "ec"}),
        )
        .await;
    assert!(made.warnings[0].contains("config/urls"));
    top.write(
        "config/urls",
        json!({"ocsp_servers": "http://ca.example/ocsp"}),
    )
    .await;
    let request = json!({"csr": made.data.unwrap()["csr"], "format": "pem_bundle"});
    let signed = top.write("root/sign-intermediate", request).await;
    assert!(!signed.warnings.join("").contains("config/urls"));
    let bundle = json!({"certificate": signed.data.unwrap()["certificate"]});
    assert!(pki.write("intermediate/set-signed", bundle).await.warnings[0].contains("config/urls"));
    let issued = pki.data("issue/any", json!({"common_name": "a"})).await;
    assert_eq!(issued["ca_chain"][1], root["certificate"]);
}

#[tokio::test]
async fn hash_suits_the_issuers_curve() {
    let (mut pki, _) = Pki::with_root(json!({"key_bits": 384})).await;
    pki.write("roles/any", json!({"allow_any_name": true, "ttl": "10m"}))
        .await;
    assert_eq!(
        pki.issue().await.tbs.signature.oid,
        rfc5912::ECDSA_WITH_SHA_384
    );
}

#[tokio::test]
async fn refusal_says_what_is_wrong_with_the_input() {
    let (mut pki, root) = Pki::with_root(json!({})).await;
    let older = text(&root, "private_key").replacen(
        '\n',
        "\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n",
        1,
    );
    for (path, body, reason) in [
        (
            "keys/import",
            json!({"pem_bundle": to_pem("ENCRYPTED PRIVATE KEY", b"x")}),
            "is encrypted",
        ),
        ("config/ca", json!({"pem_bundle": older}), "is encrypted"),
        (
            "keys/import",
            json!({"pem_bundle": root["certificate"]}),
            "expected a private key",
        ),
        (
            "sign/any",
            json!({"csr": to_base64(certificate(&root).der)}),
            "in DER",
        ),
        (
            "revoke",
            json!({"certificate": "x".repeat(2 << 20)}),
            "over 1 MiB",
        ),
        (
            "issue/any",
            json!({"ip_sans": "::1,".repeat(1 << 20)}),
            "at most 10000 names",
        ),
        (
            "issue/any",
            json!({"uri_sans": ["x".repeat(300_000)]}),
            "256 KiB",
        ),
        (
            "root/generate/internal",
            json!({"permitted_ip_ranges": "10.0.0.0/8"}),
            "permitted_ip_ranges",
        ),
        (
            "tidy",
            json!({"tidy_expired_issuers": true}),
            "tidy_expired_issuers",
        ),
    ] {
        let refusal = pki.refusal(path, body).await;
        assert!(refusal.contains(reason), "{path}: {refusal}");
    }
}

#[tokio::test]
async fn field_that_the_role_overrides_gets_a_warning() {
    let (mut pki, _) = Pki::with_root(json!({})).await;
    let request = json!({"common_name": "a", "key_type": "ec"});
    let csr = pki.data("intermediate/generate/internal", request).await["csr"].take();
    for (path, body, named) in [
        (
            "issue/any",
            json!({"common_name": "a", "key_bits": 384}),
            "key_bits",
        ),
        (
            "issue/any",
            json!({"common_name": "a", "issuer_ref": "other"}),
            "issuer_ref",
        ),
        (
            "sign/any",
            json!({"csr": csr, "common_name": "b"}),
            "common_name",
        ),
        (
            "sign/any",
            json!({"csr": csr, "common_name": "a", "ip_sans": "::1"}),
            "ip_sans",
        ),
        (
            "roles/b",
            json!({"ext_key_usage": "SeverAuth"}),
            "SeverAuth",
        ),
    ] {
        let warnings = pki.write(path, body).await.warnings;
        assert!(
            matches!(&warnings[..], [only] if only.contains(named)),
            "{warnings:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn every_crl_lists_exactly_the_revocations_so_far(steps in prop::collection::vec(0..4_u8, 1..12)) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let ((mut pki, _), mut expected) = (Pki::with_root(json!({})).await, Vec::new());
            for step in steps {
                let leaf = pki.issue().await;
                match step {
                    0 => drop(pki.0.read("crl/rotate").await.unwrap()),
                    1 => assert_eq!(pki.revoked().await, expected),
                    _ => {
                        pki.revoke(&leaf).await;
                        expected.push(leaf.serial());
                        expected.sort();
                    }
                }
            }
            assert_eq!(pki.revoked().await, expected);
        });
    }
}
