//! Sends the simulated clients' writes through sessions, and repeats some.
//!
//! A write is named by its random number. It may open a session, make a new request, or repeat a
//! recent one. For a model, all attempts of a request are one operation.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_node::RequestId;
use holdfast_node::envelope::Envelope;

use super::super::{ClientAction, ClientOperation, Dice};

/// Clients use the newest sessions, and repeat the newest requests.
const RECENT: usize = 6;
/// It is small, so that the cluster evicts sessions that are still in use.
const CAPACITY: u32 = 5;
const OPEN_PERCENT: u64 = 5;
const REPEAT_PERCENT: u64 = 25;

#[derive(Default)]
pub struct Clients {
    /// The next id of each session.
    sessions: Vec<RequestId>,
    /// The first write of each request.
    requests: Vec<u64>,
    /// Each write's entry, and the first write of its request, unless it opens a session.
    writes: BTreeMap<u64, (Arc<[u8]>, Option<u64>)>,
    /// The writes that the application did not see.
    refused: Vec<u64>,
}

impl Clients {
    /// `command` makes the application's command, if the write is a new request.
    pub fn entry(&mut self, write: u64, command: impl FnOnce() -> Arc<[u8]>) -> Arc<[u8]> {
        if !self.writes.contains_key(&write) {
            let mut dice = Dice::new(write, 8);
            let (is_open, is_repeat) = (dice.percent(OPEN_PERCENT), dice.percent(REPEAT_PERCENT));
            let mut recent = |count: usize| count - 1 - dice.index(count.min(RECENT));
            let chosen = if self.sessions.len() < 2 || is_open {
                (
                    Envelope::OpenSession {
                        capacity: CAPACITY,
                        nonce: write as u32,
                    }
                    .encode(),
                    None,
                )
            } else if is_repeat && !self.requests.is_empty() {
                self.writes[&self.requests[recent(self.requests.len())]].clone()
            } else {
                let position = recent(self.sessions.len());
                let id = self.sessions[position];
                self.sessions[position] = id.next();
                self.requests.push(write);
                (Envelope::Request(id, &command()).encode(), Some(write))
            };
            self.writes.insert(write, chosen);
        }
        Arc::clone(&self.writes[&write].0)
    }

    pub fn opened(&mut self, first: RequestId) {
        self.sessions.push(first);
    }

    pub fn refused(&mut self, write: u64) {
        self.refused.push(write);
    }

    /// The first write of the request that `write` belongs to.
    pub fn request_of(&self, write: u64) -> Option<u64> {
        self.writes.get(&write)?.1
    }

    /// Leaves one operation for each request: from its first call to its first response.
    pub fn merge(&self, operations: &mut [Option<ClientOperation>]) {
        let mut kept = BTreeMap::<u64, (usize, ClientOperation)>::new();
        for (number, slot) in operations.iter_mut().enumerate() {
            let Some(
                mut attempt @ ClientOperation {
                    action: ClientAction::Write(Some(write)),
                    ..
                },
            ) = *slot
            else {
                continue;
            };
            *slot = None;
            let Some(request) = self
                .request_of(write)
                .filter(|_| !self.refused.contains(&write))
            else {
                continue;
            };
            attempt.action = ClientAction::Write(Some(request));
            let first = kept.entry(request).or_insert((number, attempt));
            let end = |it: &ClientOperation| it.returned.unwrap_or(u64::MAX);
            if end(&attempt) < end(&first.1) {
                *first = (
                    number,
                    ClientOperation {
                        call: first.1.call,
                        ..attempt
                    },
                );
            }
        }
        for (number, operation) in kept.into_values() {
            operations[number] = Some(operation);
        }
    }
}
