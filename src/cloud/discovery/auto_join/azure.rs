//! `provider=azure`: network interfaces of an Azure subscription, by tag or by
//! virtual machine scale set.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use serde_json::Value;
use zeroize::Zeroizing;

use super::service::{Service, bearer, encoded, form};
use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider, required};
use crate::outbound::read_bounded;

struct Azure {
    subscription: String,
    wanted: Wanted,
    client: Option<Client>,
    /// URL of the resource manager; tokens are for it.
    manager: String,
    /// URL of the metadata service that gives tokens of the machine's own
    /// identity.
    identity: String,
}

enum Wanted {
    Tagged { name: String, value: String },
    ScaleSet { group: String, name: String },
}

/// An application that signs in to Entra ID.
pub(crate) struct Client {
    tenant: String,
    id: String,
    proof: Proof,
    authority: String,
}

enum Proof {
    Secret(Zeroizing<String>),
    /// Workload identity. Kubernetes rotates the file, so each sign-in reads it.
    TokenFile(String),
}

const NAME: &str = "the Azure resource manager";
const MANAGER: &str = "https://management.azure.com/";
/// Pages that are read.
const PAGES_MAX: usize = 20;

pub(super) fn open(
    mut keys: Keys,
    asked_by: AskedBy,
    environment: &Environment,
) -> Result<Box<dyn Provider>, AutoJoinError> {
    let [tenant, id, secret, subscription] = [
        "tenant_id",
        "client_id",
        "secret_access_key",
        "subscription_id",
    ]
    .map(|key| keys.take(key));
    let tag = ["tag_name", "tag_value"].map(|key| keys.take(key));
    let scale_set = ["resource_group", "vm_scale_set"].map(|key| keys.take(key));
    keys.finish()?;
    if asked_by == AskedBy::Anybody && secret.is_none() && (tenant.is_some() || id.is_some()) {
        // The secret of this machine goes to the tenant of this machine.
        return Err(AutoJoinError::NotForEverybody {
            provider: "azure",
            key: if tenant.is_some() {
                "tenant_id"
            } else {
                "client_id"
            },
            condition: "also requires secret_access_key",
        });
    }
    let or = |value: Option<String>, name: &str| value.or_else(|| environment.get(name));
    let client = Client::new(
        or(tenant, "ARM_TENANT_ID"),
        or(id, "ARM_CLIENT_ID"),
        or(secret, "ARM_CLIENT_SECRET"),
        "https://login.microsoftonline.com/",
        environment,
    );
    let wanted = match (tag, scale_set) {
        ([Some(name), Some(value)], [None, None]) => Wanted::Tagged { name, value },
        ([None, None], [Some(group), Some(name)]) => Wanted::ScaleSet { group, name },
        _ => {
            return Err(AutoJoinError::Value {
                provider: "azure",
                key: "tag_name",
                expected: "set with tag_value, unless resource_group and vm_scale_set are set instead",
            });
        }
    };
    let subscription = or(subscription, "ARM_SUBSCRIPTION_ID");

    Ok(Box::new(Azure {
        subscription: required("azure", "subscription_id", subscription)?,
        wanted,
        client,
        manager: environment.first(&["AZURE_RESOURCE_MANAGER_URL"], MANAGER),
        identity: metadata_url(environment),
    }))
}

impl Provider for Azure {
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>> {
        Box::pin(self.interfaces())
    }
}

impl Azure {
    async fn interfaces(&self) -> Result<Vec<Host>, FindError> {
        let token = self.token().await?;
        let manager = Service::at(NAME, &self.manager)?;
        let subscription = format!("/subscriptions/{}", encoded(&self.subscription));
        let mut path = match &self.wanted {
            Wanted::Tagged { .. } => format!(
                "{subscription}/providers/Microsoft.Network/networkInterfaces\
                 ?api-version=2024-05-01"
            ),
            Wanted::ScaleSet { group, name } => format!(
                "{subscription}/resourceGroups/{}/providers/Microsoft.Compute\
                 /virtualMachineScaleSets/{}/networkInterfaces?api-version=2018-10-01",
                encoded(group),
                encoded(name)
            ),
        };
        let mut hosts = Vec::new();
        for _ in 0..PAGES_MAX {
            let request = Request::get(&path).header(AUTHORIZATION, token.clone());
            let page = manager.json(request, Bytes::new()).await?;
            let interfaces = page["value"].as_array();
            let interfaces = interfaces.ok_or_else(|| manager.unexpected())?;
            let wanted = interfaces.iter().filter(|interface| self.wants(interface));
            hosts.extend(wanted.flat_map(addresses));
            let Some(next) = page["nextLink"].as_str().filter(|next| !next.is_empty()) else {
                break;
            };
            // The token goes to nobody else, whatever an answer says.
            let next = manager.below(next).ok_or_else(|| manager.unexpected())?;
            path = next;
        }
        Ok(hosts)
    }

