//! The periodic work: keeps the CRLs current, and deletes the records of expired certificates.
//!
//! A tidy operation keeps its position in storage, so the next leader continues it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::acme::{Rules, Sweep};
use super::certificates::CERTIFICATES;
use super::revocation::{REVOKED, Revocation};
use super::{NANOSECONDS, crl};
use crate::crypto::x509::Certificate;
use crate::logical::{
    Context, Fields, Method, Page, Periodic, Reply, Response, Step, Storage, VaultError, bad, data,
    object,
};
use crate::stored::{Stored, is_in_future, parse_time, time_text};

const AUTO_TIDY: &str = "config/auto-tidy";
const STATUS: &str = "config/tidy-status";
const ENTRIES_PER_STEP: usize = 256;
const ACCOUNT_BUFFER: u64 = 30 * 86_400 * NANOSECONDS;
/// The position once the certificates and revocations are done.
const ACME: &str = "acme/";

#[derive(Clone, Serialize, Deserialize)]
#[serde(default)]
struct Settings {
    enabled: bool,
    tidy_cert_store: bool,
    tidy_revoked_certs: bool,
    tidy_acme: bool,
    /// This and the other durations are in nanoseconds.
    interval_duration: u64,
    safety_buffer: u64,
    revoked_safety_buffer: Option<u64>,
    acme_account_safety_buffer: u64,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            enabled: false,
            tidy_cert_store: false,
            tidy_revoked_certs: false,
            tidy_acme: false,
            interval_duration: 12 * 3600 * NANOSECONDS,
            safety_buffer: 72 * 3600 * NANOSECONDS,
            revoked_safety_buffer: None,
            acme_account_safety_buffer: ACCOUNT_BUFFER,
            other: Map::new(),
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Status {
    settings: Settings,
    time_started: Option<String>,
    time_finished: Option<String>,
    /// The last entry that was examined.
    position: String,
    cert_store_deleted_count: u64,
    revoked_cert_deleted_count: u64,
    acme: Sweep,
}

impl Stored for Settings {
    const KIND: &str = AUTO_TIDY;
}

impl Stored for Status {
    const KIND: &str = STATUS;
}

impl Settings {
    fn update(&mut self, fields: Fields<'_>) -> Result<(), VaultError> {
        let span = |name| match fields.seconds(name)? {
            _ if !fields.has_duration(name) => Ok(None),
            0 => bad(format!("{name} must be greater than zero")),
            seconds => Ok(Some(seconds.saturating_mul(NANOSECONDS))),
        };
        let revoked = fields
            .boolean("tidy_revoked_certs")?
            .max(fields.boolean("tidy_revocation_list")?);
        self.enabled = fields.boolean("enabled")?.unwrap_or(self.enabled);
        self.tidy_cert_store = fields
            .boolean("tidy_cert_store")?
            .unwrap_or(self.tidy_cert_store);
        self.tidy_revoked_certs = revoked.unwrap_or(self.tidy_revoked_certs);
        self.interval_duration = span("interval_duration")?.unwrap_or(self.interval_duration);
        self.safety_buffer = span("safety_buffer")?.unwrap_or(self.safety_buffer);
        self.revoked_safety_buffer = span("revoked_safety_buffer")?.or(self.revoked_safety_buffer);
        self.tidy_acme = fields.boolean("tidy_acme")?.unwrap_or(self.tidy_acme);
        self.acme_account_safety_buffer =
            span("acme_account_safety_buffer")?.unwrap_or(self.account_buffer());
        Ok(())
    }

    /// A server from before ACME has stored 0.
    fn account_buffer(&self) -> u64 {
        Some(self.acme_account_safety_buffer)
            .filter(|it| 0 < *it)
            .unwrap_or(ACCOUNT_BUFFER)
    }

    fn shown(&self) -> Map<String, Value> {
        object(json!({
            "tidy_cert_store": self.tidy_cert_store,
            "tidy_revoked_certs": self.tidy_revoked_certs,
            "tidy_acme": self.tidy_acme,
            "acme_account_safety_buffer": self.account_buffer() / NANOSECONDS,
            "safety_buffer": self.safety_buffer / NANOSECONDS,
            "revoked_safety_buffer": self.revoked_safety_buffer.unwrap_or(self.safety_buffer) / NANOSECONDS,
        }))
    }
}

impl Status {
    async fn read(storage: &dyn Storage) -> Result<Self, VaultError> {
        Ok(Self::get_for_update(storage, STATUS)
            .await?
            .unwrap_or_default())
    }

    fn new(settings: Settings, now: SystemTime) -> Self {
        let time_started = Some(time_text(now));
        Self {
            settings,
            time_started,
            ..Self::default()
        }
    }

