//! Which log lines go to the node's log, and which to the clients of `sys/monitor`.
//!
//! The API never raises the level of a library, whose lines may quote requests.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use bytes::Bytes;
use tokio::sync::mpsc;
use tracing::{Level, Metadata};

use crate::vault::VaultError;

/// Each logger's name and the start of its targets. The first match counts.
const LOGGERS: [(&str, &str); 14] = [
    ("audit", "holdfast_server::vault::controls::audit"),
    ("backup", "holdfast_server::vault::backup"),
    ("expiration", "holdfast_server::vault::tokens"),
    ("replication", "holdfast_server::vault::replication"),
    ("backends", "holdfast_builtin"),
    ("peer", "holdfast_cluster::peer"),
    ("peer", "holdfast_node::transport"),
    ("storage", "holdfast_cluster::shared"),
    ("storage", "holdfast_postgresql"),
    ("storage", "holdfast_storage"),
    ("raft", "holdfast_cluster"),
    ("raft", "holdfast_node"),
    ("http", "holdfast::http"),
    ("core", "holdfast"),
];
const MONITORS_MAX: usize = 16;
/// A monitor that is further behind loses lines, so that logging never waits.
const BACKLOG_MAX: usize = 1024;

pub(crate) struct Logs {
    state: ArcSwap<State>,
    /// Serializes changes, and takes the most verbose level in use after each.
    on_change: Mutex<Box<dyn Fn(Level) + Send>>,
}

#[derive(Clone)]
struct State {
    configured: Level,
    overrides: BTreeMap<&'static str, Level>,
    monitors: Vec<Subscription>,
    is_closed: bool,
}

#[derive(Clone)]
struct Subscription {
    level: Level,
    is_json: bool,
    lines: mpsc::Sender<Bytes>,
    dropped: Arc<AtomicU64>,
}

/// The receiving end of one log stream.
pub(super) struct Monitor {
    logs: Arc<Logs>,
    is_json: bool,
    lines: mpsc::Receiver<Bytes>,
    dropped: Arc<AtomicU64>,
}

/// Accepts the same spellings as Vault.
pub(crate) fn level_named(name: &str) -> Option<Level> {
    Some(match name.trim().to_ascii_lowercase().as_str() {
        "trace" => Level::TRACE,
        "debug" => Level::DEBUG,
        "info" | "notice" => Level::INFO,
        "warn" | "warning" => Level::WARN,
        "error" | "err" => Level::ERROR,
        _ => return None,
    })
}

/// Where a line comes from, and its level.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    /// `None` for a library.
    logger: Option<&'static str>,
    level: Level,
}

impl Origin {
    pub(crate) fn of(line: &Metadata<'_>) -> Self {
        Self::new(line.target(), *line.level())
    }

    fn new(target: &str, level: Level) -> Self {
        let found = LOGGERS.iter().find(|(_, start)| target.starts_with(start));
        let logger = found.map(|(name, _)| *name);
        Self { logger, level }
    }
}

impl Subscription {
    fn wants(&self, line: Origin, is_json: bool) -> bool {
        let level = line
            .logger
            .map_or(self.level.min(Level::WARN), |_| self.level);
        self.is_json == is_json && line.level <= level
    }
}

impl Logs {
    pub(crate) fn new(configured: Level, on_change: impl Fn(Level) + Send + 'static) -> Arc<Self> {
        let state = State {
            configured,
            overrides: BTreeMap::new(),
            monitors: Vec::new(),
            is_closed: false,
        };
        Arc::new(Self {
            state: ArcSwap::from_pointee(state),
            on_change: Mutex::new(Box::new(on_change)),
        })
    }

    /// Whether the node's own log takes the line.
    pub(crate) fn is_logged(&self, line: Origin) -> bool {
        let state = self.state.load();
        let level = line.logger.and_then(|logger| state.overrides.get(logger));
        line.level <= *level.unwrap_or(&state.configured)
    }

    pub(crate) fn is_monitored(&self, line: Origin, is_json: bool) -> bool {
        (self.state.load().monitors.iter()).any(|monitor| monitor.wants(line, is_json))
    }

