//! The requests in progress, and the time that requests take.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Instant, SystemTime};

use holdfast_server::vault::diagnostics::request_id;
use hyper::Method;
use serde_json::{Map, Value, json};

use crate::http::reply::rfc3339;
use crate::physical::measure::{Measured, Metric, Series};
use crate::vault::{Exchange, client_address};

const PATH_SEGMENTS_MAX: usize = 3;
const PATH_CHARACTERS_MAX: usize = 512;

#[derive(Default)]
pub(crate) struct Requests {
    slots: Mutex<Slots>,
    durations: Series,
}

/// Slots are reused, so that a request allocates nothing here.
#[derive(Default)]
struct Slots {
    entries: Vec<Option<Entry>>,
    free: Vec<usize>,
}

#[derive(Clone)]
struct Entry {
    begun: Instant,
    method: Method,
    client: Option<IpAddr>,
    exchange: Arc<Exchange>,
}

/// Keeps a request listed until it is dropped.
pub(crate) struct Listed<'a>(&'a Requests, usize);

impl Requests {
    pub(crate) fn begin(&self, method: &Method, exchange: &Arc<Exchange>) -> Listed<'_> {
        let entry = Entry {
            begun: Instant::now(),
            method: method.clone(),
            client: client_address(),
            exchange: Arc::clone(exchange),
        };
        let mut slots = self.slots();
        let slot = slots.free.pop().unwrap_or_else(|| {
            slots.entries.push(None);
            slots.entries.len() - 1
        });
        slots.entries[slot] = Some(entry);
        Listed(self, slot)
    }

    /// The response of `sys/in-flight-req`. It omits queries and headers, which may hold secrets.
    pub(super) fn list(&self) -> Map<String, Value> {
        let entries = Vec::from_iter(self.slots().entries.iter().flatten().cloned());
        let shown = |entry: Entry| {
            let path = shown_path(&entry.exchange.path);
            let request = json!({
                "start_time": SystemTime::now().checked_sub(entry.begun.elapsed()).map(rfc3339),
                "client_remote_address": entry.client.map(|it| it.to_string()).unwrap_or_default(),
                "request_path": format!("/v1/{path}"),
                "request_method": entry.method.as_str(),
                "client_id": "",
            });
            (request_id(&entry.exchange).to_owned(), request)
        };
        entries.into_iter().map(shown).collect()
    }

    pub(crate) fn metrics(&self) -> [Metric; 2] {
        let slots = self.slots();
        let count = slots.entries.len() - slots.free.len();
        drop(slots);
        [
            Metric::gauge(
                "vault.core.in_flight_requests",
                "API requests in progress.",
                count as f64,
            ),
            Metric::new(
                "vault.core.handle_request",
                "Milliseconds from the head of an API request to the head of its response.",
                Measured::Summary(self.durations.read()),
            ),
        ]
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Old clients send a token or a secret ID at the end of a path, so this omits the end.
fn shown_path(path: &str) -> String {
    let end = path.match_indices('/').nth(PATH_SEGMENTS_MAX - 1);
    let (start, rest) = end.map_or((path, ""), |(at, _)| (&path[..at], "/…"));
    String::from_iter(start.chars().take(PATH_CHARACTERS_MAX)) + rest
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        let mut slots = self.0.slots();
        let entry = slots.entries[self.1].take();
        slots.free.push(self.1);
        drop(slots);
        entry.inspect(|entry| self.0.durations.note_since(entry.begun));
    }
}
