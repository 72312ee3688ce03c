//! `config`: how to reach the Kubernetes API.

use holdfast_cloud::outbound::Pem;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use crate::auth::roles::{self, list_field};
use crate::auth::signed_token::PublicKey;
use crate::logical::{Context, Response, Route, Schema, VaultError, bad, data, object};
use crate::stored::Stored;

pub(super) const KEY: &str = "config";
// Kubernetes mounts these into a pod and rotates them, so every login reads them again.
const LOCAL_CA: &str = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt";
const LOCAL_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// Only Vault has it.
const ANNOTATIONS: &str = "use_annotations_as_alias_metadata";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Config {
    pub(super) host: String,
    ca_cert: String,
    token_reviewer_jwt: String,
    pub(super) pem_keys: Vec<String>,
    pub(super) issuer: String,
    pub(super) disable_iss_validation: bool,
    disable_local_ca_jwt: bool,
    pub(super) use_annotations_as_alias_metadata: bool,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

impl Stored for Config {
    const KIND: &str = "Kubernetes configuration";
}

impl Config {
    pub(super) async fn ca_pem(&self) -> Result<String, String> {
        if self.disable_local_ca_jwt || !self.ca_cert.is_empty() {
            return Ok(self.ca_cert.clone());
        }
        match tokio::fs::read_to_string(LOCAL_CA).await {
            Ok(pem) if pem.is_empty() => Err(format!("{LOCAL_CA} is empty")),
            read => read.map_err(|error| {
                format!("kubernetes_ca_cert is not set; read {LOCAL_CA}: {error}")
            }),
        }
    }

    /// The server's own token. Without one, a client's token reviews itself.
    pub(super) async fn reviewer(&self) -> Option<Zeroizing<String>> {
        let token = match self.token_reviewer_jwt.as_str() {
            "" if !self.disable_local_ca_jwt => {
                tokio::fs::read_to_string(LOCAL_TOKEN).await.ok()?
            }
            token => token.to_owned(),
        };
        Some(Zeroizing::new(token)).filter(|token| !token.is_empty())
    }
}

pub(super) fn route() -> Route<Context> {
    Route::new("config")
        .read(
            "kubernetes-read-auth-configuration",
            "Read the configuration.",
        )
        .returns(Schema::OBJECT)
        .run(read)
        .write("kubernetes-configure-auth", "Replace the configuration.")
        .takes(CONFIG_REQUEST)
        .run(write)
}

async fn read(cx: Context) -> Result<Response, VaultError> {
    let config = Config::get(cx.storage(), KEY)
        .await?
        .ok_or(VaultError::NotFound)?;
    let mut shown = object(json!({
        "kubernetes_host": config.host,
        "kubernetes_ca_cert": config.ca_cert,
        "pem_keys": config.pem_keys,
        "issuer": config.issuer,
        "disable_iss_validation": config.disable_iss_validation,
        "disable_local_ca_jwt": config.disable_local_ca_jwt,
        "token_reviewer_jwt_set": !config.token_reviewer_jwt.is_empty(),
    }));
    if config.use_annotations_as_alias_metadata {
        shown.insert(ANNOTATIONS.to_owned(), true.into());
    }
    Ok(data(shown))
}

async fn write(cx: Context) -> Result<(), VaultError> {
    let fields = cx.fields();
    let config = Config {
        host: fields.text("kubernetes_host")?,
        ca_cert: fields.text("kubernetes_ca_cert")?,
        token_reviewer_jwt: fields.text("token_reviewer_jwt")?,
        pem_keys: list_field(&roles::body(&cx), "pem_keys")?.unwrap_or_default(),
        issuer: fields.text("issuer")?,
        disable_iss_validation: fields.boolean("disable_iss_validation")?.unwrap_or(true),
        disable_local_ca_jwt: fields.boolean("disable_local_ca_jwt")?.unwrap_or(false),
        use_annotations_as_alias_metadata: fields.boolean(ANNOTATIONS)?.unwrap_or(false),
        other: Config::get(cx.storage(), KEY)
            .await?
            .unwrap_or_default()
            .other,
    };
    if config.host.is_empty() {
        return bad("no host provided");
    }
    PublicKey::from_pems(&config.pem_keys)?;
    // Without one, the system's roots apply.
    let pem = config.ca_pem().await.or_else(bad)?;
    if !pem.is_empty() {
        Pem::new("kubernetes_ca_cert", pem)
            .check_authorities()
            .or_else(bad)?;
    }
    config.put(cx.storage(), KEY);
    Ok(())
}

const CONFIG_REQUEST: Schema = Schema::new(
    "KubernetesConfigRequest",
    "kubernetes_host                    string!       The API server's URL.
     kubernetes_ca_cert                 string        Its CA in PEM; that of this pod by default.
     token_reviewer_jwt                 string        The token for TokenReview; that of this pod by default.
     disable_local_ca_jwt               boolean       Never use this pod's CA and token.
     pem_keys                           [string]      Public keys that must also verify a token.
     issuer                             string        The required iss claim.
     disable_iss_validation             boolean=true  Accept any iss claim.
     use_annotations_as_alias_metadata  boolean       Copy the service account's annotations to the alias.",
);
