//! Reports a command line that does not parse.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ErrorKind};

use super::commands;

/// The commands of `bao` that Holdfast lacks, and what to do instead.
const ALTERNATIVES: &[(&str, &str)] = &[
    ("agent", "run `bao agent` against this cluster"),
    ("proxy", "run `bao proxy` against this cluster"),
    (
        "pki",
        "use `holdfast write`; see `holdfast path-help MOUNT`",
    ),
    (
        "transit",
        "use `holdfast write`; see `holdfast path-help MOUNT`",
    ),
    (
        "ssh",
        "sign your key with `holdfast write ssh/sign/ROLE`, and then use `ssh` itself",
    ),
    ("namespace", "separate tenants with mounts and policies"),
    (
        "plugin",
        "enable a built-in engine with `holdfast secrets enable`",
    ),
    (
        "version-history",
        "`holdfast operator members` shows each node's version",
    ),
    ("auth help", "use `holdfast path-help auth/MOUNT`"),
    ("policy fmt", "use `bao policy fmt`, which needs no server"),
    ("operator rekey", "use `holdfast operator rotate-keys`"),
    (
        "operator validate-config",
        "use `holdfast operator diagnose`",
    ),
];

/// Vault's client commands exit with 1 here; the server and the tools with 2.
pub(super) fn report(error: &clap::Error, arguments: &[OsString]) -> anyhow::Result<ExitCode> {
    let is_client = commands::is_named_by(arguments);
    let is_given = |name: &str| {
        let mut words = (1..).zip(name.split(' '));
        words.all(|(index, word): (usize, _)| arguments.get(index).is_some_and(|it| it == word))
    };
    let flag = |kind| Some(error.get(kind)?.to_string().replacen("--", "-", 1));
    if let Some((name, advice)) = ALTERNATIVES.iter().find(|(name, _)| is_given(name)) {
        eprintln!("Holdfast has no `{name}` command: {advice}");
    } else if is_client
        && error.kind() == ErrorKind::UnknownArgument
        && let Some(unknown) = flag(ContextKind::InvalidArg)
    {
        eprintln!("flag provided but not defined: {unknown}");
        match flag(ContextKind::SuggestedArg) {
            Some(similar) => eprintln!("Hint: did you mean {similar}?"),
            None => eprintln!("Hint: -help lists the flags, and -- ends them"),
        }
    } else {
        error.print()?;
    }
    Ok(ExitCode::from(if is_client { 1 } else { 2 }))
}