    fn is_running(&self) -> bool {
        self.time_started.is_some() && self.time_finished.is_none()
    }
}

pub(super) const PERIODIC: Periodic = Periodic {
    interval: Duration::from_secs(60),
    start: || Step::outside(async { Ok(vec![refresh_crls(), next_page()]) }),
};

fn refresh_crls() -> Step {
    Step::transaction(async |storage: Arc<dyn Storage>, now| {
        if crl::is_stale(&*storage, now).await? {
            crl::rebuild(&*storage, now).await?;
        }
        Ok(Vec::new())
    })
}

fn next_page() -> Step {
    Step::transaction(async |storage: Arc<dyn Storage>, now| {
        let mut status = Status::read(&*storage).await?;
        if !status.is_running() {
            let settings = Settings::get(&*storage, AUTO_TIDY)
                .await?
                .unwrap_or_default();
            let last = status.time_finished.as_deref().and_then(parse_time);
            let last = last.filter(|last| !is_in_future(*last, now));
            let interval = Duration::from_nanos(settings.interval_duration);
            if !settings.enabled || last.is_some_and(|last| now < last + interval) {
                return Ok(Vec::new());
            }
            status = Status::new(settings, now);
        }
        match status.position == ACME {
            true => tidy_acme_page(&*storage, &mut status, now).await?,
            false => tidy_page(&*storage, &mut status, now).await?,
        }
        status.put(&*storage, STATUS);
        storage.begin_removal();
        Ok(vec![if status.is_running() {
            next_page()
        } else {
            refresh_crls()
        }])
    })
}

async fn tidy_page(
    storage: &dyn Storage,
    status: &mut Status,
    now: SystemTime,
) -> Result<(), VaultError> {
    let settings = &status.settings;
    let is_in_store = settings.tidy_cert_store && !status.position.starts_with(REVOKED);
    let folder = if is_in_store { CERTIFICATES } else { REVOKED };
    let page = Page::after(
        status.position.strip_prefix(folder).unwrap_or_default(),
        ENTRIES_PER_STEP,
    );
    let names = match is_in_store || settings.tidy_revoked_certs {
        true => storage.list_page(folder, &page).await?,
        false => Vec::new(),
    };
    let buffer = settings
        .revoked_safety_buffer
        .filter(|_| !is_in_store)
        .unwrap_or(settings.safety_buffer);
    // An entry that Holdfast cannot parse stays.
    let is_over = |it: Result<Certificate, _>| {
        it.is_ok_and(|it| it.not_after() + Duration::from_nanos(buffer) < now)
    };
    let revoked_before = status.revoked_cert_deleted_count;
    for name in &names {
        let path = format!("{folder}{name}");
        if is_in_store {
            if is_over(Certificate::from_der(
                &storage.get(&path).await?.unwrap_or_default(),
            )) {
                storage.delete(&path);
                status.cert_store_deleted_count += 1;
            }
        } else if Revocation::get(storage, &path)
            .await
            .ok()
            .flatten()
            .is_some_and(|it| is_over(it.certificate()))
        {
            storage.delete(&path);
            storage.delete(&format!("{CERTIFICATES}{name}"));
            status.revoked_cert_deleted_count += 1;
        }
    }
    if revoked_before < status.revoked_cert_deleted_count {
        crl::note_change(storage);
    }
    match names.last() {
        Some(last) => status.position = format!("{folder}{last}"),
        None if is_in_store => REVOKED.clone_into(&mut status.position),
        None if settings.tidy_acme => ACME.clone_into(&mut status.position),
        None => status.time_finished = Some(time_text(now)),
    }
    Ok(())
}

async fn tidy_acme_page(
    storage: &dyn Storage,
    status: &mut Status,
    now: SystemTime,
) -> Result<(), VaultError> {
    let rules = Rules {
        order_buffer: Duration::from_nanos(status.settings.safety_buffer),
        account_buffer: Some(Duration::from_nanos(status.settings.account_buffer())),
    };
    if status.acme.step(storage, &rules, now).await? {
        status.time_finished = Some(time_text(now));
    }
    Ok(())
}

pub(super) async fn start(cx: Context) -> Result<Reply, VaultError> {
    let mut settings = Settings::default();
    settings.update(cx.fields())?;
    let text = match Status::read(cx.storage()).await?.is_running() {
        true => "Tidy operation already in progress.",
        false => {
            Status::new(settings, cx.now()).put(cx.storage(), STATUS);
            cx.storage().begin_removal();
            "Tidy operation successfully started. Its progress is at tidy-status."
        }
    };
    Ok(Reply::Tidy(Response {
        status: Some(202),
        warnings: vec![text.to_owned()],
        ..Response::default()
    }))
}

pub(super) async fn status(cx: Context) -> Result<Response, VaultError> {
    let status = Status::read(cx.storage()).await?;
    let state = match (&status.time_started, &status.time_finished) {
        (None, _) => "Inactive",
        (_, None) => "Running",
        _ => "Finished",
    };
    let mut shown = object(json!(status));
    shown.retain(|name, _| !["settings", "position", "acme"].contains(&name.as_str()));
    shown.extend(status.settings.shown());
    shown.extend(object(json!({
        "state": state,
        "error": null,
        "total_acme_account_count": status.acme.accounts,
        "acme_account_revoked_count": status.acme.revoked_accounts,
        "acme_account_deleted_count": status.acme.deleted_accounts,
        "acme_orders_deleted_count": status.acme.deleted_orders,
    })));
    Ok(data(shown))
}

pub(super) async fn configure(cx: Context) -> Result<Response, VaultError> {
    let mut settings = Settings::get_for_update(cx.storage(), AUTO_TIDY)
        .await?
        .unwrap_or_default();
    if cx.method() == Method::Update {
        settings.update(cx.fields())?;
        if settings.enabled
            && !settings.tidy_cert_store
            && !settings.tidy_revoked_certs
            && !settings.tidy_acme
        {
            return bad("enable tidy_cert_store, tidy_revoked_certs or tidy_acme too");
        }
        settings.put(cx.storage(), AUTO_TIDY);
    }
    let mut shown = settings.shown();
    shown.extend(object(json!({"enabled": settings.enabled, "interval_duration": settings.interval_duration / NANOSECONDS})));
    Ok(data(shown))
}
