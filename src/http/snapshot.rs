//! Archives of the whole state, out and in, streamed with bounded memory.
//!
//! Out: blocking code writes into a short queue that the connection drains.
//! Length and digest are told before the first byte, and a failure breaks the
//! body off, so that no client takes half an archive for a whole one. Who asks
//! for trailers (`TE: trailers`) is told there how it ended; in HTTP/1.1 they
//! take the place of the length. In: a standby passes the body through, the
//! active node spools it to a file before the vault looks at it. The answer
//! comes when the state is replaced, or with `wait=false` when the archive is
//! verified, and `restore/status` tells the rest; `dry_run=true` replaces
//! nothing. A node without a cluster founds one of what it is sent, and asks for
//! no token.

use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::stream;
use holdfast_server::vault::snapshots::{self, KEY_SHARES, save_variant};
use holdfast_server::vault::{RestoreOptions, SnapshotVariant};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{
    CONTENT_DISPOSITION, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, TE, TRAILER,
};
use hyper::{StatusCode, Uri, Version};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::body::{Body, BodyError};
use super::errors::{self, Spelling};
use super::forward;
use super::reply::{self, Reply, no_content, typed};
use super::request::{Arrival, Call, flag, token};
use super::router::{Router, not_done, to_its_end};
use super::service::{Archive, ArchiveWriter, Token, VaultService, apply, prepare, text};
use super::upload::{self, Sent};
use super::urlencoded;
use crate::vault::{Response, VaultError};

pub(super) async fn serve(router: &Router, call: Call, arrival: &Arrival, force: bool) -> Reply {
    match call.method.as_str() {
        "GET" if !force => save(router, call, arrival).await,
        "PUT" | "POST" => restore(router, call, arrival, force).await,
        // The vault knows how a path refuses other verbs.
        _ => super::logical::serve(router, call, arrival).await,
    }
}

async fn save(router: &Router, call: Call, arrival: &Arrival) -> Reply {
    let ending = Ending::wanted(&call);
    let call = match call.buffer(arrival).await {
        Ok(call) => call,
        Err(error) => return errors::unread(&error),
    };
    let variant = match SnapshotVariant::parse(&urlencoded::query(call.uri.query().unwrap_or(""))) {
        Ok(variant) => variant,
        Err(error) => return errors::reply(&error, Spelling::Logical),
    };
    let attempt = || {
        let vault = Arc::clone(&router.vault);
        let token = token(&call.headers);
        async move {
            if variant == SnapshotVariant::default() {
                return Ok(archive_reply(vault.snapshot_save(token).await?, ending));
            }
            let vault = vault.as_vault().ok_or(VaultError::UnsupportedPath)?;
            let (source, index) = save_variant(vault, text(&token), variant).await?;
            let mut reply = archive_reply(prepare(source).await?, ending);
            reply.headers_mut().insert(INDEX, index.into());
            Ok(reply)
        }
    };
    router
        .answer(&call, arrival, Spelling::Logical, attempt)
        .await
}

/// How a client learns that the archive is whole.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Length,
    Trailer,
    LengthAndTrailer,
}

impl Ending {
    fn wanted(call: &Call) -> Self {
        // As the connection judges it: who is sent no trailer needs the length.
        let asked = call.headers.get(TE);
        match asked.is_some_and(|value| value == "trailers") {
            false => Self::Length,
            true if call.version < Version::HTTP_2 => Self::Trailer,
            true => Self::LengthAndTrailer,
        }
    }
}

/// Shows that the server understood `at`, `index` or `format`, which older ones ignore.
const INDEX: HeaderName = HeaderName::from_static("x-holdfast-snapshot-index");
/// `complete`, or why the archive is not.
const STATUS: HeaderName = HeaderName::from_static("x-holdfast-snapshot");

fn archive_reply(archive: Archive, ending: Ending) -> Reply {
    let digest = format!("sha-256=:{}:", BASE64.encode(archive.sha256));
    let body = archive_body(archive.writer, ending != Ending::Length);
    let mut reply = typed(StatusCode::OK, "application/gzip", body);
    let headers = reply.headers_mut();
    headers.insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    if ending != Ending::Trailer {
        headers.insert(CONTENT_LENGTH, HeaderValue::from(archive.bytes));
    }
    if ending != Ending::Length {
        headers.insert(TRAILER, HeaderValue::from(STATUS));
    }
    // RFC 9530.
    let digest = HeaderValue::from_str(&digest).expect("base64 is printable");
    headers.insert("repr-digest", digest);
    reply
}

/// Pieces of 64 KiB, at most eight of them waiting.
const PIECE_BYTES: usize = 64 << 10;
const PIECES_MAX: usize = 8;

type Piece = Result<Frame<Bytes>, BodyError>;

