//! The Azure credential chain: a configured secret or certificate, workload identity, a secret
//! or certificate in the environment, managed identity.

use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::Request;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Cached, Token, now, post_form, read, sign};
use crate::discovery::auto_join::service::{Service, encoded, form};
use crate::discovery::{Environment, FindError};

/// What the configuration says. The environment supplies what is absent.
#[derive(Default)]
pub(crate) struct Settings {
    pub(crate) tenant: Option<String>,
    pub(crate) client_id: Option<String>,
    pub(crate) proof: Option<Proof>,
    /// Selects a managed identity otherwise than by `client_id`: a query parameter.
    pub(crate) selector: Option<(&'static str, String)>,
}

/// How an application proves who it is. Files are read at each sign-in.
pub(crate) enum Proof {
    Secret(Zeroizing<String>),
    /// A certificate and its RSA key, in PEM.
    Certificate(Zeroizing<String>),
    CertificateFile(String),
    TokenFile(String),
}

pub(crate) struct Identity {
    source: Source,
    /// The URL of the service that tokens are for.
    resource: String,
    token: Cached<Token>,
}

enum Source {
    Application {
        url: String,
        id: String,
        proof: Proof,
    },
    Managed {
        url: String,
        secret: Option<Zeroizing<String>>,
    },
}

impl Proof {
    pub(crate) fn of_workload(environment: &Environment) -> Option<Self> {
        environment
            .get("AZURE_FEDERATED_TOKEN_FILE")
            .map(Self::TokenFile)
    }

    fn of_environment(environment: &Environment) -> Option<Self> {
        let secret = || Some(Self::Secret(environment.get("AZURE_CLIENT_SECRET")?.into()));
        let file = || {
            environment
                .get("AZURE_CLIENT_CERTIFICATE_PATH")
                .map(Self::CertificateFile)
        };
        Self::of_workload(environment).or_else(secret).or_else(file)
    }
}

impl Identity {
    /// The first source that is complete. `authority` is the cloud's default sign-in URL.
    pub(crate) fn new(
        mut settings: Settings,
        authority: &str,
        resource: &str,
        environment: &Environment,
    ) -> Self {
        let tenant = settings
            .tenant
            .take()
            .or_else(|| environment.get("AZURE_TENANT_ID"));
        settings.client_id = settings
            .client_id
            .or_else(|| environment.get("AZURE_CLIENT_ID"));
        let proof = settings
            .proof
            .take()
            .or_else(|| Proof::of_environment(environment));
        let (Some(tenant), Some(id), Some(proof)) = (tenant, settings.client_id.clone(), proof)
        else {
            return Self::managed(settings, resource, environment);
        };
        let authority = environment.first(&["AZURE_AUTHORITY_HOST"], authority);
        let (authority, tenant) = (authority.trim_end_matches('/'), encoded(&tenant));
        let url = format!("{authority}/{tenant}/oauth2/v2.0/token");
        Self::of(Source::Application { url, id, proof }, resource)
    }

    /// The machine's identity, whatever else the environment offers.
    pub(crate) fn managed(settings: Settings, resource: &str, environment: &Environment) -> Self {
        let mut selector = (settings.selector).or(settings.client_id.map(|id| ("client_id", id)));
        // App Service and Container Apps have an endpoint of their own.
        let (url, version) = match environment.get("IDENTITY_ENDPOINT") {
            Some(url) => {
                if let Some((name @ "msi_res_id", _)) = &mut selector {
                    *name = "mi_res_id";
                }
                (url, "2019-08-01")
            }
            None => {
                let names = ["AZURE_POD_IDENTITY_AUTHORITY_HOST"];
                let host = environment.first(&names, "http://169.254.169.254");
                let host = host.trim_end_matches('/');
                (
                    format!("{host}/metadata/identity/oauth2/token"),
                    "2018-02-01",
                )
            }
        };
        let mut query = vec![("api-version", version), ("resource", resource)];
        query.extend(selector.as_ref().map(|(name, id)| (*name, id.as_str())));
        let separator = if url.contains('?') { '&' } else { '?' };
        let source = Source::Managed {
            url: format!("{url}{separator}{}", form(&query)),
            secret: environment.get("IDENTITY_HEADER").map(Into::into),
        };
        Self::of(source, resource)
    }

    fn of(source: Source, resource: &str) -> Self {
        Self {
            source,
            resource: resource.to_owned(),
            token: Cached::new(),
        }
    }

    pub(crate) fn is_managed(&self) -> bool {
        matches!(self.source, Source::Managed { .. })
    }

    pub(crate) async fn token(&self) -> Result<Token, FindError> {
        self.token.get(self.sign_in()).await
    }

    async fn sign_in(&self) -> Result<(Token, Duration), FindError> {
        Token::of(&match &self.source {
            Source::Application { url, id, proof } => self.as_application(url, id, proof).await?,
            Source::Managed { url, secret } => {
                let (service, path) = Service::of("the Azure metadata service", url)?;
                let mut request = Request::get(path).header("metadata", "true");
                if let Some(secret) = secret {
                    request = request.header("x-identity-header", secret.as_bytes());
                }
                service.json(request, Bytes::new()).await?
            }
        })
    }

    async fn as_application(&self, url: &str, id: &str, proof: &Proof) -> Result<Value, FindError> {
        let value = match proof {
            Proof::Secret(secret) => secret.clone(),
            Proof::Certificate(pem) => assertion(url, id, pem)?,
            Proof::CertificateFile(path) => assertion(url, id, &read("the certificate", path)?)?,
            Proof::TokenFile(path) => read("AZURE_FEDERATED_TOKEN_FILE", path)?,
        };
        let mut fields = vec![("grant_type", "client_credentials"), ("client_id", id)];
        if let Proof::Secret(_) = proof {
            fields.push(("client_secret", &value));
        } else {
            let kind = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
            fields.extend([
                ("client_assertion_type", kind),
                ("client_assertion", value.trim()),
            ]);
        }
        let scope = format!("{}/.default", self.resource.trim_end_matches('/'));
        fields.push(("scope", &scope));
        post_form("the Azure token endpoint", url, &fields).await
    }
}

/// Proves to the token endpoint at `url` that the application `id` has the certificate's key.
fn assertion(url: &str, id: &str, pem: &str) -> Result<Zeroizing<String>, FindError> {
    let signed = || {
        let certificates = holdfast_tls::pem::certificates(pem)?;
        let leaf = certificates
            .first()
            .ok_or("expected a certificate and its key in PEM")?;
        let thumbprint = URL_SAFE_NO_PAD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, leaf));
        let mut nonce = [0; 16];
        aws_lc_rs::rand::fill(&mut nonce).map_err(|_| "failed to read random bytes")?;
        let (nonce, now) = (URL_SAFE_NO_PAD.encode(nonce), now());
        let claims =
            json!({"aud": url, "iss": id, "sub": id, "jti": nonce, "nbf": now, "exp": now + 600});
        sign(json!({"x5t": thumbprint}), &claims, pem)
    };
    signed().map_err(|reason: String| {
        FindError::Unprepared(format!("invalid Azure client certificate: {reason}"))
    })
}
