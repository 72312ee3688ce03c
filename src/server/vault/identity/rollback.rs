//! The deleted and disabled entities that could act again after a restore.

use std::collections::BTreeSet;

use super::records::Entity;
use super::{Edit, IdentityStore, entities};
use crate::logical::Consequence;
use crate::vault::Result;
use crate::vault::storage::{Batch, Session};

/// What an exact restore would undo, which the writes in `batch` prevent, and the entities that any
/// restore disables again.
pub(crate) async fn compare(
    (live, restored): (&Session, &Session),
    batch: &mut Batch<'_>,
) -> Result<(Vec<Consequence>, Vec<Consequence>)> {
    let (live, mut edit) = (
        IdentityStore::read(live).await?,
        Edit::begin(restored).await?,
    );
    let (then, mut undone) = (edit.store.clone(), Vec::new());
    let (mut name, mut blocked) = (
        |entity: &Entity, effect: &str| undone.push(item(entity, effect)),
        Vec::new(),
    );
    let mut ended = BTreeSet::new();
    for entity in then.entities.records_from("") {
        let effect = match live.entity(&entity.id) {
            None => "it was deleted, and its tokens work again",
            Some(heir) if heir.disabled && heir.id != entity.id => {
                "it was merged into a disabled entity, and its tokens and logins work again"
            }
            Some(heir) => {
                if entity.disabled && !heir.disabled {
                    blocked.push(item(
                        entity,
                        "it is disabled again, with its tokens and logins",
                    ));
                }
                let present = logins(&heir);
                if !logins(entity).is_subset(&present) {
                    name(
                        entity,
                        "it has lost an alias, whose login gets its policies again",
                    );
                    let mut entity = Entity::clone(entity);
                    (entity.aliases)
                        .retain(|it| present.contains(&(&*it.mount_accessor, &*it.name)));
                    edit.put_entity(entity);
                }
                continue;
            }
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
    Ok((undone, blocked))
}

fn item(entity: &Entity, effect: &str) -> Consequence {
    Consequence::new(
        "entity",
        format!("identity/entity/name/{}", entity.name),
        effect,
    )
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
