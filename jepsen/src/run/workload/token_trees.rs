//! Grows small trees of tokens, and races creation, renewal, expiry and revocation in them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use fastrand::Rng;
use futures_util::future::join_all;
use jepsen::store::Outcome;
use serde_json::{Value, json};
use tokio::time::{sleep, sleep_until};

use super::episodes::{Episode, Progress};
use super::{Client, Counter};
use crate::client::Reply;
use crate::run::checker::REFUSED;
use crate::run::checker::token_trees::{Call, GRACE, Lifetime};
use crate::run::recorder::lock;
use crate::run::request::Request;
use crate::run::testbed::Testbed;

const STEPS: usize = 4;
const TTL: Duration = Duration::from_secs(2);
const FIRST_GENERATIONS: usize = 3;
/// Revocations take turns in the server, so a busy one starts each of them late.
const RIVAL_CALLS_MAX: usize = 10;
const SECRET: &str = "kv/token-trees";

pub struct Tree {
    key: String,
    numbers: Counter,
    tokens: Mutex<BTreeMap<usize, Token>>,
    /// Shared by all trees. One survivor is enough evidence, so later audits do not wait.
    has_survivor: Arc<AtomicBool>,
}

#[derive(Clone)]
struct Token {
    id: String,
    accessor: String,
    /// The id of a batch token that it created.
    batch: Option<String>,
    parent: Option<usize>,
    lifetime: Option<Lifetime>,
    renewed_at: Instant,
    /// Whether a client has asked to revoke it without its children.
    frees_children: bool,
    was_denied: bool,
}

#[async_trait]
impl Episode for Tree {
    type Setting = Arc<AtomicBool>;

    /// A busy cluster completes too few revocations to hit their narrow races.
    const SOLO_STEPS: usize = 30;

    async fn set_up(bed: &Testbed) -> anyhow::Result<Self::Setting> {
        let policy = format!(
            r#"path "{SECRET}" {{ capabilities = ["read", "update"] }}
               path "auth/token/create" {{ capabilities = ["update"] }}"#
        );
        bed.provision(Request::put(
            "sys/policies/acl/tree",
            json!({"policy": policy}),
        ))
        .await?;
        bed.provision(Request::put(SECRET, json!({"value": 1})))
            .await?;
        Ok(Arc::default())
    }

    async fn begin(setting: &Self::Setting, client: &mut Client, key: String) -> Option<Self> {
        let tree = Self {
            key,
            numbers: Counter::default(),
            tokens: Mutex::default(),
            has_survivor: Arc::clone(setting),
        };
        // In one tree of five, a token expires within seconds.
        let timed = client.rng.usize(..5 * FIRST_GENERATIONS);
        for generation in 0..FIRST_GENERATIONS {
            let max_ttl = client.rng.u64(4..7);
            let call = Call::Create {
                token: tree.numbers.next() as usize,
                parent: lock(&tree.tokens).keys().last().copied(),
                lifetime: (generation == timed && !client.is_solo).then_some(Lifetime {
                    ttl: TTL.as_secs(),
                    max_ttl,
                }),
            };
            let rng = client.rng.fork();
            tree.call(client, client.home, call, rng).await;
            lock(&tree.tokens).first_key_value()?;
        }
        Some(tree)
    }

    async fn advance(&self, client: &mut Client, step: usize) -> Progress {
        let is_timed = |it: &(&usize, &Token)| it.1.lifetime.is_some() && !it.1.was_denied;
        let timed = lock(&self.tokens).iter().find(is_timed).map(|it| *it.0);
        if let Some(token) = timed.filter(|_| step < 2) {
            self.await_expiry(client, token).await;
            return Progress::More;
        }
        let token = self.draw_token(&mut client.rng, true);
        let (first, rivals_only_create) = match client.rng.u8(..if client.is_solo { 2 } else { 8 })
        {
            0 | 1 => (Call::RevokeTree { token }, true),
            2 | 3 => (Call::RevokeTree { token }, false),
            4 | 5 => (Call::RevokeOrphan { token }, false),
            _ => (Call::Renew { token }, false),
        };
        let outcome = self.race(client, first, token, rivals_only_create).await;
        let is_interrupted = outcome != Outcome::Ok;
        let has_ended = self.valid_tokens().is_empty();
        match is_interrupted && !matches!(first, Call::Renew { .. }) {
            true => Progress::InDoubt,
            false => Progress::after(&[], has_ended || step + 1 == STEPS),
        }
    }

    async fn probe(&self, client: &Client, node: usize, mut rng: Rng) {
        let token = self.draw_token(&mut rng, false);
        self.call(client, node, Call::LookUp { token }, rng).await;
    }

