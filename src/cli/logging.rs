//! Log lines on standard error, at a level that can be changed.

use std::sync::Mutex;

use anyhow::Context;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::{LevelFilter, filter_fn};
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, fmt, reload};

use super::log_file::LogFile;
use crate::config::{LogFileConfig, LogFormat};

/// Changes the level.
pub struct LogLevel(reload::Handle<LevelFilter, Registry>);

/// Starts logging; once a process.
///
/// # Errors
/// Something logs already.
pub fn start(level: &str, format: LogFormat) -> anyhow::Result<LogLevel> {
    start_with_file(level, format, &LogFileConfig::default())
}

/// As [`start`], with a copy of every line in `log_file` if one is configured.
pub fn start_with_file(
    level: &str,
    format: LogFormat,
    file: &LogFileConfig,
) -> anyhow::Result<LogLevel> {
    let writer = if file.path.as_os_str().is_empty() {
        BoxMakeWriter::new(std::io::stderr)
    } else {
        let opened = LogFile::open(file.clone())
            .with_context(|| format!("failed to open log_file {}", file.path.display()))?;
        BoxMakeWriter::new(std::io::stderr.and(Mutex::new(opened)))
    };
    let (filter, handle) = reload::Layer::new(filter(level));
    let lines = match format {
        LogFormat::Standard => fmt::layer().with_writer(writer).with_ansi(false).boxed(),
        LogFormat::Json => fmt::layer().with_writer(writer).json().boxed(),
    };
    tracing_subscriber::registry()
        .with(filter)
        .with(lines.with_filter(filter_fn(is_fit)))
        .try_init()?;
    Ok(LogLevel(handle))
}

/// The database's client tells the parameters of statements at its lower
/// levels: they are entries of the vault.
fn is_fit(metadata: &Metadata<'_>) -> bool {
    let tells_parameters = ["tokio_postgres", "postgres"]
        .iter()
        .any(|library| metadata.target().starts_with(library));
    !tells_parameters || *metadata.level() <= Level::WARN
}

impl LogLevel {
    /// Uses another level from now on.
    pub fn set(&self, level: &str) {
        if self.0.reload(filter(level)).is_ok() {
            tracing::info!(level, "log level set");
        }
    }
}

fn filter(level: &str) -> LevelFilter {
    level.parse().unwrap_or(LevelFilter::INFO)
}
