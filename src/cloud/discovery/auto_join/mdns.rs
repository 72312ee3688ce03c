//! `provider=mdns`: servers that announce a service on the local network.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mdns_sd::{Receiver, ResolvedService, ServiceDaemon, ServiceEvent};
use tokio::time::{Instant, timeout_at};

use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider, required};
use crate::duration::GoDuration;

struct Mdns {
    /// `_holdfast._tcp.local.`
    service: String,
    timeout: Duration,
    v4: bool,
    v6: bool,
}

const TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT_MAX: Duration = Duration::from_secs(15);
/// Answers that are looked at.
const ANSWERS_MAX: usize = 256;

pub(super) fn open(
    mut keys: Keys,
    _: AskedBy,
    _: &Environment,
) -> Result<Box<dyn Provider>, AutoJoinError> {
    let invalid = |key, expected| AutoJoinError::Value {
        provider: "mdns",
        key,
        expected,
    };
    let service = keys.take("service");
    let domain = keys.take("domain").unwrap_or_else(|| "local".to_owned());
    let timeout = keys.take("timeout");
    let [v4, v6] = ["v4", "v6"].map(|key| (key, keys.take(key)));
    keys.finish()?;
    let flag = |(key, value): (&'static str, Option<String>)| match value.as_deref() {
        None | Some("true") => Ok(true),
        Some("false") => Ok(false),
        Some(_) => Err(invalid(key, "true or false")),
    };
    let timeout = match timeout {
        None => TIMEOUT,
        Some(text) => duration(&text)
            .filter(|timeout| *timeout <= TIMEOUT_MAX)
            .ok_or_else(|| invalid("timeout", "a duration of at most 15s, as in 5s"))?,
    };
    let service = required("mdns", "service", service)?;
    let (service, domain) = (service.trim_matches('.'), domain.trim_matches('.'));
    Ok(Box::new(Mdns {
        service: format!("{service}.{domain}."),
        timeout,
        v4: flag(v4)?,
        v6: flag(v6)?,
    }))
}

fn duration(text: &str) -> Option<Duration> {
    let duration = GoDuration::parse(text).ok()?;
    Some(Duration::from_millis(duration.as_milliseconds()))
}

impl Provider for Mdns {
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>> {
        Box::pin(async move {
            let failed = |error: mdns_sd::Error| FindError::Unprepared(format!("mDNS: {error}"));
            let daemon = Daemon(ServiceDaemon::new().map_err(failed)?);
            let events = daemon.0.browse(&self.service).map_err(failed)?;
            Ok(self.collect(&events).await)
        })
    }
}

/// Its thread ends when this is dropped.
struct Daemon(ServiceDaemon);

impl Drop for Daemon {
    fn drop(&mut self) {
        // An error: the thread has ended.
        let _ = self.0.shutdown();
    }
}

impl Mdns {
    async fn collect(&self, events: &Receiver<ServiceEvent>) -> Vec<Host> {
        let deadline = Instant::now() + self.timeout;
        let mut hosts = Vec::new();
        while let Ok(Ok(event)) = timeout_at(deadline, events.recv_async()).await {
            if let ServiceEvent::ServiceResolved(service) = event {
                hosts.extend(self.host(&service));
            }
            if ANSWERS_MAX <= hosts.len() {
                break;
            }
        }
        hosts
    }

    /// IPv6 is preferred, as go-discover does; but not an address that means
    /// nothing without the name of an interface.
    fn host(&self, service: &ResolvedService) -> Option<Host> {
        let addresses = service.addresses.iter().map(|address| address.to_ip_addr());
        let (mut v4, mut v6) = (None, None);
        for address in addresses {
            match address {
                IpAddr::V4(_) if self.v4 => v4 = v4.max(Some(address)),
                IpAddr::V6(far) if self.v6 && !far.is_unicast_link_local() => {
                    v6 = v6.max(Some(address));
                }
                _ => {}
            }
        }
        let address = v6.or(v4)?;
        Some(Host {
            host: address.to_string(),
            port: Some(service.port).filter(|port| *port != 0),
        })
    }
}
