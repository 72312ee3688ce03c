//! Joins, members, autopilot, the peer keyring, and HA-only mode.

pub(super) mod autopilot_paths;
pub(super) mod autopilot_state;
pub(super) mod ha_only;
pub(super) mod join;
pub(super) mod join_leader;
pub(super) mod join_search;
pub(super) mod join_status;
pub(super) mod key_notice;
pub(super) mod labels;
pub(super) mod lineage;
pub(super) mod member_paths;
pub(super) mod peer_keyring;
pub(super) mod raft_paths;
pub(super) mod takeover;
