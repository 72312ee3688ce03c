//! Mutual TLS between peers, with the certificates of the keyring pinned.
//!
//! TLS 1.3 only. A peer is whoever proves possession of the private key of a
//! certificate that is, byte for byte, in the keyring. Names, issuers and
//! validity times are not looked at: a clock that runs ahead must not cut a
//! cluster apart. Sessions are never resumed, for a resumed one would outlive
//! a key taken out of the keyring.

use std::sync::Arc;

use aws_lc_rs::signature::{ECDSA_P521_SHA512_ASN1_SIGNING, EcdsaKeyPair};
use holdfast_tls::{Pinned, Verifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::aws_lc_rs::sign::any_ecdsa_type;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, Error, ServerConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::membership::decimal::SCALAR_BYTES;
use crate::membership::{Keyring, KeyringDigest, KeyringError, KeyringKey, PeerKeys};

pub use super::certificate::{GenerateError, generate_key, generate_keyring};
use super::inquiry;

/// What a connection is for, agreed on in the TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// Consensus messages.
    Raft,
    /// A snapshot on its way.
    Snapshot,
    /// Requests forwarded to the leader.
    Forward,
}

impl Service {
    /// Every service.
    pub const ALL: [Self; 3] = [Self::Raft, Self::Snapshot, Self::Forward];

    /// Its names in the TLS handshake, the newest version first.
    #[must_use]
    pub fn alpn(self) -> &'static [&'static [u8]] {
        match self {
            Self::Raft => &[b"holdfast-raft/1"],
            Self::Snapshot => &[b"holdfast-snapshot/1"],
            Self::Forward => &[VOUCHING, b"holdfast-forward/1"],
        }
    }

    /// The service of a name, if it is one.
    #[must_use]
    pub fn of_alpn(name: &[u8]) -> Option<Self> {
        let mut services = Self::ALL.into_iter();
        services.find(|service| service.alpn().contains(&name))
    }
}

/// Whoever forwards requests by this version passes on no header that is a
/// node's word between nodes. Before, it could be a client's.
pub(super) const VOUCHING: &[u8] = b"holdfast-forward/2";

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
    loaded: watch::Sender<Option<Arc<LoadedKeyring>>>,
}

/// Configurations made from one keyring.
#[derive(Debug)]
pub(super) struct LoadedKeyring {
    /// What they were made from.
    pub(super) keys: PeerKeys,
    pub(super) digest: KeyringDigest,
    pub(super) server: Arc<ServerConfig>,
    clients: [Arc<ClientConfig>; 3],
    pub(super) server_name: ServerName<'static>,
    /// For peers with another keyring.
    pub(super) inquiry: inquiry::Configs,
    pins: Arc<Verifier<Pinned>>,
    active: Vec<u8>,
}

impl LoadedKeyring {
    pub(super) fn client(&self, service: Service) -> Arc<ClientConfig> {
        Arc::clone(&self.clients[service as usize])
    }

    /// Whether whoever shows this certificate belongs to the cluster.
    pub(super) fn accepts(&self, certificate: &[u8]) -> bool {
        self.pins.policy.find(certificate).is_ok()
    }

    /// Whether this is the certificate that peers are called with.
    pub(super) fn dials_with(&self, certificate: &[u8]) -> bool {
        self.active == certificate
    }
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
        let loaded = load(&Keyring::parse(&keys.keyring)?, keys)?;
        Ok(self.loaded.send_if_modified(|present| {
            let is_late = |present: &Arc<LoadedKeyring>| loaded.keys.as_of < present.keys.as_of;
            if present.as_ref().is_some_and(is_late) {
                return false;
            }
            *present = Some(Arc::new(loaded));
            true
        }))
    }

    /// Refuses every handshake from now on.
    pub fn clear(&self) {
        self.loaded.send_replace(None);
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
        self.loaded.borrow().clone()
    }

    /// Waits for a keyring of which this is true.
    pub(super) async fn until(&self, is_so: impl Fn(&LoadedKeyring) -> bool) {
        let mut loaded = self.loaded.subscribe();
        let is_so = |loaded: &Option<Arc<LoadedKeyring>>| loaded.as_deref().is_some_and(&is_so);
        // It cannot end before: the sender is here.
        let _ = loaded.wait_for(is_so).await;
    }
}

