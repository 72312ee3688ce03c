//! The tokens that a restore would make valid again, or whose uses and renewals it would undo.
//!
//! A token that must stay revoked gets the mark of an interrupted revocation. Every node then
//! rejects it, and the active node deletes its children, cubbyhole and leases.

use super::lease::{Lease, put_ended};
use super::revocation::put_mark;
use super::roles::ROLES;
use super::rollback::is_behind;
use super::{
    ACCESSOR_PREFIX, ID_PREFIX, LEASES, PARENT_PREFIX, Token, find_named, lease, name_of,
    present_salt, wrapping,
};
use crate::clock;
use crate::logical::Consequence;
use crate::vault::Result;
use crate::vault::storage::{Batch, Session};

const TOKEN: &str = "token";
/// Unlike a [`TOKEN`], it is still in use, so nobody should revoke it after the restore.
const LIVE_TOKEN: &str = "live token";
const DISPLAY_NAME_CHARS_MAX: usize = 64;

/// Compares the snapshot's tokens with the live ones.
pub(crate) struct Revival<'a> {
    live: &'a Session,
    restored: &'a Session,
    has_valid_root: bool,
}

/// A token that is not marked as revoked.
struct Unmarked {
    token: Token,
    lease: Option<Lease>,
}

/// Whether the comparison reads the snapshot's entry at `key`.
pub(crate) fn is_compared(key: &str) -> bool {
    let is_index = key.starts_with(ACCESSOR_PREFIX) || key.starts_with(PARENT_PREFIX);
    key.starts_with(LEASES) || (key.starts_with("sys/token/") && !is_index)
}

impl<'a> Revival<'a> {
    pub(crate) fn new(live: &'a Session, restored: &'a Session) -> Self {
        Self {
            live,
            restored,
            has_valid_root: false,
        }
    }

    pub(crate) async fn names(&self) -> Result<Vec<String>> {
        Ok(self.restored.reader.list(ID_PREFIX).await?)
    }

    /// What an exact restore would undo for one token. The writes in `batch` and the live entries
    /// in `kept` prevent that.
    pub(crate) async fn compare(
        &mut self,
        name: &str,
        batch: &mut Batch<'_>,
        kept: &mut Vec<String>,
    ) -> Result<Vec<Consequence>> {
        let Some(then) = Unmarked::read(self.restored, name).await? else {
            return Ok(Vec::new());
        };
        let entry = &then.token.entry;
        // A token with a custom id can be created again.
        let now = Unmarked::read(self.live, name).await?;
        let now = now.filter(|it| it.is_valid() && it.token.entry.accessor == entry.accessor);
        let Some(now) = now else {
            if !then.is_valid() {
                return Ok(Vec::new());
            }
            put_mark(batch, &then.token);
            put_ended(self.restored, batch, &then.token, false).await?;
            return Ok(vec![match entry.policies() == [wrapping::POLICY] {
                true => then.item("wrapping token", "can be unwrapped again"),
                false => then.item(TOKEN, "was revoked or used up, and works again"),
            }]);
        };
        self.has_valid_root |= entry.is_root();
        let mut undone = Vec::new();
        if now.token.entry.num_uses < entry.num_uses {
            undone.push(then.item(LIVE_TOKEN, "gets its spent uses back"));
        }
        let parent = entry.parent.as_str();
        if !parent.is_empty() && now.token.entry.parent.as_str().is_empty() {
            undone.push(then.item(LIVE_TOKEN, "was orphaned, and ends with its parent again"));
            let parent = name_of(&present_salt(self.restored).await?, parent);
            batch.delete(&format!("{PARENT_PREFIX}{parent}/{name}"));
        }
        if !undone.is_empty() {
            kept.push(now.token.id_path());
        }
        if let Some((before, after)) = then.lease.as_ref().zip(now.lease.as_ref())
            && is_behind(before, after)
        {
            undone.push(match then.is_valid() {
                true => then.item("token renewal", "loses its renewals"),
                false => then.item("token renewal", "loses its renewals, and expires at once"),
            });
            kept.push(format!("{LEASES}{}", now.token.lease_id()));
        }
        Ok(undone)
    }

    /// The token roles that were deleted, which `batch` deletes again, or changed, which are `kept`.
    pub(crate) async fn compare_roles(
        &self,
        batch: &mut Batch<'_>,
        kept: &mut Vec<String>,
    ) -> Result<Vec<Consequence>> {
        let mut undone = Vec::new();
        for name in self.restored.reader.list(ROLES).await? {
            let key = format!("{ROLES}{name}");
            let effect = match self.live.value(&key).await? {
                None => {
                    batch.delete(&key);
                    "it was deleted, and creates tokens again"
                }
                present if present == self.restored.value(&key).await? => continue,
                Some(_) => {
                    kept.push(key);
                    "it was changed, and creates tokens under its earlier restrictions again"
                }
            };
            undone.push(Consequence::new(
                "auth role",
                format!("auth/token/roles/{name}"),
                effect,
            ));
        }
        Ok(undone)
    }

    /// After all tokens: a warning if the preserved revocations leave no root token.
    pub(crate) fn lockout(&self) -> Option<Consequence> {
        let effect = "no root token remains, and tokens and logins that are newer than the snapshot \
                      are lost: make sure that an older login works. `operator generate-root` needs \
                      a token, or a listener with disable_unauthed_generate_root_endpoints = false";
        (!self.has_valid_root).then(|| Consequence::new("root token", "auth/token/", effect))
    }
}

impl Unmarked {
    async fn read(session: &Session, name: &str) -> Result<Option<Self>> {
        let token = find_named(session, name).await?;
        let Some(token) = token.filter(|it| 0 <= it.entry.num_uses) else {
            return Ok(None);
        };
        let lease = lease::read(session, &token).await?.map(|(lease, _)| lease);
        Ok(Some(Self { token, lease }))
    }

    fn is_valid(&self) -> bool {
        let end = self.lease.as_ref().and_then(|it| it.expire_time.0);
        self.token.entry.is_everlasting() || end.is_some_and(|end| clock::now() <= end)
    }

    /// It omits the token's path, which for a wrapping token may hold another credential.
    fn item(&self, kind: &'static str, effect: &str) -> Consequence {
        let entry = &self.token.entry;
        let owner = String::from_iter(entry.display_name.chars().take(DISPLAY_NAME_CHARS_MAX));
        let effect = format!("the token named {owner:?} {effect}");
        Consequence::new(kind, &entry.accessor, effect)
    }
}
