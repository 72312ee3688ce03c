//! What the models need of `node::startup`.

#[path = "../../../../src/cluster/node/startup/replaying.rs"]
pub mod replaying;

pub mod recovery {
    use crate::raft::Recovered;
    use crate::types::ClusterId;
    use crate::wal::Wal;

    /// What a node starts from.
    pub struct Recovery {
        pub wal: Wal,
        pub cluster: ClusterId,
        pub recovered: Recovered,
        pub forced: Option<super::survivors::Forced>,
    }
}

pub mod survivors {
    use std::sync::Arc;

    use crate::types::{LogIndex, Membership, Term};

    /// A membership that counts in place of what the log says.
    pub struct Forced {
        pub membership: Arc<Membership>,
        pub since: LogIndex,
        pub term: Term,
        pub forget: Arc<dyn Fn() -> Result<(), String> + Send + Sync>,
    }
}
