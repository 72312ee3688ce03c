//! The database engine: accounts in PostgreSQL, MySQL and MariaDB.

mod config;
mod connection;
mod credentials;
mod mysql;
#[cfg(feature = "postgresql")]
mod postgresql;
#[cfg(not(feature = "postgresql"))]
#[path = "no_postgresql.rs"]
mod postgresql;
mod roles;
mod rollback;
mod rotation;
mod statements;
mod username;

use std::sync::Arc;

use crate::logical::{
    Backend, Class, Context, Name, Route, Schema, SecretsEngine, Storage, VaultError,
};
use crate::stored::Stored as _;
use config::{CONFIGS, Config};
use roles::{DYNAMIC, Role, STATIC};

pub const BACKEND: Backend = Backend {
    types: &["database"],
    versions: &[""],
    level: 5,
    class: Class::Secrets(SecretsEngine {
        periodic: Some(rotation::PERIODIC),
        leases: Some(credentials::LEASES),
        report: Some(|storage| Box::pin(report(storage))),
        external: Some(rollback::EXTERNAL),
        gauges: Some(|storage| Box::pin(rotation::gauges(storage))),
        ..SecretsEngine::PLAIN
    }),
    routes: || Vec::from_iter(settings_routes().into_iter().chain(account_routes())),
};

fn named(pattern: &'static str) -> Route<Context> {
    Route::new(pattern).name(Name::GENERIC)
}

fn settings_routes() -> Vec<Route<Context>> {
    let list = |pattern, id, folder: &'static str| {
        Route::new(pattern)
            .list(id, "List the names.")
            .run(move |cx: Context| async move { cx.list_stored(folder).await })
    };
    let delete = |folder: &'static str| {
        move |cx: Context| async move {
            cx.storage()
                .delete(&format!("{folder}{}", cx.param("name")));
            Ok(())
        }
    };
    vec![
        list("config", "database-list-connections", CONFIGS),
        list("roles", "database-list-roles", DYNAMIC),
        list("static-roles", "database-list-static-roles", STATIC),
        named("config/{name}")
            .stored_at(|params| config::path(params.get("name")))
            .read(
                "database-read-connection",
                "Read a connection, without its password.",
            )
            .returns(Schema::OBJECT)
            .run(config::read)
            .write(
                "database-configure-connection",
                "Create or change a connection.",
            )
            .takes(CONNECTION)
            .run(config::write)
            .delete("database-delete-connection", "Delete a connection.")
            .run(delete(CONFIGS)),
        named("roles/{name}")
            .stored_at(|params| format!("{DYNAMIC}{}", params.get("name")))
            .read("database-read-role", "Read a dynamic role.")
            .returns(Schema::OBJECT)
            .run(|cx| roles::read(cx, DYNAMIC))
            .write("database-write-role", "Create or change a dynamic role.")
            .takes(DYNAMIC_ROLE)
            .run(roles::write_dynamic)
            .delete("database-delete-role", "Delete a dynamic role.")
            .run(delete(DYNAMIC)),
        named("static-roles/{name}")
            .stored_at(|params| format!("{STATIC}{}", params.get("name")))
            .read("database-read-static-role", "Read a static role.")
            .returns(Schema::OBJECT)
            .run(|cx| roles::read(cx, STATIC))
            .write(
                "database-write-static-role",
                "Create or change a static role.",
            )
            .takes(STATIC_ROLE)
            .run(roles::write_static)
            .delete(
                "database-delete-static-role",
                "Delete a static role, and keep its account.",
            )
            .run(delete(STATIC)),
    ]
}

fn account_routes() -> Vec<Route<Context>> {
    vec![
        named("creds/{name}")
            .on_active()
            .with_caller()
            .read(
                "database-generate-credentials",
                "Create an account with a lease.",
            )
            .returns(Schema::OBJECT)
            .run(credentials::create),
        named("static-creds/{name}")
            .read(
                "database-read-static-role-credentials",
                "Read a static role's password.",
            )
            .returns(Schema::OBJECT)
            .run(roles::static_credentials),
        named("rotate-root/{name}")
            .write(
                "database-rotate-root-credentials",
                "Replace a connection's password.",
            )
            .run(|cx| rotation::rotate(cx, CONFIGS)),
        named("rotate-role/{name}")
            .write(
                "database-rotate-static-role-credentials",
                "Replace a static role's password.",
            )
            .run(|cx| rotation::rotate(cx, STATIC)),
        named("reset/{name}")
            .write(
                "database-reset-connection",
                "Does nothing, because no connection stays open.",
            )
            .run(async |cx: Context| {
                Config::require(cx.storage(), cx.param("name"))
                    .await
                    .map(drop)
            }),
    ]
}

async fn report(storage: Arc<dyn Storage>) -> Result<Vec<(String, String)>, VaultError> {
    let mut found = Vec::new();
    for name in storage.list(CONFIGS).await? {
        let config = Config::get(&*storage, &config::path(&name))
            .await?
            .unwrap_or_default();
        let refusal = config.dialect().and(config.new_password()).err();
        found.extend(refusal.map(|it| (config::path(&name), it.to_string())));
    }
    for (folder, shown) in [(DYNAMIC, "roles"), (STATIC, "static-roles")] {
        for name in storage.list(folder).await? {
            let role = Role::find(&*storage, folder, &name)
                .await?
                .unwrap_or_default();
            let has_schedule = role
                .static_account
                .as_ref()
                .is_some_and(|it| it.rotation_period == 0);
            let refusal = role.check_supported().err().map(|it| it.to_string());
            let reason = refusal
                .or(has_schedule.then(|| "its rotation_schedule is not followed".to_owned()));
            found.extend(reason.map(|it| (format!("{shown}/{name}"), it)));
        }
    }
    Ok(found)
}

const CONNECTION: Schema = Schema::new(
    "DatabaseConnection",
    "plugin_name               string    postgresql-database-plugin or mysql-database-plugin.
     connection_url            string    With {{username}} and {{password}}.
     username                  string
     password                  string
     allowed_roles             [string]
     username_template         string
     root_rotation_statements  [string]
     max_open_connections      integer   Default: 4.
     verify_connection         boolean   Default: true.",
);
const DYNAMIC_ROLE: Schema = Schema::new(
    "DatabaseRole",
    "db_name                string
     creation_statements    [string]  With {{name}}, {{password}} and {{expiration}}.
     revocation_statements  [string]
     renew_statements       [string]
     default_ttl            duration
     max_ttl                duration",
);
const STATIC_ROLE: Schema = Schema::new(
    "DatabaseStaticRole",
    "db_name              string
     username             string
     rotation_period      duration
     rotation_statements  [string]",
);
