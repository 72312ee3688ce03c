//! TLS of an API listener: files to a `rustls` configuration that can be
//! replaced while connections are open.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use holdfast_formats::text;
use holdfast_server::vault::ClientChain;
use holdfast_tls::client_auth::AnyUsageVerifier;
use holdfast_tls::{OptionalCertificate, Verifier, legacy, pem};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection};
use rustls_pki_types::CertificateDer;

/// The lowest protocol version taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// Which files a listener's TLS is made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// PEM, leaf first.
    pub certificate: PathBuf,
    /// PEM.
    pub key: PathBuf,
    /// PEM; clients may or must show a certificate signed by one of these.
    pub client_authorities: Option<PathBuf>,
    /// Clients without a certificate are refused.
    pub client_certificate_required: bool,
    /// The lowest version.
    pub version_min: TlsVersion,
}

/// Restrictions on the handshake. Names are Go's; an empty list is no restriction.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsOptions {
    pub(crate) without_tls13: bool,
    /// For TLS 1.2. As in Go, the suites of TLS 1.3 are fixed.
    pub(crate) cipher_suites: Vec<String>,
    pub(crate) key_exchanges: Vec<String>,
    /// Clients may present any certificate, and auth methods see it.
    pub(crate) passes_certificates: bool,
    /// How often the server reads the files again.
    pub(crate) reload_interval: Option<Duration>,
}

impl TlsOptions {
    fn provider(&self) -> Result<CryptoProvider, String> {
        let mut provider = aws_lc_rs::default_provider();
        if !self.cipher_suites.is_empty() {
            provider.cipher_suites.retain(|suite| {
                let name = suite.suite().as_str().unwrap_or_default();
                // Go also knows the ChaCha20 suites without their hash.
                let is_it =
                    |listed: &String| matches!(name.strip_prefix(listed), Some("" | "_SHA256"));
                suite.tls13().is_some() || self.cipher_suites.iter().any(is_it)
            });
        }
        if !self.key_exchanges.is_empty() {
            let group = |listed: &String| {
                let name = listed
                    .to_ascii_lowercase()
                    .replace("curve", "")
                    .replace('-', "");
                let name = if name.starts_with('p') {
                    format!("sec{name}r1")
                } else {
                    name
                };
                let mut groups = aws_lc_rs::ALL_KX_GROUPS.iter().copied();
                groups.find(|group| format!("{:?}", group.name()).eq_ignore_ascii_case(&name))
            };
            provider.kx_groups = self.key_exchanges.iter().filter_map(group).collect();
            if provider.kx_groups.is_empty() {
                return Err("tls_key_exchange_preferences names no supported key exchange".into());
            }
        }
        Ok(provider)
    }
}

/// Files that make no TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file that cannot be read or holds no PEM of that kind.
    #[error("failed to read {what} from {}: {reason}", path.display())]
    File {
        /// Certificate or key.
        what: &'static str,
        /// Which file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// Certificate and key do not fit, or an authority is unusable.
    #[error("failed to set up TLS with {}: {reason}", path.display())]
    Refused {
        /// The certificate file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
}

/// The current configuration of a listener.
pub struct ReloadableTls {
    files: TlsFiles,
    options: TlsOptions,
    current: ArcSwap<ServerConfig>,
}

impl ReloadableTls {
    /// Reads the files.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        Self::load_with(files, TlsOptions::default())
    }

    pub(crate) fn load_with(files: TlsFiles, options: TlsOptions) -> Result<Self, TlsError> {
        let current = ArcSwap::from_pointee(configuration(&files, &options)?);
        Ok(Self {
            files,
            options,
            current,
        })
    }

    /// Reads the files again; connections made from now on see what they hold.
    ///
    /// # Errors
    /// See [`TlsError`]; the old configuration stays.
    pub fn reload(&self) -> Result<(), TlsError> {
        self.current
            .store(Arc::new(configuration(&self.files, &self.options)?));
        Ok(())
    }

    /// For one new connection.
    #[must_use]
    pub fn current(&self) -> Arc<ServerConfig> {
        self.current.load_full()
    }

    /// The client's certificates, as far as they fit in a forwarded request.
    pub(super) fn client_chain(&self, connection: &ServerConnection) -> Option<ClientChain> {
        const CHAIN_BYTES_MAX: usize = 32 << 10;
        const CHAIN_LENGTH_MAX: usize = 8;
        let presented =
            (connection.peer_certificates()).filter(|_| self.options.passes_certificates)?;
        // The handshake has not checked the signature of any other key.
        presented
            .first()
            .filter(|leaf| legacy::has_verifiable_key(leaf))?;
        let mut bytes = 0;
        let kept = presented.iter().take(CHAIN_LENGTH_MAX).take_while(|der| {
            bytes += der.len();
            bytes <= CHAIN_BYTES_MAX
        });
        Some(kept.map(|der| der.to_vec()).collect())
    }
}

fn configuration(files: &TlsFiles, options: &TlsOptions) -> Result<ServerConfig, TlsError> {
    let refused = |reason: String| TlsError::Refused {
        path: files.certificate.clone(),
        reason,
    };
    let certificates = certificates(&files.certificate)?;
    let key = read("private key", &files.key, pem::private_key)?;
    let provider = Arc::new(options.provider().map_err(refused)?);
    let versions: &[&rustls::SupportedProtocolVersion] = match files.version_min {
        TlsVersion::Tls12 if options.without_tls13 => &[&rustls::version::TLS12],
        TlsVersion::Tls13 if options.without_tls13 => {
            return Err(refused(
                "tls_max_version is lower than tls_min_version".into(),
            ));
        }
        TlsVersion::Tls12 => rustls::ALL_VERSIONS,
        TlsVersion::Tls13 => &[&rustls::version::TLS13],
    };
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(versions)
        .map_err(|error| refused(error.to_string()))?;
    let builder = match &files.client_authorities {
        None if options.passes_certificates => {
            builder.with_client_cert_verifier(Verifier::new(OptionalCertificate))
        }
        None => builder.with_no_client_auth(),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for certificate in self::certificates(path)? {
                roots
                    .add(certificate)
                    .map_err(|error| refused(format!("{}: {error}", path.display())))?;
            }
            let roots = Arc::new(roots);
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider);
            let verifier = if files.client_certificate_required {
                verifier
            } else {
                verifier.allow_unauthenticated()
            };
            let strict = verifier
                .build()
                .map_err(|error| refused(error.to_string()))?;
            builder.with_client_cert_verifier(Arc::new(AnyUsageVerifier { strict, roots }))
        }
    };
    let mut configuration = builder
        .with_single_cert(certificates, key)
        .map_err(|error| refused(error.to_string()))?;
    configuration.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(configuration)
}

pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read("certificates", path, |text| {
        match pem::certificates(text)? {
            none if none.is_empty() => Err("the file contains no certificate".into()),
            certificates => Ok(certificates),
        }
    })
}

fn read<T>(
    what: &'static str,
    path: &Path,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, TlsError> {
    let text = text::read(path).map_err(|error| error.to_string());
    text.and_then(|text| parse(&text))
        .map_err(|reason| TlsError::File {
            what,
            path: path.to_owned(),
            reason,
        })
}
