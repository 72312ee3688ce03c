//! Handshakes in memory, in which one side may present a certificate without having its key.

use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection,
    SupportedProtocolVersion,
};

use super::*;

fn identity() -> CertifiedKey {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    let parameters = rcgen::CertificateParams::new(["node".to_owned()]).unwrap();
    let certificate = parameters.self_signed(&key).unwrap().der().clone();
    let key = crypto::aws_lc_rs::sign::any_ecdsa_type(&key.serialize_der().try_into().unwrap());
    CertifiedKey::new(vec![certificate], key.unwrap())
}

fn pins(identity: &CertifiedKey) -> Pinned {
    Pinned(vec![identity.cert[0].to_vec()])
}

/// The server accepts only `member` as a client.
fn handshake(
    version: &'static SupportedProtocolVersion,
    verifier: Arc<dyn ServerCertVerifier>,
    [server, client, member]: [&CertifiedKey; 3],
) -> Result<(), Error> {
    let provider = Arc::new(crypto::aws_lc_rs::default_provider());
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[version])?
        .with_client_cert_verifier(Verifier::new(pins(member)))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(server.clone())));
    let client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(client.clone())));
    let name = "node".try_into().unwrap();
    let mut from = Connection::from(ClientConnection::new(Arc::new(client), name)?);
    let mut to = Connection::from(ServerConnection::new(Arc::new(server))?);
    for _flight in 0..4 {
        let mut bytes = Vec::new();
        from.write_tls(&mut bytes).unwrap();
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            to.read_tls(&mut rest).unwrap();
            to.process_new_packets()?;
        }
        std::mem::swap(&mut from, &mut to);
    }
    assert!(!from.is_handshaking() && !to.is_handshaking());
    Ok(())
}

#[test]
fn each_side_needs_an_accepted_certificate_and_its_key() {
    let (member, other) = (identity(), identity());
    let keyless = CertifiedKey::new(member.cert.clone(), Arc::clone(&other.key));
    let unpinned = Err(CertificateError::ApplicationVerificationFailure.into());
    let unsigned = Err(CertificateError::BadSignature.into());
    for version in [&TLS12, &TLS13] {
        let pinned = |server, client| {
            handshake(
                version,
                Verifier::new(pins(&member)),
                [server, client, &member],
            )
        };
        assert_eq!(pinned(&member, &member), Ok(()));
        assert_eq!(pinned(&other, &member), unpinned);
        assert_eq!(pinned(&member, &other), unpinned);
        assert_eq!(pinned(&keyless, &member), unsigned);
        assert_eq!(pinned(&member, &keyless), unsigned);

        let any = |server| {
            handshake(
                version,
                Verifier::new(AnyCertificate),
                [server, &member, &member],
            )
        };
        assert_eq!(any(&other), Ok(()));
        assert_eq!(any(&keyless), unsigned);
    }
}

#[test]
fn peers_require_tls_1_3() {
    let member = identity();
    let connect = |version| handshake(version, Verifier::for_peers(pins(&member)), [&member; 3]);
    assert_eq!(connect(&TLS13), Ok(()));
    let refusal = Error::General("peer connections require TLS 1.3".into());
    assert_eq!(connect(&TLS12), Err(refusal));
}
