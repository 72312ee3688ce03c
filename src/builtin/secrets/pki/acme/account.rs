//! Accounts (RFC 8555, section 7.3).

use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::binding::{self, BindingKey};
use super::config::BindingPolicy;
use super::directory::Directory;
use super::jws::{Flattened, Jwk, Jws, Key, parse_object};
use super::limits::{self, ACCOUNTS_MAX, CONTACT_BYTES_MAX, CONTACTS_MAX, Usage};
use super::problem::{Kind, Outcome};
use super::request::{Answer, Call};
use super::{is_id, new_id};
use crate::crypto::{from_base64, to_base64};
use crate::logical::{Storage, VaultError};
use crate::stored::{NEVER, Stored, parse_time, time_text};

pub(super) const ACCOUNTS: &str = "acme/accounts/";
pub(super) const THUMBPRINTS: &str = "acme/account-thumbprints/";
pub(super) const VALID: &str = "valid";

#[derive(Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Account {
    #[serde(skip)]
    pub(super) id: String,
    /// `valid`, `deactivated` by its holder, or `revoked` by a tidy operation.
    pub(super) status: String,
    contact: Vec<String>,
    terms_of_service_agreed: bool,
    /// In base64.
    pub(super) jwk: String,
    acme_directory: String,
    pub(super) account_created_date: String,
    pub(super) account_max_cert_expiry: String,
    pub(super) account_revoked_date: String,
    eab: Option<BindingKey>,
    /// The identifiers that it has ordered. Only Holdfast has this.
    pub(super) usage: Usage,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Default for Account {
    fn default() -> Self {
        Self {
            id: String::new(),
            status: String::new(),
            contact: Vec::new(),
            terms_of_service_agreed: false,
            jwk: String::new(),
            acme_directory: String::new(),
            account_created_date: NEVER.to_owned(),
            account_max_cert_expiry: NEVER.to_owned(),
            account_revoked_date: NEVER.to_owned(),
            eab: None,
            usage: Usage::default(),
            other: Map::new(),
        }
    }
}

/// An entry of [`THUMBPRINTS`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Thumbprint {
    pub(super) kid: String,
}

impl Stored for Account {
    const KIND: &str = "an ACME account";
}

impl Stored for Thumbprint {
    const KIND: &str = "the thumbprint of an ACME account";
}

impl Account {
    /// A transaction conflicts if the account changes, so nothing is done for a deactivated one.
    pub(super) async fn find(storage: &dyn Storage, id: &str) -> Result<Option<Self>, VaultError> {
        let account = match is_id(id) {
            true => Self::get_for_update(storage, &[ACCOUNTS, id].concat()).await?,
            false => None,
        };
        let id = id.to_owned();
        Ok(account.map(|account| Self { id, ..account }))
    }

    /// Only the URL's last segment counts, so that accounts survive a change of `config/cluster`.
    pub(super) async fn at(
        storage: &dyn Storage,
        directory: &Directory,
        url: &str,
    ) -> Outcome<Self> {
        match Self::find(storage, url.rsplit('/').next().unwrap_or_default()).await? {
            Some(account) => account.check_directory(directory).map(|()| account),
            None => Kind::AccountDoesNotExist.because("no account has this kid"),
        }
    }

    async fn with_key(storage: &dyn Storage, key: &Key) -> Result<Option<Self>, VaultError> {
        let path = [THUMBPRINTS, &key.thumbprint()].concat();
        let entry = Thumbprint::get_for_update(storage, &path).await?;
        Self::find(storage, &entry.unwrap_or_default().kid).await
    }

    pub(super) fn store(&self, storage: &dyn Storage) {
        self.put(storage, &[ACCOUNTS, &self.id].concat());
    }

    /// Gives it `key`, and stores it.
    fn store_with_key(&mut self, storage: &dyn Storage, key: &Key) {
        self.jwk = to_base64(&key.json);
        self.store(storage);
        let kid = self.id.clone();
        Thumbprint { kid }.put(storage, &[THUMBPRINTS, &key.thumbprint()].concat());
    }

    pub(super) fn key(&self) -> Outcome<Key> {
        Key::parse(&from_base64(&self.jwk, "the account's key")?)
    }

    pub(super) fn has_binding(&self) -> bool {
        self.eab.is_some()
    }

    /// See [`limits`].
    pub(super) fn is_established(&self) -> bool {
        self.eab.is_some() || parse_time(&self.account_max_cert_expiry).is_some()
    }

    /// Returns whether `expiry` is later than all before.
    pub(super) fn note_certificate(&mut self, expiry: SystemTime) -> bool {
        let is_later = parse_time(&self.account_max_cert_expiry) < Some(expiry);
        if is_later {
            self.account_max_cert_expiry = time_text(expiry);
        }
        is_later
    }

    pub(super) fn end(&mut self, status: &str, now: SystemTime) {
        (self.status, self.account_revoked_date) = (status.to_owned(), time_text(now));
    }

    fn check_directory(&self, directory: &Directory) -> Outcome<()> {
        match self.acme_directory == directory.path {
            true => Ok(()),
            false => {
                Kind::Malformed.because("the account belongs to another directory of this mount")
            }
        }
    }

    pub(super) fn check_usable(&self, directory: &Directory) -> Outcome<()> {
        self.check_directory(directory)?;
        if self.status != VALID {
            Kind::Unauthorized.because(format!("the account is {}", self.status))
        } else if directory.config.eab_policy_name == BindingPolicy::AlwaysRequired
            && self.eab.is_none()
        {
            Kind::ExternalAccountRequired.because("the account has no external account binding")
        } else {
            Ok(())
        }
    }

