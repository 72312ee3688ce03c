//! Collects the names that a request asks for, and checks each against the role.

use std::collections::BTreeSet;
use std::net::IpAddr;

use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::asn1::{Ia5String, OctetString, PrintableStringRef, SetOfVec};
use x509_cert::der::oid::db::rfc4519;
use x509_cert::der::{self, Any, Tag, Tagged as _};
use x509_cert::ext::pkix::name::{GeneralName, OtherName};
use x509_cert::name::{Name, RdnSequence, RelativeDistinguishedName};
use x509_cert::spki::ObjectIdentifier as Oid;

use super::csr::Csr;
use super::invalid;
use super::role::{Role, octets};
use super::usages::oid;
use crate::crypto::x509::{attributes, text_of};
use crate::logical::{Context, Fields, VaultError, bad, glob};

const SUBJECT_FIELDS: [(&str, Oid); 7] = [
    ("country", rfc4519::C),
    ("province", rfc4519::ST),
    ("locality", rfc4519::L),
    ("street_address", rfc4519::STREET),
    ("postal_code", rfc4519::POSTAL_CODE),
    ("organization", rfc4519::O),
    ("ou", rfc4519::OU),
];

/// For all names of a request together. No certificate that Holdfast signs is larger.
const NAMES_BYTES_MAX: usize = 256 << 10;
const NAMES_MAX: usize = 10_000;
const VALUES_PER_ATTRIBUTE_MAX: usize = 64;
const ALT_NAME_FIELDS: [&str; 3] = ["alt_names", "ip_sans", "uri_sans"];

#[derive(Default)]
pub(super) struct Names {
    common_name: String,
    serial_number: String,
    user_ids: Vec<String>,
    hosts: Vec<String>,
    emails: Vec<String>,
    addresses: Vec<IpAddr>,
    uris: Vec<String>,
    pub(super) others: Vec<(Oid, String)>,
    /// How many hosts and emails come from the CSR. They are the first.
    from_csr: (usize, usize),
}

impl Names {
    pub(super) fn requested(
        fields: Fields<'_>,
        role: &Role,
        csr: Option<&Csr>,
    ) -> Result<Self, VaultError> {
        check_size(fields)?;
        let items = |name| fields.items(name).map(Option::unwrap_or_default);
        let in_csr = |oid| csr.map_or_else(Vec::new, |csr| attributes(&csr.subject, oid));
        let csr_name = in_csr(rfc4519::CN)
            .pop()
            .filter(|it| role.flag("use_csr_common_name") && !it.is_empty());
        let mut names = Self {
            common_name: csr_name.map_or_else(|| fields.text("common_name"), Ok)?,
            serial_number: fields.text("serial_number")?,
            user_ids: items("user_ids")?,
            others: items("other_sans")?
                .iter()
                .map(|it| other_name(it))
                .collect::<Result<_, _>>()?,
            ..Self::default()
        };
        if names.common_name.is_empty() && role.flag("require_cn") {
            return bad("the common_name field is required, unless the role has require_cn=false");
        }
        if names.serial_number.is_empty() {
            names.serial_number = in_csr(rfc4519::SERIAL_NUMBER).pop().unwrap_or_default();
        }
        if names.user_ids.is_empty() {
            names.user_ids = in_csr(rfc4519::UID);
        }
        let csr = csr.filter(|_| role.flag("use_csr_sans"));
        for name in csr.iter().flat_map(|csr| &csr.alt_names) {
            names.add_from_csr(name)?;
        }
        names.from_csr = (names.hosts.len(), names.emails.len());
        if !names.common_name.is_empty() && fields.boolean("exclude_cn_from_sans")? != Some(true) {
            names.add(&names.common_name.clone())?;
        }
        if csr.is_none() {
            for name in fields.text("alt_names")?.split(',').map(str::trim) {
                if !name.is_empty() {
                    names.add(name)?;
                }
            }
            for text in items("ip_sans")? {
                let address = text
                    .parse()
                    .or_else(|_| bad(format!("{text:?} is not a valid IP address")));
                names.addresses.push(IpAddr::to_canonical(&address?));
            }
            names.uris = items("uri_sans")?;
        }
        Ok(names)
    }

