//! The auth methods, and the code that they share.

pub mod approle;
pub mod cert;
pub mod fuzzing;
pub mod jwt;
pub mod kubernetes;
pub mod userpass;

mod remote;
mod roles;
mod rollback;
mod signed_token;
mod token_fields;
