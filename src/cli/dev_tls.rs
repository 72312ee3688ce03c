//! `server -dev-tls`: a certificate for one run, in files with Vault's names.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, ensure};
use chrono::{DateTime, Datelike as _, Utc};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, date_time_ymd,
};
use tempfile::TempDir;

use crate::http::tls::{TlsFiles, TlsVersion};

const NAMES: [&str; 3] = ["vault-ca.pem", "vault-cert.pem", "vault-key.pem"];
/// Marks the files that a later run may replace. PEM readers skip it.
const HEADER: &str = "Written by holdfast server -dev-tls\n";

/// Removes its files when it is dropped.
pub(super) struct DevTls {
    /// In the order of [`NAMES`].
    paths: [PathBuf; 3],
    _temporary: Option<TempDir>,
}

impl DevTls {
    /// The certificate is for loopback and `hosts`.
    pub fn create(folder: Option<&Path>, hosts: &[String]) -> anyhow::Result<Self> {
        let (folder, temporary) = match folder {
            Some(folder) => (folder.to_owned(), None),
            None => {
                let temporary = TempDir::with_prefix("holdfast-tls-")?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        let paths = NAMES.map(|name| folder.join(name));
        for path in paths.iter().filter(|it| it.exists()) {
            let is_ours = fs::read(path).is_ok_and(|it| it.starts_with(HEADER.as_bytes()));
            ensure!(
                is_ours,
                "{} exists: choose another -dev-tls-cert-dir",
                path.display()
            );
        }
        let created = Self {
            paths,
            _temporary: temporary,
        };
        let modes = [0o644, 0o644, 0o600];
        for ((path, pem), mode) in created.paths.iter().zip(issue(hosts)?).zip(modes) {
            let mut options = OpenOptions::new();
            let file = options
                .write(true)
                .create(true)
                .truncate(true)
                .mode(mode)
                .open(path);
            let written = file.and_then(|mut file| write!(file, "{HEADER}{pem}"));
            written.with_context(|| format!("write {}", path.display()))?;
        }
        Ok(created)
    }

    pub fn authority(&self) -> &Path {
        &self.paths[0]
    }

    pub fn files(&self) -> TlsFiles {
        let [_, certificate, key] = self.paths.clone();
        TlsFiles {
            certificate,
            key,
            client_authorities: None,
            client_certificate_required: false,
            version_min: TlsVersion::default(),
        }
    }
}

impl Drop for DevTls {
    fn drop(&mut self) {
        for path in &self.paths {
            let _ = fs::remove_file(path);
        }
    }
}

/// The contents of [`NAMES`].
fn issue(hosts: &[String]) -> anyhow::Result<[String; 3]> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    (authority.distinguished_name).push(DnType::CommonName, "Holdfast development CA");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;

    let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let mut server = CertificateParams::new([&loopback, hosts].concat())?;
    server
        .distinguished_name
        .push(DnType::CommonName, "localhost");
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    server.use_authority_key_identifier_extension = true;
    // macOS refuses a certificate that is valid for more than 825 days.
    let today = DateTime::<Utc>::from(SystemTime::now());
    let month = |years| date_time_ymd(today.year() + years, today.month() as u8, 1);
    (server.not_before, server.not_after) = (month(-1), month(1));
    let key = KeyPair::generate()?;
    let certificate = server.signed_by(&key, &authority)?.pem();
    Ok([authority.pem(), certificate, key.serialize_pem()])
}
