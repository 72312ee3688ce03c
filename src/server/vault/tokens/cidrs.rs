//! The client addresses that a token, role or user is bound to.

use std::net::IpAddr;

use crate::logical::cidrs::network;
use crate::vault::storage::Session;
use crate::vault::{Result, VaultError};

/// Checks the current client against `cidrs`; an empty list admits every client.
pub(crate) fn check_client(session: &Session, cidrs: &[String]) -> Result<()> {
    if cidrs.is_empty() {
        return Ok(());
    }
    let client = known_client(session)?;
    let mut networks = cidrs.iter().filter_map(|cidr| network(cidr));
    match networks.any(|network| network.contains(&client)) {
        true => Ok(()),
        false => Err(VaultError::PermissionDenied),
    }
}

/// The current client's address, for a restriction that cannot do without it.
pub(crate) fn known_client(session: &Session) -> Result<IpAddr> {
    session.client.address.ok_or(VaultError::Forbidden(
        "permission denied: bound CIDRs cannot be checked because the client's address is unknown",
    ))
}
