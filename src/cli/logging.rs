//! Sends log lines to standard error, the log file and the clients of `sys/monitor`.

use std::io::Write;
use std::sync::{Arc, Mutex};

use anyhow::Context;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt, reload};

use super::log_file::LogFile;
use crate::config::{LogFileConfig, LogFormat};
use crate::http::diagnostics::{Logs, Origin, level_named};

/// Starts logging; once a process.
///
/// # Errors
/// Something logs already.
pub fn start(level: &str, format: LogFormat) -> anyhow::Result<Arc<Logs>> {
    start_with_file(level, format, &LogFileConfig::default())
}

/// As [`start`], with a copy of every line in `log_file` if one is configured.
pub fn start_with_file(
    level: &str,
    format: LogFormat,
    file: &LogFileConfig,
) -> anyhow::Result<Arc<Logs>> {
    let writer = if file.path.as_os_str().is_empty() {
        BoxMakeWriter::new(std::io::stderr)
    } else {
        let opened = LogFile::open(file.clone())
            .with_context(|| format!("failed to open log_file {}", file.path.display()))?;
        BoxMakeWriter::new(std::io::stderr.and(Mutex::new(opened)))
    };
    let (most_verbose, handle) = reload::Layer::new(LevelFilter::from(level_of(level)));
    // Reloading also makes `tracing` ask the filters below again, whose verdicts it caches.
    let logs = Logs::new(level_of(level), move |level| drop(handle.reload(level)));
    let layer = |writer, is_json| match is_json {
        false => fmt::layer().with_writer(writer).with_ansi(false).boxed(),
        true => fmt::layer().with_writer(writer).json().boxed(),
    };
    let own = Arc::clone(&logs);
    let filter = filter_fn(move |line| is_fit(line) && own.is_logged(Origin::of(line)));
    let mut layers = vec![
        layer(writer, format == LogFormat::Json)
            .with_filter(filter)
            .boxed(),
    ];
    for is_json in [false, true] {
        let writer = BoxMakeWriter::new(Monitors(Arc::clone(&logs), is_json));
        let logs = Arc::clone(&logs);
        let filter = filter_fn(move |line| logs.is_monitored(Origin::of(line), is_json));
        layers.push(layer(writer, is_json).with_filter(filter).boxed());
    }
    let registry = tracing_subscriber::registry();
    registry.with(most_verbose).with(layers).try_init()?;
    Ok(logs)
}

/// The database's client tells the parameters of statements at its lower
/// levels: they are entries of the vault.
fn is_fit(metadata: &Metadata<'_>) -> bool {
    let tells_parameters = ["tokio_postgres", "postgres"]
        .iter()
        .any(|library| metadata.target().starts_with(library));
    !tells_parameters || *metadata.level() <= Level::WARN
}

pub(super) fn level_of(name: &str) -> Level {
    level_named(name).unwrap_or(Level::INFO)
}

/// The monitors of one format.
struct Monitors(Arc<Logs>, bool);

/// The formatter writes each line in one call.
struct Line<'a>(&'a Monitors, Option<Origin>);

impl<'a> MakeWriter<'a> for Monitors {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line(self, None)
    }

    fn make_writer_for(&'a self, line: &Metadata<'_>) -> Line<'a> {
        Line(self, Some(Origin::of(line)))
    }
}

impl Write for Line<'_> {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        let Monitors(logs, is_json) = self.0;
        self.1
            .inspect(|origin| logs.publish(*origin, *is_json, text));
        Ok(text.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
