//! `provider=aws`: instances of EC2 with a tag.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use http::header::CONTENT_TYPE;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use quick_xml::events::Event;

use super::service::{Service, form};
use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider, required};
use crate::discovery::credentials::aws::{self, AccessKeys, Account, is_region};

struct Aws {
    account: Account,
    tag_key: String,
    tag_value: String,
    addresses: AddressKind,
    endpoint: Option<String>,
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
        account: Account::new(region, given, environment.clone()),
        tag_key: required("aws", "tag_key", tag_key)?,
        tag_value: required("aws", "tag_value", tag_value)?,
        addresses,
        endpoint: endpoint.or_else(configured),
    }))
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

impl Aws {
    async fn instances(&self) -> Result<Vec<Host>, FindError> {
        let (region, keys) = self.account.region_and_keys().await?;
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
                    path.push(tag.local_name().as_ref().to_owned());
                    if DEPTH_MAX < path.len() {
                        return None;
                    }
                }
                Event::End(_) => {
                    path.pop();
                }
                Event::Text(text) => page.take(&path, &text),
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
