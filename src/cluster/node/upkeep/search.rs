//! One pass over a node's losses, which asks each peer in turn until one has them.

use std::collections::BTreeMap;
use std::iter::Peekable;

use super::contacts::Contacts;
use super::message::{ANSWER_BYTES, StorageMessage};
use crate::store::{Layers, Loss, View};
use crate::types::{Millis, Pair};

/// After this many milliseconds without an answer, the next peer is asked.
const ANSWER_WAIT: u64 = 400;
/// Each late answer doubles that, or a slow link would fill up with answers.
const ANSWER_WAIT_MAX: u64 = 12_800;
/// A range can come only from the peer that was just asked, so that one gets more time.
const RANGE_WAIT: u64 = 3000;

pub(super) struct Search {
    losses: Peekable<Box<dyn Iterator<Item = Loss> + Send>>,
    /// Some values, or one range.
    batch: Vec<Loss>,
    /// How many peers were asked for the batch.
    tries: usize,
    /// Identifies the last request.
    id: u64,
    deadline: Millis,
    wait: u64,
    /// Selects a peer. It stays with one that has what it is asked for.
    pub turn: usize,
    pub had_values: bool,
    pub had_ranges: bool,
    /// What peers have in the lost ranges. Only the state's digest can verify it.
    pub found: BTreeMap<String, Pair>,
}

impl Search {
    pub fn new(view: &View, now: Millis, turn: usize) -> Self {
        Self {
            losses: view.losses().peekable(),
            batch: Vec::new(),
            tries: 0,
            // Differs from the ids of earlier searches and runs.
            id: now.0 << 20,
            deadline: now,
            wait: ANSWER_WAIT,
            turn,
            had_values: false,
            had_ranges: false,
            found: BTreeMap::new(),
        }
    }

    /// Sends the next request, if that is due. Returns `false` at the end.
    pub fn step(&mut self, now: Millis, contacts: &Contacts) -> bool {
        if !self.batch.is_empty() && now < self.deadline {
            return true;
        }
        let others = contacts.others();
        self.turn += usize::from(!self.batch.is_empty() && 0 < self.tries);
        if self.batch.is_empty() || others.len() <= self.tries {
            self.take_batch();
        }
        // Without peers it only matters what kinds of losses there are.
        if self.batch.is_empty() || others.is_empty() {
            return !self.had_values && !std::mem::take(&mut self.batch).is_empty();
        }
        (self.id, self.tries) = (self.id + 1, self.tries + 1);
        let (id, key) = (self.id, |loss: &Loss| match loss {
            Loss::Value(key, fingerprint) => Some((key.clone(), fingerprint.sum.0)),
            Loss::Range(..) => None,
        });
        let (request, wait) = match self.batch[0].clone() {
            Loss::Range(first, last) => (
                StorageMessage::GetRange { id, first, last },
                RANGE_WAIT.max(self.wait),
            ),
            Loss::Value(..) => {
                let keys = self.batch.iter().filter_map(key).collect();
                (StorageMessage::GetValues { id, keys }, self.wait)
            }
        };
        self.deadline = Millis(now.0 + wait);
        contacts.send(others[self.turn % others.len()], request);
        true
    }

    /// Takes an answer. The caller heals the values in it.
    pub fn note(
        &mut self,
        view: &View,
        id: u64,
        pairs: &[Pair],
        next: Option<String>,
        is_whole: bool,
    ) {
        if id != self.id {
            self.wait = (2 * self.wait).min(ANSWER_WAIT_MAX);
            return;
        }
        self.deadline = Millis(0);
        if let [Loss::Range(first, _)] = self.batch.as_mut_slice() {
            let lost = pairs
                .iter()
                .filter(|it| view.state().pair(it.key()).is_err());
            self.found
                .extend(lost.map(|it| (it.key().to_owned(), it.clone())));
            match next.filter(|next| *first < *next) {
                // The last peer's word must do, together with that of the others.
                _ if !is_whole && self.tries + 1 < view.membership().members.len() => {}
                Some(next) => (*first, self.tries) = (next, 0),
                None => self.batch.clear(),
            }
        }
        let is_found = |key: &str| pairs.binary_search_by(|it| it.key().cmp(key)).is_ok();
        (self.batch).retain(|loss| !matches!(loss, Loss::Value(key, _) if is_found(key)));
    }

    fn take_batch(&mut self) {
        let size = |loss: &Loss| match loss {
            Loss::Value(key, fingerprint) => key.len() + fingerprint.value_bytes,
            Loss::Range(..) => ANSWER_BYTES + 1,
        };
        (self.batch, self.tries) = (Vec::from_iter(self.losses.next()), 0);
        let mut bytes: usize = self.batch.iter().map(size).sum();
        while let Some(loss) = self.losses.next_if(|it| bytes + size(it) <= ANSWER_BYTES) {
            bytes += size(&loss);
            self.batch.push(loss);
        }
        self.had_values |= matches!(self.batch[..], [Loss::Value(..), ..]);
        self.had_ranges |= matches!(self.batch[..], [Loss::Range(..)]);
    }
}
