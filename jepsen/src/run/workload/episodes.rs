//! A workload that consists of many short, independent episodes.
//!
//! One client at a time advances an episode, with a few racing changes. Every node's reader
//! probes it meanwhile and afterwards. An episode ends after a few indeterminate changes,
//! which keeps its history cheap to check.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};

use anyhow::Context;
use async_trait::async_trait;
use fastrand::Rng;
use futures_util::future::join_all;
use jepsen::store::{Outcome, Role};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::{BACKOFF, Client, Counter, Workload};
use crate::client::Reply;
use crate::run::recorder::lock;
use crate::run::request::{Invocation, Request};
use crate::run::testbed::Testbed;

/// Episodes that wait for their next step, at least.
const WAITING: usize = 8;
/// Readers mostly probe this many of the episodes that changed last.
const RECENT: usize = 16;
/// Episodes that each node reads in full after healing.
const AUDITS: u64 = 16;
const PREPARE_ATTEMPTS: usize = 4;

/// A few objects and what happens to them. Its operations all have the same key.
#[async_trait]
pub(super) trait Episode: Send + Sync + Sized + 'static {
    /// What all episodes share.
    type Setting: Send + Sync;

    /// How many clients may make changes at once. The others only probe meanwhile. At most
    /// a quarter of them begin episodes, which often fails halfway under faults.
    const WRITERS_MAX: usize = Semaphore::MAX_PERMITS;

    /// See [`Workload::solo_steps`].
    const SOLO_STEPS: usize = 0;

    /// Creates mounts and policies, before any fault.
    async fn set_up(bed: &Testbed) -> anyhow::Result<Self::Setting>;

    /// Creates the objects; `None` if a request failed.
    async fn begin(setting: &Self::Setting, client: &mut Client, key: String) -> Option<Self>;

    /// Makes the changes of step number `step`.
    async fn advance(&self, client: &mut Client, step: usize) -> Progress;

    /// Reads some part of the state through a node.
    async fn probe(&self, client: &Client, node: usize, rng: Rng);

    /// Reads all of the state through the client's node; `None` if a read failed.
    async fn audit(&self, client: &Client) -> Option<()>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    More,
    Done,
    /// A change may still take effect, or may be half done.
    InDoubt,
}

pub(super) struct Episodes<E: Episode> {
    setting: OnceLock<E::Setting>,
    begun: Counter,
    writers: Semaphore,
    beginners: Semaphore,
    lists: Mutex<Lists<E>>,
}

struct Lists<E> {
    /// With the number of the next step. The last one changed last.
    waiting: Vec<(Arc<E>, usize)>,
    recent: VecDeque<Arc<E>>,
    in_doubt: Vec<Arc<E>>,
    all: Vec<Arc<E>>,
}

#[async_trait]
impl<E: Episode> Workload for Episodes<E> {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        let setting = E::set_up(bed).await?;
        self.setting.set(setting).ok().context("set up twice")
    }

    /// A slow cluster may finish few new episodes once the faults have begun.
    async fn warm_up(&self, client: &mut Client) {
        for _ in 0..WAITING + 4 {
            let begun = self.begin(client).await;
            lock(&self.lists).waiting.extend(begun.map(|it| (it, 0)));
        }
    }

    fn solo_steps(&self) -> usize {
        E::SOLO_STEPS
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        // Most writers are stuck on a deposed leader, so the other nodes' readers step in.
        let is_contested = client.deposed().is_some_and(|node| node != client.home);
        let turn = (is_contested || !client.is_reader()).then(|| self.writers.try_acquire().ok());
        let turn = turn.flatten();
        if turn.is_none() {
            let Some(episode) = self.pick(&mut client.rng) else {
                tokio::time::sleep(BACKOFF).await;
                return Ok(());
            };
            let rng = client.rng.fork();
            episode.probe(client, client.home, rng).await;
            return Ok(());
        }
        let Some((episode, step)) = self.resume_or_begin(client, is_contested).await else {
            drop(turn);
            tokio::time::sleep(BACKOFF).await;
            return Ok(());
        };
        // Abandoned changes end an episode early, so they are rarer than in other workloads.
        client.is_patient |= client.rng.u8(..4) != 0;
        // Each probe fills a node's caches, and then repeats to find them stale.
        let probes = [client.target(), client.target()].map(|node| (node, client.rng.fork()));
        if !is_contested && client.rng.bool() {
            let (node, rng) = probes[0].clone();
            episode.probe(client, node, rng).await;
        }
        let progress = episode.advance(client, step).await;
        drop(turn);
        join_all(probes.map(|(node, rng)| episode.probe(client, node, rng))).await;
        let mut lists = lock(&self.lists);
        match progress {
            Progress::More => lists.waiting.push((episode, step + 1)),
            Progress::InDoubt => lists.in_doubt.push(episode),
            Progress::Done => {}
        }
        Ok(())
    }

    fn objects(&self) -> u64 {
        AUDITS.min(lock(&self.lists).all.len() as u64)
    }

    /// The nodes share out the episodes that are in doubt, and sample the others.
    async fn final_read(&self, client: &Client, object: u64) -> Option<()> {
        let position = object as usize * client.bed.nodes.len() + client.home;
        let episode = {
            let lists = lock(&self.lists);
            let sample = Rng::with_seed(position as u64).choice(&lists.all);
            let in_doubt = lists.in_doubt.iter().rev().nth(position);
            Arc::clone(in_doubt.filter(|_| object < AUDITS * 3 / 4).or(sample)?)
        };
        episode.audit(client).await
    }
}

