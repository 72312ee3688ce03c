//! Connections to PostgreSQL, for `storage "postgresql"` and the database engine.

mod address;
mod dialer;
mod keywords;
mod settings;
mod tls;

pub use address::Address;
pub use dialer::{Dialer, Ranking, Unpooled};
pub use settings::{Setting, Settings, literal};

/// The `application_name` of every session. A new leader finds its predecessor's sessions by it.
pub const APPLICATION: &str = "holdfast";
