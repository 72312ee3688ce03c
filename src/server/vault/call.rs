//! What a route's handler receives.
//!
//! Each folder declares its routes beside their handlers, over a `Call` with its own owner. The
//! pipeline's route table lends that owner, so a handler cannot reach another.

use std::sync::Arc;

use crate::clock;
use crate::logical::{
    Context, Environment, Fields, Handler, LeaseLimits, Page, Params, Reply, Schema, Storage as _,
    bad, page_response,
};
use crate::vault::mounts::{MountEntry, MountStorage};
use crate::vault::storage::{Session, Storage};
use crate::vault::{Request, Response, Result};

pub(crate) const NOT_SECONDARY: &str = "this cluster is not a DR secondary";
pub(crate) const OPERATION_REQUEST: Schema = Schema::new(
    "DrOperationRequest",
    "dr_operation_token  string  Authorizes the request on a DR secondary.",
);

/// One authorized attempt at a request. Only the pipeline constructs it.
pub(crate) struct Call<O> {
    pub(crate) owner: O,
    pub(crate) storage: Arc<Storage>,
    pub(crate) session: Arc<Session>,
    pub(crate) request: Arc<Request>,
    pub(crate) params: Params,
    /// The part of a list that the client asked for and may see.
    pub(crate) page: Page,
    /// Replaces the route's handler after `Reply::Suspend`.
    pub(crate) resumed: Option<Handler<Context>>,
}

impl<O> Call<O> {
    pub(crate) fn map<P>(self, owner: impl FnOnce(O) -> P) -> Call<P> {
        Call {
            owner: owner(self.owner),
            storage: self.storage,
            session: self.session,
            request: self.request,
            params: self.params,
            page: self.page,
            resumed: self.resumed,
        }
    }

    /// The canonical value of a parameter in the route's pattern.
    pub(crate) fn param(&self, name: &str) -> &str {
        self.params.get(name)
    }

    pub(crate) fn fields(&self) -> Fields<'_> {
        Fields::of(self.request.body.as_ref())
    }

    /// What the backend of `mount` learns about the server and the client.
    pub(crate) fn environment(&self, mount: &MountEntry) -> Environment {
        let settings = self.storage.settings();
        Environment {
            leases: LeaseLimits {
                default_seconds: mount.default_lease_seconds(&settings),
                max_seconds: mount.max_lease_seconds(&settings),
            },
            now: clock::now(),
            client_address: self.session.client.address,
            client_chain: self.session.client.chain.clone(),
            page: self.page.clone(),
            is_renewal: false,
            is_active: self.storage.is_active(),
            caller: None,
        }
    }

    /// Responds with the requested page of the keys below the storage path `prefix`.
    pub(crate) async fn list_stored(&self, prefix: &str) -> Result<Response> {
        let storage = MountStorage::new(Arc::clone(&self.session), String::new());
        let names = storage.list_page(prefix, &self.page).await?;
        page_response(&*storage, prefix, names).await
    }
}

/// Wraps a route that exists only on a secondary.
pub(crate) async fn require_secondary<O>(
    call: Call<O>,
    handler: Handler<Call<O>>,
) -> Result<Reply> {
    match call.session.unsealed.dr_role.is_secondary() {
        true => handler(call).await,
        false => bad(NOT_SECONDARY),
    }
}