fn archive_body(writer: ArchiveWriter, has_trailer: bool) -> Body {
    let (sender, receiver) = mpsc::channel::<Piece>(PIECES_MAX);
    tokio::task::spawn_blocking(move || {
        let mut buffered = io::BufWriter::with_capacity(PIECE_BYTES, PieceWriter(sender.clone()));
        let outcome = writer(&mut buffered).and_then(|()| buffered.flush());
        if let Err(error) = &outcome {
            tracing::warn!(%error, "failed to send the complete snapshot");
        }
        // Nobody listening is one of the reasons to be here.
        let _ = sender.blocking_send(last_frame(outcome, has_trailer));
    });
    let frames = stream::unfold(Some(receiver), |receiver| async move {
        let mut receiver = receiver?;
        match receiver.recv().await {
            // A writer that is gone without its last word did not finish.
            None => Some((Err("the snapshot stream was interrupted".into()), None)),
            Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => None,
            Some(Ok(frame)) if frame.is_trailers() => Some((Ok(frame), None)),
            Some(Ok(frame)) => Some((Ok(frame), Some(receiver))),
            Some(Err(error)) => Some((Err(error), None)),
        }
    });
    StreamBody::new(frames).boxed_unsync()
}

/// The trailer; without one, no data for a whole archive and an error that
/// breaks the connection for another.
fn last_frame(outcome: io::Result<()>, has_trailer: bool) -> Piece {
    let status = match outcome {
        Err(error) if !has_trailer => return Err(error.into()),
        Ok(()) if !has_trailer => return Ok(Frame::data(Bytes::new())),
        Ok(()) => HeaderValue::from_static("complete"),
        Err(error) => HeaderValue::try_from(format!("failed: {error}").into_bytes())
            .unwrap_or(HeaderValue::from_static("failed")),
    };
    Ok(Frame::trailers(HeaderMap::from_iter([(STATUS, status)])))
}

struct PieceWriter(mpsc::Sender<Piece>);

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .blocking_send(Ok(Frame::data(Bytes::copy_from_slice(bytes))))
            .map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected"))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// `sys/storage/raft/snapshot-load`: an archive to look into, not to restore.
pub(super) async fn load(router: &Router, call: Call, arrival: &Arrival) -> Reply {
    if !matches!(call.method.as_str(), "PUT" | "POST") {
        return super::logical::serve(router, call, arrival).await;
    }
    let call = match for_this_node(router, call, arrival).await {
        Ok(call) => call,
        Err(reply) => return *reply,
    };
    let shares = call.headers.get(KEY_SHARES).map(HeaderValue::as_bytes);
    let shares = shares.map(|it| Zeroizing::new(String::from_utf8_lossy(it).into_owned()));
    let (token, Sent { archive, .. }) = match taken(router, call, arrival, true).await {
        Ok(taken) => taken,
        Err(reply) => return *reply,
    };
    let vault = Arc::clone(&router.vault);
    let loading = async move {
        match vault.as_vault().zip(shares) {
            Some((vault, shares)) => {
                let token = token.as_deref().map(String::as_str);
                snapshots::load_with_shares(vault, token, archive, &shares).await
            }
            None => vault.snapshot_load(token, archive).await,
        }
    };
    match to_its_end(loading).await {
        Ok(response) => reply::logical(response),
        Err(error) => refused(&error),
    }
}

async fn restore(router: &Router, call: Call, arrival: &Arrival, force: bool) -> Reply {
    let wanted = match Wanted::parse(&call.uri, force) {
        Ok(wanted) => wanted,
        Err(text) => return reply::errors(StatusCode::BAD_REQUEST, &[text]),
    };
    if let Some(vault) = router.vault.as_vault().filter(|_| !wanted.is_exact())
        && let Err(error) = snapshots::may_forward_options(vault, wanted.options)
    {
        return refused(&error);
    }
    let call = match for_this_node(router, call, arrival).await {
        Ok(call) => call,
        Err(reply) => return *reply,
    };
    // Until the archive is verified, whatever becomes of the connection.
    let turn = match router.vault.health().await.sealed {
        false => None,
        true => match Arc::clone(&router.founding).try_acquire_owned() {
            Ok(turn) => Some(turn),
            Err(_) => return refused(&VaultError::TooMany(SECOND)),
        },
    };
    let taken = tokio::select! {
        taken = taken(router, call, arrival, false) => taken,
        () = until_initialized(router), if turn.is_some() => {
            Err(Box::new(refused(&VaultError::Sealed)))
        }
    };
    let (token, Sent { archive, loan }) = match taken {
        Ok(taken) => taken,
        Err(reply) => return *reply,
    };
    let vault = Arc::clone(&router.vault);
    let running = async move {
        let outcome = wanted.run(vault, token, archive).await;
        if let Some(loan) = loan {
            loan.end(outcome.as_ref().err(), !wanted.dry_run);
        }
        drop(turn);
        outcome
    };
    match to_its_end(running).await {
        Ok(Some(response)) => reply::logical(response),
        Ok(None) => no_content(),
        Err(error) => refused(&error),
    }
}

