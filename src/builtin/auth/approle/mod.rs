//! The `approle` auth method: a machine logs in with a role ID and a secret ID.
//!
//! Entries are OpenBao's. Storage keys hold only salted hashes and HMACs of credentials:
//!
//! - `role/NAME`: the role
//! - `role_id/SALTED_ID`: the role's name
//! - `secret_id/NAME_HMAC/ID_HMAC`: a secret ID's limits and metadata
//! - `accessor/SALTED_ACCESSOR`: that secret ID's HMAC

mod hashing;
mod login;
mod networks;
mod role;
mod role_routes;
mod rollback;
mod secret_id;
mod secret_id_routes;
mod tidy;

use crate::logical::{AuthMethod, Backend, Class};

pub const BACKEND: Backend = Backend {
    types: &["approle"],
    versions: &[""],
    level: 1,
    class: Class::Auth(AuthMethod {
        renew: |storage, token| Box::pin(login::renew(storage, token)),
        rollback: |it| Box::pin(rollback::compare(it)),
        periodic: &[tidy::PERIODIC],
        report: None,
        login_role: Some(|storage, fields, _| Box::pin(login::role_name(storage, fields))),
    }),
    routes: || {
        let mut routes = vec![login::route(), tidy::route()];
        routes.extend(role_routes::routes());
        routes.extend(secret_id_routes::routes());
        routes
    },
};
