//! What Holdfast serves on the cluster port besides Raft.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use holdfast_node::lock::Lock;
use holdfast_node::transport::{
    Credentials, ForeignClient, Hello, PeerStream, Roster, Services, Session, certificate_of,
    tls_failure,
};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::inquiry::{self, Successions};
use super::link::{self, Acceptor};
use super::tls::PeerTls;
use crate::membership::label::{LEVEL_OF_HEALING, Label, level_of};
use crate::physical::NoticeSource;
use crate::physical::gossip::Gossip;

/// Called with the stream of a peer that forwards requests.
pub type ForwardHandler = Arc<dyn Fn(Hello, PeerStream) -> BoxFuture<'static, ()> + Send + Sync>;

/// Where the forward handler is put, before or after the node starts.
pub type ForwardSlot = Arc<Mutex<PortHandlers>>;

/// What the layers above serve on the cluster port.
#[derive(Default)]
pub struct PortHandlers {
    pub forward: Option<ForwardHandler>,
    pub link: Option<Arc<dyn Acceptor>>,
    pub notices: Option<NoticeSource>,
    pub gossip: Option<Arc<dyn Gossip>>,
}

/// May serve several transports in turn.
pub struct PortServices {
    pub(crate) tls: Arc<PeerTls>,
    slot: ForwardSlot,
    successions: Successions,
    /// Finds the acceptor for each DR connection; by default, in the slot.
    pub link: Box<dyn Fn() -> Option<Arc<dyn Acceptor>> + Send + Sync>,
}

impl PortServices {
    pub fn new(tls: Arc<PeerTls>, slot: ForwardSlot) -> Self {
        Self {
            tls,
            slot: Arc::clone(&slot),
            successions: Successions::default(),
            link: Box::new(move || slot.locked().link.clone()),
        }
    }

    pub fn credentials(&self) -> Arc<Credentials> {
        self.tls.credentials()
    }

    /// What peers hold for a node with a former unseal key. None of it is authenticated.
    pub fn successions(&self) -> Vec<Vec<u8>> {
        self.successions.locked().values().cloned().collect()
    }

    async fn accept_secondary(&self, client: ForeignClient) -> io::Result<Option<Session>> {
        let refusal = || io::Error::other("this cluster is not a DR primary");
        let acceptor = (self.link)().ok_or_else(refusal)?;
        let trust = acceptor.trust().await.ok_or_else(refusal)?;
        let stream = trust.accept(client.tls).await?;
        let certificate = certificate_of(&stream);
        let session = async move { acceptor.serve(stream, certificate).await };
        Ok(Some(session.boxed()))
    }
}

impl Services for PortServices {
    fn forward(&self, hello: Hello, stream: PeerStream) -> Session {
        let handler = self.slot.locked().forward.clone();
        handler.map_or_else(|| async {}.boxed(), |handler| handler(hello, stream))
    }

    fn gossip(&self) -> Vec<u8> {
        let source = self.slot.locked().gossip.clone();
        source.map_or_else(Vec::new, |it| it.own())
    }

    fn hear_gossip(&self, node_id: &str, gossip: &[u8], round_trip: Duration) {
        let listener = self.slot.locked().gossip.clone();
        if let Some(listener) = listener {
            listener.hear(node_id, gossip, round_trip);
        }
    }

    fn foreign_protocols(&self) -> &'static [&'static [u8]] {
        &[link::ALPN, inquiry::ALPN]
    }

    fn accept_foreign(&self, client: ForeignClient) -> BoxFuture<'_, io::Result<Option<Session>>> {
        Box::pin(async move {
            if client.protocol == link::ALPN {
                return self.accept_secondary(client).await.map_err(tls_failure);
            }
            let notices = self.slot.locked().notices.clone();
            inquiry::answer(&self.tls, notices, client).await?;
            Ok(None)
        })
    }

    fn counts_progress(&self, hello: &Hello) -> bool {
        LEVEL_OF_HEALING <= level_of(&Label::of_greeting(&hello.version))
    }

    fn watch_mismatches<'a>(&'a self, roster: &'a Roster) -> BoxFuture<'a, ()> {
        Box::pin(inquiry::watch(&self.tls, roster, &self.successions))
    }
}

/// Makes `handler` run on the caller's runtime, because forwarded requests are client load.
pub(crate) fn on_current_runtime(handler: ForwardHandler) -> ForwardHandler {
    let Ok(runtime) = Handle::try_current() else {
        return handler;
    };
    Arc::new(move |hello, stream| {
        Box::pin(AbortOnDropHandle::new(runtime.spawn(handler(hello, stream))).map(drop))
    })
}
