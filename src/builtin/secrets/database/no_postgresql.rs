//! Stands in for the PostgreSQL driver in a build without it.

use super::config::Config;
use super::connection::{Driver, Failure};

pub(super) async fn open(_: &Config, _: &str) -> Result<Box<dyn Driver>, Failure> {
    Err(
        "PostgreSQL is not in this build: rebuild with --features postgresql"
            .to_owned()
            .into(),
    )
}

pub(super) fn ignored(_: &Config) -> Result<Vec<String>, String> {
    Ok(Vec::new())
}

pub(super) fn scram(_: &str) -> String {
    String::new()
}
