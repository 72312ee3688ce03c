//! Browser logins: OpenID Connect's authorization code flow, with PKCE.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde_json::{Value, json};
use url::{Url, form_urlencoded};
use zeroize::Zeroizing;

use super::config::{self, Config};
use super::key_sets::{self, Source};
use super::oidc_state::{State, StateKey};
use super::role::Role;
use super::{BAD_SIGNATURE, claims, role_name};
use crate::auth::remote::{Body, Client, bounded};
use crate::auth::roles;
use crate::auth::signed_token::{Claims, SignedToken};
use crate::auth::token_fields::SECOND;
use crate::crypto::Hash;
use crate::logical::{
    self, Access, Context, Credential, Reply, Response, Route, Schema, VaultError, bad, data,
    fairness, object,
};
use crate::stored::{Stored, unix_seconds};

pub(super) const ONLY_CLIENT_MODE: &str = "Holdfast supports only the callback_mode \"client\"";
/// Leaves a login time to finish without the user information.
const USER_INFO_TIMEOUT: Duration = Duration::from_secs(5);
const PARAMETER_BYTES_MAX: usize = 8 << 10;

pub(super) fn start_route() -> Route<Context> {
    Route::new("oidc/auth_url")
        .access(Access::Unauthenticated)
        .write(
            "jwt-oidc-request-authorization-url",
            "Start a browser login.",
        )
        .takes(Schema::new(
            "OidcStartRequest",
            "role          string   The configuration's default_role if absent.
             redirect_uri  string!  One of the role's allowed_redirect_uris.
             client_nonce  string   A secret that the callback must repeat.",
        ))
        .returns(Schema::new(
            "OidcStart",
            "auth_url  string!  Empty if the redirect_uri is not allowed.",
        ))
        .run(start)
}

pub(super) fn callback_route() -> Route<Context> {
    Route::new("oidc/callback")
        .access(Access::Login(Credential::Signed))
        .on_active()
        .read("jwt-oidc-callback", "Finish a browser login.")
        .query(
            "state              string!  From the provider's redirect.
             code               string   From the same.
             error              string   From the same, in place of the code.
             error_description  string   From the same. It is not repeated.
             client_nonce       string   The one that started the login.
             id_token           string   Not used: the code yields the ID token.",
        )
        .returns(Schema::NO_DATA)
        .run(callback)
}

pub(super) fn has_client_mode(role: &Role) -> bool {
    ["", "client"].contains(&role.callback_mode.as_str())
}

async fn read_config(cx: &Context) -> Result<(Config, Source), VaultError> {
    let Some(config) = Config::get_for_update(cx.storage(), config::KEY).await? else {
        return bad("could not load configuration");
    };
    config.check_supported()?;
    if config.oidc_response_types.iter().any(|name| name != "code") {
        return bad("Holdfast supports only the oidc_response_types \"code\"");
    }
    let issuer = config.sources().into_iter().find(|source| source.is_issuer);
    match issuer
        .filter(|_| !config.oidc_client_id.is_empty() && !config.oidc_client_secret.is_empty())
    {
        Some(issuer) => Ok((config, issuer)),
        None => bad("OIDC login is not configured for this mount"),
    }
}

async fn read_role(cx: &Context, name: &str) -> Result<Role, VaultError> {
    match roles::for_login::<Role>(cx, name).await? {
        None if name.is_empty() => bad("missing role"),
        None => bad(format!("role {name:?} could not be found")),
        Some(role) if !has_client_mode(&role) => bad(ONLY_CLIENT_MODE),
        Some(role) => Ok(role),
    }
}

