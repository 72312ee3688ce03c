//! One stream, from its request to its last message.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use serde_json::{Map, Value};
use tokio::sync::Notify;
use zeroize::Zeroizing;

use super::audience::{Filter, Interest};
use super::expression::Expression;
use super::grants::missing_grant;
use super::message::{Cursor, Message};
use super::{SEALED, Watch};
use crate::logical::{bad, glob};
use crate::physical::notes::RESET;
use crate::vault::mounts::MountTable;
use crate::vault::mounts::note::event_types;
use crate::vault::policies::store::now;
use crate::vault::policies::{Acl, Ask, Operation};
use crate::vault::storage::Session;
use crate::vault::tokens::{Token, TokenEntry, Tokens};
use crate::vault::{Result, VaultError, lock};

/// Bounds what a connection buffers for a client that does not read.
const EVENTS_MAX: usize = 8;
const TYPE_BYTES_MAX: usize = 128;
const PARAMETER_BYTES_MAX: usize = 2048;

/// The client of a stream.
#[derive(Default)]
pub(super) struct Watcher {
    pub(super) interest: Arc<Interest>,
    pub(super) token: Zeroizing<String>,
    pub(super) token_hash: u64,
    pub(super) address: Option<IpAddr>,
    /// The query, which a policy can constrain.
    pub(super) parameters: Map<String, Value>,
    /// The index of the view that authorized its request.
    pub(super) admitted_at: u64,
    pub(super) wake: Notify,
    pub(super) end: OnceLock<&'static str>,
}

impl Watcher {
    pub(super) fn filter(&self, acl: Arc<Acl>) -> Filter {
        let interest = Arc::clone(&self.interest);
        Filter { interest, acl }
    }

    /// The token, if it is valid in `session`.
    async fn valid_token(&self, tokens: &Tokens, session: &mut Session) -> Result<Arc<TokenEntry>> {
        if session.unsealed.dr_role.is_secondary() {
            return Err(VaultError::UnsupportedPath);
        }
        session.client.address = self.address;
        Ok(tokens.presented(session, Some(&self.token)).await?.entry)
    }

    /// The token and its ACL in `session`, if it could still begin this stream.
    pub(super) async fn authorize(
        &self,
        tokens: &Tokens,
        session: &mut Session,
    ) -> Result<(Arc<TokenEntry>, Arc<Acl>)> {
        let token = self.valid_token(tokens, session).await?;
        let acl = token.engine_acl(session).await?;
        let path = ["sys/events/subscribe/", &self.interest.types].concat();
        let ask = Ask {
            parameters: Cow::Borrowed(&self.parameters),
            ..Ask::new(Operation::Read, &path)
        };
        acl.judge(&ask)
            .is_allowed
            .then_some((token, acl))
            .ok_or(VaultError::NotAllowed)
    }
}

/// Why a stream cannot resume on this node.
pub struct Gone {
    /// For the client.
    pub reason: &'static str,
    /// The earliest position from which it could.
    pub oldest: Cursor,
}

/// An open stream. Dropping it unsubscribes.
pub struct Subscription {
    watch: Arc<Watch>,
    id: u64,
    watcher: Arc<Watcher>,
    cursor: Cursor,
    /// Keeps its last ACL alive, because the shared cache holds fewer than there can be streams.
    filter: Filter,
    warning: Option<String>,
}

impl Watch {
    /// Begins a stream for an authorized request. `session` must be linearizable.
    pub(crate) async fn subscribe(
        self: &Arc<Self>,
        session: &Session,
        token: &str,
        types: &str,
        query: &BTreeMap<String, String>,
    ) -> Result<Result<Subscription, Gone>> {
        let interest = interest(types, query)?;
        let cursor = match self.start_of(session, query.get("after"))? {
            Ok(cursor) => cursor,
            Err(gone) => return Ok(Err(gone)),
        };
        // A token has several spellings, and only a service token has a name.
        let Token { name, entry, .. } = self.tokens.presented(session, Some(token)).await?;
        let watcher = Arc::new(Watcher {
            interest: Arc::new(interest),
            token: token.to_owned().into(),
            token_hash: self
                .hasher
                .hash_one(if name.is_empty() { token } else { &name }),
            address: session.client.address,
            admitted_at: session.reader.applied_index(),
            parameters: query
                .iter()
                .map(|(name, it)| (name.clone(), it.as_str().into()))
                .collect(),
            ..Watcher::default()
        });
        let filter = watcher.filter(entry.engine_acl(session).await?);
        let warning = missing_grant(&filter, &*MountTable::read(session).await?);
        let id = lock(&self.registry).add(&watcher, cursor.index)?;
        self.wanted.notify_one();
        Ok(Ok(Subscription {
            watch: Arc::clone(self),
            id,
            watcher,
            cursor,
            filter,
            warning,
        }))
    }

