//! A client's certificates: what they say, and whether they lead to a trusted one.

use std::cell::Cell;
use std::time::{Duration, SystemTime};

use holdfast_tls::client_auth::ClientUsage;
use holdfast_tls::{algorithms, legacy};
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, VerifiedPath};
use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::num_bigint::BigInt;
use x509_parser::prelude::{
    ASN1Time, AttributeTypeAndValue, FromDer as _, GeneralName, ParsedExtension, X509Certificate,
    X509Extension, X509Name,
};

use super::crls::Revoked;
use crate::crypto::PublicKey;
use crate::crypto::x509::Signature;
use crate::logical::{ClientChain, VaultError, bad};
use crate::stored::unix_seconds;

pub(super) struct Client<'a> {
    chain: Vec<CertificateDer<'a>>,
    /// The names that the chain leads to.
    issuers: Vec<X509Name<'a>>,
    /// Those from which it leads no further.
    missing: Vec<X509Name<'a>>,
    leaf: X509Certificate<'a>,
}

impl<'a> Client<'a> {
    pub(super) fn parse(chain: &'a ClientChain, now: SystemTime) -> Result<Self, VaultError> {
        let leaf = chain.first().and_then(|der| legacy::parse(der).ok());
        let Some(leaf) = leaf.filter(|leaf| leaf.extensions_map().is_ok()) else {
            return bad("failed to parse the client's certificate");
        };
        // Path building tries every order of the certificates that share a name, so only those
        // that could issue stay. webpki bounds its work for the rest.
        let parsed = chain[1..]
            .iter()
            .filter_map(|der| Some((der, legacy::parse(der).ok()?)));
        let others = Vec::from_iter(parsed.filter(|(_, it)| may_issue(it, now)));
        let (mut chain, mut issuers) = (
            vec![chain[0].as_slice().into()],
            vec![leaf.tbs_certificate.issuer.clone()],
        );
        let (mut next, mut missing) = (0, Vec::new());
        while let Some(name) = issuers.get(next).cloned() {
            let found = others
                .iter()
                .filter(|(_, it)| it.subject().as_raw() == name.as_raw());
            if found
                .clone()
                .all(|(_, it)| it.issuer().as_raw() == name.as_raw())
            {
                missing.push(name.clone());
            }
            for (der, it) in found {
                chain.push(der.as_slice().into());
                if issuers
                    .iter()
                    .all(|known| known.as_raw() != it.issuer().as_raw())
                {
                    issuers.push(it.tbs_certificate.issuer.clone());
                }
            }
            next += 1;
        }
        Ok(Self {
            chain,
            issuers,
            missing,
            leaf,
        })
    }

    /// The names at which the client's valid certificates end, for the log.
    pub(super) fn missing_issuers(&self) -> String {
        let names = Vec::from_iter(self.missing.iter().map(ToString::to_string));
        names.join("; ").chars().take(512).collect()
    }

    /// Fails if a signature on the way to `trusted` may be good, but cannot be checked.
    pub(super) fn check_supported(&self, trusted: &[Vec<u8>]) -> Result<(), VaultError> {
        let own = self.chain.iter().map(|der| &der[..]);
        let parse = |der| Some((der, legacy::parse(der).ok()?));
        let anchors = Vec::from_iter(trusted.iter().map(Vec::as_slice).filter_map(parse));
        if !anchors.iter().any(|(_, it)| self.leads_to(it)) {
            return Ok(());
        }
        let links = Vec::from_iter(own.filter_map(parse));
        for (der, link) in links
            .iter()
            .filter(|it| !trusted.iter().any(|der| der == it.0))
        {
            for (_, parent) in links.iter().chain(&anchors) {
                if parent.subject().as_raw() == link.issuer().as_raw() {
                    let key = PublicKey::from_der(parent.public_key().raw)?;
                    Signature::of(der, &key)?.refusing_sha1()?;
                }
            }
        }
        Ok(())
    }

    fn leads_to(&self, authority: &X509Certificate<'_>) -> bool {
        let name = authority.subject().as_raw();
        self.issuers.iter().any(|it| it.as_raw() == name)
    }

    pub(super) fn check_validity(&self, now: SystemTime) -> Result<(), VaultError> {
        match is_current(&self.leaf, now) {
            true => Ok(()),
            false => {
                bad("failed to verify client's certificate: it has expired or is not yet valid")
            }
        }
    }

