//! The Google Cloud credential chain: the configured credentials,
//! `GOOGLE_APPLICATION_CREDENTIALS`, gcloud's default file, the instance's account.
//!
//! Credentials name files to read and URLs to send them to, so only the server's own
//! configuration may supply them.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Cached, REUSE_MAX, Token, now, post_form, read, sign};
use crate::discovery::auto_join::service::Service;
use crate::discovery::{Environment, FindError};

const ENDPOINT: &str = "the Google Cloud token endpoint";
pub(crate) const ALL_SERVICES: &str = "https://www.googleapis.com/auth/cloud-platform";

pub(crate) enum Source {
    /// Read at each sign-in.
    File(String),
    Json(Zeroizing<String>),
}

pub(crate) struct Identity {
    /// `None` is the instance's account.
    source: Option<Source>,
    scope: &'static str,
    /// A service account signs its own token instead of asking for one.
    pub(crate) signs_token: bool,
    metadata_url: String,
    token: Cached<Token>,
}

impl Identity {
    pub(crate) fn new(
        given: Option<Source>,
        scope: &'static str,
        environment: &Environment,
    ) -> Self {
        let of_gcloud = || {
            let home = environment.get("HOME")?;
            let path = format!("{home}/.config/gcloud/application_default_credentials.json");
            Path::new(&path).exists().then_some(path)
        };
        let file = || {
            environment
                .get("GOOGLE_APPLICATION_CREDENTIALS")
                .or_else(of_gcloud)
        };
        let names = ["GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"];
        Self {
            source: given.or_else(|| file().map(Source::File)),
            scope,
            signs_token: false,
            metadata_url: format!("http://{}", environment.first(&names, "169.254.169.254")),
            token: Cached::new(),
        }
    }

    pub(crate) async fn token(&self) -> Result<Token, FindError> {
        self.token.get(self.sign_in()).await
    }

    /// The instance's project.
    pub(crate) async fn project(&self) -> Result<String, FindError> {
        let (service, request) = self.metadata("project/project-id")?;
        service.line(request).await
    }

    fn metadata(&self, path: &str) -> Result<(Service, http::request::Builder), FindError> {
        let service = Service::at("the Compute Engine metadata service", &self.metadata_url)?;
        let request = Request::get(format!("/computeMetadata/v1/{path}"));
        Ok((service, request.header("metadata-flavor", "Google")))
    }

    async fn sign_in(&self) -> Result<(Token, Duration), FindError> {
        let json = match &self.source {
            Some(Source::File(path)) => read("the Google Cloud credentials file", path)?,
            Some(Source::Json(json)) => json.clone(),
            None => {
                let (service, request) =
                    self.metadata("instance/service-accounts/default/token")?;
                return Token::of(&service.json(request, Bytes::new()).await?);
            }
        };
        // The parser's error might quote the key.
        let account: Value = serde_json::from_str(&json).unwrap_or_default();
        match account["type"].as_str() {
            None | Some("service_account") => self.of_service_account(&account).await,
            Some("authorized_user") => {
                let field = |name| (name, account[name].as_str().unwrap_or_default());
                let [id, secret, token] =
                    ["client_id", "client_secret", "refresh_token"].map(field);
                let url = account["token_uri"].as_str();
                let url = url.unwrap_or("https://oauth2.googleapis.com/token");
                let fields = [("grant_type", "refresh_token"), id, secret, token];
                Token::of(&post_form(ENDPOINT, url, &fields).await?)
            }
            Some("external_account") => self.of_external_account(&account).await,
            Some(_) => Err(unusable(
                "their type must be service_account, authorized_user or external_account",
            )),
        }
    }

    /// RFC 7523.
    async fn of_service_account(&self, account: &Value) -> Result<(Token, Duration), FindError> {
        let [Some(email), Some(key)] =
            ["client_email", "private_key"].map(|it| account[it].as_str())
        else {
            return Err(unusable("not a JSON service account key"));
        };
        let now = now();
        let mut claims = json!({"iss": email, "scope": self.scope, "iat": now, "exp": now + 3600});
        if self.signs_token {
            claims["sub"] = email.into();
            let token = sign(json!({"kid": account["private_key_id"]}), &claims, key);
            return Ok((Token(token.map_err(unusable)?), REUSE_MAX));
        }
        let url = text(account, "token_uri")?;
        claims["aud"] = url.into();
        let assertion = sign(json!({}), &claims, key).map_err(unusable)?;
        let grant = ("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer");
        Token::of(&post_form(ENDPOINT, url, &[grant, ("assertion", &assertion)]).await?)
    }

    /// Workload identity federation (RFC 8693).
    async fn of_external_account(&self, account: &Value) -> Result<(Token, Duration), FindError> {
        let subject = subject_token(&account["credential_source"]).await?;
        let impersonation = account["service_account_impersonation_url"].as_str();
        let fields = [
            (
                "grant_type",
                "urn:ietf:params:oauth:grant-type:token-exchange",
            ),
            (
                "requested_token_type",
                "urn:ietf:params:oauth:token-type:access_token",
            ),
            ("audience", text(account, "audience")?),
            ("scope", impersonation.map_or(self.scope, |_| ALL_SERVICES)),
            ("subject_token_type", text(account, "subject_token_type")?),
            ("subject_token", &subject),
        ];
        let response = post_form(ENDPOINT, text(account, "token_url")?, &fields).await?;
        let (federated, reuse) = Token::of(&response)?;
        let Some(url) = impersonation else {
            return Ok((federated, reuse));
        };
        let (service, path) = Service::of("the IAM credentials API", url)?;
        let request = Request::post(path)
            .header(AUTHORIZATION, federated.bearer())
            .header(CONTENT_TYPE, "application/json");
        let body = json!({"scope": [self.scope]}).to_string();
        let response = service.json(request, body.into()).await?;
        Token::of(&json!({"access_token": response["accessToken"], "expires_in": 3600}))
    }
}

/// The other provider's token, which an external account exchanges for Google's.
async fn subject_token(source: &Value) -> Result<Zeroizing<String>, FindError> {
    let content = match (source["file"].as_str(), source["url"].as_str()) {
        (Some(path), _) => read("credential_source.file", path)?,
        (None, Some(url)) if source["environment_id"].is_null() => {
            let (service, path) = Service::of("credential_source.url", url)?;
            let mut request = Request::get(path);
            for (name, value) in source["headers"].as_object().into_iter().flatten() {
                request = request.header(name, value.as_str().unwrap_or_default().as_bytes());
            }
            let request = request
                .body(Bytes::new())
                .map_err(|_| service.unexpected())?;
            let response = service.ask(request).await?;
            if !response.status().is_success() {
                return Err(service.refused(response.status().as_u16(), None));
            }
            String::from_utf8_lossy(response.body()).into_owned().into()
        }
        _ => return Err(unusable("credential_source must be a file or a URL")),
    };
    if source["format"]["type"] != "json" {
        return Ok(content.trim().to_owned().into());
    }
    let fields: Value = serde_json::from_str(&content).unwrap_or_default();
    let token = fields[text(&source["format"], "subject_token_field_name")?].as_str();
    let token = token.ok_or_else(|| unusable("credential_source has no token"))?;
    Ok(token.to_owned().into())
}

fn text<'a>(fields: &'a Value, name: &str) -> Result<&'a str, FindError> {
    (fields[name].as_str()).ok_or_else(|| unusable(format!("{name} is missing")))
}

fn unusable(reason: impl std::fmt::Display) -> FindError {
    FindError::Unprepared(format!("invalid Google Cloud credentials: {reason}"))
}
