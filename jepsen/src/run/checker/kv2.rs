//! A KV version 2 secret is linearizable as a whole: its versions, their deletion, its
//! metadata and its place in a listing.

use std::collections::{BTreeMap, BTreeSet};

use jepsen::store::{Finding, Recording};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::model::{self, Model};
use super::{Checker, REFUSED, each_key};

/// The server's `max_versions` when none is set.
const VERSIONS_DEFAULT: u64 = 10;

pub struct Kv2;

impl Checker for Kv2 {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        each_key(recording, |op| op.workload == "kv2", model::check::<Secret>)
    }
}

/// A request about one secret. Data and custom metadata are sets of fields with unique names.
#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "kebab-case")]
pub enum Call {
    Put {
        field: u64,
        cas: Option<u64>,
    },
    Patch {
        field: u64,
    },
    DeleteLatest,
    Delete {
        versions: Vec<u64>,
    },
    Undelete {
        versions: Vec<u64>,
    },
    Destroy {
        versions: Vec<u64>,
    },
    PutMetadata {
        field: u64,
    },
    PatchMetadata {
        field: u64,
    },
    LimitVersions {
        max: u64,
    },
    DeleteMetadata,
    /// Version 0 is the latest.
    Get {
        version: u64,
    },
    GetMetadata,
    List,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Secret {
    exists: bool,
    current: u64,
    versions: BTreeMap<u64, (Status, BTreeSet<u64>)>,
    custom: BTreeSet<u64>,
    max_versions: u64,
    metadata_version: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Live,
    Deleted,
    Destroyed,
}

impl Model for Secret {
    type Call = Call;

    fn is_read(call: &Call) -> bool {
        matches!(call, Call::Get { .. } | Call::GetMetadata | Call::List)
    }

    fn apply(&mut self, call: &Call) -> Value {
        match *call {
            Call::Put { cas: Some(cas), .. } if cas != self.current => return json!(REFUSED),
            Call::Put { field, .. } => return self.add_version([field].into()),
            Call::Patch { field } => {
                return match self.versions.get(&self.current) {
                    Some((Status::Live, fields)) => self.add_version(fields | &[field].into()),
                    _ => json!(REFUSED),
                };
            }
            Call::DeleteLatest => self.mark(&[self.current], Status::Deleted),
            Call::Delete { ref versions } => self.mark(versions, Status::Deleted),
            Call::Undelete { ref versions } => self.mark(versions, Status::Live),
            Call::Destroy { ref versions } => self.mark(versions, Status::Destroyed),
            Call::PutMetadata { field } => self.edit_metadata().custom = [field].into(),
            Call::PatchMetadata { .. } if !self.exists => return json!(REFUSED),
            Call::PatchMetadata { field } => _ = self.edit_metadata().custom.insert(field),
            Call::LimitVersions { max } => self.edit_metadata().max_versions = max,
            Call::DeleteMetadata => *self = Self::default(),
            Call::Get { version: 0 } => return self.version(self.current),
            Call::Get { version } => return self.version(version),
            Call::GetMetadata => return json!(self.exists.then(|| self.metadata())),
            Call::List => return json!(self.exists),
        }
        Value::Null
    }
}

impl Secret {
    fn add_version(&mut self, fields: BTreeSet<u64>) -> Value {
        let kept = match self.max_versions {
            0 => VERSIONS_DEFAULT,
            max => max,
        };
        (self.exists, self.current) = (true, self.current + 1);
        self.versions.insert(self.current, (Status::Live, fields));
        self.versions.retain(|it, _| self.current < it + kept);
        json!(self.current)
    }

    fn mark(&mut self, numbers: &[u64], new: Status) {
        for (number, (status, _)) in &mut self.versions {
            if numbers.contains(number) && *status != Status::Destroyed {
                *status = new;
            }
        }
    }

    fn edit_metadata(&mut self) -> &mut Self {
        self.exists = true;
        self.metadata_version += 1;
        self
    }

    fn version(&self, number: u64) -> Value {
        json!(self.versions.get(&number).map(|(status, fields)| json!({
            "version": number,
            "status": status,
            "fields": (*status == Status::Live).then_some(fields),
            "custom": self.custom,
        })))
    }

    fn metadata(&self) -> Value {
        let statuses = self.versions.iter().map(|(number, it)| (number, it.0));
        json!({
            "current": self.current,
            "versions": Vec::from_iter(statuses),
            "custom": self.custom,
            "max_versions": self.max_versions,
            "metadata_version": self.metadata_version,
        })
    }
}
