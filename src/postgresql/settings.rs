//! Run-time parameters such as `search_path`: as in pgx, every option that is not
//! the client's own. Each transaction sets them locally, so they also hold behind
//! a pooler in transaction mode and never leak to its other clients.

use super::keywords::Keywords;

#[derive(Clone)]
pub struct Settings {
    pub applied: Vec<Setting>,
    /// The labels of the options that have no effect, or another than they ask for.
    pub ignored: Vec<String>,
}

#[derive(Clone)]
pub struct Setting {
    pub label: String,
    pub sql: String,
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
    pub fn sql(&self) -> String {
        self.applied
            .iter()
            .map(|setting| setting.sql.as_str())
            .collect()
    }
}

/// A string literal, independent of `standard_conforming_strings`.
pub fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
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
