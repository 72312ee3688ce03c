//! `holdfast operator raft snapshot rebuild`: point-in-time recovery without a server.

use std::io::{BufWriter, Write};
use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use holdfast_server::vault::{Point, rebuild_snapshot};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};

use super::meter::bytes;
use crate::cli::named_file::Output;

/// Selects an earlier state.
#[derive(Args, Debug)]
pub(super) struct PointFlags {
    /// The state at this time or age, such as 2026-03-01T12:00:00Z or 10m.
    #[arg(long, value_name = "TIME", conflicts_with = "index")]
    at: Option<String>,
    /// The state at this Raft log index.
    #[arg(long, value_name = "NUMBER")]
    index: Option<String>,
}

/// Flags of `rebuild`.
#[derive(Args, Debug)]
pub struct Rebuild {
    /// Where to write the snapshot, or - for standard output.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The schedule's destination, such as storage_type=local path_prefix=/backups. A value of
    /// @FILE is read from that file.
    #[arg(value_name = "KEY=VALUE", required = true)]
    fields: Vec<String>,
    #[command(flatten)]
    point: PointFlags,
    /// The folder of changes to use, if those of several clusters overlap.
    #[arg(long, value_name = "FOLDER")]
    stream: Option<String>,
}

impl PointFlags {
    fn point(&self) -> anyhow::Result<Option<Point>> {
        Ok(Point::parse(self.at.as_deref(), self.index.as_deref())?)
    }

    /// The query parameter, if any. The server resolves an age, since its clock may differ.
    pub(super) fn query(&self) -> anyhow::Result<Vec<String>> {
        let at = utf8_percent_encode(self.at.as_deref().unwrap_or_default(), NON_ALPHANUMERIC);
        Ok(Vec::from_iter(self.point()?.map(|point| match point {
            Point::Time(_) => format!("at={at}"),
            Point::Index(index) => format!("index={index}"),
        })))
    }
}

pub(super) async fn rebuild(flags: &Rebuild) -> anyhow::Result<()> {
    let mut fields = Map::new();
    for field in &flags.fields {
        // The text may be a credential, so the error does not quote it.
        let (key, value) = field.split_once('=').context("expected KEY=VALUE")?;
        if ["at", "index", "stream"].contains(&key) {
            anyhow::bail!("{key} is a flag: write -{key}");
        }
        let value = match value.strip_prefix('@') {
            Some(path) => std::fs::read_to_string(path).with_context(|| format!("read {path}"))?,
            None => value.to_owned(),
        };
        fields.insert(key.to_owned(), Value::from(value.trim_end()));
    }
    let place = || format!("save to {}", flags.file.display());
    let output = Output::create(&flags.file).with_context(place)?;
    let rebuilt = rebuild_snapshot(fields, flags.point.point()?, flags.stream.as_deref()).await?;
    let writing = move || {
        let prepared = rebuilt.source.prepare()?;
        let (length, mut buffered) = (prepared.bytes, BufWriter::new(output.file()));
        prepared.write_to(&mut buffered)?;
        buffered.flush()?;
        drop(buffered);
        let is_quiet = output.is_standard_error();
        output.finish()?;
        anyhow::Ok((!is_quiet).then_some(length))
    };
    let written = tokio::task::spawn_blocking(writing).await?;
    if let Some(length) = written.with_context(place)? {
        eprintln!(
            "saved {} ({}) at index {}, from the window {}",
            flags.file.display(),
            bytes(length),
            rebuilt.index,
            rebuilt.window
        );
    }
    Ok(())
}
