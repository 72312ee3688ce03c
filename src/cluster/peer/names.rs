//! What messages call a peer.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::hello::Printable;
use crate::types::{NodeId, with_names};

/// Names, and addresses, that are remembered, at most.
const KNOWN_MAX: usize = 1024;

/// The `node_id`s that memberships and handshakes gave, including those of refused peers.
#[derive(Clone, Default)]
pub(crate) struct PeerNames(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    names: BTreeMap<NodeId, String>,
    addresses: BTreeMap<NodeId, String>,
}

impl PeerNames {
    pub(crate) fn note(&self, id: NodeId, name: &str) {
        remember(&mut self.known().names, id, name);
    }

    /// The address stands in for a name that is not known.
    pub(crate) fn note_address(&self, id: NodeId, address: &str) {
        remember(&mut self.known().addresses, id, address);
    }

    /// The peer's `node_id`, or else where it is. Safe to print.
    pub(crate) fn of(&self, id: NodeId) -> String {
        let known = self.known();
        match (known.names.get(&id), known.addresses.get(&id)) {
            (Some(name), _) => name.clone(),
            (None, Some(address)) => format!("unknown peer at {address}"),
            (None, None) => "unknown peer".to_owned(),
        }
    }

    /// An error's text with names in place of numbers.
    pub(crate) fn applied_to(&self, text: &str) -> String {
        let known = self.known();
        let names = known.names.iter();
        with_names(text, names.map(|(id, name)| (*id, name.as_str())))
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        // The maps are valid at every step, so a panic elsewhere harmed nothing.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
    fn peer_is_called_by_name_or_else_by_address() {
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
        assert_eq!(names.known().names.len(), KNOWN_MAX);
    }
}
