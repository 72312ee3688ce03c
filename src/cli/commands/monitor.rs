//! `monitor`: streams one node's log.

use anyhow::{Context, bail};
use http::Method;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::runtime::Handle;

use super::{Call, Command, Outcome};
use crate::cli::flag::Kind::Text;
use crate::cli::flag::{Flag, flag};
use crate::cli::output::write;

pub(super) const LOG: &[Flag] = &[
    flag("log-level", Text, "trace, debug, info, warn or error"),
    flag("log-format", Text, "standard or json [default: standard]"),
];

pub(super) const COMMANDS: &[Command] = &[Command {
    usage: "monitor",
    about: "Stream a node's log, by default at the level info",
    flags: &[LOG],
    run: |call| Handle::current().block_on(monitor(call)),
}];

async fn monitor(call: &Call) -> Outcome {
    let mut log = open(call, "info").await?;
    while let Some(frame) = log.frame().await {
        let frame = frame.context("the connection to the node broke")?;
        write(&frame.into_data().unwrap_or_default())?;
    }
    bail!("the node ended the stream: it was sealed or stopped, or the token lost its access")
}

/// The body of `sys/monitor`, as the flags in [`LOG`] select it.
pub(super) async fn open(call: &Call, default_level: &str) -> anyhow::Result<Incoming> {
    let [level, format] = [("log-level", default_level), ("log-format", "standard")]
        .map(|(name, default)| call.text(name).unwrap_or(default))
        .map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string());
    let path = format!("sys/monitor?log_level={level}&log_format={format}");
    let empty = Empty::new().map_err(|never| match never {}).boxed_unsync();
    let response = call.client.stream(Method::GET, &path, empty, 0).await?;
    if response.status().is_success() {
        return Ok(response.into_body());
    }
    let refused = call.client.data_of(response).await;
    refused.context("GET sys/monitor")?;
    bail!("GET sys/monitor: unexpected response")
}
