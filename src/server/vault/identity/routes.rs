//! The routes of `identity/`.

use serde_json::Value;

use super::input::Input;
use super::records::{Entity, Group};
use super::table::folded;
use super::{Call, Edit, IdentityStore, Route, aliases, entities, groups, reads};
use crate::logical::{Matched, Method, Name, Response, Schema, bad, data, object};
use crate::vault::Result;
use crate::vault::mounts::MountTable;
use crate::vault::storage::Session;

/// The `data` of a response, if it has a body.
pub(super) type Outcome = Result<Option<Value>>;

pub(crate) fn routes() -> Vec<Route> {
    let unsupported = vec![
        refused("mfa/{*path}", "login MFA"),
        refused("oidc/{*path}", "the OIDC provider or identity tokens"),
    ];
    [
        entity_routes(),
        entity_alias_routes(),
        group_routes(),
        group_alias_routes(),
        unsupported,
    ]
    .into_iter()
    .flatten()
    .collect()
}

const NOT_EMPTY: Name = Name {
    canonical: |name| (!name.is_empty()).then(|| name.to_owned()),
    ignores_case: true,
    ..Name::VERBATIM
};

/// Names ignore case but keep their spelling. The canonical name for the ACL is therefore
/// the stored one, or the lowercase one if there is no such record.
pub(crate) async fn canonicalize<C>(
    session: &Session,
    matched: &mut Matched<'static, C>,
) -> Result<()> {
    if let Some(folder) = matched.route.pattern.strip_suffix("{*name}")
        && let Some(params) = &matched.params
    {
        let (store, name) = (IdentityStore::read(session).await?, params.get("name"));
        let stored = match folder {
            "entity/name/" => store.entities.named(name).map(|entity| entity.name.clone()),
            _ => store.groups.named(name).map(|group| group.name.clone()),
        };
        matched.canonical = format!("{folder}{}", stored.unwrap_or_else(|| folded(name))).into();
    }
    Ok(())
}

