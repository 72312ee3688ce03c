//! Authorizes metrics, diagnostics and `sys/seal` while the database is down.
//!
//! A node remembers the tokens that have made such a request, and checks them again every
//! [`REFRESH_INTERVAL`]. That is no view of storage: it answers nothing else, and no cache is loaded from it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};

use zeroize::Zeroizing;

use super::Pipeline;
use super::authorization::check_request;
use super::description::Actors;
use super::routing::Target;
use crate::clock;
use crate::logical::cidrs;
use crate::vault::policies::store::now;
use crate::vault::policies::{Acl, Operation};
use crate::vault::storage::{Client, Session};
use crate::vault::tokens::Token;
use crate::vault::{Request, Result, VaultError, lock};

/// Tokens that monitor one node. Beyond that, an arbitrary one is forgotten.
const GRANTS_MAX: usize = 256;

/// A token that is revoked less than this before the database fails keeps its grant.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// By the SHA-256 of the token.
#[derive(Default)]
pub(super) struct Grants(Mutex<BTreeMap<Vec<u8>, Arc<Grant>>>);

/// A valid token, as it was when it was last checked.
pub(super) struct Grant {
    presented: Zeroizing<String>,
    client: Client,
    token: Token,
    acl: Arc<Acl>,
    expires: Option<SystemTime>,
    pub(super) actors: Actors,
}

impl Grants {
    /// Remembers the request's `token`, or forgets the request's token if it was not valid.
    pub(super) async fn update(
        &self,
        session: &Session,
        (target, request): (&Target, &Request),
        token: Option<&Token>,
    ) {
        let Some(key) = key_of(request) else { return };
        let grant = async {
            // A use cannot be counted without the database.
            let token = token.filter(|it| !it.entry.is_limited())?;
            Some(Grant {
                presented: Zeroizing::new(request.token.as_ref()?.to_string()),
                client: session.client.clone(),
                acl: token.entry.acl(session).await.ok()?,
                expires: token.expiry(session).await.ok()?,
                actors: Actors::of(session, target, Some(token)).await,
                token: token.clone(),
            })
        };
        let (grant, mut grants) = (grant.await, lock(&self.0));
        grants.remove(&key);
        if let Some(grant) = grant {
            if GRANTS_MAX <= grants.len() {
                grants.pop_first();
            }
            grants.insert(key, Arc::new(grant));
        }
    }

    pub(super) fn find(&self, request: &Request) -> Option<Arc<Grant>> {
        lock(&self.0).get(&key_of(request)?).cloned()
    }

    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }
}

/// Forgets the tokens that have ended, and takes up the present policies of the others.
pub(super) async fn refresh(pipeline: &Pipeline) -> Result<()> {
    let (grants, tokens) = (&pipeline.grants.0, &pipeline.owners.tokens);
    let known = lock(grants).clone();
    if known.is_empty() {
        return Ok(());
    }
    let Ok(view) = pipeline.storage.local_session().await else {
        return Ok(());
    };
    for (key, old) in known {
        let session = &view.clone().for_client(&old.client);
        let checked = async {
            let token = tokens.presented(session, Some(&old.presented)).await?;
            Ok(Grant {
                presented: old.presented.clone(),
                client: old.client.clone(),
                acl: token.entry.acl(session).await?,
                expires: token.expiry(session).await?,
                actors: old.actors.clone(),
                token,
            })
        };
        let (checked, mut grants) = (checked.await, lock(grants));
        match (
            checked,
            grants.get_mut(&key).filter(|it| Arc::ptr_eq(it, &old)),
        ) {
            (Err(VaultError::Physical(_)), _) => break,
            (Ok(grant), Some(held)) => *held = Arc::new(grant),
            (Err(_), Some(_)) => drop(grants.remove(&key)),
            (_, None) => {}
        }
    }
    Ok(())
}

impl Grant {
    pub(super) fn check(&self, client: &Client, target: &Target, request: &Request) -> Result<()> {
        let has_expired = self.expires.is_some_and(|end| end < clock::now());
        if has_expired || self.acl.until.is_some_and(|end| end <= now()) {
            return Err(VaultError::PermissionDenied);
        }
        cidrs::check(client.address, self.token.entry.cidrs())?;
        match self.acl.is_root() {
            true => Ok(()),
            false => check_request(&self.acl, target, request, Operation::Update).map(drop),
        }
    }
}

fn key_of(request: &Request) -> Option<Vec<u8>> {
    let token = request.token.as_ref()?;
    Some(digest(&SHA256, token.as_bytes()).as_ref().to_vec())
}
