//! Makes the drill mode of a storage stanza outlast its node, and keeps a drill's nodes out of
//! other clusters.

use serde_json::{Map, Value};

use super::Members;
use crate::vault::Result;
use crate::vault::storage::Storage;
use crate::vault::storage::outside::{DRILL, DRILL_LEVEL, MARK};

const INTO_PRODUCTION: &str = "this node has drill = true, and that cluster is not in drill mode: \
     point retry_join at the drill's nodes, or remove the setting to join that cluster";
const WITHOUT_SETTING: &str = "that cluster is a drill, and with ha_storage each of its nodes needs \
     drill = true in the storage stanza";

/// Stores the node's fork once that has a leader. The task's state is whether it has done so.
pub(super) async fn maintain(members: &Members, is_kept: &mut bool) -> Result<()> {
    let (storage, leadership) = (&members.storage, members.backend.leadership());
    if !storage.has_drill_setting() || leadership.borrow().leader.is_none() {
        return Ok(());
    }
    if let Some(membership) = members.backend.membership().filter(|_| !*is_kept) {
        membership.keep_fork(membership.fork()).await?;
        *is_kept = true;
    }
    store_mode(storage).await
}

/// On the active node of Raft storage, stores the mode of its stanza for the whole cluster. Other
/// storage may be shared with production, so the mode never enters it.
pub(super) async fn store_mode(storage: &Storage) -> Result<()> {
    let is_due = storage.has_drill_setting() && storage.is_active() && !storage.has_mark(DRILL);
    let may_store = || {
        storage
            .require_level(DRILL_LEVEL, "drill mode")
            .and(storage.refuse_during_restore())
    };
    if !is_due || storage.log().is_err() || may_store().is_err() {
        return Ok(());
    }
    let session = storage.session().await?;
    let mut batch = session.batch();
    batch.put_plain(DRILL, MARK.to_vec());
    batch.begin_removal();
    Ok(storage.commit(batch).await.map(drop)?)
}

/// What a join challenge says of the cluster's mode.
pub(super) fn is_drill(storage: &Storage) -> bool {
    storage.has_drill_setting() || storage.has_mark(DRILL)
}

/// What a joiner requires of the cluster that sends it a challenge.
#[derive(Clone, Copy)]
pub(crate) struct Expectation(Option<bool>);

impl Expectation {
    pub(crate) fn of(storage: &Storage) -> Self {
        let is_drill = storage.has_drill_setting();
        Self((is_drill || storage.is_ha_only()).then_some(is_drill))
    }

    pub(crate) fn check(self, challenge: &Map<String, Value>) -> Result<(), &'static str> {
        match (self.0, challenge.get("drill") == Some(&Value::Bool(true))) {
            (Some(true), false) => Err(INTO_PRODUCTION),
            (Some(false), true) => Err(WITHOUT_SETTING),
            _ => Ok(()),
        }
    }
}