    fn wants(&self, interface: &Value) -> bool {
        match &self.wanted {
            Wanted::ScaleSet { .. } => true,
            Wanted::Tagged { name, value } => {
                let tag = interface["tags"].get(name);
                tag.and_then(Value::as_str) == Some(value)
            }
        }
    }

    async fn token(&self) -> Result<HeaderValue, FindError> {
        let answer = match &self.client {
            Some(client) => client.token(&self.manager).await?,
            None => managed_identity(&self.identity, &self.manager, None).await?,
        };
        bearer(&answer)
    }
}

pub(crate) fn metadata_url(environment: &Environment) -> String {
    environment.first(
        &["AZURE_POD_IDENTITY_AUTHORITY_HOST"],
        "http://169.254.169.254",
    )
}

/// Requests a token for the machine's identity; `client_id` selects a user-assigned one.
pub(crate) async fn managed_identity(
    url: &str,
    resource: &str,
    client_id: Option<&str>,
) -> Result<Value, FindError> {
    let service = Service::at("the Azure metadata service", url)?;
    let mut query = vec![("api-version", "2018-02-01"), ("resource", resource)];
    query.extend(client_id.map(|id| ("client_id", id)));
    let path = format!("/metadata/identity/oauth2/token?{}", form(&query));
    let request = Request::get(path).header("metadata", "true");
    service.json(request, Bytes::new()).await
}

impl Client {
    /// Returns `None` unless the arguments and the environment name a complete credential.
    pub(crate) fn new(
        tenant: Option<String>,
        id: Option<String>,
        secret: Option<String>,
        authority: &str,
        environment: &Environment,
    ) -> Option<Self> {
        let secret = secret.map(|secret| Proof::Secret(secret.into()));
        let token_file = environment.get("AZURE_FEDERATED_TOKEN_FILE");
        Some(Self {
            tenant: tenant.or_else(|| environment.get("AZURE_TENANT_ID"))?,
            id: id.or_else(|| environment.get("AZURE_CLIENT_ID"))?,
            proof: secret.or(token_file.map(Proof::TokenFile))?,
            authority: environment.first(&["AZURE_AUTHORITY_HOST"], authority),
        })
    }

    pub(crate) async fn token(&self, manager: &str) -> Result<Value, FindError> {
        let scope = format!("{}/.default", manager.trim_end_matches('/'));
        let mut fields = vec![
            ("grant_type", "client_credentials"),
            ("client_id", &self.id),
        ];
        let token;
        match &self.proof {
            Proof::Secret(secret) => fields.push(("client_secret", secret)),
            Proof::TokenFile(path) => {
                token = read_bounded(path.as_ref())
                    .map(Zeroizing::new)
                    .map_err(|error| {
                        FindError::Unprepared(format!("read AZURE_FEDERATED_TOKEN_FILE: {error}"))
                    })?;
                let kind = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
                fields.push(("client_assertion_type", kind));
                fields.push(("client_assertion", token.trim()));
            }
        }
        fields.push(("scope", &scope));
        let body = form(&fields);
        let service = Service::at("the Azure token endpoint", &self.authority)?;
        let path = format!("/{}/oauth2/v2.0/token", encoded(&self.tenant));
        let request = Request::post(path).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        service.json(request, Bytes::from(body)).await
    }
}

fn addresses(interface: &Value) -> Vec<Host> {
    let configurations = interface["properties"]["ipConfigurations"].as_array();
    let address = |configuration: &Value| {
        Host::of_address(configuration["properties"]["privateIPAddress"].as_str()?)
    };
    let configurations = configurations.into_iter().flatten();
    configurations.filter_map(address).collect()
}

#[cfg(test)]
mod tests;
