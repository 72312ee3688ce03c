//! Request data from arguments, files and standard input.
//!
//! Any argument may be a secret, so errors name its position and never its text.

use std::fs::File;
use std::io;

use anyhow::{Context, bail};
use holdfast_formats::text;
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use crate::cli::ending::Exit;

pub(super) const HELP: &str = "\
DATA is KEY=VALUE, KEY=@FILE, or KEY=- for standard input. A repeated key makes a list.
@FILE or - alone supplies a JSON object. Write a leading @ in a value as \\@.";

/// No server accepts a larger request.
const BYTES_MAX: usize = crate::config::REQUEST_BYTES_CEILING;

type Decode = fn(&[u8]) -> io::Result<Zeroizing<String>>;

/// Parses `DATA` arguments.
pub(super) fn data(arguments: &[String]) -> anyhow::Result<Map<String, Value>> {
    let from_stdin =
        |text: &&String| text.split_once('=').map_or(text.as_str(), |pair| pair.1) == "-";
    if 1 < arguments.iter().filter(from_stdin).count() {
        return Err(Exit::local("only one argument can read standard input"));
    }
    let mut data = Map::new();
    for (position, argument) in (1..).zip(arguments) {
        let added = add(&mut data, argument)
            .with_context(|| format!("Failed to parse K=V data: argument {position}"));
        added.map_err(Exit::local)?;
    }
    Ok(data)
}

/// The text of a file, or of standard input for `None`.
pub(super) fn read(path: Option<&str>, decode: Decode) -> io::Result<String> {
    let bytes = match path {
        Some(path) => text::bytes(File::open(path)?, BYTES_MAX)?,
        None => text::bytes(io::stdin(), BYTES_MAX)?,
    };
    Ok(decode(&bytes)?.to_string())
}

pub(super) fn stdin(decode: Decode) -> anyhow::Result<String> {
    read(None, decode).map_err(|error| Exit::local(format!("read standard input: {error}")))
}

fn add(data: &mut Map<String, Value>, argument: &str) -> anyhow::Result<()> {
    let Some((key, value)) = argument.split_once('=') else {
        match argument {
            "" => return Ok(()),
            _ if argument == "-" || argument.starts_with('@') => {}
            _ => bail!("expected KEY=VALUE, @FILE or -"),
        }
        // Parsing straight into a map would quote a mismatched value in the error.
        match serde_json::from_str(&resolve(argument, text::decode)?).context("invalid JSON")? {
            Value::Object(object) => data.extend(object),
            _ => bail!("expected a JSON object"),
        }
        return Ok(());
    };
    let value = Value::String(resolve(value, text::decode_value)?);
    match data.get_mut(key) {
        Some(Value::Array(values)) => values.push(value),
        Some(first) => *first = Value::Array(vec![first.take(), value]),
        None => drop(data.insert(key.to_owned(), value)),
    }
    Ok(())
}

fn resolve(value: &str, decode: Decode) -> anyhow::Result<String> {
    match value.strip_prefix('@') {
        Some(path) => read(Some(path), decode)
            .context("cannot read the file named after @ (write a literal @ as \\@)"),
        None if value == "-" => stdin(decode),
        None if value.starts_with("\\@") => Ok(value[1..].to_owned()),
        None => Ok(value.to_owned()),
    }
}
