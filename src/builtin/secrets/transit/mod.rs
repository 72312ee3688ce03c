//! The transit engine: encrypts and signs with keys that never leave it.

mod batch;
mod encryption;
mod export;
mod key;
mod lifecycle;
mod rollback;
mod settings;
mod signing;
mod tools;
mod version;

use crate::logical::{Backend, Class, Context, Name, Route, Schema, SecretsEngine};
use crate::unsupported;

pub const BACKEND: Backend = Backend {
    types: &["transit"],
    versions: &[""],
    level: 5,
    class: Class::Secrets(SecretsEngine {
        periodic: Some(lifecycle::AUTO_ROTATION),
        report: Some(|storage| Box::pin(key::report(storage))),
        external: Some(rollback::EXTERNAL),
        ..SecretsEngine::PLAIN
    }),
    routes: || {
        let groups = [
            key_routes(),
            transfer_routes(),
            cipher_routes(),
            digest_routes(),
        ];
        let mut routes = Vec::from_iter(groups.into_iter().flatten());
        routes.extend(unsupported("key import", &IMPORT));
        routes.extend(unsupported("key agreement", &["derive-key/{name}"]));
        let certificates = ["keys/{name}/csr", "keys/{name}/set-certificate"];
        routes.extend(unsupported("certificates for transit keys", &certificates));
        routes
    },
};

const IMPORT: [&str; 4] = [
    "wrapping_key",
    "keys/{name}/import",
    "keys/{name}/import_version",
    "byok-export/{*keys}",
];

fn named(pattern: &'static str) -> Route<Context> {
    Route::new(pattern).name(Name::GENERIC)
}

fn key_routes() -> Vec<Route<Context>> {
    vec![
        Route::new("keys")
            .list("transit-list-keys", "List the keys.")
            .run(async |cx: Context| cx.list_stored(key::POLICIES).await),
        named("keys/{name}")
            .read("transit-read-key", "Read a key's settings and public keys.")
            .returns(Schema::OBJECT)
            .run(lifecycle::read)
            .write("transit-create-key", "Create a key, unless it exists.")
            .takes(KEY_REQUEST)
            .returns(Schema::OBJECT)
            .run(lifecycle::create)
            .delete(
                "transit-delete-key",
                "Delete a key that has deletion_allowed.",
            )
            .run(lifecycle::delete),
        named("keys/{name}/config")
            .write("transit-configure-key", "Change a key's settings.")
            .takes(CONFIG_REQUEST)
            .returns(Schema::OBJECT)
            .run(lifecycle::configure),
        named("keys/{name}/rotate")
            .write("transit-rotate-key", "Add a version.")
            .returns(Schema::OBJECT)
            .run(lifecycle::rotate),
        named("keys/{name}/trim")
            .write("transit-trim-key", "Destroy the oldest versions.")
            .takes(Schema::new(
                "TransitTrim",
                "min_available_version  integer!",
            ))
            .returns(Schema::OBJECT)
            .run(lifecycle::trim),
        named("keys/{name}/soft-delete")
            .delete("transit-soft-delete-key", "Refuse all uses of a key.")
            .may_return(Schema::OBJECT)
            .run(|cx| lifecycle::set_soft_deleted(cx, true)),
        named("keys/{name}/soft-delete-restore")
            .write("transit-restore-soft-deleted-key", "Undo a soft delete.")
            .may_return(Schema::OBJECT)
            .run(|cx| lifecycle::set_soft_deleted(cx, false)),
        Route::new("config/keys")
            .read("transit-read-keys-configuration", "Read disable_upsert.")
            .returns(KEYS_CONFIG)
            .run(settings::keys)
            .write(
                "transit-configure-keys",
                "Set whether encrypt creates keys.",
            )
            .takes(KEYS_CONFIG)
            .returns(KEYS_CONFIG)
            .run(settings::keys),
        Route::new("cache-config")
            .read(
                "transit-read-cache-configuration",
                "Read the stored cache size.",
            )
            .returns(CACHE_CONFIG)
            .run(settings::cache)
            .write(
                "transit-configure-cache",
                "Store a cache size, which has no effect.",
            )
            .takes(CACHE_CONFIG)
            .returns(CACHE_CONFIG)
            .run(settings::cache),
    ]
}

fn transfer_routes() -> Vec<Route<Context>> {
    let export = |pattern, id| {
        Route::new(pattern)
            .read(id, "Export a key, or its public part.")
            .query("format  string  raw, der or pem.")
            .returns(Schema::OBJECT)
            .run(export::export)
    };
    let restore = |pattern, id| {
        named(pattern)
            .write(id, "Restore a key from its backup.")
            .takes(RESTORE_REQUEST)
            .run(export::restore)
    };
    vec![
        export("export/{type}/{name}", "transit-export-key"),
        export(
            "export/{type}/{name}/{version}",
            "transit-export-key-version",
        ),
        named("backup/{name}")
            .on_active()
            .read(
                "transit-back-up-key",
                "Export a key with all of its versions.",
            )
            .returns(Schema::new("TransitBackup", "backup  string!"))
            .run(export::back_up),
        restore("restore", "transit-restore-key"),
        restore("restore/{name}", "transit-restore-and-rename-key"),
    ]
}

/// It changes nothing, so any node serves it.
fn operation(
    route: Route<Context>,
    id: &'static str,
    summary: &'static str,
    schema: Schema,
) -> Route<Context> {
    let route = route.on_any_node().write(id, summary);
    route.takes(schema).returns(Schema::OBJECT)
}

