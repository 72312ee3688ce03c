//! The roles, role IDs and secret IDs that would work again after a restore.

use std::sync::Arc;

use super::role::Role;
use super::secret_id::SecretId;
use crate::auth::roles;
use crate::auth::rollback::{ROLE, compare_entry};
use crate::logical::{Rollback, VaultError, clock};
use crate::stored::Stored as _;

pub(super) async fn compare(mut rollback: Rollback) -> Result<Rollback, VaultError> {
    let (live, restored) = (Arc::clone(&rollback.live), Arc::clone(&rollback.restored));
    for name in restored.list(&roles::key("")).await? {
        let Some(then) = Role::find(&*restored, &name).await? else {
            continue;
        };
        let (key, now) = (roles::key(&name), Role::find(&*live, &name).await?);
        if compare_entry(&mut rollback, ROLE, &key, &key).await? {
            restored.delete(&then.index_key(&*restored).await?);
            if let Some(now) = &now {
                rollback.kept.push(now.index_key(&*live).await?);
            }
        }
        // Otherwise its secret IDs have ended with the role's HMAC key.
        if now.is_some_and(|now| now.folder() == then.folder()) {
            compare_secret_ids(&mut rollback, &then).await?;
        }
    }
    Ok(rollback)
}

async fn compare_secret_ids(rollback: &mut Rollback, role: &Role) -> Result<(), VaultError> {
    let (live, restored) = (Arc::clone(&rollback.live), Arc::clone(&rollback.restored));
    let (folder, folders, time) = (role.folder(), role.folders(), clock::now());
    for hmac in restored.list(&folder).await? {
        let key = format!("{folder}{hmac}");
        let then = match SecretId::get(&*restored, &key).await? {
            Some(then) if !then.is_expired(time) => then,
            _ => continue,
        };
        let effect = match SecretId::get(&*live, &key).await? {
            Some(now) if now.is_live(&*live, folders, time).await? => {
                // A custom secret ID can be registered again, with other limits.
                let is_same = now.secret_id_accessor == then.secret_id_accessor;
                if is_same && then.uses_left() <= now.uses_left() {
                    continue;
                }
                let accessor = folders.accessor_key(&*live, &now.secret_id_accessor);
                rollback.kept.extend([key.clone(), accessor.await?]);
                "it gets its earlier uses and limits back"
            }
            _ => "it was destroyed or used up, and works again",
        };
        then.delete(&*restored, folders, &key).await?;
        let (role, accessor) = (roles::key(&role.name), &then.secret_id_accessor);
        let name = format!("{role}/secret-id-accessor/{accessor}");
        rollback.undoes("secret ID", &name, effect);
    }
    Ok(())
}
