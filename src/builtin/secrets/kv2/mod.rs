//! KV version 2: versioned secrets, in the storage format of OpenBao and Vault.

mod events;
mod input;
mod metadata;
mod names;
mod records;
mod store;
mod upgrade;
mod versions;

use std::sync::Arc;

use crate::logical::{
    Backend, Body, BoxFuture, Class, Context, Name, Params, Response, Route, Schema, SecretsEngine,
    Shape, Storage, VaultError,
};
use store::{Mode, Store};
use versions::Change;

pub const BACKEND: Backend = Backend {
    types: &["kv", "generic"],
    versions: &["2"],
    level: 1,
    class: Class::Secrets(SecretsEngine {
        upgrade: Some(upgrade::UPGRADE),
        lost: Some(|storage| Box::pin(store::lost_entries(storage))),
        events: events::ALL,
        ..SecretsEngine::PLAIN
    }),
    routes,
};

fn routes() -> Vec<Route<Context>> {
    let mut routes = version_routes();
    routes.extend(metadata_routes());
    routes.push(
        Route::new("{*path}")
            .scannable()
            .read("", INVALID)
            .run(|cx| invalid_path(cx, "get"))
            .list("", INVALID)
            .run(|cx| invalid_path(cx, "list"))
            .write("", INVALID)
            .takes(Schema::OBJECT.open())
            .run(|cx| invalid_path(cx, "put"))
            .patch("", INVALID)
            .run(|cx| invalid_path(cx, "patch"))
            .delete("", INVALID)
            .run(|cx| invalid_path(cx, "delete")),
    );
    routes
}

fn secret_route(pattern: &'static str) -> Route<Context> {
    Route::new(pattern).name(Name {
        canonical: |path| Some(names::canonical(path)),
        ..Name::VERBATIM
    })
}

fn version_routes() -> Vec<Route<Context>> {
    vec![
        secret_route("data/{*path}")
            .located_by(metadata_key)
            .recovered_by(|cx, snapshot| Box::pin(versions::recover(cx, snapshot)))
            .read("kv-v2-read", "Read a version of a secret.")
            .query(READ_QUERY)
            .returns(SECRET)
            .responds(404, MISSING)
            .run(versions::read)
            .write("kv-v2-write", "Write a new version.")
            .query(RECOVERY_QUERY)
            .takes(WRITE_REQUEST)
            .returns(VERSION)
            .run(versions::write)
            .patch("kv-v2-patch", "Merge changes into a new version.")
            .takes(WRITE_REQUEST)
            .returns(VERSION)
            .responds(404, Body::Empty)
            .run(versions::patch)
            .delete("kv-v2-delete", "Mark the current version as deleted.")
            .run(|cx| versions::change(cx, Change::DeleteCurrent)),
        secret_route("subkeys/{*path}")
            .recoverable()
            .read("kv-v2-read-subkeys", "Read a secret's keys without values.")
            .query(SUBKEYS_QUERY)
            .returns(SUBKEYS)
            .responds(404, MISSING)
            .run(versions::subkeys),
        secret_route("delete/{*path}")
            .write("kv-v2-delete-versions", "Mark versions as deleted.")
            .takes(VERSIONS_REQUEST)
            .run(|cx| versions::change(cx, Change::Delete)),
        secret_route("undelete/{*path}")
            .write("kv-v2-undelete-versions", "Restore deleted versions.")
            .takes(VERSIONS_REQUEST)
            .run(|cx| versions::change(cx, Change::Undelete)),
        secret_route("destroy/{*path}")
            .write("kv-v2-destroy-versions", "Erase versions permanently.")
            .takes(VERSIONS_REQUEST)
            .run(|cx| versions::change(cx, Change::Destroy)),
    ]
}