    /// The warnings about fields in whose place the role takes the CSR's names.
    pub(super) fn overridden(
        fields: Fields<'_>,
        role: &Role,
        csr: &Csr,
    ) -> Result<Vec<String>, VaultError> {
        let warning = |name, flag| format!("Holdfast ignores {name}, because the role has {flag}");
        let (mut warnings, asked) = (Vec::new(), fields.text("common_name")?);
        let own = attributes(&csr.subject, rfc4519::CN)
            .pop()
            .unwrap_or_default();
        if role.flag("use_csr_common_name") && ![&own, ""].contains(&&*asked) && !own.is_empty() {
            warnings.push(warning("common_name", "use_csr_common_name"));
        }
        for name in ALT_NAME_FIELDS {
            if role.flag("use_csr_sans") && !fields.texts(name)?.is_empty() {
                warnings.push(warning(name, "use_csr_sans"));
            }
        }
        Ok(warnings)
    }

    /// Removes the common name from the alternative names, unless the CSR has it there.
    pub(super) fn keep_verbatim(&mut self) {
        self.hosts.truncate(self.from_csr.0);
        self.emails.truncate(self.from_csr.1);
    }

    /// A name that is neither a mailbox nor a host name is left out.
    fn add(&mut self, name: &str) -> Result<(), VaultError> {
        match to_ascii(name) {
            _ if name.contains('@') => self.emails.push(name.to_owned()),
            Some(host) if is_host(host.strip_prefix("*.").unwrap_or(&host)) => {
                self.hosts.push(host)
            }
            Some(_) => {}
            None => return bad(format!("{name:?} has an empty, invalid or overlong label")),
        }
        Ok(())
    }

