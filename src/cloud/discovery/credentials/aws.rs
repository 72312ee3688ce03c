//! The AWS credential chain: explicit keys, environment keys, web identity, profile,
//! container endpoint, instance role.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use http::Request;
use http::header::{AUTHORIZATION, HeaderValue};
use object_store::CredentialProvider;
use object_store::aws::{
    AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider,
};
use object_store::client::{HttpRequestBody, HttpService as _};
use zeroize::Zeroizing;

use super::{Cached, REUSE_MAX};
use crate::discovery::FindError;
use crate::discovery::auto_join::service::Service;
use crate::outbound::{Environment, Transport, retry};

/// The configured region and keys; the environment supplies what is absent.
pub(crate) struct Account {
    region: Option<String>,
    given: Option<AccessKeys>,
    environment: Environment,
    /// The provider renews temporary keys by itself.
    selected: Cached<(String, AwsCredentialProvider)>,
    transport: Transport,
}

pub(crate) struct AccessKeys {
    pub access_key_id: String,
    pub secret_access_key: Zeroizing<String>,
    pub session_token: Option<Zeroizing<String>>,
}

impl Account {
    pub fn new(
        region: Option<String>,
        given: Option<AccessKeys>,
        environment: Environment,
    ) -> Self {
        Self {
            region,
            given,
            environment,
            selected: Cached::new(),
            transport: Transport::default(),
        }
    }

    pub async fn region_and_keys(&self) -> Result<(String, Arc<AwsCredential>), FindError> {
        let select = async {
            let region = self.region().await?;
            let provider = self.provider(&region).map_err(FindError::Unprepared)?;
            Ok(((region, provider), REUSE_MAX))
        };
        let (region, provider) = self.selected.get(select).await?;
        // object_store's own error may quote a token.
        let keys = provider.get_credential().await.map_err(|_| {
            let reason = self.transport.last_trouble();
            let reason = reason
                .as_deref()
                .unwrap_or("malformed keys or unreadable token file");
            FindError::Unprepared(format!("failed to get AWS credentials: {reason}"))
        })?;
        Ok((region, keys))
    }

    async fn region(&self) -> Result<String, FindError> {
        let environment = &self.environment;
        let configured = (self.region.clone())
            .or_else(|| environment.get("AWS_REGION"))
            .or_else(|| environment.get("AWS_DEFAULT_REGION"))
            .or_else(|| Some(profile(environment).ok()?.get("region")?.to_string()));
        if let Some(region) = configured.filter(|region| is_region(region)) {
            return Ok(region);
        }
        let metadata = Service::at("the EC2 metadata service", &metadata_endpoint(environment))?;
        let request =
            Request::put("/latest/api/token").header("x-aws-ec2-metadata-token-ttl-seconds", "60");
        let token = metadata.line(request).await?;
        let request = Request::get("/latest/meta-data/placement/region")
            .header("x-aws-ec2-metadata-token", token);
        let region = metadata.line(request).await?;
        is_region(&region)
            .then_some(region)
            .ok_or_else(|| metadata.unexpected())
    }

    fn provider(&self, region: &str) -> Result<AwsCredentialProvider, String> {
        let mut builder = AmazonS3Builder::new();
        if let Some(given) = &self.given {
            builder = builder
                .with_access_key_id(&given.access_key_id)
                .with_secret_access_key(&*given.secret_access_key);
            if let Some(token) = &given.session_token {
                builder = builder.with_token(token.as_str());
            }
        }
        credentials(builder, region, &self.environment, &self.transport)
    }
}

/// A region becomes part of a host name.
pub(crate) fn is_region(text: &str) -> bool {
    let fine = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=32).contains(&text.len()) && text.chars().all(fine)
}

