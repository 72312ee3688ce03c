//! Who may do what. A token has names of policies; a policy has rules for paths.
//!
//! `rules`, `permissions` and `acl` decide and read nothing. `store` keeps policies as
//! OpenBao 2.7 does. `pipeline` checks each request against the resulting ACL.

mod acl;
pub(super) mod administration;
mod capabilities;
pub(super) mod memo;
pub(super) mod passwords;
pub(super) mod patterns;
mod permissions;
mod requests;
mod rules;
pub(super) mod store;
pub(crate) mod template;

pub(super) use acl::{Acl, Ask, Candidate, Fold, Operation, Outcome};

pub(super) use requests::routes;
pub(super) use store::{policy_exists, put_built_in, unenforceable_policies};

pub(super) use memo::AclMemo;
#[cfg(test)]
pub(super) use rules::Policy;

type Call = crate::vault::call::Call<()>;
type Route = crate::logical::Route<Call>;
