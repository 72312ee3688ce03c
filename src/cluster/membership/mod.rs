//! Pure policy about who belongs to the cluster: the peer TLS keyring as
//! OpenBao stores it and how it is renewed, the proof a joiner gives, who is to
//! vote, when a dead server goes, and what a change would cost.
//!
//! Nothing here touches a clock, a socket, a file or a source of randomness:
//! time and random bytes are passed in.

pub mod autopilot;
pub mod challenge;
pub mod decimal;
pub mod keyring;
pub mod label;
pub mod losses;
pub mod member_key;
pub mod peer_keys;
pub mod picture;
pub mod placement;
pub mod policy;
pub mod rotation;
pub mod settings;

pub use holdfast_formats::{duration, timestamp};
pub use holdfast_node::membership::forecast;

pub use autopilot::{Health, Stability};
pub use challenge::ChallengeKey;
pub use duration::GoDuration;
pub use forecast::{Forecast, Quorum};
pub use keyring::{Keyring, KeyringError, KeyringKey};
pub use label::{Label, Labels};
pub use losses::{Losses, Notice};
pub use member_key::MemberKey;
pub use peer_keys::PeerKeys;
pub use picture::{ClusterHealth, ServerHealth};
pub use rotation::{KeyringDigest, KeyringWatch, Rotation};
pub use settings::{AutopilotConfig, AutopilotUpdate};
