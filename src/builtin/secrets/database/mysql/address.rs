//! Connection strings in the form of Go's driver: `user:password@tcp(host:port)/db?tls=true`.
//! No error quotes a value.

use std::time::Duration;

use percent_encoding::percent_decode_str;

use crate::logical::GoDuration;

const FORM: &str = "it must have the form user:password@tcp(host:port)/database";
/// Parameters of Go's driver that change nothing about an account, and the variables that Holdfast sets.
const NO_EFFECT: &str = "allowAllFiles allowOldPasswords checkConnLiveness clientFoundRows \
    columnsWithAlias compress connectionAttributes interpolateParams loc maxAllowedPacket \
    multiStatements parseTime readTimeout rejectReadOnly timeTruncate writeTimeout wait_timeout";

#[derive(Debug, PartialEq)]
pub(super) enum Place<'a> {
    Socket(&'a str),
    Host(&'a str, u16),
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Tls {
    #[default]
    Off,
    Unverified,
    Verified,
    /// The name of a configuration, which only the connection's `tls_*` fields can supply.
    Named,
}

#[derive(Default)]
pub(super) struct Address<'a> {
    pub(super) user: &'a str,
    pub(super) password: &'a str,
    /// Never empty.
    pub(super) places: Vec<Place<'a>>,
    pub(super) database: String,
    pub(super) tls: Tls,
    /// Connects without TLS to a server that has none.
    pub(super) may_fall_back: bool,
    pub(super) allows_cleartext: bool,
    pub(super) timeout: Option<Duration>,
    /// Each is an item of a `SET` statement.
    pub(super) variables: Vec<String>,
    pub(super) ignored: Vec<String>,
}

impl<'a> Address<'a> {
    pub(super) fn parse(url: &'a str) -> Result<Self, String> {
        let (server, rest) = url.trim().rsplit_once('/').ok_or(FORM)?;
        let (database, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (account, places) = server.rsplit_once('@').unwrap_or(("", server));
        let (user, password) = account.split_once(':').unwrap_or((account, ""));
        let mut address = Self {
            user,
            password,
            places: read_places(places).ok_or(FORM)?,
            database: decoded(database),
            ..Self::default()
        };
        let (mut charset, mut collation) = (None, None);
        for pair in query.split('&').filter(|it| !it.is_empty()) {
            let (name, value) = pair.split_once('=').ok_or("a parameter has no value")?;
            let value = decoded(&value.replace('+', " "));
            match name {
                "charset" => charset = value.split(',').next().map(str::to_owned),
                "collation" => collation = Some(value),
                _ => address.set(name, &value)?,
            }
        }
        let implied = collation.as_deref().and_then(|it| it.split('_').next());
        if let Some(charset) = charset.as_deref().or(implied) {
            let collation = collation.as_ref().map(|it| format!(" COLLATE {it}"));
            let names = format!("NAMES {charset}{}", collation.unwrap_or_default());
            address.variables.insert(0, names);
        }
        Ok(address)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let invalid = || format!("invalid value for parameter {name:?}");
        let flag = match value {
            "1" | "true" | "TRUE" | "True" => Ok(true),
            "0" | "false" | "FALSE" | "False" => Ok(false),
            _ => Err(invalid()),
        };
        match name {
            "tls" => {
                self.may_fall_back |= value.eq_ignore_ascii_case("preferred");
                self.tls = match (flag, &*value.to_ascii_lowercase()) {
                    (Ok(true), _) => Tls::Verified,
                    (Ok(false), _) => Tls::Off,
                    (_, "skip-verify" | "preferred") => Tls::Unverified,
                    _ => Tls::Named,
                };
            }
            "allowFallbackToPlaintext" => self.may_fall_back |= flag?,
            "allowCleartextPasswords" => self.allows_cleartext = flag?,
            "allowNativePasswords" if flag == Ok(true) => {}
            "allowNativePasswords" | "serverPubKey" => {
                return Err(format!("cannot enforce parameter {name:?}: remove it"));
            }
            "timeout" => {
                let span = GoDuration::parse(value).map_err(|_| invalid())?;
                let span = u64::try_from(span.nanoseconds).map_err(|_| invalid())?;
                self.timeout = (0 < span).then(|| Duration::from_nanos(span));
            }
            _ if NO_EFFECT.split_whitespace().any(|it| it == name) => {
                self.ignored.push(format!("{name:?}"));
            }
            _ if name.is_empty() || !name.chars().all(is_in_variable) => {
                return Err("a parameter has an invalid name".to_owned());
            }
            // As in Go's driver, the value is SQL.
            _ => self.variables.push(format!("{name} = {value}")),
        }
        Ok(())
    }
}

fn is_in_variable(character: char) -> bool {
    character.is_ascii_alphanumeric() || "_.@".contains(character)
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn read_places(text: &str) -> Option<Vec<Place<'_>>> {
    let hosts = match text {
        "" | "()" | "tcp" | "tcp()" => "127.0.0.1",
        _ => match text.strip_suffix(')')?.split_once('(')? {
            ("unix", path) => return Some(vec![Place::Socket(path)]),
            ("" | "tcp" | "tcp4" | "tcp6", hosts) => hosts,
            _ => return None,
        },
    };
    let hosts = hosts.split(',').map(str::trim).filter(|it| !it.is_empty());
    let places = hosts.map(|place| {
        let parts = place.rsplit_once(':').filter(|_| !place.ends_with(']'));
        let (host, port) = parts.unwrap_or((place, "3306"));
        Some(Place::Host(
            host.trim_matches(['[', ']']),
            port.parse().ok()?,
        ))
    });
    places
        .collect::<Option<Vec<_>>>()
        .filter(|it| !it.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_parameter_is_honoured_refused_or_listed() {
        let url = "u:p@/w@tcp(a:1, [::1])/d?sql_log_bin=0&parseTime=true&tls=preferred\
                   &time_zone=%27%2B00%3A00%27&collation=utf8mb4_bin&timeout=2s";
        let address = Address::parse(url).unwrap();
        assert_eq!((address.user, address.password), ("u", "p@/w"));
        assert_eq!(
            address.places,
            [Place::Host("a", 1), Place::Host("::1", 3306)]
        );
        assert_eq!(
            address.variables,
            [
                "NAMES utf8mb4 COLLATE utf8mb4_bin",
                "sql_log_bin = 0",
                "time_zone = '+00:00'"
            ]
        );
        assert_eq!(address.ignored, ["\"parseTime\""]);
        assert_eq!(
            (address.tls, address.may_fall_back),
            (Tls::Unverified, true)
        );
        assert_eq!(address.timeout, Some(Duration::from_secs(2)));
        for query in [
            "allowNativePasswords=false",
            "serverPubKey=k",
            "timeout=x",
            "a;b=1",
            "a",
        ] {
            assert!(Address::parse(&format!("u@/?{query}")).is_err(), "{query}");
        }
    }

    proptest! {
        #[test]
        fn no_error_quotes_the_password(tail in "[@/:,()?&=%a1 ]{0,16}|@tcp\\(.{0,8}\\)/.{0,16}") {
            match Address::parse(&format!("u:hunter2{tail}")) {
                Ok(address) => prop_assert!(!address.places.is_empty()),
                Err(error) => prop_assert!(!error.contains("hunter2")),
            }
        }
    }
}
