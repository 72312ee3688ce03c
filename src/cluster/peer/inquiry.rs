//! Asking peers for their keyring, when the own one is out of date.
//!
//! A member that was away while keys were renewed, or that an older state of
//! its storage woke up with, cannot be called by the others, or cannot call
//! them. It is still a member: it was unsealed. So it asks each of them over a
//! connection of its own kind, in which TLS names nobody and the members prove
//! themselves ([`crate::membership::member_key`]). Of all keyrings the one that
//! was read latest is used until storage has caught up.
//!
//! ```text
//! asks:     proof (32 B)
//! answers:  proof (32 B) | position it is of (8 B, little-endian) | keyring, JSON
//! ```
//!
//! 32 bytes is all that is read of a stranger, and whoever proves nothing is told
//! no keyring. It may be a member that was away while another cluster's storage was
//! restored: then it holds the former unseal key. What was left for it there is
//! sealed with that, so anybody may have it:
//!
//! ```text
//! answers:  zeros (32 B) | what was left
//! ```
//!
//! A member that also missed a rekey, or is sealed, sends a public key in place of the proof. The
//! vault recognizes it and signs a notice of the current seal for this connection (D-059):
//!
//! ```text
//! answers:  zeros (32 B) | signed notice
//! ```

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_tls::{AnyCertificate, Verifier};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ConnectionCommon, Error, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsConnector, client, server};
use zeroize::Zeroizing;

use super::backoff::{Backoff, jitter};
use super::dial::{DialError, connect};
use super::hello::GreetingError;
use super::shared::Shared;
use super::tls::LoadedKeyring;
use crate::membership::PeerKeys;
use crate::membership::keyring::KEYRING_BYTES_MAX;
use crate::membership::member_key::{Channel, PROOF_BYTES};
use crate::types::{ClusterId, LogIndex};

/// The service's name in the TLS handshake.
pub(super) const ALPN: &[u8] = b"holdfast-keyring/1";

/// RFC 5705: what both ends of a connection derive, and nobody else.
const CHANNEL_LABEL: &[u8] = b"EXPORTER-holdfast-keyring";

const POSITION_BYTES: usize = 8;

/// In the place of a proof.
const NO_PROOF: [u8; PROOF_BYTES] = [0; PROOF_BYTES];

/// The longest word to former members that is taken, in bytes.
const SUCCESSION_BYTES_MAX: usize = 4 << 10;
/// The longest signed notice, in bytes.
const NOTICE_BYTES_MAX: u64 = 128 << 10;

