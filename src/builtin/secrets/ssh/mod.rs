//! The SSH engine: certificate authorities that sign and revoke OpenSSH certificates.

mod certificate;
mod issuers;
mod keys;
mod krl;
mod management;
mod records;
mod revocation;
mod role;
mod rollback;
mod routes;
mod signing;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::logical::{Backend, Class, SecretsEngine, Storage, VaultError};
use crate::stored::Stored as _;

pub const BACKEND: Backend = Backend {
    types: &["ssh"],
    versions: &[""],
    level: 7,
    class: Class::Secrets(SecretsEngine {
        periodic: &[issuers::MIGRATION, records::TIDY],
        report: Some(|storage| Box::pin(report(storage))),
        external: Some(rollback::EXTERNAL),
        ..SecretsEngine::PLAIN
    }),
    routes: routes::all,
};

async fn report(storage: Arc<dyn Storage>) -> Result<Vec<(String, String)>, VaultError> {
    let mut found = Vec::new();
    for name in storage.list(role::ROLES).await? {
        let role = role::Role::get(&*storage, &role::path(&name)).await?;
        let refusal = role.and_then(|it| it.check_enforceable().err());
        found.extend(refusal.map(|it| (role::path(&name), it.to_string())));
    }
    for issuer in issuers::Issuers::read(&*storage).await?.all {
        let refusal = issuer.signer().err();
        found.extend(refusal.map(|it| (format!("issuer/{}", issuer.id), it.to_string())));
    }
    Ok(found)
}
