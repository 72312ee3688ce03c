//! Why a storage operation fails.

/// Why storage did not do as asked.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PhysicalError {
    /// This node is not the one that accepts writes; ask the active node.
    #[error("node is not the leader")]
    NotLeader,
    /// No leader, or no quorum: certainly not done.
    #[error("{reason}")]
    Unavailable {
        /// What was missing.
        reason: String,
    },
    /// Too much in flight: certainly not done, try again.
    #[error("too many requests in flight: try again")]
    Busy,
    /// It may or may not take effect: leadership was lost or time ran out
    /// after it was handed over.
    #[error("outcome unknown: {reason}")]
    OutcomeUnknown {
        /// What happened.
        reason: String,
    },
    /// Over a limit: certainly not done.
    #[error("put failed due to value being too large; got {bytes} bytes, max: {max} bytes")]
    ValueTooLarge {
        /// Size given.
        bytes: usize,
        /// Limit.
        max: usize,
    },
    /// Over a limit: certainly not done.
    #[error("put failed due to key being too large; got {bytes} bytes, max: {max} bytes")]
    KeyTooLarge {
        /// Size given.
        bytes: usize,
        /// Limit.
        max: usize,
    },
    /// The disk is nearly full: certainly not done. What shrinks the state is
    /// still accepted.
    #[error(
        "storage is nearly full: {free} bytes are free on disk, and writes resume at {needed}; \
         deletes are still accepted while the log has space. Delete data or enlarge the disk"
    )]
    DiskFull {
        /// Bytes free, when last measured.
        free: u64,
        /// Bytes that have to be free.
        needed: u64,
    },
    /// The same of other voters, without whom there is no majority.
    #[error(
        "storage is nearly full on {}, and the other voters that respond are not a majority; \
         deletes are still accepted. Delete data or enlarge those disks",
        names.join(", ")
    )]
    VotersFull {
        /// Their node ids.
        names: Vec<String>,
    },
    /// The state would exceed its quota of memory: certainly not done. What
    /// does not grow it is still accepted.
    #[error(
        "storage quota exceeded: {bytes} bytes of keys and values, max: {max} bytes. Delete data or \
         raise memory_quota_bytes"
    )]
    MemoryFull {
        /// Bytes there would be.
        bytes: u64,
        /// The quota.
        max: u64,
    },
    /// Raft is not running here (sealed, or not initialised).
    #[error("raft storage is not initialized")]
    NotRunning,
    /// The disk failed; the node is stopping.
    #[error("storage failed: {reason}")]
    Failed {
        /// The disk's words.
        reason: String,
    },
    /// A request about the membership that cannot be met.
    #[error("{reason}")]
    Refused {
        /// Why.
        reason: String,
    },
    /// A membership change that would leave too few voters in contact:
    /// certainly not made. It can be forced.
    #[error("{reason}")]
    CostsQuorum {
        /// The numbers.
        reason: String,
    },
    /// A request about a server that is no member.
    #[error("server {node_id} not found in raft configuration")]
    UnknownServer {
        /// The name given.
        node_id: String,
    },
}
