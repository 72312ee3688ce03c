//! The extensions that say what a certificate is for.

use serde_json::Value;
use x509_cert::der::asn1::{Ia5String, Utf8StringRef};
use x509_cert::der::oid::db::rfc5280;
use x509_cert::der::{self, Any};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::certpolicy::{PolicyInformation, PolicyQualifierInfo};
use x509_cert::ext::pkix::{CertificatePolicies, ExtendedKeyUsage, KeyUsage, KeyUsages};
use x509_cert::spki::ObjectIdentifier as Oid;

use super::invalid;
use super::role::Role;
use crate::crypto::x509::extension;
use crate::logical::{VaultError, bad};

const USAGES: [(&str, KeyUsages); 9] = [
    ("DigitalSignature", KeyUsages::DigitalSignature),
    ("ContentCommitment", KeyUsages::NonRepudiation),
    ("KeyEncipherment", KeyUsages::KeyEncipherment),
    ("DataEncipherment", KeyUsages::DataEncipherment),
    ("KeyAgreement", KeyUsages::KeyAgreement),
    ("CertSign", KeyUsages::KeyCertSign),
    ("CRLSign", KeyUsages::CRLSign),
    ("EncipherOnly", KeyUsages::EncipherOnly),
    ("DecipherOnly", KeyUsages::DecipherOnly),
];

/// With the role's flag that also selects each.
const PURPOSES: [(&str, &str, &str); 12] = [
    ("Any", "2.5.29.37.0", ""),
    ("ServerAuth", "1.3.6.1.5.5.7.3.1", "server_flag"),
    ("ClientAuth", "1.3.6.1.5.5.7.3.2", "client_flag"),
    ("CodeSigning", "1.3.6.1.5.5.7.3.3", "code_signing_flag"),
    (
        "EmailProtection",
        "1.3.6.1.5.5.7.3.4",
        "email_protection_flag",
    ),
    ("IPSECEndSystem", "1.3.6.1.5.5.7.3.5", ""),
    ("IPSECTunnel", "1.3.6.1.5.5.7.3.6", ""),
    ("IPSECUser", "1.3.6.1.5.5.7.3.7", ""),
    ("TimeStamping", "1.3.6.1.5.5.7.3.8", ""),
    ("OCSPSigning", "1.3.6.1.5.5.7.3.9", ""),
    ("MicrosoftServerGatedCrypto", "1.3.6.1.4.1.311.10.3.3", ""),
    ("NetscapeServerGatedCrypto", "2.16.840.1.113730.4.1", ""),
];

pub(super) fn oid(text: &str) -> Result<Oid, VaultError> {
    // `Oid::new` encodes some arcs wrongly, and takes an empty one for 0.
    let encode = || {
        let arcs: Vec<u32> = text
            .split('.')
            .map(|arc| arc.parse().ok().filter(|it| *it < 1 << 28))
            .collect::<Option<_>>()?;
        let ([first @ 0..=2, second @ 0..40], rest) = arcs.split_first_chunk()? else {
            return None;
        };
        let mut bytes = vec![(40 * first + second) as u8];
        for arc in rest {
            let high = [21, 14, 7].into_iter().filter(|shift| 0 < arc >> shift);
            bytes.extend(
                high.map(|shift| (arc >> shift) as u8 | 0x80)
                    .chain([*arc as u8 & 0x7f]),
            );
        }
        let oid = if bytes.len() < 3 {
            Oid::new(text)
        } else {
            Oid::from_bytes(&bytes)
        };
        oid.ok()
    };
    let oid = encode();
    oid.map_or_else(|| bad(format!("invalid or unsupported OID {text:?}")), Ok)
}

/// From an OID, or from JSON with `oid`, `cps` and `notice`.
pub(super) fn policy(stored: &str) -> Result<PolicyInformation, VaultError> {
    let fields: Value = serde_json::from_str(stored).unwrap_or_default();
    let text = |name: &str| fields[name].as_str().filter(|it| !it.is_empty());
    let cps =
        text("cps").map(|it| Ok((rfc5280::ID_QT_CPS, Any::encode_from(&Ia5String::new(it)?)?)));
    let notice = text("notice").map(|it| {
        Ok((
            rfc5280::ID_QT_UNOTICE,
            Any::encode_from(&[Utf8StringRef::new(it)?])?,
        ))
    });
    let qualifiers: der::Result<Vec<_>> = cps.into_iter().chain(notice).collect();
    let qualifier = |(id, value)| PolicyQualifierInfo {
        policy_qualifier_id: id,
        qualifier: Some(value),
    };
    let qualifiers = Vec::from_iter(qualifiers.map_err(invalid)?.into_iter().map(qualifier));
    Ok(PolicyInformation {
        policy_identifier: oid(text("oid").unwrap_or(stored))?,
        policy_qualifiers: Some(qualifiers).filter(|it| !it.is_empty()),
    })
}

/// About the usages that `role` misspells.
pub(super) fn warnings(role: &Role) -> Vec<String> {
    let (usages, purposes) = (USAGES.map(|it| it.0), PURPOSES.map(|it| it.0));
    let lists = [("key_usage", &usages[..]), ("ext_key_usage", &purposes)];
    let unknown = lists.into_iter().filter_map(|(field, known)| {
        let is_known =
            |name: &str| name.is_empty() || known.iter().any(|it| it.eq_ignore_ascii_case(name));
        let name = role.list(field).into_iter().find(|it| !is_known(it))?;
        Some(format!("Holdfast ignores the unknown {field} {name:?}"))
    });
    unknown.collect()
}

pub(super) fn extensions(role: &Role, is_ca: bool) -> Result<Vec<Extension>, VaultError> {
    let has = |field, name: &str| {
        role.list(field)
            .iter()
            .any(|it| it.trim().eq_ignore_ascii_case(name))
    };
    let mut usage = KeyUsage(Default::default());
    for (name, bit) in USAGES {
        let is_of_ca = [KeyUsages::KeyCertSign, KeyUsages::CRLSign].contains(&bit);
        let may_ask = !is_ca || bit == KeyUsages::DigitalSignature;
        if (is_ca && is_of_ca) || (may_ask && has("key_usage", name)) {
            usage.0 |= bit;
        }
    }
    let named = PURPOSES
        .iter()
        .filter(|(name, _, flag)| role.flag(flag) || has("ext_key_usage", name));
    let purposes = named.map(|it| it.1).chain(role.list("ext_key_usage_oids"));
    let purposes = ExtendedKeyUsage(purposes.map(oid).collect::<Result<_, _>>()?);
    let policies = role.list("policy_identifiers").into_iter().map(policy);
    let policies = CertificatePolicies(policies.collect::<Result<_, _>>()?);
    let extensions = [
        (!usage.0.is_empty()).then(|| extension(true, &usage)),
        (!purposes.0.is_empty()).then(|| extension(false, &purposes)),
        (!policies.0.is_empty()).then(|| extension(false, &policies)),
    ];
    extensions
        .into_iter()
        .flatten()
        .collect::<der::Result<_>>()
        .map_err(invalid)
}