/// Selects the first configured source. Keys already set in `builder` win.
/// Reads the profile files, but makes no request.
pub(crate) fn credentials(
    mut builder: AmazonS3Builder,
    region: &str,
    environment: &Environment,
    transport: &Transport,
) -> Result<AwsCredentialProvider, String> {
    let has = |builder: &AmazonS3Builder, key| builder.get_config_value(&key).is_some();
    let is_complete = |builder: &AmazonS3Builder| {
        has(builder, Key::AccessKeyId)
            || has(builder, Key::WebIdentityTokenFile) && has(builder, Key::RoleArn)
    };
    let transport = transport.for_credentials();
    if !has(&builder, Key::AccessKeyId) {
        builder = builder
            .with_config(Key::StsEndpoint, endpoint("sts", region))
            .with_metadata_endpoint(metadata_endpoint(environment));
        for key in IDENTITY_KEYS.into_iter().chain(ENDPOINT_KEYS) {
            if let Some(value) = environment.get(&key.as_ref().to_uppercase()) {
                builder = builder.with_config(key, value);
            }
        }
    }
    if !is_complete(&builder) {
        builder = with_profile(builder, &profile(environment)?)?;
    }
    let has_provider = is_complete(&builder)
        || has(&builder, Key::ContainerCredentialsRelativeUri)
        || has(&builder, Key::ContainerAuthorizationTokenFile);
    let provider: AwsCredentialProvider =
        match builder.get_config_value(&Key::ContainerCredentialsFullUri) {
            Some(url) if !has_provider => {
                let token = environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN");
                let token = token
                    .map(|it| HeaderValue::from_bytes(it.as_bytes()))
                    .transpose();
                let mut token = token.map_err(|_| "invalid AWS_CONTAINER_AUTHORIZATION_TOKEN")?;
                token.iter_mut().for_each(|token| token.set_sensitive(true));
                Arc::new(Container {
                    url,
                    token,
                    transport,
                })
            }
            // object_store exposes its providers only through a bucket client.
            _ => {
                let builder = builder.with_bucket_name("unused").with_s3_express(false);
                let builder = builder.with_retry(retry::for_object_store());
                let store = builder.with_http_connector(transport).build();
                Arc::clone(
                    store
                        .map_err(|_| "incomplete or invalid AWS credentials")?
                        .credentials(),
                )
            }
        };
    Ok(Arc::new(Validated(provider)))
}

const IDENTITY_KEYS: [Key; 6] = [
    Key::AccessKeyId,
    Key::SecretAccessKey,
    Key::Token,
    Key::WebIdentityTokenFile,
    Key::RoleArn,
    Key::RoleSessionName,
];
const ENDPOINT_KEYS: [Key; 4] = [
    Key::StsEndpoint,
    Key::ContainerCredentialsRelativeUri,
    Key::ContainerCredentialsFullUri,
    Key::ContainerAuthorizationTokenFile,
];

/// The default URL of a regional service.
pub(crate) fn endpoint(service: &str, region: &str) -> String {
    const PARTITIONS: [(&str, &str); 6] = [
        ("cn-", "amazonaws.com.cn"),
        ("eusc-", "amazonaws.eu"),
        ("us-iso-", "c2s.ic.gov"),
        ("us-isob-", "sc2s.sgov.gov"),
        ("us-isof-", "csp.hci.ic.gov"),
        ("eu-isoe-", "cloud.adc-e.uk"),
    ];
    let partition = PARTITIONS
        .iter()
        .find(|(prefix, _)| region.starts_with(prefix));
    let domain = partition.map_or("amazonaws.com", |(_, domain)| domain);
    format!("https://{service}.{region}.{domain}")
}

fn metadata_endpoint(environment: &Environment) -> String {
    let names = ["AWS_METADATA_ENDPOINT", "AWS_EC2_METADATA_SERVICE_ENDPOINT"];
    let url = environment.first(&names, "http://169.254.169.254");
    url.trim_end_matches('/').to_owned()
}

type Profile = BTreeMap<String, Zeroizing<String>>;

