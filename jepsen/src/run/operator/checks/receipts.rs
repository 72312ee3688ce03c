//! Invariant 7 for transit and PKI: a cluster honours what its clients have received.

use anyhow::bail;
use serde_json::json;

use crate::run::operator::model::Proof;
use crate::run::operator::moment;
use crate::run::operator::runbook::Operator;
use crate::run::operator::step::CLUSTERS;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

pub async fn check(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    let (crl, name) = (operator.crl(at).await?, CLUSTERS[at]);
    for receipt in &operator.cluster(at).stored.data.receipts {
        let (holds, claim) = match &receipt.proof {
            Proof::Ciphertext { text, plaintext } => {
                let request = Request::put("transit/decrypt/app", json!({"ciphertext": text}));
                let opened = operator.ask(at, request).await?.json();
                (
                    opened["data"]["plaintext"] == *plaintext,
                    "a ciphertext does not decrypt",
                )
            }
            Proof::Revocation { serial } => (
                crl.serials.contains(serial),
                "a revocation is not published",
            ),
            Proof::CrlNumber(number) => (*number <= crl.number, "a CRL number falls"),
        };
        if !holds {
            bail!(Invariant::Outside.broken(claim, format!("{name} has lost {receipt:?}")));
        }
    }
    if moment::is_ahead(crl.issued, 2) {
        let detail = format!("{name} serves one of {}", moment::print(crl.issued));
        bail!(Invariant::Outside.broken("a CRL is dated in the future", detail));
    }
    Ok(())
}
