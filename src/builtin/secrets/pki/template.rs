//! A certificate that a request has been checked for, before it is signed.

use std::time::{Duration, SystemTime};

use x509_cert::attr::Attribute;
use x509_cert::der::asn1::{Ia5String, OctetString};
use x509_cert::der::oid::AssociatedOid as _;
use x509_cert::der::{self, Any};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::constraints::name::GeneralSubtree;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, NameConstraints, SubjectAltName, SubjectKeyIdentifier,
};
use x509_cert::name::Name;
use x509_cert::request::{CertReqInfo, ExtensionReq};
use x509_cert::serial_number::SerialNumber;
use x509_cert::time::Validity;
use x509_cert::{TbsCertificate, Version};

use super::csr::Csr;
use super::issuers::Authority;
use super::names::Names;
use super::role::Role;
use super::{invalid, usages};
use crate::crypto::x509::{self, Certificate, Signer, extension};
use crate::crypto::{Hash, PrivateKey, PublicKey, random};
use crate::logical::{Context, Fields, VaultError, bad};
use crate::stored::{parse_time, time_text};

/// A flag of the role that `sign-verbatim` makes up.
pub(super) const VERBATIM: &str = "is_verbatim";

pub(super) struct Template {
    subject: Any,
    validity: Validity,
    extensions: Vec<Extension>,
    hash_bits: u64,
    use_pss: bool,
    has_other_names: bool,
    pub(super) warnings: Vec<String>,
}

impl Template {
    /// Checks `fields` against `role`. `limit` is the issuer, if it limits the expiry.
    pub(super) fn new(
        cx: &Context,
        fields: Fields<'_>,
        (role, is_ca): (&Role, bool),
        csr: Option<&Csr>,
        limit: Option<&Authority>,
    ) -> Result<Self, VaultError> {
        csr.map(|csr| csr.check_key(role)).transpose()?;
        let mut names = Names::requested(fields, role, csr)?;
        names.check(cx, role)?;
        if role.flag(VERBATIM) {
            names.keep_verbatim();
        }
        let (subject, alt_names) = (names.subject(role)?, SubjectAltName(names.alt_names()?));
        let (mut extensions, mut warnings) = (usages::extensions(role, is_ca)?, Vec::new());
        if !alt_names.0.is_empty() {
            extensions.push(extension(subject.0.is_empty(), &alt_names).map_err(invalid)?);
        }
        if role.flag("basic_constraints_valid_for_non_ca") && !is_ca {
            let constraints = BasicConstraints {
                ca: false,
                path_len_constraint: None,
            };
            extensions.push(extension(true, &constraints).map_err(invalid)?);
        }
        let (start, end) = (
            not_before(cx, fields, role, csr.is_some())?,
            not_after(cx, fields, role, limit, &mut warnings)?,
        );
        if end <= start {
            return bad("the certificate's Not Before is not earlier than its Not After");
        }
        if let Some(csr) = csr.filter(|_| !is_ca && !role.flag(VERBATIM)) {
            warnings.extend(Names::overridden(fields, role, csr)?);
        }
        Ok(Self {
            subject: Any::encode_from(&subject).map_err(invalid)?,
            validity: Validity {
                not_before: x509::time(start)?,
                not_after: x509::time(end)?,
            },
            extensions,
            // A role for RSA keys stores 256 by default, which is too little for a larger curve.
            hash_bits: Some(role.number("signature_bits"))
                .filter(|it| 256 < *it)
                .unwrap_or(0),
            use_pss: role.flag("use_pss"),
            has_other_names: !names.others.is_empty(),
            warnings,
        })
    }

    /// Adds `extensions`, in place of any of their kinds.
    pub(super) fn extend(&mut self, extensions: Vec<Extension>) {
        self.extensions
            .retain(|own| extensions.iter().all(|it| it.extn_id != own.extn_id));
        self.extensions.extend(extensions);
    }

    /// Takes the CSR's subject and extensions as they are. It can never make itself a CA.
    pub(super) fn copy(&mut self, csr: &Csr) {
        let is_own =
            |id| id == BasicConstraints::OID || (id == SubjectAltName::OID && self.has_other_names);
        let copied = csr
            .extensions
            .iter()
            .filter(|it| !is_own(it.extn_id))
            .cloned()
            .collect();
        if !self.has_other_names {
            self.extensions
                .retain(|it| it.extn_id != SubjectAltName::OID);
        }
        self.subject = csr.encoded_subject.clone();
        self.extend(copied);
    }

