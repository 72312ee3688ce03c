//! Certificate revocation lists.
//!
//! A revocation only changes a marker, so its cost does not grow with the CRL. The CRLs record the
//! marker that they were built for. The first request that finds another one rebuilds them on the
//! active node, unless the periodic work has done so already. A CRL that is too large to store
//! is built again by each node that serves it, with the same number and times.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use x509_cert::Version;
use x509_cert::crl::{RevokedCert, TbsCertList};
use x509_cert::der::asn1::Uint;
use x509_cert::der::oid::db::rfc5280;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::CrlNumber;
use x509_cert::serial_number::SerialNumber;

use super::certificates::raw;
use super::invalid;
use super::issuers::{Authority, CRL_SIGNING, Issuer, Named as _};
use super::revocation::{REVOKED, Revocation, issuer_of};
use super::template::authority_key_id;
use crate::crypto::x509::{self, Signer, extension};
use crate::crypto::{random, to_pem};
use crate::logical::fairness::{Source, compute};
use crate::logical::fields::nanoseconds;
use crate::logical::{Context, Method, Reply, Response, Storage, VaultError, bad, data, object};
use crate::stored::{Stored, is_in_future, parse_time, time_text};

pub(super) const CONFIG: &str = "config/crl";
pub(super) const STATE: &str = "crls/config";
const LAST_MODIFIED: &str = "last_modified";
const MARKER: &str = "crls/changed";

#[derive(Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    version: u8,
    expiry: String,
    pub(super) disable: bool,
    pub(super) ocsp_disable: bool,
    pub(super) ocsp_expiry: String,
    auto_rebuild: bool,
    auto_rebuild_grace_period: String,
    enable_delta: bool,
    delta_rebuild_interval: String,
    pub(super) allow_expired_cert_revocation: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            version: 1,
            expiry: "72h".to_owned(),
            disable: false,
            ocsp_disable: false,
            ocsp_expiry: "12h".to_owned(),
            auto_rebuild: false,
            auto_rebuild_grace_period: "12h".to_owned(),
            enable_delta: false,
            delta_rebuild_interval: "15m".to_owned(),
            allow_expired_cert_revocation: false,
        }
    }
}

impl Stored for Config {
    const KIND: &str = CONFIG;
}

impl Config {
    pub(super) async fn read(storage: &dyn Storage) -> Result<Arc<Self>, VaultError> {
        Ok(Self::get_cached(storage, CONFIG).await?.unwrap_or_default())
    }

    fn lifetime(&self) -> Duration {
        Some(duration(&self.expiry))
            .filter(|it| !it.is_zero())
            .unwrap_or(Duration::from_secs(72 * 3600))
    }
}

pub(super) fn duration(text: &str) -> Duration {
    Duration::from_nanos(
        nanoseconds(text)
            .ok()
            .and_then(|it| it.try_into().ok())
            .unwrap_or(0),
    )
}

/// Issuers with the same subject and key share a CRL, which has an id.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    pub(super) issuer_id_crl_map: BTreeMap<String, String>,
    /// The next number of each.
    pub(super) crl_number_map: BTreeMap<String, u64>,
    last_complete_number_map: BTreeMap<String, u64>,
    pub(super) crl_expiration_map: BTreeMap<String, String>,
    built_for: Option<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Stored for State {
    const KIND: &str = STATE;
}

pub(super) fn note_change(storage: &dyn Storage) {
    storage.put(MARKER, hex::encode(random(16)).as_bytes());
}

/// A warning.
pub(super) fn cannot_sign(issuer: &Issuer) -> String {
    format!(
        "the issuer {} lacks its key or the usage crl-signing, which needs the key usage cRLSign in \
         its certificate, so no CRL lists new revocations",
        issuer.id
    )
}

async fn marker(storage: &dyn Storage) -> Result<String, VaultError> {
    Ok(String::from_utf8_lossy(&storage.get(MARKER).await?.unwrap_or_default()).into_owned())
}