    /// Sends the formatted line to the monitors that want it.
    pub(crate) fn publish(&self, line: Origin, is_json: bool, text: &[u8]) {
        let (state, text) = (self.state.load(), Bytes::copy_from_slice(text));
        for monitor in state.monitors.iter().filter(|it| it.wants(line, is_json)) {
            if monitor.lines.try_send(text.clone()).is_err() {
                monitor.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Applies the configuration's level to every logger.
    pub(crate) fn configure(&self, level: Level) {
        self.change(|state| (state.configured, state.overrides) = (level, BTreeMap::new()));
    }

    /// Ends every stream, so that the server need not wait for them when it stops.
    pub(crate) fn close(&self) {
        self.change(|state| (state.is_closed, state.monitors) = (true, Vec::new()));
    }

    pub(super) fn configured(&self) -> Level {
        self.state.load().configured
    }

    pub(super) fn levels(&self) -> BTreeMap<&'static str, Level> {
        let state = self.state.load();
        let level = |name| *state.overrides.get(name).unwrap_or(&state.configured);
        LOGGERS.map(|(name, _)| (name, level(name))).into()
    }

    /// `None` reverts them to the configured level.
    pub(super) fn override_levels(
        &self,
        loggers: impl Iterator<Item = &'static str>,
        level: Option<Level>,
    ) {
        self.change(|state| {
            for logger in loggers {
                state.overrides.remove(logger);
                state.overrides.extend(level.map(|level| (logger, level)));
            }
        });
    }

    pub(super) fn monitor(
        self: &Arc<Self>,
        level: Level,
        is_json: bool,
    ) -> Result<Monitor, VaultError> {
        let ((sender, lines), dropped) = (mpsc::channel(BACKLOG_MAX), Arc::default());
        let subscription = Subscription {
            level,
            is_json,
            lines: sender,
            dropped: Arc::clone(&dropped),
        };
        self.change(|state| {
            if state.monitors.len() == MONITORS_MAX {
                return Err(VaultError::TooMany(
                    "this node already streams its log to 16 clients",
                ));
            }
            state
                .monitors
                .extend((!state.is_closed).then_some(subscription));
            Ok(())
        })?;
        Ok(Monitor {
            logs: Arc::clone(self),
            is_json,
            lines,
            dropped,
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let on_change = (self.on_change.lock()).unwrap_or_else(PoisonError::into_inner);
        let mut state = State::clone(&self.state.load());
        let result = change(&mut state);
        let monitored = state.monitors.iter().map(|monitor| monitor.level);
        let levels = monitored.chain(state.overrides.values().copied());
        let most_verbose = levels.fold(state.configured, Level::max);
        self.state.store(Arc::new(state));
        on_change(most_verbose);
        result
    }
}

impl Monitor {
    /// `None` once the server stops.
    pub(super) async fn next(&mut self) -> Option<Bytes> {
        let dropped = match self.lines.is_empty() {
            true => self.dropped.swap(0, Ordering::Relaxed),
            false => 0,
        };
        if dropped == 0 {
            return self.lines.recv().await;
        }
        let message = format!("dropped {dropped} log lines because the client reads too slowly");
        let line = match self.is_json {
            true => {
                serde_json::json!({"level": "WARN", "fields": {"message": message}}).to_string()
            }
            false => format!("WARN {message}"),
        };
        Some((line + "\n").into())
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.lines.close();
        (self.logs).change(|state| state.monitors.retain(|it| !it.lines.is_closed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_does_not_raise_the_level_of_a_library() {
        let logs = Logs::new(Level::INFO, drop);
        logs.override_levels(logs.levels().into_keys(), Some(Level::TRACE));
        let _monitor = logs.monitor(Level::TRACE, false).unwrap();
        for (target, is_own) in [("holdfast::http", true), ("h2::codec", false)] {
            let line = Origin::new(target, Level::DEBUG);
            assert_eq!(
                (logs.is_logged(line), logs.is_monitored(line, false)),
                (is_own, is_own)
            );
        }
    }

    #[tokio::test]
    async fn slow_monitor_is_told_how_many_lines_it_lost() {
        let logs = Logs::new(Level::INFO, drop);
        let mut monitor = logs.monitor(Level::INFO, false).unwrap();
        (0..BACKLOG_MAX + 3)
            .for_each(|_| logs.publish(Origin::new("holdfast", Level::INFO), false, b"x"));
        for _ in 0..BACKLOG_MAX {
            assert_eq!(monitor.next().await.unwrap(), "x");
        }
        assert!(
            monitor
                .next()
                .await
                .unwrap()
                .starts_with(b"WARN dropped 3 ")
        );
        logs.close();
        assert_eq!(monitor.next().await, None);
    }
}
