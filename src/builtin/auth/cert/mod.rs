//! The `cert` auth method: a client logs in with the certificate of its TLS connection.
//! Entries are OpenBao's, at `config`, `cert/NAME` and `crls/NAME`.

mod chain;
mod crls;
mod role;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use crate::logical::clock;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::token_fields::check_same_policies;
use crate::auth::rollback::compare_roles;
use crate::crypto::{to_base64, x509::colon_hex};
use crate::logical::fairness::{Source, compute, compute_all};
use crate::logical::{
    Access, AuthMethod, Backend, Class, ClientChain, Context, Credential, Fields, Grant, Issued,
    Response, Route, Schema, Storage, VaultError, bad, data, is_generic_name, object,
};
use crate::stored::{Stored, unix_seconds};
use chain::Client;
use role::Role;

pub const BACKEND: Backend = Backend {
    types: &["cert"],
    versions: &[""],
    level: 5,
    class: Class::Auth(AuthMethod {
        renew: |storage, token| Box::pin(renew(storage, token)),
        rollback: |it| {
            Box::pin(async {
                crls::compare(compare_roles(it, role::FOLDER, "certs/").await?).await
            })
        },
        periodic: &[crls::REFRESH],
        report: Some(|storage| Box::pin(report(storage))),
        login_role: Some(|storage, fields, chain| Box::pin(login_role(storage, fields, chain))),
    }),
    routes,
};

