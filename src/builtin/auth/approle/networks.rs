//! The CIDR blocks of roles and secret IDs. An empty list restricts nothing.

use crate::logical::cidrs::network;
use crate::logical::{Context, Fields, VaultError, bad};

const BLOCKS_MAX: usize = 1024;

pub(super) fn parse(fields: Fields<'_>, name: &str) -> Result<Option<Vec<String>>, VaultError> {
    let Some(blocks) = fields.items(name)? else {
        return Ok(None);
    };
    if BLOCKS_MAX < blocks.len() {
        return bad(format!("{name} has more than {BLOCKS_MAX} entries"));
    }
    match blocks
        .iter()
        .find(|block| !block.contains('/') || network(block).is_none())
    {
        Some(block) => Err(VaultError::Internal(format!(
            "invalid {name}: {block:?} is not a CIDR block"
        ))),
        None => Ok(Some(blocks)),
    }
}

/// A secret ID can narrow the blocks of its role, but not widen them.
pub(super) fn check_subset(own: &[String], of_role: &[String]) -> Result<(), VaultError> {
    let allowed: Vec<_> = of_role.iter().filter_map(|block| network(block)).collect();
    let is_allowed = |block: &String| {
        network(block).is_some_and(|inner| allowed.iter().any(|outer| outer.contains(&inner)))
    };
    if of_role.is_empty() || own.iter().all(is_allowed) {
        return Ok(());
    }
    Err(VaultError::Internal(format!(
        "the secret ID's CIDR blocks {own:?} are not a subset of the role's {of_role:?}"
    )))
}

pub(super) fn check_client(cx: &Context, blocks: &[String], owner: &str) -> Result<(), VaultError> {
    let mut networks = blocks.iter().filter_map(|block| network(block));
    let client = match cx.client_address() {
        _ if blocks.is_empty() => return Ok(()),
        Some(client) if networks.any(|network| network.contains(&client)) => return Ok(()),
        Some(client) => client.to_string(),
        None => "unknown".to_owned(),
    };
    bad(format!(
        "source address {client:?} unauthorized by CIDR restrictions on the {owner}"
    ))
}