/// For one peer to answer.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);
/// Between two rounds, at first and at most: strangers can cause them.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// TLS for both sides of an inquiry.
#[derive(Debug)]
pub(super) struct Configs {
    pub(super) server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl Configs {
    pub(super) fn new(
        provider: &Arc<CryptoProvider>,
        key: &Arc<CertifiedKey>,
    ) -> Result<Self, Error> {
        let certificate: Arc<dyn ResolvesServerCert> =
            Arc::new(SingleCertAndKey::from(CertifiedKey::clone(key)));
        let mut server = ServerConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_cert_resolver(certificate);
        server.alpn_protocols = vec![ALPN.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Self {
            server: Arc::new(server),
            client: client_config(provider)?,
        })
    }
}

fn client_config(provider: &Arc<CryptoProvider>) -> Result<Arc<ClientConfig>, Error> {
    let mut client = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        // The proof authenticates the peer, not its certificate.
        .with_custom_certificate_verifier(Verifier::for_peers(AnyCertificate))
        .with_no_client_auth();
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = Resumption::disabled();
    Ok(Arc::new(client))
}

/// Whether a call that failed may have failed because the two sides do not know
/// each other's keys. Whoever refuses a caller may be gone before it has read
/// why.
pub(super) fn is_about_keys(error: &DialError) -> bool {
    match error {
        DialError::Tls { source, .. } => names_keys(source),
        DialError::Greeting { source, .. } => {
            matches!(source, GreetingError::Frame(_) | GreetingError::Io(_))
        }
        _ => false,
    }
}

/// As [`is_about_keys`], of a handshake.
pub(super) fn names_keys(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    let about = |error: &Error| {
        matches!(
            error,
            Error::InvalidCertificate(_) | Error::AlertReceived(_)
        )
    };
    inner.is_some_and(about)
}

/// Asks everybody whenever there is doubt about the keyring, until the
/// transport stops.
pub(super) async fn watch(shared: Arc<Shared>) {
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    let asking = async {
        loop {
            shared.keyring_doubt.notified().await;
            if ask_all(&shared).await {
                backoff.reset();
            }
            sleep(backoff.pause(jitter())).await;
        }
    };
    tokio::select! {
        () = shared.stop.cancelled() => {}
        () = asking => {}
    }
}

/// Whether anybody had a newer keyring.
async fn ask_all(shared: &Shared) -> bool {
    let Some(loaded) = shared.tls.loaded() else {
        return false;
    };
    let book = shared.book.load_full();
    let (own, cluster) = (shared.own_hello().node, shared.own_hello().cluster);
    let others = book.ids().filter(|id| *id != own);
    let addresses = others.flat_map(|id| book.candidates(id));
    let addresses = addresses.chain(super::locate::addresses_to_probe(shared));
    let asked = addresses.map(|address| {
        let loaded = Arc::clone(&loaded);
        async move {
            let answer = timeout(ANSWER_TIME_MAX, ask(&loaded, cluster, &address)).await;
            match answer {
                Ok(Ok(Answer::Keyring(keys))) if loaded.keys.as_of < keys.as_of => {
                    shared.use_keyring_of(&address, keys)
                }
                Ok(Ok(Answer::Succession(word))) => {
                    shared.note_succession(&address, word);
                    false
                }
                Ok(Ok(_)) => false,
                Ok(Err(error)) => {
                    tracing::debug!(address, %error, "failed to request a peer's raft TLS keyring");
                    false
                }
                Err(_) => false,
            }
        }
    });
    let news = join_all(asked).await;
    news.contains(&true)
}

impl Shared {
    fn use_keyring_of(&self, address: &str, keys: PeerKeys) -> bool {
        let as_of = keys.as_of;
        match self.tls.install(keys) {
            Ok(true) => {
                tracing::info!(address, %as_of,
                    "the raft TLS keyring was out of date: adopted a peer's keyring");
                for peer in self.peers.load().values() {
                    peer.wake();
                }
                true
            }
            Ok(false) => false,
            Err(error) => {
                tracing::warn!(address, %error, "failed to use a peer's raft TLS keyring");
                false
            }
        }
    }
}

/// What a peer has for this node.
enum Answer {
    Nothing,
    Keyring(PeerKeys),
    /// Proven by nothing but the unseal key that opens it.
    Succession(Vec<u8>),
}

/// Asks one peer.
async fn ask(loaded: &LoadedKeyring, cluster: ClusterId, address: &str) -> io::Result<Answer> {
    let Some(member_key) = &loaded.keys.member_key else {
        return Ok(Answer::Nothing);
    };
    let tcp = connect(address).await.map_err(io::Error::other)?;
    let connector = TlsConnector::from(Arc::clone(&loaded.inquiry.client));
    let mut stream: client::TlsStream<TcpStream> =
        connector.connect(loaded.server_name.clone(), tcp).await?;
    let channel = channel(stream.get_ref().1)?;
    let question = member_key.question(cluster, &channel);
    stream.write_all(&question).await?;
    stream.flush().await?;

    let longest = PROOF_BYTES + POSITION_BYTES + KEYRING_BYTES_MAX;
    let mut answer = Zeroizing::new(Vec::new());
    let mut limited = stream.take(longest as u64);
    limited.read_to_end(&mut answer).await?;
    let Some((proof, text)) = answer.split_at_checked(PROOF_BYTES) else {
        return Ok(Answer::Nothing);
    };
    if proof == NO_PROOF && text.len() <= SUCCESSION_BYTES_MAX {
        return Ok(Answer::Succession(text.to_vec()));
    }
    if !member_key.is_answer(cluster, &channel, text, proof) {
        return Err(io::Error::other(
            "the peer's response failed authentication",
        ));
    }
    let Some((position, keyring)) = text.split_first_chunk::<POSITION_BYTES>() else {
        return Ok(Answer::Nothing);
    };
    Ok(Answer::Keyring(PeerKeys {
        keyring: Zeroizing::new(keyring.to_vec()),
        as_of: LogIndex(u64::from_le_bytes(*position)),
        member_key: Some(member_key.clone()),
        succession: loaded.keys.succession.clone(),
    }))
}

/// Requests a notice for `anchor`, which needs no key. Returns the connection's binding and the
/// unverified response. The caller sets a timeout.
pub(crate) async fn request_notice(
    address: &str,
    anchor: [u8; PROOF_BYTES],
) -> io::Result<(Channel, Vec<u8>)> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let connector = TlsConnector::from(client_config(&provider).map_err(io::Error::other)?);
    let name = ServerName::try_from("holdfast").map_err(io::Error::other)?;
    let tcp = connect(address).await.map_err(io::Error::other)?;
    let mut stream = connector.connect(name, tcp).await?;
    let channel = channel(stream.get_ref().1)?;
    stream.write_all(&anchor).await?;
    stream.flush().await?;
    stream.read_exact(&mut [0; PROOF_BYTES]).await?;
    let mut notice = Vec::new();
    let mut limited = stream.take(NOTICE_BYTES_MAX);
    limited.read_to_end(&mut notice).await?;
    Ok((channel, notice))
}

/// Answers a caller that proves itself. Others have a notice or what was left for
/// former members, or are hung up on.
pub(super) async fn answer(
    shared: &Shared,
    loaded: &LoadedKeyring,
    mut stream: server::TlsStream<TcpStream>,
    from: &str,
) -> io::Result<()> {
    let cluster = shared.own_hello().cluster;
    let channel = channel(stream.get_ref().1)?;
    let mut question = [0; PROOF_BYTES];
    stream.read_exact(&mut question).await?;
    let member_key = loaded.keys.member_key.as_ref();
    let proven = member_key.filter(|key| key.is_question(cluster, &channel, &question));
    let Some(member_key) = proven else {
        if let Some(notice) = shared.handler.key_notice(question, channel).await {
            stream.write_all(&[&NO_PROOF, &notice[..]].concat()).await?;
            return stream.shutdown().await;
        }
        let succession = &loaded.keys.succession;
        if !succession.is_empty() {
            stream
                .write_all(&[&NO_PROOF, &succession[..]].concat())
                .await?;
            stream.shutdown().await?;
        }
        return Err(io::Error::other(
            "the client requested the keyring without proof of the unseal key",
        ));
    };
    let position = loaded.keys.as_of.0.to_le_bytes();
    let text = Zeroizing::new([&position, loaded.keys.keyring.as_slice()].concat());
    stream
        .write_all(&member_key.answer(cluster, &channel, &text))
        .await?;
    stream.write_all(&text).await?;
    tracing::info!(%from, "sent the raft TLS keyring to a member that requested it");
    stream.shutdown().await
}

fn channel<Data>(connection: &ConnectionCommon<Data>) -> io::Result<Channel> {
    connection
        .export_keying_material([0; 32], CHANNEL_LABEL, None)
        .map_err(io::Error::other)
}