const SECOND: &str = "another snapshot is being uploaded to this uninitialized node";

/// From then on no stranger may send anything.
async fn until_initialized(router: &Router) {
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if router.vault.initialized().await {
            return;
        }
    }
}

/// Only the active node looks at archives, and one without a cluster: a standby
/// passes them on, and gives its answer.
async fn for_this_node(router: &Router, call: Call, arrival: &Arrival) -> Result<Call, Box<Reply>> {
    if arrival.forwarded {
        return Ok(call);
    }
    let health = router.vault.health().await;
    match health.standby && !health.sealed {
        true => Err(Box::new(pass_through(router, call).await)),
        false => Ok(call),
    }
}

/// The archive in a file, and who sent it. Only what is to be restored may have
/// come in parts.
async fn taken(
    router: &Router,
    call: Call,
    arrival: &Arrival,
    loads: bool,
) -> Result<(Token, Sent), Box<Reply>> {
    let token = token(&call.headers);
    let may_send = router.vault.may_send_archive(token.clone(), loads).await;
    may_send.map_err(|error| Box::new(refused(&error)))?;
    let query = call.uri.query().filter(|_| !loads);
    let sent = upload::archive(router, query, call.body, arrival).await?;
    Ok((token, sent))
}

/// What the query says about an archive.
#[derive(Clone, Copy)]
struct Wanted {
    options: RestoreOptions,
    dry_run: bool,
    waits: bool,
}

impl Wanted {
    fn parse(uri: &Uri, force: bool) -> Result<Self, String> {
        let query = urlencoded::query(uri.query().unwrap_or_default());
        let flag = |name: &str, default| match query.get(name) {
            None => Ok(default),
            Some(text) => {
                urlencoded::boolean(text).ok_or_else(|| format!("{name} must be true or false"))
            }
        };
        Ok(Self {
            dry_run: flag("dry_run", false)?,
            waits: flag("wait", true)?,
            options: RestoreOptions {
                force,
                drill: flag("drill", false)?,
                preserve_external: flag("preserve_external", false)?,
                preserve_revocations: flag("preserve_revocations", false)?,
                partial: flag("partial", false)?,
            },
        })
    }

    /// Whether the released methods of [`VaultService`] can do it.
    fn is_exact(self) -> bool {
        let exact = RestoreOptions {
            force: self.options.force,
            ..RestoreOptions::default()
        };
        self.options == exact
    }

    /// Returns the response of a dry run.
    async fn run(
        self,
        service: Arc<dyn VaultService>,
        token: Token,
        archive: File,
    ) -> Result<Option<Response>, VaultError> {
        let (options, force) = (self.options, self.options.force);
        if self.is_exact() && self.dry_run {
            return service
                .snapshot_examine(token, archive, force)
                .await
                .map(Some);
        } else if self.is_exact() {
            return service
                .snapshot_restore(token, archive, force, self.waits)
                .await
                .map(|()| None);
        }
        let vault = service.as_vault().ok_or(VaultError::UnsupportedPath)?;
        if self.dry_run {
            return snapshots::examine(vault, text(&token), archive, options)
                .await
                .map(Some);
        }
        let accepted = snapshots::accept(vault, text(&token), archive, options).await?;
        let applying = async move {
            let vault = service.as_vault().ok_or(VaultError::UnsupportedPath)?;
            vault.snapshot_apply(accepted).await
        };
        apply(applying, self.waits).await.map(|()| None)
    }
}

fn refused(error: &VaultError) -> Reply {
    let reply = errors::reply(error, Spelling::Logical);
    match error {
        VaultError::Standby | VaultError::NoActiveNode => not_done(reply),
        _ => reply,
    }
}

/// To the active node as it comes; what it answers is the answer, since the
/// body is gone.
pub(super) async fn pass_through(router: &Router, call: Call) -> Reply {
    if flag(&call.headers, "x-vault-no-request-forwarding") {
        return router.redirect_to_active(&call.uri).await;
    }
    if let Err(error) = router.connect_to_active().await {
        tracing::debug!(%error, "failed to forward snapshot");
        return errors::reply(&VaultError::NoActiveNode, Spelling::Logical);
    }
    let request = forward::request(&call.method, &call.uri, &call.headers, call.body);
    let request = match request {
        Ok(request) => request,
        Err(error) => return reply::errors(StatusCode::BAD_REQUEST, &[error.to_string()]),
    };
    match router.forwarder.forward(request).await {
        Ok(reply) => reply,
        Err(error) => reply::errors(StatusCode::INTERNAL_SERVER_ERROR, &[error.to_string()]),
    }
}
