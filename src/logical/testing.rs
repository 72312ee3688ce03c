//! Runs a backend without a server, for its unit tests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use serde_json::Value;
use zeroize::Zeroizing;

use super::{
    Backend, Class, Context, Environment, Grant, Handler, LeaseLimits, Method, Output, Page, Reply,
    Request, Response, Route, Step, Storage, VaultError, bad, find_route,
};

type Entries = BTreeMap<String, Vec<u8>>;

/// One mount in memory. It checks no token and no policy.
pub struct TestMount {
    /// The time that handlers see.
    pub now: SystemTime,
    /// The mount's storage.
    pub entries: Entries,
    /// The `internal_data` of each lease, oldest first.
    pub leases: Vec<Value>,
    /// What the last login was granted.
    pub grant: Option<Box<Grant>>,
    /// The headers of the last [`Reply::Foreign`].
    pub headers: Vec<(&'static str, String)>,
    /// The certificates that the client presents.
    pub client_chain: Option<super::ClientChain>,
    backend: &'static Backend,
    routes: Vec<Route<Context>>,
}

impl TestMount {
    /// Mounts `backend` on empty storage.
    pub fn new(backend: &'static Backend) -> Self {
        Self {
            now: SystemTime::now(),
            entries: Entries::new(),
            leases: Vec::new(),
            grant: None,
            headers: Vec::new(),
            client_chain: None,
            backend,
            routes: (backend.routes)(),
        }
    }

    /// Serves a GET.
    pub async fn read(&mut self, path: &str) -> Result<Response, VaultError> {
        self.request(Method::Read, path, Value::Null)
            .await?
            .into_response()
    }

    /// Serves a POST.
    pub async fn write(&mut self, path: &str, body: Value) -> Result<Response, VaultError> {
        self.request(Method::Update, path, body)
            .await?
            .into_response()
    }

    /// Serves a request for `path`, relative to the mount, to its end, as the server would. The
    /// path may have a query, which is not decoded.
    pub async fn request(
        &mut self,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<Output, VaultError> {
        let request = Arc::new(new_request(method, path, body));
        let matched = find_route(&self.routes, &request.path).ok_or(VaultError::UnsupportedPath)?;
        let params = matched.params.ok_or(VaultError::UnsupportedPath)?;
        matched.route.declared.refuse_unsupported(&request)?;
        let remarks = matched.route.declared.remarks(&request, &params);
        let mut handler: Handler<Context> = Arc::clone(matched.route.handler(method)?);
        loop {
            let storage = self.transaction();
            let context = Context::new(
                Arc::clone(&request),
                params.clone(),
                storage.clone(),
                self.environment(),
            );
            let output = match handler(context).await? {
                Reply::Suspend(work) => {
                    handler = work.0.await?;
                    continue;
                }
                Reply::Defer(work) => work.0.await?,
                Reply::Encoded(encoded) => Output::Encoded(encoded),
                reply => {
                    self.entries = storage.after().clone();
                    self.finish(reply).await?
                }
            };
            return remarks.add_to(output);
        }
    }

    /// Runs `first` and the steps that follow it. Returns the first failure.
    pub async fn run(&mut self, first: Step) -> Result<(), VaultError> {
        let (mut steps, mut outcome) = (vec![first], Ok(()));
        while let Some(step) = steps.pop() {
            let next = match step {
                Step::Outside(work) => work.await,
                Step::Warning(_) => Ok(Vec::new()),
                Step::Transaction(work) => {
                    let storage = self.transaction();
                    let next = work(storage.clone(), self.now).await;
                    next.inspect(|_| self.entries = storage.after().clone())
                }
            };
            outcome = outcome.and(next.map(|next| steps.extend(next)));
        }
        outcome
    }

    /// A view of the entries, whose writes are discarded.
    pub fn storage(&self) -> Arc<dyn Storage> {
        self.transaction()
    }

    /// Ends the secret of a lease.
    pub async fn revoke(&mut self, internal_data: Value) -> Result<(), VaultError> {
        let Class::Secrets(engine) = &self.backend.class else {
            return bad("an auth method has no leases");
        };
        let hooks = engine
            .leases
            .as_ref()
            .ok_or(VaultError::UnsupportedOperation)?;
        self.run((hooks.revoke)(internal_data)).await
    }

    /// What the server does after the handler's commit.
    async fn finish(&mut self, reply: Reply) -> Result<Output, VaultError> {
        Ok(Output::Decoded(match reply {
            Reply::Raw(raw) => return Ok(Output::Raw(raw)),
            Reply::Foreign(foreign) => {
                self.headers = foreign.headers;
                return Ok(Output::Raw(foreign.raw));
            }
            Reply::Response(response) | Reply::Tidy(response) => response,
            Reply::Steps(first, response) => self.run(first).await.map(|()| *response)?,
            Reply::Leased(leased) => {
                self.leases.push(leased.internal_data);
                if let Some(create) = leased.create {
                    self.run(create(self.now + Duration::from_secs(3600)))
                        .await?;
                }
                leased.response
            }
            Reply::Login(grant) => {
                self.grant = Some(grant);
                Response::default()
            }
            Reply::InvalidCredentials { message, .. } => return bad(message),
            other => {
                return Err(VaultError::Internal(format!(
                    "a test mount cannot serve {other:?}"
                )));
            }
        }))
    }

    fn transaction(&self) -> Arc<Transaction> {
        Arc::new(Transaction {
            before: self.entries.clone(),
            after: Mutex::new(self.entries.clone()),
        })
    }

    fn environment(&self) -> Environment {
        Environment {
            leases: LeaseLimits {
                default_seconds: 3600,
                max_seconds: 32 * 86_400,
            },
            now: self.now,
            page: Page::ALL,
            is_renewal: false,
            is_active: true,
            caller: None,
            client_chain: self.client_chain.clone(),
            client_address: Some([127, 0, 0, 1].into()),
        }
    }
}

fn new_request(method: Method, path: &str, body: Value) -> Request {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let pairs = query.split('&').filter_map(|it| it.split_once('='));
    Request {
        method,
        path: path.to_owned(),
        query: pairs
            .map(|(name, text)| (name.to_owned(), text.to_owned()))
            .collect(),
        body: body.as_object().cloned(),
        token: None,
        forwarded: false,
        is_private: false,
        may_generate_root: false,
        wrap_ttl: None,
    }
}

struct Transaction {
    before: Entries,
    after: Mutex<Entries>,
}

impl Transaction {
    fn after(&self) -> MutexGuard<'_, Entries> {
        self.after.lock().expect("no handler panicked")
    }
}

#[async_trait::async_trait]
impl Storage for Transaction {
    async fn permit(&self) -> Result<super::Permit, VaultError> {
        Ok(super::Permit)
    }

    fn require_level(&self, _: u32, _: &str) -> Result<(), VaultError> {
        Ok(())
    }

    async fn get(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
        Ok(self.before.get(key).cloned().map(Zeroizing::new))
    }

    async fn get_for_update(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
        self.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>, VaultError> {
        let names = self
            .before
            .keys()
            .filter_map(|key| key.strip_prefix(prefix)?.split_inclusive('/').next());
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.dedup();
        Ok(names)
    }

    async fn password_policy(&self, name: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
        self.get(&[super::PASSWORD_POLICIES, name].concat()).await
    }

    fn backend_uuid(&self) -> &str {
        "test"
    }

    fn put(&self, key: &str, value: &[u8]) {
        self.after().insert(key.to_owned(), value.to_vec());
    }

    fn delete(&self, key: &str) {
        self.after().remove(key);
    }
}