/// Whether the CRLs lack a change, will expire soon, or are not valid yet.
pub(super) async fn is_stale(storage: &dyn Storage, now: SystemTime) -> Result<bool, VaultError> {
    let Some(state) = State::get_cached(storage, STATE).await? else {
        return Ok(!Issuer::all(storage).await?.is_empty());
    };
    let config = Config::read(storage).await?;
    let grace = duration(&config.auto_rebuild_grace_period).min(config.lifetime() / 2);
    let ends_soon = |text: &String| parse_time(text).is_none_or(|end| end <= now + grace);
    let made = state.other.get(LAST_MODIFIED);
    let made = made.and_then(|it| parse_time(it.as_str()?));
    Ok(state.built_for != Some(marker(storage).await?)
        || made.is_some_and(|made| is_in_future(made, now))
        || state.crl_expiration_map.values().any(ends_soon))
}

/// The revocation times by serial number, for each issuer's id.
async fn revocations(
    storage: &dyn Storage,
    issuers: &[Arc<Issuer>],
) -> Result<BTreeMap<String, BTreeMap<Vec<u8>, u64>>, VaultError> {
    let (default, mut all) = (
        Issuer::default_id(storage).await?,
        BTreeMap::<_, BTreeMap<_, _>>::new(),
    );
    let mut add = |issuer: String, serial: &str, time| {
        let serial = hex::decode(serial.replace(['-', ':'], ""));
        all.entry(issuer)
            .or_default()
            .extend(serial.map(|serial| (serial, time)));
    };
    for serial in storage.list(REVOKED).await? {
        if let Some(entry) = Revocation::get(storage, &format!("{REVOKED}{serial}")).await? {
            let known = issuers
                .iter()
                .find(|it| it.id == entry.issuer_id)
                .map(|it| it.id.clone());
            let issuer = known.or_else(|| issuer_of(issuers, &entry.certificate().ok()?));
            add(
                issuer.unwrap_or_else(|| default.clone()),
                &serial,
                entry.revocation_time,
            );
        }
        tokio::task::consume_budget().await;
    }
    for revoked in issuers.iter().filter(|it| it.revoked) {
        if let Some(parent) = issuer_of(issuers, &*revoked.parsed()?) {
            add(parent, &revoked.serial_number, revoked.revocation_time);
        }
    }
    Ok(all)
}

/// For all CRLs of a mount, which are written in one transaction.
const STORED_BYTES_MAX: usize = 128 << 10;
/// For a CRL that nobody can build again.
const LAST_BYTES_MAX: usize = 768 << 10;

/// A complete CRL and its delta CRL.
type Pair = Arc<[Vec<u8>; 2]>;

/// The CRLs of a mount.
struct Built {
    /// The state that describes them.
    state: State,
    by_issuer: BTreeMap<String, Pair>,
}

/// Stores new CRLs.
pub(super) async fn rebuild(
    storage: &dyn Storage,
    now: SystemTime,
) -> Result<BTreeMap<String, Pair>, VaultError> {
    store(storage, now, None).await
}

/// Stores the last CRL of an issuer that is about to stop signing. Returns a warning if it cannot.
pub(super) async fn store_last(
    storage: &dyn Storage,
    now: SystemTime,
    issuer: &str,
) -> Result<Option<String>, VaultError> {
    let built = store(storage, now, Some(issuer)).await?;
    let large = built.get(issuer).filter(|it| LAST_BYTES_MAX < it[0].len());
    let warning = "the issuer's CRL is too large to store, so it is no longer served: give the \
                   issuer the usage crl-signing again";
    Ok(large.map(|_| warning.to_owned()))
}