fn load(keyring: &Keyring, keys_of: PeerKeys) -> Result<LoadedKeyring, TlsError> {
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

    let client = |service: Service| {
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(pins.clone())
            .with_client_cert_resolver(Arc::new(ActiveKey(Arc::clone(&active))));
        config.alpn_protocols = names(service).collect();
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    };
    let configure =
        |result: Result<Arc<ClientConfig>, Error>| result.map_err(TlsError::Configuration);
    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(TlsError::Configuration)?
        .with_client_cert_verifier(pins.clone())
        .with_cert_resolver(Arc::new(KeyByName {
            keys,
            active: Arc::clone(&active),
        }));
    server.alpn_protocols = Service::ALL.into_iter().flat_map(names).collect();
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    let configs = inquiry::Configs::new(&provider, &active).map_err(TlsError::Configuration)?;
    Ok(LoadedKeyring {
        keys: keys_of,
        digest: keyring.digest(),
        inquiry: configs,
        active: active.cert[0].to_vec(),
        pins: Arc::clone(&pins),
        server: Arc::new(server),
        clients: [
            configure(client(Service::Raft))?,
            configure(client(Service::Snapshot))?,
            configure(client(Service::Forward))?,
        ],
        server_name,
    })
}

fn names(service: Service) -> impl Iterator<Item = Vec<u8>> {
    service.alpn().iter().map(|name| name.to_vec())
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

/// The server's choice: the key the client named, else the active one (the
/// client may have a keyring that is newer or older by one rotation).
#[derive(Debug)]
struct KeyByName {
    keys: Vec<(String, Arc<CertifiedKey>)>,
    active: Arc<CertifiedKey>,
}

impl ResolvesServerCert for KeyByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = hello.server_name().and_then(|name| {
            self.keys
                .iter()
                .find(|(id, _)| id == name)
                .map(|(_, key)| Arc::clone(key))
        });
        named.or_else(|| Some(Arc::clone(&self.active)))
    }
}

/// The client's only certificate.
#[derive(Debug)]
struct ActiveKey(Arc<CertifiedKey>);

impl ResolvesClientCert for ActiveKey {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }

    fn has_certs(&self) -> bool {
        true
    }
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
    fn services_are_told_apart_by_name() {
        for service in Service::ALL {
            for name in service.alpn() {
                assert_eq!(Service::of_alpn(name), Some(service));
            }
        }
        assert_eq!(Service::of_alpn(b"raft_storage_v1"), None);
    }

    #[tokio::test]
    async fn newest_version_that_both_know_is_spoken() {
        let tls = PeerTls::new(REAL.to_vec().into()).expect("usable");
        let loaded = tls.loaded().expect("loaded");
        let old: &[u8] = b"holdfast-forward/1";
        for (known, spoken) in [(Service::Forward.alpn(), VOUCHING), (&[old], old)] {
            let mut client = ClientConfig::clone(&loaded.client(Service::Forward));
            client.alpn_protocols = known.iter().map(|name| name.to_vec()).collect();
            let (here, there) = tokio::io::duplex(1 << 16);
            let dialled = tokio_rustls::TlsConnector::from(Arc::new(client))
                .connect(loaded.server_name.clone(), here);
            let accepted =
                tokio_rustls::TlsAcceptor::from(Arc::clone(&loaded.server)).accept(there);
            let (dialled, accepted) = tokio::join!(dialled, accepted);
            let (dialled, accepted) = (dialled.expect("dials"), accepted.expect("accepts"));
            assert_eq!(dialled.get_ref().1.alpn_protocol(), Some(spoken));
            assert_eq!(accepted.get_ref().1.alpn_protocol(), Some(spoken));
        }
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
