//! The scheme, host and port of a URL.

use std::fmt;

use http::Uri;

/// Scheme, host and port of an API address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// HTTPS rather than HTTP.
    pub secure: bool,
    /// Name or IP address, lower case, without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

impl Origin {
    /// Parses an API address; a path is ignored, a missing port is the
    /// scheme's. `None` when it is no `http` or `https` URL with a host.
    #[must_use]
    pub fn parse(address: &str) -> Option<Self> {
        let uri: Uri = address.trim().parse().ok()?;
        let secure = match uri.scheme_str()? {
            "https" => true,
            "http" => false,
            _ => return None,
        };
        let authority = uri.authority()?;
        if authority.as_str().contains('@') {
            return None;
        }
        let host = authority.host().to_ascii_lowercase();
        let bare = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
        let host = bare.unwrap_or(&host).to_owned();
        // Only an IPv6 address has a zone.
        let has_stray_zone = host.contains('%') && !host.contains(':');
        if host.is_empty() || host.contains(['[', ']']) || has_stray_zone {
            return None;
        }
        // `Authority::port` treats an invalid port as an absent one.
        let port = match authority.as_str().strip_prefix(authority.host())? {
            "" if secure => 443,
            "" => 80,
            rest => rest.strip_prefix(':')?.parse().ok()?,
        };
        Some(Self { secure, host, port })
    }

    /// `host:port`, as a URL and a resolver take it.
    #[must_use]
    pub fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// As the `Host` header has it: without the scheme's own port. What signs
    /// requests signs this, too.
    #[must_use]
    pub fn host_header(&self) -> String {
        let authority = self.authority();
        let implied = if self.secure { ":443" } else { ":80" };
        let short = authority.strip_suffix(implied).map(str::to_owned);
        short.unwrap_or(authority)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.secure { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.authority())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalised() {
        for (address, expected) in [
            (
                "https://Vault-0.Example:8200",
                "https://vault-0.example:8200",
            ),
            ("https://vault-0/", "https://vault-0:443"),
            ("http://127.0.0.1", "http://127.0.0.1:80"),
            (
                "https://[2001:DB8::1]:8200/v1",
                "https://[2001:db8::1]:8200",
            ),
        ] {
            let origin = Origin::parse(address).expect(address);
            assert_eq!(origin.to_string(), expected);
        }
        for address in [
            "",
            "vault:8200",
            "ftp://vault",
            "https://",
            "https://u:p@vault",
            "https://vault:",
            "https://vault:82000",
            "https://vault:82OO",
            "https://[::1]8200",
            "https://a[b:1]",
            "http://[%!]",
        ] {
            assert_eq!(Origin::parse(address), None, "{address}");
        }
    }
}
