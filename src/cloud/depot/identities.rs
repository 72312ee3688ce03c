//! Gives object_store the tokens of the shared credential chains.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::azure::{AzureConfigKey, AzureCredential, MicrosoftAzureBuilder};
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder, GoogleConfigKey};

use crate::discovery::credentials::{azure, google};
use crate::outbound::{Environment, Transport};

const AZURE_STORAGE: &str = "https://storage.azure.com";

/// A builder with the server's Google Cloud identity.
pub(super) fn of_google(transport: &Transport) -> GoogleCloudStorageBuilder {
    use GoogleConfigKey as Key;
    let builder = GoogleCloudStorageBuilder::from_env();
    let has = |key| builder.get_config_value(&key).is_some();
    // These variables are for object storage alone, and take precedence.
    if [
        Key::ServiceAccount,
        Key::ServiceAccountKey,
        Key::BearerToken,
    ]
    .into_iter()
    .any(has)
    {
        return builder;
    }
    let mut identity =
        google::Identity::new(None, google::ALL_SERVICES, &Environment::of_process());
    identity.signs_token = true;
    builder.with_credentials(Arc::new(Provider(identity, transport.clone())))
}

/// A builder with the server's Azure identity.
pub(super) fn of_azure(authority: &str, transport: &Transport) -> MicrosoftAzureBuilder {
    use AzureConfigKey as Key;
    let (builder, environment) = (MicrosoftAzureBuilder::from_env(), Environment::of_process());
    let get = |key| builder.get_config_value(&key);
    let authority = get(Key::AuthorityHost).unwrap_or_else(|| authority.to_owned());
    let secret = get(Key::ClientSecret).map(|secret| azure::Proof::Secret(secret.into()));
    let selectors = [
        ("msi_res_id", Key::MsiResourceId),
        ("object_id", Key::ObjectId),
    ];
    let settings = azure::Settings {
        tenant: get(Key::AuthorityId),
        client_id: get(Key::ClientId),
        proof: azure::Proof::of_workload(&environment).or(secret),
        selector: selectors
            .into_iter()
            .find_map(|(name, key)| Some((name, get(key)?))),
    };
    let identity = azure::Identity::new(settings, &authority, AZURE_STORAGE, &environment);
    let has = |key| get(key).is_some();
    // These variables are for object storage alone.
    let has_own = [Key::AccessKey, Key::Token, Key::CredentialType]
        .into_iter()
        .any(has)
        || identity.is_managed()
            && (has(Key::SasKey) || get(Key::UseAzureCli).is_some_and(|text| text != "false"));
    match has_own {
        true => builder.with_authority_host(authority.trim_end_matches('/')),
        false => builder.with_credentials(Arc::new(Provider(identity, transport.clone()))),
    }
}

/// A builder with the machine's managed identity; `client_id` may select one of several.
pub(super) fn of_azure_machine(client_id: &str, transport: &Transport) -> MicrosoftAzureBuilder {
    let settings = azure::Settings {
        client_id: Some(client_id.to_owned()).filter(|id| !id.is_empty()),
        ..azure::Settings::default()
    };
    let identity = azure::Identity::managed(settings, AZURE_STORAGE, &Environment::of_process());
    MicrosoftAzureBuilder::new().with_credentials(Arc::new(Provider(identity, transport.clone())))
}

struct Provider<I>(I, Transport);

impl<I> fmt::Debug for Provider<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Provider")
    }
}

#[async_trait]
impl CredentialProvider for Provider<google::Identity> {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let token = self.0.token().await;
        let token = token.map_err(|error| self.1.unauthenticated(error.to_string()))?;
        let bearer = token.as_str().to_owned();
        Ok(Arc::new(GcpCredential { bearer }))
    }
}

#[async_trait]
impl CredentialProvider for Provider<azure::Identity> {
    type Credential = AzureCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AzureCredential>> {
        let token = self.0.token().await;
        let token = token.map_err(|error| self.1.unauthenticated(error.to_string()))?;
        Ok(Arc::new(AzureCredential::BearerToken(
            token.as_str().to_owned(),
        )))
    }
}
