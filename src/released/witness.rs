//! The released records of the peers' runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_node::transport::{self, Hello, Seen};

use super::message::Message;
use crate::types::NodeId;

/// Records the peers' runs and acknowledgements, to detect a copied or rolled-back data directory.
#[derive(Default)]
pub struct Witness {
    pub(super) inner: Arc<transport::Witness>,
}

debug_as_inner!(Witness);

delegate! {
    impl Witness {
        /// Starts from persisted records.
        #[must_use] pub fn new(seen: BTreeMap<NodeId, Seen>) -> Self =>
            Self::wrap(Arc::new(transport::Witness::new(seen)));
        /// The records to persist.
        #[must_use] pub fn seen(&self) -> BTreeMap<NodeId, Seen>;
        /// Counts the changes of runs and of acknowledged ends.
        #[must_use] pub fn changes(&self) -> (u64, u64);
        #[cfg(feature = "sim")] #[doc(hidden)]
        pub fn greet(&self, hello: &Hello, answers: impl FnOnce(transport::Run) -> bool)
            -> Result<(), transport::Goodbye> => self.inner.greet(hello, answers);
        #[doc(hidden)] pub fn retain(&self, keep: impl Fn(NodeId) -> bool) =>
            self.inner.retain(keep);
        #[doc(hidden)] pub fn note(&self, hello: &Hello, message: &Message) =>
            self.inner.note(hello, &message.clone().into());
        pub(super) fn wrap(inner: Arc<transport::Witness>) -> Self => Self { inner };
        pub(super) fn share(this: Arc<Self>) -> Arc<transport::Witness> => Arc::clone(&this.inner);
    }
}
