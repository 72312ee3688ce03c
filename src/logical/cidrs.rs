//! The `token_bound_cidrs` field.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use super::{Fields, VaultError, bad};

const CIDRS_MAX: usize = 1024;

/// Applies the fields `token_bound_cidrs` and its deprecated name `bound_cidrs`.
pub fn update(
    fields: Fields<'_>,
    current: &mut Option<Vec<String>>,
    deprecated: &mut Option<Vec<String>>,
) -> Result<(), VaultError> {
    for (name, is_deprecated) in [("bound_cidrs", true), ("token_bound_cidrs", false)] {
        let Some(given) = fields.items(name)? else {
            continue;
        };
        if CIDRS_MAX < given.len() {
            return bad(format!("{name} has more than {CIDRS_MAX} entries"));
        }
        let cidrs = given.iter().map(|cidr| match network(cidr) {
            Some(host) if host.prefix_len() == host.max_prefix_len() => Ok(host.addr().to_string()),
            Some(network) => Ok(network.to_string()),
            None => bad(format!(
                "invalid {name} {cidr:?}: expected an IP address or a CIDR block"
            )),
        });
        *current = Some(cidrs.collect::<Result<_, _>>()?);
        *deprecated = current.clone().filter(|_| is_deprecated);
    }
    Ok(())
}

/// Checks a client against `cidrs`; an empty list admits every client.
pub fn check(client: Option<IpAddr>, cidrs: &[String]) -> Result<(), VaultError> {
    if cidrs.is_empty() {
        return Ok(());
    }
    let client = known(client)?;
    let mut networks = cidrs.iter().filter_map(|cidr| network(cidr));
    match networks.any(|network| network.contains(&client)) {
        true => Ok(()),
        false => Err(VaultError::PermissionDenied),
    }
}

/// The client's address, for a restriction that cannot do without it.
pub fn known(client: Option<IpAddr>) -> Result<IpAddr, VaultError> {
    client.ok_or(VaultError::Forbidden(
        "permission denied: bound CIDRs cannot be checked because the client's address is unknown",
    ))
}

/// Parses an address or a CIDR block.
pub fn network(cidr: &str) -> Option<IpNet> {
    let host = || {
        cidr.parse()
            .or_else(|_| cidr.parse().map(|socket: SocketAddr| socket.ip()))
    };
    cidr.parse()
        .ok()
        .or_else(|| Some(host().ok()?.to_canonical().into()))
}
