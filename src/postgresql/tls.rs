//! TLS towards the database, with certificates checked as `sslmode` says.

use std::path::Path;
use std::sync::Arc;

use holdfast_formats::text;
use holdfast_tls::{Policy, Presented, Signed, Verifier, algorithms, legacy, pem};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use rustls_pki_types::CertificateDer;

use super::address::{Check, Tls};

/// The client's side of TLS.
///
/// # Errors
/// A file that cannot be read or holds something else; by its name.
pub(super) fn configure(tls: &Tls) -> Result<ClientConfig, String> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let versions: Vec<_> = [(3, &rustls::version::TLS13), (2, &rustls::version::TLS12)]
        .into_iter()
        .filter_map(|(minor, version)| tls.versions.contains(&minor).then_some(version))
        .collect();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions)
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Verifier::new(SslMode::new(tls, provider)?));
    let mut config = match &tls.identity {
        Some((chain, key)) => builder.with_client_cert_resolver(Arc::new(identity(chain, key)?)),
        None => builder.with_no_client_auth(),
    };
    config.enable_sni = tls.sends_sni;
    if tls.is_direct {
        config.alpn_protocols = vec![b"postgresql".to_vec()];
    }
    Ok(config)
}

/// Like rustls' `with_client_auth_cert`, but also accepts X.509 v1.
fn identity(chain: &Path, key: &Path) -> Result<SingleCertAndKey, String> {
    let failed = |error: Error| format!("sslcert and sslkey: {error}");
    let chain = read_certificates(chain)?;
    let key = read(key, pem::private_key)?;
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).map_err(failed)?;
    let leaf = legacy::parse(&chain[0]).map_err(failed)?;
    if key.public_key().as_deref() != Some(leaf.public_key().raw) {
        return Err("sslkey does not match sslcert".to_owned());
    }
    Ok(CertifiedKey::new(chain, key).into())
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    read(path, |text| match pem::certificates(text)? {
        none if none.is_empty() => Err("the file contains no certificate".to_owned()),
        chain => Ok(chain),
    })
}

fn read<T>(path: &Path, parse: fn(&str) -> Result<T, String>) -> Result<T, String> {
    let text = text::read(path).map_err(|error| error.to_string());
    let parsed = text.and_then(|text| parse(&text));
    parsed.map_err(|reason| format!("{}: {reason}", path.display()))
}

#[derive(Debug)]
struct SslMode {
    check: Check,
    /// Of `sslrootcert`: a server may show one of these itself, as self-signed
    /// ones do.
    named: Vec<CertificateDer<'static>>,
    issuers: Option<Arc<WebPkiServerVerifier>>,
}

impl SslMode {
    fn new(tls: &Tls, provider: Arc<CryptoProvider>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        let named = match &tls.roots {
            Some(path) => read_certificates(path)?,
            None => Vec::new(),
        };
        match tls.roots {
            Some(_) => {
                let (_added, _ignored) = roots.add_parsable_certificates(named.iter().cloned());
            }
            None => roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned()),
        }
        // Without a name check, any certificate from a company's authority would pass.
        if tls.roots.is_none() && matches!(tls.check, Check::Name) {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        // None at all: only the named certificates themselves are accepted.
        let issuers = (!roots.is_empty()).then(|| {
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .build()
        });
        let issuers = issuers.transpose().map_err(|error| error.to_string())?;
        Ok(Self {
            check: tls.check,
            named,
            issuers,
        })
    }
}

impl Policy for SslMode {
    fn check(&self, presented: &Presented<'_>) -> Result<(), Error> {
        let Presented {
            certificate,
            intermediates,
            name,
            now,
        } = *presented;
        if self.check == Check::Nothing {
            return Ok(());
        }
        if self.named.iter().any(|named| named == certificate) {
            if self.check == Check::Name {
                let parsed = ParsedCertificate::try_from(certificate)?;
                rustls::client::verify_server_name(&parsed, name)?;
            }
            return Ok(());
        }
        if let Some(leaf) = legacy::version_1(certificate) {
            if self.check == Check::Name {
                let reason = "verify-full needs a subjectAltName, which X.509 v1 cannot carry";
                return Err(Error::General(reason.to_owned()));
            }
            legacy::verify_issuer(&leaf, &self.named, algorithms().all, now)?;
            return Ok(());
        }
        let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let issuers = self.issuers.as_ref().ok_or(unknown)?;
        match issuers.verify_server_cert(certificate, intermediates, name, &[], now) {
            // Names are looked at last: all else was right.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.check == Check::Issuer => Ok(()),
            verified => verified.map(drop),
        }
    }

    fn check_legacy_signature(&self, signed: &Signed<'_>) -> Option<Result<(), Error>> {
        legacy::check_signature(signed)
    }
}
