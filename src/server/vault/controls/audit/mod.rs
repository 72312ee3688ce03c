//! Audit devices: those in storage, and those in this node's configuration.

mod check;
pub(super) mod coverage;
mod fields;
mod options;
mod paths;
mod record;
mod sink;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::hmac;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{Controls, read};
use crate::vault::mounts::legacy_tables;
use crate::vault::storage::{AUDIT, LOCAL_AUDIT, Session, TOKEN_SALT, malformed};
use crate::vault::{AuditDevice, AuditSettings, Result, Settings};
pub(crate) use check::check;
pub(crate) use fields::Fields;
use options::Format;
pub(super) use paths::{header_routes, routes};
use record::Hashes;
pub(crate) use record::{Line, Record};
use sink::Sink;

const HEADERS: &str = "sys/audited-headers-config/audited-headers";

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AuditedHeader {
    pub(crate) hmac: bool,
}

struct Device {
    definition: AuditDevice,
    key: hmac::Key,
    /// A stored device that Holdfast does not support accepts no record.
    output: Result<Arc<(Format, Sink)>, String>,
}

/// Sends each record to every device.
pub(crate) struct Broker {
    devices: BTreeMap<String, Arc<Device>>,
    /// By lowercase name.
    pub(crate) headers: BTreeMap<String, AuditedHeader>,
    is_failing: AtomicBool,
}

impl AuditDevice {
    fn salt_path(&self) -> String {
        format!("audit/{}/salt", self.uuid)
    }

    /// Without a stored salt, every node derives the same key, so a configured device
    /// works from the first request and needs no write.
    async fn key(&self, session: &Session) -> Result<hmac::Key> {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        if !self.uuid.is_empty()
            && let Some(salt) = session.value(&self.salt_path()).await?
        {
            return Ok(key(&salt));
        }
        let secret = session
            .value(TOKEN_SALT)
            .await?
            .ok_or_else(|| malformed(TOKEN_SALT))?;
        let secret = Zeroizing::new([b"audit:", secret.as_slice()].concat());
        Ok(key(hmac::sign(&key(&secret), self.path.as_bytes()).as_ref()))
    }

    fn open(&self) -> Result<Arc<(Format, Sink)>, String> {
        Ok(Arc::new((
            self.format()?,
            Sink::start(&self.path, self.destination()?),
        )))
    }
}

pub(crate) async fn stored_devices(session: &Session) -> Result<Vec<AuditDevice>> {
    let mut devices = Vec::new();
    for table in [AUDIT, LOCAL_AUDIT] {
        for entry in legacy_tables::entries(session, table).await? {
            devices.push(serde_json::from_value(entry.into()).map_err(|_| malformed(table))?);
        }
    }
    Ok(devices)
}

impl Device {
    async fn log(self: &Arc<Self>, line: &Arc<Line>, hashes: &Arc<Hashes>) -> Result<(), String> {
        let output = self.output.as_ref()?;
        if !line.is_large() {
            return output
                .1
                .write(line.render(&output.0, &self.key, hashes))
                .await;
        }
        let (device, renderer) = (Arc::clone(self), Arc::clone(output));
        let (line, hashes) = (Arc::clone(line), Arc::clone(hashes));
        let render = move || line.render(&renderer.0, &device.key, &hashes);
        let text = tokio::task::spawn_blocking(render).await;
        output
            .1
            .write(text.map_err(|error| error.to_string())?)
            .await
    }
}

/// What each device has hashed of one request, in the broker's order.
#[derive(Default)]
pub(crate) struct Hashed(Vec<Arc<Hashes>>);

impl Broker {
    /// Unchanged devices stay open as they are in `held`.
    pub(super) async fn load(
        session: &Session,
        settings: &AuditSettings,
        held: Option<&Self>,
    ) -> Result<Self> {
        let mut definitions = stored_devices(session).await?;
        for declared in &settings.devices {
            match definitions
                .iter_mut()
                .find(|stored| stored.path == declared.path)
            {
                Some(stored) => {
                    *stored = AuditDevice {
                        uuid: stored.uuid.clone(),
                        ..declared.clone()
                    }
                }
                None => definitions.push(declared.clone()),
            }
        }
        let mut devices = BTreeMap::new();
        for definition in definitions {
            let output = match held.and_then(|held| held.devices.get(&definition.path)) {
                Some(open) if open.definition == definition => open.output.clone(),
                _ => definition.open(),
            };
            let key = definition.key(session).await?;
            devices.insert(
                definition.path.clone(),
                Arc::new(Device {
                    definition,
                    key,
                    output,
                }),
            );
        }
        let headers: Option<BTreeMap<String, _>> = read(session, HEADERS).await?.flatten();
        let headers = headers
            .into_iter()
            .flatten()
            .map(|(name, header)| (name.to_lowercase(), header))
            .collect();
        Ok(Self {
            devices,
            headers,
            is_failing: AtomicBool::new(false),
        })
    }

    pub(crate) fn is_enabled(&self) -> bool {
        !self.devices.is_empty()
    }

    /// Whether at least one device accepted the record.
    pub(crate) async fn log(&self, line: Line, hashed: &mut Hashed) -> bool {
        hashed.0.resize_with(self.devices.len(), Arc::default);
        let line = Arc::new(line);
        let devices = self.devices.values().zip(&hashed.0);
        let writes = join_all(devices.map(|(device, hashes)| device.log(&line, hashes)));
        let is_logged = writes.await.iter().any(Result::is_ok);
        self.is_failing
            .store(self.is_enabled() && !is_logged, Ordering::Relaxed);
        is_logged
    }

    /// Whether every device refused the last record.
    pub(crate) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }
}

impl Controls {
    /// New settings make the next request reopen every device.
    pub(crate) fn reload_audit(&self, audit: Option<AuditSettings>) {
        let mut settings = Settings::clone(&self.storage.settings());
        settings.audit = audit.unwrap_or(settings.audit);
        self.storage.configure(settings);
        self.is_marker_outdated.notify_one();
        tracing::info!("audit devices reloaded");
    }
}