    fn url(&self, directory: &Directory) -> String {
        directory.url(&format!("account/{}", self.id))
    }

    fn answer(&self, directory: &Directory, binding: Option<&Flattened>) -> Answer {
        let mut shown = json!({"status": self.status, "contact": self.contact, "orders": directory.url("orders")});
        if let Some(Flattened {
            protected,
            payload,
            signature,
        }) = binding
        {
            shown["externalAccountBinding"] =
                json!({"protected": protected, "payload": payload, "signature": signature});
        }
        Answer::json(&shown).header("location", self.url(directory))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AccountRequest {
    contact: Option<Vec<String>>,
    terms_of_service_agreed: Option<bool>,
    only_return_existing: Option<bool>,
    status: Option<String>,
    external_account_binding: Option<Flattened>,
}

fn checked(contacts: Vec<String>) -> Outcome<Vec<String>> {
    match contacts.len() <= CONTACTS_MAX && contacts.iter().all(|it| it.len() <= CONTACT_BYTES_MAX)
    {
        true => Ok(contacts),
        false => Kind::InvalidContact.because(format!(
            "an account has at most {CONTACTS_MAX} contacts of {CONTACT_BYTES_MAX} bytes"
        )),
    }
}

pub(super) async fn create(call: &Call<'_>) -> Outcome<Answer> {
    let (storage, directory, now) = (call.cx.storage(), call.directory, call.cx.now());
    let request: AccountRequest = call.payload()?;
    let only_finds = request.only_return_existing == Some(true);
    if !call.has_own_key() && !only_finds {
        return Kind::Malformed.because("a new account needs a jwk, not a kid");
    } else if let Some(account) = Account::with_key(storage, call.key).await? {
        return account
            .check_usable(directory)
            .map(|()| account.answer(directory, None));
    } else if only_finds {
        return Kind::AccountDoesNotExist.because("no account has this key");
    }
    directory.policy(call.cx).await?;
    let contact = checked(request.contact.unwrap_or_default())?;
    let eab = match &request.external_account_binding {
        Some(given) => Some(binding::redeem(call, given).await?),
        None if directory.config.eab_policy_name != BindingPolicy::NotRequired => {
            return Kind::ExternalAccountRequired
                .because("a new account needs an external account binding");
        }
        None => {
            // The charge comes first, because it also limits how often the accounts are counted.
            limits::charge_mount(storage, 1, (limits::HOURLY_MAX, "accounts"), now).await?;
            if limits::is_full(storage, THUMBPRINTS, ACCOUNTS_MAX).await? {
                return Kind::RateLimited.because(format!(
                    "the mount has {ACCOUNTS_MAX} accounts, so a new one needs an external account binding"
                ));
            }
            None
        }
    };
    let mut account = Account {
        id: new_id(),
        status: VALID.to_owned(),
        contact,
        terms_of_service_agreed: request.terms_of_service_agreed == Some(true),
        acme_directory: directory.path.clone(),
        account_created_date: time_text(now),
        eab,
        ..Account::default()
    };
    account.store_with_key(storage, call.key);
    Ok(account
        .answer(directory, request.external_account_binding.as_ref())
        .created())
}

pub(super) async fn update(call: &Call<'_>) -> Outcome<Answer> {
    let mut account = call.account().await?;
    if account.id != call.cx.param("id") {
        return Kind::Unauthorized.because("the URL is not that of the signing account");
    } else if !call.is_read() {
        let request: AccountRequest = call.payload()?;
        if let Some(contacts) = request.contact {
            account.contact = checked(contacts)?;
        }
        if request.status.as_deref() == Some("deactivated") {
            account.end("deactivated", call.cx.now());
        }
        account.store(call.cx.storage());
    }
    Ok(account.answer(call.directory, None))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct KeyChange {
    account: String,
    old_key: Jwk,
}

/// Returns the new key, which has signed the request that `outer` contains (section 7.3.5).
pub(super) fn verify_key_change(outer: &Jws, old_key: &Key) -> Outcome<Key> {
    let inner = Jws::of(&parse_object(&outer.payload, "payload")?)?;
    let Some(jwk) = inner
        .header
        .jwk
        .as_ref()
        .filter(|_| inner.header.nonce.is_none())
    else {
        return Kind::Malformed.because("the inner JWS must have a jwk, and no nonce");
    };
    let (key, change) = (
        jwk.key()?,
        parse_object::<KeyChange>(&inner.payload, "key change")?,
    );
    inner.verify(&key)?;
    let is_for_outer = inner.header.url == outer.header.url
        && Some(&change.account) == outer.header.kid.as_ref()
        && change.old_key.key()? == *old_key;
    match is_for_outer {
        true => Ok(key),
        false => Kind::Malformed.because("the inner JWS names another url, account or oldKey"),
    }
}

pub(super) async fn change_key(call: &Call<'_>) -> Outcome<Answer> {
    let (storage, mut account) = (call.cx.storage(), call.account().await?);
    let key = call.new_key.unwrap_or(call.key);
    if let Some(holder) = Account::with_key(storage, key).await? {
        let mut conflict = Kind::Malformed.problem("an account has the new key already");
        conflict.status = 409;
        return Ok(Answer::of_problem(&conflict).header("location", holder.url(call.directory)));
    }
    storage.delete(&[THUMBPRINTS, &call.key.thumbprint()].concat());
    account.store_with_key(storage, key);
    Ok(account.answer(call.directory, None))
}
