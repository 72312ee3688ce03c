//! Reading a text, and the providers that ask no HTTP API: a real DNS server
//! and real multicast on loopback.

use std::net::{Ipv4Addr, SocketAddr};

use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, RCODE, ResourceRecord};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::*;

/// A text as a request brings it.
pub(super) fn asked(text: &str, variables: &[(&str, &str)]) -> Result<AutoJoin, AutoJoinError> {
    AutoJoin::parse(text, AskedBy::Anybody, &Environment::of(variables))
}

/// A text of the configuration file.
pub(super) fn configured(text: &str, variables: &[(&str, &str)]) -> AutoJoin {
    let parsed = AutoJoin::parse(text, AskedBy::Operator, &Environment::of(variables));
    parsed.expect(text)
}

pub(super) fn host(host: &str, port: Option<u16>) -> Host {
    Host {
        host: host.to_owned(),
        port,
    }
}

#[test]
fn text_that_makes_no_sense_is_refused_by_name() {
    let providers = "aws, azure, dns, gce, k8s, mdns, srv";
    for (text, reason) in [
        ("", "discover: no provider".to_owned()),
        ("x=1", "discover: no provider".to_owned()),
        ("nope", "discover: word 1: missing '='".to_owned()),
        (
            "provider=k8s bogus",
            "discover: word 2: missing '='".to_owned(),
        ),
        (
            "provider=aws key=correct secret",
            "discover: word 3: missing '='".to_owned(),
        ),
        (
            "\"",
            "discover: : error with key=value pair unbalanced quotes".to_owned(),
        ),
        (
            "provider=dns name=\"a",
            "discover: name: error with key=value pair unbalanced quotes".to_owned(),
        ),
        (
            "provider=nope a=b",
            format!("discover: unknown provider nope; known: {providers}"),
        ),
        ("provider=dns", "discover-dns: name is missing".to_owned()),
        (
            "provider=dns name=a nmae=secret",
            "discover-dns: unknown key nmae; known: name".to_owned(),
        ),
        (
            "provider=srv service=secret",
            "discover-srv: domain is missing".to_owned(),
        ),
        (
            "provider=k8s host_network=secret",
            "discover-k8s: host_network must be true or false".to_owned(),
        ),
        (
            "provider=mdns service=secret timeout=1h",
            "discover-mdns: timeout must be a duration of at most 15s, as in 5s".to_owned(),
        ),
    ] {
        let error = asked(text, &[]).expect_err(text).to_string();
        assert_eq!(error, reason, "{text}");
        assert!(!error.contains("secret"));
    }
}

#[tokio::test]
async fn name_stands_for_all_its_addresses() {
    let local = configured("provider=dns name=localhost", &[]);
    assert_eq!(local.provider(), "dns");
    let hosts = local.hosts().await.expect("localhost resolves");
    assert!(hosts.contains(&host("127.0.0.1", None)), "{hosts:?}");
    let nobody = configured("provider=dns name=nobody.invalid", &[]);
    assert!(nobody.hosts().await.is_err());
}

/// A port that is free for one protocol can be taken for the other.
async fn bind_udp_and_tcp() -> (UdpSocket, TcpListener) {
    for _ in 0..100 {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let address = listener.local_addr().expect("an address");
        if let Ok(socket) = UdpSocket::bind(address).await {
            return (socket, listener);
        }
    }
    panic!("no port is free for both UDP and TCP");
}

/// A DNS server that knows two services, one of them too long for UDP.
async fn dns_server() -> SocketAddr {
    let (socket, listener) = bind_udp_and_tcp().await;
    let address = socket.local_addr().expect("an address");
    tokio::spawn(async move {
        let mut buffer = [0; 1500];
        loop {
            let (read, from) = socket.recv_from(&mut buffer).await.expect("a query");
            let forged = [!buffer[0], buffer[1], 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0];
            socket.send_to(&forged, from).await.expect("sent");
            let answer = dns_answer(&buffer[..read], true);
            socket.send_to(&answer, from).await.expect("sent");
        }
    });
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("accepts");
        let length = stream.read_u16().await.expect("a length");
        let mut query = vec![0; usize::from(length)];
        stream.read_exact(&mut query).await.expect("a query");
        let answer = dns_answer(&query, false);
        let length = u16::try_from(answer.len()).expect("short");
        stream.write_u16(length).await.expect("sent");
        stream.write_all(&answer).await.expect("sent");
    });
    address
}

fn dns_answer(query: &[u8], is_udp: bool) -> Vec<u8> {
    let query = Packet::parse(query).expect("a query");
    let name = query.questions[0].qname.clone();
    let mut answer = Packet::new_reply(query.id());
    answer.questions = query.questions.clone();
    let servers = match name.to_string().as_str() {
        "_holdfast._tcp.example.com" => 2,
        "_many._tcp.example.com" => 100,
        _ => 0,
    };
    if servers == 0 {
        *answer.rcode_mut() = RCODE::NameError;
    }
    if is_udp && 2 < servers {
        answer.set_flags(PacketFlag::TRUNCATION);
        return answer.build_bytes_vec().expect("encodes");
    }
    for number in 0..servers {
        let server = SRV {
            priority: 0,
            weight: 0,
            port: 8200 + number,
            target: Name::new("a.example.com").expect("a name"),
        };
        let record = ResourceRecord::new(name.clone(), CLASS::IN, 60, RData::SRV(server));
        answer.answers.push(record);
    }
    answer.build_bytes_vec().expect("encodes")
}

#[tokio::test]
async fn service_stands_for_every_server_it_lists_with_its_port() {
    let server = dns_server().await;
    let found = dns::service(&[server], "_holdfast._tcp.example.com.").await;
    let expected = [8200, 8201].map(|port| host("a.example.com", Some(port)));
    assert_eq!(found.expect("two servers"), expected);
    let many = dns::service(&[server], "_many._tcp.example.com").await;
    assert_eq!(many.expect("many servers").len(), 100);
    let nobody = dns::service(&[server], "_secret._tcp.example.com").await;
    let nobody = nobody.expect_err("none").to_string();
    assert_eq!(nobody, "there is no such service");
}

#[tokio::test]
async fn servers_that_announce_a_service_are_found() {
    let daemon = mdns_sd::ServiceDaemon::new().expect("a daemon");
    let service = format!("_hf{}._tcp", std::process::id());
    let announced = mdns_sd::ServiceInfo::new(
        &format!("{service}.local."),
        "one",
        "one.local.",
        Ipv4Addr::LOCALHOST.to_string(),
        8200,
        None,
    );
    daemon
        .register(announced.expect("a service"))
        .expect("announced");
    let text = format!("provider=mdns service={service} timeout=10s v6=false");
    let hosts = configured(&text, &[]).hosts().await.expect("it looks");
    assert_eq!(hosts, [host("127.0.0.1", Some(8200))]);
    daemon.shutdown().expect("it ends");
}
