//! The gauges of the mounted engines. Scrapes share them, so a large mount is read rarely.

use std::sync::Arc;
use std::time::Instant;

use super::{MountStorage, MountTable};
use crate::physical::measure::Metric;
use crate::vault::storage::Session;

/// The node spends at most a hundredth of its time on them.
const REST_FACTOR: u32 = 100;
/// Further series are left out.
const SERIES_MAX: usize = 2000;

/// The last values, and until when they serve.
#[derive(Default)]
struct Last(tokio::sync::Mutex<Option<(Vec<Metric>, Instant)>>);

/// Leaves out a mount that cannot be read.
pub(crate) async fn metrics(session: &Session) -> Vec<Metric> {
    let mut last = session.cache::<Last>().0.lock().await;
    if let Some((metrics, _)) = last.as_ref().filter(|(_, end)| Instant::now() < *end) {
        return metrics.clone();
    }
    let (begun, shared, mut metrics) = (Instant::now(), Arc::new(session.clone()), Vec::new());
    let Ok(table) = MountTable::read(session).await else {
        return metrics;
    };
    for mount in table.secrets().map(|mount| &mount.entry) {
        let Some(gauges) = mount.backend().and_then(|it| it.engine()?.gauges) else {
            continue;
        };
        for gauge in gauges(MountStorage::of(Arc::clone(&shared), mount))
            .await
            .unwrap_or_default()
        {
            let metric =
                Metric::gauge(gauge.name, gauge.about, gauge.value).of("mount", &mount.api_path());
            metrics.push(
                gauge
                    .label
                    .iter()
                    .fold(metric, |it, (name, value)| it.of(name, value)),
            );
        }
    }
    metrics.truncate(SERIES_MAX);
    *last = Some((
        metrics.clone(),
        Instant::now() + begun.elapsed() * REST_FACTOR,
    ));
    metrics
}