    fn add_from_csr(&mut self, name: &GeneralName) -> Result<(), VaultError> {
        match name {
            GeneralName::DnsName(text) | GeneralName::Rfc822Name(text) if text.is_empty() => {}
            GeneralName::DnsName(host) => self.hosts.push(host.to_string()),
            GeneralName::Rfc822Name(email) => self.emails.push(email.to_string()),
            GeneralName::UniformResourceIdentifier(uri) => self.uris.push(uri.to_string()),
            GeneralName::IpAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
                let address =
                    v4.or_else(|_| <[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from));
                self.addresses.push(
                    address
                        .or_else(|_| bad("the CSR has an invalid IP address"))?
                        .to_canonical(),
                );
            }
            GeneralName::OtherName(other) if other.value.tag() == Tag::Utf8String => {
                self.others.push((other.type_id, text_of(&other.value)));
            }
            GeneralName::OtherName(_) => return bad("only UTF-8 other SANs are supported"),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn check(&self, cx: &Context, role: &Role) -> Result<(), VaultError> {
        let refuse = |what, name: &dyn std::fmt::Display| {
            bad(format!("{what} {name} not allowed by this role"))
        };
        let matches = |field, name: &str| {
            role.list(field)
                .iter()
                .any(|it| !it.is_empty() && glob::matches(it, name))
        };
        let (domains, uris) = (
            expanded(cx, role, "allowed_domains"),
            expanded(cx, role, "allowed_uri_sans"),
        );
        let (name, checks) = (&self.common_name, role.list("cn_validations"));
        let kind = if name.contains('@') {
            "email"
        } else {
            "hostname"
        };
        let is_checked = !name.is_empty() && checks != ["disabled"];
        if is_checked
            && !(allows(role, &domains, name) && (checks.is_empty() || checks.contains(&kind)))
        {
            return refuse("common name", name);
        } else if !self.serial_number.is_empty()
            && !matches("allowed_serial_numbers", &self.serial_number)
        {
            return refuse("serial_number", &self.serial_number);
        } else if let Some(host) = self.hosts.iter().find(|it| !allows(role, &domains, it)) {
            return refuse("subject alternate name", host);
        } else if let Some(email) = self.emails.iter().find(|it| !allows(role, &domains, it)) {
            return refuse("email address", email);
        }
        let networks = role.networks();
        for address in &self.addresses {
            let is_within =
                networks.is_empty() || networks.iter().flatten().any(|it| it.contains(address));
            if !role.flag("allow_ip_sans") || !is_within {
                return refuse("IP address", address);
            }
        }
        for uri in &self.uris {
            if !uris.iter().any(|it| glob::matches(it, uri)) || !is_uri(uri) {
                return refuse("URI", uri);
            }
        }
        for (oid, value) in &self.others {
            let allowed = role.list("allowed_other_sans");
            let fits = |it: &&str| {
                other_name(it).is_ok_and(|it| it.0 == *oid && glob::matches(&it.1, value))
            };
            if allowed != ["*"] && !allowed.iter().any(fits) {
                return refuse("other SAN", &format!("{value} of OID {oid}"));
            }
        }
        let is_listed = |id: &str| {
            role.list("allowed_user_ids")
                .iter()
                .any(|it| it.eq_ignore_ascii_case(id))
        };
        match self
            .user_ids
            .iter()
            .find(|id| !is_listed(id) && !matches("allowed_user_ids", id))
        {
            Some(id) => refuse("user_id", id),
            None => Ok(()),
        }
    }

    pub(super) fn subject(&self, role: &Role) -> Result<Name, VaultError> {
        let mut sets = Vec::from(SUBJECT_FIELDS.map(|(field, oid)| (oid, role.list(field))));
        sets.push((rfc4519::CN, vec![&self.common_name]));
        sets.push((rfc4519::SERIAL_NUMBER, vec![&self.serial_number]));
        sets.extend(
            self.user_ids
                .iter()
                .map(|id| (rfc4519::UID, vec![id.as_str()])),
        );
        let attribute = |oid, text: &str| {
            let is_printable = PrintableStringRef::new(text).is_ok();
            let tag = if is_printable {
                Tag::PrintableString
            } else {
                Tag::Utf8String
            };
            Any::new(tag, text.as_bytes()).map(|value| AttributeTypeAndValue { oid, value })
        };
        let mut subject = RdnSequence::default();
        for (oid, values) in sets {
            let values = BTreeSet::from_iter(values.into_iter().filter(|it| !it.is_empty()));
            if VALUES_PER_ATTRIBUTE_MAX < values.len() {
                return bad(format!(
                    "an attribute of the subject has at most {VALUES_PER_ATTRIBUTE_MAX} values"
                ));
            }
            let set: der::Result<Vec<_>> = values.iter().map(|it| attribute(oid, it)).collect();
            let set = set.and_then(SetOfVec::try_from).map_err(invalid)?;
            subject
                .0
                .extend((!set.is_empty()).then_some(RelativeDistinguishedName(set)));
        }
        Ok(subject)
    }

    pub(super) fn alt_names(&self) -> Result<Vec<GeneralName>, VaultError> {
        let texts = |texts: &[String], wrap: fn(Ia5String) -> GeneralName| {
            let mut seen = BTreeSet::new();
            let distinct = texts.iter().filter(|it| seen.insert(*it));
            Vec::from_iter(distinct.map(|it| Ia5String::new(it).map(wrap)))
        };
        let other = |(type_id, text): &(Oid, String)| {
            let value = Any::new(Tag::Utf8String, text.as_bytes())?;
            Ok(GeneralName::OtherName(OtherName {
                type_id: *type_id,
                value,
            }))
        };
        let address = |it: &IpAddr| OctetString::new(octets(*it)).map(GeneralName::IpAddress);
        let names = (self.others.iter().map(other))
            .chain(texts(&self.hosts, GeneralName::DnsName))
            .chain(texts(&self.emails, GeneralName::Rfc822Name))
            .chain(self.addresses.iter().map(address))
            .chain(texts(&self.uris, GeneralName::UniformResourceIdentifier));
        names.collect::<der::Result<_>>().map_err(invalid)
    }
}

/// Runs before any name is parsed.
fn check_size(fields: Fields<'_>) -> Result<(), VaultError> {
    let (mut bytes, mut count) = (0, 0);
    let others = ["common_name", "serial_number", "user_ids", "other_sans"];
    for name in ALT_NAME_FIELDS.into_iter().chain(others) {
        for text in fields.texts(name)? {
            bytes += text.len();
            count += text.split(',').take(NAMES_MAX + 1).count();
            if NAMES_BYTES_MAX < bytes || NAMES_MAX < count {
                return bad(format!(
                    "a certificate has at most {NAMES_MAX} names, of 256 KiB in all"
                ));
            }
        }
    }
    Ok(())
}

/// Reads `<oid>;UTF8:<value>`.
pub(super) fn other_name(text: &str) -> Result<(Oid, String), VaultError> {
    let parts = text
        .split_once(';')
        .and_then(|(id, rest)| Some((id, rest.split_once(':')?)));
    match parts.filter(|(_, (kind, _))| ["utf8", "utf-8"].contains(&&*kind.to_lowercase())) {
        Some((id, (_, value))) => Ok((oid(id)?, value.to_owned())),
        None => bad(format!(
            "the other SAN {text:?} must have the form <oid>;UTF8:<value>"
        )),
    }
}

/// The role's list, with its identity templates filled in. One that does not apply allows nothing.
fn expanded(cx: &Context, role: &Role, field: &str) -> Vec<String> {
    let has_templates = role.flag(&format!("{field}_template"));
    let expand = |text: &str| match has_templates && text.contains("{{") {
        // An entity's `*` must not become a glob.
        true => cx.expand_identity(text).filter(|expanded| {
            role.flag("allow_globs_in_identity_templates")
                || expanded.matches('*').count() <= text.matches('*').count()
        }),
        false => Some(text.to_owned()),
    };
    role.list(field)
        .into_iter()
        .filter_map(expand)
        .filter(|it| !it.is_empty())
        .collect()
}

/// Whether the role allows a host name or a mailbox.
fn allows(role: &Role, domains: &[String], name: &str) -> bool {
    let (is_email, host) = name
        .split_once('@')
        .map_or((false, name), |(_, host)| (true, host));
    let is_wildcard = host.contains('*');
    let (label, base) = match is_wildcard {
        true => host.split_once('.').unwrap_or((host, "")),
        false => ("", host),
    };
    let is_sound_wildcard = !is_email && host.matches('*').count() == 1 && label.contains('*');
    if host.contains('@')
        || (is_wildcard && !(is_sound_wildcard && role.flag("allow_wildcard_certificates")))
    {
        return false;
    }
    let is_valid = (base.is_empty() || to_ascii(base).is_some_and(|it| is_host(&it)))
        && label
            .split('*')
            .all(|part| part.is_empty() || is_label(part));
    if role.flag("enforce_hostnames") && !is_valid {
        return false;
    }
    let is_below = |domain: &str| {
        let is_inside = base
            .strip_suffix(domain)
            .is_some_and(|it| it.ends_with('.'));
        role.flag("allow_subdomains")
            && (is_inside || (is_wildcard && base.eq_ignore_ascii_case(domain)))
    };
    let is_local = ["localhost", "localdomain"]
        .into_iter()
        .any(|it| base == it || (is_below(it) && base.ends_with(it)));
    let fits = |domain: &String| {
        (role.flag("allow_bare_domains")
            && [name, host]
                .iter()
                .any(|it| it.eq_ignore_ascii_case(domain)))
            || is_below(domain)
            || (role.flag("allow_glob_domains")
                && domain.contains('*')
                && glob::matches(domain, name))
    };
    role.flag("allow_any_name")
        || (role.flag("allow_localhost") && is_local)
        || domains.iter().any(fits)
}

/// Punycode without any mapping. `None` if the result does not fit into the DNS.
pub(super) fn to_ascii(name: &str) -> Option<String> {
    const NAME_BYTES_MAX: usize = 253;
    let label = |label: &str| {
        let label = match label.strip_prefix("xn--") {
            Some(encoded) => {
                idna::punycode::decode_to_string(encoded).filter(|it| !it.is_ascii())?
            }
            None => label.to_owned(),
        };
        let encoded = match label.is_ascii() {
            true => label,
            false => format!("xn--{}", idna::punycode::encode_str(&label)?),
        };
        (1..=63).contains(&encoded.len()).then_some(encoded)
    };
    let labels = Some(name)
        .filter(|it| it.len() <= 4 * NAME_BYTES_MAX)?
        .split('.');
    let ascii = labels.map(label).collect::<Option<Vec<_>>>()?.join(".");
    (ascii.len() <= NAME_BYTES_MAX).then_some(ascii)
}

pub(super) fn is_host(name: &str) -> bool {
    name.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    !label.is_empty() && label.bytes().all(is_allowed) && label.trim_matches('-') == label
}

/// An absolute URI that Go's parser would accept in a certificate.
fn is_uri(text: &str) -> bool {
    let is_escape =
        |rest: &str| rest.len() >= 2 && rest.bytes().take(2).all(|it| it.is_ascii_hexdigit());
    let is_plain =
        text.bytes().all(|byte| byte.is_ascii_graphic()) && text.split('%').skip(1).all(is_escape);
    let has_labels = |url: url::Url| {
        url.host_str()
            .is_none_or(|host| host.split('.').all(|it| !it.is_empty()))
    };
    is_plain && url::Url::parse(text).is_ok_and(has_labels)
}
