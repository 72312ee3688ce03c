//! Reads the seal of a server's configuration, for commands that use it without that server.

use std::path::PathBuf;

use anyhow::Context;
use holdfast_server::vault::Wrapper;

use crate::config;

/// The current seal and the disabled one. `paths` may hold only `seal` stanzas.
pub(super) fn read(paths: &[PathBuf]) -> anyhow::Result<(Wrapper, Option<Wrapper>)> {
    const REQUIRED: &str = r#"storage "inmem" {}
        listener "tcp" { address = "127.0.0.1:8200", tls_disable = true }"#;
    let folder = tempfile::tempdir().context("create a directory in TMPDIR")?;
    let required = folder.path().join("required.hcl");
    std::fs::write(&required, REQUIRED).context("write to TMPDIR")?;
    let environment = |name: &str| std::env::var(name).ok();
    let (_, extras) = config::load_with_extras(&[&[required], paths].concat(), &environment, None)?;
    let current = extras.seals.current.context("it has no seal stanza")?;
    Ok((current, extras.seals.disabled))
}