fn metadata_routes() -> Vec<Route<Context>> {
    vec![
        Route::new("config")
            .read("kv-v2-read-configuration", "Read the mount's settings.")
            .returns(CONFIG)
            .run(metadata::read_config)
            .write("kv-v2-configure", "Change the mount's settings.")
            .takes(CONFIG)
            .run(metadata::write_config),
        secret_route("metadata/{*path}")
            .located_by(metadata_key)
            .recoverable()
            .scannable()
            .read(
                "kv-v2-read-metadata",
                "Read a secret's settings and history.",
            )
            .returns(METADATA)
            .run(metadata::read)
            .list("", "List the keys in a folder.")
            .run(|cx| metadata::list(cx, false))
            .write("kv-v2-write-metadata", "Change a secret's settings.")
            .takes(METADATA_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(|cx| metadata::write(cx, false))
            .patch("kv-v2-patch-metadata", "Merge changes into its settings.")
            .takes(METADATA_REQUEST)
            .may_return(Schema::NO_DATA)
            .responds(404, Body::Empty)
            .run(|cx| metadata::write(cx, true))
            .delete("kv-v2-delete-metadata", "Erase a secret and all versions.")
            .run(metadata::delete),
        secret_route("detailed-metadata/{*path}")
            .located_by(metadata_key)
            .recoverable()
            .scannable()
            .list("kv-v2-list-metadata", "List keys with their metadata.")
            .returns(DETAILED_LIST)
            .run(|cx| metadata::list(cx, true)),
    ]
}

fn metadata_key(
    storage: Arc<dyn Storage>,
    params: Params,
) -> BoxFuture<Result<String, VaultError>> {
    Box::pin(async move {
        let store = Store::open(&*storage, Mode::Read).await?;
        Ok((*store.locate(params.get("path"))?).to_owned())
    })
}

/// A 404 without a body.
fn nothing_to_patch() -> Response {
    Response {
        status: Some(404),
        shape: Shape::Bare,
        ..Response::default()
    }
}

/// Points a client that uses version 1 paths to the right command.
async fn invalid_path(cx: Context, command: &str) -> Result<Response, VaultError> {
    let warning = match cx.param("path") {
        "data" | "metadata" | "delete" | "undelete" | "destroy" => {
            "Non-listing operations on the root of a K/V v2 mount are not supported.".to_owned()
        }
        _ => format!(
            "Invalid path for a versioned K/V secrets engine. See the API docs for the appropriate \
             API endpoints to use. If using the OpenBao CLI, use 'bao kv {command}' for this operation."
        ),
    };
    Ok(Response {
        status: Some(404),
        warnings: vec![warning],
        ..Response::default()
    })
}

const INVALID: &str = "Not found: the path must start with data/ or metadata/.";
/// Errors, or an envelope with the metadata of a deleted version.
const MISSING: Body = Body::Json(Schema::OBJECT);
const READ_QUERY: &str = "
    version           integer  The current version by default.
    read_snapshot_id  string   Read from this loaded snapshot.";
const SUBKEYS_QUERY: &str = "
    version  integer  The current version by default.
    depth    integer  The deepest level to return; 0 for all.";
const RECOVERY_QUERY: &str = "
    recover_snapshot_id  string   Copy the secret from this loaded snapshot; ignore the body.
    recover_source_path  string   Its path in the snapshot, if that differs.
    cas                  integer  Recover only if this is the current version.";
const WRITE_REQUEST: Schema = Schema::new(
    "KvV2WriteRequest",
    "data     object!  The secret's keys and values.
     options  object   cas: write only if this is the current version; 0 for a new secret.
     version  integer  Ignored: a write always makes the next version.",
);
const VERSIONS_REQUEST: Schema = Schema::new(
    "KvV2VersionsRequest",
    "versions  [integer]!  Their numbers.",
);
const VERSION: Schema = Schema::new(
    "KvV2Version",
    "version          integer!
     created_time     time!
     deletion_time    string!    Empty if none is set.
     destroyed        boolean!
     custom_metadata  {string}?!",
);
const SECRET: Schema = Schema::new(
    "KvV2Secret",
    "data      object!
     metadata  KvV2Version!",
)
.with(&[VERSION]);
const SUBKEYS: Schema = Schema::new(
    "KvV2Subkeys",
    "subkeys   object!
     metadata  KvV2Version!",
)
.with(&[VERSION]);
const CONFIG: Schema = Schema::new(
    "KvV2Configuration",
    "max_versions           integer   Versions to keep of each secret; 0 for 10.
     cas_required           boolean   Require cas in every write.
     metadata_cas_required  boolean   Require metadata_cas in every metadata write.
     delete_version_after   duration  Lifetime of a version; negative to disable it for all secrets.",
);
const METADATA_REQUEST: Schema = Schema::new(
    "KvV2MetadataRequest",
    "max_versions           integer   The larger of this and the mount's setting applies.
     cas_required           boolean   Require cas in every write.
     metadata_cas_required  boolean   Require metadata_cas in every change of these settings.
     delete_version_after   duration  The shorter of this and the mount's setting applies.
     custom_metadata        object    Up to 64 strings.
     metadata_cas           integer   Write only if this is current_metadata_version.",
);
const METADATA: Schema = Schema::new(
    "KvV2Metadata",
    "versions                  {object}
     current_version           integer
     oldest_version            integer
     current_metadata_version  integer
     created_time              time
     updated_time              time
     max_versions              integer
     cas_required              boolean
     metadata_cas_required     boolean
     delete_version_after      string
     custom_metadata           {string}?
     keys                      [string]   The only field of a list.",
);
const DETAILED_LIST: Schema = Schema::new(
    "KvV2DetailedList",
    "keys      [string]!
     key_info  {KvV2Metadata}!",
)
.with(&[METADATA]);
