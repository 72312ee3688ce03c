//! Finds the token that a client presents. One cache entry saves the hash that names the token,
//! and the decryption of its entry and its lease. Each use validates it against the request's own
//! view, so a revocation takes effect at once.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};

use quick_cache::sync::Cache;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::{
    LEASES, Lifetime, TOKEN_BYTES_MAX, Token, TokenEntry, batch_token, id_path, name_of,
    signed_token,
};
use crate::types::StoredValue;
use crate::vault::storage::{INDEX_HEADER_KEY, Session, Sources, TOKEN_SALT, malformed};
use crate::vault::{Result, VaultError, lock};

const TOKENS_MAX: usize = 8192;

struct TokenCache {
    salt: Mutex<Option<(StoredValue, Arc<Zeroizing<String>>)>>,
    /// Keyed by a randomly keyed hash of the text, so that a lookup's timing reveals nothing about
    /// other tokens. Only tokens that exist are cached.
    tokens: Cache<u64, Arc<Known>>,
    hasher: RandomState,
}

impl Default for TokenCache {
    fn default() -> Self {
        Self {
            salt: Mutex::default(),
            tokens: Cache::new(TOKENS_MAX),
            hasher: RandomState::new(),
        }
    }
}

struct Known {
    /// As the client presents it.
    text: Zeroizing<String>,
    token: Token,
    sources: Sources,
}

/// The lifetime in a token's lease. Lives in the cached token entry.
#[derive(Default)]
pub(super) struct LeaseMemo(Mutex<Option<Arc<Leased>>>);

type Leased = (Sources, Arc<Lifetime>);

/// An entry is copied in order to change it, so the copy starts empty.
impl Clone for LeaseMemo {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// Looks up a token, whether or not it is still valid.
pub(super) async fn find(session: &Session, text: &str) -> Result<Option<Token>> {
    if let Some(entry) = batch_token::open(&session.unsealed.barrier, text) {
        return Ok(Some(Token {
            entry: Arc::new(entry),
            name: Arc::default(),
            stored: None,
        }));
    }
    // Held across an await, the cache's nested type would exceed the compiler's recursion limit.
    let cache = || session.cache::<TokenCache>();
    let key = cache().hasher.hash_one(text);
    let known = cache().tokens.get(&key);
    if let Some(known) = known
        && is_same(&known.text, text)
        && known.sources.are_current(session).await?
    {
        return Ok(Some(known.token.clone()));
    }
    let mut sources = Sources::default();
    let found = Box::pin(load(session, text, &mut sources)).await?;
    match found.clone() {
        Some(token) => {
            let known = Known {
                text: Zeroizing::new(text.to_owned()),
                token,
                sources,
            };
            cache().tokens.insert(key, Arc::new(known));
        }
        None => drop(cache().tokens.remove(&key)),
    }
    Ok(found)
}

async fn load(session: &Session, text: &str, sources: &mut Sources) -> Result<Option<Token>> {
    if text.starts_with("hvs.") {
        sources.read(session, INDEX_HEADER_KEY).await?;
    }
    let inner = signed_token::open(session, text).await?;
    let id = inner.as_ref().map_or(text, |inner| inner.as_str());
    // Tokens of other namespaces have a second dot.
    let is_usable = match id.strip_prefix("s.").or(id.strip_prefix("hvs.")) {
        Some(rest) => !rest.is_empty() && !rest.contains('.'),
        None => !id.is_empty() && !id.contains('.'),
    };
    if !is_usable || TOKEN_BYTES_MAX < id.len() {
        return Ok(None);
    }
    let Some(salt) = sources.read(session, TOKEN_SALT).await? else {
        return Ok(None);
    };
    let name = name_of(&decrypted_salt(session, salt)?, id);
    let stored = sources.read(session, &id_path(&name)).await?;
    let found = stored.map(|stored| open(session, &name, stored));
    Ok((found.transpose()?).filter(|found| is_same(found.entry.id.as_str(), id)))
}

fn is_same(one: &str, other: &str) -> bool {
    one.as_bytes().ct_eq(other.as_bytes()).into()
}

/// The token whose entries have this name. It bypasses the cache, so bulk work evicts nothing.
pub(super) async fn find_named(session: &Session, name: &str) -> Result<Option<Token>> {
    tokio::task::consume_budget().await;
    let stored = session.stored(&id_path(name)).await?;
    stored.map(|stored| open(session, name, stored)).transpose()
}

fn open(session: &Session, name: &str, stored: StoredValue) -> Result<Token> {
    let entry = TokenEntry::parse(&session.decrypt(&id_path(name), &stored)?)?;
    Ok(Token {
        entry: Arc::new(entry),
        name: name.into(),
        stored: Some(stored),
    })
}

/// The lifetime in the lease of a service token; `None` if it has no lease.
pub(super) async fn leased_lifetime(
    session: &Session,
    token: &Token,
) -> Result<Option<Arc<Lifetime>>> {
    let memo = &token.entry.lease.0;
    let known = lock(memo).clone();
    if let Some((sources, lifetime)) = known.as_deref()
        && sources.are_current(session).await?
    {
        return Ok(Some(Arc::clone(lifetime)));
    }
    let (path, mut sources) = (format!("{LEASES}{}", token.lease_id()), Sources::default());
    let Some(stored) = sources.read(session, &path).await? else {
        return Ok(None);
    };
    let lifetime = Arc::new(Lifetime::parse(&session.decrypt(&path, &stored)?)?);
    *lock(memo) = Some(Arc::new((sources, Arc::clone(&lifetime))));
    Ok(Some(lifetime))
}

/// The salt of the hashes in token paths.
pub(in crate::vault) async fn present_salt(session: &Session) -> Result<Arc<Zeroizing<String>>> {
    let missing = || VaultError::Internal("the token salt is missing".to_owned());
    decrypted_salt(
        session,
        session.stored(TOKEN_SALT).await?.ok_or_else(missing)?,
    )
}

fn decrypted_salt(session: &Session, stored: StoredValue) -> Result<Arc<Zeroizing<String>>> {
    let cache = &session.cache::<TokenCache>().salt;
    if let Some((ciphertext, salt)) = lock(cache).as_ref()
        && *ciphertext == stored
    {
        return Ok(Arc::clone(salt));
    }
    let plaintext = session.decrypt(TOKEN_SALT, &stored)?;
    let text = String::from_utf8(plaintext.to_vec()).map_err(|_| malformed(TOKEN_SALT))?;
    let salt = Arc::new(Zeroizing::new(text));
    *lock(cache) = Some((stored, Arc::clone(&salt)));
    Ok(salt)
}
