//! One leader that may be asked: a `retry_join` stanza or the body of a join
//! request, checked.

use std::fmt;
use std::path::PathBuf;

use zeroize::Zeroizing;

pub use crate::outbound::{Origin, Remote as JoinTarget};
use crate::outbound::{Pem, Tls, Trust};

/// A stanza as a person wrote it. Where text and file are both given, the text
/// counts.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct JoinStanza {
    /// `http(s)://host:port` of the leader's API.
    pub leader_api_addr: String,
    /// Name expected in the leader's certificate instead of the URL's host.
    pub leader_tls_servername: String,
    /// PEM of the authority that signed the leader's certificate.
    pub leader_ca_cert: String,
    /// File with that PEM.
    pub leader_ca_cert_file: String,
    /// PEM of a client certificate.
    pub leader_client_cert: String,
    /// File with that PEM.
    pub leader_client_cert_file: String,
    /// PEM of its key.
    pub leader_client_key: Zeroizing<String>,
    /// File with that PEM.
    pub leader_client_key_file: String,
}

impl fmt::Debug for JoinStanza {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "retry_join {}", self.leader_api_addr)
    }
}

/// A stanza that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// Not `http(s)://host[:port]`. What it is instead may hold a password.
    #[error("the leader API address is not an http or https URL")]
    Address,
    /// A certificate without its key, or the reverse.
    #[error("leader_client_cert and leader_client_key must be given together")]
    ClientIdentity,
    /// A file cannot be read.
    #[error("read {field} {}", path.display())]
    File {
        /// Which setting named it.
        field: &'static str,
        /// The file.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
}

impl JoinTarget {
    /// Checks a stanza and reads the files it names (anew for every round, so
    /// that renewed certificates are seen). Blocks on small files.
    ///
    /// # Errors
    /// See [`TargetError`].
    pub fn new(stanza: &JoinStanza) -> Result<Self, TargetError> {
        let origin = Origin::parse(&stanza.leader_api_addr).ok_or(TargetError::Address)?;
        let authorities = text_or_file(
            ("leader_ca_cert", &stanza.leader_ca_cert),
            ("leader_ca_cert_file", &stanza.leader_ca_cert_file),
        )?;
        let certificates = text_or_file(
            ("leader_client_cert", &stanza.leader_client_cert),
            ("leader_client_cert_file", &stanza.leader_client_cert_file),
        )?;
        let key = text_or_file(
            ("leader_client_key", &stanza.leader_client_key),
            ("leader_client_key_file", &stanza.leader_client_key_file),
        )?;
        if certificates.is_some() != key.is_some() {
            return Err(TargetError::ClientIdentity);
        }
        let server_name = Some(stanza.leader_tls_servername.clone());
        let tls = Tls {
            server_name: server_name.filter(|name| !name.is_empty()),
            trust: authorities.map_or(Trust::System, Trust::Authorities),
            identity: certificates.zip(key),
        };
        Ok(tls.at(origin))
    }
}

fn text_or_file(
    (setting, text): (&'static str, &str),
    (field, file): (&'static str, &str),
) -> Result<Option<Pem>, TargetError> {
    if !text.is_empty() {
        return Ok(Some(Pem::new(setting, text)));
    }
    let read = (!file.is_empty()).then(|| Pem::read(setting, file));
    read.transpose().map_err(|source| TargetError::File {
        field,
        path: file.into(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_counts_before_the_file_and_files_are_read() {
        let authorities = |target: JoinTarget| match target.tls.trust {
            Trust::Authorities(pem) => pem.text.to_string(),
            _ => panic!("the stanza's authority is not trusted"),
        };
        let folder = tempfile::tempdir().expect("temporary folder");
        let file = folder.path().join("ca.pem");
        std::fs::write(&file, "from the file").expect("writes");
        let mut stanza = JoinStanza {
            leader_api_addr: "https://vault:8200".to_owned(),
            leader_ca_cert_file: file.display().to_string(),
            ..JoinStanza::default()
        };
        let target = JoinTarget::new(&stanza).expect("usable");
        assert_eq!(authorities(target), "from the file");
        stanza.leader_ca_cert = "from the text".to_owned();
        let target = JoinTarget::new(&stanza).expect("usable");
        assert_eq!(authorities(target), "from the text");
    }

    #[test]
    fn unusable_stanzas_say_why() {
        let mut stanza = JoinStanza {
            leader_api_addr: "https://user:password@vault".to_owned(),
            ..JoinStanza::default()
        };
        let message = |stanza: &JoinStanza| {
            let error = JoinTarget::new(stanza).expect_err("unusable");
            error.to_string()
        };
        assert_eq!(
            message(&stanza),
            "the leader API address is not an http or https URL"
        );
        stanza.leader_api_addr = "https://vault:8200".to_owned();
        stanza.leader_client_cert = "certificate".to_owned();
        assert!(message(&stanza).contains("given together"));
        stanza.leader_client_key_file = "/nonexistent/key".to_owned();
        assert_eq!(
            message(&stanza),
            "read leader_client_key_file /nonexistent/key"
        );
        assert!(!format!("{stanza:?}").contains("certificate"));
    }
}
