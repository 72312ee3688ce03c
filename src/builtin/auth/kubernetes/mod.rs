//! The `kubernetes` auth method: a pod logs in with its service account token, which the
//! cluster's TokenReview API confirms. Entries are OpenBao's, at `config` and `role/NAME`.

mod account;
mod config;
mod review;
mod role;

use std::sync::Arc;

use serde_json::json;
use zeroize::Zeroizing;

use super::remote::{Resumable, suspend};
use super::roles::{self, required};
use super::signed_token::{Expected, PublicKey, SignedToken};
use crate::logical::{
    Access, AuthMethod, Backend, Class, Context, Credential, Grant, Issued, Route, Schema, Storage,
    VaultError, bad, cidrs,
};
use crate::stored::{Stored, refuse_unknown_restrictions};
use account::Account;
use config::Config;
use review::{Labels, Review};
use role::Role;

pub const BACKEND: Backend = Backend {
    types: &["kubernetes"],
    versions: &[""],
    level: 1,
    class: Class::Auth(AuthMethod {
        renew: |storage, token| Box::pin(renew(storage, token)),
        rollback: |it| Box::pin(super::rollback::compare_roles(it, "role/", "role/")),
        periodic: &[],
        report: None,
        login_role: Some(|_, fields, _| {
            Box::pin(async move { Ok(fields.text("role").unwrap_or_default()) })
        }),
    }),
    routes,
};

/// A login keeps them while it waits for the API server.
const AUDIENCES_MAX: usize = 100;

fn routes() -> Vec<Route<Context>> {
    vec![
        Route::new("login")
            .access(Access::Login(Credential::Signed))
            .write("kubernetes-login", "Log in with a service account token.")
            .takes(LOGIN_REQUEST)
            .returns(Schema::NO_DATA)
            .run(|cx| login(cx, None)),
        config::route(),
        Route::new("role")
            .list("kubernetes-list-auth-roles", "List the roles.")
            .run(roles::list),
        role::route(),
    ]
}

/// `passed` is the review that succeeded while the request was suspended, with its metadata.
fn login(cx: Context, passed: Option<(Review, Labels)>) -> Resumable {
    Box::pin(async move {
        let name = required(cx.fields(), "role")?;
        let text = Zeroizing::new(required(cx.fields(), "jwt")?);
        let Some(role) = roles::for_login::<Role>(&cx, &name).await? else {
            return bad(format!("invalid role name {name:?}"));
        };
        let (client, is_renewal) = (cx.client_address(), cx.is_renewal());
        if !is_renewal {
            cidrs::check(client, &role.token.grant()?.bound_cidrs)?;
        }
        let review = prepare(&cx, &role, &text).await?;
        let Some((_, mut alias_metadata)) = passed.filter(|(passed, _)| *passed == review) else {
            return Ok(suspend(
                async move {
                    let metadata = review.run(client.into(), is_renewal).await?;
                    Ok((review, metadata))
                },
                login,
            ));
        };
        let account = review.account;
        alias_metadata.extend(account.metadata());
        let mut metadata = alias_metadata.clone();
        metadata.insert("role".to_owned(), name.clone());
        let grant = Grant {
            name: role.alias_of(&account)?,
            display_name: format!("{}-{}", account.namespace, account.name),
            alias_metadata,
            metadata,
            internal_data: json!({"role": name, "jwt": *text}),
            ..role.token.grant()?
        };
        Ok(grant.into())
    })
}

/// Makes every check that needs no request, and returns what is left to ask the cluster.
async fn prepare(cx: &Context, role: &Role, text: &str) -> Result<Review, VaultError> {
    let Some(config) = Config::get_for_update(cx.storage(), config::KEY).await? else {
        return Err(VaultError::Internal(
            "could not load backend configuration".to_owned(),
        ));
    };
    refuse_unknown_restrictions(&config.other)?;
    let token = SignedToken::parse(text).map_err(VaultError::Forbidden)?;
    let keys = PublicKey::from_pems(&config.pem_keys)?;
    if !keys.is_empty() && !token.is_signed_by(&keys) {
        let reason = token.unsupported(&keys);
        return Err(reason.map_or(VaultError::PermissionDenied, VaultError::Forbidden));
    }
    let claims = token.claims().map_err(VaultError::Forbidden)?;
    let audiences = match role.audience.as_str() {
        "" if AUDIENCES_MAX < claims.audiences.len() => {
            return Err(VaultError::Forbidden("the JWT has more than 100 audiences"));
        }
        "" => claims.audiences.clone(),
        audience => vec![audience.to_owned()],
    };
    let expected = Expected {
        issuer: if config.disable_iss_validation {
            ""
        } else {
            &config.issuer
        },
        audiences: &audiences,
        allows_timeless: true,
        ..Expected::default()
    };
    claims
        .check(&expected, cx.now())
        .map_err(VaultError::Forbidden)?;
    let account = Account::of(&claims.all)?;
    Ok(Review {
        namespace_labels: role.admit(&account)?,
        token: token.text,
        config,
        audiences,
        account,
    })
}

/// Only for tokens from Vault. The server repeats the login of a lease that holds a `jwt`.
async fn renew(storage: Arc<dyn Storage>, token: Issued) -> Result<Grant, VaultError> {
    let role: Role = roles::for_renewal(&*storage, &token, "role").await?;
    role.token.grant()
}

const LOGIN_REQUEST: Schema = Schema::new(
    "KubernetesLoginRequest",
    "role  string!  The role.
     jwt   string!  A service account's token.",
);
