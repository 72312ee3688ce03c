//! Collects connection options from the connection string, the service file and
//! the environment, in that order of precedence. Errors never quote a value.

use std::collections::BTreeMap;
use std::path::PathBuf;

use zeroize::Zeroizing;

pub(super) type Environment<'a> = dyn Fn(&str) -> Option<String> + 'a;

/// The options that have not been consumed yet, by name.
#[derive(Default)]
pub(super) struct Keywords(pub(super) BTreeMap<String, Keyword>);

pub(super) struct Keyword {
    pub(super) value: Zeroizing<String>,
    /// How errors refer to the option. An unquoted password can look like several
    /// options, so those that follow a password are identified by position.
    pub(super) label: String,
}

impl Keywords {
    pub(super) fn collect(text: &str, environment: &Environment<'_>) -> Result<Self, String> {
        let text = text.trim_start();
        let url = (text.strip_prefix("postgres://")).or_else(|| text.strip_prefix("postgresql://"));
        let mut keywords = Self::default();
        let pairs = match url {
            Some(url) => keywords.read_url(url),
            None => split_pairs(text),
        };
        let mut follows_password = false;
        for (position, (name, value)) in (1..).zip(pairs.ok_or("not a URL or key=value pairs")?) {
            let label = match follows_password {
                true => format!("number {position}"),
                false => format!("{name:?}"),
            };
            follows_password |= name.ends_with("password");
            let value = value.into();
            keywords
                .0
                .insert(canonical(&name), Keyword { value, label });
        }
        keywords.read_service(environment)?;
        for (name, variable) in VARIABLES {
            keywords.set_default(name, environment(variable).unwrap_or_default());
        }
        Ok(keywords)
    }

    /// Consumes an option. An empty value counts as absent.
    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        let value = std::mem::take(&mut *self.0.remove(name)?.value);
        (!value.is_empty()).then_some(value)
    }

    pub(super) fn set_default(&mut self, name: &str, value: String) {
        if !value.is_empty() {
            self.0.entry(canonical(name)).or_insert(Keyword {
                value: value.into(),
                label: format!("{name:?}"),
            });
        }
    }

    /// Stores everything before the query, and returns the query.
    fn read_url(&mut self, url: &str) -> Option<Vec<(String, String)>> {
        let (credentials, rest) = split_credentials(url);
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (hosts, ports): (Vec<_>, Vec<_>) = authority.split(',').map(split_port).unzip();
        if ports.iter().any(|port| !port.is_empty()) {
            self.set_default("port", percent_decoded(&ports.join(","))?);
        }
        self.set_default("host", percent_decoded(&hosts.join(","))?);
        self.set_default("user", percent_decoded(user)?);
        self.set_default("password", percent_decoded(password)?);
        self.set_default("dbname", percent_decoded(database)?);
        let decode = |pair: &str| {
            let (name, value) = pair.split_once('=')?;
            // pgx reads `+` as a space and libpq does not. Only these need spaces.
            let value = match name {
                "options" | "search_path" => percent_decoded(&value.replace('+', " ")),
                _ => percent_decoded(value),
            };
            percent_decoded(name).zip(value)
        };
        let pairs = query.split('&').filter(|pair| !pair.is_empty());
        pairs.map(decode).collect()
    }

    fn read_service(&mut self, environment: &Environment<'_>) -> Result<(), String> {
        let file = (self.take("servicefile")).or_else(|| environment("PGSERVICEFILE"));
        let Some(service) = self.take("service").or_else(|| environment("PGSERVICE")) else {
            return Ok(());
        };
        let own = (file.map(PathBuf::from)).or_else(|| in_home(".pg_service.conf", environment));
        let system = environment("PGSYSCONFDIR").map(|folder| format!("{folder}/pg_service.conf"));
        let header = format!("[{service}]");
        for path in own.into_iter().chain(system.map(PathBuf::from)) {
            let failed = |reason: &str| format!("service file {}: {reason}", path.display());
            let text = holdfast_formats::text::read(&path);
            let text = text.map_err(|error| failed(&error.to_string()))?;
            let mut lines = text.lines().map(str::trim);
            if !lines.any(|line| line == header) {
                continue;
            }
            let section = lines.take_while(|line| !line.starts_with('['));
            for line in section.filter(|line| !line.is_empty() && !line.starts_with('#')) {
                let pair = line.split_once('=');
                let (name, value) = pair.ok_or_else(|| failed("expected key=value"))?;
                self.set_default(name.trim(), value.trim().to_owned());
            }
            return Ok(());
        }
        Err("option \"service\": no service file defines this service".to_owned())
    }
}