/// The settings of the selected profile. The credentials file overrides the
/// config file; like the AWS SDKs, this skips a file that it cannot read.
fn profile(environment: &Environment) -> Result<Profile, String> {
    let name = environment.first(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"], "default");
    let (mut profile, mut is_found) = (Profile::new(), name == "default");
    for (variable, file) in [
        ("AWS_CONFIG_FILE", "config"),
        ("AWS_SHARED_CREDENTIALS_FILE", "credentials"),
    ] {
        let in_home = || Some(format!("{}/.aws/{file}", environment.get("HOME")?));
        let path = environment.get(variable).or_else(in_home);
        let text = path.and_then(|path| holdfast_formats::text::read(path).ok());
        let mut is_selected = false;
        for line in text.unwrap_or_default().lines() {
            let line = line.split(['#', ';']).next().unwrap_or_default().trim();
            if let Some(section) = line.strip_prefix('[') {
                let section = section.trim_end_matches(']').trim();
                is_selected = section.trim_start_matches("profile ").trim() == name;
                is_found |= is_selected;
            } else if is_selected && let Some((key, value)) = line.split_once('=') {
                profile.insert(key.trim().to_lowercase(), value.trim().to_owned().into());
            }
        }
    }
    profile.retain(|_, value| !value.is_empty());
    let missing = || "AWS_PROFILE is not in a readable AWS config or credentials file".to_owned();
    is_found.then_some(profile).ok_or_else(missing)
}

/// Refuses a profile that it cannot follow, rather than act as another identity.
fn with_profile(
    mut builder: AmazonS3Builder,
    profile: &Profile,
) -> Result<AmazonS3Builder, String> {
    let has = |name: &str| profile.contains_key(name);
    let is_external = ["credential_process", "sso_session", "sso_start_url"]
        .into_iter()
        .any(has);
    if has("role_arn") != has("web_identity_token_file") || is_external && !has("aws_access_key_id")
    {
        let text =
            "unsupported AWS profile: use access keys, or role_arn with web_identity_token_file";
        return Err(text.to_owned());
    }
    for (name, value) in profile {
        if let Some(key) = name.parse().ok().filter(|key| IDENTITY_KEYS.contains(key)) {
            builder = builder.with_config(key, value.as_str());
        }
    }
    Ok(builder)
}

/// A container endpoint without a token file, which object_store does not support.
#[derive(Debug)]
struct Container {
    url: String,
    token: Option<HeaderValue>,
    transport: Transport,
}

#[async_trait]
impl CredentialProvider for Container {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let fetch = async {
            let mut request = Request::get(&self.url)
                .body(HttpRequestBody::empty())
                .ok()?;
            request
                .headers_mut()
                .extend(self.token.clone().map(|token| (AUTHORIZATION, token)));
            let body = self.transport.call(request).await.ok()?.into_body();
            let fields: serde_json::Value =
                serde_json::from_slice(&body.bytes().await.ok()?).ok()?;
            let text = |name: &str| fields[name].as_str().map(str::to_owned);
            Some(Arc::new(AwsCredential {
                key_id: text("AccessKeyId")?,
                secret_key: text("SecretAccessKey")?,
                token: text("Token"),
            }))
        };
        fetch.await.ok_or_else(invalid)
    }
}

/// object_store's signer panics on a key ID or token that is not a header value.
#[derive(Debug)]
struct Validated(AwsCredentialProvider);

#[async_trait]
impl CredentialProvider for Validated {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let keys = self.0.get_credential().await?;
        let is_printable = |text: &String| text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        let is_valid = is_printable(&keys.key_id) && keys.token.iter().all(is_printable);
        is_valid.then_some(keys).ok_or_else(invalid)
    }
}

fn invalid() -> object_store::Error {
    object_store::Error::Unauthenticated {
        path: String::new(),
        source: "invalid AWS credentials".into(),
    }
}
