//! The transit engine: encrypts and signs with keys that never leave it.

mod batch;
mod encryption;
mod export;
mod key;
mod lifecycle;
mod rollback;
mod schemas;
mod settings;
mod signing;
#[cfg(test)]
mod tests;
mod tools;
mod version;

use crate::logical::{Backend, Class, Context, Name, Route, Schema, SecretsEngine};
use crate::unsupported;

pub const BACKEND: Backend = Backend {
    types: &["transit"],
    versions: &[""],
    level: 5,
    class: Class::Secrets(SecretsEngine {
        periodic: &[lifecycle::AUTO_ROTATION],
        report: Some(|storage| Box::pin(key::report(storage))),
        external: Some(rollback::EXTERNAL),
        ..SecretsEngine::PLAIN
    }),
    routes: || {
        let groups = [
            key_routes(),
            settings_routes(),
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
            .query("context  string  In base64. Selects the public keys of a derived key.")
            .returns(Schema::OBJECT)
            .run(lifecycle::read)
            .write("transit-create-key", "Create a key, unless it exists.")
            .takes(schemas::KEY)
            .returns(Schema::OBJECT)
            .run(lifecycle::create)
            .delete(
                "transit-delete-key",
                "Delete a key that has deletion_allowed.",
            )
            .run(lifecycle::delete),
        named("keys/{name}/config")
            .write("transit-configure-key", "Change a key's settings.")
            .takes(schemas::KEY_CONFIG)
            .returns(Schema::OBJECT)
            .run(lifecycle::configure),
        named("keys/{name}/rotate")
            .write("transit-rotate-key", "Add a version.")
            .takes(schemas::ROTATE)
            .returns(Schema::OBJECT)
            .run(lifecycle::rotate),
        named("keys/{name}/trim")
            .write("transit-trim-key", "Destroy the oldest versions.")
            .takes(Schema::new(
                "TransitTrim",
                "min_available_version  integer!  The oldest version to keep.",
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
    ]
}

fn settings_routes() -> Vec<Route<Context>> {
    vec![
        Route::new("config/keys")
            .read("transit-read-keys-configuration", "Read disable_upsert.")
            .returns(schemas::KEYS_CONFIG)
            .run(settings::keys)
            .write(
                "transit-configure-keys",
                "Set whether encrypt creates keys.",
            )
            .takes(schemas::KEYS_CONFIG)
            .returns(schemas::KEYS_CONFIG)
            .run(settings::keys),
        Route::new("cache-config")
            .read(
                "transit-read-cache-configuration",
                "Read the stored cache size.",
            )
            .returns(schemas::CACHE_CONFIG)
            .run(settings::cache)
            .write(
                "transit-configure-cache",
                "Store a cache size, which has no effect.",
            )
            .takes(schemas::CACHE_CONFIG)
            .returns(schemas::CACHE_CONFIG)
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
            .takes(schemas::RESTORE)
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
            schemas::ENCRYPT,
        )
        .stored_at(|params| key::policy_path(params.get("name")))
        .run(encryption::encrypt),
        operation(
            named("decrypt/{name}"),
            "transit-decrypt",
            "Decrypt.",
            schemas::DECRYPT,
        )
        .run(encryption::decrypt),
        operation(
            named("rewrap/{name}"),
            "transit-rewrap",
            "Encrypt anew.",
            schemas::REWRAP,
        )
        .run(encryption::rewrap),
        operation(
            named("datakey/{plaintext}/{name}"),
            "transit-generate-data-key",
            "Generate a data key.",
            schemas::DATA_KEY,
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
        both(patterns, "transit-sign", "Sign.", schemas::SIGN).map(|it| it.run(signing::sign)),
    );
    let patterns = ["verify/{name}", "verify/{name}/{urlalgorithm}"];
    let verify = both(
        patterns,
        "transit-verify",
        "Verify a signature or HMAC.",
        schemas::VERIFY,
    );
    routes.extend(verify.map(|it| it.run(signing::verify)));
    let patterns = ["hmac/{name}", "hmac/{name}/{urlalgorithm}"];
    let hmac = both(
        patterns,
        "transit-generate-hmac",
        "Compute an HMAC.",
        schemas::HMAC,
    );
    routes.extend(hmac.map(|it| it.run(signing::hmac)));
    let hash = both(
        ["hash", "hash/{urlalgorithm}"],
        "transit-hash",
        "Hash.",
        schemas::HASH,
    );
    routes.extend(hash.map(|it| it.run(tools::hash)));
    let patterns = ["random", "random/{*options}"];
    let random = both(
        patterns,
        "transit-generate-random",
        "Generate random bytes.",
        schemas::RANDOM,
    );
    routes.extend(random.map(|it| it.run(tools::random)));
    routes
}
