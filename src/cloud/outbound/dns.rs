//! A stub resolver, for the records and servers that the system's resolver cannot be asked about.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// For one server to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Every server is asked so often.
const ATTEMPTS: usize = 2;
/// As many servers are asked as the system's resolver asks.
const SERVERS_MAX: usize = 3;
/// An answer over TCP says its length in two bytes; none is longer.
const ANSWER_BYTES_MAX: usize = 1 << 16;
const PORT: u16 = 53;

/// Why a lookup has failed. It quotes nothing of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DnsError {
    /// The name cannot be put into a query.
    #[error("invalid DNS name")]
    InvalidName,
    /// NXDOMAIN.
    #[error("the name does not exist")]
    NoSuchName,
    /// No server has responded.
    #[error("all DNS servers timed out")]
    TimedOut,
    /// The responses were errors, or malformed.
    #[error("no DNS server returned a valid response")]
    InvalidResponse,
}

/// The IPv4 and then the IPv6 addresses of `name`. It fails only if it has found none.
pub async fn addresses(servers: &[SocketAddr], name: &str) -> Result<Vec<IpAddr>, DnsError> {
    let address = |data: &RData<'_>| match data {
        RData::A(record) => Some(Ipv4Addr::from(record.address).into()),
        RData::AAAA(record) => Some(Ipv6Addr::from(record.address).into()),
        _ => None,
    };
    let [v4, v6] = [TYPE::A, TYPE::AAAA].map(|kind| records(servers, name, kind, address));
    let (v4, v6) = tokio::join!(v4, v6);
    let found = Vec::from_iter(v4.iter().chain(&v6).flatten().copied());
    if found.is_empty() {
        v4.and(v6)
    } else {
        Ok(found)
    }
}

/// The TXT records of `name` that are text, each with its strings joined.
pub async fn texts(servers: &[SocketAddr], name: &str) -> Result<Vec<String>, DnsError> {
    let text = |data: &RData<'_>| match data {
        RData::TXT(record) => String::try_from(record.clone()).ok(),
        _ => None,
    };
    records(servers, name, TYPE::TXT, text).await
}

/// What `pick` takes from the first valid response. The server follows aliases, so a response has
/// records of other names too.
pub(crate) async fn records<T>(
    servers: &[SocketAddr],
    name: &str,
    kind: TYPE,
    pick: impl Fn(&RData<'_>) -> Option<T>,
) -> Result<Vec<T>, DnsError> {
    let name = Name::new(name.trim_end_matches('.')).map_err(|_| DnsError::InvalidName)?;
    let mut last = DnsError::TimedOut;
    for attempt in 0..ATTEMPTS * servers.len() {
        let server = servers[attempt % servers.len()];
        let Ok(Ok(bytes)) = timeout(ANSWER_LIMIT, ask(server, &name, kind)).await else {
            continue;
        };
        let response = Packet::parse(&bytes).ok().filter(|it| {
            it.has_flags(PacketFlag::RESPONSE) && it.questions.iter().all(|it| it.qname == name)
        });
        match response.as_ref().map(|it| (it.rcode(), &it.answers)) {
            Some((RCODE::NoError, found)) => {
                return Ok(found.iter().filter_map(|it| pick(&it.rdata)).collect());
            }
            Some((RCODE::NameError, _)) => return Err(DnsError::NoSuchName),
            _ => last = DnsError::InvalidResponse,
        }
    }
    Err(last)
}

/// One query, over UDP; over TCP if the answer is longer.
async fn ask(server: SocketAddr, name: &Name<'_>, kind: TYPE) -> io::Result<Vec<u8>> {
    // The port, which the system draws, and this number are what a forger would
    // have to guess.
    let id = u16::from_le_bytes(random()?);
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let (class, kind) = (QCLASS::CLASS(CLASS::IN), QTYPE::TYPE(kind));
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

fn random() -> io::Result<[u8; 2]> {
    let mut random = [0; 2];
    let drawn = aws_lc_rs::rand::fill(&mut random);
    drawn.map_err(|_| io::Error::other("failed to generate a query ID"))?;
    Ok(random)
}

/// Those of `/etc/resolv.conf`; this machine's, if it names none.
pub fn configured_servers() -> Vec<SocketAddr> {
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
