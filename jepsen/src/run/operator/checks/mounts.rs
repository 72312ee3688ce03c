//! A mount is listed exactly if it serves, and where the operator last put it.

use anyhow::ensure;
use serde_json::json;

use crate::run::operator::model::MOUNTS;
use crate::run::operator::runbook::{Operator, ROOT};
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

pub async fn check(operator: &mut Operator<'_>, at: usize) -> anyhow::Result<()> {
    let expected = operator.cluster(at).stored.data.mount;
    let attempt = async || {
        let host = operator.find_active(at).await?;
        let table = host
            .call(Request::get("sys/mounts").with_token(ROOT))
            .await?;
        let listed = MOUNTS
            .into_iter()
            .find(|it| table["data"][format!("{it}/")].is_object());
        ensure!(
            expected.is_none_or(|it| it == listed),
            "it lists {listed:?} instead of {expected:?}"
        );
        if let Some(mount) = listed {
            host.call(Request::put(format!("{mount}/a"), json!({"a": 1})).with_token(ROOT))
                .await?;
        }
        Ok(listed)
    };
    let (claim, timeout) = ("a mount is missing or unusable", operator.machine.timeout);
    let listed = Invariant::Atomicity.within(timeout, claim, attempt).await?;
    operator.model.clusters[at].stored.data.mount = Some(listed);
    Ok(())
}
