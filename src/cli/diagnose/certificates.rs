//! Checks the listeners' certificates and the files that `retry_join` names.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::Report;
use crate::config::{Config, Extras};
use crate::discovery::Origin;
use crate::http::tls::{ReloadableTls, certificates};

const DAY_SECONDS: u64 = 24 * 3600;
const RENEWAL_DAYS: u64 = 30;
const RENEW: &str = "renew the certificate and send the server SIGHUP";

pub(super) fn check(report: &mut Report, config: &Config, extras: &Extras) {
    let mut leaves = Vec::new();
    for listener in extras.listeners.iter().filter(|it| it.socket.is_none()) {
        let address = &listener.base.address;
        match &listener.base.tls {
            None if address.is_loopback() => {
                report.pass(format!("{address} is loopback without TLS"))
            }
            None => report.warn(
                format!("{address} serves tokens and secrets without TLS"),
                "replace tls_disable with tls_cert_file and tls_key_file",
            ),
            Some(files) => match ReloadableTls::load_with(files.clone(), listener.tls.clone()) {
                Ok(_) => leaves.extend(check_validity(report, &files.certificate)),
                Err(error) => report.fail(
                    error,
                    "set tls_cert_file and tls_key_file to a matching, readable PEM pair",
                ),
            },
        }
    }
    if let Some(origin) = Origin::parse(&config.api_addr).filter(|_| !leaves.is_empty()) {
        check_name(report, &origin, &leaves);
    }
    for stanza in &config.storage.retry_join {
        let files = [
            &stanza.leader_ca_cert_file,
            &stanza.leader_client_cert_file,
            &stanza.leader_client_key_file,
        ];
        for path in files.into_iter().flatten() {
            if let Err(error) = std::fs::File::open(path) {
                let message = format!("retry_join cannot read {}: {error}", path.display());
                report.fail(
                    message,
                    "correct the path, or let the server's user read the file",
                );
            }
        }
    }
}

/// Reports on the validity period of the file's first certificate, and returns it.
fn check_validity(report: &mut Report, path: &Path) -> Option<CertificateDer<'static>> {
    let leaf = certificates(path).ok()?.into_iter().next()?;
    let (path, now) = (path.display(), UnixTime::now().as_secs());
    match validity(&leaf) {
        None => report.warn(
            format!("cannot read the validity period of {path}"),
            "use an X.509 v3 certificate",
        ),
        Some((start, _)) if now < start => report.fail(
            format!("{path} is not valid yet"),
            "correct this host's clock, or reissue the certificate",
        ),
        Some((_, end)) if end < now => report.fail(format!("{path} has expired"), RENEW),
        Some((_, end)) => match (end - now) / DAY_SECONDS {
            days @ ..RENEWAL_DAYS => report.warn(format!("{path} expires in {days} days"), RENEW),
            days => report.pass(format!(
                "{path} matches its key and is valid for {days} days"
            )),
        },
    }
    Some(leaf)
}

/// `notBefore` and `notAfter` in Unix seconds. The verifier checks the period first and
/// names the violated bound, so it is asked about the earliest and the latest time.
fn validity(leaf: &CertificateDer<'static>) -> Option<(u64, u64)> {
    let mut roots = RootCertStore::empty();
    roots.add(leaf.clone()).ok()?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
    let (verifier, name) = (
        verifier.build().ok()?,
        ServerName::try_from("localhost").ok()?,
    );
    let bound = |seconds| {
        let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        match verifier.verify_server_cert(leaf, &[], &name, &[], time) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidYetContext {
                    not_before: bound, ..
                }
                | CertificateError::ExpiredContext {
                    not_after: bound, ..
                },
            )) => Some(bound.as_secs()),
            _ => None,
        }
    };
    Some((bound(0).unwrap_or(0), bound(u64::MAX)?))
}

fn check_name(report: &mut Report, api: &Origin, leaves: &[CertificateDer<'_>]) {
    let covers = |leaf| {
        let name = ServerName::try_from(api.host.as_str()).ok()?;
        verify_server_name(&ParsedCertificate::try_from(leaf).ok()?, &name).ok()
    };
    match leaves.iter().find_map(covers) {
        _ if !api.secure => report.warn(
            format!("api_addr {api} has no TLS, but a listener does"),
            "start api_addr with https:// unless it names another listener",
        ),
        Some(()) => report.pass(format!("a certificate covers api_addr {api}")),
        None => report.warn(
            format!("no certificate covers api_addr {api}"),
            format!(
                "add {} to the subject alternative names, or change api_addr",
                api.host
            ),
        ),
    }
}