    /// Waits for the cluster to finish an interrupted revocation, for as long as it may take.
    async fn audit(&self, client: &Client) -> Option<()> {
        let mut deadline = None;
        loop {
            let is_overdue = deadline.is_some_and(|it| it < Instant::now());
            let numbers = Vec::from_iter(lock(&self.tokens).keys().copied());
            for token in numbers {
                let (call, rng) = (Call::LookUp { token }, Rng::with_seed(token as u64));
                (self.call(client, client.home, call, rng).await == Outcome::Ok).then_some(())?;
            }
            if !self.has_leftover() || self.has_survivor.fetch_or(is_overdue, SeqCst) || is_overdue
            {
                return Some(());
            }
            deadline.get_or_insert(Instant::now() + Duration::from_micros(GRACE));
            sleep(Duration::from_millis(500)).await;
        }
    }
}

impl Tree {
    /// The tokens that are not known to have ended, by themselves or with an ancestor.
    fn valid_tokens(&self) -> Vec<usize> {
        let (tokens, mut valid) = (lock(&self.tokens), Vec::new());
        for (&number, token) in tokens.iter().filter(|it| !it.1.was_denied) {
            let spares = |parent| valid.contains(&parent) || tokens[&parent].frees_children;
            if token.parent.is_none_or(spares) {
                valid.push(number);
            }
        }
        valid
    }

    fn draw_token(&self, rng: &mut Rng, prefers_valid: bool) -> usize {
        let valid = rng.choice(self.valid_tokens()).filter(|_| prefers_valid);
        let any = rng.choice(lock(&self.tokens).keys()).copied();
        valid.or(any).expect("a tree has a root")
    }

    /// Keeps three other requests in flight for as long as `first` takes, mostly about the same
    /// token. Then looks up the newest tokens, which may have escaped a revocation.
    async fn race(
        &self,
        client: &mut Client,
        first: Call,
        subject: usize,
        only_create: bool,
    ) -> Outcome {
        let [main, rivals @ ..] = [(); 4].map(|()| (client.target(), client.rng.fork()));
        let (client, is_over) = (&*client, AtomicBool::new(false));
        let rival = async |(node, mut rng): (usize, Rng)| {
            for _ in (0..RIVAL_CALLS_MAX).take_while(|_| !is_over.load(SeqCst)) {
                let call = self.draw_rival(&mut rng, subject, only_create);
                self.call(client, node, call, rng.fork()).await;
            }
        };
        let (node, mut rng) = main;
        let perform = async {
            let outcome = self.call(client, node, first, rng.fork()).await;
            is_over.store(true, SeqCst);
            outcome
        };
        let (outcome, _) = tokio::join!(perform, join_all(rivals.map(rival)));
        let newest = Vec::from_iter(lock(&self.tokens).keys().rev().take(3).copied());
        let tokens = newest.into_iter().chain([subject]);
        let look_up = |token| self.call(client, client.home, Call::LookUp { token }, rng.fork());
        join_all(tokens.map(look_up)).await;
        outcome
    }

    fn draw_rival(&self, rng: &mut Rng, subject: usize, only_create: bool) -> Call {
        let token = match rng.u8(..3) {
            0 if !only_create => self.draw_token(rng, true),
            _ => subject,
        };
        match rng.u8(..if only_create { 10 } else { 16 }) {
            0..10 => Call::Create {
                token: self.numbers.next() as usize,
                parent: Some(token),
                lifetime: None,
            },
            10 | 11 => Call::CreateBatch { parent: token },
            12 | 13 => Call::Renew { token },
            14 => Call::RevokeTree { token },
            _ => Call::RevokeOrphan { token },
        }
    }

    /// Renews a token halfway, looks it up after its first expiry, and around its second.
    async fn await_expiry(&self, client: &mut Client, token: usize) {
        let issued = lock(&self.tokens)[&token].renewed_at;
        let (renew, look_up) = (Call::Renew { token }, Call::LookUp { token });
        let last_call = if client.rng.bool() { renew } else { look_up };
        let mut jitter = |max| Duration::from_millis(client.rng.u64(..max));
        let expiry = TTL / 2 + TTL;
        let script = [
            (Duration::ZERO, look_up),
            (Duration::ZERO, Call::CreateBatch { parent: token }),
            (TTL / 2, renew),
            (TTL + jitter(900), look_up),
            (expiry - jitter(40), last_call),
            (expiry + Duration::from_millis(100) + jitter(200), look_up),
        ];
        for (age, call) in script {
            sleep_until((issued + age).into()).await;
            let node = match call {
                Call::LookUp { .. } => client.home,
                _ => client.target(),
            };
            let rng = client.rng.fork();
            self.call(client, node, call, rng).await;
        }
    }

