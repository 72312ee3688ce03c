//! Run-time parameters such as `search_path`: as in pgx, every option that is not
//! the client's own. Each transaction sets them locally, so they also hold behind
//! a pooler in transaction mode and never leak to its other clients.

use tokio_postgres::{Client, SimpleQueryMessage};

use super::keywords::Keywords;
use super::sql::literal;
use super::{Trouble, timed};
use crate::physical::PhysicalError;

#[derive(Clone)]
pub(super) struct Settings {
    applied: Vec<Setting>,
    /// The labels of the options that have no effect, or another than they ask for.
    pub(super) ignored: Vec<String>,
}

#[derive(Clone)]
struct Setting {
    label: String,
    sql: String,
}

impl Settings {
    /// `startup_options` is the value of `options`, which the server parses itself.
    pub(super) fn new(mut keywords: Keywords, startup_options: &str) -> Result<Self, String> {
        let startup = startup_options
            .to_ascii_lowercase()
            .replace('-', "_")
            .replace('\\', "");
        let startup_value = |name: &str| {
            let (_, rest) = startup.rsplit_once(&format!("{name}="))?;
            rest.split_whitespace().next().map(str::to_owned)
        };
        let mut ignored = Vec::new();
        if let Some(level) = keywords.take(COMMIT).or_else(|| startup_value(COMMIT)) {
            let mut level = level.to_ascii_lowercase();
            if level != "on" && level != "remote_apply" {
                ignored.push(format!("{COMMIT:?}"));
                level = "on".to_owned();
            }
            keywords.set_default(COMMIT, level);
        }
        let mut settings = Vec::new();
        for (name, keyword) in keywords.0 {
            let label = keyword.label;
            if NO_EFFECT.contains(&name.as_str()) || name.starts_with("pool_") {
                ignored.push(label);
                continue;
            }
            // Catch a misspelled security option before the password is sent without it.
            let is_security = SECURITY_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix));
            if is_security && !name.contains('.') {
                return Err(format!("unknown option {label}"));
            }
            if name.contains('\0') || keyword.value.contains('\0') {
                return Err(format!("invalid value for option {label}"));
            }
            let (name, value) = (literal(&name), literal(&keyword.value));
            let sql = format!("SELECT WHERE pg_catalog.set_config({name}, {value}, true) IS NULL;");
            settings.push(Setting { label, sql });
        }
        Ok(Self {
            applied: settings,
            ignored,
        })
    }

    /// Statements that apply the parameters to the current transaction and return no row.
    pub(super) fn sql(&self) -> String {
        self.applied
            .iter()
            .map(|setting| setting.sql.as_str())
            .collect()
    }

    /// Returns `Refused` if the server rejects a parameter, or if the entries would go
    /// to a temporary table.
    pub(super) async fn validate(&self, session: &Client) -> Result<(), PhysicalError> {
        let refused = |reason: &str| PhysicalError::Refused {
            reason: format!("storage \"postgresql\": connection_url: {reason}"),
        };
        for label in &self.ignored {
            tracing::warn!("storage \"postgresql\": connection_url: ignoring option {label}");
        }
        for Setting { label, sql } in &self.applied {
            let result = timed(session.batch_execute(sql)).await;
            // The server's message quotes the option, which may be part of a password.
            if let Err(Trouble::Database(error)) = &result {
                match error.code().map(|code| code.code()) {
                    Some("42704" | "42602") => {
                        return Err(refused(&format!("unknown option {label}")));
                    }
                    Some("22023") => {
                        return Err(refused(&format!("invalid value for option {label}")));
                    }
                    Some("42501" | "55P02") => {
                        return Err(refused(&format!("no permission to set option {label}")));
                    }
                    _ => {}
                }
            }
            result?;
        }
        let temporary = format!(
            "{} SELECT 1 WHERE current_schema() ~ '^pg_temp'",
            self.sql()
        );
        let messages = timed(session.simple_query(&temporary)).await?;
        if messages
            .iter()
            .any(|message| matches!(message, SimpleQueryMessage::Row(_)))
        {
            return Err(refused("search_path selects pg_temp, which is not durable"));
        }
        Ok(())
    }
}

const COMMIT: &str = "synchronous_commit";
const SECURITY_PREFIXES: [&str; 7] = ["ssl", "tls", "require", "channel", "oauth", "scram", "pass"];
const NO_EFFECT: &[&str] = &[
    // Fencing and consistent reads depend on the values that Holdfast sets.
    "application_name",
    "fallback_application_name",
    "client_encoding",
    "default_transaction_isolation",
    "transaction_isolation",
    // Holdfast prepares no named statements.
    "default_query_exec_mode",
    "statement_cache_capacity",
    "statement_cache_mode",
    "description_cache_capacity",
    "prefer_simple_protocol",
    "binary_parameters",
    "min_read_buffer_size",
    // These configure features that Holdfast never uses.
    "gssdelegation",
    "gsslib",
    "krbspn",
    "krbsrvname",
    "max_protocol_version",
    "sslcompression",
    "sslkeylogfile",
    "sslpassword",
];
