//! A server to contact, and the TLS settings for it.

use std::path::Path;
use std::{fmt, io};

use zeroize::Zeroizing;

use super::Origin;

/// The largest certificate, key or credential file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A server to contact, and how to verify it.
#[derive(Clone)]
pub struct Remote {
    pub(crate) origin: Origin,
    pub(crate) tls: Tls,
}

/// The TLS settings for a server. The default verifies it against the system's roots.
#[derive(Clone, Default)]
pub struct Tls {
    /// Expected in the server's certificate instead of the origin's host.
    pub server_name: Option<String>,
    /// How the server's certificate is verified.
    pub trust: Trust,
    /// A client certificate chain and its private key.
    pub identity: Option<(Pem, Pem)>,
}

/// Which server certificates to accept.
#[derive(Clone, Default)]
pub enum Trust {
    /// Those of the public and system authorities.
    #[default]
    System,
    /// These certificates, and those that they issued.
    Authorities(Pem),
    /// Any. This is for the CLI's `-tls-skip-verify`: no server setting may select it.
    Unverified,
}

/// Certificates or a key.
#[derive(Clone)]
pub struct Pem {
    /// What errors call it: the flag or setting that supplied it.
    pub(crate) setting: &'static str,
    pub(crate) text: Zeroizing<String>,
}

impl Remote {
    /// A server that is verified against the system's roots.
    #[doc(hidden)]
    pub fn of(origin: Origin) -> Self {
        Tls::default().at(origin)
    }

    /// The server's address.
    #[must_use]
    pub fn origin(&self) -> &Origin {
        &self.origin
    }
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.origin)
    }
}

impl Tls {
    /// The server at `origin`, with these settings.
    pub fn at(self, origin: Origin) -> Remote {
        Remote { origin, tls: self }
    }
}

impl Pem {
    /// The text is parsed when a connection is made.
    pub fn new(setting: &'static str, text: impl Into<String>) -> Self {
        let text = Zeroizing::new(text.into());
        Self { setting, text }
    }

    /// Reads the text from a file of at most 1 MiB. Blocks.
    pub fn read(setting: &'static str, path: &str) -> io::Result<Self> {
        Ok(Self::new(setting, read_bounded(path.as_ref())?))
    }
}

/// Reads a small text file.
pub(crate) fn read_bounded(path: &Path) -> io::Result<String> {
    use std::io::Read as _;
    let mut text = String::new();
    let file = std::fs::File::open(path)?;
    let read = file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)?;
    if FILE_BYTES_MAX < read as u64 {
        return Err(io::Error::other("the file is too large"));
    }
    Ok(text)
}
