//! `provider=gce`: instances of a Google Cloud project with a network tag.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use http::header::{AUTHORIZATION, HeaderValue};
use serde_json::Value;

use super::service::{Service, encoded, form};
use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider, required};
use crate::discovery::credentials::google::{Identity, Source};

struct Gce {
    project: Option<String>,
    tag: String,
    zone_pattern: Option<String>,
    endpoint: String,
    identity: Identity,
}

const NAME: &str = "the Compute Engine API";
const SCOPE: &str = "https://www.googleapis.com/auth/compute.readonly";
/// Pages of at most 500 instances that are read.
const PAGES_MAX: usize = 40;

pub(super) fn open(
    mut keys: Keys,
    asked_by: AskedBy,
    environment: &Environment,
) -> Result<Box<dyn Provider>, AutoJoinError> {
    let project = keys.take("project_name");
    let tag = keys.take("tag_value");
    let zone_pattern = keys.take("zone_pattern");
    let file = keys.take("credentials_file");
    keys.finish()?;
    if file.is_some() && asked_by == AskedBy::Anybody {
        return Err(AutoJoinError::NotForEverybody {
            provider: "gce",
            key: "credentials_file",
            condition: "is not allowed: set it in the configuration file",
        });
    }
    let endpoint = ["CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE"];
    Ok(Box::new(Gce {
        project,
        tag: required("gce", "tag_value", tag)?,
        zone_pattern,
        endpoint: environment.first(&endpoint, "https://compute.googleapis.com/compute/v1/"),
        identity: Identity::new(file.map(Source::File), SCOPE, environment),
    }))
}

impl Provider for Gce {
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>> {
        Box::pin(self.instances())
    }
}

impl Gce {
    async fn instances(&self) -> Result<Vec<Host>, FindError> {
        let token = self.identity.token().await?.bearer();
        let project = match &self.project {
            Some(project) => project.clone(),
            None => self.identity.project().await?,
        };
        let api = Api {
            service: Service::at(NAME, &self.endpoint)?,
            project: encoded(&project),
            token,
        };
        let zones = match &self.zone_pattern {
            Some(pattern) => Some(api.zones(pattern).await?),
            None => None,
        };
        let wanted = |zone: &str| {
            let zone = zone.trim_start_matches("zones/");
            zones.as_ref().is_none_or(|zones| zones.contains(zone))
        };
        // A map of all zones, each with its instances.
        let fields = "items/*/instances(tags/items,networkInterfaces/networkIP),nextPageToken";
        let query = [("fields", fields), ("maxResults", "500")];
        let mut hosts = Vec::new();
        let each = |page: &Value| {
            let zones = page["items"].as_object().into_iter().flatten();
            for (_, held) in zones.filter(|(zone, _)| wanted(zone)) {
                let instances = held["instances"].as_array().into_iter().flatten();
                hosts.extend(instances.filter_map(|instance| self.host(instance)));
            }
        };
        api.pages("aggregated/instances", &query, each).await?;
        Ok(hosts)
    }

    fn host(&self, instance: &Value) -> Option<Host> {
        let tags = instance["tags"]["items"].as_array()?;
        if !tags.iter().any(|tag| tag.as_str() == Some(&self.tag)) {
            return None;
        }
        Host::of_address(instance["networkInterfaces"][0]["networkIP"].as_str()?)
    }
}

struct Api {
    service: Service,
    /// Encoded.
    project: String,
    token: HeaderValue,
}

impl Api {
    /// Names of the zones that match; the pattern is Google's to read.
    async fn zones(&self, pattern: &str) -> Result<BTreeSet<String>, FindError> {
        let filter = format!("name eq {pattern}");
        let query = [
            ("filter", filter.as_str()),
            ("fields", "items/name,nextPageToken"),
        ];
        let mut zones = BTreeSet::new();
        let each = |page: &Value| {
            let items = page["items"].as_array().into_iter().flatten();
            zones.extend(items.filter_map(|zone| zone["name"].as_str().map(str::to_owned)));
        };
        self.pages("zones", &query, each).await?;
        Ok(zones)
    }

    async fn pages(
        &self,
        what: &str,
        query: &[(&str, &str)],
        mut each: impl FnMut(&Value),
    ) -> Result<(), FindError> {
        let mut next = String::new();
        for _ in 0..PAGES_MAX {
            let mut query = query.to_vec();
            if !next.is_empty() {
                query.push(("pageToken", &next));
            }
            let path = format!("/projects/{}/{what}?{}", self.project, form(&query));
            let request = Request::get(path).header(AUTHORIZATION, self.token.clone());
            let page = self.service.json(request, Bytes::new()).await?;
            each(&page);
            match page["nextPageToken"].as_str() {
                Some(token) if !token.is_empty() => next = token.to_owned(),
                _ => break,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
