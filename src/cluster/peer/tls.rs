//! Mutual TLS between peers, with the certificates of the keyring pinned.
//!
//! TLS 1.3 only. A peer is whoever proves possession of the private key of a
//! certificate that is, byte for byte, in the keyring. Names, issuers and
//! validity times are not looked at: a clock that runs ahead must not cut a
//! cluster apart. Sessions are never resumed, for a resumed one would outlive
//! a key taken out of the keyring.

use std::sync::{Arc, Mutex};

use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1_SIGNING, EcdsaKeyPair};
use holdfast_node::lock::Lock;
pub use holdfast_node::transport::Service;
use holdfast_node::transport::{Certificates, Credentials, SharedKeys, TlsConfigs};
use holdfast_tls::{Pinned, Verifier};
use rustls::Error;
use rustls::crypto::aws_lc_rs::sign::any_ecdsa_type;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use zeroize::Zeroizing;

pub use super::certificate::{GenerateError, generate_key, generate_keyring};
use super::inquiry;
use crate::membership::decimal::SCALAR_BYTES;
use crate::membership::{Keyring, KeyringError, KeyringKey, PeerKeys};

/// A keyring that cannot be used for TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// Not a keyring.
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    /// Numbers that are no P-521 key pair.
    #[error("load raft TLS key {id}: not a P-521 key pair")]
    KeyPair {
        /// Which key.
        id: String,
    },
    /// A certificate that does not parse or belongs to another key.
    #[error("load raft TLS key {id}: certificate and private key do not match")]
    Certificate {
        /// Which key.
        id: String,
        /// The library's word.
        #[source]
        source: Error,
    },
    /// An id that cannot be a server name.
    #[error("load raft TLS key: its id is not a DNS name")]
    ServerName,
    /// The TLS library refuses the configuration.
    #[error("failed to configure raft TLS")]
    Configuration(#[source] Error),
}

/// The peers' TLS, replaceable while connections are made. Empty until a
/// keyring is loaded: then every handshake is refused.
#[derive(Debug, Default)]
pub struct PeerTls {
    /// Held while `credentials` change, so that both come from one keyring.
    loaded: Mutex<Option<Arc<LoadedKeyring>>>,
    credentials: Arc<Credentials>,
}

/// Configurations made from one keyring.
#[derive(Debug)]
pub(super) struct LoadedKeyring {
    /// What they were made from.
    pub(super) keys: PeerKeys,
    pub(super) server_name: ServerName<'static>,
    /// For peers with another keyring.
    pub(super) inquiry: inquiry::Configs,
}

impl PeerTls {
    /// TLS with these keys.
    ///
    /// # Errors
    /// The keyring does not parse, or holds a key that does not fit its
    /// certificate.
    pub fn new(keys: PeerKeys) -> Result<Self, TlsError> {
        let tls = Self::default();
        tls.install(keys)?;
        Ok(tls)
    }

    /// Uses these keys from the next handshake on, unless the present ones were
    /// read later; whether they are in use now. Connections made with a key
    /// that is gone end soon.
    ///
    /// # Errors
    /// As [`PeerTls::new`]; the previous keyring then stays in use.
    pub fn install(&self, keys: PeerKeys) -> Result<bool, TlsError> {
        let (loaded, configs) = load(&Keyring::parse(&keys.keyring)?, keys)?;
        let mut present = self.loaded.locked();
        if present.iter().any(|it| loaded.keys.as_of < it.keys.as_of) {
            return Ok(false);
        }
        *present = Some(Arc::new(loaded));
        TlsConfigs::install(Some(configs), &self.credentials);
        Ok(true)
    }

    /// Refuses every handshake from now on.
    pub fn clear(&self) {
        let mut present = self.loaded.locked();
        *present = None;
        TlsConfigs::install(None, &self.credentials);
    }

    /// What was installed last, if anything is.
    #[must_use]
    pub fn keys(&self) -> Option<PeerKeys> {
        self.loaded().map(|loaded| loaded.keys.clone())
    }

    /// Names the key that peers are called with.
    #[must_use]
    pub fn active_key(&self) -> Option<String> {
        let loaded = self.loaded()?;
        Some(loaded.server_name.to_str().into_owned())
    }

    pub(super) fn loaded(&self) -> Option<Arc<LoadedKeyring>> {
        self.loaded.locked().clone()
    }

    pub(crate) fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.credentials)
    }
}

