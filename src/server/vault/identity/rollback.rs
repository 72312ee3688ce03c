//! The deleted and disabled entities that could act again after a restore.

use std::collections::BTreeSet;

use super::records::Entity;
use super::{Edit, IdentityStore, entities};
use crate::logical::Consequence;
use crate::vault::Result;
use crate::vault::storage::{Batch, Session};

/// What an exact restore would undo. The writes in `batch` prevent that.
pub(crate) async fn compare(
    (live, restored): (&Session, &Session),
    batch: &mut Batch<'_>,
) -> Result<Vec<Consequence>> {
    let (live, mut edit) = (
        IdentityStore::read(live).await?,
        Edit::begin(restored).await?,
    );
    let (then, mut undone) = (edit.store.clone(), Vec::new());
    let mut name = |entity: &Entity, effect: &str| {
        let name = format!("identity/entity/name/{}", entity.name);
        undone.push(Consequence::new("entity", name, effect));
    };
    let mut ended = BTreeSet::new();
    for entity in then.entities.records_from("") {
        let effect = match live.entity(&entity.id) {
            None => "it was deleted, and its tokens work again",
            Some(heir) if heir.disabled && heir.id != entity.id => {
                "it was merged into a disabled entity, and its tokens and logins work again"
            }
            Some(_) => continue,
        };
        name(entity, effect);
        ended.insert(entity.id.clone());
    }
    entities::remove(&mut edit, &ended, None);
    // This includes an entity that the snapshot lacks, because a login would create a new one.
    for entity in live.entities.records_from("").filter(|it| it.disabled) {
        let is_blocked = |old: &Entity| old.disabled && logins(entity).is_subset(&logins(old));
        if !then
            .entities
            .get(&entity.id)
            .is_some_and(|it| is_blocked(it))
        {
            name(
                entity,
                "it was disabled, and its tokens and logins work again",
            );
            keep(&mut edit, Entity::clone(entity));
        }
        tokio::task::consume_budget().await;
    }
    edit.write(batch)?;
    Ok(undone)
}

fn logins(entity: &Entity) -> BTreeSet<(&str, &str)> {
    let aliases = entity.aliases.iter();
    aliases.map(|it| (&*it.mount_accessor, &*it.name)).collect()
}

/// Stores a live entity. Names and aliases stay unique.
fn keep(edit: &mut Edit, mut entity: Entity) {
    for alias in &entity.aliases {
        let table = &edit.store.entities;
        let rivals = [
            table.alias_named(&alias.mount_accessor, &alias.name),
            table.alias(&alias.id),
        ];
        for (owner, rival) in rivals.into_iter().flatten() {
            if let Some(mut owner) = edit.store.entities.copy(&owner.id) {
                owner.aliases.retain(|it| it.id != rival.id);
                edit.put_entity(owner);
            }
        }
    }
    let namesake = edit.store.entities.named(&entity.name);
    if namesake.is_some_and(|it| it.id != entity.id) {
        entity.name = edit.store.entities.unused_name();
    }
    edit.put_entity(entity);
}
