//! Certificate signing requests.

use x509_cert::der::oid::AssociatedOid as _;
use x509_cert::der::{Any, Decode as _};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::name::Name;
use x509_cert::request::{CertReq, ExtensionReq};

use super::role::Role;
use crate::crypto::x509::{Signature, signed_fields};
use crate::crypto::{KeyKind, PublicKey, from_pem};
use crate::logical::{VaultError, bad};

const BYTES_MAX: usize = 64 << 10;

pub(super) struct Csr {
    der: Vec<u8>,
    pub(super) subject: Name,
    pub(super) encoded_subject: Any,
    pub(super) key: PublicKey,
    pub(super) extensions: Vec<Extension>,
    pub(super) alt_names: Vec<GeneralName>,
}

impl Csr {
    pub(super) fn parse(text: &str) -> Result<Self, VaultError> {
        let blocks = if text.len() <= BYTES_MAX {
            from_pem(text)?
        } else {
            Vec::new()
        };
        let Some((_, der)) = blocks
            .first()
            .filter(|(_, der)| crate::crypto::x509::is_cheap_to_parse(der))
        else {
            return bad(
                "csr must be a PEM certificate request of at most 64 KiB, with small sets of attributes",
            );
        };
        let unreadable =
            |error| VaultError::BadRequest(format!("failed to parse the CSR: {error}"));
        let info = CertReq::from_der(der).map_err(unreadable)?.info;
        let mut extensions: Vec<Extension> = Vec::new();
        for attribute in info
            .attributes
            .iter()
            .filter(|it| it.oid == ExtensionReq::OID)
        {
            for value in attribute.values.iter() {
                extensions.extend(value.decode_as::<Vec<Extension>>().map_err(unreadable)?);
            }
        }
        let mut ids = Vec::from_iter(extensions.iter().map(|it| it.extn_id));
        ids.sort_unstable();
        if ids.windows(2).any(|pair| pair[0] == pair[1]) {
            return bad("the CSR requests an extension twice");
        }
        let alt_names = extensions
            .iter()
            .find(|it| it.extn_id == SubjectAltName::OID);
        let alt_names = alt_names.map(|it| SubjectAltName::from_der(it.extn_value.as_bytes()));
        Ok(Self {
            der: der.to_vec(),
            key: PublicKey::of(&info.public_key)?,
            subject: info.subject,
            encoded_subject: signed_fields(der)?.swap_remove(1),
            alt_names: alt_names
                .transpose()
                .map_err(unreadable)?
                .unwrap_or_default()
                .0,
            extensions,
        })
    }

    pub(super) fn check_key(&self, role: &Role) -> Result<(), VaultError> {
        let (wanted, bits_min) = (role.text("key_type"), role.number("key_bits") as usize);
        let (name, bits) = match self.key.kind {
            KeyKind::Rsa(..2048) => {
                return bad("RSA keys < 2048 bits are unsafe and not supported");
            }
            KeyKind::Rsa(bits) => ("rsa", bits),
            KeyKind::Ec(curve) => ("ec", curve.bits()),
            KeyKind::Ed25519 => ("ed25519", usize::MAX),
        };
        match wanted {
            "any" => Ok(()),
            _ if wanted != name => bad(format!("role requires keys of type {wanted}")),
            _ if bits < bits_min => bad(format!(
                "role requires a minimum of a {bits_min}-bit key, but CSR's key is {bits} bits"
            )),
            _ => Ok(()),
        }
    }

    /// Takes a core for a moment.
    pub(super) fn check_signature(&self) -> Result<(), VaultError> {
        match Signature::of(&self.der, &self.key)?.is_by(&self.key)? {
            true => Ok(()),
            false => bad("request signature invalid"),
        }
    }
}
