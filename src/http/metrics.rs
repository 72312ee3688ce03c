//! `sys/metrics`: numbers for whoever watches the node, as Prometheus reads them or
//! in the JSON of real servers. Each node tells of itself.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hyper::header::ACCEPT;
use hyper::{HeaderMap, Method, StatusCode};
use serde_json::{Map, Value, json};

use super::body::full;
use super::errors::{self, Spelling};
use super::reply::{Reply, bare, rfc3339, typed};
use super::request::{Arrival, Call, token};
use super::router::{Router, wrong_method};
use super::urlencoded;
use crate::physical::measure::{INTERVAL_SECONDS, Measured, Metric, QUANTILES, Reading, Spread};

/// What a listener has to do with metrics: its `telemetry` stanza.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetricsAccess {
    /// No token is needed, and a sealed node answers.
    pub is_open: bool,
    /// They are not given out there.
    pub is_refused: bool,
    /// Nothing else is answered there.
    pub is_only: bool,
}

const URL: &str = "/v1/sys/metrics";
const PLAIN: &str = "text/plain; charset=utf-8";
const EXPOSITION: &str = "text/plain; version=0.0.4; charset=utf-8";

/// `None`: the listener answers this path, as far as metrics are concerned.
pub(super) fn refuse_beside_metrics(arrival: &Arrival, path: &str) -> Option<Reply> {
    let text = "this listener only serves the metrics endpoint\n";
    let is_refused = arrival.metrics.is_only && path != URL;
    is_refused.then(|| typed(StatusCode::NOT_FOUND, PLAIN, full(text)))
}

pub(super) async fn serve(router: &Router, call: Call, arrival: &Arrival) -> Reply {
    if arrival.metrics.is_refused {
        let text = "metrics endpoint is disabled for this listener\n";
        return typed(StatusCode::FORBIDDEN, PLAIN, full(text));
    }
    if call.method != Method::GET {
        return wrong_method();
    }
    let is_open = arrival.metrics.is_open;
    let mut metrics = match router.vault.metrics(token(&call.headers), is_open).await {
        Ok(metrics) => metrics,
        Err(error) => return errors::reply(&error, Spelling::Logical),
    };
    metrics.extend(router.requests.metrics());
    let query = urlencoded::query(call.uri.query().unwrap_or_default());
    let asked = query.get("format").map_or("", String::as_str);
    match asked {
        "" if !reads_exposition(&call.headers) => bare(StatusCode::OK, &as_json(&metrics)),
        "" | "prometheus" => typed(StatusCode::OK, EXPOSITION, full(exposition(&metrics))),
        other => {
            let text = format!("metric response format {other:?} unknown");
            typed(StatusCode::BAD_REQUEST, "text/plain", full(text))
        }
    }
}

/// Whether it is Prometheus that asks, which names no format.
fn reads_exposition(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(ACCEPT).iter();
    let mut accepted = accepted.filter_map(|value| value.to_str().ok());
    accepted.any(|value| {
        // Clients that list JSON first, as many libraries do by default, keep getting it.
        let types = [
            "application/openmetrics-text",
            "application/vnd.google.protobuf",
            "text/plain",
        ];
        types.iter().any(|name| value.starts_with(name)) || value.contains("prometheus/telemetry")
    })
}

/// Prometheus' text format, version 0.0.4: metrics of one name together.
fn exposition(metrics: &[Metric]) -> String {
    let mut by_name: BTreeMap<String, Vec<&Metric>> = BTreeMap::new();
    for metric in metrics {
        let name = metric.name.replace(['.', '-'], "_");
        by_name.entry(name).or_default().push(metric);
    }
    let mut text = String::new();
    for (name, metrics) in by_name {
        let kind = match metrics[0].value {
            Measured::Gauge(_) => "gauge",
            Measured::Counter(_) => "counter",
            Measured::Summary(_) => "summary",
        };
        let about = metrics[0].about;
        text.push_str(&format!("# HELP {name} {about}\n# TYPE {name} {kind}\n"));
        for metric in metrics {
            add_lines(&mut text, &name, metric);
        }
    }
    text
}

fn add_lines(text: &mut String, name: &str, metric: &Metric) {
    let own = labels(&metric.labels, None);
    match &metric.value {
        Measured::Gauge(value) => text.push_str(&format!("{name}{own} {value}\n")),
        Measured::Counter(read) => text.push_str(&format!("{name}{own} {}\n", read.sum)),
        Measured::Summary(read) => {
            for (position, quantile) in QUANTILES.into_iter().enumerate() {
                let value = read.quantiles.map_or(f64::NAN, |known| known[position]);
                let labels = labels(&metric.labels, Some(quantile));
                text.push_str(&format!("{name}{labels} {value}\n"));
            }
            let (sum, count) = (read.sum, read.count);
            text.push_str(&format!(
                "{name}_sum{own} {sum}\n{name}_count{own} {count}\n"
            ));
        }
    }
}

