//! Computes the digest from the entries, and compares it with the one that the state carries along.
//! That finds what changes under valid checksums, as through bad memory or a bug in a merge.
//!
//! A merge, a transfer and a backup check what they read too, but only raise a suspicion. This
//! scan of the present state decides.

use std::sync::Arc;

use holdfast_node::health::report::Doubt;

use super::contacts::Contacts;
use crate::node::state::verifications::Verifications;
use crate::physical::verification::Finding;
use crate::snapshot::TableCare;
use crate::store::{Layers, ReadError, Sum, Totals, View};
use crate::types::Pair;

/// What one step reads at full speed. The upkeep takes four steps a second.
const STEP_BYTES: u64 = 64 << 20;
const STEPS_PER_SECOND: u64 = 4;

/// Part of the upkeep.
pub(crate) struct Verifier {
    contacts: Contacts,
    verifications: Arc<Verifications>,
    scan: Option<Scan>,
    /// The scrub's count of rounds when this last followed one.
    rounds: u64,
    /// The restore epoch of the last state that it has scanned.
    scanned_epoch: Option<u64>,
}

type Entries = Box<dyn Iterator<Item = (usize, Result<Pair, ReadError>)> + Send>;

struct Scan {
    view: View,
    /// With the number of their part.
    entries: Entries,
    found: Vec<Totals>,
    cause: Cause,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Scrub,
    Suspicion,
    Request,
}

impl Verifier {
    pub fn new(contacts: Contacts, verifications: &Arc<Verifications>) -> Self {
        Self {
            rounds: contacts.monitor.corruption.scrub().rounds,
            contacts,
            verifications: Arc::clone(verifications),
            scan: None,
            scanned_epoch: None,
        }
    }

    /// `needs_files`: a purge or a short disk waits for replaced tables, which a scan keeps.
    pub fn step(&mut self, state: &View, needs_files: bool) {
        self.choose(state);
        self.scan
            .take_if(|it| it.cause == Cause::Scrub && needs_files);
        let Some(scan) = &mut self.scan else { return };
        let mut bytes_left = match scan.cause {
            Cause::Scrub => self.contacts.settings.scrub_bytes_per_second / STEPS_PER_SECOND + 1,
            _ => STEP_BYTES,
        };
        while 0 < bytes_left {
            match scan.entries.next() {
                Some((part, Ok(pair))) => {
                    scan.found[part].add(&pair, Sum::of(&pair));
                    // A small entry costs more than its bytes.
                    bytes_left = bytes_left.saturating_sub(pair.content().len() as u64 + 128);
                }
                last => return self.conclude(last.is_none()),
            }
        }
    }

    /// Begins a scan if there is a reason that is stronger than that of the present one.
    fn choose(&mut self, state: &View) {
        let requested = self.verifications.take_view();
        let is_busy = self
            .scan
            .as_ref()
            .is_some_and(|it| it.cause != Cause::Scrub);
        let is_inconsistent = self.contacts.directory.verdict.doubt() == Some(Doubt::Inconsistent);
        let rounds = self.contacts.monitor.corruption.scrub().rounds;
        let (view, cause) = match requested {
            Some(view) => (view, Cause::Request),
            None if is_busy => return,
            // A restart or a restore may have ended it.
            None if is_inconsistent && self.scanned_epoch != Some(state.restore_epoch()) => {
                (state.clone(), Cause::Suspicion)
            }
            None if self.contacts.snapshots.files.take_suspicion() && !is_inconsistent => {
                (state.clone(), Cause::Suspicion)
            }
            None if self.scan.is_none() && self.rounds < rounds => (state.clone(), Cause::Scrub),
            None => return,
        };
        let scans = Vec::from_iter(view.parts().map(|part| part.scan()));
        let found = vec![Totals::default(); scans.len()];
        let numbered = scans.into_iter().enumerate();
        let entries = Box::new(numbered.flat_map(|(part, scan)| scan.map(move |it| (part, it))));
        self.rounds = rounds;
        self.scan = Some(Scan {
            view,
            entries,
            found,
            cause,
        });
    }

    /// Lost entries are the healer's concern, and decide nothing here.
    fn conclude(&mut self, is_complete: bool) {
        let Scan {
            view, found, cause, ..
        } = self.scan.take().expect("it has just ended");
        let is_consistent = view
            .parts()
            .map(|part| part.totals())
            .eq(found.iter().copied());
        let (index, verdict) = (view.applied_index(), &self.contacts.directory.verdict);
        self.scanned_epoch = Some(view.restore_epoch());
        let finding = match (is_complete, is_consistent) {
            (false, _) => Finding::Unreadable,
            (true, is_consistent) => {
                match is_consistent {
                    true => verdict.clear(Doubt::Inconsistent),
                    false => verdict.raise(Doubt::Inconsistent, index),
                }
                let digest = found[0].digest;
                Finding::Digest {
                    digest,
                    is_consistent,
                }
            }
        };
        if cause == Cause::Request {
            self.verifications.finish(index, Some(finding));
        }
    }
}

impl Drop for Verifier {
    /// Nothing will finish the scan.
    fn drop(&mut self) {
        if let Some(scan) = self.scan.as_ref().filter(|it| it.cause == Cause::Request) {
            self.verifications.finish(scan.view.applied_index(), None);
        }
    }
}
