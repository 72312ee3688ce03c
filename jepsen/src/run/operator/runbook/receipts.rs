//! The ciphertexts and revocations that a client keeps: docs/secrets/transit.md and pki.md.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::Operator;
use crate::run::operator::model::{Proof, Receipt, Response};
use crate::run::operator::step::Action;
use crate::run::request::Request;

const KEY: &str = "transit/keys/app";

/// A certificate revocation list.
pub struct Crl {
    pub number: u64,
    pub issued: SystemTime,
    pub serials: BTreeSet<String>,
}

/// The writes that set up a new cluster's transit key and CA.
pub(super) fn setup() -> [(String, Value); 5] {
    let root = json!({"common_name": "root", "key_type": "ec", "ttl": "720h"});
    let role = json!({"allow_any_name": true, "key_type": "ec", "ttl": "24h"});
    let writes = [
        ("sys/mounts/transit", json!({"type": "transit"})),
        (KEY, json!({})),
        ("sys/mounts/pki", json!({"type": "pki"})),
        ("pki/root/generate/internal", root),
        ("pki/roles/web", role),
    ];
    writes.map(|(path, body)| (path.to_owned(), body))
}

impl Operator<'_> {
    pub(super) async fn use_keys(&self, action: &Action) -> anyhow::Result<Response> {
        let receipts = match action.has("encrypt") {
            true => self.encrypt(action.cluster).await?,
            false => self.revoke_certificate(action.cluster).await?,
        };
        Ok(Response {
            receipts,
            ..Response::default()
        })
    }

    pub async fn crl(&self, at: usize) -> anyhow::Result<Crl> {
        let reply = self.ask(at, Request::get("pki/crl")).await?;
        let (_, crl) = x509_parser::parse_x509_crl(&reply.body).context("parse the CRL")?;
        let seconds = crl.last_update().timestamp().try_into()?;
        let revoked = crl.iter_revoked_certificates();
        Ok(Crl {
            number: crl
                .crl_number()
                .context("the CRL has no number")?
                .try_into()?,
            issued: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
            serials: revoked
                .map(|it| digits(&it.raw_serial_as_string()))
                .collect(),
        })
    }

    /// Encrypts under a new version of the key.
    async fn encrypt(&self, at: usize) -> anyhow::Result<Vec<Receipt>> {
        self.request(at, &format!("{KEY}/rotate"), json!({}))
            .await?;
        let plaintext = STANDARD.encode(format!("step {}", self.model.now));
        let sealed = self
            .request(at, "transit/encrypt/app", json!({"plaintext": plaintext}))
            .await?;
        let text = sealed["ciphertext"]
            .as_str()
            .context("no ciphertext")?
            .to_owned();
        let proof = Proof::Ciphertext { text, plaintext };
        Ok(vec![Receipt {
            name: KEY.to_owned(),
            proof,
        }])
    }

    /// Issues a certificate, revokes it and fetches the CRL.
    async fn revoke_certificate(&self, at: usize) -> anyhow::Result<Vec<Receipt>> {
        let issued = self
            .request(at, "pki/issue/web", json!({"common_name": "web"}))
            .await?;
        let serial = issued["serial_number"].as_str().context("no serial")?;
        self.request(at, "pki/revoke", json!({"serial_number": serial}))
            .await?;
        let issuers = self.read(at, "pki/config/issuers").await?;
        let issuer = issuers["default"].as_str().context("no issuer")?;
        Ok(vec![
            Receipt {
                name: format!("pki/cert/{serial}"),
                proof: Proof::Revocation {
                    serial: digits(serial),
                },
            },
            Receipt {
                name: format!("pki/issuer/{issuer}/crl"),
                proof: Proof::CrlNumber(self.crl(at).await?.number),
            },
        ])
    }
}

/// A serial number without the leading zeros that its DER encoding may have.
fn digits(serial: &str) -> String {
    serial.trim_start_matches(['0', ':']).to_owned()
}
