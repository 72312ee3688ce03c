//! Where the database is and how to speak to it, from a connection string as
//! libpq and OpenBao take it. It holds a password: no error quotes it, and it
//! is never shown.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation, TargetSessionAttrs};
use zeroize::Zeroizing;

use super::keywords::{Environment, Keywords, in_home};
use super::settings::Settings;

/// How the server's certificate is checked, as `sslmode` says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Check {
    /// Not at all: encrypted, but perhaps with somebody else.
    #[default]
    Nothing,
    /// Who issued it.
    Issuer,
    /// Who issued it, and that it names the host.
    Name,
}

/// TLS settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// What is checked.
    pub check: Check,
    /// `sslrootcert`; the public authorities when absent.
    pub roots: Option<PathBuf>,
    /// `sslcert` and `sslkey`.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Permitted versions, as the `x` of TLS 1.x.
    pub(super) versions: Vec<u8>,
    pub(super) sends_sni: bool,
    pub(super) is_direct: bool,
}

/// A parsed connection string.
#[derive(Clone)]
pub struct Address {
    /// One for each host; never empty.
    pub(super) hosts: Vec<Config>,
    pub(super) passfile: Option<PathBuf>,
    pub(super) tls: Tls,
    pub(super) settings: Settings,
}

/// Options that the client library parses and implements.
const LIBRARY_OPTIONS: [&str; 12] = [
    "user",
    "dbname",
    "options",
    "connect_timeout",
    "tcp_user_timeout",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "channel_binding",
    "load_balance_hosts",
    "sslnegotiation",
];
/// Restrictions, each with the only values that Holdfast can honour.
const RESTRICTIONS: [(&str, &[&str]); 10] = [
    (
        "target_session_attrs",
        &["any", "read-write", "primary", "prefer-standby"],
    ),
    ("gssencmode", &["disable", "prefer"]),
    ("min_protocol_version", &["3.0"]),
    ("replication", FALSE),
    ("default_transaction_read_only", FALSE),
    ("transaction_read_only", FALSE),
    ("require_auth", &[]),
    ("requirepeer", &[]),
    ("sslcrl", &[]),
    ("sslcrldir", &[]),
];
const FALSE: &[&str] = &["off", "false", "no", "0"];
/// For a connection to be made, unless the string says another time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer that is gone without a word is noticed after about twice this.
const SILENCE: Duration = Duration::from_secs(15);

impl Address {
    /// Reads `text` (a URL or `key=value` pairs); what it leaves out comes
    /// from libpq's environment variables.
    ///
    /// # Errors
    /// What is wrong, by the option's name at most.
    pub fn parse(text: &str, environment: &dyn Fn(&str) -> Option<String>) -> Result<Self, String> {
        let environment = &|name: &str| environment(name).filter(|value| !value.is_empty());
        let mut keywords = Keywords::collect(text, environment)?;
        keywords.set_default(
            "user",
            environment("USER").unwrap_or_else(|| "postgres".to_owned()),
        );
        let mut config = common_config(&mut keywords)?;
        check_restrictions(&mut keywords, &config)?;
        let tls = read_tls(&mut keywords, &mut config, environment)?;
        let passfile = keywords.take("passfile").map(PathBuf::from);
        Ok(Self {
            hosts: host_configs(&mut keywords, &config)?,
            passfile: passfile.or_else(|| in_home(".pgpass", environment)),
            tls,
            settings: Settings::new(keywords, config.get_options().unwrap_or_default())?,
        })
    }
}

fn invalid(name: &str) -> String {
    format!("invalid value for option {name:?}")
}

fn common_config(keywords: &mut Keywords) -> Result<Config, String> {
    let (mut config, mut text) = (Config::new(), String::new());
    for name in LIBRARY_OPTIONS {
        if let Some(value) = keywords.take(name) {
            let value = value.replace('\\', "\\\\").replace('\'', "\\'");
            text.push_str(&format!("{name}='{value}' "));
            // The library's own error may quote the value.
            config = text.parse().map_err(|_| invalid(name))?;
        }
    }
    if let Some(password) = keywords.take("password") {
        config.password(&*Zeroizing::new(password));
    }
    if config.get_tcp_user_timeout().is_none() {
        config.tcp_user_timeout(SILENCE);
    }
    if SILENCE < config.get_keepalives_idle() {
        config.keepalives_idle(SILENCE);
    }
    // Unrequested channel binding would fail behind a proxy that terminates TLS.
    if config.get_channel_binding() == ChannelBinding::Prefer {
        config.channel_binding(ChannelBinding::Disable);
    }
    // A replica may lag behind, and nobody can write to it.
    config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    config.application_name(super::APPLICATION);
    Ok(config)
}

