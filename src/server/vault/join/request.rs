//! Checks a request to join.

use crate::discovery::AskedBy;
use crate::vault::{AutoJoinTarget, JoinBody, JoinTarget, PemFiles};

/// The longest address, name or discovery text of a request, in bytes.
const TEXT_BYTES_MAX: usize = 2 << 10;

/// The longest certificate or key of a request, in bytes.
const PEM_BYTES_MAX: usize = 64 << 10;

impl JoinBody {
    fn check_lengths(&self) -> Result<(), String> {
        for (field, text, max) in [
            ("leader_api_addr", &self.leader_api_addr, TEXT_BYTES_MAX),
            (
                "leader_tls_servername",
                &self.leader_tls_servername,
                TEXT_BYTES_MAX,
            ),
            ("auto_join", &self.auto_join, TEXT_BYTES_MAX),
            ("auto_join_scheme", &self.auto_join_scheme, TEXT_BYTES_MAX),
            ("leader_ca_cert", &self.leader_ca_cert, PEM_BYTES_MAX),
            (
                "leader_client_cert",
                &self.leader_client_cert,
                PEM_BYTES_MAX,
            ),
            ("leader_client_key", &*self.leader_client_key, PEM_BYTES_MAX),
        ] {
            if max < text.len() {
                return Err(format!("{field} exceeds {max} bytes"));
            }
        }
        Ok(())
    }

    pub(crate) fn target(&self) -> Result<JoinTarget, String> {
        self.check_lengths()?;
        let (scheme, port) = (self.auto_join_scheme.as_str(), self.auto_join_port);
        let auto_join =
            AutoJoinTarget::new(self.auto_join.clone(), AskedBy::Anybody, scheme, port)?;
        Ok(JoinTarget {
            auto_join: Some(auto_join).filter(|auto_join| !auto_join.text.is_empty()),
            leader_api_addr: self.leader_api_addr.clone(),
            leader_ca_cert: self.leader_ca_cert.clone(),
            leader_client_cert: self.leader_client_cert.clone(),
            leader_client_key: self.leader_client_key.clone(),
            leader_tls_servername: self.leader_tls_servername.clone(),
            // An unauthenticated client must not name local files.
            files: PemFiles::default(),
        })
    }
}
