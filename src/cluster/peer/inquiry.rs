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

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_node::lock::Lock;
use holdfast_node::transport::{Backoff, ForeignClient, Roster, connect, jitter, tls_failure};
use holdfast_tls::{AnyCertificate, Verifier};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ConnectionCommon, Error, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsConnector, client};
use zeroize::Zeroizing;

use super::tls::{LoadedKeyring, PeerTls};
use crate::membership::keyring::KEYRING_BYTES_MAX;
use crate::membership::member_key::{Channel, PROOF_BYTES};
use crate::membership::{Keyring, PeerKeys};
use crate::physical::NoticeSource;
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
        let certificate = Arc::new(SingleCertAndKey::from(CertifiedKey::clone(key)));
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

/// What the peer at each address holds for former members.
pub(super) type Successions = Mutex<BTreeMap<String, Vec<u8>>>;

/// Asks every peer for its keyring after each TLS mismatch.
pub(super) async fn watch(tls: &PeerTls, roster: &Roster, successions: &Successions) {
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        roster.tls_mismatch.notified().await;
        if ask_all(tls, roster, successions).await {
            backoff.reset();
        }
        sleep(backoff.pause(jitter())).await;
    }
}

/// Whether any peer had a newer keyring.
async fn ask_all(tls: &PeerTls, roster: &Roster, successions: &Successions) -> bool {
    let Some(loaded) = tls.loaded() else {
        return false;
    };
    let (cluster, addresses) = (roster.cluster(), roster.addresses().into_iter());
    let asked = addresses.map(|address| {
        let loaded = Arc::clone(&loaded);
        async move {
            let answer = timeout(ANSWER_TIME_MAX, ask(&loaded, cluster, &address)).await;
            match answer {
                Ok(Ok(Answer::Keyring(keys))) if is_newer(&keys, &loaded.keys) => {
                    adopt(tls, roster, &address, keys)
                }
                Ok(Ok(Answer::Succession(word))) => {
                    successions.locked().insert(address, word);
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

/// In HA-only mode the keyring is not in the log, so both indexes are 0. Its term then decides,
/// which a rollback of the database does not lower.
fn is_newer(theirs: &PeerKeys, own: &PeerKeys) -> bool {
    let term = |it: &PeerKeys| Keyring::parse(&it.keyring).ok().map(|it| it.term);
    own.as_of < theirs.as_of || own.as_of == LogIndex(0) && term(own) < term(theirs)
}

fn adopt(tls: &PeerTls, roster: &Roster, address: &str, keys: PeerKeys) -> bool {
    let as_of = keys.as_of;
    match tls.install(keys) {
        Ok(true) => {
            tracing::info!(address, %as_of,
                "the raft TLS keyring was out of date: adopted a peer's keyring");
            roster.redial();
            true
        }
        Ok(false) => false,
        Err(error) => {
            tracing::warn!(address, %error, "failed to use a peer's raft TLS keyring");
            false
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
    tls: &PeerTls,
    notices: Option<NoticeSource>,
    client: ForeignClient,
) -> io::Result<()> {
    let sealed = || io::Error::other("no raft TLS keyring is loaded");
    let loaded = tls.loaded().ok_or_else(sealed)?;
    let (cluster, from) = (client.cluster, client.address);
    let accepting = client.tls.into_stream(Arc::clone(&loaded.inquiry.server));
    let mut stream = accepting.await.map_err(tls_failure)?;
    let channel = channel(stream.get_ref().1)?;
    let mut question = [0; PROOF_BYTES];
    stream.read_exact(&mut question).await?;
    let member_key = loaded.keys.member_key.as_ref();
    let proven = member_key.filter(|key| key.is_question(cluster, &channel, &question));
    let Some(member_key) = proven else {
        if let Some(notices) = notices
            && let Some(notice) = notices(question, channel).await
        {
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