    /// `None` if no chain leads to a certificate in `trusted`; otherwise whether one has no revoked link.
    pub(super) fn is_unrevoked_under(
        &self,
        trusted: &[Vec<u8>],
        revoked: &Revoked,
        now: SystemTime,
    ) -> Option<bool> {
        let is_revoked = |der: &[u8]| {
            legacy::parse(der)
                .ok()
                .is_none_or(|it| revoked.has(&serial(it.raw_serial())))
        };
        let (leaf, intermediates) = self.chain.split_first()?;
        let is_authority = legacy::parse(trusted.first()?).ok()?.is_ca();
        if !is_authority {
            return (trusted[0] == **leaf).then(|| !trusted.iter().any(|der| is_revoked(der)));
        }
        if trusted.iter().any(|der| *der == **leaf) {
            return allows_client_auth(&self.leaf).then(|| !is_revoked(leaf));
        }
        let time = UnixTime::since_unix_epoch(Duration::from_secs(unix_seconds(now)));
        let found = Cell::new(None);
        for der in trusted {
            let Some(authority) = legacy::parse(der)
                .ok()
                .filter(|it| self.leads_to(it) && may_issue(it, now))
            else {
                continue;
            };
            let depth_max = authority
                .basic_constraints()
                .ok()??
                .value
                .path_len_constraint;
            let accept = |between: Vec<CertificateDer<'_>>| {
                if depth_max.is_some_and(|max| (max as usize) < between.len()) {
                    return false;
                }
                let is_good = !is_revoked(leaf)
                    && !is_revoked(der)
                    && !between.iter().any(|der| is_revoked(der));
                found.set(Some(is_good));
                is_good
            };
            if self.has_path(&der.as_slice().into(), intermediates, time, &accept) {
                return Some(true);
            }
        }
        found.get()
    }

    /// Whether `accept` takes the intermediates of a valid path to `authority`.
    fn has_path(
        &self,
        authority: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        time: UnixTime,
        accept: &dyn Fn(Vec<CertificateDer<'_>>) -> bool,
    ) -> bool {
        if let Some(leaf) = legacy::version_1(&self.chain[0]) {
            let issued = legacy::verify_issuer(
                &leaf,
                std::slice::from_ref(authority),
                algorithms().all,
                time,
            );
            return issued.is_ok() && accept(Vec::new());
        }
        let (Ok(anchor), Ok(leaf)) = (
            webpki::anchor_from_trusted_cert(authority),
            EndEntityCert::try_from(&self.chain[0]),
        ) else {
            return false;
        };
        let check = |path: &VerifiedPath<'_>| match accept(
            path.intermediate_certificates()
                .map(|it| it.der())
                .collect(),
        ) {
            true => Ok(()),
            false => Err(webpki::Error::CertRevoked),
        };
        let (anchors, usage) = ([anchor], ClientUsage);
        leaf.verify_for_usage(
            algorithms().all,
            &anchors,
            intermediates,
            time,
            usage,
            None,
            Some(&check),
        )
        .is_ok()
    }

    /// The last one, as in Go.
    pub(super) fn common_name(&self) -> String {
        self.leaf
            .subject()
            .iter_common_name()
            .last()
            .and_then(attribute_text)
            .unwrap_or_default()
    }

    pub(super) fn organizational_units(&self) -> Vec<String> {
        self.leaf
            .subject()
            .iter_organizational_unit()
            .filter_map(attribute_text)
            .collect()
    }

    /// The alternative names that `select` picks.
    pub(super) fn alternative_names(
        &self,
        select: fn(&GeneralName<'a>) -> Option<&'a str>,
    ) -> Vec<String> {
        let all = self
            .leaf
            .extensions()
            .iter()
            .flat_map(|it| match it.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => names.general_names.as_slice(),
                _ => &[],
            });
        all.filter_map(select).map(str::to_owned).collect()
    }

    pub(super) fn serial(&self) -> String {
        serial(self.leaf.raw_serial())
    }

    /// The subject's and the authority's; empty if absent.
    pub(super) fn key_ids(&self) -> (&'a [u8], &'a [u8]) {
        let mut ids: (&[u8], &[u8]) = (&[], &[]);
        for extension in self.leaf.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => ids.0 = id.0,
                ParsedExtension::AuthorityKeyIdentifier(id) => {
                    ids.1 = id.key_identifier.as_ref().map_or(&[], |id| id.0)
                }
                _ => {}
            }
        }
        ids
    }

    /// `None` without that extension, and empty if its value is not a string.
    pub(super) fn extension_text(&self, oid: &str) -> Option<String> {
        let extension = self
            .leaf
            .extensions()
            .iter()
            .find(|it| it.oid.to_id_string() == oid)?;
        let value = Any::from_der(extension.value).ok();
        Some(
            value
                .and_then(|(_, value)| text(&value))
                .unwrap_or_default(),
        )
    }
}

/// In decimal, as OpenBao stores it.
pub(super) fn serial(der: &[u8]) -> String {
    // Converting a longer one would take quadratic time, and RFC 5280 allows 20 bytes.
    BigInt::from_signed_bytes_be(&der[..der.len().min(64)]).to_string()
}

pub(super) fn allows_client_auth(certificate: &X509Certificate<'_>) -> bool {
    let usage = certificate.extended_key_usage();
    usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.any || usage.value.client_auth))
}

/// What webpki leaves unchecked: most of a trust anchor, key usages, and policy constraints.
fn may_issue(authority: &X509Certificate<'_>, now: SystemTime) -> bool {
    use ParsedExtension as Parsed;
    let allows = |extension: &X509Extension<'_>| match extension.parsed_extension() {
        Parsed::KeyUsage(usage) => usage.key_cert_sign(),
        Parsed::PolicyConstraints(constraints) => constraints.require_explicit_policy.is_none(),
        Parsed::UnsupportedExtension { .. } => !extension.critical,
        Parsed::ParseError { .. } => false,
        _ => true,
    };
    authority.is_ca()
        && is_current(authority, now)
        && allows_client_auth(authority)
        && authority.extensions().iter().all(allows)
}

fn is_current(certificate: &X509Certificate<'_>, now: SystemTime) -> bool {
    let now = ASN1Time::from_timestamp(i64::try_from(unix_seconds(now)).unwrap_or(i64::MAX));
    now.is_ok_and(|now| certificate.validity().is_valid_at(now))
}

fn attribute_text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    text(attribute.attr_value())
}

fn text(value: &Any<'_>) -> Option<String> {
    let (pairs, _) = value.data.as_chunks();
    let units = pairs.iter().copied().map(u16::from_be_bytes);
    match value.tag() {
        Tag::BmpString => String::from_utf16(&Vec::from_iter(units)).ok(),
        Tag::Utf8String
        | Tag::PrintableString
        | Tag::Ia5String
        | Tag::NumericString
        | Tag::T61String => String::from_utf8(value.data.to_vec()).ok(),
        _ => None,
    }
}
