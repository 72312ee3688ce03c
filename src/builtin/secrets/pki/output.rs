//! Encodes certificates and keys as a request's `format` asks.

use serde_json::{Map, Value, json};

use super::issuers::Authority;
use super::key_type_name;
use crate::crypto::x509::Certificate;
use crate::crypto::{PrivateKey, to_base64, to_pem};
use crate::logical::{Fields, VaultError, bad, object};
use crate::stored::unix_seconds;

#[derive(Clone, Copy)]
pub(super) struct Format {
    is_der: bool,
    is_bundle: bool,
    is_pkcs8: bool,
    omits_roots: bool,
}

impl Format {
    pub(super) fn of(fields: Fields<'_>) -> Result<Self, VaultError> {
        let format = fields.text("format")?;
        if fields.has("format") && !["pem", "der", "pem_bundle"].contains(&&*format) {
            return bad("the \"format\" parameter must be \"pem\", \"der\", or \"pem_bundle\"");
        }
        Ok(Self {
            is_der: format == "der",
            is_bundle: format == "pem_bundle",
            is_pkcs8: fields.text("private_key_format")? == "pkcs8",
            omits_roots: fields.boolean("remove_roots_from_chain")? == Some(true),
        })
    }

    pub(super) fn encode(self, label: &str, der: &[u8]) -> String {
        match self.is_der {
            true => to_base64(der),
            false => to_pem(label, der).trim_end().to_owned(),
        }
    }

    /// Adds `key` to `shown`, and to the bundle in its field `bundle`.
    pub(super) fn add_key(
        self,
        shown: &mut Map<String, Value>,
        bundle: &str,
        key: &PrivateKey,
    ) -> Result<(), VaultError> {
        let (label, der) = match self.is_pkcs8 {
            true => ("PRIVATE KEY", key.pkcs8()?),
            false => key.traditional()?,
        };
        let text = self.encode(label, &der);
        if let Some(Value::String(bundle)) = shown.get_mut(bundle).filter(|_| self.is_bundle) {
            bundle.insert_str(0, &format!("{text}\n"));
        }
        shown.insert("private_key".to_owned(), text.into());
        shown.insert(
            "private_key_type".to_owned(),
            key_type_name(key.kind()).into(),
        );
        Ok(())
    }

    /// `issuer` is `None` for a root.
    pub(super) fn certificate(
        self,
        own: &Certificate,
        issuer: Option<&Authority>,
    ) -> Map<String, Value> {
        let encode = |it: &Certificate| self.encode("CERTIFICATE", &it.der);
        let mut shown = object(json!({
            "certificate": encode(own),
            "issuing_ca": encode(issuer.map_or(own, |it| &it.certificate)),
            "serial_number": own.serial(),
            "expiration": unix_seconds(own.not_after()),
        }));
        let Some(issuer) = issuer else { return shown };
        let chain = issuer.chain();
        let is_root = |it: &Certificate| it.tbs.issuer == it.tbs.subject;
        if self.is_bundle {
            let bundle = Vec::from_iter([own].into_iter().chain(chain).map(encode));
            shown.insert("certificate".to_owned(), bundle.join("\n").into());
        }
        let above = chain.iter().filter(|it| !(self.omits_roots && is_root(it)));
        let chain = Vec::from_iter(
            own.is_ca()
                .then_some(own)
                .into_iter()
                .chain(above)
                .map(encode),
        );
        if !chain.is_empty() {
            shown.insert("ca_chain".to_owned(), chain.into());
        }
        shown
    }
}
