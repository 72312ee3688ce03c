//! Ways to authenticate of type `userpass`: people with names and passwords, who get
//! a token for them. Entries are OpenBao's, at `auth/UUID/user/NAME`; passwords are
//! hashed with bcrypt.

mod lockout;
mod user;

use serde_json::json;
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use super::fields::Fields;
use super::mount_paths::keys_below;
use super::mounts::{MountTable, StoredMount};
use super::router::data;
use super::snapshots::blocking;
use super::storage::{Committed, Session, malformed};
use super::sys_paths::only;
use super::tokens::Grant;
use super::unseal::bad;
use super::{Method, Request, Response, Vault, VaultError, object};
use crate::types::StoredValue;
use lockout::Failures;
pub(super) use lockout::locks_of;
use user::{Changes, User};

const WRONG: &str = "invalid username or password";
const USERS: &str = "users/";
const LOGIN: &str = "login/";
/// The longest name, in bytes.
const NAME_BYTES_MAX: usize = 256;
/// Passwords that are hashed at once: each takes a core for a tenth of a second, and
/// anybody may ask.
const HASHED_AT_ONCE: usize = 2;
/// Logins that wait for that.
const WAITING_MAX: usize = 64;
/// More than bcrypt looks at.
const PASSWORD_BYTES_MAX: usize = 72;
/// As OpenBao's.
const COST: u32 = 10;
/// Beyond it, one login would take minutes.
const COST_MAX: u32 = 16;
/// Of a password that nobody knows: an unknown name takes as long as a known one.
const NOBODY: &str = "$2a$10$7EqJtq98hPqEX7fNZaFWoOhi5Y2yB8q0nIBxWzqzK1GZQ4pGmOZ8y";

/// What is remembered of logins while the node is active.
pub(super) struct Logins {
    hashing: Semaphore,
    /// Whoever sets passwords does not wait for strangers.
    setting: Semaphore,
    waiting: Semaphore,
    failures: Failures,
}

impl Default for Logins {
    fn default() -> Self {
        Self {
            hashing: Semaphore::new(HASHED_AT_ONCE),
            setting: Semaphore::new(1),
            waiting: Semaphore::new(WAITING_MAX),
            failures: Failures::default(),
        }
    }
}

/// Where the user of a path is stored, if the path is one of a user.
pub(super) fn key_of_user(mount: &StoredMount, path: &str) -> Option<String> {
    let name = path.strip_prefix(USERS)?;
    let is_name = !name.is_empty() && !name.contains('/');
    (is_name && mount.entry.kind() == "userpass").then(|| key_of(mount, name))
}

fn key_of(mount: &StoredMount, name: &str) -> String {
    format!("{}user/{}", mount.entry.data_prefix(), name.to_lowercase())
}

/// What somebody who logged in there would get now.
pub(super) async fn grant_of(
    session: &Session,
    path: &str,
    name: &str,
) -> Result<Option<Grant>, VaultError> {
    let table = MountTable::read(session).await?;
    let mount = table.route(path).map(|(mount, _)| mount);
    let Some(mount) = mount else {
        return Ok(None);
    };
    if !mount.entry.is_served() {
        return Err(super::unsupported::refusal(&mount.entry));
    }
    let (user, _) = read(session, &key_of(mount, name)).await?;
    Ok(user.map(|user| user.grant(name)))
}

async fn read(
    session: &Session,
    key: &str,
) -> Result<(Option<User>, Option<StoredValue>), VaultError> {
    let Some(stored) = session.stored(key).await? else {
        return Ok((None, None));
    };
    let json = session.decrypt(key, &stored)?;
    let user = serde_json::from_slice(&json).map_err(|_| malformed("auth/…/user/"))?;
    Ok((Some(User::upgraded(user)), Some(stored)))
}

impl Vault {
    /// Below the mount, for whoever may do that; `None` asks for another try.
    pub(super) async fn userpass_path(
        &self,
        session: &Session,
        mount: &StoredMount,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        if path.trim_end_matches('/') == "users" {
            only(request, Method::List)?;
            return list(session, mount).await.map(Some);
        }
        let rest = path
            .strip_prefix(USERS)
            .ok_or(VaultError::UnsupportedPath)?;
        let (name, part) = rest.split_once('/').unwrap_or((rest, ""));
        if rest.ends_with('/') {
            // Policies would take it for another path than without.
            return Err(VaultError::UnsupportedPath);
        }
        check_name(name)?;
        let key = key_of(mount, name);
        let changes = match (part, request.method) {
            ("", Method::Read) => {
                let (user, _) = read(session, &key).await?;
                let user = user.ok_or(VaultError::NotFound)?;
                return Ok(Some(data(user.shown())));
            }
            ("", Method::Delete) => {
                let mut batch = session.batch();
                batch.delete(&key);
                self.commit(batch).await?;
                return Ok(Some(Response::default()));
            }
            ("", Method::Update) => Changes::Everything,
            ("password", Method::Update) => Changes::Password,
            ("policies", Method::Update) => Changes::Policies,
            ("" | "password" | "policies", _) => return Err(VaultError::UnsupportedOperation),
            _ => return Err(VaultError::UnsupportedPath),
        };
        self.set_user(session, mount, &key, (changes, request))
            .await
    }

