//! `config`: which keys and algorithms the mount trusts.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::key_sets::{Source, WELL_KNOWN};
use crate::auth::remote::{Resumable, bounded, suspend};
use crate::auth::roles::{self, list_field, object_field};
use crate::auth::signed_token::{ALGORITHMS, PublicKey};
use crate::logical::{Context, Fields, Response, Route, Schema, VaultError, bad, data, object};
use crate::stored::{Stored, refuse_unknown_restrictions};

pub(super) const KEY: &str = "config";
const PAIRS_MAX: usize = 32;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    pub(super) oidc_discovery_url: String,
    oidc_discovery_ca_pem: String,
    jwks_url: String,
    jwks_ca_pem: String,
    /// Only Vault has it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    jwks_pairs: Vec<Pair>,
    pub(super) jwt_validation_pubkeys: Vec<String>,
    jwt_supported_algs: Vec<String>,
    pub(super) bound_issuer: String,
    pub(super) default_role: String,
    provider_config: Map<String, Value>,
    // These concern only browser logins.
    pub(super) oidc_client_id: String,
    pub(super) oidc_client_secret: String,
    pub(super) oidc_response_mode: String,
    pub(super) oidc_response_types: Vec<String>,
    override_allowed_server_names: Vec<String>,
    namespace_in_state: bool,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Serialize, Deserialize)]
struct Pair {
    jwks_url: String,
    #[serde(default)]
    jwks_ca_pem: String,
}

impl Stored for Config {
    const KIND: &str = "JWT configuration";
}

impl Config {
    /// A write replaces every field that Holdfast knows.
    fn parse(body: &Map<String, Value>, previous: Option<Self>) -> Result<Self, VaultError> {
        let fields = Fields::of(Some(body));
        let list = |name| list_field(body, name).map(Option::unwrap_or_default);
        let pairs =
            Option::<Vec<Pair>>::deserialize(body.get("jwks_pairs").unwrap_or(&Value::Null));
        let Some(jwks_pairs) = pairs
            .ok()
            .map(Option::unwrap_or_default)
            .filter(|pairs| pairs.len() <= PAIRS_MAX)
        else {
            return bad(format!(
                "jwks_pairs must be at most {PAIRS_MAX} objects with a jwks_url"
            ));
        };
        let was_in_state = previous
            .as_ref()
            .is_none_or(|config| config.namespace_in_state);
        Ok(Self {
            oidc_discovery_url: fields.text("oidc_discovery_url")?,
            oidc_discovery_ca_pem: fields.text("oidc_discovery_ca_pem")?,
            jwks_url: fields.text("jwks_url")?,
            jwks_ca_pem: fields.text("jwks_ca_pem")?,
            jwks_pairs,
            jwt_validation_pubkeys: list("jwt_validation_pubkeys")?,
            jwt_supported_algs: list("jwt_supported_algs")?,
            bound_issuer: fields.text("bound_issuer")?,
            default_role: fields.text("default_role")?.to_lowercase(),
            provider_config: object_field(body, "provider_config")?.unwrap_or_default(),
            oidc_client_id: fields.text("oidc_client_id")?,
            oidc_client_secret: fields.text("oidc_client_secret")?,
            oidc_response_mode: fields.text("oidc_response_mode")?,
            oidc_response_types: list("oidc_response_types")?,
            override_allowed_server_names: list("override_allowed_server_names")?,
            namespace_in_state: fields
                .boolean("namespace_in_state")?
                .unwrap_or(was_in_state),
            other: previous.unwrap_or_default().other,
        })
    }

    fn validate(&self) -> Result<(), VaultError> {
        self.check_supported()?;
        let unset = [
            self.jwt_validation_pubkeys.is_empty(),
            self.jwks_url.is_empty(),
            self.jwks_pairs.is_empty(),
            self.oidc_discovery_url.is_empty(),
        ];
        if unset.into_iter().filter(|is_unset| !is_unset).count() != 1 {
            return bad(
                "exactly one of 'jwt_validation_pubkeys', 'jwks_url', 'jwks_pairs' or \
                 'oidc_discovery_url' must be set",
            );
        }
        if self.oidc_client_id.is_empty() != self.oidc_client_secret.is_empty() {
            return bad("both 'oidc_client_id' and 'oidc_client_secret' must be set for OIDC");
        }
        if !self.oidc_client_id.is_empty() && self.oidc_discovery_url.is_empty() {
            return bad("'oidc_discovery_url' must be set for OIDC");
        }
        if self.oidc_discovery_url.contains(WELL_KNOWN) {
            return bad("'oidc_discovery_url' must be the issuer, without '.well-known'");
        }
        if let Some(name) = self
            .jwt_supported_algs
            .iter()
            .find(|name| !ALGORITHMS.contains(&name.as_str()))
        {
            return bad(format!("invalid jwt_supported_algs: {name:?}"));
        }
        let types: &[&str] = match self.oidc_response_mode.as_str() {
            "" | "query" => &["code"],
            "form_post" => &["code", "id_token"],
            other => return bad(format!("invalid oidc_response_mode {other:?}")),
        };
        if !self
            .oidc_response_types
            .iter()
            .all(|name| types.contains(&name.as_str()))
        {
            return bad(format!("oidc_response_types must be among {types:?}"));
        }
        PublicKey::from_pems(&self.jwt_validation_pubkeys).map(drop)
    }

