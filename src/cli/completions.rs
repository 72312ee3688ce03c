//! Completion scripts. clap's know only `--flag`, so `-flag` is added to them.

use clap_complete::Shell;
use regex_lite::Regex;

pub(super) fn script(shell: Shell, mut parser: clap::Command) -> anyhow::Result<String> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut parser, "holdfast", &mut script);
    let mut script = String::from_utf8(script)?;
    let edits: &[(&str, &str)] = match shell {
        Shell::Bash => &[
            (
                r#"^( +)opts=".+"$"#,
                "$0\n${1}[[ $$cur == --* ]] || opts=$${opts//--/-}",
            ),
            (r"^( +)-(-[a-z0-9-]+)\)$", "${1}-${2}|${2})"),
        ],
        Shell::Fish => &[(r"^complete .*? -l (\S+)", "$0 -o $1")],
        Shell::Zsh => &[(r"^('(?:\([^)]*\))?\*?)-(-.*)$", "$0\n${1}${2}")],
        Shell::Elvish => &[(r"^( +cand )-(-.*)$", "$0\n${1}${2}")],
        _ => &[(r"^(.*::new\(')-(-\S+ ')-(-.*)$", "$0\n${1}${2}${3}")],
    };
    for (line, replacement) in edits {
        let line = Regex::new(&format!("(?m){line}"))?;
        script = line.replace_all(&script, *replacement).into_owned();
    }
    Ok(script.trim_end().to_owned())
}
