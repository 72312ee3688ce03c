//! Carries the [`RequestContext`] through the released signatures that have no place for it:
//! `Router::route`, `VaultService`, and the methods of `Vault` that take only a token.
//!
//! Those methods read it once and pass it on; no owner does. Outside a scope it is empty.

use std::net::IpAddr;
use std::sync::Arc;

use crate::logical::ClientChain;
use crate::vault::pipeline::{Exchange, RequestContext};

tokio::task_local! {
    static CONTEXT: RequestContext;
}

pub(super) fn current() -> RequestContext {
    CONTEXT.try_with(Clone::clone).unwrap_or_default()
}

/// Runs `work` for the client at `address`. Spawned tasks do not inherit it.
pub fn with_client_address<F: Future>(
    address: Option<IpAddr>,
    work: F,
) -> impl Future<Output = F::Output> {
    CONTEXT.scope(current().with_client_address(address), work)
}

/// Like [`with_client_address`], with the certificates that the client presented.
pub fn with_client<F: Future>(
    address: Option<IpAddr>,
    chain: Option<ClientChain>,
    work: F,
) -> impl Future<Output = F::Output> {
    let mut context = current().with_client_address(address);
    context.client.chain = chain;
    CONTEXT.scope(context, work)
}

/// See [`with_client`].
pub fn client_chain() -> Option<ClientChain> {
    CONTEXT
        .try_with(|context| context.client.chain.clone())
        .ok()?
}

/// The client's address, after the PROXY protocol and `X-Forwarded-For`.
pub fn client_address() -> Option<IpAddr> {
    CONTEXT.try_with(|context| context.client.address).ok()?
}

impl Exchange {
    pub fn scope<F: Future>(
        exchange: Option<Arc<Self>>,
        work: F,
    ) -> impl Future<Output = F::Output> {
        let client = current().client;
        CONTEXT.scope(RequestContext { client, exchange }, work)
    }

    /// `None` when the vault is called as a library.
    pub fn current() -> Option<Arc<Self>> {
        current().exchange
    }

    /// The `mount_type` of the current request's response.
    pub fn mount_type() -> Option<&'static str> {
        let kind = CONTEXT.try_with(|context| context.exchange.as_ref()?.mount_type.get().copied());
        kind.ok()?
    }

    /// The id that the response and its audit records share.
    pub fn request_id() -> String {
        let id = CONTEXT.try_with(|context| Some(context.exchange.as_ref()?.id().to_owned()));
        (id.ok().flatten()).unwrap_or_else(|| Self::default().id().to_owned())
    }
}
