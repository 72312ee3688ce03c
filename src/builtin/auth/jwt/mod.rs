//! The `jwt` and `oidc` auth methods: a client logs in with a token signed by an identity provider.
//! Entries are OpenBao's, at `config` and `role/NAME`.

mod claims;
mod config;
mod key_sets;
mod oidc;
mod oidc_state;
mod role;

use std::sync::Arc;

use zeroize::Zeroizing;

use super::signed_token::{PublicKey, SignedToken};
use super::{remote, roles};
use crate::auth::rollback::compare_roles;
use crate::logical::{
    Access, AuthMethod, Backend, Class, Context, Credential, Fields, Grant, Issued, Method, Reply,
    Route, Schema, Storage, VaultError, bad,
};
use crate::stored::Stored;
use config::Config;
use key_sets::Source;
use role::Role;

pub const BACKEND: Backend = Backend {
    types: &["jwt"],
    versions: &[""],
    level: 1,
    class: Class::Auth(AuthMethod {
        renew: |storage, token| Box::pin(renew(storage, token)),
        rollback: |it| {
            Box::pin(async {
                oidc_state::keep_used(compare_roles(it, "role/", "role/").await?).await
            })
        },
        periodic: &[oidc_state::TIDY],
        report: Some(|storage| Box::pin(report(storage))),
        login_role: Some(|storage, fields, _| Box::pin(role_name(storage, fields))),
    }),
    routes,
};

/// The same method under the type that browser logins are usually mounted with.
pub const OIDC_BACKEND: Backend = Backend {
    types: &["oidc"],
    level: 5,
    ..BACKEND
};

const NO_CEL: &str = "Holdfast does not support CEL roles";
const BAD_SIGNATURE: &str = "no known key verifies the token's signature";

fn routes() -> Vec<Route<Context>> {
    let unsupported = |pattern, reason| {
        Route::new(pattern)
            .access(Access::Unauthenticated)
            .write("", reason)
            .run(move |_| async move { bad::<()>(reason) })
            .also(Method::Read)
            .also(Method::List)
            .also(Method::Delete)
    };
    vec![
        Route::new("login")
            .access(Access::Login(Credential::Signed))
            .write("jwt-login", "Log in with a JWT.")
            .takes(LOGIN_REQUEST)
            .returns(Schema::NO_DATA)
            .run(|cx| login(cx, None)),
        config::route(),
        Route::new("role")
            .list("jwt-list-roles", "List the roles.")
            .run(roles::list),
        role::route(),
        oidc::start_route(),
        oidc::callback_route(),
        unsupported("oidc/poll", oidc::ONLY_CLIENT_MODE),
        unsupported("cel/{*path}", NO_CEL),
    ]
}

/// `signer` is the key set that verified the token while the request was suspended.
fn login(cx: Context, signer: Option<Source>) -> remote::Resumable {
    Box::pin(async move {
        let Some(config) = Config::get_for_update(cx.storage(), config::KEY).await? else {
            return bad("could not load configuration");
        };
        config.check_supported()?;
        let (name, role) = role_of(&cx, &config).await?;
        let text = Zeroizing::new(cx.fields().text("jwt")?);
        if text.is_empty() {
            return bad("missing token");
        }
        let token = SignedToken::parse(&text).map_err(invalid)?;
        if !config.allows(token.algorithm) {
            return Err(invalid(
                "the signing algorithm is not in jwt_supported_algs",
            ));
        }
        let sources = config.sources();
        let keys = PublicKey::from_pems(&config.jwt_validation_pubkeys)?;
        let is_verified = token.is_signed_by(&keys)
            || sources
                .iter()
                .any(|source| signer.as_ref() == Some(source) || source.has_cached_key_of(&token));
        if is_verified {
            let token = token.claims().map_err(invalid)?;
            token
                .check(&role.expected(&config.bound_issuer), cx.now())
                .map_err(invalid)?;
            return claims::grant(&role, &name, &token).map(Reply::from);
        } else if let Some(reason) = token.unsupported(&keys) {
            return Err(invalid(reason));
        }
        let search = async move {
            key_sets::find_signer(sources, &token)
                .await
                .map_err(invalid)
        };
        Ok(remote::suspend(search, login))
    })
}

async fn role_name(storage: &dyn Storage, fields: Fields<'_>) -> Result<String, VaultError> {
    let given = fields.text("role").unwrap_or_default();
    if !given.is_empty() {
        return Ok(given);
    }
    let config = Config::get(storage, config::KEY).await?;
    Ok(config.map(|config| config.default_role).unwrap_or_default())
}

async fn role_of(cx: &Context, config: &Config) -> Result<(String, Role), VaultError> {
    let given = cx.fields().text("role")?.to_lowercase();
    let name = if given.is_empty() {
        config.default_role.clone()
    } else {
        given
    };
    match roles::for_login::<Role>(cx, &name).await? {
        None if name.is_empty() => bad("missing role"),
        None => bad(format!("role {name:?} could not be found")),
        Some(role) if role.role_type() != "jwt" => bad(format!(
            "role with {} role_type is not allowed",
            role.role_type()
        )),
        Some(role) => Ok((name, role)),
    }
}

async fn renew(storage: Arc<dyn Storage>, token: Issued) -> Result<Grant, VaultError> {
    if token.internal_data["role_type"] == "cel" {
        return bad(NO_CEL);
    }
    let role: Role = roles::for_renewal(&*storage, &token, "role").await?;
    role.token.grant()
}

async fn report(storage: Arc<dyn Storage>) -> Result<Vec<(String, String)>, VaultError> {
    let cel = storage.list("cel/role/").await?.into_iter();
    let mut found = Vec::from_iter(cel.map(|name| (format!("cel/role/{name}"), NO_CEL.to_owned())));
    for name in storage.list(&roles::key("")).await? {
        let role = Role::get(&*storage, &roles::key(&name)).await?;
        if role.is_some_and(|role| role.role_type() == "oidc" && !oidc::has_client_mode(&role)) {
            found.push((roles::key(&name), oidc::ONLY_CLIENT_MODE.to_owned()));
        }
    }
    Ok(found)
}

fn invalid(reason: impl std::fmt::Display) -> VaultError {
    VaultError::BadRequest(format!("error validating token: {reason}"))
}

const LOGIN_REQUEST: Schema = Schema::new(
    "JwtLoginRequest",
    "jwt   string!  The signed token.
     role  string   The configuration's default_role if absent.",
);
