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
#[cfg(test)]
mod tests;
mod undropped;
mod username;

use std::sync::Arc;

use crate::logical::{
    Backend, Class, Context, Name, Route, Schema, SecretsEngine, Storage, VaultError, clock,
};
use crate::stored::Stored as _;
use config::{CONFIGS, Config};
use roles::{DYNAMIC, Role, STATIC};

pub const BACKEND: Backend = Backend {
    types: &["database"],
    versions: &[""],
    level: 5,
    class: Class::Secrets(SecretsEngine {
        periodic: &[rotation::PERIODIC],
        leases: Some(credentials::LEASES),
        report: Some(|storage| Box::pin(report(storage))),
        external: Some(rollback::EXTERNAL),
        gauges: Some(|storage| Box::pin(rotation::gauges(storage))),
        events: &[&rotation::ROTATE, &rotation::ROTATE_ROOT],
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
            .may_return(Schema::NO_DATA)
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
        let refusal = config.check(clock::now()).err();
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

// The handler refuses any other setting by name.
const CONNECTION: Schema = Schema::new(
    "DatabaseConnection",
    "plugin_name               string        postgresql-database-plugin or mysql-database-plugin.
     plugin_version            string        Ignored: the plugins are built in.
     connection_url            string        With {{username}} and {{password}}.
     username                  string        The account that Holdfast connects as.
     password                  string        Its password, which is never returned.
     disable_escaping          boolean       PostgreSQL: put both into the URL as they are.
     allowed_roles             [string]      The roles that may use it. A name may begin or end in *.
     username_template         string        Makes the names of dynamic accounts.
     password_policy           string        Makes all new passwords, unless a role names another.
     password_authentication   string        PostgreSQL: scram-sha-256 sends only the hash of a new password.
     root_rotation_statements  [string]      Set the connection's own password.
     max_open_connections      integer=4     How many operations run at a time.
     max_idle_connections      integer       A limit that always holds, because no connection stays open.
     max_connection_lifetime   duration      The same.
     tls_ca                    string        MySQL: the server's CA, in PEM.
     tls_certificate_key       string        MySQL: the client's certificate and key, in PEM.
     tls_server_name           string        MySQL: the name in the server's certificate.
     tls_skip_verify           boolean       MySQL: accept any certificate.
     verify_connection         boolean=true  Connect before storing the settings.",
)
.open();
const ROLE: &str = "db_name            string           The connection.
     credential_type    string=password  Unsupported: accounts have passwords only.
     credential_config  object           Its password_policy replaces the connection's.";
const DYNAMIC_ROLE: Schema = Schema::new(
    "DatabaseRole",
    "creation_statements    [string]  With {{name}}, {{password}} and {{expiration}}.
     revocation_statements  [string]  Replace the default, which drops the account.
     renew_statements       [string]  PostgreSQL: replace the default, which extends VALID UNTIL.
     rollback_statements    [string]  Ignored: it revokes an account whose creation fails.
     default_ttl            duration  The length of a lease. Default: the mount's.
     max_ttl                duration  The limit for renewals. Default: the mount's.",
)
.including(&[ROLE]);
const STATIC_ROLE: Schema = Schema::new(
    "DatabaseStaticRole",
    "username               string    An account that exists. It cannot change.
     rotation_period        duration  At least 5 seconds.
     rotation_statements    [string]  Set its password, with {{name}} and {{password}}.
     rotation_schedule      string    Unsupported: use rotation_period.
     rotation_window        duration  Unsupported: use rotation_period.
     skip_import_rotation   boolean   Unsupported: a new role rotates at once.
     self_managed_password  string    Unsupported: the connection's account sets the password.",
)
.including(&[ROLE]);
