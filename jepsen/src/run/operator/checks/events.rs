//! A subscriber that returns with an old cursor learns of every write that its policy lets it
//! see, or else that it must start over.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use super::list;
use crate::client::Client;
use crate::run::operator::machine::Host;
use crate::run::operator::model::State;
use crate::run::operator::runbook::{CLIENT, HIDDEN, Operator, WATCHER};
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

const ROUTE: &str = "/v1/sys/events/subscribe/kv*?prefix=kv/";
const TIMEOUT: Duration = Duration::from_secs(10);

/// A cursor from each earlier check of a cluster, with the writes that the cluster then held.
#[derive(Default)]
pub struct Cursors(Vec<(usize, String, BTreeSet<u64>)>);

impl Cursors {
    pub async fn check(&mut self, operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
        let hosts = Vec::from_iter(operator.hosts(at, State::Up));
        let step = operator.model.now as usize;
        let host = hosts[step % hosts.len()];
        let own = Vec::from_iter(self.0.iter().filter(|it| it.0 == at));
        let attempt = async || {
            // The latest, and one that may be from before a restore or a recovery.
            for (_, cursor, held) in own
                .last()
                .into_iter()
                .chain(own.get(step * 7 % own.len().max(1)))
            {
                resume(host, cursor, held).await?;
            }
            let lines = connect(host, "").await?.context("status 410")?;
            let cursor = lines
                .header("x-holdfast-cursor")
                .context("no cursor")?
                .to_owned();
            Ok((at, cursor, list(host).await?))
        };
        let latest = operator
            .eventually("a node serves no events", attempt)
            .await?;
        self.0.push(latest);
        Ok(())
    }
}

/// `None` if the node says that it cannot resume there.
async fn connect(host: &Host, query: &str) -> anyhow::Result<Option<crate::client::Lines>> {
    let client = Client::new(host.address(), Some(WATCHER), TIMEOUT);
    match client.stream(&format!("{ROUTE}{query}")).await? {
        Ok(lines) => Ok(Some(lines)),
        Err(reply) if reply.status == 410 => Ok(None),
        Err(reply) => bail!("{}: {reply}", host.name),
    }
}

async fn resume(host: &Host, cursor: &str, held: &BTreeSet<u64>) -> anyhow::Result<()> {
    let Some(mut lines) = connect(host, &format!("&after={cursor}")).await? else {
        return Ok(());
    };
    let (present, last) = (list(host).await?, format!("last-{}", fastrand::u64(..)));
    host.call(Request::put(format!("kv/{last}"), json!({"a": 1})).with_token(CLIENT))
        .await?;
    let broken = |claim, what: String| {
        Invariant::Events.broken(claim, format!("{} after {cursor}: {what}", host.name))
    };
    let mut known = held.clone();
    loop {
        let line = tokio::time::timeout(TIMEOUT, lines.next())
            .await?
            .context("the stream ended")?;
        let data = serde_json::from_str::<Value>(&line)?["data"].take();
        let path = data["event"]["metadata"]["path"]
            .as_str()
            .unwrap_or_default();
        let name = path.trim_start_matches("kv/");
        ensure!(
            !name.starts_with(HIDDEN),
            broken("a stream ignores its policy", path.into())
        );
        known.extend(name.parse::<u64>());
        if data["event_type"] == "reset" {
            return Ok(());
        } else if name == last {
            break;
        }
    }
    if let Some(lost) = held.difference(&present).next() {
        bail!(broken(
            "a cursor resumes in another history",
            format!("kv/{lost} is gone")
        ));
    }
    match present
        .difference(&known)
        .find(|it| !it.to_string().starts_with(HIDDEN))
    {
        Some(missed) => bail!(broken(
            "a stream resumes with a gap",
            format!("no event for kv/{missed}")
        )),
        None => Ok(()),
    }
}