async fn start(cx: Context) -> Result<Reply, VaultError> {
    let (config, issuer) = read_config(&cx).await?;
    let name = role_name(cx.storage(), cx.fields()).await?.to_lowercase();
    let role = read_role(&cx, &name).await?;
    let redirect_uri = roles::required(cx.fields(), "redirect_uri")?;
    let answer = |url: &str| data(object(json!({"auth_url": url})));
    if !allows_redirect(&role, &redirect_uri) {
        let warnings =
            vec!["redirect_uri is not among the role's allowed_redirect_uris".to_owned()];
        return Ok(Response {
            warnings,
            ..answer("")
        }
        .into());
    }
    let key = StateKey::new(&cx, &config);
    let state = key.start(&cx, name, redirect_uri, &cx.fields().text("client_nonce")?);
    let scopes = role
        .oidc_scopes
        .iter()
        .flatten()
        .filter(|scope| *scope != "openid");
    let max_age = (0 < role.max_age).then(|| (role.max_age / SECOND).to_string());
    let parameters = [
        ("client_id", config.oidc_client_id),
        (
            "code_challenge",
            BASE64.encode(Hash::Sha256.digest(key.verifier(&state).as_bytes())),
        ),
        ("code_challenge_method", "S256".to_owned()),
        ("max_age", max_age.unwrap_or_default()),
        ("nonce", key.nonce(&state)),
        ("redirect_uri", state.redirect_uri.clone()),
        ("response_mode", config.oidc_response_mode),
        ("response_type", "code".to_owned()),
        (
            "scope",
            scopes.fold("openid".to_owned(), |all, scope| all + " " + scope),
        ),
        ("state", key.encode(&state)),
    ];
    Ok(Reply::defer(async move {
        let endpoints = issuer.endpoints().await.map_err(login_failed)?;
        // A client opens it, so it must not be a script or a local file.
        let url = Url::parse(&endpoints.authorization).ok();
        let url = url.filter(|url| ["http", "https"].contains(&url.scheme()));
        let mut url =
            url.ok_or_else(|| login_failed("the provider names no authorization_endpoint"))?;
        url.query_pairs_mut()
            .extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
        Ok(answer(url.as_str()))
    }))
}

/// A loopback address may have any port (RFC 8252, section 7.3).
fn allows_redirect(role: &Role, uri: &str) -> bool {
    let without_port = |uri: &str| {
        let (scheme, rest) = uri.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let is_port = |text: &str| {
            text.strip_prefix(':')
                .is_some_and(|port| port.parse::<u16>().is_ok())
        };
        let is_it = |host: &&str| {
            authority
                .strip_prefix(host)
                .is_some_and(|it| it.is_empty() || is_port(it))
        };
        let host = ["localhost", "127.0.0.1", "[::1]"]
            .into_iter()
            .find(is_it)?;
        Some(format!("{scheme}://{host}{path}"))
    };
    let loopback = without_port(uri);
    let mut allowed = role.allowed_redirect_uris.iter().flatten();
    allowed.any(|it| it == uri || (loopback.is_some() && without_port(it) == loopback))
}

/// A callback that may go on.
struct Login {
    config: Config,
    issuer: Source,
    key: StateKey,
    state: State,
    role: Role,
}

impl Login {
    /// It runs before and after the exchange. The state's MAC ties both to one provider and client.
    async fn check(cx: &Context) -> Result<Self, VaultError> {
        let (config, issuer) = read_config(cx).await?;
        let key = StateKey::new(cx, &config);
        let state = match key.decode(parameter(cx, "state"), cx.now()) {
            Some(state) if state.claim(cx.storage()).await? => state,
            _ => return Err(login_failed("Expired or missing OAuth state.")),
        };
        if !key.is_client(&state, parameter(cx, "client_nonce")) {
            return bad("invalid client_nonce");
        }
        let role = read_role(cx, &state.role).await?;
        if !allows_redirect(&role, &state.redirect_uri) {
            return Err(login_failed("The role no longer allows the redirect_uri."));
        }
        Ok(Self {
            config,
            issuer,
            key,
            state,
            role,
        })
    }

    /// Redeems the code, verifies the ID token's signature and asks for the user's other claims.
    async fn exchange(
        self,
        code: Zeroizing<String>,
        source: fairness::Source,
    ) -> Result<Exchanged, String> {
        let endpoints = self.issuer.endpoints().await?;
        let client = Client {
            ca_pem: &self.issuer.ca_pem,
            bearer: None,
            source,
        };
        let tokens = self.redeem(&client, &endpoints.token, &code).await?;
        let token = SignedToken::parse(
            tokens["id_token"]
                .as_str()
                .ok_or("the provider returned no id_token")?,
        )?;
        self.verify(&token).await?;
        let bearer = tokens["access_token"].as_str();
        let mut user = Ok(Value::Null);
        if bearer.is_some() && !endpoints.user_info.is_empty() {
            let reading = self.user_info(Client { bearer, ..client }, &endpoints.user_info);
            let read = tokio::time::timeout(USER_INFO_TIMEOUT, reading).await;
            user =
                read.unwrap_or_else(|_| Err(format!("no response within {USER_INFO_TIMEOUT:?}")));
        }
        Ok(Exchanged {
            issuer: self.issuer,
            token,
            tokens,
            user,
        })
    }

