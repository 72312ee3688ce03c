//! The outbound HTTP client, used for joins, cloud APIs, object stores, identity providers
//! and the CLI. Each request has its own connection, and redirects are not followed.

mod body;
mod environment;
mod error;
mod exchange;
mod origin;
mod proxy;
mod remote;
mod self_signed;
mod tls;
mod transport;

pub use body::read as read_body;
pub use environment::Environment;
pub use error::ClientError;
pub use exchange::{Stream, dial, exchange, send, send_over};
pub use holdfast_formats::error::chain;
pub use origin::Origin;
pub(crate) use remote::read_bounded;
pub use remote::{Pem, Remote, Tls, Trust};
pub(crate) use transport::Transport;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
