//! What the server does around an auth method's login: admission, lockout and the token.

use tokio::sync::SemaphorePermit;

use super::Call;
use super::lockout::Failures;
use crate::logical::fairness::{FairQueue, Source};
use crate::logical::{BoxFuture, Credential, Reply, bad};
use crate::vault::mounts::MountStorage;
use crate::vault::{Result, VaultError};

/// Checking a password takes a core for a tenth of a second, and needs no token.
const RUNNING_MAX: usize = 2;
const NAME_BYTES_MAX: usize = 4096;

/// The active node's state for logins.
pub(super) struct Logins {
    running: FairQueue,
    pub(super) failures: Failures,
}

impl Default for Logins {
    fn default() -> Self {
        Self {
            running: FairQueue::new(RUNNING_MAX),
            failures: Failures::default(),
        }
    }
}

impl Logins {
    /// Waits until another password login may run. The HTTP layer bounds how many wait.
    pub(super) async fn admit(&self, source: Source) -> SemaphorePermit<'_> {
        self.running.enter(source).await
    }
}

/// Runs `handler` unless the client is locked out, and acts on its verdict.
pub(super) async fn run(
    call: &Call,
    credential: Credential,
    storage: &MountStorage,
    handler: BoxFuture<Result<Reply>>,
) -> Result<Reply> {
    let (pipeline, session, mount) = (&call.owner.pipeline, &call.session, call.mount()?);
    let name = match credential {
        Credential::Password(param) => call.param(param).to_owned(),
        Credential::Secret(field) => match call.fields().text(field)?.trim() {
            "" => return Err(VaultError::Internal(format!("missing {field}"))),
            name if NAME_BYTES_MAX < name.len() => return bad(format!("{field} is too long")),
            name => name.to_owned(),
        },
        Credential::Signed => String::new(),
    };
    let name = Some(name.as_str()).filter(|name| !name.is_empty());
    if let Some(name) = name {
        pipeline.refuse_locked_out(session, mount, name).await?;
    }
    match handler.await? {
        Reply::Login(grant) => {
            if let Some(name) = name {
                pipeline.forget_failures(session, mount, name).await?;
            }
            let matched = call.owner.target.matched.as_ref();
            let rest = matched.map_or("", |matched| &matched.canonical);
            let path = mount.entry.api_path() + rest;
            let issued = pipeline.owners.tokens.token_of_login(
                session,
                mount,
                &path,
                *grant,
                call.batch(storage)?,
            );
            issued.await.map(Reply::from)
        }
        Reply::InvalidCredentials { is_known, message } => {
            if let Some(name) = name {
                pipeline
                    .note_failure(session, mount, credential, name, is_known)
                    .await?;
            }
            bad(message)
        }
        Reply::Response(response) => call.commit(storage, response).await,
        other => Ok(other),
    }
}
