//! Archives that arrive in parts: `sys/storage/raft/snapshot-upload/{id}`, for
//! connections that do not last as long as a large archive takes.
//!
//! The client names the upload. It asks how many bytes are there, and sends
//! what follows in one request or many; what a broken request brought stays.
//! `snapshot?upload={id}` then restores it as if it were the body. An upload is
//! a file without a name on the active node: it does not outlive the process,
//! nor move to another leader, who says that nothing is there.
//!
//! Invariant: the file is the beginning of the archive. One request writes at a
//! time, at its end; a later one takes the place of an earlier one, whose
//! connection may be dead without anybody having noticed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, SeekFrom};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use hyper::StatusCode;
use serde_json::json;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::body::{Body, ReadError};
use super::errors::{self, Spelling};
use super::reply::{self, Reply};
use super::request::{Arrival, Call, token};
use super::router::Router;
use super::snapshot::pass_through;
use super::spool::Spool;
use super::urlencoded;
use crate::vault::{Response, ScratchError, VaultError};

/// Uploads at one time; one more takes the place of one that was given up.
const UPLOADS_MAX: usize = 2;
/// Who sends an upload pauses between its parts, but not for so long.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(60);
/// Without a request an upload is kept for so long.
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);
/// However busy it is.
const AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How often that is looked at.
const LOOK: Duration = Duration::from_secs(60);
/// Hexadecimal digits of an id.
const ID_DIGITS: usize = 32;

/// What arrives on this node, by id.
#[derive(Clone, Default)]
pub struct Uploads(Arc<Mutex<BTreeMap<String, Arc<Upload>>>>);

struct Upload {
    file: tokio::sync::Mutex<tokio::fs::File>,
    /// The same file, to see its length while somebody writes.
    seen: File,
    begun: Instant,
    state: Mutex<State>,
}

struct State {
    /// Ends the request that writes.
    turn: CancellationToken,
    used: Instant,
    /// To a request that reads it: then nobody writes.
    is_lent: bool,
}

/// Why a part was not taken, or an upload not lent.
#[derive(Debug)]
enum Refusal {
    /// So many bytes are there.
    Elsewhere(u64),
    /// Others are being sent.
    TooMany,
    /// Another request reads it.
    Lent,
    Unread(ReadError),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self::Unread(ReadError::Spool(error))
    }
}

impl From<ScratchError> for Refusal {
    fn from(error: ScratchError) -> Self {
        Self::Unread(error.into())
    }
}

