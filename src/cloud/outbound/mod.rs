//! The outbound HTTP client, used for joins, cloud APIs, object stores, identity providers
//! and the CLI. It follows no redirect.
//!
//! Outside services are reached through [`call`], which pools connections and retries. A join
//! and the CLI must not repeat a request, so each of theirs has a connection of its own.

mod body;
pub mod dns;
mod environment;
mod error;
mod exchange;
mod listing;
mod origin;
mod pool;
mod proxy;
mod remote;
pub(crate) mod retry;
mod tls;
mod transport;
mod verify;

pub use body::read as read_body;
pub use environment::Environment;
pub use error::ClientError;
pub use exchange::{Stream, connect_any, dial, exchange, send, send_over};
pub use holdfast_formats::error::chain;
pub use origin::Origin;
pub use remote::{Pem, Remote, Tls, Trust};
pub use retry::call;
pub(crate) use transport::Transport;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