/// Runs `handler` and commits what it changed. `None` asks for another attempt.
async fn serve(
    call: Call,
    handler: fn(&Input<'_>, &mut Edit) -> Outcome,
) -> Result<Option<Response>> {
    let mut edit = Edit::begin(&call.session).await?;
    let mounts = MountTable::read(&call.session).await?;
    let body = handler(
        &Input {
            call: &call,
            mounts,
        },
        &mut edit,
    )?;
    let response = body.map(object).map(data).unwrap_or_default();
    let (mut batch, is_partial) = (call.session.batch(), edit.is_partial);
    edit.write(&mut batch)?;
    if batch.is_empty() {
        return Ok(Some(response));
    }
    call.storage.require_upgraded_cluster("identity")?;
    if call.request.method == Method::Delete {
        batch.begin_removal();
    }
    Ok(call
        .storage
        .finish(batch, response)
        .await?
        .filter(|_| !is_partial))
}

fn refused(pattern: &'static str, feature: &'static str) -> Route {
    Route::new(pattern)
        .read("", "Not supported.")
        .run(move |_| std::future::ready(bad::<()>(format!("Holdfast does not support {feature}"))))
        .also(Method::List)
        .also(Method::Update)
        .also(Method::Delete)
}

fn entity_routes() -> Vec<Route> {
    vec![
        Route::new("entity")
            .write("entity-create", "Create or update an entity.")
            .takes(ENTITY_REQUEST)
            .may_return(CREATED)
            .run(|call| serve(call, entities::write)),
        Route::new("entity/id")
            .list("entity-list-by-id", "List entity ids.")
            .returns(LIST)
            .run(|call| serve(call, reads::list_ids::<Entity>)),
        Route::new("entity/id/{id}")
            .name(Name::GENERIC)
            .read("entity-read-by-id", "Read an entity.")
            .returns(ENTITY)
            .run(|call| serve(call, reads::read::<Entity>))
            .write("entity-update-by-id", "Update an entity.")
            .takes(ENTITY_REQUEST)
            .may_return(CREATED)
            .run(|call| serve(call, entities::write))
            .delete("entity-delete-by-id", "Delete an entity.")
            .run(|call| serve(call, entities::delete)),
        Route::new("entity/name")
            .list("entity-list-by-name", "List entity names.")
            .run(|call| serve(call, reads::list_names::<Entity>)),
        Route::new("entity/name/{*name}")
            .name(NOT_EMPTY)
            .read("entity-read-by-name", "Read an entity.")
            .returns(ENTITY)
            .run(|call| serve(call, reads::read::<Entity>))
            .write("entity-update-by-name", "Create or update an entity.")
            .takes(ENTITY_REQUEST)
            .may_return(CREATED)
            .run(|call| serve(call, entities::write))
            .delete("entity-delete-by-name", "Delete an entity.")
            .run(|call| serve(call, entities::delete)),
        Route::new("lookup/entity")
            .write("entity-look-up", "Find an entity by id, name or alias.")
            .takes(LOOKUP)
            .may_return(ENTITY)
            .run(|call| serve(call, reads::look_up::<Entity>)),
        Route::new("entity/merge")
            .write("entity-merge", "Merge entities into another.")
            .takes(MERGE)
            .run(|call| serve(call, entities::merge)),
        Route::new("entity/batch-delete")
            .write("entity-batch-delete", "Delete several entities.")
            .takes(Schema::new(
                "EntityBatchDelete",
                "entity_ids  [string]!  The entities to delete.",
            ))
            .run(|call| serve(call, entities::batch_delete)),
    ]
}

fn entity_alias_routes() -> Vec<Route> {
    vec![
        Route::new("entity-alias")
            .write("entity-create-alias", "Create or update an entity alias.")
            .takes(ALIAS_REQUEST)
            .may_return(ALIAS_WRITTEN)
            .run(|call| serve(call, aliases::write_of_entity)),
        Route::new("entity-alias/id")
            .list("entity-list-aliases-by-id", "List entity alias ids.")
            .returns(LIST)
            .run(|call| serve(call, reads::list_aliases::<Entity>)),
        Route::new("entity-alias/id/{id}")
            .name(Name::GENERIC)
            .read("entity-read-alias-by-id", "Read an entity alias.")
            .returns(ALIAS)
            .run(|call| serve(call, reads::read_alias::<Entity>))
            .write("entity-update-alias-by-id", "Update an entity alias.")
            .takes(ALIAS_REQUEST)
            .may_return(ALIAS_WRITTEN)
            .run(|call| serve(call, aliases::write_of_entity))
            .delete("entity-delete-alias-by-id", "Delete an entity alias.")
            .run(|call| serve(call, aliases::delete_of_entity)),
    ]
}

fn group_routes() -> Vec<Route> {
    vec![
        Route::new("group")
            .write("group-create", "Create or update a group.")
            .takes(GROUP_REQUEST)
            .may_return(CREATED)
            .run(|call| serve(call, groups::write)),
        Route::new("group/id")
            .list("group-list-by-id", "List group ids.")
            .returns(LIST)
            .run(|call| serve(call, reads::list_ids::<Group>)),
        Route::new("group/id/{id}")
            .name(Name::GENERIC)
            .read("group-read-by-id", "Read a group.")
            .returns(GROUP)
            .run(|call| serve(call, reads::read::<Group>))
            .write("group-update-by-id", "Update a group.")
            .takes(GROUP_REQUEST)
            .may_return(CREATED)
            .run(|call| serve(call, groups::write))
            .delete("group-delete-by-id", "Delete a group.")
            .run(|call| serve(call, groups::delete)),
        Route::new("group/name")
            .list("group-list-by-name", "List group names.")
            .run(|call| serve(call, reads::list_names::<Group>)),
        Route::new("group/name/{*name}")
            .name(NOT_EMPTY)
            .read("group-read-by-name", "Read a group.")
            .returns(GROUP)
            .run(|call| serve(call, reads::read::<Group>))
            .write("group-update-by-name", "Create or update a group.")
            .takes(GROUP_REQUEST)
            .may_return(CREATED)
            .run(|call| serve(call, groups::write))
            .delete("group-delete-by-name", "Delete a group.")
            .run(|call| serve(call, groups::delete)),
        Route::new("lookup/group")
            .write("group-look-up", "Find a group by id, name or alias.")
            .takes(LOOKUP)
            .may_return(GROUP)
            .run(|call| serve(call, reads::look_up::<Group>)),
    ]
}

fn group_alias_routes() -> Vec<Route> {
    vec![
        Route::new("group-alias")
            .write("group-create-alias", "Create or update a group alias.")
            .takes(ALIAS_REQUEST)
            .may_return(ALIAS_WRITTEN)
            .run(|call| serve(call, aliases::write_of_group)),
        Route::new("group-alias/id")
            .list("group-list-aliases-by-id", "List group alias ids.")
            .returns(LIST)
            .run(|call| serve(call, reads::list_aliases::<Group>)),
        Route::new("group-alias/id/{id}")
            .name(Name::GENERIC)
            .read("group-read-alias-by-id", "Read a group alias.")
            .returns(ALIAS)
            .run(|call| serve(call, reads::read_alias::<Group>))
            .write("group-update-alias-by-id", "Update a group alias.")
            .takes(ALIAS_REQUEST)
            .may_return(ALIAS_WRITTEN)
            .run(|call| serve(call, aliases::write_of_group))
            .delete("group-delete-alias-by-id", "Delete a group alias.")
            .run(|call| serve(call, aliases::delete_of_group)),
    ]
}

const ENTITY: Schema = Schema::new(
    "Entity",
    "id                   string!
     name                 string!
     metadata             {string}?!
     creation_time        time!
     last_update_time     time!
     namespace_id         string
     aliases              [IdentityAlias]!
     disabled             boolean!
     policies             [string]!
     merged_entity_ids    [string]?!
     group_ids            [string]!
     direct_group_ids     [string]!
     inherited_group_ids  [string]!",
)
.with(&[ALIAS]);
const GROUP: Schema = Schema::new(
    "Group",
    "id                 string!
     name               string!
     metadata           {string}?!
     creation_time      time!
     last_update_time   time!
     namespace_id       string
     type               string!
     alias              object!
     policies           [string]?!
     member_entity_ids  [string]?!
     member_group_ids   [string]?!
     parent_group_ids   [string]?!
     modify_index       integer!",
);
const ALIAS: Schema = Schema::new(
    "IdentityAlias",
    "id                         string!
     name                       string!
     metadata                   {string}?!
     creation_time              time!
     last_update_time           time!
     namespace_id               string
     canonical_id               string!
     custom_metadata            {string}?!
     local                      boolean!
     merged_from_canonical_ids  [string]?!
     mount_accessor             string!
     mount_path                 string
     mount_type                 string",
);
const ENTITY_REQUEST: Schema = Schema::new(
    "EntityRequest",
    "id        string    Selects the record to update.
     name      string    Generated by default.
     metadata  {string}  Free keys and values, which policy templates can read.
     policies  [string]  Added to those of its tokens.
     disabled  boolean   Refuse its logins and tokens.",
);
const GROUP_REQUEST: Schema = Schema::new(
    "GroupRequest",
    "id                 string    Selects the record to update.
     name               string    Generated by default.
     metadata           {string}  Free keys and values, which policy templates can read.
     policies           [string]  Added to those of its members.
     type               string    internal or external.
     member_entity_ids  [string]  The entities of an internal group.
     member_group_ids   [string]  Its subgroups.",
);
const ALIAS_REQUEST: Schema = Schema::new(
    "IdentityAliasRequest",
    "id               string    Selects the alias to update.
     name             string    The name that the auth method reports.
     mount_accessor   string    The auth method.
     canonical_id     string    Its entity or group, which is created by default.
     custom_metadata  {string}  Only for entity aliases.
     entity_id        string    The older name of canonical_id.",
);
const MERGE: Schema = Schema::new(
    "EntityMerge",
    "to_entity_id                   string!    The entity that stays.
     from_entity_ids                [string]!  Those that are merged into it.
     conflicting_alias_ids_to_keep  [string]   For aliases of the same auth mount.
     force                          boolean    Overwrite conflicting MFA secrets.",
);
const LOOKUP: Schema = Schema::new(
    "IdentityLookup",
    "id                    string  Look up by ID.
     name                  string  Or by name.
     alias_id              string  Or by an alias's ID.
     alias_name            string  Or by an alias's name.
     alias_mount_accessor  string  Required with alias_name.",
);
const CREATED: Schema = Schema::new(
    "IdentityCreated",
    "id       string!
     name     string!
     aliases  [string]?",
);
const ALIAS_WRITTEN: Schema = Schema::new(
    "IdentityAliasWritten",
    "id            string!
     canonical_id  string!",
);
const LIST: Schema = Schema::new(
    "IdentityList",
    "keys      [string]!
     key_info  {object}!",
);
