//! ALPN, key rotation, and credentials from PEM files.

use std::fs;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::ClientConfig;
use tempfile::TempDir;
use tokio::io::AsyncReadExt;

use super::*;
use crate::transport::service::FORWARD_V2;

#[test]
fn alpn_names_identify_the_services() {
    for service in Service::ALL {
        for name in service.alpn() {
            assert_eq!(Service::of_alpn(name), Some(service));
        }
    }
    assert_eq!(Service::of_alpn(b"raft_storage_v1"), None);
}

#[tokio::test]
async fn newest_common_version_is_negotiated() {
    let loaded = configs(&[&key()]);
    let old: &[u8] = b"holdfast-forward/1";
    for (known, negotiated) in [(Service::Forward.alpn(), FORWARD_V2), (&[old], old)] {
        let mut client = ClientConfig::clone(&loaded.client(Service::Forward));
        client.alpn_protocols = known.iter().map(|name| name.to_vec()).collect();
        let (here, there) = tokio::io::duplex(1 << 16);
        let dialed = tokio_rustls::TlsConnector::from(Arc::new(client))
            .connect(loaded.server_name("").unwrap(), here);
        let accepted = tokio_rustls::TlsAcceptor::from(Arc::clone(&loaded.server)).accept(there);
        let (dialed, accepted) = tokio::join!(dialed, accepted);
        let (dialed, accepted) = (dialed.expect("dials"), accepted.expect("accepts"));
        assert_eq!(dialed.get_ref().1.alpn_protocol(), Some(negotiated));
        assert_eq!(accepted.get_ref().1.alpn_protocol(), Some(negotiated));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_closes_when_its_key_is_retired() {
    let (old, new) = (key(), key());
    let node = Setup::new(&old).start(1);
    let hello = Hello {
        node: NodeId(2),
        ..node.hello.clone()
    };
    let mut stream = connect_as(&node, &old, &hello).await;
    node.install(&[&new, &old]);
    let mut byte = [0];
    let quiet = timeout(Duration::from_millis(300), stream.read(&mut byte)).await;
    assert!(quiet.is_err(), "the old key is still accepted");
    node.install(&[&new]);
    // Shorter than the timeout for a silent peer.
    let closed = timeout(Duration::from_secs(3), stream.read(&mut byte)).await;
    assert!(matches!(closed.expect("closed"), Ok(0) | Err(_)));
}

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority() -> Authority {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

const FILES: [&str; 3] = ["ca.pem", "node.pem", "node.key"];

fn pem_files(trusted: &Authority, issuer: &Authority, host: &str) -> TempDir {
    let (folder, key) = (TempDir::new().unwrap(), KeyPair::generate().unwrap());
    let params = CertificateParams::new([host.to_owned()]).unwrap();
    let certificate = params.signed_by(&key, issuer).unwrap();
    let texts = [trusted.pem(), certificate.pem(), key.serialize_pem()];
    for (name, text) in FILES.into_iter().zip(texts) {
        fs::write(folder.path().join(name), text).unwrap();
    }
    folder
}

fn load(folder: &TempDir) -> std::io::Result<Credentials> {
    let [ca, certificate, key] = FILES.map(|name| folder.path().join(name));
    Credentials::from_pem_files(&ca, &certificate, &key)
}

/// Both nodes trust `ca`. The second has a certificate from `issuer` for `host`.
fn pair(ca: &Authority, issuer: &Authority, host: &str) -> (Node, Node) {
    let one = Setup::with(load(&pem_files(ca, ca, "127.0.0.1")).unwrap()).start(1);
    let two = Setup::with(load(&pem_files(ca, issuer, host)).unwrap()).start(2);
    join(1, &[&one, &two]);
    (one, two)
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_one_ca_connect_and_stay_connected() {
    let ca = authority();
    let (one, mut two) = pair(&ca, &ca, "127.0.0.1");
    one.connected(two.id()).await;
    one.transport.send(two.id(), heartbeat(1));
    assert_eq!(two.message().await, (one.id(), heartbeat(1)));
    // The certificates differ, which must not look like a key rotation.
    let connections = two.transport.shared.connections.open(one.id());
    sleep(Duration::from_millis(600)).await;
    assert!(!connections.is_empty());
    assert!(connections.iter().all(|it| !it.stop.is_cancelled()));
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_of_another_ca_is_refused_as_server_and_as_client() {
    let (one, two) = pair(&authority(), &authority(), "127.0.0.1");
    failure(&one, 2, "invalid peer certificate").await;
    let error = two.transport.dial_forward(one.id()).await.unwrap_err();
    assert!(error.is_tls_mismatch(), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_for_another_host_is_refused() {
    let ca = authority();
    let (one, _two) = pair(&ca, &ca, "other.example");
    failure(&one, 2, "not valid for name").await;
}

#[test]
fn server_name_is_the_dialed_host() {
    let ca = authority();
    let configs = load(&pem_files(&ca, &ca, "a")).unwrap().current().unwrap();
    for (address, host) in [("n1.example:1", "n1.example"), ("[::1]:1", "::1")] {
        assert_eq!(configs.server_name(address).unwrap().to_str(), host);
    }
}

#[test]
fn errors_name_the_file() {
    let ca = authority();
    let other_key = KeyPair::generate().unwrap().serialize_pem();
    let not_der = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    for name in FILES {
        for text in [None, Some(""), Some(not_der), Some(&other_key)] {
            let folder = pem_files(&ca, &ca, "a");
            let path = folder.path().join(name);
            match text {
                Some(text) => fs::write(&path, text).unwrap(),
                None => fs::remove_file(&path).unwrap(),
            }
            let error = load(&folder).unwrap_err().to_string();
            assert!(error.contains(path.to_str().unwrap()), "{error}");
        }
    }
}