async fn store(
    storage: &dyn Storage,
    now: SystemTime,
    retiring: Option<&str>,
) -> Result<BTreeMap<String, Pair>, VaultError> {
    let before = State::get_for_update(storage, STATE)
        .await?
        .unwrap_or_default();
    let built = build_once(
        storage,
        &before.issuer_id_crl_map,
        &before.crl_number_map,
        now,
    )
    .await?;
    let (mut state, mut stored, mut bytes) = (built.state.clone(), BTreeMap::new(), 0);
    for (issuer, id) in &state.issuer_id_crl_map {
        stored.entry(id.clone()).or_insert_with(|| {
            let pair = built
                .by_issuer
                .get(issuer)
                .filter(|it| bytes + it[0].len() <= STORED_BYTES_MAX);
            pair.inspect(|it| bytes += it[0].len())
        });
    }
    if let Some((id, pair)) =
        retiring.and_then(|it| state.issuer_id_crl_map.get(it).zip(built.by_issuer.get(it)))
        && pair[0].len() <= LAST_BYTES_MAX
    {
        stored.insert(id.clone(), Some(pair));
    }
    let issuers = Issuer::all(storage).await?;
    for (issuer, id) in &before.issuer_id_crl_map {
        // An issuer that has stopped signing keeps its last CRL, and its numbers for later.
        if !built.state.crl_number_map.contains_key(id) && issuers.iter().any(|it| it.id == *issuer)
        {
            state.issuer_id_crl_map.insert(issuer.clone(), id.clone());
            state
                .crl_number_map
                .extend(before.crl_number_map.get(id).map(|it| (id.clone(), *it)));
        }
    }
    for id in before.issuer_id_crl_map.values() {
        if !state.issuer_id_crl_map.values().any(|kept| kept == id) {
            stored.insert(id.clone(), None);
        }
    }
    for (id, pair) in stored {
        for (index, key) in [format!("crls/{id}"), format!("crls/{id}-delta")]
            .iter()
            .enumerate()
        {
            pair.map_or_else(
                || storage.delete(key),
                |pair| storage.put(key, &pair[index]),
            );
        }
    }
    state.put(storage, STATE);
    Ok(built.by_issuer.clone())
}

/// Requests that need the same CRLs share one build.
async fn build_once(
    storage: &dyn Storage,
    ids: &BTreeMap<String, String>,
    numbers: &BTreeMap<String, u64>,
    now: SystemTime,
) -> Result<Arc<Built>, VaultError> {
    static RECENT: LazyLock<quick_cache::sync::Cache<String, Arc<Built>>> =
        LazyLock::new(|| quick_cache::sync::Cache::new(16));
    let marker = marker(storage).await?;
    // Without a marker, nothing tells apart two snapshots that another server made.
    let content = if marker.is_empty() {
        hex::encode(random(16))
    } else {
        marker
    };
    let key = json!([
        storage.backend_uuid(),
        content,
        numbers,
        crate::stored::unix_seconds(now) / 60
    ])
    .to_string();
    RECENT
        .get_or_insert_async(&key, async {
            build(storage, ids, numbers, now).await.map(Arc::new)
        })
        .await
}

async fn build(
    storage: &dyn Storage,
    ids: &BTreeMap<String, String>,
    numbers: &BTreeMap<String, u64>,
    now: SystemTime,
) -> Result<Built, VaultError> {
    let (issuers, config) = (Issuer::all(storage).await?, Config::read(storage).await?);
    let (mut state, mut by_issuer) = (State::default(), BTreeMap::new());
    state.built_for = Some(marker(storage).await?);
    state
        .other
        .insert(LAST_MODIFIED.to_owned(), time_text(now).into());
    let mut revoked = match config.disable {
        true => BTreeMap::new(),
        false => revocations(storage, &issuers).await?,
    };
    for issuer in issuers.iter() {
        let signer = Authority::of(storage, Arc::clone(issuer), CRL_SIGNING).await;
        // An issuer that Holdfast cannot use does not keep the others from having a CRL.
        let is_wanted =
            |it: &Authority| !by_issuer.contains_key(&issuer.id) && it.key.parsed().is_ok();
        let Some(signer) = signer.ok().flatten().filter(is_wanted) else {
            continue;
        };
        let is_alike = |other: &&Arc<Issuer>| other.shares_crl_with(issuer);
        let group = Vec::from_iter(issuers.iter().filter(is_alike).map(|it| it.id.clone()));
        let id = group.iter().find_map(|it| ids.get(it).cloned());
        let id = id.unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
        let number = numbers.get(&id).copied().unwrap_or(1);
        let entries = group.iter().filter_map(|it| revoked.remove(it));
        let (entries, times) = (entries.flatten().collect(), (now, now + config.lifetime()));
        let signing = move || sign(&signer, entries, number, times);
        let pair = Arc::new(compute(Source::default(), signing).await?);
        state
            .crl_number_map
            .insert(id.clone(), number.saturating_add(2));
        state.last_complete_number_map.insert(id.clone(), number);
        state
            .crl_expiration_map
            .insert(id.clone(), time_text(times.1));
        for member in group {
            state.issuer_id_crl_map.insert(member.clone(), id.clone());
            by_issuer.insert(member, Arc::clone(&pair));
        }
    }
    Ok(Built { state, by_issuer })
}