fn labels(own: &[(&'static str, String)], quantile: Option<f64>) -> String {
    let escaped = |value: &str| {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"");
        value.replace('\n', "\\n")
    };
    let own = own
        .iter()
        .map(|(name, value)| format!("{name}=\"{}\"", escaped(value)));
    let quantile = quantile.map(|quantile| format!("quantile=\"{quantile}\""));
    let all: Vec<String> = own.chain(quantile).collect();
    match all.is_empty() {
        true => String::new(),
        false => format!("{{{}}}", all.join(",")),
    }
}

/// As real servers: gauges as they are, all else of the last ten seconds that are
/// over.
fn as_json(metrics: &[Metric]) -> Value {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let seconds = now.unwrap_or_default().as_secs() / INTERVAL_SECONDS;
    let begun = seconds.saturating_sub(1) * INTERVAL_SECONDS;
    let begun = rfc3339(UNIX_EPOCH + Duration::from_secs(begun));
    let (mut gauges, mut counters, mut samples) = (Vec::new(), Vec::new(), Vec::new());
    for metric in metrics {
        let labels: Map<String, Value> = metric
            .labels
            .iter()
            .map(|(name, value)| ((*name).to_owned(), json!(value)))
            .collect();
        let spread = |Reading { last, .. }: &Reading| spread_json(metric.name, last, &labels);
        match &metric.value {
            Measured::Gauge(value) => {
                gauges.push(json!({"Name": metric.name, "Value": value, "Labels": labels}));
            }
            Measured::Counter(read) => counters.push(spread(read)),
            Measured::Summary(read) => samples.push(spread(read)),
        }
    }
    json!({
        "Timestamp": begun.replace('T', " ").replace('Z', " +0000 UTC"),
        "Gauges": gauges,
        "Points": [],
        "Counters": counters,
        "Samples": samples,
    })
}

fn spread_json(name: &str, spread: &Spread, labels: &Map<String, Value>) -> Value {
    json!({
        "Name": name,
        "Count": spread.count,
        "Rate": spread.sum / INTERVAL_SECONDS as f64,
        "Sum": spread.sum,
        "Min": spread.min,
        "Max": spread.max,
        "Mean": spread.mean(),
        "Stddev": spread.deviation(),
        "Labels": labels,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some() -> Vec<Metric> {
        let read = Reading {
            count: 3,
            sum: 4.5,
            quantiles: Some([1.0, 2.0, 2.5]),
            last: Spread::default(),
        };
        let summary = Measured::Summary(read.clone());
        let silent = Measured::Summary(Reading::default());
        vec![
            Metric::gauge("vault.core.active", "A.", 1.0).of("cluster", "a \"b\" \\"),
            Metric::new("vault.raft-time", "B.", summary).of("peer_id", "n1"),
            Metric::new("vault.apply", "C.", Measured::Counter(read)),
            Metric::gauge("vault.core.active", "A.", 1e15),
            Metric::new("vault.silent", "D.", silent),
        ]
    }

    #[test]
    fn exposition_has_metrics_of_one_name_together() {
        let expected = r#"# HELP vault_apply C.
# TYPE vault_apply counter
vault_apply 4.5
# HELP vault_core_active A.
# TYPE vault_core_active gauge
vault_core_active{cluster="a \"b\" \\"} 1
vault_core_active 1000000000000000
# HELP vault_raft_time B.
# TYPE vault_raft_time summary
vault_raft_time{peer_id="n1",quantile="0.5"} 1
vault_raft_time{peer_id="n1",quantile="0.9"} 2
vault_raft_time{peer_id="n1",quantile="0.99"} 2.5
vault_raft_time_sum{peer_id="n1"} 4.5
vault_raft_time_count{peer_id="n1"} 3
# HELP vault_silent D.
# TYPE vault_silent summary
vault_silent{quantile="0.5"} NaN
vault_silent{quantile="0.9"} NaN
vault_silent{quantile="0.99"} NaN
vault_silent_sum 0
vault_silent_count 0
"#;
        assert_eq!(exposition(&some()), expected);
    }

    #[test]
    fn json_has_the_lists_of_real_servers() {
        let told = as_json(&some());
        let count = |list: &str| told[list].as_array().map(Vec::len);
        let lists = ["Gauges", "Points", "Counters", "Samples"].map(count);
        assert_eq!(lists, [Some(2), Some(0), Some(1), Some(2)]);
        let timestamp = told["Timestamp"].as_str().unwrap();
        assert!(timestamp.ends_with("0 +0000 UTC"), "{timestamp}");
    }

    #[test]
    fn prometheus_is_known_by_what_it_accepts() {
        let asked = |accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            reads_exposition(&headers)
        };
        assert!(asked(
            "application/openmetrics-text;version=1.0.0,*/*;q=0.1"
        ));
        assert!(asked("prometheus/telemetry") && asked("text/plain"));
        assert!(!asked("*/*"));
    }
}
