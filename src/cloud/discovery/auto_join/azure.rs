//! `provider=azure`: network interfaces of an Azure subscription, by tag or by
//! virtual machine scale set.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use http::header::AUTHORIZATION;
use serde_json::Value;

use super::service::{Service, encoded};
use super::syntax::Keys;
use super::{AskedBy, AutoJoinError, Environment, FindError, Host, Provider, required};
use crate::discovery::credentials::azure::{Identity, Proof, Settings};

struct Azure {
    subscription: String,
    wanted: Wanted,
    /// URL of the resource manager; tokens are for it.
    manager: String,
    identity: Identity,
}

enum Wanted {
    Tagged { name: String, value: String },
    ScaleSet { group: String, name: String },
}

const NAME: &str = "the Azure resource manager";
const AUTHORITY: &str = "https://login.microsoftonline.com";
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
    let settings = Settings {
        tenant: or(tenant, "ARM_TENANT_ID"),
        client_id: or(id, "ARM_CLIENT_ID"),
        proof: or(secret, "ARM_CLIENT_SECRET").map(|secret| Proof::Secret(secret.into())),
        selector: None,
    };
    let manager = environment.first(&["AZURE_RESOURCE_MANAGER_URL"], MANAGER);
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
        identity: Identity::new(settings, AUTHORITY, &manager, environment),
        manager,
    }))
}

impl Provider for Azure {
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>> {
        Box::pin(self.interfaces())
    }
}

impl Azure {
    async fn interfaces(&self) -> Result<Vec<Host>, FindError> {
        let token = self.identity.token().await?.bearer();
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