const CONFIG: &str = "config";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Config {
    disable_binding: bool,
    enable_identity_alias_metadata: bool,
    ocsp_cache_size: u64,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Stored for Config {
    const KIND: &str = "certificate configuration";
}

fn routes() -> Vec<Route<Context>> {
    const SETTINGS: Schema = Schema::new(
        "CertConfig",
        "disable_binding                 boolean      Renew tokens without their certificate.
         enable_identity_alias_metadata  boolean      Copy the token's metadata to the entity alias.
         ocsp_cache_size                 integer=100  Ignored: logins do not use OCSP.",
    );
    let mut routes = vec![
        Route::new("login")
            .access(Access::Login(Credential::Signed))
            .write("cert-login", "Log in with the TLS client certificate.")
            .takes(Schema::new(
                "CertLoginRequest",
                "name  string  The role; the first that matches if absent.",
            ))
            .returns(Schema::NO_DATA)
            .run(login),
        Route::new(CONFIG)
            .read("cert-read-configuration", "Read the configuration.")
            .returns(SETTINGS)
            .run(read_config)
            .write("cert-configure", "Change the given fields.")
            .takes(SETTINGS)
            .run(write_config),
    ];
    routes.extend(role::routes());
    routes.extend(crls::routes());
    routes
}

async fn read_config(cx: Context) -> Result<Response, VaultError> {
    let mut config = Config::get(cx.storage(), CONFIG).await?.unwrap_or_default();
    config.other.clear();
    Ok(data(object(json!(config))))
}

async fn write_config(cx: Context) -> Result<(), VaultError> {
    let (mut config, fields) = (
        Config::get_for_update(cx.storage(), CONFIG)
            .await?
            .unwrap_or_default(),
        cx.fields(),
    );
    for (name, flag) in [
        ("disable_binding", &mut config.disable_binding),
        (
            "enable_identity_alias_metadata",
            &mut config.enable_identity_alias_metadata,
        ),
    ] {
        *flag = fields.boolean(name)?.unwrap_or(*flag);
    }
    if fields.has("ocsp_cache_size") {
        config.ocsp_cache_size = match fields.count("ocsp_cache_size")? {
            size @ 2..=100_000 => size,
            _ => return bad("invalid cache size, must be >= 2 and <= 100000"),
        };
    }
    config.put(cx.storage(), CONFIG);
    Ok(())
}

async fn login(cx: Context) -> Result<Grant, VaultError> {
    let names = candidates(cx.storage(), cx.fields()).await?;
    let chain = presented(cx.client_chain())?;
    let (name, role) = find_role(cx.storage(), names, chain, cx.now(), cx.source()).await?;
    // No token is issued if the role changes meanwhile.
    cx.storage().get_for_update(&role::key(&name)).await?;
    let client = Client::parse(chain, cx.now())?;
    let common_name = client.common_name();
    if common_name.is_empty() {
        return bad("the certificate has no common name, which the entity alias needs");
    }
    let (subject_key, authority_key) = client.key_ids();
    let mut metadata = BTreeMap::from(
        [
            ("cert_name", name.clone()),
            ("common_name", common_name.clone()),
            ("serial_number", client.serial()),
            ("subject_key_id", colon_hex(subject_key)),
            ("authority_key_id", colon_hex(authority_key)),
        ]
        .map(|(name, value)| (name.to_owned(), value)),
    );
    for oid in role.allowed_metadata_extensions.iter().flatten() {
        metadata.extend(
            client
                .extension_text(oid)
                .map(|text| (oid.replace('.', "-"), text)),
        );
    }
    let config = Config::get(cx.storage(), CONFIG).await?.unwrap_or_default();
    Ok(Grant {
        name: common_name,
        display_name: role.display_name.clone(),
        alias_metadata: if config.enable_identity_alias_metadata {
            metadata.clone()
        } else {
            BTreeMap::new()
        },
        metadata,
        internal_data: json!({
            "role": name,
            "certificate": to_base64(&chain[0]),
            "subject_key_id": to_base64(subject_key),
            "authority_key_id": to_base64(authority_key),
        }),
        ..role.token.grant()?
    })
}

/// The role that a login names, or else all.
async fn candidates(storage: &dyn Storage, fields: Fields<'_>) -> Result<Vec<String>, VaultError> {
    match fields.text("name")?.to_lowercase() {
        name if name.is_empty() => storage.list(role::FOLDER).await,
        name => Ok(vec![name]),
    }
}

async fn login_role(
    storage: &dyn Storage,
    fields: Fields<'_>,
    chain: Option<&ClientChain>,
) -> Result<String, VaultError> {
    let finding = async {
        let names = candidates(storage, fields).await?;
        find_role(
            storage,
            names,
            presented(chain)?,
            clock::now(),
            Source::default(),
        )
        .await
    };
    match finding.await {
        Err(VaultError::BadRequest(_)) => Ok(String::new()),
        found => found.map(|(name, _)| name),
    }
}

fn presented(chain: Option<&ClientChain>) -> Result<&ClientChain, VaultError> {
    let chain = chain.filter(|chain| !chain.is_empty());
    chain.map_or_else(|| bad("no client certificate found"), Ok)
}

/// The first of the named roles that accepts `chain`. As in OpenBao, roles that trust the
/// client's own certificate come before those that trust a CA.
async fn find_role(
    storage: &dyn Storage,
    names: Vec<String>,
    chain: &ClientChain,
    now: SystemTime,
    source: Source,
) -> Result<(String, Role), VaultError> {
    let mut roles = Vec::new();
    for name in names.into_iter().filter(|name| is_generic_name(name)) {
        roles.extend(
            Role::get(storage, &role::key(&name))
                .await?
                .map(|role| (name, role)),
        );
    }
    let client = Client::parse(chain, now)?;
    client.check_validity(now)?;
    let sorting = move || {
        roles.sort_by_cached_key(|(_, role)| role.trusts_an_authority());
        Ok(roles)
    };
    let (roles, revoked) = (
        compute(source, sorting).await?,
        crls::Revoked::read(storage).await?,
    );
    let (chain, mut is_found) = (Arc::clone(chain), false);
    // Falling through to a later role would grant other policies than OpenBao does.
    let verdicts = roles.into_iter().map_while(move |(name, role)| {
        let verdict = (!is_found).then(|| judge(&chain, &role, &revoked, now))?;
        is_found = matches!(verdict, Ok(true));
        Some((name, role, verdict))
    });
    let mut refusal = None;
    for (name, role, verdict) in compute_all(source, verdicts).await? {
        match verdict {
            Ok(true) => return role.check_supported().map(|()| (name, role)),
            Ok(false) => {}
            Err(error) => refusal = Some(error),
        }
    }
    if refusal.is_none() && may_log(now) {
        let issuer = client.missing_issuers();
        tracing::warn!(
            issuer,
            "refused a certificate login: no role trusts this issuer, and the client sent no valid certificate that leads on from it"
        );
    }
    refusal.map_or_else(
        || bad("invalid certificate or no client certificate supplied"),
        Err,
    )
}

/// Whether `role` accepts `chain`. Fails if it trusts the chain's issuer and does not.
fn judge(
    chain: &ClientChain,
    role: &Role,
    revoked: &crls::Revoked,
    now: SystemTime,
) -> Result<bool, VaultError> {
    let (client, trusted) = (Client::parse(chain, now)?, role.trusted());
    match client.is_unrevoked_under(&trusted, revoked, now) {
        None => match client.check_supported(&trusted) {
            Ok(()) => Ok(false),
            Err(error) => bad(format!("failed to verify client's certificate: {error}")),
        },
        Some(true) if role.admits(&client) => Ok(true),
        Some(_) => {
            bad("no chain matching all constraints could be found for this login certificate")
        }
    }
}

/// Anyone can fail a login, so the log gets at most ten such lines a second.
fn may_log(now: SystemTime) -> bool {
    static LOGGED: Mutex<(u64, u32)> = Mutex::new((0, 0));
    let (second, count) = &mut *LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    if std::mem::replace(second, unix_seconds(now)) != *second {
        *count = 0;
    }
    *count = count.saturating_add(1);
    *count <= 10
}

async fn renew(storage: Arc<dyn Storage>, token: Issued) -> Result<Grant, VaultError> {
    let name = token.metadata.get("cert_name").cloned().unwrap_or_default();
    let Some(role) = Role::get(&*storage, &role::key(&name)).await? else {
        return bad("the certificate role no longer exists, not renewing");
    };
    let grant = role.token.grant()?;
    check_same_policies(&grant, &token)?;
    if !Config::get(&*storage, CONFIG)
        .await?
        .unwrap_or_default()
        .disable_binding
    {
        let chain = presented(token.client_chain.as_ref())?;
        if !is_same_certificate(&token, chain)? {
            return bad(
                "client identity during renewal not matching client identity used during login",
            );
        }
        find_role(
            &*storage,
            vec![name],
            chain,
            clock::now(),
            Source::default(),
        )
        .await?;
    }
    Ok(grant)
}

fn is_same_certificate(token: &Issued, chain: &ClientChain) -> Result<bool, VaultError> {
    if let Some(original) = token.internal_data["certificate"].as_str() {
        return Ok(original == to_base64(&chain[0]));
    }
    // Some versions of Vault keep only these. Anyone can copy them, but the role checks the issuer.
    let client = Client::parse(chain, clock::now())?;
    let (subject_key, authority_key) = client.key_ids();
    let (data, metadata) = (&token.internal_data, &token.metadata);
    Ok(data["subject_key_id"] == to_base64(subject_key)
        && data["authority_key_id"] == to_base64(authority_key)
        && metadata.get("serial_number") == Some(&client.serial())
        && metadata.get("common_name") == Some(&client.common_name()))
}

async fn report(storage: Arc<dyn Storage>) -> Result<Vec<(String, String)>, VaultError> {
    let mut found = Vec::new();
    for name in storage.list(role::FOLDER).await? {
        let role = Role::get(&*storage, &role::key(&name))
            .await?
            .unwrap_or_default();
        found.extend(
            role.check_supported()
                .err()
                .map(|it| (format!("certs/{name}"), it.to_string())),
        );
    }
    Ok(found)
}
