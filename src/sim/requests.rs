//! What a server does between a client's request and its Raft thread.
//!
//! Most writes run as those to a secrets engine do: the handler takes a tentative view,
//! decides on it, and commits in that view's term. If it has nothing to commit, ReadIndex
//! confirms the view afterwards. Every request then waits in the server's batch.
//!
//! A view that was confirmed either way must hold all that any node knew to be committed
//! when the request began.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use holdfast_node::events::{Event as NodeEvent, Output};
use holdfast_storage::sync::oneshot;

use super::agenda::Moment;
use super::application::{Application, Node, State};
use super::clients::{ClientAction, Fate, value_of, write_fate};
use super::coverage::PathMark;
use super::dice::Dice;
use super::tickets::{Answer, Ticket, ticket};
use super::world::{Event, Failure, World};
use crate::types::{EntryPayload, LogIndex, Term};

/// The server's limit on how long its batcher holds a request.
const HOLD_MAX_MICROSECONDS: u64 = 4000;

/// One request at one server.
pub(super) struct Request<A: Application> {
    pub action: ClientAction,
    key: u64,
    pace: Pace,
    /// The index that its view must have reached.
    floor: LogIndex,
    stage: Stage<A>,
}

/// The route and the delays of one request.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub is_tentative: bool,
    handler_microseconds: u64,
    hold_microseconds: u64,
}

enum Stage<A: Application> {
    Reading(Ticket<State<A>>),
    /// With whether it has had to wait.
    Viewing(TentativeView<A>, bool),
    /// The handler runs until that moment.
    Handling(State<A>, Moment),
    /// With the tentative view, if there was one, and whether its term had already ended.
    Committing(Ticket<Output<A::Machine>>, Option<(State<A>, bool)>),
    /// With the result that stands if the tentative view was current.
    Confirming(Ticket<State<A>>, State<A>, ClientAction),
}

/// A server's batch, and the tentative view that it gave out last.
pub(super) struct Held<A: Application> {
    batch: Vec<NodeEvent<A::Machine>>,
    due: Option<Moment>,
    last_view: Option<State<A>>,
}

impl<A: Application> Held<A> {
    pub fn new() -> Self {
        Self {
            batch: Vec::new(),
            due: None,
            last_view: None,
        }
    }
}

type TentativeView<A> = Pin<Box<dyn Future<Output = Option<State<A>>>>>;

impl Pace {
    /// For a request that must succeed.
    pub const DIRECT: Self = Self {
        is_tentative: false,
        handler_microseconds: 0,
        hold_microseconds: 0,
    };

    pub fn draw(dice: &mut Dice) -> Self {
        // A starved handler can outlast an election.
        let handler_max = if dice.percent(4) { 1_500_000 } else { 500 };
        Self {
            is_tentative: dice.percent(75),
            handler_microseconds: dice.below(handler_max),
            hold_microseconds: dice.below(2) * dice.below(HOLD_MAX_MICROSECONDS),
        }
    }
}

impl<A: Application> World<A> {
    /// `None` if the server has no node.
    pub fn begin_request(
        &mut self,
        seat: usize,
        key: u64,
        action: ClientAction,
        pace: Pace,
    ) -> Option<Request<A>> {
        let node = self.servers[seat].node.as_ref()?;
        if let ClientAction::Write(Some(value)) = action {
            self.application.prepare(value, node);
        }
        let tentative = Self::tentative_view(node);
        let mut floor = self.history.highest_commit();
        let stage = match self.write_of(key, action) {
            None => {
                // The linearizability checker holds the store's reads to the writes before them.
                if A::IS_STORE {
                    floor = self.history.shown();
                }
                Stage::Reading(self.read(seat, pace))
            }
            Some(_) if pace.is_tentative => Stage::Viewing(tentative, false),
            Some(write) => Stage::Committing(self.propose(seat, pace, None, write)?, None),
        };
        let mut request = Request {
            action,
            key,
            pace,
            floor,
            stage,
        };
        // On a paused server, this is a handler that resumes before the Raft thread does.
        if matches!(request.stage, Stage::Viewing(..)) {
            self.run_handler(seat, &mut request)?;
        }
        Some(request)
    }

