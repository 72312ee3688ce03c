//! What one run of the harness records, and the directory that holds it.
//!
//! ```text
//! run.json          seed, arguments and server version
//! history.jsonl     one client operation per line
//! faults.jsonl      one fault per line
//! samples.jsonl     each node's role, term and membership over time
//! incidents.jsonl   panics, unplanned exits and failures to recover
//! history.edn       the history as Jepsen events
//! knossos/KEY.edn   each register alone, for Knossos's `cas-register` model
//! ```

mod edn;
mod records;

use std::fs::{self, File};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;

use anyhow::Context;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use records::*;

impl Recording {
    /// Writes the recording into an existing directory.
    pub fn save(&self, directory: &Path) -> anyhow::Result<()> {
        let manifest = serde_json::to_vec_pretty(&self.manifest)?;
        fs::write(directory.join("run.json"), manifest)?;
        write_lines(&directory.join("history.jsonl"), &self.history)?;
        write_lines(&directory.join("faults.jsonl"), &self.faults)?;
        write_lines(&directory.join("samples.jsonl"), &self.samples)?;
        write_lines(&directory.join("incidents.jsonl"), &self.incidents)?;
        Ok(edn::export(directory, &self.history)?)
    }

    /// Reads what [`Recording::save`] wrote. An error names the file and line.
    pub fn load(directory: &Path) -> anyhow::Result<Self> {
        let path = directory.join("run.json");
        let context = || format!("read {}", path.display());
        let manifest = fs::read(&path).with_context(context)?;
        let mut recording = Self {
            manifest: serde_json::from_slice(&manifest).with_context(context)?,
            history: read_lines(&directory.join("history.jsonl"))?,
            faults: read_lines(&directory.join("faults.jsonl"))?,
            samples: read_lines(&directory.join("samples.jsonl"))?,
            incidents: read_lines(&directory.join("incidents.jsonl"))?,
        };
        if let Some(index) = recording.history.iter().position(|op| op.end < op.start) {
            anyhow::bail!("history.jsonl, line {}: `end` precedes `start`", index + 1);
        }
        recording.sort();
        Ok(recording)
    }

    /// Establishes the order that the fields promise.
    pub fn sort(&mut self) {
        self.history.sort_by_key(|op| op.start);
        self.faults.sort_by_key(|fault| fault.start);
        self.samples.sort_by_key(|sample| sample.time);
    }
}

impl Op {
    /// Whether it certainly took effect.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.outcome == Outcome::Ok
    }

    /// Whether the server acknowledged that it stored a value.
    #[must_use]
    pub fn is_acknowledged_write(&self) -> bool {
        self.is_ok() && matches!(self.f.as_str(), "write" | "cas" | "add" | "issue")
    }

    /// Whether it addresses a register, with `read`, `write` or `cas`.
    #[must_use]
    pub fn is_on_register(&self) -> bool {
        matches!(self.f.as_str(), "read" | "write" | "cas")
    }
}

fn write_lines<T: Serialize>(path: &Path, records: &[T]) -> anyhow::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for record in records {
        serde_json::to_writer(&mut file, record)?;
        file.write_all(b"\n")?;
    }
    Ok(file.flush()?)
}

fn read_lines<T: DeserializeOwned>(path: &Path) -> anyhow::Result<Vec<T>> {
    let file = File::open(path).with_context(|| format!("read {}", path.display()))?;
    let lines = (1..).zip(BufReader::new(file).lines());
    lines
        .map(|(number, line)| {
            let place = || format!("{}, line {number}", path.display());
            serde_json::from_str(&line.with_context(place)?).with_context(place)
        })
        .collect()
}
