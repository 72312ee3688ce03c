//! A copy of the workspace in which mutants are built. Files are written only when
//! they differ, so an unchanged tree is not built again.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;

use super::patch::Patch;

/// What Cargo needs to test the crates under `src` and the simulation.
const SOURCES: [&str; 8] = [
    "Cargo.toml",
    "Cargo.lock",
    "src",
    "jepsen/Cargo.toml",
    "jepsen/plans/sweep.txt",
    "jepsen/scheduler",
    "jepsen/src",
    "jepsen/tests",
];

/// Files by their path from the root of a tree.
pub type Files = BTreeMap<PathBuf, Vec<u8>>;

/// A copy of the workspace on disk.
#[derive(Debug)]
pub struct Tree {
    /// Where it is.
    pub root: PathBuf,
    /// A hash of all files.
    pub fingerprint: u64,
}

impl Tree {
    /// Creates or updates a copy of `source` in `folder`.
    ///
    /// # Errors
    /// A file that cannot be read or written.
    pub fn prepare(source: &Path, folder: &Path) -> anyhow::Result<Self> {
        let root = folder.join("tree");
        let mut wanted = Files::new();
        for path in SOURCES {
            wanted.extend(files_under(source, Path::new(path))?);
        }
        write_files(&root, &wanted)?;
        remove_others(&root, &root, &wanted)?;
        let mut hasher = DefaultHasher::new();
        wanted.hash(&mut hasher);
        let fingerprint = hasher.finish();
        Ok(Self { root, fingerprint })
    }

    /// The command that builds a package's tests and reports in JSON.
    pub fn build_tests(&self, package: &str) -> Command {
        let mut command = Command::new("cargo");
        command
            .args(["test", "--locked", "--no-run", "--profile", "mutants"])
            .args(["--message-format", "json", "--package", package])
            .current_dir(&self.root)
            .env("CARGO_TARGET_DIR", self.root.with_file_name("target"))
            .env("CARGO_INCREMENTAL", "1")
            .stdin(Stdio::null());
        command
    }

    /// Makes a mutant; [`Tree::restore`] undoes it with what this returns.
    ///
    /// # Errors
    /// The patch does not fit, or a file cannot be read or written.
    pub fn mutate(&self, patch: &Patch) -> anyhow::Result<Files> {
        let mut originals = Files::new();
        for path in patch.paths() {
            originals.insert(path.to_owned(), fs::read(self.root.join(path))?);
        }
        patch.apply(&self.root)?;
        Ok(originals)
    }

    /// Puts the files of a mutant back.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn restore(&self, originals: &Files) -> anyhow::Result<()> {
        for (path, bytes) in originals {
            fs::write(self.root.join(path), bytes)?;
        }
        Ok(())
    }

    /// Names of the property tests in a folder.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn properties(&self, folder: &Path) -> anyhow::Result<Vec<String>> {
        let files = files_under(&self.root, folder)?.into_values();
        Ok(files
            .flat_map(|bytes| properties_in(&String::from_utf8_lossy(&bytes)))
            .collect())
    }
}

/// Names of the functions inside `proptest! { … }`.
fn properties_in(text: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut inside = None;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim_start();
        if line.starts_with("proptest! {") {
            inside = Some(indent);
        } else if inside == Some(indent) && line.starts_with('}') {
            inside = None;
        } else if inside.is_some()
            && let Some(rest) = line.strip_prefix("fn ")
        {
            names.extend(rest.split('(').next().map(str::to_owned));
        }
    }
    names
}

/// A folder's files, or the one file.
fn files_under(root: &Path, folder: &Path) -> anyhow::Result<Files> {
    let mut files = BTreeMap::new();
    if root.join(folder).is_file() {
        files.insert(folder.to_owned(), fs::read(root.join(folder))?);
        return Ok(files);
    }
    let mut open = vec![folder.to_owned()];
    while let Some(folder) = open.pop() {
        let path = root.join(&folder);
        for entry in fs::read_dir(&path).with_context(|| path.display().to_string())? {
            let entry = entry?;
            let inside = folder.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                open.push(inside);
            } else {
                files.insert(inside, fs::read(entry.path())?);
            }
        }
    }
    Ok(files)
}

fn write_files(root: &Path, files: &Files) -> anyhow::Result<()> {
    for (path, bytes) in files {
        let path = root.join(path);
        if fs::read(&path).is_ok_and(|present| present == *bytes) {
            continue;
        }
        fs::create_dir_all(path.parent().context("a file lies in a folder")?)?;
        fs::write(&path, bytes).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

fn remove_others(root: &Path, folder: &Path, wanted: &Files) -> anyhow::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let inside = path.strip_prefix(root)?;
        if path.is_dir() {
            remove_others(root, &path, wanted)?;
        } else if !wanted.contains_key(inside) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CI plants no mutant that builds the harness, so it would not notice a missing file.
    #[test]
    fn copy_has_the_files_that_the_harness_includes() {
        let folder = tempfile::tempdir().expect("a folder");
        let tree = Tree::prepare(&super::super::repository(), folder.path()).expect("copies");
        let mut count = 0;
        for (path, bytes) in files_under(&tree.root, Path::new("jepsen/src")).expect("reads") {
            let text = String::from_utf8_lossy(&bytes);
            for rest in text.split("include_str!(\"").skip(1) {
                let name = rest.split('"').next().expect("a name");
                let included = tree.root.join(path.with_file_name(name));
                assert!(included.is_file(), "{} needs {name}", path.display());
                count += 1;
            }
        }
        assert!(0 < count);
    }

    #[test]
    fn properties_are_told_from_other_tests() {
        let text = "fn a() {}\n    proptest! {\n        #[test]\n        fn b(x in 0..1) {\n\
                    \x20       }\n    }\n    fn c() {}\n";
        assert_eq!(properties_in(text), ["b"]);
    }
}
