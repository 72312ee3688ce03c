//! A directory: the URLs of a client, and the role and issuer that serve it.

use std::sync::Arc;

use serde_json::json;

use super::config::{BindingPolicy, Config, DefaultPolicy, usable_role};
use super::issuers::{Authority, Issuer, Named as _};
use super::problem::{Kind, Outcome, Problem};
use super::request::Answer;
use super::role::Role;
use super::{issuing, urls};
use crate::logical::{Context, Storage, VaultError};

pub(super) struct Directory {
    pub(super) config: Arc<Config>,
    /// Within the mount, such as `roles/web/acme/`. Accounts and binding keys belong to one.
    pub(super) path: String,
    base_url: String,
}

/// The path of the directory that a route belongs to.
pub(super) fn path_of(cx: &Context) -> String {
    let segment = |folder, name| match cx.param(name) {
        "" => String::new(),
        value => format!("{folder}/{value}/"),
    };
    segment("issuer", "issuer_ref") + &segment("roles", "role") + "acme/"
}

impl Directory {
    pub(super) async fn open(cx: &Context) -> Outcome<Self> {
        let (config, path) = (Config::read(cx.storage()).await?, path_of(cx));
        if !config.enabled {
            return Err(Problem::not_found("ACME is not enabled at config/acme").into());
        }
        let disabled = |reason: VaultError| Problem::not_found(reason.to_string());
        config.check_enforceable().map_err(disabled)?;
        let mount_url = urls::cluster_path(cx.storage())
            .await
            .map_err(Kind::ServerInternal.if_refused())?;
        let base_url = format!("{}/{path}", mount_url.trim_end_matches('/'));
        Ok(Self {
            config,
            path,
            base_url,
        })
    }

    pub(super) fn url(&self, rest: &str) -> String {
        [&self.base_url, rest].concat()
    }

    /// The URL that a request must have signed. It does not depend on the node or a proxy's headers.
    pub(super) fn url_of(&self, cx: &Context) -> String {
        self.url(cx.raw_path().rsplit("acme/").next().unwrap_or_default())
    }

    /// The role, with the extended key usages that ACME gives it, and the issuer.
    pub(super) async fn policy(&self, cx: &Context) -> Outcome<(Role, Authority)> {
        let (storage, config) = (cx.storage(), &self.config);
        let name = match (cx.param("role"), config.default_policy()?) {
            ("", DefaultPolicy::Nothing) => {
                return Kind::Unauthorized
                    .because("default_directory_policy forbids this directory");
            }
            ("", DefaultPolicy::AnyName) => None,
            ("", DefaultPolicy::Role(name)) => Some(name),
            (name, _)
                if config.allowed_roles.iter().all(|it| it != name)
                    && config.allowed_roles != ["*"] =>
            {
                return Kind::Unauthorized.because("allowed_roles does not list this role");
            }
            (name, _) => Some(name),
        };
        let mut role = match name {
            Some(name) => Role::clone(&*usable_role(storage, name).await?),
            None => issuing::unrestricted(serde_json::Map::new())?,
        };
        if name.is_none() || !config.allow_role_ext_key_usage {
            role.set("server_flag", true.into());
            for flag in ["client_flag", "code_signing_flag", "email_protection_flag"] {
                role.set(flag, false.into());
            }
            role.set("ext_key_usage", json!([]));
            role.set("ext_key_usage_oids", json!([]));
        }
        let reference = Some(cx.param("issuer_ref")).filter(|it| !it.is_empty());
        let issuer =
            Authority::for_issuing(storage, reference.unwrap_or(role.text("issuer_ref"))).await?;
        self.check_issuer(storage, &issuer.entry).await?;
        Ok((role, issuer))
    }

    async fn check_issuer(&self, storage: &dyn Storage, issuer: &Issuer) -> Outcome<()> {
        for name in &self.config.allowed_issuers {
            if self.config.allowed_issuers == ["*"]
                || Issuer::find(storage, name)
                    .await?
                    .is_some_and(|it| it.id == issuer.id)
            {
                return Ok(());
            }
        }
        Kind::Unauthorized.because("allowed_issuers does not list this issuer")
    }
}

pub(super) async fn read(cx: &Context, directory: &Directory) -> Outcome<Answer> {
    directory.policy(cx).await?;
    let needs_binding = directory.config.eab_policy_name != BindingPolicy::NotRequired;
    Ok(Answer::json(&json!({
        "newNonce": directory.url("new-nonce"),
        "newAccount": directory.url("new-account"),
        "newOrder": directory.url("new-order"),
        "revokeCert": directory.url("revoke-cert"),
        "keyChange": directory.url("key-change"),
        "renewalInfo": directory.url("renewal-info"),
        "meta": {"externalAccountRequired": needs_binding},
    })))
}
