//! A recovered instant holds every write that was acknowledged before it, and none that began
//! after it or failed.

use std::collections::BTreeSet;

use jepsen::store::{Finding, Micros, Op, Outcome, Recording};
use serde::Deserialize;

use super::{Checker, violation};

pub struct PointInTime;

#[derive(Deserialize)]
struct Recovered {
    /// The instant lies between these two.
    before: Micros,
    after: Micros,
    /// Inclusive ranges.
    elements: Vec<[u64; 2]>,
}

impl Checker for PointInTime {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let own = |f: &'static str| {
            let ops = recording.history.iter();
            ops.filter(move |op| op.workload == "point-in-time" && op.f == f)
        };
        let (adds, mut count) = (Vec::from_iter(own("add")), 0);
        for op in own("recover").filter(|op| op.is_ok()) {
            check_instant(op, &adds)?;
            count += 1;
        }
        let is_gap = |op: &&Op| op.error.as_ref().is_some_and(|it| it.contains("window"));
        let gaps = own("recover").filter(is_gap).count();
        let restores = own("restore").filter(|op| op.is_ok()).count();
        Ok((0 < count).then(|| {
            format!(
                "{count} instants among {} writes, {restores} of them restored; {gaps} more were \
                 outside the window",
                adds.len()
            )
        }))
    }
}

fn check_instant(op: &Op, adds: &[&Op]) -> Result<(), Finding> {
    let Ok(recovered) = Recovered::deserialize(&op.value) else {
        return violation("the archived changes are damaged", &[op]);
    };
    let ranges = recovered.elements.iter();
    let mut held: BTreeSet<u64> = ranges.flat_map(|&[first, last]| first..=last).collect();
    for add in adds {
        let is_held = add.value.as_u64().is_some_and(|it| held.remove(&it));
        if !is_held && add.is_ok() && add.end < recovered.before {
            return violation("a recovered instant lacks an earlier write", &[add, op]);
        } else if is_held && (recovered.after < add.start || add.outcome == Outcome::Fail) {
            return violation(
                "a recovered instant holds a later or failed write",
                &[add, op],
            );
        }
    }
    match held.is_empty() {
        true => Ok(()),
        false => violation("a recovered instant holds what no client wrote", &[op]),
    }
}
