//! How the tools end: exit codes that a script can tell apart.

use std::process::ExitCode;

/// What a tool found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// Nothing wrong; nothing different.
    Fine,
    /// Something that `wal repair` mends; or two snapshots that differ.
    Notable,
    /// Data is lost or changed.
    Damaged,
    /// The files are another cluster's, node's or life's.
    Foreign,
}

/// For `--help`. 1 and 2 are what errors and wrong arguments give anyway, 3 is
/// a server whose disk failed.
pub(super) const HELP: &str = "\
Exit codes:
  0  valid (diff: the states are equal)
  1  the command failed: for example a wrong path, running server or disk error
  2  invalid arguments
  4  repairable with `wal repair` (diff: the states differ)
  5  corrupt: data is lost or altered; no file was modified
  6  belongs to another cluster, node, or data directory incarnation

A server exits with code 3 after a disk error. It never retries a failed write
or fsync, because the retry can report success although data was lost.";

impl From<Ending> for ExitCode {
    fn from(ending: Ending) -> Self {
        Self::from(match ending {
            Ending::Fine => 0,
            Ending::Notable => 4,
            Ending::Damaged => 5,
            Ending::Foreign => 6,
        })
    }
}

/// Ends a client command with a chosen code. Any other error exits with 2, as in Vault.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Exit {
    pub code: u8,
    /// Empty if the command has already printed its result.
    message: String,
}

impl Exit {
    /// Code 1: the arguments or local input are wrong.
    pub fn local(message: impl std::fmt::Display) -> anyhow::Error {
        let message = format!("{message:#}");
        Self { code: 1, message }.into()
    }

    /// Code 2 without a message: the printed result is negative, such as "sealed".
    pub fn negative() -> anyhow::Error {
        let message = String::new();
        Self { code: 2, message }.into()
    }
}
