//! `provider=dns name=…`: every address of a name, or, of a service's name
//! (`_holdfast._tcp.example.com`), every server it lists. `provider=srv
//! service=… proto=… domain=…`: the latter in go-discover's words.
//!
//! Addresses come from the system's own resolver, which reads `/etc/hosts`;
//! services, which it does not know, from the servers in `/etc/resolv.conf`.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use simple_dns::TYPE;
use simple_dns::rdata::RData;

use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider, required};
use crate::outbound::dns::{DnsError, configured_servers, records};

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

/// The servers that a service's name lists, from the first DNS server that
/// answers. Priorities and weights are left aside: all are asked at once.
pub(super) async fn service(servers: &[SocketAddr], name: &str) -> Result<Vec<Host>, FindError> {
    let host = |data: &RData<'_>| match data {
        RData::SRV(server) => Some(Host {
            host: server.target.to_string(),
            port: Some(server.port).filter(|port| *port != 0),
        }),
        _ => None,
    };
    // A dot alone says that there is no such service.
    let listed = |data: &RData<'_>| host(data).filter(|found| !found.host.is_empty());
    let found = records(servers, name, TYPE::SRV, listed).await;
    found.map_err(|error| {
        FindError::Unresolved(match error {
            DnsError::NoSuchName => "there is no such service".to_owned(),
            other => other.to_string(),
        })
    })
}