impl Refusal {
    fn reply(&self) -> Reply {
        let (status, text) = match self {
            Self::Elsewhere(received) => {
                let text = format!("{received} bytes were received: resume from that offset");
                (StatusCode::CONFLICT, text)
            }
            Self::TooMany => {
                let text = format!("{UPLOADS_MAX} other uploads are in progress");
                (StatusCode::SERVICE_UNAVAILABLE, text)
            }
            Self::Lent => {
                let text = "another request is reading this upload";
                (StatusCode::CONFLICT, text.to_owned())
            }
            Self::Unread(error) => return errors::unread(error),
        };
        reply::errors(status, &[text])
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Upload {
    fn received(&self) -> io::Result<u64> {
        Ok(self.seen.metadata()?.len())
    }

    fn pause(&self) -> Duration {
        let is_being_sent = self.file.try_lock().is_err();
        let state = lock(&self.state);
        match is_being_sent || state.is_lent {
            true => Duration::ZERO,
            false => state.used.elapsed(),
        }
    }

    fn is_over(&self) -> bool {
        let is_old = AGE_MAX < self.begun.elapsed() && !lock(&self.state).is_lent;
        is_old || PAUSE_MAX < self.pause()
    }

    /// The next writer's turn; the one before it ends.
    fn take_turn(&self) -> Result<CancellationToken, Refusal> {
        let mut state = lock(&self.state);
        if state.is_lent {
            return Err(Refusal::Lent);
        }
        state.turn.cancel();
        state.turn = CancellationToken::new();
        state.used = Instant::now();
        Ok(state.turn.clone())
    }
}

impl Uploads {
    fn received(&self, id: &str) -> io::Result<u64> {
        let upload = lock(&self.0).get(id).cloned();
        upload.map_or(Ok(0), |upload| upload.received())
    }

    fn turn(&self, spool: &Spool, id: &str) -> Result<(Arc<Upload>, CancellationToken), Refusal> {
        let mut uploads = lock(&self.0);
        if !uploads.contains_key(id) {
            if UPLOADS_MAX <= uploads.len() {
                let pauses = uploads.iter().map(|(id, upload)| (upload.pause(), id));
                let idlest = pauses.max().filter(|(pause, _)| GIVEN_UP_AFTER < *pause);
                let idlest = idlest.map(|(_, id)| id.clone()).ok_or(Refusal::TooMany)?;
                uploads.remove(&idlest);
            }
            let file = spool.scratch().file(0)?;
            let upload = Arc::new(Upload {
                seen: file.try_clone()?,
                file: tokio::sync::Mutex::new(file.into()),
                begun: Instant::now(),
                state: Mutex::new(State {
                    turn: CancellationToken::new(),
                    used: Instant::now(),
                    is_lent: false,
                }),
            });
            uploads.insert(id.to_owned(), upload);
            if uploads.len() == 1 {
                tokio::spawn(clear_up(Arc::downgrade(&self.0)));
            }
        }
        let upload = Arc::clone(&uploads[id]);
        // Under the lock of them all: none is given out after its end.
        let turn = upload.take_turn()?;
        Ok((upload, turn))
    }

    /// Appends a body that begins at `offset`; returns how much is there then.
    async fn append(
        &self,
        spool: &Spool,
        (id, offset): (&str, u64),
        body: &mut Body,
        pause_max: Duration,
    ) -> Result<u64, Refusal> {
        let (upload, turn) = self.turn(spool, id)?;
        let mut file = upload.file.lock().await;
        // What a request that was dropped had under way.
        file.flush().await?;
        let received = upload.received()?;
        if received != offset {
            return Err(Refusal::Elsewhere(received));
        }
        let written = tokio::select! {
            biased;
            () = turn.cancelled() => {
                let reason = "another request has resumed or finished this upload";
                Err(ReadError::Broken(reason.to_owned()))
            }
            written = write(spool, &mut file, body, pause_max) => written,
        };
        file.flush().await?;
        lock(&upload.state).used = Instant::now();
        written.map_err(Refusal::Unread)?;
        Ok(upload.received()?)
    }

    /// An upload to be read, rewound. `None`: there is none.
    async fn lend(&self, id: &str) -> Result<Option<Sent>, Refusal> {
        let Some(upload) = lock(&self.0).get(id).cloned() else {
            return Ok(None);
        };
        {
            let mut state = lock(&upload.state);
            if state.is_lent {
                return Err(Refusal::Lent);
            }
            // Ends the writer.
            state.turn.cancel();
            state.is_lent = true;
        }
        let loan = Loan {
            uploads: self.clone(),
            id: id.to_owned(),
            upload: Arc::clone(&upload),
        };
        let mut file = upload.file.lock().await;
        file.flush().await?;
        file.seek(SeekFrom::Start(0)).await?;
        let archive = file.try_clone().await?.into_std().await;
        Ok(Some(Sent {
            archive,
            loan: Some(loan),
        }))
    }
}

/// An archive that a request is about.
pub(super) struct Sent {
    /// Rewound.
    pub archive: File,
    /// If it came in parts, before this request.
    pub loan: Option<Loan>,
}

/// An upload while a request reads it. It can be gone on with afterwards.
pub(super) struct Loan {
    uploads: Uploads,
    id: String,
    upload: Arc<Upload>,
}

impl Loan {
    /// Removes the upload if it was made use of, or is no archive: the same bytes
    /// would be refused again. Other refusals may pass, or be overridden.
    pub fn end(self, error: Option<&VaultError>, restores: bool) {
        let is_spent = match error {
            None => restores,
            Some(error) => matches!(error, VaultError::Internal(_)),
        };
        if is_spent {
            lock(&self.uploads.0).remove(&self.id);
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        let mut state = lock(&self.upload.state);
        (state.is_lent, state.used) = (false, Instant::now());
    }
}

/// Removes what nobody goes on with, until there is none.
async fn clear_up(uploads: Weak<Mutex<BTreeMap<String, Arc<Upload>>>>) {
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(uploads) = uploads.upgrade() else {
            return;
        };
        let mut uploads = lock(&uploads);
        uploads.retain(|_, upload| {
            let is_over = upload.is_over();
            if is_over {
                lock(&upload.state).turn.cancel();
            }
            !is_over
        });
        if uploads.is_empty() {
            return;
        }
    }
}

async fn write(
    spool: &Spool,
    file: &mut tokio::fs::File,
    body: &mut Body,
    pause_max: Duration,
) -> Result<(), ReadError> {
    use hyper::body::Body as _;
    spool.scratch().check_room(body.size_hint().lower())?;
    // Whoever read it left it elsewhere.
    let end = file.seek(SeekFrom::End(0)).await;
    end.map_err(ReadError::Spool)?;
    spool.append(file, body, pause_max).await
}

/// `snapshot-upload/{id}`: how much is there, or more of it.
pub(super) async fn serve(router: &Router, call: Call, arrival: &Arrival, id: &str) -> Reply {
    let sends = matches!(call.method.as_str(), "PUT" | "POST");
    if !sends && call.method != hyper::Method::GET {
        // The vault knows how a path refuses other verbs.
        return super::logical::serve(router, call, arrival).await;
    }
    let health = router.vault.health().await;
    if health.sealed {
        return errors::reply(&VaultError::Sealed, Spelling::Logical);
    }
    if health.standby {
        return match arrival.forwarded {
            true => errors::reply(&VaultError::Standby, Spelling::Logical),
            false => pass_through(router, call).await,
        };
    }
    let token = token(&call.headers);
    if let Err(error) = router.vault.may_send_archive(token, false).await {
        return errors::reply(&error, Spelling::Logical);
    }
    if id.len() != ID_DIGITS || !id.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return refuse(&format!(
            "an upload id must have {ID_DIGITS} hexadecimal digits"
        ));
    }
    let id = id.to_ascii_lowercase();
    if !sends {
        return match router.uploads.received(&id) {
            Ok(received) => told(received),
            Err(error) => errors::unread(&ReadError::Spool(error)),
        };
    }
    let query = urlencoded::query(call.uri.query().unwrap_or_default());
    let Some(offset) = query.get("offset").and_then(|text| text.parse().ok()) else {
        return refuse("offset must be the byte position of the body within the archive");
    };
    let mut body = call.body;
    let appended = router
        .uploads
        .append(
            &router.spool,
            (&id, offset),
            &mut body,
            arrival.body_time_max,
        )
        .await;
    match appended {
        Ok(received) => told(received),
        Err(refusal) => refusal.reply(),
    }
}

fn told(received: u64) -> Reply {
    let data = json!({"bytes_received": received});
    reply::logical(Response {
        data: data.as_object().cloned(),
        ..Response::default()
    })
}

fn refuse(text: &str) -> Reply {
    reply::errors(StatusCode::BAD_REQUEST, &[text.to_owned()])
}

/// The archive that a request to restore is about: the upload that its query
/// names, or else its body.
///
/// # Errors
/// The finished refusal.
pub(super) async fn archive(
    router: &Router,
    query: Option<&str>,
    body: Body,
    arrival: &Arrival,
) -> Result<Sent, Box<Reply>> {
    let Some(id) = urlencoded::query(query.unwrap_or_default()).remove("upload") else {
        let taken = router.spool.take(body, arrival.body_time_max).await;
        let archive = taken.map_err(|error| Box::new(errors::unread(&error)))?;
        return Ok(Sent {
            archive,
            loan: None,
        });
    };
    let lent = router.uploads.lend(&id.to_ascii_lowercase()).await;
    let lent = lent.map_err(|refusal| Box::new(refusal.reply()))?;
    lent.ok_or_else(|| {
        let text = "there is no such upload: it expired, or another node has become active";
        Box::new(refuse(text))
    })
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use futures_util::{StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::Frame;

    use super::*;
    use crate::http::body::{BodyError, full};

    const WAIT: Duration = Duration::from_secs(10);
    const ID: &str = "00112233445566778899aabbccddeeff";

    /// Some bytes, and then the connection is cut or silent.
    fn cut(text: &'static str, is_silent: bool) -> Body {
        let sent = stream::iter([Ok(Frame::data(text.into()))]);
        let end = match is_silent {
            true => stream::pending::<Result<Frame<bytes::Bytes>, BodyError>>().boxed(),
            false => stream::iter([Err("cut".into())]).boxed(),
        };
        StreamBody::new(sent.chain(end)).boxed_unsync()
    }

    async fn text_of(uploads: &Uploads, id: &str) -> Option<String> {
        let mut text = String::new();
        let Sent { mut archive, .. } = uploads.lend(id).await.unwrap()?;
        archive.read_to_string(&mut text).unwrap();
        Some(text)
    }

    #[tokio::test]
    async fn upload_goes_on_where_its_connection_was_cut() {
        let (uploads, spool) = (Uploads::default(), Spool::default());
        assert_eq!(uploads.received(ID).unwrap(), 0);
        let sent = uploads
            .append(&spool, (ID, 0), &mut cut("first ", false), WAIT)
            .await;
        assert!(matches!(sent, Err(Refusal::Unread(ReadError::Broken(_)))));
        assert_eq!(uploads.received(ID).unwrap(), 6);
        for wrong in [0, 5, 7] {
            let sent = uploads
                .append(&spool, (ID, wrong), &mut full("x"), WAIT)
                .await;
            assert!(matches!(sent, Err(Refusal::Elsewhere(6))), "{sent:?}");
        }
        let sent = uploads
            .append(&spool, (ID, 6), &mut full("last"), WAIT)
            .await;
        assert_eq!(sent.unwrap(), 10);
        assert_eq!(text_of(&uploads, ID).await.as_deref(), Some("first last"));
    }

    #[tokio::test]
    async fn upload_is_there_until_it_was_restored_or_proved_to_be_none() {
        let (uploads, spool) = (Uploads::default(), Spool::default());
        let append = async |offset, text: &str| {
            let mut body = full(text.to_owned());
            uploads.append(&spool, (ID, offset), &mut body, WAIT).await
        };
        let bad_key = VaultError::BadRequest("another key".into());
        let broken = VaultError::Internal("no archive".into());
        let ends = [
            (None, false, true),
            (Some(&bad_key), true, true),
            (None, true, false),
            (Some(&broken), false, false),
        ];
        for (error, restores, remains) in ends {
            append(uploads.received(ID).unwrap(), "archive")
                .await
                .unwrap();
            let lent = uploads.lend(ID).await.unwrap().unwrap();
            assert!(matches!(uploads.lend(ID).await, Err(Refusal::Lent)));
            assert!(matches!(append(7, "x").await, Err(Refusal::Lent)));
            lent.loan.unwrap().end(error, restores);
            assert_eq!(uploads.received(ID).unwrap() != 0, remains);
        }
    }

    /// A connection that died at the client's end only.
    #[tokio::test]
    async fn later_request_takes_the_place_of_a_silent_one() {
        let (uploads, spool) = (Arc::new(Uploads::default()), Arc::new(Spool::default()));
        let silent = tokio::spawn({
            let (uploads, spool) = (Arc::clone(&uploads), Arc::clone(&spool));
            async move {
                let mut body = cut("first ", true);
                uploads.append(&spool, (ID, 0), &mut body, WAIT).await
            }
        });
        while uploads.received(ID).unwrap() < 6 {
            tokio::task::yield_now().await;
        }
        let sent = uploads
            .append(&spool, (ID, 6), &mut full("last"), WAIT)
            .await;
        assert_eq!(sent.unwrap(), 10);
        assert!(silent.await.unwrap().is_err());
        assert_eq!(text_of(&uploads, ID).await.as_deref(), Some("first last"));
    }

    #[tokio::test]
    async fn one_upload_too_many_takes_the_place_of_one_that_was_given_up() {
        let (uploads, spool) = (Uploads::default(), Spool::default());
        let send = async |id: &'static str| {
            let sent = uploads.append(&spool, (id, 0), &mut full(id), WAIT).await;
            sent.map(drop)
        };
        send("a").await.unwrap();
        send("b").await.unwrap();
        assert!(matches!(send("c").await, Err(Refusal::TooMany)));
        let long_ago = Instant::now().checked_sub(GIVEN_UP_AFTER * 2).unwrap();
        lock(&lock(&uploads.0)["a"].state).used = long_ago;
        send("c").await.unwrap();
        assert_eq!(text_of(&uploads, "a").await, None);
        assert_eq!(text_of(&uploads, "c").await.as_deref(), Some("c"));
    }
}
