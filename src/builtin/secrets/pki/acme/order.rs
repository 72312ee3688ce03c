//! Orders (RFC 8555, section 7.4), and the identifiers in them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::account::{ACCOUNTS, Account};
use super::authorization::{Authorization, Status};
use super::directory::Directory;
use super::limits::{self, HOURLY_MAX, HOURLY_RENEWALS_MAX, IDENTIFIERS_MAX};
use super::names::{Names, is_host, to_ascii};
use super::problem::{Kind, Outcome, Problem};
use super::request::{Answer, Call};
use super::{is_id, new_id, renewal, seconds_text};
use crate::logical::{Fields, Page, Storage, VaultError, object};
use crate::stored::{NEVER, Stored, parse_time};

const LIFETIME: Duration = Duration::from_secs(24 * 3600);
const ORDERS_PER_PAGE: usize = 100;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Identifier {
    /// `dns` or `ip`.
    #[serde(rename = "type")]
    pub(super) kind: String,
    /// What a challenge proves: the name without `*.`, or the address.
    pub(super) value: String,
    /// As the client has sent it.
    original_value: String,
    pub(super) is_wildcard: bool,
    is_ipv6: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Order {
    #[serde(skip)]
    pub(super) id: String,
    pub(super) account_id: String,
    /// Only `valid` is final. The others follow from the authorizations.
    pub(super) status: Status,
    pub(super) expires: String,
    pub(super) identifiers: Vec<Identifier>,
    pub(super) authorization_ids: Vec<String>,
    /// With hyphens.
    pub(super) cert_serial_number: String,
    pub(super) cert_expiry: String,
    pub(super) issuer_id: String,
    /// Only Holdfast has this.
    #[serde(skip_serializing_if = "Option::is_none")]
    replaces: Option<String>,
}

impl Stored for Order {
    const KIND: &str = "an ACME order";
}

pub(super) fn folder(account: &str) -> String {
    format!("{ACCOUNTS}{account}/orders/")
}

/// The entry that lets an account revoke a certificate.
pub(super) fn ownership(account: &str, serial: &str) -> String {
    format!("{ACCOUNTS}{account}/certs/{}", serial.replace(':', "-"))
}

impl Identifier {
    pub(super) fn parse(kind: &str, text: &str) -> Outcome<Self> {
        let name = text.strip_prefix("*.").unwrap_or(text).to_ascii_lowercase();
        // A resolver would take a name whose last label is a number for an address.
        let last = name.rsplit('.').next().unwrap_or_default();
        let is_number = last.starts_with("0x") || last.bytes().all(|it| it.is_ascii_digit());
        let is_name = is_host(&name) && !is_number && to_ascii(&name).as_ref() == Some(&name);
        let address = text
            .parse()
            .ok()
            .filter(|it: &IpAddr| *it == it.to_canonical());
        let value = match (kind, address) {
            ("dns", _) if is_name && text.len() <= 253 => name,
            ("ip", Some(address)) => address.to_string(),
            ("dns" | "ip", _) => {
                return Kind::RejectedIdentifier
                    .because(format!("{text:.256} is not a valid {kind} identifier"));
            }
            _ => {
                return Kind::UnsupportedIdentifier
                    .because("an identifier's type must be dns or ip");
            }
        };
        Ok(Self {
            kind: kind.to_owned(),
            value,
            original_value: text.to_owned(),
            is_wildcard: text.starts_with("*."),
            is_ipv6: address.is_some_and(|it| it.is_ipv6()),
        })
    }

    pub(super) fn is_dns(&self) -> bool {
        self.kind == "dns"
    }

    /// As a certificate has it, in one spelling.
    pub(super) fn name(&self) -> String {
        match self.value.parse::<IpAddr>() {
            Ok(address) => address.to_canonical().to_string(),
            Err(_) if self.is_wildcard => format!("*.{}", self.value),
            Err(_) => self.value.clone(),
        }
    }
}

/// The fields of a request to `issue` that asks for exactly these names.
pub(super) fn name_fields(identifiers: &[Identifier]) -> Map<String, Value> {
    let names = |is_dns| {
        let chosen = identifiers.iter().filter(|it| it.is_dns() == is_dns);
        Vec::from_iter(chosen.map(Identifier::name)).join(",")
    };
    object(json!({"alt_names": names(true), "ip_sans": names(false), "exclude_cn_from_sans": true}))
}

impl Order {
    /// The order in the request's path, with its present status.
    pub(super) async fn of(call: &Call<'_>, account: &Account) -> Outcome<Self> {
        let (storage, id) = (call.cx.storage(), call.cx.param("id"));
        let path = folder(&account.id) + id;
        // A precondition would copy the order into the log with the nonce of each poll.
        let order = match is_id(id) {
            true if call.is_read() => Self::get(storage, &path).await?,
            true => Self::get_for_update(storage, &path).await?,
            false => None,
        };
        let mut order = order.ok_or_else(|| Problem::not_found("the account has no such order"))?;
        order.id = id.to_owned();
        order.status = order.present_status(storage, call.cx.now()).await?;
        Ok(order)
    }

    fn is_expired(&self, now: SystemTime) -> bool {
        parse_time(&self.expires).is_none_or(|it| it < now)
    }

    async fn present_status(
        &self,
        storage: &dyn Storage,
        now: SystemTime,
    ) -> Result<Status, VaultError> {
        if self.status == Status::Valid {
            return Ok(Status::Valid);
        } else if self.is_expired(now)
            || self.status == Status::Invalid
            || self.authorization_ids.is_empty()
        {
            return Ok(Status::Invalid);
        }
        let mut status = Status::Ready;
        for id in &self.authorization_ids {
            let authorization = Authorization::find(storage, &self.account_id, id).await?;
            match authorization.map(|it| it.present_status(now)) {
                Some(Status::Valid) => {}
                Some(Status::Pending) => status = Status::Pending,
                _ => return Ok(Status::Invalid),
            }
        }
        Ok(status)
    }

    pub(super) fn store(&self, storage: &dyn Storage) {
        self.put(storage, &(folder(&self.account_id) + &self.id));
    }

    /// The storage keys of the order and of all that belongs to it, except its certificate.
    pub(super) fn keys(&self, id: &str) -> Vec<String> {
        let (account, serial) = (&self.account_id, &self.cert_serial_number);
        let authorizations = self
            .authorization_ids
            .iter()
            .map(|it| Authorization::path(account, it));
        let owned = (!serial.is_empty()).then(|| ownership(account, serial));
        authorizations
            .chain(owned)
            .chain([folder(account) + id])
            .collect()
    }

    pub(super) fn answer(&self, directory: &Directory) -> Answer {
        let url = directory.url(&format!("order/{}", self.id));
        let identifier = |it: &Identifier| json!({"type": it.kind, "value": it.original_value});
        let authorization = |id| directory.url(&format!("authorization/{id}"));
        let mut shown = json!({
            "status": self.status,
            "expires": parse_time(&self.expires).map(seconds_text),
            "identifiers": Value::from_iter(self.identifiers.iter().map(identifier)),
            "authorizations": Value::from_iter(self.authorization_ids.iter().map(authorization)),
            "finalize": format!("{url}/finalize"),
        });
        if self.status == Status::Valid {
            shown["certificate"] = format!("{url}/cert").into();
        }
        if let Some(id) = &self.replaces {
            shown["replaces"] = id.as_str().into();
        }
        Answer::json(&shown).header("location", url)
    }
}

#[derive(Deserialize)]
struct Asked {
    #[serde(rename = "type")]
    kind: String,
    value: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct OrderRequest {
    identifiers: Vec<Asked>,
    not_before: Option<String>,
    not_after: Option<String>,
    profile: Option<String>,
    replaces: Option<String>,
}

impl OrderRequest {
    /// Without repetitions.
    pub(super) fn identifiers(&self) -> Outcome<Vec<Identifier>> {
        let unsupported = [&self.not_before, &self.not_after, &self.profile];
        if unsupported.into_iter().flatten().any(|it| !it.is_empty()) {
            return Kind::Malformed
                .because("Holdfast does not support notBefore, notAfter and profile");
        } else if !(1..=IDENTIFIERS_MAX).contains(&self.identifiers.len()) {
            return Kind::Malformed
                .because(format!("an order has 1 to {IDENTIFIERS_MAX} identifiers"));
        }
        self.replaces
            .as_deref()
            .map(renewal::parse_id)
            .transpose()?;
        let parsed = self
            .identifiers
            .iter()
            .map(|it| Identifier::parse(&it.kind, &it.value));
        let (mut identifiers, mut seen) = (parsed.collect::<Outcome<Vec<_>>>()?, BTreeSet::new());
        identifiers.retain(|it| seen.insert(it.name()));
        Ok(identifiers)
    }
}

pub(super) async fn create(call: &Call<'_>) -> Outcome<Answer> {
    let (cx, mut account) = (call.cx, call.account().await?);
    let request: OrderRequest = call.payload()?;
    let (identifiers, (mut role, _)) = (request.identifiers()?, call.directory.policy(cx).await?);
    role.set("require_cn", false.into());
    let names = Names::requested(Fields::of(Some(&name_fields(&identifiers))), &role, None);
    (names.and_then(|it| it.check(cx, &role))).map_err(Kind::RejectedIdentifier.if_refused())?;
    let own = (HOURLY_MAX, "identifiers for an account");
    account.usage.charge(identifiers.len(), own, cx.now())?;
    if !account.has_binding() {
        let shared = match account.is_established() {
            true => (HOURLY_RENEWALS_MAX, "renewals"),
            false => (HOURLY_MAX, "identifiers"),
        };
        limits::charge_mount(cx.storage(), identifiers.len(), shared, cx.now()).await?;
    }
    let expires = seconds_text(cx.now() + LIFETIME);
    let authorize = |identifier: &Identifier| {
        let authorization = Authorization::new(&account.id, identifier.clone(), &expires);
        authorization.store(cx.storage());
        authorization.id
    };
    let order = Order {
        id: new_id(),
        account_id: account.id.clone(),
        authorization_ids: identifiers.iter().map(authorize).collect(),
        identifiers,
        expires,
        cert_expiry: NEVER.to_owned(),
        replaces: request.replaces,
        ..Order::default()
    };
    order.store(cx.storage());
    account.store(cx.storage());
    Ok(order.answer(call.directory).created())
}

pub(super) async fn read(call: &Call<'_>) -> Outcome<Answer> {
    call.require_read()?;
    Ok(Order::of(call, &call.account().await?)
        .await?
        .answer(call.directory))
}

/// One page of the orders that have a certificate or have not expired.
pub(super) async fn list(call: &Call<'_>) -> Outcome<Answer> {
    let (storage, folder) = (call.cx.storage(), folder(&call.account().await?.id));
    let ids = storage
        .list_page(
            &folder,
            &Page::after(call.cx.param("after"), ORDERS_PER_PAGE),
        )
        .await?;
    let mut urls = Vec::new();
    for id in &ids {
        let order = Order::get(storage, &format!("{folder}{id}")).await?;
        if order.is_some_and(|it| it.status == Status::Valid || !it.is_expired(call.cx.now())) {
            urls.push(call.directory.url(&format!("order/{id}")));
        }
    }
    let answer = Answer::json(&json!({"orders": urls}));
    Ok(match ids.get(ORDERS_PER_PAGE - 1) {
        Some(last) => answer.header(
            "link",
            format!("<{}{last}>;rel=\"next\"", call.directory.url("orders/")),
        ),
        None => answer,
    })
}