    /// A provider can add groups, and with them policies that deny.
    pub(super) fn check_supported(&self) -> Result<(), VaultError> {
        if !self.provider_config.is_empty() {
            return bad("Holdfast does not support provider_config");
        }
        refuse_unknown_restrictions(&self.other)
    }

    pub(super) fn allows(&self, algorithm: &str) -> bool {
        self.jwt_supported_algs.is_empty()
            || self.jwt_supported_algs.iter().any(|name| name == algorithm)
    }

    pub(super) fn allows_in_browser(&self, algorithm: &str) -> bool {
        self.allows(algorithm) && (algorithm == "RS256" || !self.jwt_supported_algs.is_empty())
    }

    pub(super) fn sources(&self) -> Vec<Source> {
        let pairs = self
            .jwks_pairs
            .iter()
            .map(|pair| (&pair.jwks_url, &pair.jwks_ca_pem, false));
        pairs
            .chain([
                (&self.jwks_url, &self.jwks_ca_pem, false),
                (&self.oidc_discovery_url, &self.oidc_discovery_ca_pem, true),
            ])
            .filter(|(url, ..)| !url.is_empty())
            .map(|(url, ca_pem, is_issuer)| Source {
                url: url.clone(),
                ca_pem: ca_pem.clone(),
                is_issuer,
            })
            .collect()
    }
}

pub(super) fn route() -> Route<Context> {
    Route::new("config")
        .read("jwt-read-configuration", "Read the configuration.")
        .returns(Schema::OBJECT)
        .run(read)
        .write("jwt-configure", "Replace the configuration.")
        .takes(CONFIG_REQUEST)
        .may_return(Schema::NO_DATA)
        .run(|cx| write(cx, None))
}

async fn read(cx: Context) -> Result<Response, VaultError> {
    let mut config = Config::get(cx.storage(), KEY)
        .await?
        .ok_or(VaultError::NotFound)?;
    let status = config.check_supported().map_or("invalid", |()| "valid");
    // Any of these may be a secret.
    config.other.clear();
    config.provider_config.retain(|name, _| name == "provider");
    let mut shown = object(json!(config));
    shown.remove("oidc_client_secret");
    shown.insert("status".to_owned(), status.into());
    Ok(data(shown))
}

/// `fetched` is the result of trying the key sets while the request was suspended.
fn write(cx: Context, fetched: Option<Result<(), String>>) -> Resumable {
    Box::pin(async move {
        let config = Config::parse(&roles::body(&cx), Config::get(cx.storage(), KEY).await?)?;
        config.validate()?;
        let is_lenient = cx.fields().boolean("skip_jwks_validation")? == Some(true);
        let (sources, mut response) = (config.sources(), Response::default());
        if fetched.is_none() && !sources.is_empty() {
            return Ok(suspend(
                async { Ok(bounded(try_all(sources)).await) },
                write,
            ));
        }
        if let Some(Err(reason)) = fetched {
            let kind = if config.oidc_discovery_url.is_empty() {
                "jwks"
            } else {
                "oidc discovery"
            };
            let problem = format!("error checking {kind} URL: {reason}");
            if !is_lenient {
                return bad(problem);
            }
            response.warnings.push(problem);
        }
        config.put(cx.storage(), KEY);
        Ok(response.into())
    })
}

async fn try_all(sources: Vec<Source>) -> Result<(), String> {
    for source in sources {
        source.refresh().await?;
    }
    Ok(())
}

const CONFIG_REQUEST: Schema = Schema::new(
    "JwtConfigRequest",
    "jwt_validation_pubkeys         [string]       Public keys or certificates in PEM.
     jwks_url                       string         Where the key set is published.
     jwks_ca_pem                    string         The CA of that server. Default: the system's.
     jwks_pairs                     [object]       Several of jwks_url and jwks_ca_pem.
     oidc_discovery_url             string         The issuer's URL.
     oidc_discovery_ca_pem          string         The CA of that server. Default: the system's.
     oidc_client_id                 string         For browser logins.
     oidc_client_secret             string         Its secret, which is never returned.
     oidc_response_mode             string         query or form_post.
     skip_jwks_validation           boolean        Store the configuration even if its URL fails.
     jwt_supported_algs             [string]       The accepted algorithms. Default: all, and RS256 in a browser.
     bound_issuer                   string         The required iss claim.
     default_role                   string         For a login that names none.
     oidc_response_types            [string]=code  Unsupported: only the authorization code flow is served.
     provider_config                object         Unsupported: it could add groups.
     override_allowed_server_names  [string]       Ignored: a server's certificate must name its host.
     namespace_in_state             boolean        Stored only, because there is one namespace.",
);
