//! Peer names for logs and errors.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::hello::Printable;
use crate::lock::Lock;
use crate::types::{NodeId, with_names};

/// The limit on names, and on addresses.
const KNOWN_MAX: usize = 1024;

/// The `node_id`s that memberships and handshakes gave, including those of refused peers.
#[derive(Clone, Default)]
pub struct PeerNames(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    names: BTreeMap<NodeId, String>,
    addresses: BTreeMap<NodeId, String>,
}

impl PeerNames {
    pub fn note(&self, id: NodeId, name: &str) {
        remember(&mut self.0.locked().names, id, name);
    }

    /// The address stands in for a name that is not known.
    pub fn note_address(&self, id: NodeId, address: &str) {
        remember(&mut self.0.locked().addresses, id, address);
    }

    /// The peer's `node_id`, or else its address. Safe to print.
    pub fn of(&self, id: NodeId) -> String {
        let known = self.0.locked();
        match (known.names.get(&id), known.addresses.get(&id)) {
            (Some(name), _) => name.clone(),
            (None, Some(address)) => format!("unknown peer at {address}"),
            (None, None) => "unknown peer".to_owned(),
        }
    }

    /// An error's text with names in place of numbers.
    pub fn applied_to(&self, text: &str) -> String {
        let known = self.0.locked();
        let names = known.names.iter();
        with_names(text, names.map(|(id, name)| (*id, name.as_str())))
    }
}

/// An evicted entry returns with that peer's next handshake.
fn remember(texts: &mut BTreeMap<NodeId, String>, id: NodeId, text: &str) {
    if KNOWN_MAX <= texts.len() && !texts.contains_key(&id) {
        texts.pop_first();
    }
    texts.insert(id, Printable::new(text).to_string());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_stands_in_for_an_unknown_name() {
        let (names, id) = (PeerNames::default(), NodeId(7));
        assert_eq!(names.of(id), "unknown peer");
        names.note_address(id, "10.0.0.7:8201");
        assert_eq!(names.of(id), "unknown peer at 10.0.0.7:8201");
        names.note(id, "n7");
        assert_eq!(names.of(id), "n7");
        assert_eq!(names.applied_to(&format!("node {id}")), "node \"n7\"");
    }

    #[test]
    fn names_from_peers_are_escaped_and_bounded() {
        let names = PeerNames::default();
        (0..2000).for_each(|number| names.note(NodeId(number), "a\nb"));
        assert_eq!(names.of(NodeId(1999)), "a\\nb");
        assert_eq!(names.0.locked().names.len(), KNOWN_MAX);
    }
}
