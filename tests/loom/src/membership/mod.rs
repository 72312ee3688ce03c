//! What the raft thread uses of the membership policy.

#[path = "../../../../src/cluster/membership/autopilot.rs"]
pub mod autopilot;

#[path = "../../../../src/cluster/membership/forecast.rs"]
pub mod forecast;

#[path = "../../../../src/cluster/membership/label.rs"]
pub mod label;

#[path = "../../../../src/cluster/membership/losses.rs"]
pub mod losses;

#[path = "../../../../src/cluster/membership/picture.rs"]
pub mod picture;

#[path = "../../../../src/cluster/membership/placement.rs"]
pub mod placement;

#[path = "../../../../src/cluster/membership/policy.rs"]
pub mod policy;

#[path = "../../../../src/cluster/membership/settings.rs"]
pub mod settings;

pub use holdfast_formats::duration;

pub use duration::GoDuration;
pub use forecast::{Forecast, Quorum};
pub use label::{Label, Labels};
pub use losses::{Losses, Notice};
pub use picture::{ClusterHealth, ServerHealth};
pub use settings::{AutopilotConfig, AutopilotUpdate};

/// See the production type.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct KeyringDigest(pub [u8; 8]);

/// See the production type: what no model uses is absent.
#[derive(Clone, Debug)]
pub struct PeerKeys {
    /// Nobody listens.
    pub keyring: Vec<u8>,
}
