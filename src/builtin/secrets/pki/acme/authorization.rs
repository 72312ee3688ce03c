//! Authorizations and their challenges (RFC 8555, section 7.5). Each belongs to one order.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::account::{ACCOUNTS, Account};
use super::directory::Directory;
use super::order::Identifier;
use super::probe::Method;
use super::problem::{Kind, Outcome, Problem};
use super::request::{Answer, Call};
use super::{is_id, new_id, to_base64url, validation};
use crate::crypto::random;
use crate::logical::{Storage, VaultError};
use crate::stored::{Stored, parse_time};

/// Of an order, an authorization or a challenge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    #[default]
    Pending,
    Processing,
    Ready,
    Valid,
    Invalid,
    Deactivated,
    Expired,
    Revoked,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Challenge {
    #[serde(rename = "type")]
    pub(super) method: Method,
    pub(super) status: Status,
    #[serde(default)]
    pub(super) validated: String,
    /// The problem document of the last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<Value>,
    challenge_fields: Token,
}

#[derive(Serialize, Deserialize)]
struct Token {
    token: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Authorization {
    pub(super) id: String,
    pub(super) account_id: String,
    pub(super) identifier: Identifier,
    pub(super) status: Status,
    /// OpenBao leaves it empty until the validation. The order's expiry then applies.
    expires: String,
    pub(super) challenges: Vec<Challenge>,
    wildcard: bool,
}

impl Stored for Authorization {
    const KIND: &str = "an ACME authorization";
}

impl Challenge {
    pub(super) fn token(&self) -> &str {
        &self.challenge_fields.token
    }

    fn shown(&self, directory: &Directory, authorization: &str) -> Value {
        let url = directory.url(&format!("challenge/{authorization}/{}", self.method.name()));
        let mut shown =
            json!({"type": self.method, "url": url, "status": self.status, "token": self.token()});
        if !self.validated.is_empty() {
            shown["validated"] = self.validated.as_str().into();
        }
        if let Some(error) = &self.error {
            shown["error"] = error.clone();
        }
        shown
    }
}

impl Authorization {
    pub(super) fn new(account: &str, identifier: Identifier, expires: &str) -> Self {
        let methods: &[Method] = match identifier.is_dns() {
            true if identifier.is_wildcard => &[Method::Dns],
            true => &[Method::Http, Method::Dns, Method::TlsAlpn],
            false => &[Method::Http],
        };
        let challenge = |method: &Method| Challenge {
            method: *method,
            status: Status::Pending,
            validated: String::new(),
            error: None,
            challenge_fields: Token {
                token: to_base64url(random(21)),
            },
        };
        Self {
            id: new_id(),
            account_id: account.to_owned(),
            wildcard: identifier.is_wildcard,
            identifier,
            status: Status::Pending,
            expires: expires.to_owned(),
            challenges: methods.iter().map(challenge).collect(),
        }
    }

    pub(super) fn path(account: &str, id: &str) -> String {
        format!("{ACCOUNTS}{account}/authorizations/{id}")
    }

    pub(super) async fn find(
        storage: &dyn Storage,
        account: &str,
        id: &str,
    ) -> Result<Option<Self>, VaultError> {
        Self::get(storage, &Self::path(account, id)).await
    }

    /// The one in the request's path.
    async fn of(call: &Call<'_>, account: &Account) -> Outcome<Self> {
        let found = match call.cx.param("id") {
            id if !is_id(id) => None,
            id if call.is_read() => Self::find(call.cx.storage(), &account.id, id).await?,
            id => Self::get_for_update(call.cx.storage(), &Self::path(&account.id, id)).await?,
        };
        Ok(found.ok_or_else(|| Problem::not_found("the account has no such authorization"))?)
    }

    pub(super) fn store(&self, storage: &dyn Storage) {
        self.put(storage, &Self::path(&self.account_id, &self.id));
    }

    pub(super) fn present_status(&self, now: SystemTime) -> Status {
        let is_expired = !self.expires.is_empty() && parse_time(&self.expires) < Some(now);
        match self.status {
            Status::Pending | Status::Valid if is_expired => Status::Expired,
            status => status,
        }
    }
}

#[derive(Deserialize)]
struct Update {
    status: Option<Status>,
}

pub(super) async fn update(call: &Call<'_>) -> Outcome<Answer> {
    let mut authorization = Authorization::of(call, &call.account().await?).await?;
    let asked = if call.is_read() {
        None
    } else {
        call.payload::<Update>()?.status
    };
    match (asked, authorization.present_status(call.cx.now())) {
        (None, _) | (Some(Status::Deactivated), Status::Deactivated) => {}
        (Some(Status::Deactivated), Status::Pending | Status::Valid) => {
            authorization.status = Status::Deactivated;
            authorization.store(call.cx.storage());
        }
        _ => {
            return Kind::Malformed
                .because("only a pending or valid authorization can be deactivated");
        }
    }
    let Authorization {
        id,
        identifier,
        challenges,
        ..
    } = &authorization;
    let mut shown = json!({
        "identifier": {"type": identifier.kind, "value": identifier.value},
        "status": authorization.present_status(call.cx.now()),
        "challenges": Value::from_iter(challenges.iter().map(|it| it.shown(call.directory, id))),
    });
    if !authorization.expires.is_empty() {
        shown["expires"] = authorization.expires.as_str().into();
    }
    if identifier.is_wildcard {
        shown["wildcard"] = true.into();
    }
    Ok(Answer::json(&shown).header("retry-after", "1"))
}

/// With a payload it starts the validation, unless that has been done.
pub(super) async fn respond(call: &Call<'_>) -> Outcome<Answer> {
    let account = call.account().await?;
    let mut authorization = Authorization::of(call, &account).await?;
    let challenges = &authorization.challenges;
    let index = challenges
        .iter()
        .position(|it| it.method.name() == call.cx.param("type"));
    let index =
        index.ok_or_else(|| Problem::not_found("the authorization has no such challenge"))?;
    let starts = !call.is_read() && challenges[index].status == Status::Pending;
    if starts {
        call.payload::<serde::de::IgnoredAny>()?;
        if authorization.present_status(call.cx.now()) != Status::Pending {
            return Kind::Malformed.because("the authorization is no longer pending");
        } else if challenges.iter().any(|it| it.status != Status::Pending) {
            return Kind::Malformed
                .because("another challenge of this authorization is being validated");
        }
        validation::enqueue(call, &account, &authorization, &challenges[index]).await?;
        authorization.challenges[index].status = Status::Processing;
        authorization.store(call.cx.storage());
    }
    let up = call
        .directory
        .url(&format!("authorization/{}", authorization.id));
    let answer =
        Answer::json(&authorization.challenges[index].shown(call.directory, &authorization.id));
    let answer = answer
        .header("link", format!("<{up}>;rel=\"up\""))
        .header("retry-after", "1");
    Ok(if starts {
        answer.starting_work()
    } else {
        answer
    })
}
