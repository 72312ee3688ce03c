//! Who may do what. A token has names of policies; a policy has rules for paths.
//!
//! `rules`, `permissions` and `acl` decide and read nothing. `store` keeps policies as
//! OpenBao 2.7 does. `gate` is the one entrance: whoever serves a request is handed
//! a [`Permit`], and only the gate makes one.

mod acl;
mod canonical;
mod capabilities;
mod gate;
mod own_rights;
mod permissions;
mod requests;
mod rules;
mod store;
mod template;

pub(super) use acl::{Acl, Ask, Operation};
pub(super) use gate::Permit;
pub(super) use requests::Generation;
pub(super) use store::{AclCache, policy_exists, put_built_in, unenforceable_policies};
