//! The files of the repository.

use std::fs;
use std::path::{Path, PathBuf};

/// A text file: its path from the top of the repository, with `/`, and text.
pub struct TextFile {
    /// E.g. `src/consensus/raft/mod.rs`.
    pub path: String,
    /// All of it.
    pub text: String,
}

/// Folders that are built, downloaded or not ours.
const FOREIGN: [&str; 6] = [
    "target",
    ".git",
    ".venv",
    "__pycache__",
    "corpus",
    "proptest-regressions",
];

/// Top of the repository.
pub fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Every text file under `folder` ending in `suffix`, in order of path.
/// Panics if there is none: a rule that matches no file checks nothing.
pub fn under(folder: &str, suffix: &str) -> Vec<TextFile> {
    let mut files = Vec::new();
    collect(&root().join(folder), suffix, &mut files);
    assert!(!files.is_empty(), "no file matches {folder}/**/*{suffix}");
    files.sort_by(|left, right| left.path.cmp(&right.path));
    files
}

/// Panics unless each prefix begins the path of a Rust file under `src`.
pub fn assert_matched(prefixes: &[&str]) {
    let files = under("src", ".rs");
    for prefix in prefixes {
        let is_matched = files.iter().any(|file| file.path.starts_with(prefix));
        assert!(is_matched, "no file matches {prefix}");
    }
}

#[test]
#[should_panic(expected = "no file matches")]
fn rule_for_an_absent_folder_fails() {
    under("src/absent", ".rs");
}

#[test]
#[should_panic(expected = "no file matches")]
fn rule_for_an_absent_prefix_fails() {
    assert_matched(&["src/lib", "src/absent"]);
}

fn collect(folder: &Path, suffix: &str, files: &mut Vec<TextFile>) {
    let Ok(entries) = fs::read_dir(folder) else {
        return;
    };
    for entry in entries {
        let path = entry
            .expect("a folder of the repository is readable")
            .path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if FOREIGN.contains(&name.as_ref()) {
            continue; // `.git` is a file in a worktree
        }
        if path.is_dir() {
            collect(&path, suffix, files);
        } else if name.ends_with(suffix) {
            // What is no UTF-8 is no text.
            if let Ok(text) = fs::read_to_string(&path) {
                let path = path
                    .strip_prefix(root())
                    .expect("it was found below the root");
                let path = path.to_string_lossy().replace('\\', "/");
                files.push(TextFile { path, text });
            }
        }
    }
}

mod paths_of_one_machine {
    use super::TextFile;

    /// Written in two halves, or this file would violate its own rule.
    const PREFIXES: [&str; 3] = [
        concat!("/wo", "rk/"),
        concat!("/ro", "ot/"),
        concat!("/ho", "me/"),
    ];

    fn violations(files: &[TextFile]) -> Vec<String> {
        let mut violations = Vec::new();
        for file in files {
            for (number, line) in file.text.lines().enumerate() {
                if PREFIXES.iter().any(|prefix| begins(line, prefix)) {
                    violations.push(format!("{}:{}: {}", file.path, number + 1, line.trim()));
                }
            }
        }
        violations
    }

    /// Whether a path begins so; in the middle of one it is another folder.
    fn begins(line: &str, prefix: &str) -> bool {
        let within =
            |before: &str| before.ends_with(|last: char| last.is_alphanumeric() || last == '}');
        let mut places = line.match_indices(prefix);
        places.any(|(place, _)| !within(&line[..place]))
    }

    #[test]
    fn no_file_names_a_path_of_one_machine() {
        crate::assert_none("paths of one machine", &violations(&super::under("", "")));
    }

    #[test]
    fn planted_path_is_found() {
        let planted = TextFile {
            path: "README.md".into(),
            text: format!("fine\nsee {}x\nnot sys{}\n", PREFIXES[0], PREFIXES[1]),
        };
        assert_eq!(violations(&[planted]).len(), 1);
    }
}