    async fn set_user(
        &self,
        session: &Session,
        mount: &StoredMount,
        key: &str,
        (changes, request): (Changes, &Request),
    ) -> Result<Option<Response>, VaultError> {
        let fields = Fields::of(request.body.as_ref());
        let (known, stored) = read(session, key).await?;
        if known.is_none() && changes != Changes::Everything {
            return Err(VaultError::Internal("username does not exist".to_owned()));
        }
        let is_new = known.is_none();
        let mut user = known.unwrap_or_default();
        if changes != Changes::Password {
            user.set(fields, changes)?;
        }
        if changes != Changes::Policies {
            let password = Zeroizing::new(fields.text("password")?);
            let hash = fields.text("password_hash")?;
            match (password.is_empty(), hash.is_empty()) {
                (true, true) if is_new || changes == Changes::Password => {
                    return bad("must provide either password or password_hash");
                }
                (true, true) => {}
                (false, false) => return bad("provide either password or password_hash"),
                (false, true) => user.set_hash(&self.hashed(password).await?),
                (true, false) if is_hash(&hash) => user.set_hash(&hash),
                (true, false) => return bad("password_hash is not a valid bcrypt hash"),
            }
        }
        let mut batch = session.batch();
        batch.expect(&mount.storage_path, Some(&mount.stored));
        batch.expect(key, stored.as_deref());
        batch.put(key, &user.to_json());
        Ok(match self.commit(batch).await? {
            Committed::Applied => Some(Response::default()),
            Committed::Conflict => None,
        })
    }

    async fn hashed(&self, password: Zeroizing<String>) -> Result<String, VaultError> {
        if PASSWORD_BYTES_MAX < password.len() {
            return bad("bcrypt: password length exceeds 72 bytes");
        }
        let _turn = self.logins.setting.acquire().await;
        blocking(move || {
            let parts = bcrypt::hash_with_result(password.as_bytes(), COST);
            let parts = parts.map_err(|error| VaultError::Internal(error.to_string()))?;
            Ok(parts.format_for_version(bcrypt::Version::TwoA))
        })
        .await
    }

    /// `auth/PATH/login/NAME`, without a token; `None`: it is another path.
    pub(super) async fn login(
        &self,
        session: &Session,
        request: &Request,
    ) -> Result<Option<Option<Response>>, VaultError> {
        if !request.path.starts_with("auth/") {
            return Ok(None);
        }
        let table = MountTable::read(session).await?;
        let Some((mount, path)) = table.route(&request.path) else {
            return Ok(None);
        };
        let name = path.strip_prefix(LOGIN).filter(|name| !name.is_empty());
        let Some(name) = name.filter(|_| mount.entry.kind() == "userpass") else {
            return Ok(None);
        };
        only(request, Method::Update)?;
        check_name(name)?;
        let name = name.to_lowercase();
        let password = Fields::of(request.body.as_ref()).text("password")?;
        let password = Zeroizing::new(password);
        if password.is_empty() {
            return bad("missing password");
        }
        if PASSWORD_BYTES_MAX < password.len() {
            return bad(WRONG);
        }
        let Ok(_place) = self.logins.waiting.try_acquire() else {
            return Err(VaultError::TooMany("too many logins at once: try again"));
        };
        let _turn = self.logins.hashing.acquire().await;
        // As it is now: waiting may have taken a while.
        let session = &self.session().await?;
        let table = MountTable::read(session).await?;
        let now = table.route(&request.path).map(|(mount, _)| mount);
        let Some(mount) = now.filter(|now| now.stored == mount.stored) else {
            return Ok(Some(None));
        };
        let (user, stored) = self.user_of(session, mount, &name, password).await?;
        let path = format!("{}{LOGIN}{name}", mount.entry.api_path());
        let grant = user.grant(&name);
        let who = (key_of(mount, &name), stored);
        let given = self
            .token_of_login(session, mount, &path, (grant, &who))
            .await?;
        Ok(Some(given))
    }

    /// Whose password it is, and as what that is stored.
    async fn user_of(
        &self,
        session: &Session,
        mount: &StoredMount,
        name: &str,
        password: Zeroizing<String>,
    ) -> Result<(User, StoredValue), VaultError> {
        self.refuse_locked_out(session, mount, name).await?;
        let (user, stored) = read(session, &key_of(mount, name)).await?;
        let hash = user.as_ref().and_then(User::hash);
        let hash = hash.filter(|hash| is_hash(hash));
        let is_known = hash.is_some();
        let hash = hash.unwrap_or_else(|| NOBODY.to_owned());
        let is_right = blocking(move || {
            // A hash that makes no sense is nobody's.
            Ok(bcrypt::verify(password.as_bytes(), &hash).unwrap_or(false))
        });
        let is_right = is_right.await? && is_known;
        match user.zip(stored).filter(|_| is_right) {
            Some(known) => {
                self.forget_failures(session, mount, name).await?;
                Ok(known)
            }
            None => {
                self.note_failure(session, mount, name, is_known).await?;
                bad(WRONG)
            }
        }
    }
}

async fn list(session: &Session, mount: &StoredMount) -> Result<Response, VaultError> {
    let prefix = key_of(mount, "");
    let keys = keys_below(session, prefix.clone()).await?;
    let names = keys.iter().filter_map(|key| key.strip_prefix(&prefix));
    let mut names: Vec<&str> = names.collect();
    names.sort_unstable();
    match names.is_empty() {
        true => Err(VaultError::NotFound),
        false => Ok(data(object(json!({"keys": names})))),
    }
}

fn check_name(name: &str) -> Result<(), VaultError> {
    let is_kept = |letter: char| letter.is_alphanumeric() || "_-.@+".contains(letter);
    match !name.is_empty() && name.len() <= NAME_BYTES_MAX && name.chars().all(is_kept) {
        true => Ok(()),
        false => Err(VaultError::UnsupportedPath),
    }
}

fn is_hash(text: &str) -> bool {
    let parts = text.parse::<bcrypt::HashParts>();
    parts.is_ok_and(|parts| parts.get_cost() <= COST_MAX)
}
