//! Unified diffs, applied by `git apply`.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

/// Changes to existing files.
#[derive(Clone, Debug, Hash)]
pub struct Patch(pub String);

impl Patch {
    /// The files that it changes, from the root of the workspace.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        let lines = self.0.lines();
        lines.filter_map(|line| line.strip_prefix("+++ b/").map(Path::new))
    }

    /// Fails with git's message if the patch does not apply under `root`.
    pub fn check(&self, root: &Path) -> anyhow::Result<()> {
        self.git_apply(root, "--check")
    }

    /// Changes the files under `root`: all of them or none.
    pub fn apply(&self, root: &Path) -> anyhow::Result<()> {
        self.git_apply(root, "--apply")
    }

    /// The same change with the line numbers and context that it has under `root`.
    pub fn refreshed(&self, root: &Path) -> anyhow::Result<String> {
        let scratch = tempfile::tempdir()?;
        for path in self.paths() {
            for side in ["a", "b"] {
                let copy = scratch.path().join(side).join(path);
                fs::create_dir_all(copy.with_file_name(""))?;
                fs::copy(root.join(path), copy)?;
            }
        }
        self.apply(&scratch.path().join("b"))?;
        let output = git(scratch.path())
            .args(["diff", "--no-index", "--no-prefix", "a", "b"])
            .output()?;
        ensure!(output.status.code() == Some(1), "git diff found no change");
        Ok(String::from_utf8(output.stdout)?
            .split_inclusive('\n')
            .filter(|line| !line.starts_with("diff ") && !line.starts_with("index "))
            .collect())
    }

    /// One line of context must match on each side, so nearby edits break no patch.
    fn git_apply(&self, root: &Path, mode: &str) -> anyhow::Result<()> {
        let mut child = git(root)
            .args(["apply", "-C1", mode])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("run git")?;
        let input = child.stdin.as_mut().context("open git's input")?;
        input.write_all(self.0.as_bytes())?;
        let output = child.wait_with_output()?;
        let message = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", message.trim());
        Ok(())
    }
}

/// Git without a repository: in a subdirectory of one, it can skip files silently.
fn git(directory: &Path) -> Command {
    let mut command = Command::new("git");
    command
        .current_dir(directory)
        .env("GIT_DIR", "/dev/null")
        .env("GIT_CONFIG_GLOBAL", "/dev/null");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_follows_moved_lines_and_applies_once() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let (root, file) = (root.path(), root.path().join("x"));
        fs::write(&file, "new\nchanged\nb\nc\nd\ne\n")?;
        let header = "--- a/x\n+++ b/x\n";
        let patch = Patch(format!("{header}@@ -7,5 +7,5 @@\n a\n b\n-c\n+C\n d\n e\n"));
        patch.check(root)?;
        let hunk = "@@ -1,6 +1,6 @@\n new\n changed\n b\n-c\n+C\n d\n e\n";
        assert_eq!(patch.refreshed(root)?, format!("{header}{hunk}"));
        patch.apply(root)?;
        assert_eq!(fs::read_to_string(file)?, "new\nchanged\nb\nC\nd\ne\n");
        assert!(patch.check(root).is_err());
        Ok(())
    }
}
