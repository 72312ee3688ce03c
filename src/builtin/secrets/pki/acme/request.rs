//! What all requests go through: the signature, the nonce, the account and the response's headers.
//!
//! A signed request takes two views. The first finds the key, the signature is checked without a
//! view, and the second checks the key again and does the work. The server commits the writes of a
//! refused request too, so that its nonce is used up. An action must therefore write last.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::account::Account;
use super::directory::Directory;
use super::finalize::Issued;
use super::jws::{Jws, Key, parse_object};
use super::nonce::{self, Nonces};
use super::problem::{Failure, Kind, Outcome, Problem};
use super::{account, authorization, finalize, order, revoke};
use crate::logical::fairness::compute;
use crate::logical::{BoxFuture, Context, Foreign, Raw, Reply, VaultError};

/// What a signed request asks for.
#[derive(Clone, Copy)]
pub(super) enum Action {
    /// A POST-as-GET of what also has a GET.
    Read(Public),
    NewAccount,
    Account,
    KeyChange,
    Orders,
    NewOrder,
    Order,
    Finalize,
    Certificate,
    Authorization,
    Challenge,
    Revoke,
}

/// A response without the headers that all have.
pub(super) struct Answer(pub(super) Foreign);

/// How an action ends.
pub(super) enum Progress {
    Done(Answer),
    /// The server discards the writes, and runs the action again with the certificate.
    Signing(BoxFuture<Result<Issued, VaultError>>),
}

/// A request whose signature is valid.
struct Verified {
    jws: Jws,
    key: Key,
    /// The signature of a key change's inner JWS was checked with it.
    new_key: Option<Key>,
}

/// What an action works with.
pub(super) struct Call<'a> {
    pub(super) cx: &'a Context,
    pub(super) directory: &'a Directory,
    pub(super) key: &'a Key,
    pub(super) new_key: Option<&'a Key>,
    jws: &'a Jws,
}

impl Answer {
    pub(super) fn bytes(status: u16, content_type: &'static str, body: Vec<u8>) -> Self {
        Self(Foreign {
            raw: Raw {
                status,
                content_type,
                body,
            },
            headers: Vec::new(),
            starts_work: false,
        })
    }

    pub(super) fn json(value: &Value) -> Self {
        Self::bytes(200, "application/json", value.to_string().into())
    }

    pub(super) fn of_problem(problem: &Problem) -> Self {
        let body = problem.document().to_string();
        let answer = Self::bytes(problem.status, "application/problem+json", body.into());
        match problem.kind {
            Kind::RateLimited => answer.header("retry-after", "60"),
            _ => answer,
        }
    }

    pub(super) fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.0.headers.push((name, value.into()));
        self
    }

    pub(super) fn created(mut self) -> Self {
        self.0.raw.status = 201;
        self
    }

    pub(super) fn starting_work(mut self) -> Self {
        self.0.starts_work = true;
        self
    }
}

impl Call<'_> {
    /// Whether it is a POST-as-GET.
    pub(super) fn is_read(&self) -> bool {
        self.jws.payload.is_empty()
    }

    pub(super) fn require_read(&self) -> Outcome<()> {
        match self.is_read() {
            true => Ok(()),
            false => Kind::Malformed.because("this resource is read with an empty payload"),
        }
    }

    pub(super) fn payload<T: DeserializeOwned>(&self) -> Outcome<T> {
        parse_object(&self.jws.payload, "payload")
    }

    /// Whether it is signed with a key that it carries, in place of an account's.
    pub(super) fn has_own_key(&self) -> bool {
        self.jws.header.kid.is_none()
    }

    /// The valid account that has signed the request.
    pub(super) async fn account(&self) -> Outcome<Account> {
        let Some(url) = &self.jws.header.kid else {
            return Kind::Malformed.because("this request needs an account's kid, not a jwk");
        };
        let account = Account::at(self.cx.storage(), self.directory, url).await?;
        if account.key()? != *self.key {
            return Kind::Unauthorized.because("the account's key has changed");
        }
        account.check_usable(self.directory).map(|()| account)
    }
}

/// Opens the directory, runs `work`, and adds the common headers to its answer or its problem.
async fn serve(
    cx: &Context,
    work: impl AsyncFnOnce(&Directory, &Nonces) -> Outcome<Result<Answer, Reply>>,
) -> Result<Reply, VaultError> {
    let refusal = |failure| match failure {
        Failure::Problem(problem) => Ok(Answer::of_problem(&problem)),
        Failure::Server(error) => Err(error),
    };
    let answer = match Directory::open(cx).await {
        Err(failure) => refusal(failure)?,
        Ok(directory) => {
            let nonces = Nonces::of(cx.storage()).await?;
            let answer = match work(&directory, &nonces).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(suspended)) => return Ok(suspended),
                Err(failure) => refusal(failure)?,
            };
            let index = format!("<{}>;rel=\"index\"", directory.url("directory"));
            answer
                .header("link", index)
                .header("replay-nonce", nonces.issue(cx.now()))
        }
    };
    Ok(Reply::Foreign(Box::new(answer.0)))
}

