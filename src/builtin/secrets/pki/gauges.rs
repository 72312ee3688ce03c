//! When a mount's issuers and CRLs expire.

use std::sync::Arc;

use super::crl::{STATE, State};
use super::issuers::{ISSUING, Issuer, Named as _};
use crate::logical::{Gauge, Storage, VaultError};
use crate::stored::{Stored as _, parse_time, unix_seconds};

pub(super) async fn gauges(storage: Arc<dyn Storage>) -> Result<Vec<Gauge>, VaultError> {
    let state = State::get_cached(&*storage, STATE)
        .await?
        .unwrap_or_default();
    let mut gauges = Vec::new();
    for issuer in Issuer::all(&*storage).await? {
        let shown = Some(&issuer.name)
            .filter(|it| !it.is_empty())
            .unwrap_or(&issuer.id);
        let gauge = |name, about, time| Gauge {
            name,
            about,
            label: Some(("issuer", shown.clone())),
            value: unix_seconds(time) as f64,
        };
        // An operator retires an issuer by taking this usage away.
        if let (Ok(certificate), true) = (issuer.parsed(), issuer.may(ISSUING)) {
            let about = "Unix time at which this issuer's certificate expires, in seconds.";
            gauges.push(gauge(
                "holdfast.pki.issuer.expiry_time",
                about,
                certificate.not_after(),
            ));
        }
        let crl = state.issuer_id_crl_map.get(&issuer.id);
        if let Some(time) = crl.and_then(|id| parse_time(state.crl_expiration_map.get(id)?)) {
            let about = "Unix time at which this issuer's CRL expires, in seconds.";
            gauges.push(gauge("holdfast.pki.crl.expiry_time", about, time));
        }
    }
    Ok(gauges)
}