    /// Takes the request's next step, if it can. Returns its fate once there is one.
    ///
    /// # Errors
    /// A stale view was confirmed, or a write was committed in another term than its view's.
    pub fn continue_request(
        &mut self,
        seat: usize,
        operation: usize,
        request: &mut Request<A>,
    ) -> Result<Option<Fate>, Failure> {
        let (view, fate) = match &mut request.stage {
            Stage::Reading(ticket) => match ticket.poll() {
                Some(Answer::Done(view)) => {
                    let store = A::as_store(&view.view);
                    let Some(value) = store.map_or(Some(None), |it| value_of(it, request.key))
                    else {
                        return Ok(Some(Fate::Refused));
                    };
                    self.application.read(operation, &view);
                    (view, Fate::Done(ClientAction::Read(Some(value))))
                }
                answer => return Ok(answer.map(|_| Fate::Refused)),
            },
            Stage::Committing(ticket, tentative) => match (ticket.poll(), tentative.clone()) {
                (None, _) => return Ok(None),
                (Some(Answer::Unknown), _) => return Ok(Some(Fate::Unknown)),
                (Some(Answer::Refused), tentative) => {
                    self.hit_if(tentative.is_some(), PathMark::TentativeRefused);
                    return Ok(Some(Fate::Refused));
                }
                (Some(Answer::Done(_)), Some((it, true))) => return Err(wrong_term(it.meta.term)),
                (Some(Answer::Done(output)), tentative) => {
                    self.application.wrote(operation, request.action, &output)?;
                    let fate = write_fate(request.action, &A::outcome(output));
                    let Some((view, _)) = tentative else {
                        return Ok(Some(fate));
                    };
                    self.coverage.hit_path(PathMark::TentativeCommitted);
                    (view, fate)
                }
            },
            Stage::Confirming(ticket, view, result) => match ticket.poll() {
                Some(Answer::Done(current)) if current.meta.term == view.meta.term => {
                    self.coverage.hit_path(PathMark::TentativeConfirmed);
                    (Arc::clone(view), Fate::Done(*result))
                }
                answer => {
                    let is_discarded = matches!(answer, Some(Answer::Done(_)));
                    self.hit_if(is_discarded, PathMark::TentativeDiscarded);
                    return Ok(answer.map(|_| Fate::Refused));
                }
            },
            Stage::Viewing(..) | Stage::Handling(..) => {
                let is_alive = self.run_handler(seat, request).is_some();
                return Ok((!is_alive).then_some(Fate::Refused));
            }
        };
        let (life, seen) = (self.servers[seat].life(), view.meta.index);
        self.check(seat, |history| history.shows(life, request.floor, seen))?;
        Ok(Some(fate))
    }

    /// Continues a tentative write up to its proposal. `None` if it ends before that.
    fn run_handler(&mut self, seat: usize, request: &mut Request<A>) -> Option<()> {
        let (write, pace) = (self.write_of(request.key, request.action)?, request.pace);
        // A slow handler must not disturb the checks of an idle cluster.
        let node = self.servers[seat].node.as_ref().filter(|_| !self.is_calm)?;
        let context = &mut Context::from_waker(Waker::noop());
        request.stage = match &mut request.stage {
            Stage::Viewing(pending, has_waited) => match pending.as_mut().poll(context) {
                Poll::Pending => {
                    if !std::mem::replace(has_waited, true) {
                        self.coverage.hit_path(PathMark::TentativeWaited);
                        self.request_turn(seat);
                    }
                    return Some(());
                }
                Poll::Ready(None) => {
                    self.hit_if(self.leader() == Some(seat), PathMark::NoTentativeView);
                    Stage::Committing(self.propose(seat, pace, None, write)?, None)
                }
                Poll::Ready(Some(view)) => {
                    let is_stale = view.meta.index < request.floor;
                    self.hit_if(is_stale, PathMark::TentativeStale);
                    // A re-elected leader's first handler has been stalled since its last term.
                    let last = self.servers[seat].held.last_view.replace(Arc::clone(&view));
                    let stalled = last.filter(|it| it.meta.term < view.meta.term);
                    let until = self.now.plus(pace.handler_microseconds);
                    self.serve_at(seat, until);
                    Stage::Handling(stalled.unwrap_or(view), until)
                }
            },
            Stage::Handling(view, until) if *until <= self.now => {
                let (view, status) = (Arc::clone(view), node.status());
                if let Some(result) = result_without_commit(request, &view) {
                    Stage::Confirming(self.read(seat, pace), view, result)
                } else {
                    let term = view.meta.term;
                    let has_ended = term < status.term;
                    let leads_again = has_ended && self.leader() == Some(seat);
                    self.hit_if(leads_again, PathMark::TentativeOutlived);
                    let ticket = self.propose(seat, pace, Some(term), write)?;
                    Stage::Committing(ticket, Some((view, has_ended)))
                }
            }
            _ => return Some(()),
        };
        Some(())
    }

