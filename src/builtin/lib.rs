//! The secrets engines and auth methods. Each is one folder and one line of [`REGISTRY`].

mod auth;
mod crypto;
#[doc(hidden)]
pub mod go_template;
pub mod password_policy;
mod secrets {
    pub mod database;
    pub mod kv1;
    pub mod kv2;
    pub mod pki;
    pub mod ssh;
    pub mod transit;
}
mod stored;

#[doc(hidden)]
pub use auth::fuzzing;
use holdfast_logical::{self as logical, Backend, Context, Method, Route};
#[doc(hidden)]
pub use secrets::pki::acme::fuzzing::acme as fuzz_acme;

/// Every backend that can be mounted.
pub static REGISTRY: &[Backend] = &[
    auth::approle::BACKEND,
    auth::cert::BACKEND,
    auth::jwt::BACKEND,
    auth::jwt::OIDC_BACKEND,
    auth::kubernetes::BACKEND,
    auth::userpass::BACKEND,
    secrets::database::BACKEND,
    secrets::kv1::BACKEND,
    secrets::kv2::BACKEND,
    secrets::pki::BACKEND,
    secrets::ssh::BACKEND,
    secrets::transit::BACKEND,
];

/// Routes whose every request fails with an error that names `feature`.
fn unsupported(feature: &'static str, patterns: &[&'static str]) -> Vec<Route<Context>> {
    let route = |pattern: &&'static str| {
        Route::new(pattern)
            .write("", "Not supported.")
            .run(move |_| async move {
                logical::bad::<()>(format!(
                    "Holdfast does not support {feature}; stored data is kept"
                ))
            })
            .also(Method::Read)
            .also(Method::List)
            .also(Method::Patch)
            .also(Method::Delete)
    };
    patterns.iter().map(route).collect()
}
