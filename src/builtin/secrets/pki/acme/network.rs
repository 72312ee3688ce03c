//! Where a validation may connect.
//!
//! Each address is checked after it is resolved, and the connection goes to that very address
//! without a proxy. So neither a redirect nor a name that changes its address evades the check.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use holdfast_cloud::outbound::{Origin, connect_any, dns};
use ipnet::IpNet;
use tokio::net::TcpStream;

use super::problem::{Kind, Problem};

const ADDRESSES_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Network {
    /// `None` selects the system's.
    pub(super) resolver: Option<SocketAddr>,
    /// If it is empty, all are.
    pub(super) permitted: Vec<IpNet>,
    pub(super) excluded: Vec<IpNet>,
}

impl Network {
    pub(super) async fn connect(&self, origin: &Origin) -> Result<TcpStream, Problem> {
        let (addresses, port) = (
            self.destinations(&origin.host).await?.into_iter(),
            origin.port,
        );
        let connected = connect_any(addresses.map(move |it| SocketAddr::new(it, port))).await;
        connected.map_err(|error| {
            Kind::Connection.problem(format!(
                "failed to connect to port {port}: {}",
                error.kind()
            ))
        })
    }

    /// The addresses of `host` that are allowed. It connects to none of them.
    pub(super) async fn destinations(&self, host: &str) -> Result<Vec<IpAddr>, Problem> {
        let found = match (host.parse(), self.resolver) {
            (Ok(address), _) => Ok(vec![address]),
            (_, Some(server)) => dns::addresses(&[server], host)
                .await
                .map_err(|it| it.to_string()),
            (_, None) => match tokio::net::lookup_host((host, 0)).await {
                Ok(found) => Ok(found.map(|it| it.ip()).collect()),
                Err(_) => Err("the system's resolver has no address for it".to_owned()),
            },
        };
        let mut found = found
            .map_err(|reason| Kind::Dns.problem(format!("failed to resolve the host: {reason}")))?;
        if found.is_empty() {
            return Err(Kind::Dns.problem("the host has no address"));
        }
        found.retain(|it| self.allows(it.to_canonical()));
        found.truncate(ADDRESSES_MAX);
        match found.is_empty() {
            true => Err(Kind::Connection.problem(
                "the host's address is link-local, multicast or a metadata service's, or config/acme does not permit it",
            )),
            false => Ok(found),
        }
    }

    fn allows(&self, address: IpAddr) -> bool {
        let is_in = |ranges: &[IpNet]| ranges.iter().any(|it| it.contains(&address));
        !is_forbidden(address)
            && !is_in(&self.excluded)
            && (self.permitted.is_empty() || is_in(&self.permitted))
    }
}

/// Link-local addresses have the clouds' metadata services, and two clouds have another for it.
fn is_forbidden(address: IpAddr) -> bool {
    const ALIBABA_METADATA: Ipv4Addr = Ipv4Addr::new(100, 100, 100, 200);
    const AWS_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);
    match address.to_canonical() {
        address if address.is_unspecified() || address.is_multicast() => true,
        IpAddr::V4(address) => {
            address.is_link_local() || address.is_broadcast() || address == ALIBABA_METADATA
        }
        // NAT64 passes these on to the IPv4 address in their last bits.
        IpAddr::V6(address) if address.segments()[..2] == [0x64, 0xff9b] => {
            is_forbidden(Ipv4Addr::from_bits(address.to_bits() as u32).into())
        }
        IpAddr::V6(address) => address.is_unicast_link_local() || address == AWS_METADATA,
    }
}
