//! Changes a mount's issuers and keys together, so that their links and chains stay consistent.

use std::sync::Arc;

use serde_json::json;
use x509_cert::ext::pkix::KeyUsage;

use super::crl::note_change;
use super::issuers::{
    CRL_SIGNING, DEFAULT_ISSUER, DEFAULT_KEY, Defaults, ISSUING, Issuer, Key, Named, OCSP_SIGNING,
    is_default,
};
use super::key_type_name;
use crate::crypto::x509::Certificate;
use crate::crypto::{PrivateKey, to_pem};
use crate::logical::{Context, Storage, VaultError, bad, is_generic_name};
use crate::stored::{Stored, time_text};

/// Chains are built by comparing every pair.
const ISSUERS_MAX: usize = 500;

/// The issuers or the keys of a mount.
pub(super) struct Collection<T> {
    pub(super) items: Vec<T>,
    pub(super) defaults: Defaults,
    before: Vec<Arc<T>>,
}

impl<T: Named + Clone> Collection<T> {
    async fn load(storage: &dyn Storage) -> Result<Self, VaultError> {
        let before = T::all(storage).await?;
        Ok(Self {
            items: before.iter().map(|it| T::clone(it)).collect(),
            defaults: Defaults::get_for_update(storage, T::DEFAULT)
                .await?
                .unwrap_or_default(),
            before,
        })
    }

    pub(super) fn position(&self, reference: &str) -> Option<usize> {
        let id = if is_default(reference) {
            &self.defaults.default
        } else {
            reference
        };
        let by = |part: fn(&T) -> &str| {
            self.items
                .iter()
                .position(|it| !id.is_empty() && part(it) == id)
        };
        by(T::id).or_else(|| by(T::name))
    }

    pub(super) fn get(&mut self, reference: &str) -> Result<&mut T, VaultError> {
        let position = self
            .position(reference)
            .ok_or_else(|| T::missing(reference))?;
        Ok(&mut self.items[position])
    }

    /// Fails unless the item `id`, which is empty for a new one, may have `name`.
    pub(super) fn check_name(&self, name: &str, id: &str) -> Result<(), VaultError> {
        match self.position(name) {
            _ if name.is_empty() => Ok(()),
            _ if is_default(name) || !is_generic_name(name) => {
                bad(format!("invalid {} name {name:?}", T::KIND))
            }
            Some(other) if self.items[other].id() != id => {
                bad(format!("{} name already in use", T::KIND))
            }
            _ => Ok(()),
        }
    }

    fn save(&mut self, storage: &dyn Storage) {
        let path = |item: &T| format!("{}{}", T::FOLDER, item.id());
        for gone in self
            .before
            .iter()
            .filter(|old| self.items.iter().all(|it| it.id() != old.id()))
        {
            storage.delete(&path(gone));
        }
        for item in &self.items {
            let old = self.before.iter().find(|old| old.id() == item.id());
            if old.is_none_or(|old| json!(**old) != json!(item)) {
                item.put(storage, &path(item));
            }
        }
        if self.position("").is_none() {
            self.defaults.default.clear();
        }
    }
}

/// Every change rewrites the two entries for the defaults, so concurrent changes conflict.
pub(super) struct Inventory {
    pub(super) issuers: Collection<Issuer>,
    pub(super) keys: Collection<Key>,
}

impl Inventory {
    pub(super) async fn load(cx: &Context) -> Result<Self, VaultError> {
        Ok(Self {
            issuers: Collection::load(cx.storage()).await?,
            keys: Collection::load(cx.storage()).await?,
        })
    }