/// A complete CRL, and an empty delta CRL after it.
fn sign(
    issuer: &Authority,
    entries: BTreeMap<Vec<u8>, u64>,
    number: u64,
    (now, end): (SystemTime, SystemTime),
) -> Result<[Vec<u8>; 2], VaultError> {
    let (key, (hash_bits, use_pss)) = (issuer.key.parsed()?, issuer.revocation_scheme());
    let signer = Signer::new(&key, hash_bits, use_pss)?;
    let numbered = |number: u64| {
        Uint::new(&number.to_be_bytes())
            .and_then(|it| extension(false, &CrlNumber(it)))
            .map_err(invalid)
    };
    let entry = |(serial, seconds): (Vec<u8>, u64)| {
        Ok(RevokedCert {
            // `SerialNumber::new` refuses 20 bytes with the top bit set, which other CAs issue.
            serial_number: Uint::new(&serial)
                .and_then(|it| SerialNumber::from_der(&it.to_der()?))
                .map_err(invalid)?,
            revocation_date: x509::time(
                SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.min(1 << 40)),
            )?,
            crl_entry_extensions: None,
        })
    };
    let entries: Vec<_> = entries
        .into_iter()
        .map(entry)
        .collect::<Result<_, VaultError>>()?;
    let mut extensions = Vec::from_iter(authority_key_id(&issuer.certificate));
    let mut list = TbsCertList {
        version: Version::V2,
        signature: signer.algorithm.clone(),
        issuer: Default::default(),
        this_update: x509::time(now)?,
        next_update: Some(x509::time(end)?),
        revoked_certificates: Some(entries).filter(|it| !it.is_empty()),
        crl_extensions: Some([extensions.clone(), vec![numbered(number)?]].concat()),
    };
    let sign = |list: &TbsCertList| {
        let mut content = x509::fields(list)?;
        content[2] = issuer.certificate.subject.clone();
        signer.sign(&content)
    };
    let (complete, mut base) = (sign(&list)?, numbered(number)?);
    (base.extn_id, base.critical) = (rfc5280::ID_CE_DELTA_CRL_INDICATOR, true);
    extensions.extend([numbered(number.saturating_add(1))?, base]);
    (list.revoked_certificates, list.crl_extensions) = (None, Some(extensions));
    Ok([complete, sign(&list)?])
}

