//! Activation tokens, and how a secondary finds and authenticates its primary.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use futures_util::future::select_ok;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::state::{Edit, Identity, State, Upstream, to_json};
use super::wire::{Ask, Greeting, Hello, Welcome, Wire, within};
use super::{Replication, failed};
use crate::logical::bad;
use crate::peer::link::{Trust, check_advertised};
use crate::vault::storage::Session;
use crate::vault::{Result, VaultError};

/// Several heartbeats, and enough for a handshake across the world.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
pub(super) const ADDRESSES_MAX: usize = 32;
const TOKEN_BYTES_MAX: usize = 32 << 10;

/// The claims of an activation token. It is an unsigned JWT: the key inside is the proof.
#[derive(Serialize, Deserialize)]
pub(super) struct Activation {
    /// The primary's API address, which tools read from Vault's tokens.
    pub(super) addr: String,
    pub(super) upstream: Upstream,
    /// Good for one enrollment. Absent if the token was made for a secondary's public key.
    pub(super) identity: Option<Identity>,
}

impl Activation {
    pub(super) fn encode(&self) -> String {
        format!(
            "{}.{}.",
            BASE64.encode(r#"{"alg":"none","typ":"JWT"}"#),
            BASE64.encode(to_json(self))
        )
    }

    pub(super) fn decode(token: &str) -> Result<Self> {
        let claims = token
            .split('.')
            .nth(1)
            .filter(|_| token.len() <= TOKEN_BYTES_MAX);
        let json = claims
            .and_then(|claims| BASE64.decode(claims).ok())
            .map(Zeroizing::new);
        match json.and_then(|json| serde_json::from_slice(&json).ok()) {
            Some(activation) => Ok(activation),
            None => bad("token is not an activation token from a Holdfast primary"),
        }
    }

    /// Registers this cluster's certificate with the primary and points `edit` at it.
    /// Returns whether a promotion separates the primary's data from this cluster's.
    pub(super) async fn redeem(
        mut self,
        replication: &Replication,
        edit: &mut Edit<'_>,
    ) -> Result<bool> {
        let own = edit.identity().await?;
        if own.certificate == self.upstream.certificate {
            return bad("the activation token was issued by this cluster");
        }
        let is_drill = replication.storage.drill_problem().is_some();
        self.upstream.attached_in_drill = is_drill.then(|| replication.storage.fork());
        let mut connected = replication
            .connect_to_primary(&self.upstream, self.identity.as_ref().unwrap_or(&own))
            .await;
        if connected.is_err() && self.identity.is_some() {
            // An earlier attempt may have enrolled this cluster and then failed.
            connected = replication
                .connect_to_primary(&self.upstream, &own)
                .await
                .or(connected);
        }
        let refused = |error| {
            VaultError::BadRequest(format!(
                "failed to activate: the primary is unreachable, or the token has expired, was used or was revoked: {error}"
            ))
        };
        let (mut wire, welcome) = connected.map_err(refused)?;
        check_descent(&edit.state, &welcome)?;
        wire.send(&Ask::Enroll(own.certificate))
            .await
            .map_err(refused)?;
        within(RESPONSE_TIMEOUT, wire.receive::<()>())
            .await
            .map_err(refused)?;
        edit.state.cluster_id = welcome.cluster_id;
        edit.state.upstream = Some(self.upstream);
        (edit.state.source, edit.state.predecessor) = (None, None);
        edit.position.is_final = false;
        Ok(edit.state.epochs != welcome.epochs)
    }
}

/// A secondary follows only a primary whose history includes all of its own epochs.
pub(super) fn check_descent(state: &State, primary: &Welcome) -> Result<()> {
    let reason = match &state.epochs[..] {
        [] => return Ok(()),
        _ if state.cluster_id != primary.cluster_id => {
            "the primary has a different replication cluster id"
        }
        epochs if !primary.epochs.starts_with(epochs) => {
            "this cluster's data comes from a promotion that the primary has not seen"
        }
        _ => return Ok(()),
    };
    bad(format!(
        "{reason}; to discard this cluster's data, disable replication here and enable it as a new secondary"
    ))
}

/// `host:port` from a cluster address, with or without a scheme.
pub(super) fn cluster_address(field: &str, text: &str) -> Result<String> {
    let address = text
        .split_once("://")
        .map_or(text, |(_, rest)| rest)
        .trim_end_matches('/');
    match address.len() <= 300 && check_advertised(address).is_ok() {
        true => Ok(address.to_owned()),
        false => bad(format!("invalid {field}: expected https://host:port")),
    }
}

impl Replication {
    /// In drill mode a cluster contacts only a primary that an operator attached it to in that mode.
    pub(super) async fn refuse_in_drill(
        &self,
        session: &Session,
        upstream: &Upstream,
    ) -> Result<()> {
        if upstream.attached_in_drill == Some(self.storage.fork()) && !self.storage.is_staging() {
            return Ok(());
        }
        self.storage.refuse_in_drill(session).await
    }

    /// Tries all addresses at once and keeps the connection to the active node.
    pub(super) async fn connect_to_primary(
        &self,
        upstream: &Upstream,
        identity: &Identity,
    ) -> Result<(Wire, Welcome)> {
        let session = self.storage.local_session().await?;
        self.refuse_in_drill(&session, upstream).await?;
        drop(session);
        let trust = identity.trusting([&upstream.certificate]);
        let hello = Hello {
            secondary_id: upstream.secondary_id.clone(),
            node: self.own_node(),
            has_claims: true,
            raft_id: self.backend.cluster_id(),
        };
        let mut attempts = Vec::new();
        for address in upstream
            .seeds
            .iter()
            .chain(&upstream.addresses)
            .take(2 * ADDRESSES_MAX)
        {
            let attempt = within(RESPONSE_TIMEOUT, greet(&trust, &hello, address.clone()));
            attempts.push(Box::pin(async move {
                attempt
                    .await
                    .map_err(|error| failed(format!("{address}: {error}")))
            }));
        }
        if attempts.is_empty() {
            return Err(failed("no address of the primary is known"));
        }
        Ok(select_ok(attempts).await?.0)
    }
}

async fn greet(trust: &Trust, hello: &Hello, mut address: String) -> Result<(Wire, Welcome)> {
    for _ in 0..2 {
        let mut wire = Wire::new(trust.dial(&address).await.map_err(failed)?);
        wire.send(hello).await?;
        match wire.receive().await? {
            Greeting::Welcome(welcome) => return Ok((wire, welcome)),
            Greeting::Redirect(active) => address = active,
            Greeting::Refused(reason) => return Err(failed(reason)),
        }
    }
    Err(failed("the primary has no active node"))
}