    /// `issuer` is `None` for a root.
    pub(super) fn make_ca(
        &mut self,
        fields: Fields<'_>,
        issuer: Option<&Certificate>,
    ) -> Result<(), VaultError> {
        let above = issuer.and_then(|it| it.extension::<BasicConstraints>()?.path_len_constraint);
        let path_len_constraint = match fields.integer("max_path_length")? {
            _ if above == Some(0) => {
                return bad(
                    "the issuer has a max path length of zero, and cannot issue CA certificates",
                );
            }
            _ if !fields.has("max_path_length") => above.map(|length| length - 1),
            ..0 => None,
            length => Some(
                length
                    .try_into()
                    .or_else(|_| bad("max_path_length must be below 256"))?,
            ),
        };
        let subtree = |domain: &String| {
            let base = GeneralName::DnsName(Ia5String::new(domain)?);
            Ok(GeneralSubtree {
                base,
                minimum: 0,
                maximum: None,
            })
        };
        let domains = fields.items("permitted_dns_domains")?.unwrap_or_default();
        let encode = || {
            let mut all = vec![extension(
                true,
                &BasicConstraints {
                    ca: true,
                    path_len_constraint,
                },
            )?];
            if !domains.is_empty() {
                let permitted_subtrees =
                    Some(domains.iter().map(subtree).collect::<der::Result<_>>()?);
                all.push(extension(
                    true,
                    &NameConstraints {
                        permitted_subtrees,
                        excluded_subtrees: None,
                    },
                )?);
            }
            Ok(all)
        };
        self.extend(encode().map_err(invalid)?);
        Ok(())
    }

    pub(super) fn set_key_id(&mut self, id: Vec<u8>) -> Result<(), VaultError> {
        let id = OctetString::new(id).and_then(|id| extension(false, &SubjectKeyIdentifier(id)));
        self.extend(vec![id.map_err(invalid)?]);
        Ok(())
    }

    /// Signs a certificate for `public` with `key`, which belongs to `issuer` or else to `public`.
    pub(super) fn sign(
        mut self,
        public: PublicKey,
        issuer: Option<&Certificate>,
        key: &PrivateKey,
    ) -> Result<Certificate, VaultError> {
        let own_id = Hash::Sha1.digest(public.bytes());
        if self
            .extensions
            .iter()
            .all(|it| it.extn_id != SubjectKeyIdentifier::OID)
        {
            self.set_key_id(own_id.clone())?;
        }
        let authority = match issuer {
            Some(issuer) => authority_key_id(issuer),
            None => OctetString::new(own_id).ok().and_then(key_id_extension),
        };
        self.extend(Vec::from_iter(authority));
        let mut serial = random(20);
        serial[0] = serial[0] & 0x3f | 0x40;
        let signer = Signer::new(key, self.hash_bits, self.use_pss)?;
        let mut content = x509::fields(&TbsCertificate {
            version: Version::V3,
            serial_number: SerialNumber::new(&serial).map_err(invalid)?,
            signature: signer.algorithm.clone(),
            issuer: Name::default(),
            validity: self.validity,
            subject: Name::default(),
            subject_public_key_info: public.info,
            issuer_unique_id: None,
            subject_unique_id: None,
            extensions: Some(self.extensions),
        })?;
        content[x509::ISSUER] = issuer.map_or(&self.subject, |it| &it.subject).clone();
        content[x509::SUBJECT] = self.subject;
        Certificate::from_der(&signer.sign(&content)?)
    }

    /// A CSR for the same names.
    pub(super) fn request(mut self, key: &PrivateKey, is_ca: bool) -> Result<Vec<u8>, VaultError> {
        self.extensions
            .retain(|it| it.extn_id == SubjectAltName::OID);
        let constraints = BasicConstraints {
            ca: true,
            path_len_constraint: None,
        };
        self.extensions.extend(
            is_ca
                .then(|| extension(true, &constraints))
                .transpose()
                .map_err(invalid)?,
        );
        let attribute = (!self.extensions.is_empty())
            .then(|| Attribute::try_from(ExtensionReq(self.extensions)));
        let attributes = Vec::from_iter(attribute.transpose().map_err(invalid)?);
        Signer::new(key, self.hash_bits, self.use_pss)?.sign(&CertReqInfo {
            version: x509_cert::request::Version::V1,
            subject: self.subject.decode_as().map_err(invalid)?,
            public_key: key.public_key()?.info,
            attributes: attributes.try_into().map_err(invalid)?,
        })
    }
}

