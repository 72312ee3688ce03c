//! One address of a network interface, as go-sockaddr classifies it.

use std::fs::read_to_string;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use if_addrs::IfAddr;
use ipnet::IpNet;
use regex_lite::Regex;

use super::{parse, unsupported};
use crate::config::address::network;

#[derive(Clone)]
pub(super) struct Interface {
    pub(super) name: String,
    /// The address with its prefix length.
    pub(super) network: IpNet,
    /// Linux `IFF_*` bits.
    pub(super) flags: u32,
    /// The default route uses this interface.
    pub(super) is_default: bool,
}

impl Interface {
    pub(super) fn all() -> std::io::Result<Vec<Self>> {
        let routes = read_to_string("/proc/net/route").unwrap_or_default();
        let default = routes.lines().find_map(|route| {
            let mut columns = route.split_whitespace();
            let (name, mask) = (columns.next()?, columns.nth(6)?);
            (mask == "00000000").then_some(name)
        });
        let mut found = if_addrs::get_if_addrs()?;
        found.sort_by_key(|one| one.index);
        let convert = |one: if_addrs::Interface| {
            let prefix = match &one.addr {
                IfAddr::V4(address) => address.prefixlen,
                IfAddr::V6(address) => address.prefixlen,
            };
            let flags = read_to_string(format!("/sys/class/net/{}/flags", one.name));
            let flags = flags.unwrap_or_default();
            let flags = u32::from_str_radix(flags.trim().trim_start_matches("0x"), 16);
            let without_sysfs = match one.is_loopback() {
                true => UP | LOOPBACK,
                false => UP * u32::from(one.is_oper_up()),
            };
            Some(Self {
                network: IpNet::new(one.ip(), prefix).ok()?,
                flags: flags.unwrap_or(without_sysfs),
                is_default: default == Some(&one.name),
                name: one.name,
            })
        };
        Ok(found.into_iter().filter_map(convert).collect())
    }

    pub(super) fn kind(&self) -> &'static str {
        match self.network {
            IpNet::V4(_) => "IPv4",
            IpNet::V6(_) => "IPv6",
        }
    }

    pub(super) fn is_private(&self) -> bool {
        [RFC_1918, NOT_FORWARDABLE, OTHER_RFC_6890]
            .into_iter()
            .any(|list| self.is_in(list))
    }

    fn is_in(&self, networks: &str) -> bool {
        let mut networks = networks.split(' ').filter_map(network);
        networks.any(|network| network.contains(&self.network.addr()))
    }

    pub(super) fn matches(&self, selector: &str, wanted: &str) -> Result<bool, String> {
        let each = || -> Result<Vec<bool>, String> {
            let wanted = wanted.to_ascii_lowercase();
            wanted
                .split('|')
                .map(|one| self.has(selector, one))
                .collect()
        };
        Ok(match selector {
            "name" => parse::<Regex>(wanted)?.is_match(&self.name),
            "address" => parse::<Regex>(wanted)?.is_match(&self.attribute("string")?),
            "flag" | "flags" => !each()?.contains(&false),
            _ => each()?.contains(&true),
        })
    }

    fn has(&self, selector: &str, wanted: &str) -> Result<bool, String> {
        Ok(match (selector.trim_end_matches('s'), wanted) {
            ("flag", "up") => self.flags & UP != 0,
            ("flag", "down") => self.flags & UP == 0,
            ("flag", "broadcast") => self.flags & BROADCAST != 0,
            ("flag", "loopback") => self.flags & LOOPBACK != 0 && self.network.addr().is_loopback(),
            ("flag", "point-to-point") => self.flags & POINT_TO_POINT != 0,
            ("flag", "multicast") => self.network.addr().is_multicast(),
            ("flag", "unspecified") => self.network.addr().is_unspecified(),
            ("flag", "forwardable") => !self.is_in(NOT_FORWARDABLE),
            ("flag", "link-local unicast") => self.is_in(LINK_LOCAL),
            ("flag", "global unicast") => {
                !self.is_in(LINK_LOCAL) && !self.network.addr().is_loopback()
            }
            ("rfc", "1918") => self.is_in(RFC_1918),
            ("rfc", "3927") => self.is_in("169.254.0.0/16"),
            ("rfc", "4193") => self.is_in("fc00::/7"),
            ("rfc", "6598") => self.is_in("100.64.0.0/10"),
            ("rfc", "6890") => self.is_private(),
            ("type", "ip") => true,
            ("type", "ipv4" | "ipv6" | "unix") => self.kind().eq_ignore_ascii_case(wanted),
            ("size", _) => self.network.prefix_len() == parse::<u8>(wanted)?,
            ("network", _) => {
                let network = network(wanted).ok_or_else(|| unsupported("network", wanted))?;
                network.contains(&self.network)
            }
            _ => return Err(unsupported("filter", &format!("{selector} {wanted}"))),
        })
    }

    pub(super) fn attribute(&self, name: &str) -> Result<String, String> {
        let network = self.network;
        let text = |address: Option<IpAddr>| address.map(|ip| ip.to_string()).unwrap_or_default();
        Ok(match name.to_ascii_lowercase().as_str() {
            "string" if network.prefix_len() < network.max_prefix_len() => network.to_string(),
            "address" | "host" | "string" => network.addr().to_string(),
            "network" => network.network().to_string(),
            "first_usable" => text(network.hosts().next()),
            "last_usable" => text(network.hosts().next_back()),
            "name" => self.name.clone(),
            _ => return Err(unsupported("attribute", name)),
        })
    }

    /// The `math` function. Results wrap around.
    pub(super) fn calculate(&mut self, operation: &str, operand: &str) -> Result<(), String> {
        let bits = |address| match address {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits(),
        };
        let offset = parse::<i128>(operand)?.cast_unsigned();
        let result = match operation {
            "address" => bits(self.network.addr()).wrapping_add(offset),
            "network" => bits(self.network.network()) | (offset & bits(self.network.hostmask())),
            _ => return Err(unsupported("math operation", operation)),
        };
        let address = match self.network {
            IpNet::V4(_) => Ipv4Addr::from_bits(result as u32).into(),
            IpNet::V6(_) => Ipv6Addr::from_bits(result).into(),
        };
        self.network = IpNet::new_assert(address, self.network.prefix_len());
        Ok(())
    }
}

const UP: u32 = 0x1;
const BROADCAST: u32 = 0x2;
const LOOPBACK: u32 = 0x8;
const POINT_TO_POINT: u32 = 0x10;

const LINK_LOCAL: &str = "169.254.0.0/16 fe80::/10";
const RFC_1918: &str = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16";
const NOT_FORWARDABLE: &str = "0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.0.0/24 192.0.2.0/24 \
    198.51.100.0/24 203.0.113.0/24 240.0.0.0/4 ::/127 ::ffff:0:0/96 2001:db8::/32 2001:10::/28 \
    fe80::/10";
const OTHER_RFC_6890: &str = "100.64.0.0/10 192.88.99.0/24 198.18.0.0/15 64:ff9b::/96 100::/64 \
    2001::/16 2002::/16 fc00::/7";
