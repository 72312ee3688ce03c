//! The client addresses that a token, role or user is bound to.

use std::net::IpAddr;

use crate::logical::cidrs::network;
use crate::vault::{VaultError, client_address};

/// Checks the current client against `cidrs`; an empty list admits every client.
pub(in crate::vault) fn check_client(cidrs: &[String]) -> Result<(), VaultError> {
    if cidrs.is_empty() {
        return Ok(());
    }
    let client = known_client()?;
    let mut networks = cidrs.iter().filter_map(|cidr| network(cidr));
    match networks.any(|network| network.contains(&client)) {
        true => Ok(()),
        false => Err(VaultError::PermissionDenied),
    }
}

/// The current client's address, for a restriction that cannot do without it.
pub(in crate::vault) fn known_client() -> Result<IpAddr, VaultError> {
    client_address().ok_or(VaultError::Forbidden(
        "permission denied: bound CIDRs cannot be checked because the client's address is unknown",
    ))
}