fn check_restrictions(keywords: &mut Keywords, config: &Config) -> Result<(), String> {
    for (name, supported) in RESTRICTIONS {
        let Some(value) = keywords.take(name) else {
            continue;
        };
        // Channel binding rules out every authentication method but SCRAM.
        let is_implied = name == "require_auth"
            && config.get_channel_binding() == ChannelBinding::Require
            && value.split(',').any(|method| method == "scram-sha-256");
        if !is_implied && !supported.contains(&value.to_ascii_lowercase().as_str()) {
            let advice = match supported {
                [] => "remove it".to_owned(),
                _ => format!("use one of {}", supported.join(", ")),
            };
            return Err(format!("cannot enforce option {name:?}: {advice}"));
        }
    }
    Ok(())
}

fn host_configs(keywords: &mut Keywords, common: &Config) -> Result<Vec<Config>, String> {
    let lists = ["host", "hostaddr", "port"].map(|name| keywords.take(name));
    let [hosts, addresses, ports] = (lists.each_ref()).map(|list| {
        list.iter()
            .flat_map(|list| list.split(','))
            .collect::<Vec<_>>()
    });
    let count = hosts.len().max(addresses.len()).max(1);
    let fits = |list: &[&str]| list.is_empty() || list.len() == count;
    if !(fits(&hosts) && fits(&addresses) && (fits(&ports) || ports.len() == 1)) {
        return Err("host, hostaddr and port list different numbers of servers".to_owned());
    }
    let config_at = |index: usize| {
        let [host, address, port] = [&hosts, &addresses, &ports].map(|list| {
            let item = list.get(index).or(list.first()).copied();
            item.filter(|item| !item.is_empty())
        });
        let mut config = common.clone();
        let host = host.or(address).unwrap_or("localhost");
        config.host(host);
        config.port(
            port.unwrap_or("5432")
                .parse()
                .map_err(|_| invalid("port"))?,
        );
        if let Some(address) = address {
            config.hostaddr(address.parse().map_err(|_| invalid("hostaddr"))?);
        } else if host.starts_with('/') {
            // PostgreSQL has no TLS on Unix sockets; libpq ignores sslmode there.
            config.ssl_mode(SslMode::Disable);
        }
        // An unreachable host must leave time to try the others.
        let share = CONNECT_TIMEOUT / u32::try_from(count).unwrap_or(u32::MAX);
        config.connect_timeout(share.min(*common.get_connect_timeout().unwrap_or(&share)));
        Ok(config)
    };
    (0..count).map(config_at).collect()
}

fn read_tls(
    keywords: &mut Keywords,
    config: &mut Config,
    environment: &Environment<'_>,
) -> Result<Tls, String> {
    let roots = keywords.take("sslrootcert").map(PathBuf::from);
    let is_public = roots
        .as_ref()
        .is_some_and(|path| path.as_os_str() == "system");
    let roots = roots.or_else(|| in_home(".postgresql/root.crt", environment));
    let roots = roots.filter(|_| !is_public);
    let mut mode = keywords.take("sslmode");
    for legacy in ["ssl", "requiressl"] {
        let is_set = (keywords.take(legacy)).is_some_and(|value| !FALSE.contains(&value.as_str()));
        if is_set && matches!(mode.as_deref(), None | Some("disable" | "allow" | "prefer")) {
            mode = Some("require".to_owned());
        }
    }
    let (mode, check) = match mode.as_deref() {
        // As libpq: anybody has a certificate of some public authority.
        None if is_public => (SslMode::Require, Check::Name),
        Some(weak) if is_public && weak != "verify-full" => {
            return Err("sslrootcert=system needs sslmode=verify-full".to_owned());
        }
        Some("disable") => (SslMode::Disable, Check::Nothing),
        None | Some("allow" | "prefer") => (SslMode::Prefer, Check::Nothing),
        // As libpq: a file of authorities is there to be used.
        Some("require") if roots.is_none() => (SslMode::Require, Check::Nothing),
        Some("require" | "verify-ca") => (SslMode::Require, Check::Issuer),
        Some("verify-full") => (SslMode::Require, Check::Name),
        Some(_) => return Err("unknown sslmode".to_owned()),
    };
    config.ssl_mode(mode);
    let mut version = |name, default| match keywords.take(name) {
        None => Ok(default),
        Some(value) => (0..)
            .zip(["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"])
            .find_map(|(minor, known)| value.eq_ignore_ascii_case(known).then_some(minor))
            .ok_or_else(|| invalid(name)),
    };
    let versions =
        version("ssl_min_protocol_version", 2_u8)?.max(2)..=version("ssl_max_protocol_version", 3)?;
    if versions.is_empty() {
        return Err("ssl_max_protocol_version leaves neither TLSv1.2 nor TLSv1.3".to_owned());
    }
    Ok(Tls {
        check,
        roots: roots.filter(|_| check != Check::Nothing),
        identity: read_identity(keywords, environment)?.filter(|_| mode != SslMode::Disable),
        versions: versions.collect(),
        sends_sni: keywords.take("sslsni").is_none_or(|value| value == "1"),
        is_direct: config.get_ssl_negotiation() == SslNegotiation::Direct,
    })
}