    fn propose(
        &mut self,
        seat: usize,
        pace: Pace,
        term: Option<Term>,
        write: EntryPayload,
    ) -> Option<Ticket<Output<A::Machine>>> {
        let server = &mut self.servers[seat];
        let proposal = server.node.as_ref()?.session.events.proposal(term, write);
        let response = proposal.map(|(mut proposal, response)| {
            proposal.may_forward = !A::IS_STORE && term.is_none();
            server.held.batch.push(NodeEvent::Propose(proposal));
            response
        });
        self.hold(seat, pace);
        Some(ticket(response, |it| it))
    }

    fn read(&mut self, seat: usize, pace: Pace) -> Ticket<State<A>> {
        let (reply, response) = oneshot::channel();
        self.servers[seat].held.batch.push(NodeEvent::Read(reply));
        self.hold(seat, pace);
        ticket(Ok(response), |it| it)
    }

    /// Asks a leader for its view at the commit index, without ReadIndex, when it is first polled.
    fn tentative_view(node: &Node<A>) -> TentativeView<A> {
        let (context, events) = (node.session.context.clone(), node.session.events.clone());
        Box::pin(async move {
            let mut state = context.board.newest();
            let applied = async |index| {
                let response = events.request(|reply| NodeEvent::AwaitApplied(index, reply));
                state = response.await.ok()?.ok()?;
                Some(Arc::clone(&state))
            };
            let view = context.board.tentative(applied).await?;
            assert!(Arc::ptr_eq(&view, &state.view));
            Some(state)
        })
    }

    fn write_of(&self, key: u64, action: ClientAction) -> Option<EntryPayload> {
        Some(match action {
            ClientAction::Read(_) => return None,
            ClientAction::Write(value) => self.application.command(key, None, value),
            ClientAction::Cas { from, to, .. } => self.application.command(key, Some(from), to),
        })
    }

    /// The first request of a batch decides when the batch is sent.
    fn hold(&mut self, seat: usize, pace: Pace) {
        let server = &mut self.servers[seat];
        if server.held.due.is_none() {
            let due = self.now.plus(pace.hold_microseconds);
            server.held.due = Some(due);
            self.serve_at(seat, due);
        }
    }

    fn serve_at(&mut self, seat: usize, at: Moment) {
        let run = self.servers[seat].run;
        self.agenda.add(at, Event::Serve { seat, run });
    }

    pub fn send_batch_if_due(&mut self, seat: usize) {
        let server = &mut self.servers[seat];
        let is_due = server.held.due.is_some_and(|due| due <= self.now);
        let Some(node) = server.node.as_ref().filter(|_| is_due) else {
            return;
        };
        let batch = std::mem::take(&mut server.held.batch);
        server.held.due = None;
        let is_read = |it: &&NodeEvent<_>| matches!(it, NodeEvent::Read(_));
        let reads = batch.iter().filter(is_read).count();
        let writes = batch.len() - reads;
        node.session.events.push_all(batch);
        self.hit_if(1 < reads, PathMark::BatchOfReads);
        self.hit_if(1 < writes, PathMark::BatchOfWrites);
        self.request_turn(seat);
    }

    /// The server's process has ended.
    pub fn lose_batch(&mut self, seat: usize) {
        let held = std::mem::replace(&mut self.servers[seat].held, Held::new());
        self.hit_if(held.due.is_some(), PathMark::BatchLost);
    }

    fn hit_if(&mut self, is_hit: bool, mark: PathMark) {
        if is_hit {
            self.coverage.hit_path(mark);
        }
    }
}

/// A check-and-set that fails on the view, or a delete of what the view does not hold.
fn result_without_commit<A: Application>(
    request: &Request<A>,
    state: &State<A>,
) -> Option<ClientAction> {
    let (value, succeeded) = (value_of(A::as_store(&state.view)?, request.key)?, false);
    match request.action {
        ClientAction::Cas { from, to, .. } if from != value => Some(ClientAction::Cas {
            from,
            to,
            succeeded,
        }),
        ClientAction::Write(None) if value.is_none() => Some(request.action),
        _ => None,
    }
}

fn wrong_term(term: Term) -> Failure {
    Failure {
        kind: "TentativeTerm".to_owned(),
        details: format!("a write on a view of {term:?} was committed in a later term"),
    }
}
