//! `provider=dns name=…`: every address of a name, or, of a service's name
//! (`_holdfast._tcp.example.com`), every server it lists. `provider=srv
//! service=… proto=… domain=…`: the latter in go-discover's words.
//!
//! Addresses come from the system's own resolver, which reads `/etc/hosts`;
//! services, which it does not know, from the servers in `/etc/resolv.conf`.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::BoxFuture;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider, required};

enum Dns {
    Addresses(String),
    Service(String),
}

pub(super) fn open(
    mut keys: Keys,
    _: AskedBy,
    _: &Environment,
) -> Result<Box<dyn Provider>, AutoJoinError> {
    let name = keys.take("name");
    keys.finish()?;
    let name = required("dns", "name", name)?;
    Ok(Box::new(match name.starts_with('_') {
        true => Dns::Service(name),
        false => Dns::Addresses(name),
    }))
}

pub(super) fn open_srv(
    mut keys: Keys,
    _: AskedBy,
    _: &Environment,
) -> Result<Box<dyn Provider>, AutoJoinError> {
    let [service, proto, domain] = ["service", "proto", "domain"].map(|key| keys.take(key));
    keys.finish()?;
    let service = required("srv", "service", service)?;
    let domain = required("srv", "domain", domain)?;
    let proto = proto.unwrap_or_else(|| "tcp".to_owned());
    Ok(Box::new(Dns::Service(format!(
        "_{service}._{proto}.{domain}"
    ))))
}

impl Provider for Dns {
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>> {
        Box::pin(async move {
            match self {
                Self::Addresses(name) => addresses(name).await,
                Self::Service(name) => service(&configured_servers(), name).await,
            }
        })
    }
}

async fn addresses(name: &str) -> Result<Vec<Host>, FindError> {
    let any_port = 0;
    let found = tokio::net::lookup_host((name, any_port)).await;
    let found = found.map_err(|error| FindError::Unresolved(error.to_string()))?;
    let addresses: BTreeSet<_> = found.map(|address| address.ip()).collect();
    let host = |address: std::net::IpAddr| Host {
        host: address.to_string(),
        port: None,
    };
    Ok(addresses.into_iter().map(host).collect())
}

/// For one server to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Every server is asked so often.
const ATTEMPTS: usize = 2;
/// As many servers are asked as the system's resolver asks.
const SERVERS_MAX: usize = 3;
/// An answer over TCP says its length in two bytes; none is longer.
const ANSWER_BYTES_MAX: usize = 1 << 16;
const PORT: u16 = 53;

/// The servers that a service's name lists, from the first DNS server that
/// answers. Priorities and weights are left aside: all are asked at once.
pub(super) async fn service(servers: &[SocketAddr], name: &str) -> Result<Vec<Host>, FindError> {
    let unresolved = |text: &str| FindError::Unresolved(text.to_owned());
    let name = Name::new(name.trim_end_matches('.')).map_err(|_| unresolved("invalid DNS name"))?;
    let mut last = unresolved("all DNS servers timed out");
    for server in (0..ATTEMPTS).flat_map(|_| servers) {
        let Ok(Ok(answer)) = timeout(ANSWER_LIMIT, ask(*server, &name)).await else {
            continue;
        };
        match read(&answer, &name) {
            Ok(hosts) => return Ok(hosts),
            Err(RCODE::NameError) => return Err(unresolved("there is no such service")),
            Err(_) => last = unresolved("no DNS server returned a valid response"),
        }
    }
    Err(last)
}

/// One query, over UDP; over TCP if the answer is longer.
async fn ask(server: SocketAddr, name: &Name<'_>) -> io::Result<Vec<u8>> {
    // The port, which the system draws, and this number are what a forger would
    // have to guess.
    let id = u16::from_le_bytes(random()?);
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let (class, kind) = (QCLASS::CLASS(CLASS::IN), QTYPE::TYPE(TYPE::SRV));
    let question = Question::new(name.clone(), kind, class, false);
    query.questions.push(question);
    let query = query.build_bytes_vec().map_err(io::Error::other)?;
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query).await?;
    let mut answer = vec![0; ANSWER_BYTES_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        let received = &answer[..length];
        if received.get(..2) != Some(&query[..2]) {
            continue; // of nobody that was asked
        }
        let is_cut =
            Packet::parse(received).map_or(true, |packet| packet.has_flags(PacketFlag::TRUNCATION));
        return match is_cut {
            true => ask_for_all(server, &query).await,
            false => Ok(received.to_vec()),
        };
    }
}

async fn ask_for_all(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_u16(length).await?;
    stream.write_all(query).await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

/// Aliases are followed by the server that was asked, so the answer has records
/// of other names, too.
fn read(answer: &[u8], name: &Name<'_>) -> Result<Vec<Host>, RCODE> {
    let answer = Packet::parse(answer).map_err(|_| RCODE::FormatError)?;
    let is_ours = |question: &Question<'_>| question.qname == *name;
    if !answer.has_flags(PacketFlag::RESPONSE) || !answer.questions.iter().all(is_ours) {
        return Err(RCODE::FormatError);
    }
    if answer.rcode() != RCODE::NoError {
        return Err(answer.rcode());
    }
    let host = |record: &simple_dns::ResourceRecord<'_>| match &record.rdata {
        RData::SRV(server) => Some(Host {
            host: server.target.to_string(),
            port: Some(server.port).filter(|port| *port != 0),
        }),
        _ => None,
    };
    let hosts = answer.answers.iter().filter_map(host);
    // A dot alone says that there is no such service.
    Ok(hosts.filter(|found| !found.host.is_empty()).collect())
}

fn random() -> io::Result<[u8; 2]> {
    let mut random = [0; 2];
    let drawn = aws_lc_rs::rand::fill(&mut random);
    drawn.map_err(|_| io::Error::other("failed to generate a query ID"))?;
    Ok(random)
}

/// Those of `/etc/resolv.conf`; this machine's, if it names none.
fn configured_servers() -> Vec<SocketAddr> {
    let text = holdfast_formats::text::read("/etc/resolv.conf").unwrap_or_default();
    servers_in(&text)
}

fn servers_in(text: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut words = line.split_whitespace();
        let address = (words.next()? == "nameserver").then(|| words.next())??;
        Some(SocketAddr::new(address.parse().ok()?, PORT))
    };
    let servers: Vec<_> = text.lines().filter_map(server).take(SERVERS_MAX).collect();
    match servers.is_empty() {
        true => vec![SocketAddr::new(Ipv4Addr::LOCALHOST.into(), PORT)],
        false => servers,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_read_as_the_system_reads_them() {
        let text = "# nameserver 9.9.9.9\nsearch example.com\nnameserver 10.0.0.2\n\
                    nameserver fd00::3 # inside\nnameserver nonsense\n";
        let expected = ["10.0.0.2:53", "[fd00::3]:53"];
        assert_eq!(
            servers_in(text),
            expected.map(|server| server.parse().expect("one"))
        );
        assert_eq!(servers_in(""), ["127.0.0.1:53".parse().expect("one")]);
    }
}
