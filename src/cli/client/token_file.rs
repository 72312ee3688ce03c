//! The file in which `login` stores the token, shared with `bao` and `vault`.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use zeroize::Zeroizing;

use super::variable;
use crate::cli::named_file::Output;

/// Empty if there is no readable file; many requests need no token.
pub fn read() -> Zeroizing<String> {
    let text = path().and_then(|path| holdfast_formats::text::read(path).ok());
    Zeroizing::new(text.unwrap_or_default().trim().to_owned())
}

/// Replaces the file atomically with one of mode 0600, and returns its path.
pub fn write(token: &str) -> anyhow::Result<PathBuf> {
    let path = path().context("cannot store the token: set HOME, or use -no-store")?;
    let replace = || -> std::io::Result<()> {
        let directory = path.parent().unwrap_or(Path::new("."));
        // Any other symbolic link is replaced, so that it cannot divert the token.
        let is_special = |found: std::fs::Metadata| !found.is_file() && !found.is_symlink();
        if ["/dev", "/dev/fd"].map(Path::new).contains(&directory)
            || path.symlink_metadata().is_ok_and(is_special)
        {
            let output = Output::create(&path)?;
            output.file().write_all(token.as_bytes())?;
            return output.finish();
        }
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(token.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        Ok(())
    };
    replace().with_context(|| format!("cannot store the token in {}", path.display()))?;
    Ok(path)
}

fn path() -> Option<PathBuf> {
    variable("TOKEN_PATH").map(PathBuf::from).or_else(|| {
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty())?;
        Some(Path::new(&home).join(".vault-token"))
    })
}