/// The extension that names `issuer`'s key, if that has an identifier.
pub(super) fn authority_key_id(issuer: &Certificate) -> Option<Extension> {
    key_id_extension(issuer.extension::<SubjectKeyIdentifier>()?.0)
}

fn key_id_extension(id: OctetString) -> Option<Extension> {
    extension(
        false,
        &AuthorityKeyIdentifier {
            key_identifier: Some(id),
            ..Default::default()
        },
    )
    .ok()
}

fn time_of(name: &str, text: &str) -> Result<SystemTime, VaultError> {
    parse_time(text).map_or_else(
        || bad(format!("{name} must be an RFC 3339 time after 1970")),
        Ok,
    )
}

fn not_before(
    cx: &Context,
    fields: Fields<'_>,
    role: &Role,
    has_csr: bool,
) -> Result<SystemTime, VaultError> {
    let backdated = |seconds| {
        cx.now()
            .checked_sub(Duration::from_secs(seconds))
            .unwrap_or(cx.now())
    };
    let (seconds, asked) = (
        role.seconds("not_before_duration"),
        fields.text("not_before")?,
    );
    let usual = backdated(if seconds == 0 { 30 } else { seconds });
    let start = match role.text("not_before_bound") {
        _ if !role.text("not_before").is_empty() => time_of("not_before", role.text("not_before"))?,
        "forbid" if fields.has("not_before") => {
            return bad("not_before_bound forbids not_before");
        }
        "duration"
            if fields.has("not_before") && time_of("not_before", &asked)? < backdated(seconds) =>
        {
            return bad("not_before is earlier than not_before_duration allows");
        }
        _ if !asked.is_empty() => time_of("not_before", &asked)?,
        _ => usual,
    };
    // OpenBao does not backdate a CSR's certificate any further.
    Ok(if has_csr { start.max(usual) } else { start })
}

fn not_after(
    cx: &Context,
    fields: Fields<'_>,
    role: &Role,
    issuer: Option<&Authority>,
    warnings: &mut Vec<String>,
) -> Result<SystemTime, VaultError> {
    let (bound, now) = (role.text("not_after_bound"), cx.now());
    let first = |choices: &[u64]| choices.iter().copied().find(|it| 0 < *it).unwrap_or(0);
    let wanted = first(&[
        fields.seconds("ttl")?,
        role.seconds("ttl"),
        cx.leases().default_seconds,
    ]);
    let max = first(&[role.seconds("max_ttl"), cx.leases().max_seconds]);
    let by_ttl = now + Duration::from_secs(wanted.min(max).min(1 << 40));
    let fixed = match role.text("not_after") {
        "" if !fields.has("not_after") => None,
        "" => match time_of("not_after", &fields.text("not_after")?)? {
            _ if bound == "forbid" => return bad("not_after_bound forbids not_after"),
            asked if bound == "ttl-limited" && by_ttl < asked => {
                return bad("not_after is beyond the TTL");
            }
            asked => Some(asked),
        },
        text => Some(time_of("not_after", text)?),
    };
    if fixed.is_some() && 0 < fields.seconds("ttl")? {
        return bad("give either ttl or not_after, not both");
    } else if fixed.is_none() && max < wanted {
        warnings.push(format!(
            "the TTL of {wanted}s is longer than permitted, so it is {max}s"
        ));
    }
    let mut end = fixed.unwrap_or(by_ttl);
    if let Some(issuer) = issuer.filter(|it| it.certificate.not_after() < end) {
        match issuer.entry.not_after_behavior {
            2 => {}
            1 if now < end => end = issuer.certificate.not_after(),
            _ => {
                return bad(format!(
                    "cannot satisfy request, as TTL would result in notAfter of {} that is beyond the \
                 expiration of the CA certificate at {}",
                    time_text(end),
                    time_text(issuer.certificate.not_after())
                ));
            }
        }
    }
    match ["", "permit", "forbid", "ttl-limited"].contains(&bound)
        || end <= time_of("not_after_bound", bound)?
    {
        true => Ok(end),
        false => bad(format!("not_after_bound allows no expiry after {bound}")),
    }
}
