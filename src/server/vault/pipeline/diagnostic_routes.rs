//! Routes that the receiving node serves itself. Their handlers are in `http`. Only an event stream
//! needs a quorum.

use std::sync::LazyLock;

use super::Route;
use super::endpoint_routes::find_in;
use crate::logical::{Body, Params, Schema, Secondary};

/// Selects the handler in `http`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Diagnostic {
    Configuration,
    Events,
    Host,
    InFlight,
    Loggers,
    Monitor,
    Subscribe,
}

static DIAGNOSTICS: LazyLock<Vec<(Diagnostic, Route)>> = LazyLock::new(all);

impl Diagnostic {
    /// The diagnostic at exactly `path`, with the parameters of its pattern.
    pub fn find(path: &str) -> Option<(Self, Params)> {
        find_in(&DIAGNOSTICS, path)
    }
}

pub(super) fn routes() -> Vec<Route> {
    all().into_iter().map(|(_, route)| route).collect()
}

fn all() -> Vec<(Diagnostic, Route)> {
    let route = |pattern| Route::new(pattern).on_secondary(Secondary::Served);
    let configuration = route("config/state/sanitized")
        .read(
            "read-sanitized-configuration-state",
            "Read the node's configuration.",
        )
        .returns(Schema::OBJECT);
    let events = route("storage/raft/events")
        .read(
            "raft-read-events",
            "List the recent events that this node has seen.",
        )
        .returns(EVENTS);
    let host = route("host-info")
        .read("collect-host-information", "Describe the node's host.")
        .returns(HOST);
    let in_flight = route("in-flight-req")
        .read(
            "collect-in-flight-request-information",
            "List the requests in progress.",
        )
        .responds(200, Body::Json(Schema::inline("{object}")));
    let loggers = route("loggers")
        .read("loggers-read-verbosity-level", "Read every log level.")
        .returns(LEVELS)
        .write("loggers-update-verbosity-level", "Set every log level.")
        .takes(LEVEL)
        .delete("loggers-revert-verbosity-level", "Revert every log level.");
    let logger = route("loggers/{id}")
        .read("loggers-read-verbosity-level-for", "Read one log level.")
        .returns(LEVELS)
        .write("loggers-update-verbosity-level-for", "Set one log level.")
        .takes(LEVEL)
        .delete(
            "loggers-revert-verbosity-level-for",
            "Revert one log level.",
        );
    let monitor = route("monitor")
        .read("monitor", "Stream the node's log.")
        .query(
            "log_level   string  trace, debug, info (default), warn or error.
             log_format  string  standard (default) or json.",
        )
        .responds(200, Body::Text)
        .responds(429, Body::ERRORS);
    vec![
        (Diagnostic::Configuration, configuration),
        (Diagnostic::Events, events),
        (Diagnostic::Host, host),
        (Diagnostic::InFlight, in_flight),
        (Diagnostic::Loggers, loggers),
        (Diagnostic::Loggers, logger),
        (Diagnostic::Monitor, monitor),
        (Diagnostic::Subscribe, subscribe()),
    ]
}

fn subscribe() -> Route {
    Route::new("events/subscribe/{*id}")
        .read("events-subscribe", "Stream the events whose type matches.")
        .query(
            "after     string   Resume after this cursor or index.
             prefix    string   Send only events about paths that start so.
             filter    string   Send only events for which this expression holds.
             progress  boolean  Send progress and end messages.
             json      boolean  Must be true for a WebSocket.",
        )
        .responds(200, Body::Bytes("application/x-ndjson"))
        .responds(410, Body::Json(GONE))
        .responds(429, Body::ERRORS)
}

const GONE: Schema = Schema::new(
    "EventsGone",
    "errors        [string]!  Why the stream cannot resume.
     oldest_index  integer!   The lowest index after which this node can resume.",
);
const LEVELS: Schema = Schema::inline("{string}");
const LEVEL: Schema = Schema::new(
    "LogLevelRequest",
    "level  string!  trace, debug, info, warn or error.",
);
const HOST: Schema = Schema::new(
    "HostInfo",
    "timestamp  time!
     host       object
     cpu        [object]
     cpu_times  [object]  Seconds since boot.
     memory     object
     disk       [object]  The file systems of / and of the data directory.",
);
const EVENTS: Schema = Schema::new(
    "RaftEvents",
    "events  [RaftEvent]!  At most 256, oldest first.",
)
.with(&[Schema::new(
    "RaftEvent",
    "time     time!    When this node learned of it.
     kind     string!  election, join, removal, membership, restore or repair.
     message  string!  What happened.",
)]);
