//! The TLS files of a node, which it reloads when they change.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::error::Error;
use crate::lifecycle::Lifecycle;
use crate::machine::StateMachine;
use crate::transport::{Credentials, TlsConfigs};

const INTERVAL: Duration = Duration::from_secs(2);

/// PEM files for mutual TLS between the members. Every holder of a certificate from this CA is
/// trusted as a peer, so use the CA for one cluster only.
///
/// To renew a certificate, replace the files. The node keeps the old ones, and logs a warning, while
/// the new ones are invalid. To change the CA, first add the new one to every member's `ca` file,
/// then replace the certificates, and then remove the old CA.
#[derive(Clone, Debug)]
pub struct TlsFiles([PathBuf; 3]);

impl TlsFiles {
    /// The certificate must name the host of [`Options::address`](crate::Options::address).
    pub fn new(
        ca: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        Self([ca.into(), certificate.into(), key.into()])
    }
}

#[derive(Clone)]
pub(super) struct Reloader {
    pub credentials: Arc<Credentials>,
    files: TlsFiles,
    address: String,
    /// The checksums of the files in use. They are taken first, so no change is missed.
    checksums: [Option<u32>; 3],
}

impl Reloader {
    /// Reads the files, and checks that peers would accept them for `address`. Blocks.
    pub fn new(files: &TlsFiles, address: &str) -> Result<Self, Error> {
        let (checksums, [ca, certificate, key]) = (checksums(files), &files.0);
        let credentials =
            Credentials::from_pem_files(ca, certificate, key).map_err(Error::refused)?;
        credentials.verify_own(address).map_err(|error| {
            Error::Refused(format!(
                "peers would refuse {}: {error}",
                certificate.display()
            ))
        })?;
        Ok(Self {
            credentials: Arc::new(credentials),
            files: files.clone(),
            address: address.to_owned(),
            checksums,
        })
    }

    /// Ends when the node is dropped.
    pub async fn run<M: StateMachine>(mut self, node: Weak<Lifecycle<M>>) {
        let mut warned = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let old = self.clone();
            let changed = tokio::task::spawn_blocking(move || {
                let has_changed = checksums(&old.files) != old.checksums;
                has_changed.then(|| Self::new(&old.files, &old.address))
            });
            let (Ok(changed), Some(node)) = (changed.await, node.upgrade()) else {
                return;
            };
            match changed {
                None => {}
                // The files may be half written, or not valid yet.
                Some(Err(error)) if warned.as_ref() == Some(&error) => {}
                Some(Err(error)) => {
                    tracing::warn!(%error, "failed to reload the TLS files; keeping the old ones");
                    warned = Some(error);
                }
                Some(Ok(new)) => {
                    TlsConfigs::adopt(&new.credentials, &self.credentials);
                    // A peer that only the old CA trusts must not stay connected.
                    if new.checksums[0] != self.checksums[0] {
                        node.client.transport().inspect(|it| it.disconnect());
                    }
                    (self.checksums, warned) = (new.checksums, None);
                    tracing::info!("reloaded the TLS files");
                }
            }
        }
    }
}

fn checksums(files: &TlsFiles) -> [Option<u32>; 3] {
    let text = |path: &PathBuf| holdfast_formats::text::read(path).ok();
    files
        .0
        .each_ref()
        .map(|path| Some(crate::codec::crc32(0, text(path)?.as_bytes())))
}