/// One of libpq's default files, if it exists.
pub(super) fn in_home(name: &str, environment: &Environment<'_>) -> Option<PathBuf> {
    Some(PathBuf::from(environment("HOME")?).join(name)).filter(|path| path.exists())
}

fn canonical(name: &str) -> String {
    match name {
        "database" => "dbname".to_owned(),
        "keepalives_count" => "keepalives_retries".to_owned(),
        _ => name.to_ascii_lowercase(),
    }
}

/// Passwords often contain an unescaped `@`, `/` or `?`, and queries an `@`.
fn split_credentials(url: &str) -> (&str, &str) {
    let Some((before, after)) = url.split_once('@') else {
        return ("", url);
    };
    let authority_end = |text: &str| text.find(['/', '?']).unwrap_or(text.len());
    let is_host = |host| split_port(host).1.bytes().all(|byte| byte.is_ascii_digit());
    let is_in_query = (before.split_once('?')).is_some_and(|(_, query)| query.contains('='));
    if is_in_query && before[..authority_end(before)].split(',').all(is_host) {
        return ("", url);
    }
    let further = after[..authority_end(after)].rfind('@');
    let at = before.len() + further.map_or(0, |offset| offset + 1);
    (&url[..at], &url[at + 1..])
}

fn split_port(host: &str) -> (&str, &str) {
    match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, port)) => (address, port.strip_prefix(':').unwrap_or(port)),
        None => host.split_once(':').unwrap_or((host, "")),
    }
}

/// A `%` that starts no escape stands for itself.
fn percent_decoded(text: &str) -> Option<String> {
    String::from_utf8(percent_encoding::percent_decode_str(text).collect()).ok()
}

fn split_pairs(mut text: &str) -> Option<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    while !text.is_empty() {
        let (name, after) = text.split_once('=')?;
        let (name, after) = (name.trim(), after.trim_start());
        // A URL with a misspelled scheme must not become a name that errors quote.
        if !name
            .chars()
            .all(|c| c.is_alphanumeric() || "_.".contains(c))
        {
            return None;
        }
        let (value, length) = pair_value(after)?;
        pairs.push((name.to_owned(), value));
        text = after[length..].trim_start();
    }
    Some(pairs)
}

/// A value with or without quotes, and how many bytes it takes.
fn pair_value(text: &str) -> Option<(String, usize)> {
    let quoted = text.starts_with('\'');
    let mut value = String::new();
    let mut characters = text.char_indices().skip(usize::from(quoted));
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => value.push(characters.next()?.1),
            '\'' if quoted => return Some((value, at + 1)),
            _ if !quoted && character.is_whitespace() => return Some((value, at)),
            _ => value.push(character),
        }
    }
    (!quoted).then_some((value, text.len()))
}

const VARIABLES: [(&str, &str); 28] = [
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("options", "PGOPTIONS"),
    ("sslmode", "PGSSLMODE"),
    ("requiressl", "PGREQUIRESSL"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslsni", "PGSSLSNI"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
    ("gssencmode", "PGGSSENCMODE"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS"),
    ("min_protocol_version", "PGMINPROTOCOLVERSION"),
    ("dbname", "PGDATABASE"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
];
