//! `crls/NAME`: serial numbers that may not log in, whoever issued them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::json;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

use super::chain::serial;
use crate::auth::remote::{Body, Client, bounded};
use crate::auth::roles;
use crate::crypto::from_pem;
use crate::logical::{
    Context, Periodic, Reply, Response, Rollback, Route, Schema, Step, Storage, VaultError, bad,
    data, object,
};
use crate::stored::{Stored, parse_time, time_text};

const FOLDER: &str = "crls/";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Crl {
    cdp: Option<DistributionPoint>,
    serials: BTreeMap<String, Listed>,
}

#[derive(Serialize, Deserialize)]
struct Listed {}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct DistributionPoint {
    url: String,
    valid_until: String,
}

impl Stored for Crl {
    const KIND: &str = "CRL";
}

impl Crl {
    /// From PEM or DER. Its signature is not checked: the operator vouches for it.
    fn parse(bytes: &[u8], url: Option<String>) -> Result<Self, String> {
        let blocks = str::from_utf8(bytes)
            .ok()
            .and_then(|text| from_pem(text).ok())
            .unwrap_or_default();
        let der = match &blocks[..] {
            [] => bytes,
            [(_, der)] => der,
            _ => return Err("failed to parse CRL: expected one PEM block".to_owned()),
        };
        let (_, list) =
            CertificateRevocationList::from_der(der).map_err(|_| "failed to parse CRL")?;
        let next = list
            .next_update()
            .and_then(|time| u64::try_from(time.timestamp()).ok());
        let valid_until =
            time_text(SystemTime::UNIX_EPOCH + Duration::from_secs(next.unwrap_or(0)));
        Ok(Self {
            cdp: url.map(|url| DistributionPoint { url, valid_until }),
            serials: list
                .iter_revoked_certificates()
                .map(|it| (serial(it.raw_serial()), Listed {}))
                .collect(),
        })
    }

    async fn fetch(url: String) -> Result<Self, String> {
        let client = Client {
            ca_pem: "",
            bearer: None,
            source: Default::default(),
        };
        let bytes = bounded(client.bytes(&url, Body::None)).await;
        Self::parse(
            &bytes.map_err(|it| format!("failed to fetch the CRL: {}", it.reason))?,
            Some(url),
        )
    }
}

/// All CRLs of a mount.
pub(super) struct Revoked(Vec<Arc<Crl>>);

impl Revoked {
    pub(super) async fn read(storage: &dyn Storage) -> Result<Self, VaultError> {
        let mut lists = Vec::new();
        for name in storage.list(FOLDER).await? {
            lists.extend(Crl::get_cached(storage, &key(&name)).await?);
        }
        Ok(Self(lists))
    }

    pub(super) fn has(&self, serial: &str) -> bool {
        self.0.iter().any(|list| list.serials.contains_key(serial))
    }
}

fn key(name: &str) -> String {
    format!("{FOLDER}{name}")
}

/// Finds the serial numbers that were listed after a snapshot. A kept list has those of both states.
pub(super) async fn compare(mut rollback: Rollback) -> Result<Rollback, VaultError> {
    for name in rollback.live.list(FOLDER).await? {
        let key = key(&name);
        let mut now = Crl::get(&*rollback.live, &key).await?.unwrap_or_default();
        let then = Crl::get(&*rollback.restored, &key).await?;
        let then = then.unwrap_or_default().serials;
        let count = (now.serials.keys().filter(|it| !then.contains_key(*it))).count();
        if 0 < count {
            let effect = format!("{count} revoked certificate(s) can log in again");
            rollback.undoes("login CRL", &key, effect);
            now.serials.extend(then);
            now.put(&*rollback.restored, &key);
        }
    }
    Ok(rollback)
}

pub(super) fn routes() -> [Route<Context>; 2] {
    [
        Route::new("crls")
            .list("cert-list-crls", "List the CRLs.")
            .run(async |cx: Context| cx.list_stored(FOLDER).await),
        Route::new("crls/{name}")
            .name(roles::NAME)
            .read("cert-read-crl", "Read a CRL's serial numbers.")
            .returns(Schema::OBJECT)
            .run(read)
            .write("cert-write-crl", "Replace a CRL.")
            .takes(Schema::new(
                "CertCrlRequest",
                "crl  string  In PEM.
                 url  string  Fetched now, and again after each of its next-update times.",
            ))
            .run(write)
            .delete("cert-delete-crl", "Delete a CRL.")
            .run(async |cx: Context| {
                existing(&cx).await?;
                cx.storage().delete(&key(cx.param("name")));
                Ok(())
            }),
    ]
}

async fn existing(cx: &Context) -> Result<Arc<Crl>, VaultError> {
    let name = cx.param("name");
    let found = Crl::get_cached(cx.storage(), &key(name)).await?;
    found.map_or_else(|| bad(format!("no such CRL {name}")), Ok)
}

async fn read(cx: Context) -> Result<Response, VaultError> {
    let mut shown = object(json!(*existing(&cx).await?));
    shown.retain(|_, value| !crate::stored::is_zero(value));
    Ok(data(shown))
}

async fn write(cx: Context) -> Result<Reply, VaultError> {
    let store = |cx: Context, crl: Arc<Crl>| async move {
        crl.put(cx.storage(), &key(cx.param("name")));
        Ok(Reply::from(()))
    };
    if cx.fields().has("crl") {
        let crl = Crl::parse(cx.fields().text("crl")?.as_bytes(), None).or_else(bad)?;
        return store(cx, Arc::new(crl)).await;
    }
    match cx.fields().text("url")? {
        url if url.is_empty() => bad("one of 'crl' or 'url' must be provided"),
        url => Ok(Reply::suspend(
            async { Crl::fetch(url).await.or_else(bad) },
            store,
        )),
    }
}

/// Until a fetch succeeds, the serial numbers of the last one apply.
pub(super) const REFRESH: Periodic = Periodic {
    interval: Duration::from_secs(60),
    start: || {
        Step::transaction(async |storage, now| {
            let mut steps = Vec::new();
            for name in storage.list(FOLDER).await? {
                let point = Crl::get_cached(&*storage, &key(&name))
                    .await?
                    .and_then(|crl| crl.cdp.clone());
                let due =
                    point.filter(|it| parse_time(&it.valid_until).is_none_or(|end| end <= now));
                steps.extend(due.map(|point| Step::outside(refresh(name, point))));
            }
            Ok(steps)
        })
    },
};

async fn refresh(name: String, point: DistributionPoint) -> Result<Vec<Step>, VaultError> {
    let fetched = Crl::fetch(point.url.clone()).await;
    let fetched =
        fetched.map_err(|reason| VaultError::Internal(format!("CRL {name:?}: {reason}")))?;
    Ok(vec![Step::transaction(async move |storage, _| {
        let current = Crl::get_for_update(&*storage, &key(&name)).await?;
        let is_new =
            |it: &Crl| it.cdp != fetched.cdp || it.serials.keys().ne(fetched.serials.keys());
        if current.is_some_and(|it| it.cdp.as_ref() == Some(&point) && is_new(&it)) {
            fetched.put(&*storage, &key(&name));
        }
        Ok(Vec::new())
    })])
}