    async fn verify(&self, token: &SignedToken) -> Result<(), String> {
        if !self.issuer.has_cached_key_of(token) {
            key_sets::find_signer(vec![self.issuer.clone()], token).await?;
        }
        Ok(())
    }

    /// The claims come as JSON, or in a JWT that the provider has signed.
    async fn user_info(&self, client: Client<'_>, url: &str) -> Result<Value, String> {
        let bytes = match client.bytes(url, Body::None).await {
            // Some providers refuse their own access tokens there.
            Err(failure) if failure.is_final => {
                let error = failure.reason;
                tracing::debug!(
                    error,
                    "the OIDC provider refused to return user information"
                );
                return Ok(Value::Null);
            }
            read => Zeroizing::new(read?),
        };
        if let Ok(claims) = serde_json::from_slice(&bytes) {
            return Ok(claims);
        }
        let token = SignedToken::parse(str::from_utf8(&bytes).unwrap_or_default());
        let token =
            token.map_err(|it| format!("the response is not JSON or a signed JWT: {it}"))?;
        self.verify(&token).await?;
        Ok(token.claims()?.all)
    }

    async fn redeem(&self, client: &Client<'_>, url: &str, code: &str) -> Result<Value, String> {
        let encode =
            |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
        let (id, secret) = (
            encode(&self.config.oidc_client_id),
            encode(&self.config.oidc_client_secret),
        );
        let (redirect, verifier) = (
            encode(&self.state.redirect_uri),
            self.key.verifier(&self.state),
        );
        let form = format!(
            "grant_type=authorization_code&code={}&redirect_uri={redirect}&code_verifier={}",
            encode(code),
            *verifier
        );
        // Providers often do not say, or say wrongly, where they expect the client's secret.
        let tokens = match client
            .json(url, Body::Form(&form, Some(&format!("{id}:{secret}"))))
            .await
        {
            Err(first) if first.is_final => {
                let form = format!("{form}&client_id={id}&client_secret={secret}");
                let second = client.json(url, Body::Form(&form, None)).await;
                second.map_err(|it| match it.reason == first.reason {
                    true => it,
                    false => format!("{}, and then {}", first.reason, it.reason).into(),
                })
            }
            result => result,
        };
        tokens.map_err(|failure| format!("Error exchanging oidc code: {}", failure.reason))
    }

    /// The checks of OpenID Connect Core 1.0, section 3.1.3.7.
    fn check_id_token(&self, cx: &Context, token: &Claims) -> Result<(), &'static str> {
        let (client, all) = (&self.config.oidc_client_id, &token.all);
        token.check(
            &self.role.expected(&self.config.oidc_discovery_url),
            cx.now(),
        )?;
        let is_for_client = match all["azp"].as_str() {
            Some(party) => {
                party == client
                    && (token.audiences.contains(client)
                        || token.audiences.len() == 1 && !self.role.audiences().is_empty())
            }
            None => token.audiences == [client.as_str()],
        };
        let age = all["auth_time"]
            .as_f64()
            .map(|time| unix_seconds(cx.now()) as f64 - time);
        // A minute covers the clocks' difference.
        let is_recent = age.is_some_and(|age| age <= (self.role.max_age / SECOND + 60) as f64);
        match () {
            () if !is_for_client => Err("the aud and azp claims do not name this client"),
            () if all["nonce"] != self.key.nonce(&self.state) => Err("invalid ID token nonce"),
            () if !all["sub"].is_string() => Err("the ID token has no sub claim"),
            // The role's leeway is for tokens that travel; this one is new.
            () if all["exp"]
                .as_f64()
                .is_none_or(|end| end <= unix_seconds(cx.now()) as f64) =>
            {
                Err("the ID token has expired, or has no exp claim")
            }
            () if 0 < self.role.max_age && !is_recent => {
                Err("the auth_time claim is missing or older than max_age")
            }
            () => Ok(()),
        }
    }
}

