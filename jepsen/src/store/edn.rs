//! Exports a history as Jepsen events, so that other checkers can verify a verdict.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde_json::Value;

use super::{Op, Outcome};

pub(super) fn export(directory: &Path, history: &[Op]) -> io::Result<()> {
    let all: Vec<&Op> = history.iter().collect();
    write_events(&directory.join("history.edn"), &all)?;
    let mut registers: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in history.iter().filter(|op| op.is_on_register()) {
        registers.entry(&op.key).or_default().push(op);
    }
    let folder = directory.join("knossos");
    fs::create_dir_all(&folder)?;
    for (key, ops) in registers {
        write_events(&folder.join(format!("{key}.edn")), &ops)?;
    }
    Ok(())
}

fn write_events(path: &Path, ops: &[&Op]) -> io::Result<()> {
    let pair = |op: &&Op| [(op.start, false), (op.end, true)];
    let mut events: Vec<_> = ops
        .iter()
        .flat_map(|op| pair(op).map(|at| (at, *op)))
        .collect();
    events.sort_by_key(|(at, _)| *at);
    // Jepsen retires a process after an indeterminate operation.
    let stride = ops.iter().map(|op| op.process + 1).max().unwrap_or(0);
    let mut processes = BTreeMap::new();
    let mut file = BufWriter::new(File::create(path)?);
    writeln!(file, "[")?;
    for ((time, is_completion), op) in events {
        let kind = match (is_completion, op.outcome) {
            (false, _) => "invoke",
            (true, Outcome::Ok) => "ok",
            (true, Outcome::Fail) => "fail",
            (true, Outcome::Info) => "info",
        };
        let value = match op.f == "read" && kind != "ok" {
            true => "nil".to_owned(),
            // Knossos takes a read of nil to match anything, so an absent register holds 0.
            false => edn(&op.value, if op.is_on_register() { "0" } else { "nil" }),
        };
        let process = processes.entry(op.process).or_insert(op.process);
        let (f, key, nanoseconds) = (&op.f, &op.key, time * 1000);
        writeln!(
            file,
            "{{:process {process}, :type :{kind}, :f :{f}, :key {key:?}, :value {value}, \
             :time {nanoseconds}}}"
        )?;
        if kind == "info" {
            *process += stride;
        }
    }
    writeln!(file, "]")?;
    file.flush()
}

fn edn(value: &Value, null: &str) -> String {
    match value {
        Value::Null => null.to_owned(),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(|item| edn(item, null)).collect();
            format!("[{}]", items.join(" "))
        }
        Value::Object(fields) => {
            let field = |(name, value)| format!(":{name} {}", edn(value, null));
            let fields: Vec<_> = fields.iter().map(field).collect();
            format!("{{{}}}", fields.join(", "))
        }
        scalar => scalar.to_string(),
    }
}