fn cipher_routes() -> Vec<Route<Context>> {
    vec![
        operation(
            named("encrypt/{name}"),
            "transit-encrypt",
            "Encrypt.",
            CIPHER_REQUEST,
        )
        .stored_at(|params| key::policy_path(params.get("name")))
        .run(encryption::encrypt),
        operation(
            named("decrypt/{name}"),
            "transit-decrypt",
            "Decrypt.",
            CIPHER_REQUEST,
        )
        .run(encryption::decrypt),
        operation(
            named("rewrap/{name}"),
            "transit-rewrap",
            "Encrypt anew.",
            CIPHER_REQUEST,
        )
        .run(encryption::rewrap),
        operation(
            named("datakey/{plaintext}/{name}"),
            "transit-generate-data-key",
            "Generate a data key.",
            DATA_KEY_REQUEST,
        )
        .run(encryption::data_key),
    ]
}

fn digest_routes() -> Vec<Route<Context>> {
    let mut routes = Vec::new();
    let both = |[plain, longer]: [&'static str; 2], id, summary, schema| {
        let name = if plain.ends_with('}') {
            Name::GENERIC
        } else {
            Name::VERBATIM
        };
        [(plain, id), (longer, "")]
            .map(|(pattern, id)| operation(Route::new(pattern).name(name), id, summary, schema))
    };
    let patterns = ["sign/{name}", "sign/{name}/{urlalgorithm}"];
    routes.extend(
        both(patterns, "transit-sign", "Sign.", SIGNATURE_REQUEST).map(|it| it.run(signing::sign)),
    );
    let patterns = ["verify/{name}", "verify/{name}/{urlalgorithm}"];
    let verify = both(
        patterns,
        "transit-verify",
        "Verify a signature or HMAC.",
        SIGNATURE_REQUEST,
    );
    routes.extend(verify.map(|it| it.run(signing::verify)));
    let patterns = ["hmac/{name}", "hmac/{name}/{urlalgorithm}"];
    let hmac = both(
        patterns,
        "transit-generate-hmac",
        "Compute an HMAC.",
        SIGNATURE_REQUEST,
    );
    routes.extend(hmac.map(|it| it.run(signing::hmac)));
    let hash = both(
        ["hash", "hash/{urlalgorithm}"],
        "transit-hash",
        "Hash.",
        TOOL_REQUEST,
    );
    routes.extend(hash.map(|it| it.run(tools::hash)));
    let patterns = ["random", "random/{*options}"];
    let random = both(
        patterns,
        "transit-generate-random",
        "Generate random bytes.",
        TOOL_REQUEST,
    );
    routes.extend(random.map(|it| it.run(tools::random)));
    routes
}

const KEY_REQUEST: Schema = Schema::new(
    "TransitKeyRequest",
    "type                    string    Default: aes256-gcm96.
     key_size                integer   Bytes of an hmac key.
     derived                 boolean   Each request selects a key by its context.
     convergent_encryption   boolean   Equal plaintexts give equal ciphertexts.
     exportable              boolean
     allow_plaintext_backup  boolean
     auto_rotate_period      duration  At least an hour.",
);
const CONFIG_REQUEST: Schema = Schema::new(
    "TransitKeyConfig",
    "min_decryption_version  integer
     min_encryption_version  integer
     deletion_allowed        boolean
     exportable              boolean   Cannot be turned off.
     allow_plaintext_backup  boolean   Cannot be turned off.
     auto_rotate_period      duration",
);
const CIPHER_REQUEST: Schema = Schema::new(
    "TransitCipherRequest",
    "plaintext                      string    In base64.
     ciphertext                     string
     context                        string    In base64, for a derived key.
     associated_data                string    In base64.
     key_version                    integer
     batch_input                    [object]  Items with the fields above and a reference.
     partial_failure_response_code  integer   The status if only some items fail.
     type                           string    Of a key that encrypt creates.
     convergent_encryption          boolean   Of a key that encrypt creates.",
);
const DATA_KEY_REQUEST: Schema = Schema::new(
    "TransitDataKeyRequest",
    "bits             integer  128, 256 or 512.
     context          string
     associated_data  string
     key_version      integer",
);
const SIGNATURE_REQUEST: Schema = Schema::new(
    "TransitSignatureRequest",
    "input                 string    In base64.
     signature             string
     hmac                  string
     context               string
     batch_input           [object]  Items with the fields above and a reference.
     key_version           integer
     hash_algorithm        string    Default: sha2-256. The hmac path calls it algorithm.
     algorithm             string
     prehashed             boolean
     signature_algorithm   string    pss or pkcs1v15.
     salt_length           string    auto or hash.
     marshaling_algorithm  string    asn1 or jws.",
);
const TOOL_REQUEST: Schema = Schema::new(
    "TransitToolRequest",
    "input      string   To hash, in base64.
     algorithm  string
     bytes      integer  How many are random.
     format     string   hex or base64.",
);
const RESTORE_REQUEST: Schema = Schema::new(
    "TransitRestoreRequest",
    "backup  string!
     force   boolean  Replace a key of that name.",
);
const KEYS_CONFIG: Schema = Schema::new("TransitKeysConfig", "disable_upsert  boolean");
const CACHE_CONFIG: Schema = Schema::new("TransitCacheConfig", "size  integer");
