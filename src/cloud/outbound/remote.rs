//! A server to contact, and the TLS settings for it.

use std::{fmt, io};

use holdfast_formats::text;
use zeroize::Zeroizing;

use super::Origin;

/// A server to contact, and how to verify it.
#[derive(Clone)]
pub struct Remote {
    pub(crate) origin: Origin,
    pub(crate) tls: Tls,
    /// A Unix socket to connect to instead of `origin`.
    pub(crate) socket: Option<String>,
}

/// The TLS settings for a server. The default verifies it against the system's roots.
#[derive(Clone, Default, PartialEq)]
pub struct Tls {
    /// Expected in the server's certificate instead of the origin's host.
    pub server_name: Option<String>,
    /// How the server's certificate is verified.
    pub trust: Trust,
    /// A client certificate chain and its private key.
    pub identity: Option<(Pem, Pem)>,
}

/// Which server certificates to accept.
#[derive(Clone, Default, PartialEq)]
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
#[derive(Clone, PartialEq)]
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
        Remote {
            origin,
            tls: self,
            socket: None,
        }
    }
}

impl Pem {
    /// The text is parsed when a connection is made.
    pub fn new(setting: &'static str, text: impl Into<String>) -> Self {
        let text = Zeroizing::new(text.into());
        Self { setting, text }
    }

    /// Fails unless the text holds a certificate that could be trusted.
    pub fn check_authorities(&self) -> Result<(), String> {
        let trusted = super::tls::authorities(self);
        trusted.map(drop).map_err(|error| error.to_string())
    }

    /// Reads the text from a file of at most 1 MiB. Blocks.
    pub fn read(setting: &'static str, path: &str) -> io::Result<Self> {
        let text = text::read(path)?;
        Ok(Self { setting, text })
    }

    /// Reads the text files of a directory. Blocks.
    pub fn read_directory(setting: &'static str, directory: &str) -> io::Result<Self> {
        let mut pem = String::new();
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            match path.is_file().then(|| text::read(path)) {
                Some(Ok(text)) => pem.extend([&text, "\n"]),
                Some(Err(error)) if error.kind() != io::ErrorKind::InvalidData => {
                    return Err(error);
                }
                _ => {}
            }
        }
        match pem.is_empty() {
            true => Err(io::Error::other("the directory contains no files")),
            false => Ok(Self::new(setting, pem)),
        }
    }
}
