//! Holdfast's side of the cluster port: the peer keyring, DR links and forwarding.
//! The transport itself is `holdfast_node::transport`.

mod certificate;
mod inquiry;
#[doc(hidden)]
pub mod link;
mod services;
mod state;
pub mod tls;

pub use holdfast_node::transport::{
    DurableEnd, Goodbye, Handler, Hello, MembershipProof, PeerMessage, PeerStream, Refuser, Run,
    Seen, SnapshotOffer, SnapshotSink, SnapshotSource, bare_heartbeat, hello,
};
pub(crate) use inquiry::request_notice;
pub(crate) use services::on_current_runtime;
pub use services::{ForwardHandler, ForwardSlot, PortHandlers, PortServices};
pub use state::{PeerState, peer_state};
pub use tls::{PeerTls, TlsError, generate_keyring};
