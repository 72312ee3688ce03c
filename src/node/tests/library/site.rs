//! The files and the address of a test's nodes.

use std::net::TcpListener;

use holdfast_node::{Options, TlsFiles};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// A folder with TLS files, and a loopback address that no other test uses.
pub struct Site(pub tempfile::TempDir, String);

impl Site {
    pub fn new(number: u8) -> Self {
        let site = Self(tempfile::tempdir().unwrap(), format!("127.56.0.{number}"));
        let ca = authority();
        site.write("ca", &ca.pem());
        site.issue(&ca);
        site
    }

    /// Replaces the certificate and the key.
    pub fn issue(&self, ca: &CertifiedIssuer<KeyPair>) {
        let (key, params) = (
            KeyPair::generate().unwrap(),
            CertificateParams::new([self.1.clone()]),
        );
        self.write("cert", &params.unwrap().signed_by(&key, ca).unwrap().pem());
        self.write("key", &key.serialize_pem());
    }

    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.path().join(name), text).unwrap();
    }

    /// Each call chooses another port.
    pub fn options(&self, name: &str) -> Options {
        let path = |name| self.0.path().join(name);
        let address = TcpListener::bind((&*self.1, 0))
            .unwrap()
            .local_addr()
            .unwrap();
        let tls = TlsFiles::new(path("ca"), path("cert"), path("key"));
        let mut options = Options::new(name, path(name), &address.to_string(), tls);
        options.snapshot_entries = 4;
        options
    }
}

pub fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "CA");
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}