    fn start_of(&self, session: &Session, after: Option<&String>) -> Result<Result<Cursor, Gone>> {
        let (index, digest) = match after.map(|text| parse_cursor(text)) {
            None => (session.reader.applied_index(), None),
            Some(Some(parsed)) => parsed,
            Some(None) => return bad("invalid after: expected an event's cursor or index"),
        };
        let found = self.nearest(session, index)?;
        let reason = if index < found.index {
            "the cursor is older than this node's events: try another node, or subscribe without it \
             and read the secrets again"
        } else if found.index < index || digest.is_some_and(|it| it != found.digest) {
            "the cursor is not from this cluster's history: subscribe without it and read the \
             secrets again"
        } else {
            return Ok(Ok(found));
        };
        let oldest = self.nearest(session, 0)?;
        Ok(Err(Gone { reason, oldest }))
    }
}

fn parse_cursor(text: &str) -> Option<(u64, Option<u64>)> {
    Some(match text.split_once('-') {
        Some((index, digest)) => (
            index.parse().ok()?,
            Some(u64::from_str_radix(digest, 16).ok()?),
        ),
        None => (text.parse().ok()?, None),
    })
}

fn interest(types: &str, query: &BTreeMap<String, String>) -> Result<Interest> {
    for (name, value) in query {
        match name.as_str() {
            _ if PARAMETER_BYTES_MAX < value.len() => {
                return bad("a parameter is longer than 2,048 bytes");
            }
            "after" | "filter" | "json" | "prefix" | "progress" => {}
            // The patterns add child namespaces to the token's own, and there are none.
            "namespaces" if value.is_empty() || value.contains('*') => {}
            _ => {
                return bad(
                    "unsupported parameter: expected after, filter, json, prefix or progress",
                );
            }
        }
    }
    let known = Vec::from_iter(event_types().map(|it| it.name).chain([RESET]));
    if TYPE_BYTES_MAX < types.len() || !known.iter().any(|name| glob::matches(types, name)) {
        return bad(format!(
            "the event type matches none of {}",
            known.join(", ")
        ));
    }
    let prefix = query.get("prefix").map(|it| it.trim_start_matches('/'));
    Ok(Interest {
        types: types.to_owned(),
        prefix: prefix.unwrap_or_default().to_owned(),
        expression: Expression::parse(query.get("filter").map_or("", |it| it)).or_else(bad)?,
    })
}

impl Subscription {
    /// The messages so far are complete up to here.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Names the grant without which the token receives no event. The first message repeats it.
    #[must_use]
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// Waits for the next message. Cancelling it can lose events, so drop the stream then.
    pub async fn next(&mut self) -> Message {
        if let Some(text) = self.warning.take() {
            return Message::Warning(self.cursor, text);
        }
        loop {
            if let Some(reason) = self.watcher.end.get() {
                return Message::End(self.cursor, reason);
            }
            self.watcher.wake.notified().await;
            tokio::task::consume_budget().await;
            // Boxed, so that an idle stream stays small.
            let reason = match Box::pin(self.read()).await {
                Ok(Some(message)) => return message,
                Ok(None) => continue,
                Err(VaultError::Sealed) => SEALED,
                Err(VaultError::UnsupportedPath) => "the cluster has become a DR secondary",
                Err(VaultError::Physical(_) | VaultError::Internal(_)) => {
                    "the node failed to check the token"
                }
                Err(_) => "permission denied",
            };
            lock(&self.watch.registry).end(self.id, reason);
        }
    }

    async fn read(&mut self) -> Result<Option<Message>> {
        let watch = &self.watch;
        let work = lock(&watch.registry).take(self.id);
        let Some(work) = work.filter(|it| it.is_due || !it.changes.is_empty()) else {
            return Ok(None);
        };
        // This view is no older than the changes, so it has every revocation that preceded them.
        let mut session = watch.session().await?;
        let is_current = |until: Option<_>| until.is_none_or(|it| now() < it);
        if work.changes.is_empty() && work.scoped.is_some_and(is_current) {
            (self.watcher.valid_token(&watch.tokens, &mut session)).await?;
            self.cursor = self.cursor.max(work.cursor);
            return Ok(Some(Message::Progress(self.cursor)));
        }
        let (_, acl) = self.watcher.authorize(&watch.tokens, &mut session).await?;
        self.filter = self.watcher.filter(acl);
        let (filter, mounts) = (&self.filter, MountTable::read(&session).await?);
        let allowed =
            (work.changes.iter()).filter(|it| filter.passes(it) && !it.is_superseded(&mounts));
        let (sent, mut cursor) = (Vec::from_iter(allowed.take(EVENTS_MAX)), work.cursor);
        if let Some((full, last)) = sent.get(EVENTS_MAX - 1).zip(work.changes.last()) {
            cursor = full.cursor;
            lock(&watch.registry).put_back(self.id, (cursor.index + 1, last.cursor.index));
        }
        let lines = String::from_iter(
            sent.iter()
                .map(|it| it.line(&session.unsealed.cluster.name)),
        );
        self.cursor = self.cursor.max(cursor);
        Ok(match lines.is_empty() {
            true => work.is_due.then_some(Message::Progress(self.cursor)),
            false => Some(Message::Events(lines)),
        })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        lock(&self.watch.registry).remove(self.id, &self.watcher);
    }
}