    /// Returns the key's id, and whether it is new.
    pub(super) fn add_key(
        &mut self,
        key: &Arc<PrivateKey>,
        name: &str,
    ) -> Result<(String, bool), VaultError> {
        let public = key.public_key()?;
        let is_same = |it: &&Key| {
            it.parsed()
                .and_then(|it| it.public_key())
                .is_ok_and(|it| it == public)
        };
        if let Some(present) = self.keys.items.iter().find(is_same) {
            return Ok((present.id.clone(), false));
        }
        self.keys.check_name(name, "")?;
        let ((label, der), id) = (key.traditional()?, uuid::Uuid::new_v4().to_string());
        if self.keys.defaults.default.is_empty() {
            self.keys.defaults.default.clone_from(&id);
        }
        for issuer in self
            .issuers
            .items
            .iter_mut()
            .filter(|it| it.key_id.is_empty())
        {
            if issuer
                .parsed()
                .is_ok_and(|it| it.tbs.subject_public_key_info == public.info)
            {
                issuer.key_id.clone_from(&id);
                if self.issuers.defaults.default.is_empty() {
                    self.issuers.defaults.default.clone_from(&issuer.id);
                }
            }
        }
        self.keys.items.push(Key {
            id: id.clone(),
            name: name.to_owned(),
            private_key_type: key_type_name(key.kind()).to_owned(),
            private_key: to_pem(label, &der).into(),
            parsed: Some(Arc::clone(key)).into(),
            ..Key::default()
        });
        Ok((id, true))
    }

    /// Returns the issuer's id, and whether it is new.
    pub(super) fn add_issuer(
        &mut self,
        cx: &Context,
        certificate: &Certificate,
        name: &str,
    ) -> Result<(String, bool), VaultError> {
        let is_same = |it: &&Issuer| it.parsed().is_ok_and(|it| it.der == certificate.der);
        if let Some(present) = self.issuers.items.iter().find(is_same) {
            return Ok((present.id.clone(), false));
        } else if !certificate.is_ca() {
            return bad("refusing to import a certificate that is not a CA's");
        } else if ISSUERS_MAX <= self.issuers.items.len() {
            return bad(format!("a mount holds at most {ISSUERS_MAX} issuers"));
        }
        self.issuers.check_name(name, "")?;
        let public = &certificate.tbs.subject_public_key_info;
        let fits = |it: &&Key| {
            it.parsed()
                .and_then(|it| it.public_key())
                .is_ok_and(|it| it.info == *public)
        };
        let signs_crls = certificate
            .extension::<KeyUsage>()
            .is_some_and(|it| it.crl_sign());
        let issuer = Issuer {
            id: uuid::Uuid::new_v4().to_string(),
            name: name.to_owned(),
            key_id: self
                .keys
                .items
                .iter()
                .find(fits)
                .map(|it| it.id.clone())
                .unwrap_or_default(),
            certificate: certificate.to_pem(),
            serial_number: certificate.serial(),
            usage: ISSUING | OCSP_SIGNING | if signs_crls { CRL_SIGNING } else { 0 },
            version: 1,
            other: [("last_modified".to_owned(), time_text(cx.now()).into())]
                .into_iter()
                .collect(),
            ..Issuer::default()
        };
        let (id, defaults) = (issuer.id.clone(), &mut self.issuers.defaults);
        if !issuer.key_id.is_empty()
            && (defaults.default.is_empty() || defaults.default_follows_latest_issuer)
        {
            defaults.default.clone_from(&id);
        }
        self.issuers.items.push(issuer);
        Ok((id, true))
    }

    pub(super) fn save(&mut self, cx: &Context) {
        let chains = Vec::from_iter(self.issuers.items.iter().map(|it| self.chain(it)));
        for (issuer, chain) in self.issuers.items.iter_mut().zip(chains) {
            issuer.ca_chain = chain;
        }
        let storage = cx.storage();
        self.issuers.save(storage);
        self.keys.save(storage);
        self.issuers.defaults.put(storage, DEFAULT_ISSUER);
        self.keys.defaults.put(storage, DEFAULT_KEY);
        note_change(storage);
    }

    /// The issuer, and then its parents on all paths, the nearest first.
    fn chain(&self, issuer: &Issuer) -> Vec<String> {
        let all = &self.issuers.items;
        if !issuer.manual_chain.is_empty() {
            let members = issuer
                .manual_chain
                .iter()
                .filter_map(|id| all.iter().find(|it| it.id == *id));
            return members.map(|it| it.certificate.clone()).collect();
        }
        let (mut chain, mut next) = (vec![issuer], 0);
        while let Some(Ok(child)) = chain.get(next).map(|it| it.parsed()) {
            for other in all {
                let is_new = chain.iter().all(|it| it.id != other.id);
                if is_new
                    && matches!(
                        other.parsed().and_then(|it| child.is_issued_by(&it)),
                        Ok(true)
                    )
                {
                    chain.push(other);
                }
            }
            next += 1;
        }
        chain.into_iter().map(|it| it.certificate.clone()).collect()
    }
}