/// The resources that need no signature.
#[derive(Clone, Copy)]
pub(super) enum Public {
    Directory,
    Nonce,
    RenewalInfo,
}

pub(super) async fn get(cx: Context, resource: Public) -> Result<Reply, VaultError> {
    serve(&cx, async |directory, _| {
        read(&cx, directory, resource).await.map(Ok)
    })
    .await
}

async fn read(cx: &Context, directory: &Directory, resource: Public) -> Outcome<Answer> {
    match resource {
        Public::Directory => super::directory::read(cx, directory).await,
        Public::Nonce => Ok(Answer::bytes(204, "application/json", Vec::new())),
        Public::RenewalInfo => super::renewal::read(cx).await,
    }
}

pub(super) async fn post(cx: Context, action: Action) -> Result<Reply, VaultError> {
    serve(&cx, async |directory, nonces| {
        let jws = Jws::of_body(cx.body())?;
        nonces.check(jws.header.nonce.as_deref().unwrap_or_default(), cx.now())?;
        if jws.header.url != directory.url_of(&cx) {
            let expected = directory.url_of(&cx);
            return Kind::Unauthorized.because(format!("the url in the JWS must be {expected}"));
        }
        let key = match (&jws.header.jwk, &jws.header.kid) {
            (Some(jwk), _) => jwk.key()?,
            (_, url) => Account::at(cx.storage(), directory, url.as_deref().unwrap_or_default())
                .await?
                .key()?,
        };
        // The JWS is parsed again, so that a request holds no copy of its body while it waits.
        let body = cx.shared_body();
        let verifying = compute(cx.source(), move || match verify(body.get(), key, action) {
            Ok(verified) => Ok(Ok(Arc::new(verified))),
            Err(Failure::Problem(problem)) => Ok(Err(problem)),
            Err(Failure::Server(error)) => Err(error),
        });
        Ok(Err(Reply::suspend(verifying, move |cx, verified| {
            resume(cx, action, Result::clone(&verified), None)
        })))
    })
    .await
}

fn verify(body: Option<&Map<String, Value>>, key: Key, action: Action) -> Outcome<Verified> {
    let jws = Jws::of_body(body)?;
    jws.verify(&key)?;
    let new_key = match action {
        Action::KeyChange => Some(account::verify_key_change(&jws, &key)?),
        _ => None,
    };
    Ok(Verified { jws, key, new_key })
}

/// It resumes itself after signing, and so cannot be an `async fn`.
fn resume(
    cx: Context,
    action: Action,
    verified: Result<Arc<Verified>, Problem>,
    issued: Option<Arc<Issued>>,
) -> BoxFuture<Result<Reply, VaultError>> {
    Box::pin(async move {
        serve(&cx, async |directory, nonces| {
            let verified = verified?;
            let nonce = verified.jws.header.nonce.as_deref().unwrap_or_default();
            nonce::redeem(cx.storage(), nonces.check(nonce, cx.now())?, cx.now()).await?;
            let call = Call {
                cx: &cx,
                directory,
                key: &verified.key,
                new_key: verified.new_key.as_ref(),
                jws: &verified.jws,
            };
            Ok(match act(&call, action, issued.as_deref()).await? {
                Progress::Done(answer) => Ok(answer),
                Progress::Signing(work) => Err(Reply::suspend(work, move |cx, issued| {
                    resume(cx, action, Ok(Arc::clone(&verified)), Some(issued))
                })),
            })
        })
        .await
    })
}

async fn act(call: &Call<'_>, action: Action, issued: Option<&Issued>) -> Outcome<Progress> {
    Ok(Progress::Done(match action {
        Action::Read(resource) => {
            call.account().await?;
            read(call.cx, call.directory, resource).await?
        }
        Action::NewAccount => account::create(call).await?,
        Action::Account => account::update(call).await?,
        Action::KeyChange => account::change_key(call).await?,
        Action::Orders => order::list(call).await?,
        Action::NewOrder => order::create(call).await?,
        Action::Order => order::read(call).await?,
        Action::Finalize => return finalize::finalize(call, issued).await,
        Action::Certificate => finalize::download(call).await?,
        Action::Authorization => authorization::update(call).await?,
        Action::Challenge => authorization::respond(call).await?,
        Action::Revoke => revoke::revoke(call).await?,
    }))
}