/// What the provider returned for a code.
struct Exchanged {
    issuer: Source,
    token: SignedToken,
    tokens: Value,
    user: Result<Value, String>,
}

async fn callback(cx: Context) -> Result<Reply, VaultError> {
    let login = Login::check(&cx).await?;
    let (code, error) = (parameter(&cx, "code"), parameter(&cx, "error"));
    if !error.is_empty() {
        let is_name = error.len() <= 64 && logical::is_generic_name(error);
        return Err(login_failed(if is_name {
            error
        } else {
            "The provider reported an error."
        }));
    }
    if code.is_empty() {
        return Err(login_failed("No code received."));
    }
    let exchange = bounded(login.exchange(code.to_owned().into(), cx.source()));
    Ok(Reply::suspend(
        async { exchange.await.map_err(login_failed) },
        finish,
    ))
}

async fn finish(cx: Context, exchanged: Arc<Exchanged>) -> Result<Reply, VaultError> {
    let login = Login::check(&cx).await?;
    let unverified =
        |reason| VaultError::BadRequest(format!("Token verification failed. {reason}"));
    let algorithm = exchanged.token.algorithm;
    if login.issuer != exchanged.issuer {
        return Err(unverified(BAD_SIGNATURE));
    } else if !login.config.allows_in_browser(algorithm) {
        return Err(unverified(
            "the signing algorithm is not in jwt_supported_algs, which defaults to RS256",
        ));
    }
    let mut token = exchanged.token.claims().map_err(unverified)?;
    login.check_id_token(&cx, &token).map_err(unverified)?;
    let access_token = exchanged.tokens["access_token"]
        .as_str()
        .unwrap_or_default();
    let hashed = [
        ("at_hash", access_token),
        ("c_hash", parameter(&cx, "code")),
    ];
    if hashed.iter().any(|(name, text)| {
        token.all[name].is_string() && token.all[name] != half_hash(algorithm, text)
    }) {
        return Err(unverified("the at_hash or c_hash claim does not match"));
    }
    let user = match &exchanged.user {
        Ok(user) => user,
        Err(error) if claims::are_missing(&login.role, &token.all) => {
            return Err(login_failed(format!(
                "failed to read the user's claims: {error}"
            )));
        }
        Err(error) => {
            tracing::warn!(
                error,
                "failed to read an OIDC user's claims; using the ID token's"
            );
            &Value::Null
        }
    };
    if let (true, Some(user), Some(all)) = (
        user["sub"] == token.all["sub"],
        user.as_object(),
        token.all.as_object_mut(),
    ) {
        all.extend(user.clone());
    }
    // The audience is checked above, so the role need not bind one.
    token.audiences.clear();
    let mut grant = claims::grant(&login.role, &login.state.role, &token)?;
    for name in login.role.oauth2_metadata.iter().flatten() {
        if !["id_token", "access_token", "refresh_token"].contains(&name.as_str()) {
            return Err(login_failed(format!(
                "Unrecognized oauth2 metadata name {name:?}"
            )));
        }
        let value = exchanged.tokens[name].as_str().unwrap_or_default();
        grant
            .metadata
            .insert(format!("oauth2_{name}"), value.to_owned());
    }
    Ok(grant.into())
}

/// How an ID token that is signed with `algorithm` refers to an access token or code.
fn half_hash(algorithm: &str, text: &str) -> String {
    let digest = match &algorithm[2..] {
        "256" => Hash::Sha256,
        "384" => Hash::Sha384,
        _ => Hash::Sha512,
    }
    .digest(text.as_bytes());
    BASE64.encode(&digest[..digest.len() / 2])
}

/// Empty if it is absent or too long.
fn parameter<'a>(cx: &'a Context, name: &str) -> &'a str {
    let value = cx
        .query(name)
        .filter(|value| value.len() <= PARAMETER_BYTES_MAX);
    value.unwrap_or_default()
}

fn login_failed(reason: impl std::fmt::Display) -> VaultError {
    VaultError::BadRequest(format!("Vault login failed. {reason}"))
}