    /// Whether a token still works although its parent has ended.
    fn has_leftover(&self) -> bool {
        let tokens = lock(&self.tokens);
        let working = tokens.values().filter(|token| !token.was_denied);
        let mut parents = working.filter_map(|token| tokens.get(&token.parent?));
        parents.any(|parent| parent.was_denied && !parent.frees_children)
    }

    async fn call(&self, client: &Client, node: usize, call: Call, mut rng: Rng) -> Outcome {
        let request = self.request(call, &mut rng, !client.is_reader());
        client
            .perform(node, &self.key, call, request, |reply| {
                self.note(call, reply)
            })
            .await
    }

    /// One of the routes that perform the call.
    fn request(&self, call: Call, rng: &mut Rng, may_write: bool) -> Request {
        let mut tokens = lock(&self.tokens);
        let mut addressed = |verb: &str, token: &Token, mut body: Value| {
            let (suffix, field, value) = match rng.u8(..3) {
                0 => {
                    return Request::put(format!("auth/token/{verb}-self"), body)
                        .with_token(&token.id);
                }
                1 => ("-accessor", "accessor", &token.accessor),
                _ => ("", "token", &token.id),
            };
            body[field] = json!(value);
            Request::put(format!("auth/token/{verb}{suffix}"), body)
        };
        match call {
            Call::Create {
                parent, lifetime, ..
            } => {
                let mut body = json!({"policies": ["tree"]});
                if let Some(Lifetime { ttl, max_ttl }) = lifetime {
                    body["ttl"] = json!(format!("{ttl}s"));
                    body["explicit_max_ttl"] = json!(format!("{max_ttl}s"));
                }
                let token = parent.map(|parent| tokens[&parent].id.clone());
                Request {
                    token,
                    ..Request::put("auth/token/create", body)
                }
            }
            Call::CreateBatch { parent } => {
                let request = Request::put("auth/token/create", json!({"type": "batch"}));
                request.with_token(&tokens[&parent].id)
            }
            Call::Renew { token } => {
                let seconds = tokens[&token].lifetime.map_or(0, |it| it.ttl);
                addressed("renew", &tokens[&token], json!({"increment": seconds}))
            }
            Call::RevokeTree { token } => addressed("revoke", &tokens[&token], json!({})),
            Call::RevokeOrphan { token } => {
                tokens
                    .entry(token)
                    .and_modify(|it| it.frees_children = true);
                Request::put(
                    "auth/token/revoke-orphan",
                    json!({"token": tokens[&token].id}),
                )
            }
            Call::LookUp { token } => {
                let Token { id, batch, .. } = &tokens[&token];
                let request = match rng.u8(..4) {
                    0 if may_write => Request::put(SECRET, json!({"value": 1})),
                    0 | 1 => Request::get(SECRET),
                    _ => Request::get("auth/token/lookup-self"),
                };
                request.with_token(batch.as_ref().filter(|_| rng.bool()).unwrap_or(id))
            }
        }
    }

    /// Keeps what the response says about the tokens, and returns the call's result.
    fn note(&self, call: Call, reply: &Reply) -> Option<Value> {
        let unknown = [
            "token not found",
            "invalid accessor",
            "token to revoke not found",
        ];
        let is_denied = reply.status == 403 || unknown.iter().any(|it| reply.says(it));
        if !is_denied && !reply.is_success() {
            return None;
        }
        let (mut tokens, body) = (lock(&self.tokens), reply.json());
        let field = |name: &str| body["auth"][name].as_str().unwrap_or_default().to_owned();
        match call {
            Call::LookUp { token } => tokens.get_mut(&token)?.was_denied = is_denied,
            _ if is_denied => {}
            Call::Create {
                token,
                parent,
                lifetime,
            } => {
                let new = Token {
                    id: field("client_token"),
                    accessor: field("accessor"),
                    batch: None,
                    parent,
                    lifetime,
                    renewed_at: Instant::now(),
                    frees_children: false,
                    was_denied: false,
                };
                tokens.insert(token, new);
            }
            Call::CreateBatch { parent } => {
                tokens.get_mut(&parent)?.batch = Some(field("client_token"))
            }
            Call::Renew { token } => tokens.get_mut(&token)?.renewed_at = Instant::now(),
            Call::RevokeTree { .. } | Call::RevokeOrphan { .. } => {}
        }
        Some(json!(is_denied.then_some(REFUSED)))
    }
}