fn load(keyring: &Keyring, keys_of: PeerKeys) -> Result<(LoadedKeyring, TlsConfigs), TlsError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let keys = keyring
        .keys
        .iter()
        .map(|key| Ok((key.id.clone(), Arc::new(certified(key)?))))
        .collect::<Result<Vec<_>, TlsError>>()?;
    let active = keys
        .iter()
        .find(|(id, _)| *id == keyring.active_key_id)
        .map(|(_, key)| Arc::clone(key))
        .ok_or(KeyringError::NoActiveKey)?;
    let server_name =
        ServerName::try_from(keyring.active_key_id.clone()).map_err(|_| TlsError::ServerName)?;
    let certificates = keyring.keys.iter().map(|key| key.certificate.clone());
    let pins = Verifier::for_peers(Pinned(certificates.collect()));
    let active_name = server_name.clone();
    let loaded = LoadedKeyring {
        keys: keys_of,
        server_name,
        inquiry: inquiry::Configs::new(&provider, &active).map_err(TlsError::Configuration)?,
    };
    let configs = TlsConfigs::new(Certificates {
        active,
        server_verifier: pins.clone(),
        client_verifier: pins,
        shared: Some(SharedKeys { active_name, keys }),
        fingerprint: keyring.digest().0,
    });
    Ok((loaded, configs.map_err(TlsError::Configuration)?))
}

fn certified(key: &KeyringKey) -> Result<CertifiedKey, TlsError> {
    let bad_pair = || TlsError::KeyPair { id: key.id.clone() };
    let mut point = Vec::with_capacity(1 + 2 * SCALAR_BYTES);
    point.push(0x04);
    point.extend_from_slice(key.x.as_be_bytes());
    point.extend_from_slice(key.y.as_be_bytes());
    let pair = EcdsaKeyPair::from_private_key_and_public_key(
        &ECDSA_P521_SHA512_ASN1_SIGNING,
        key.d.as_be_bytes(),
        &point,
    )
    .map_err(|_| bad_pair())?;
    let document = pair.to_pkcs8v1().map_err(|_| bad_pair())?;
    let pkcs8 = Zeroizing::new(document.as_ref().to_vec());
    let der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(pkcs8.as_slice()));
    let signer = any_ecdsa_type(&der).map_err(|_| bad_pair())?;
    let certified = CertifiedKey::new(vec![CertificateDer::from(key.certificate.clone())], signer);
    certified
        .keys_match()
        .map_err(|source| TlsError::Certificate {
            id: key.id.clone(),
            source,
        })?;
    Ok(certified)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogIndex;

    const REAL: &[u8] = include_bytes!("../membership/testdata/openbao-2.7.2-keyring.json");

    fn generated() -> Keyring {
        Keyring::parse(&generate_keyring().expect("generates")).expect("parses")
    }

    #[test]
    fn keyring_of_a_real_openbao_can_be_used() {
        let tls = PeerTls::new(REAL.to_vec().into()).expect("usable");
        let loaded = tls.loaded().expect("loaded");
        let name = loaded.server_name.to_str().into_owned();
        assert_eq!(name, "raft-cefbf884-4df5-2f9c-b85e-499eb8cbd549");
    }

    #[test]
    fn certificate_of_another_key_is_refused_and_the_old_keyring_stays() {
        let (mut keyring, other) = (generated(), generated());
        keyring.keys[0].certificate = other.keys[0].certificate.clone();
        let tls = PeerTls::new(REAL.to_vec().into()).expect("usable");
        let error = tls
            .install(keyring.to_stored().to_vec().into())
            .expect_err("mismatch");
        assert!(matches!(error, TlsError::Certificate { .. }), "{error}");
        let name = tls.loaded().expect("still loaded").server_name.clone();
        assert!(name.to_str().starts_with("raft-cefbf884"));
    }

    #[test]
    fn keyring_that_was_read_earlier_changes_nothing() {
        let keys = |as_of| PeerKeys {
            as_of: LogIndex(as_of),
            ..PeerKeys::from(generated().to_stored().to_vec())
        };
        let tls = PeerTls::new(keys(5)).expect("usable");
        let (used, late) = (tls.active_key(), keys(4));
        assert!(!tls.install(late).expect("usable"));
        assert_eq!(tls.active_key(), used);
        assert!(tls.install(keys(5)).expect("usable"));
        assert_ne!(tls.active_key(), used);
    }

    #[test]
    fn numbers_that_are_no_key_pair_are_refused() {
        let (mut keyring, other) = (generated(), generated());
        keyring.keys[0].d = other.keys[0].d.clone();
        let error = PeerTls::new(keyring.to_stored().to_vec().into()).expect_err("no pair");
        assert!(matches!(error, TlsError::KeyPair { .. }), "{error}");
    }

    #[test]
    fn debug_shows_no_key() {
        let tls = PeerTls::new(REAL.to_vec().into()).expect("usable");
        let secret = Keyring::parse(REAL).expect("parses").keys[0].d.to_decimal();
        let shown = format!("{tls:?}");
        assert!(!shown.contains(&secret[..20]));
        assert!(!shown.contains(&hex::encode(&REAL[..8])));
    }
}