fn read_identity(
    keywords: &mut Keywords,
    environment: &Environment<'_>,
) -> Result<Option<(PathBuf, PathBuf)>, String> {
    let [certificate, key] =
        ["sslcert", "sslkey"].map(|name| keywords.take(name).map(PathBuf::from));
    match keywords.take("sslcertmode").as_deref() {
        None | Some("allow") => {}
        Some("disable") => return Ok(None),
        Some(_) => {
            return Err("cannot enforce option \"sslcertmode\": use allow or disable".into());
        }
    }
    let is_requested = certificate.is_some() || key.is_some();
    let certificate = certificate.or_else(|| in_home(".postgresql/postgresql.crt", environment));
    let key = key.or_else(|| in_home(".postgresql/postgresql.key", environment));
    match certificate.zip(key) {
        None if is_requested => Err("sslcert and sslkey must be set together".to_owned()),
        identity => Ok(identity),
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Address")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_postgres::config::Host;

    fn parsed(text: &str) -> Result<Address, String> {
        Address::parse(text, &|_| None)
    }

    #[test]
    fn both_forms_say_the_same() {
        let path = "sslrootcert=/etc/ca.pem";
        for text in [
            format!(
                "postgres://vault:p%3Fw@db:6432/bao?sslmode=verify-full&{path}&connect_timeout=3"
            ),
            format!(
                "host=db port=6432 user=vault password='p?w' dbname=bao sslmode=verify-full {path} connect_timeout=3"
            ),
        ] {
            let address = parsed(&text).unwrap();
            let config = &address.hosts[0];
            assert_eq!(config.get_hosts(), [Host::Tcp("db".into())]);
            assert_eq!(config.get_ports(), [6432]);
            assert_eq!(
                (config.get_user(), config.get_dbname()),
                (Some("vault"), Some("bao"))
            );
            assert_eq!(config.get_password(), Some(&b"p?w"[..]));
            assert_eq!(config.get_connect_timeout(), Some(&Duration::from_secs(3)));
            assert_eq!(address.tls.check, Check::Name);
            assert_eq!(address.tls.roots, Some("/etc/ca.pem".into()));
            assert_eq!(config.get_ssl_mode(), SslMode::Require);
        }
    }

    #[test]
    fn modes_check_what_libpq_checks() {
        for (options, mode, check) in [
            ("", SslMode::Prefer, Check::Nothing),
            ("sslmode=disable", SslMode::Disable, Check::Nothing),
            ("sslmode=require", SslMode::Require, Check::Nothing),
            (
                "sslmode=require&sslrootcert=a",
                SslMode::Require,
                Check::Issuer,
            ),
            ("sslmode=verify-ca", SslMode::Require, Check::Issuer),
            (
                "sslmode=verify-full&sslrootcert=system",
                SslMode::Require,
                Check::Name,
            ),
            ("sslrootcert=system", SslMode::Require, Check::Name),
        ] {
            let address = parsed(&format!("postgres://u@h/d?{options}")).unwrap();
            let seen = (address.hosts[0].get_ssl_mode(), address.tls.check);
            assert_eq!(seen, (mode, check), "{options}");
        }
    }

    #[test]
    fn environment_fills_in() {
        let environment = |name: &str| match name {
            "PGHOST" => Some("db".to_owned()),
            "PGPORT" => Some("1234".to_owned()),
            "PGPASSWORD" => Some("secret".to_owned()),
            "PGSSLMODE" => Some("disable".to_owned()),
            _ => None,
        };
        let address = Address::parse("user=u", &environment).unwrap();
        assert_eq!(address.hosts[0].get_hosts(), [Host::Tcp("db".into())]);
        assert_eq!(address.hosts[0].get_ports(), [1234]);
        assert_eq!(address.hosts[0].get_password(), Some(&b"secret"[..]));
        assert_eq!(address.hosts[0].get_ssl_mode(), SslMode::Disable);
        assert_eq!(address.hosts[0].get_user(), Some("u"));
    }

    #[test]
    fn urls_split_at_the_right_characters() {
        for (url, user, password, host, port) in [
            ("u:a@b@h/d", "u", "a@b", "h", 5432),
            ("u:a/b?c=%@h:1/d", "u", "a/b?c=%", "h", 1),
            ("h:1/d?user=u@x&password=a+b", "u@x", "a+b", "h", 1),
            ("u:p@[::1]:2,b/d?application_name=a@b", "u", "p", "::1", 2),
            ("u:p@a:1/x?host=b&port=2&database=d", "u", "p", "b", 2),
        ] {
            let config = &parsed(&format!("postgresql://{url}")).unwrap().hosts[0];
            assert_eq!(config.get_user(), Some(user), "{url}");
            assert_eq!(config.get_password(), Some(password.as_bytes()), "{url}");
            assert_eq!(config.get_hosts(), [Host::Tcp(host.into())], "{url}");
            assert_eq!(config.get_ports(), [port], "{url}");
            assert_eq!(config.get_dbname(), Some("d"), "{url}");
        }
    }

    #[test]
    fn unenforceable_restrictions_are_refused_from_string_and_environment() {
        for (name, variable, value) in [
            ("sslcrl", "PGSSLCRL", "a"),
            ("sslcrldir", "PGSSLCRLDIR", "a"),
            ("sslcertmode", "PGSSLCERTMODE", "require"),
            ("gssencmode", "PGGSSENCMODE", "require"),
            ("requirepeer", "PGREQUIREPEER", "postgres"),
            ("require_auth", "PGREQUIREAUTH", "scram-sha-256"),
            ("target_session_attrs", "PGTARGETSESSIONATTRS", "standby"),
        ] {
            let environment = |asked: &str| (asked == variable).then(|| value.to_owned());
            for result in [
                parsed(&format!("{name}={value}")),
                Address::parse("", &environment),
            ] {
                let error = result.unwrap_err();
                assert!(error.contains(&format!("cannot enforce option {name:?}")));
            }
        }
    }

    #[test]
    fn refusals_quote_no_secret() {
        for (text, says) in [
            ("postgres://u:hunter2@h/d?sslmode=maybe", "unknown sslmode"),
            (
                "postgres://u:hunter2@h/d?sslmod=hunter2",
                "unknown option \"sslmod\"",
            ),
            ("postgres://u:hunter2@h:hunter2/d", "\"port\""),
            ("password=hunter2 port=hunter2", "\"port\""),
            ("password=a sslhunter2=b", "unknown option number 2"),
            ("postgre://u:hunter2@h/d?a=b", "key=value"),
            ("host=a,b,c port=1,2", "different numbers"),
            ("connect_timeout=hunter2", "connect_timeout"),
            ("service=hunter2", "no service file"),
            ("ssl_max_protocol_version=TLSv1.1", "neither"),
            ("password='hunter2", "key=value"),
            ("hunter2", "key=value"),
            ("password=hunter2 sslcert=a", "must be set together"),
            (
                "password=hunter2 sslmode=require sslrootcert=system",
                "needs sslmode=verify-full",
            ),
        ] {
            let error = parsed(text).expect_err(text);
            assert!(error.contains(says), "{text}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
        let shown = format!("{:?}", parsed("password=hunter2").unwrap());
        assert!(!shown.contains("hunter2"), "{shown}");
    }
}