/// An issuer's CRL in DER, with every revocation that has been acknowledged.
pub(super) async fn current(
    cx: &Context,
    reference: &str,
    is_delta: bool,
) -> Result<Option<Vec<u8>>, VaultError> {
    let storage = cx.storage();
    let Some(issuer) = Issuer::find(storage, reference).await? else {
        return if reference.is_empty() {
            Ok(None)
        } else {
            Err(Issuer::missing(reference))
        };
    };
    let is_stale = is_stale(storage, cx.now()).await?;
    if is_stale {
        cx.require_active()?;
        storage.begin_removal();
        if let Some(crls) = rebuild(storage, cx.now()).await?.get(&issuer.id) {
            return Ok(Some(crls[usize::from(is_delta)].clone()));
        }
    }
    let state = State::get_cached(storage, STATE).await?.unwrap_or_default();
    let Some(id) = state.issuer_id_crl_map.get(&issuer.id) else {
        return Ok(None);
    };
    let suffix = if is_delta { "-delta" } else { "" };
    if let Some(der) = storage.get(&format!("crls/{id}{suffix}")).await? {
        return Ok(Some(der.to_vec()));
    } else if is_stale || !state.last_complete_number_map.contains_key(id) {
        return Ok(None);
    }
    let made = state
        .other
        .get(LAST_MODIFIED)
        .and_then(|it| parse_time(it.as_str()?));
    let (ids, numbers) = (&state.issuer_id_crl_map, &state.last_complete_number_map);
    let built = build_once(storage, ids, numbers, made.unwrap_or(cx.now())).await?;
    Ok(built
        .by_issuer
        .get(&issuer.id)
        .map(|pair| pair[usize::from(is_delta)].clone()))
}

/// `crl` and `issuer/<ref>/crl`, which `form` may follow.
pub(super) async fn fetch(cx: Context) -> Result<Reply, VaultError> {
    let (reference, form) = (cx.param("issuer_ref"), cx.param("form"));
    let (is_delta, form) = form
        .strip_prefix("delta")
        .map_or((false, form), |it| (true, it.trim_start_matches('/')));
    if !["", "pem", "der"].contains(&form) {
        return Err(VaultError::UnsupportedPath);
    }
    let der = current(&cx, reference, is_delta).await?.unwrap_or_default();
    let pem = if der.is_empty() {
        String::new()
    } else {
        to_pem("X509 CRL", &der)
    };
    Ok(match form {
        "pem" if reference.is_empty() => raw("application/x-pem-file", pem.trim_end()),
        "pem" => raw("application/x-pem-file", pem),
        "" if !reference.is_empty() => data(object(json!({"crl": pem}))).into(),
        _ => raw("application/pkix-crl", der),
    })
}

pub(super) async fn rotate(cx: Context) -> Result<Response, VaultError> {
    rebuild(cx.storage(), cx.now()).await?;
    Ok(data(object(json!({"success": true}))))
}

pub(super) async fn configure(cx: Context) -> Result<Reply, VaultError> {
    let (mut config, fields) = (
        Config::get_for_update(cx.storage(), CONFIG)
            .await?
            .unwrap_or_default(),
        cx.fields(),
    );
    if cx.method() == Method::Update {
        for (name, text) in [
            ("expiry", &mut config.expiry),
            ("ocsp_expiry", &mut config.ocsp_expiry),
            (
                "auto_rebuild_grace_period",
                &mut config.auto_rebuild_grace_period,
            ),
            ("delta_rebuild_interval", &mut config.delta_rebuild_interval),
        ] {
            if fields.has(name) {
                *text = fields.text(name)?;
                nanoseconds(text)
                    .ok()
                    .filter(|it| 0 <= *it)
                    .map_or_else(|| bad(format!("{name} is not a duration")), Ok)?;
            }
        }
        for (name, flag) in [
            ("disable", &mut config.disable),
            ("ocsp_disable", &mut config.ocsp_disable),
            ("auto_rebuild", &mut config.auto_rebuild),
            ("enable_delta", &mut config.enable_delta),
            (
                "allow_expired_cert_revocation",
                &mut config.allow_expired_cert_revocation,
            ),
        ] {
            *flag = fields.boolean(name)?.unwrap_or(*flag);
        }
        if config.auto_rebuild && config.lifetime() <= duration(&config.auto_rebuild_grace_period) {
            return bad("auto_rebuild_grace_period must be shorter than expiry");
        } else if config.enable_delta && !config.auto_rebuild {
            return bad("enable_delta needs auto_rebuild");
        }
        config.put(cx.storage(), CONFIG);
        note_change(cx.storage());
    }
    let mut shown = object(json!(config));
    shown.remove("version");
    Ok(data(shown).into())
}
