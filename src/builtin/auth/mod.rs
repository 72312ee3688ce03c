//! The auth methods, and the code that they share.

mod stored;
mod token_fields;
pub mod userpass;
