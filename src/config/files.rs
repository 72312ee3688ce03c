//! The only part of `config` that touches the file system.

use std::path::{Path, PathBuf};

use holdfast_formats::text;
use zeroize::Zeroizing;

use super::draft::Draft;
use super::{Config, ConfigError, Extras};
use crate::hcl::{Entry, FILE_BYTES_MAX, SyntaxError, parse};

/// Reads files and folders (`*.hcl`, `*.json`, sorted by name), later ones
/// over earlier ones, and the environment over all. `flag_level` is a log
/// level from the command line, which wins over the environment.
///
/// # Errors
/// See [`ConfigError`]; nothing is partly used.
pub fn load(
    paths: &[PathBuf],
    environment: &dyn Fn(&str) -> Option<String>,
    flag_level: Option<&str>,
) -> Result<Config, ConfigError> {
    let (config, _) = load_with_extras(paths, environment, flag_level)?;
    match config.listeners.is_empty() {
        true => Err(super::draft::no_listener()),
        false => Ok(config),
    }
}

/// As [`load`], with the settings that [`Config`] has no field for. All listeners
/// may be Unix sockets, in which case `Config::listeners` is empty.
pub(crate) fn load_with_extras(
    paths: &[PathBuf],
    environment: &dyn Fn(&str) -> Option<String>,
    flag_level: Option<&str>,
) -> Result<(Config, Extras), ConfigError> {
    let mut draft = Draft::default();
    let mut files = 0;
    for path in paths {
        for file in expand(path)? {
            draft.add(&file, &entries(&file)?)?;
            files += 1;
        }
    }
    if files == 0 {
        let reason = "no configuration file: pass -config=PATH, or use -dev";
        return Err(ConfigError::Incomplete(reason.into()));
    }
    // A misspelled key is the likeliest reason why something is missing.
    let hints: String = draft
        .notes
        .iter()
        .take(3)
        .flat_map(|note| ["; ", note])
        .collect();
    draft
        .resolve(environment, flag_level)
        .map_err(|error| match error {
            ConfigError::Incomplete(text) => ConfigError::Incomplete(text + &hints),
            other => other,
        })
}

/// Applies the files at `paths`, if there are any, to the `defaults` of a development server.
pub(crate) fn load_for_dev(
    mut defaults: Config,
    paths: &[PathBuf],
    environment: &dyn Fn(&str) -> Option<String>,
    flag_level: Option<&str>,
) -> Result<(Config, Extras), ConfigError> {
    // A development server prints its keys, so it must never open a real node's data or seal.
    const OWN: [&str; 7] = [
        "backend",
        "cluster_addr",
        "ha_backend",
        "ha_storage",
        "seal",
        "service_registration",
        "storage",
    ];
    // The configuration of a real node also names its ports, its files and its backups.
    const OUTSIDE: [&str; 5] = ["audit", "initialize", "listener", "log_file", "pid_file"];
    let mut files = Vec::new();
    for path in paths {
        for file in expand(path)? {
            files.push((entries(&file)?, file));
        }
    }
    let is_among = |keys: &[&str], it: &Entry| keys.contains(&it.key.to_ascii_lowercase().as_str());
    let is_real = (files.iter().flat_map(|it| &it.0))
        .any(|it| is_among(&["backend", "storage"], it) && it.labels != ["inmem"]);
    let (mut draft, reason) = (
        Draft::for_dev(&defaults),
        " whose configuration has storage",
    );
    for (mut entries, file) in files {
        for (keys, reason) in [
            (&OWN[..], ""),
            (if is_real { &OUTSIDE } else { &[] }, reason),
        ] {
            for Entry { key, .. } in entries.extract_if(.., |it| is_among(keys, it)) {
                let warning = format!("{key} has no effect on a development server{reason}");
                defaults.warnings.push(warning);
            }
        }
        draft.add(&file, &entries)?;
    }
    let environment = |name: &str| environment(name).filter(|_| !name.contains("SEAL"));
    draft.resolve_for_dev(defaults, &environment, flag_level)
}

/// What one file says.
pub(super) fn entries(file: &Path) -> Result<Vec<Entry>, ConfigError> {
    parse(&read(file)?).map_err(|SyntaxError { line, reason }| ConfigError::Syntax {
        file: file.to_owned(),
        line,
        reason,
    })
}

fn expand(path: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    let unreadable = |error: std::io::Error| ConfigError::Unreadable {
        path: path.to_owned(),
        reason: error.to_string(),
    };
    if !std::fs::metadata(path).map_err(unreadable)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path).map_err(unreadable)? {
        let file = entry.map_err(unreadable)?.path();
        let suits = matches!(
            file.extension().and_then(|extension| extension.to_str()),
            Some("hcl" | "json")
        );
        if suits && file.is_file() {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

fn read(path: &Path) -> Result<Zeroizing<String>, ConfigError> {
    let bytes = std::fs::File::open(path).and_then(|file| text::bytes(file, FILE_BYTES_MAX));
    let text = bytes.and_then(|bytes| text::decode_hcl(&bytes));
    text.map_err(|error| ConfigError::Unreadable {
        path: path.to_owned(),
        reason: error.to_string(),
    })
}
