//! `provider=aws`: instances of EC2 with a tag.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use http::header::CONTENT_TYPE;
use object_store::RetryConfig;
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredential};
use quick_xml::events::Event;
use zeroize::Zeroizing;

use super::service::{Service, form};
use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider, required};
use crate::discovery::aws;
use crate::outbound::Transport;

struct Aws {
    account: Account,
    tag_key: String,
    tag_value: String,
    addresses: AddressKind,
    endpoint: Option<String>,
}

/// The configured region and keys; the environment supplies what is absent.
pub(crate) struct Account {
    pub region: Option<String>,
    pub given: Option<AccessKeys>,
    pub environment: Environment,
}

pub(crate) struct AccessKeys {
    pub access_key_id: String,
    pub secret_access_key: Zeroizing<String>,
    pub session_token: Option<Zeroizing<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressKind {
    PrivateV4,
    PublicV4,
    PublicV6,
}

const NAME: &str = "the EC2 API";
const API_VERSION: &str = "2016-11-15";
/// Pages of at most 1000 instances that are read.
const PAGES_MAX: usize = 8;

pub(super) fn open(
    mut keys: Keys,
    asked_by: AskedBy,
    environment: &Environment,
) -> Result<Box<dyn Provider>, AutoJoinError> {
    let invalid = |key, expected| AutoJoinError::Value {
        provider: "aws",
        key,
        expected,
    };
    let region = keys.take("region");
    let [tag_key, tag_value] = ["tag_key", "tag_value"].map(|key| keys.take(key));
    let addr_type = keys.take("addr_type");
    let given = AccessKeys {
        access_key_id: keys.take("access_key_id").unwrap_or_default(),
        secret_access_key: keys.take("secret_access_key").unwrap_or_default().into(),
        session_token: keys.take("session_token").map(Into::into),
    };
    let endpoint = keys.take("endpoint");
    let service = keys.take("service");
    keys.finish()?;
    if service.is_some_and(|service| service != "ec2") {
        return Err(invalid("service", "ec2"));
    }
    let is_trusted = asked_by == AskedBy::Operator || !given.access_key_id.is_empty();
    let is_allowed = |region| is_region(region) && (is_trusted || is_aws_region(region));
    if !region.as_deref().is_none_or(is_allowed) {
        return Err(invalid("region", "the name of a region, as in eu-west-1"));
    }
    if given.access_key_id.is_empty() != given.secret_access_key.is_empty() {
        let key = match given.access_key_id.is_empty() {
            true => "access_key_id",
            false => "secret_access_key",
        };
        return Err(AutoJoinError::KeyMissing {
            provider: "aws",
            key,
        });
    }
    let given = Some(given).filter(|given| !given.access_key_id.is_empty());
    if endpoint.is_some() && given.is_none() && asked_by == AskedBy::Anybody {
        return Err(AutoJoinError::NotForEverybody {
            provider: "aws",
            key: "endpoint",
            condition: "also requires access_key_id and secret_access_key",
        });
    }
    let addresses = match addr_type.as_deref() {
        None | Some("private_v4") => AddressKind::PrivateV4,
        Some("public_v4") => AddressKind::PublicV4,
        Some("public_v6") => AddressKind::PublicV6,
        Some(_) => return Err(invalid("addr_type", "private_v4, public_v4 or public_v6")),
    };
    let configured = ["AWS_ENDPOINT_URL_EC2", "AWS_ENDPOINT_URL"];
    let configured = || configured.iter().find_map(|name| environment.get(name));
    Ok(Box::new(Aws {
        account: Account {
            region,
            given,
            environment: environment.clone(),
        },
        tag_key: required("aws", "tag_key", tag_key)?,
        tag_value: required("aws", "tag_value", tag_value)?,
        addresses,
        endpoint: endpoint.or_else(configured),
    }))
}

/// It becomes part of a host's name.
pub(crate) fn is_region(text: &str) -> bool {
    let fine = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=32).contains(&text.len()) && text.chars().all(fine)
}

/// Excludes labels such as `s3`: `sts.s3.amazonaws.com` is a customer's bucket,
/// which must not receive this node's token.
fn is_aws_region(text: &str) -> bool {
    regex_lite::Regex::new("^[a-z]{2,4}(-[a-z]+)+-[0-9]+$").is_ok_and(|shape| shape.is_match(text))
}

impl Provider for Aws {
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>> {
        Box::pin(self.instances())
    }
}

impl Account {
    pub async fn region(&self) -> Result<String, FindError> {
        let environment = &self.environment;
        let configured = (self.region.clone())
            .or_else(|| environment.get("AWS_REGION"))
            .or_else(|| environment.get("AWS_DEFAULT_REGION"))
            .or_else(|| Some(aws::profile(environment).ok()?.get("region")?.to_string()));
        if let Some(region) = configured.filter(|region| is_region(region)) {
            return Ok(region);
        }
        let metadata = Service::at(
            "the EC2 metadata service",
            &aws::metadata_endpoint(environment),
        )?;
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

    pub async fn keys(&self, region: &str) -> Result<Arc<AwsCredential>, FindError> {
        // The join loop retries.
        let mut builder = AmazonS3Builder::new().with_retry(RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        });
        if let Some(given) = &self.given {
            builder = builder
                .with_access_key_id(&given.access_key_id)
                .with_secret_access_key(&*given.secret_access_key);
            if let Some(token) = &given.session_token {
                builder = builder.with_token(token.as_str());
            }
        }
        let transport = Transport::default();
        let provider = aws::credentials(builder, region, &self.environment, &transport)
            .map_err(FindError::Unprepared)?;
        // object_store's own error may quote a token.
        provider.get_credential().await.map_err(|_| {
            let reason = transport.last_trouble();
            let reason = reason
                .as_deref()
                .unwrap_or("malformed keys or unreadable token file");
            FindError::Unprepared(format!("failed to get AWS credentials: {reason}"))
        })
    }
}

