//! The client's address behind a proxy: the PROXY protocol and `X-Forwarded-For`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use ipnet::IpNet;
use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt};

/// `proxy_protocol_behavior`, with `proxy_protocol_authorized_addrs`.
#[derive(Clone, Debug)]
pub(crate) enum ProxyProtocol {
    UseAlways,
    /// Headers from other peers are read and discarded.
    AllowAuthorized(Vec<IpNet>),
    /// Other peers are disconnected.
    DenyUnauthorized(Vec<IpNet>),
}

impl ProxyProtocol {
    /// Consumes the PROXY header, if any. Returns the client's address and the
    /// bytes that were read but are not part of a header.
    pub(super) async fn accept(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        peer: Option<IpAddr>,
    ) -> io::Result<(Option<IpAddr>, Vec<u8>)> {
        let is_trusted = match self {
            Self::UseAlways => true,
            Self::AllowAuthorized(proxies) => contains(proxies, peer),
            Self::DenyUnauthorized(proxies) if contains(proxies, peer) => true,
            Self::DenyUnauthorized(_) => {
                return Err(io::Error::other("not in proxy_protocol_authorized_addrs"));
            }
        };
        let mut read = Vec::new();
        let source = loop {
            read.push(stream.read_u8().await?);
            if read == V1_PREFIX {
                break read_v1(stream, read).await?;
            } else if read == v2::PROTOCOL_PREFIX {
                break read_v2(stream, read).await?;
            } else if !V1_PREFIX.starts_with(&read) && !v2::PROTOCOL_PREFIX.starts_with(&read) {
                return Ok((peer, read));
            }
        };
        let client = source.filter(|_| is_trusted).or(peer);
        Ok((client.map(|client| client.to_canonical()), Vec::new()))
    }
}

const V1_PREFIX: &[u8] = b"PROXY ";
const V1_BYTES_MAX: usize = 107;

async fn read_v1(
    stream: &mut (impl AsyncRead + Unpin),
    mut line: Vec<u8>,
) -> io::Result<Option<IpAddr>> {
    while !line.ends_with(b"\n") && line.len() < V1_BYTES_MAX {
        line.push(stream.read_u8().await?);
    }
    if !line.is_ascii() || !line.ends_with(b"\r\n") {
        return Err(io::Error::other("malformed PROXY line"));
    }
    let header = v1::Header::try_from(line.as_slice()).map_err(io::Error::other)?;
    Ok(match header.addresses {
        v1::Addresses::Tcp4(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Tcp6(addresses) => Some(addresses.source_address.into()),
        v1::Addresses::Unknown => None,
    })
}

async fn read_v2(
    stream: &mut (impl AsyncRead + Unpin),
    mut bytes: Vec<u8>,
) -> io::Result<Option<IpAddr>> {
    let mut fixed = [0; 4];
    stream.read_exact(&mut fixed).await?;
    bytes.extend(fixed);
    let length = u16::from_be_bytes([fixed[2], fixed[3]]);
    stream.take(length.into()).read_to_end(&mut bytes).await?;
    let header = v2::Header::try_from(bytes.as_slice()).map_err(io::Error::other)?;
    match (header.command, header.addresses) {
        // The proxy's own connection, such as a health check.
        (v2::Command::Local, _) => Ok(None),
        (_, v2::Addresses::IPv4(addresses)) => Ok(Some(addresses.source_address.into())),
        (_, v2::Addresses::IPv6(addresses)) => Ok(Some(addresses.source_address.into())),
        _ => Err(io::Error::other("the PROXY header has no IP address")),
    }
}

/// The `x_forwarded_for_*` settings.
#[derive(Clone, Debug)]
pub(crate) struct ForwardedFor {
    pub(crate) proxies: Vec<IpNet>,
    pub(crate) hop_skips: usize,
    pub(crate) reject_not_authorized: bool,
    pub(crate) reject_not_present: bool,
}

impl ForwardedFor {
    /// The client's address, or OpenBao's text for a 400 response. A hop that is
    /// not an IP address leaves the client unknown.
    pub(super) fn client(
        &self,
        headers: &HeaderMap,
        peer: Option<IpAddr>,
    ) -> Result<Option<IpAddr>, String> {
        let lines = headers.get_all("x-forwarded-for");
        let hops = || {
            lines
                .iter()
                .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
        };
        let peer_unless = |rejects, text: &str| match rejects {
            true => Err(text.to_owned()),
            false => Ok(peer),
        };
        if hops().next().is_none() {
            let text = "missing x-forwarded-for header and configured to reject when not present";
            return peer_unless(self.reject_not_present, text);
        }
        if !contains(&self.proxies, peer) {
            let text = "client address not authorized for x-forwarded-for and configured to \
                        reject connection";
            return peer_unless(self.reject_not_authorized, text);
        }
        let Some(hop) = hops().nth_back(self.hop_skips) else {
            return Err(format!(
                "malformed x-forwarded-for configuration or request, hops to skip ({}) would skip \
                 before earliest chain link (chain length {})",
                self.hop_skips,
                hops().count()
            ));
        };
        let hop = String::from_utf8_lossy(hop.trim_ascii());
        let with_port = |_| hop.parse::<SocketAddr>().map(|address| address.ip());
        Ok(hop.parse::<IpAddr>().or_else(with_port).ok())
    }
}

fn contains(networks: &[IpNet], address: Option<IpAddr>) -> bool {
    address.is_some_and(|address| networks.iter().any(|network| network.contains(&address)))
}
