//! Checks what the simulated clients of one seed were told against the user's model.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_node::StateMachine;

use super::super::client_history::{HistoryError, Model, Request, check};
use super::super::{ClientAction, ClientOperation};
use super::recorded::Applied;

/// The search gives up after this many steps, and the order of the log decides instead.
const STEPS_MAX: u64 = 200_000;

/// A model, without its types. Operations go by their numbers in the clients' history.
pub trait Referee<M: StateMachine> {
    fn wrote(&mut self, operation: usize, output: &M::Output);

    /// The view is at `index`, and `random` chooses what the client asks of it.
    fn read(&mut self, operation: usize, index: u64, random: u64, view: &M::View);

    /// `command` returns the command for a write's random number.
    fn judge(
        &mut self,
        operations: &[Option<ClientOperation>],
        command: &dyn Fn(u64) -> Arc<[u8]>,
        log: &[&Applied<M::Output>],
    ) -> Result<(), HistoryError>;
}

/// A model's first state, and how commands, outputs and views look to it.
pub struct Translation<M: StateMachine, S: Model> {
    pub initial: S,
    pub input: Decode<S::Input>,
    pub output: fn(&M::Output) -> S::Output,
    pub read: Query<M::View, (S::Input, S::Output)>,
}

type Decode<T> = Box<dyn Fn(&[u8]) -> T + Send + Sync>;
type Query<V, T> = Box<dyn Fn(&V, u64) -> T + Send + Sync>;

pub struct Responses<M: StateMachine, S: Model> {
    model: Arc<Translation<M, S>>,
    outputs: BTreeMap<usize, S::Output>,
    /// Each with the index of its view.
    reads: BTreeMap<usize, (u64, Request<S>)>,
}

impl<M: StateMachine, S: Model> Responses<M, S> {
    pub fn new(model: &Arc<Translation<M, S>>) -> Self {
        Self {
            model: Arc::clone(model),
            outputs: BTreeMap::new(),
            reads: BTreeMap::new(),
        }
    }

    /// The model must give the same responses in the order in which the cluster did the work.
    fn judge_in_order(&self, log: &[&Applied<M::Output>]) -> Result<(), HistoryError> {
        let model = &self.model;
        let writes = Vec::from_iter(log.iter().map(|it| {
            let output = it.output.as_ref().map(model.output);
            (it.index, Request::new((model.input)(&it.bytes), output))
        }));
        let mut all = Vec::from_iter(writes.iter().chain(self.reads.values()));
        // The sort is stable, so a read stays after the write at its index.
        all.sort_by_key(|(index, _)| *index);
        let timed = (0..).zip(all).map(|(at, (_, it))| it.at(at, Some(at)));
        check(&model.initial, timed, u64::MAX)
    }
}

impl<M: StateMachine, S: Model> Referee<M> for Responses<M, S> {
    fn wrote(&mut self, operation: usize, output: &M::Output) {
        self.outputs.insert(operation, (self.model.output)(output));
    }

    fn read(&mut self, operation: usize, index: u64, random: u64, view: &M::View) {
        let (input, output) = (self.model.read)(view, random);
        let mut request = Request::new(input, Some(output));
        request.is_read = true;
        self.reads.insert(operation, (index, request));
    }

    fn judge(
        &mut self,
        operations: &[Option<ClientOperation>],
        command: &dyn Fn(u64) -> Arc<[u8]>,
        log: &[&Applied<M::Output>],
    ) -> Result<(), HistoryError> {
        // Each unknown outcome can double the search, so only those stay that the log has room for.
        // Among equal commands the earliest stay, because they can take the place of any later one.
        let mut unclaimed = BTreeMap::<Arc<[u8]>, usize>::new();
        for applied in log {
            *unclaimed.entry(applied.bytes[..].into()).or_default() += 1;
        }
        let all = (0..).zip(operations);
        let mut all = Vec::from_iter(all.filter_map(|(number, it)| Some((number, (*it)?))));
        all.sort_by_key(|(_, it)| it.returned.is_none());
        let mut writes = BTreeMap::new();
        for (number, operation) in &all {
            if let ClientAction::Write(Some(random)) = operation.action {
                let bytes = command(random);
                let left = unclaimed.entry(Arc::clone(&bytes)).or_default();
                if 0 < *left || operation.returned.is_some() {
                    *left = left.saturating_sub(1);
                    // A client that has given up does not see a late response.
                    let output = operation.returned.and(self.outputs.remove(number));
                    writes.insert(number, Request::new((self.model.input)(&bytes), output));
                }
            }
        }
        let timed = all.iter().filter_map(|(number, it)| {
            let read = self.reads.get(number).map(|(_, read)| read);
            Some(writes.get(number).or(read)?.at(it.call, it.returned))
        });
        match check(&self.model.initial, timed, STEPS_MAX) {
            Err(HistoryError::Undecided(_)) => self.judge_in_order(log),
            verdict => verdict,
        }
    }
}