impl Aws {
    async fn instances(&self) -> Result<Vec<Host>, FindError> {
        let region = self.account.region().await?;
        let keys = self.account.keys(&region).await?;
        let api = match &self.endpoint {
            Some(endpoint) => Service::at(NAME, endpoint)?,
            None => Service::at(NAME, &aws::endpoint("ec2", &region))?,
        };
        let mut hosts = Vec::new();
        let mut next = String::new();
        for _ in 0..PAGES_MAX {
            let page = self.page(&api, &region, &keys, &next).await?;
            let addresses = page.of(self.addresses).iter();
            hosts.extend(addresses.filter_map(|address| Host::of_address(address)));
            if page.next.is_empty() {
                break;
            }
            next = page.next;
        }
        Ok(hosts)
    }

    async fn page(
        &self,
        api: &Service,
        region: &str,
        keys: &AwsCredential,
        next: &str,
    ) -> Result<Page, FindError> {
        let tag = format!("tag:{}", self.tag_key);
        let mut fields = vec![
            ("Action", "DescribeInstances"),
            ("Version", API_VERSION),
            ("Filter.1.Name", tag.as_str()),
            ("Filter.1.Value.1", self.tag_value.as_str()),
            ("Filter.2.Name", "instance-state-name"),
            ("Filter.2.Value.1", "running"),
            ("MaxResults", "1000"),
        ];
        if !next.is_empty() {
            fields.push(("NextToken", next));
        }
        let unsignable =
            || FindError::Unprepared(format!("{NAME}: cannot sign a request to this endpoint"));
        // The signer panics on a URL that this parser refuses.
        let url = url::Url::parse(&api.url()).map_err(|_| unsignable())?;
        let body = Bytes::from(form(&fields));
        let request = Request::post(url.as_str())
            .header(
                CONTENT_TYPE,
                "application/x-www-form-urlencoded; charset=utf-8",
            )
            .body(body.clone().into());
        let mut request = request.map_err(|_| unsignable())?;
        let signed = AwsAuthorizer::new(keys, "ec2", region).try_authorize(&mut request, None);
        signed.map_err(|_| unsignable())?;
        *request.uri_mut() = http::Uri::from_static("/");
        let answer = api.ask(request.map(|_| body)).await?;
        let page = Page::parse(answer.body()).ok_or_else(|| api.unexpected());
        match answer.status().is_success() {
            true => page,
            false => {
                let code = page.map(|page| page.code).unwrap_or_default();
                Err(api.refused(answer.status().as_u16(), Some(&code)))
            }
        }
    }
}

/// What an answer to `DescribeInstances` says.
#[derive(Debug, Default, PartialEq, Eq)]
struct Page {
    private_v4: Vec<String>,
    public_v4: Vec<String>,
    v6: Vec<String>,
    next: String,
    /// Of an error.
    code: String,
}

/// Deeper than any answer.
const DEPTH_MAX: usize = 32;

impl Page {
    fn of(&self, kind: AddressKind) -> &[String] {
        match kind {
            AddressKind::PrivateV4 => &self.private_v4,
            AddressKind::PublicV4 => &self.public_v4,
            AddressKind::PublicV6 => &self.v6,
        }
    }

    /// `None`: it is no such XML.
    fn parse(xml: &[u8]) -> Option<Self> {
        let xml = std::str::from_utf8(xml).ok()?;
        let mut reader = quick_xml::Reader::from_str(xml);
        let mut page = Self::default();
        let mut path: Vec<String> = Vec::new();
        loop {
            match reader.read_event().ok()? {
                Event::Start(tag) => {
                    let name = tag.local_name();
                    path.push(String::from_utf8_lossy(name.as_ref()).into_owned());
                    if DEPTH_MAX < path.len() {
                        return None;
                    }
                }
                Event::End(_) => {
                    path.pop();
                }
                Event::Text(text) => page.take(&path, &text.decode().ok()?),
                Event::Eof => return path.is_empty().then_some(page),
                _ => {}
            }
        }
    }

    fn take(&mut self, path: &[String], text: &str) {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        let text = text.trim().to_owned();
        match path[..] {
            [_, "nextToken"] => self.next = text,
            [_, "Errors", "Error", "Code"] => self.code = text,
            [
                _,
                "reservationSet",
                "item",
                "instancesSet",
                "item",
                ref field @ ..,
            ] => match field {
                ["privateIpAddress"] => self.private_v4.push(text),
                ["ipAddress"] => self.public_v4.push(text),
                [
                    "networkInterfaceSet",
                    "item",
                    "ipv6AddressesSet",
                    "item",
                    "ipv6Address",
                ] => self.v6.push(text),
                _ => {}
            },
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
