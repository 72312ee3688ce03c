//! The secrets engines and auth methods. Each is one folder and one line of [`REGISTRY`].

mod auth;
mod secrets {
    pub mod kv1;
    pub mod kv2;
}

#[doc(hidden)]
pub use auth::fuzzing;
use holdfast_logical::{self as logical, Backend};

/// Every backend that can be mounted.
pub static REGISTRY: &[Backend] = &[
    auth::approle::BACKEND,
    auth::jwt::BACKEND,
    auth::kubernetes::BACKEND,
    auth::userpass::BACKEND,
    secrets::kv1::BACKEND,
    secrets::kv2::BACKEND,
];