impl<E: Episode> Episodes<E> {
    pub fn shared() -> Arc<dyn Workload> {
        Arc::new(Self {
            setting: OnceLock::new(),
            begun: Counter::default(),
            writers: Semaphore::new(E::WRITERS_MAX),
            beginners: Semaphore::new(E::WRITERS_MAX / 4),
            lists: Mutex::new(Lists {
                waiting: Vec::new(),
                recent: VecDeque::new(),
                in_doubt: Vec::new(),
                all: Vec::new(),
            }),
        })
    }

    /// While two leaders are in office, it prefers a new episode, which the old one lacks.
    async fn resume_or_begin(
        &self,
        client: &mut Client,
        is_contested: bool,
    ) -> Option<(Arc<E>, usize)> {
        // Most steps follow each other closely, but some episodes wait through several faults.
        let depth = client.rng.u32(..).trailing_ones() as usize;
        let is_short = is_contested || lock(&self.lists).waiting.len() < WAITING;
        let (episode, step) = match self.beginners.try_acquire().ok().filter(|_| is_short) {
            Some(_turn) => (self.begin(client).await?, 0),
            None => {
                let waiting = &mut lock(&self.lists).waiting;
                let last = waiting.len().checked_sub(1)?;
                waiting.remove(last.saturating_sub(depth))
            }
        };
        let recent = &mut lock(&self.lists).recent;
        recent.push_front(Arc::clone(&episode));
        recent.truncate(RECENT);
        Some((episode, step))
    }

    async fn begin(&self, client: &mut Client) -> Option<Arc<E>> {
        client.is_patient = true;
        let key = client.key(self.begun.next());
        let episode = Arc::new(E::begin(self.setting.get()?, client, key).await?);
        lock(&self.lists).all.push(Arc::clone(&episode));
        Some(episode)
    }

    fn pick(&self, rng: &mut Rng) -> Option<Arc<E>> {
        let lists = lock(&self.lists);
        let episode = match rng.u8(..8) {
            0 => rng.choice(&lists.all),
            1 => rng.choice(lists.all.iter().rev().take(4 * RECENT)),
            2 => rng.choice(lists.in_doubt.iter().rev().take(RECENT)),
            _ => None,
        };
        episode.or_else(|| rng.choice(&lists.recent)).cloned()
    }
}

impl Progress {
    /// After a step whose changes had these outcomes.
    pub fn after(outcomes: &[Outcome], is_last: bool) -> Self {
        match (outcomes.contains(&Outcome::Info), is_last) {
            (true, _) => Self::InDoubt,
            (false, true) => Self::Done,
            (false, false) => Self::More,
        }
    }
}

impl Client {
    /// A node for the next request. Often it is a leader that has been replaced and does
    /// not know it yet, because that node runs writes on a stale view.
    pub(super) fn target(&mut self) -> usize {
        let deposed = self.deposed().filter(|_| self.rng.bool());
        deposed.unwrap_or_else(|| self.any_node())
    }

    fn deposed(&self) -> Option<usize> {
        self.bed.all().find(|&node| self.is_deposed(node))
    }

    fn is_deposed(&self, node: usize) -> bool {
        self.bed.nodes[node].role().0 == Role::Leader && self.bed.leader() != Some(node)
    }

    /// As [`Client::begin`], but does not wait long for a deposed leader.
    pub(super) fn begin_at(&self, node: usize, f: &str, key: &str) -> Invocation<'_> {
        let is_patient = self.is_patient && !self.is_deposed(node);
        self.begin(node, f, key).patient(is_patient)
    }

    /// Sends a request that creates an episode's objects, and returns the response's body.
    /// Repeats it after a refusal, which is certain to have had no effect.
    pub(super) async fn prepare(&self, key: &str, request: Request) -> Option<Value> {
        for _ in 0..PREPARE_ATTEMPTS {
            let mut op = self.begin(self.home, "prepare", key);
            match (op.send(request.clone()).await, op.outcome()) {
                (Some(reply), Outcome::Ok) => return Some(reply.json()),
                (Some(_), Outcome::Fail) if self.bed.nodes[self.home].is_serving() => drop(op),
                _ => return None,
            }
            tokio::time::sleep(3 * BACKOFF).await;
        }
        None
    }

    /// Records `call`, which names its function in the field `f`, with the result that
    /// `interpret` finds in the response. Without one, the status decides the outcome.
    pub(super) async fn perform(
        &self,
        node: usize,
        key: &str,
        call: impl Serialize,
        request: Request,
        interpret: impl FnOnce(&Reply) -> Option<Value>,
    ) -> Outcome {
        let mut value = json!(call);
        let op = self.begin_at(node, value["f"].as_str().unwrap_or_default(), key);
        let mut op = op.with(value.clone());
        let Some(result) = op.send(request).await.as_ref().and_then(interpret) else {
            return op.outcome();
        };
        value["result"] = result;
        op.succeed(value);
        Outcome::Ok
    }
}
