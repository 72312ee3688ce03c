//! What an operator says of a destination, as the API names it; nothing of it
//! is secret.

use object_store::azure::authority_hosts;
use serde::{Deserialize, Serialize};

use crate::outbound::Origin;

/// A folder or bucket, and how names in it begin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// A folder of the machine, or one in the bucket.
    pub path_prefix: String,
    /// First part of every name.
    pub file_prefix: String,
    /// Which kind, and where.
    pub place: Place,
}

/// A kind of storage, with what only it needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Place {
    /// A folder of the active node.
    Local(Local),
    /// Amazon's S3, or another server that speaks it.
    AwsS3(AwsS3),
    /// Google Cloud Storage.
    GoogleGcs(GoogleGcs),
    /// Azure Blob Storage.
    AzureBlob(AzureBlob),
}

/// `storage_type=local`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Local {
    /// Bytes that all snapshots with this `file_prefix` may take together.
    pub local_max_space: u64,
}

/// `storage_type=aws-s3`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwsS3 {
    /// The bucket.
    pub aws_s3_bucket: String,
    /// Where it is.
    pub aws_s3_region: String,
    /// Host, or URL, of another server than Amazon's.
    pub aws_s3_endpoint: String,
    /// Plain HTTP.
    pub aws_s3_disable_tls: bool,
    /// `endpoint/bucket` instead of `bucket.endpoint`.
    pub aws_s3_force_path_style: bool,
    /// Objects are encrypted with a key of KMS.
    pub aws_s3_enable_kms: bool,
    /// Which one; the account's own when empty.
    pub aws_s3_kms_key: String,
    /// Objects are encrypted with S3's own keys.
    pub aws_s3_server_side_encryption: bool,
}

/// `storage_type=google-gcs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoogleGcs {
    /// The bucket.
    pub google_gcs_bucket: String,
    /// Host, or URL, of another server than Google's.
    pub google_endpoint: String,
    /// Plain HTTP, without credentials.
    pub google_disable_tls: bool,
}

/// `storage_type=azure-blob`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AzureBlob {
    /// The container.
    pub azure_container_name: String,
    /// The storage account.
    pub azure_account_name: String,
    /// `shared`, `managed`, `environment`; by what is given when empty.
    pub azure_auth_mode: String,
    /// Of a managed identity.
    pub azure_client_id: String,
    /// `AzurePublicCloud` when empty.
    pub azure_blob_environment: String,
    /// URL of another server than Azure's.
    pub azure_endpoint: String,
}

impl Place {
    /// As `storage_type` names it.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Local(_) => "local",
            Self::AwsS3(_) => "aws-s3",
            Self::GoogleGcs(_) => "google-gcs",
            Self::AzureBlob(_) => "azure-blob",
        }
    }
}

impl Destination {
    /// Refuses what could lead out of the folder or bucket, and what no server
    /// would take.
    ///
    /// # Errors
    /// Which field, and why.
    pub fn check(&self) -> Result<(), String> {
        let prefix = &self.file_prefix;
        if prefix.len() > PREFIX_BYTES_MAX || !is_plain(prefix) || prefix.starts_with('.') {
            return Err(format!(
                "file_prefix must be 1 to {PREFIX_BYTES_MAX} letters, digits, '.', '_' and '-', \
                 and not begin with '.'"
            ));
        }
        check_folder(&self.path_prefix, matches!(self.place, Place::Local(_)))?;
        match &self.place {
            Place::Local(local) if local.local_max_space == 0 => {
                Err("local_max_space is required for storage_type=local".to_owned())
            }
            Place::Local(_) => Ok(()),
            Place::AwsS3(place) => place.check(),
            Place::GoogleGcs(place) => {
                required("google_gcs_bucket", &place.google_gcs_bucket)?;
                endpoint("google_endpoint", &place.google_endpoint).map(drop)
            }
            Place::AzureBlob(place) => place.check(),
        }
    }
}

impl AwsS3 {
    fn check(&self) -> Result<(), String> {
        required("aws_s3_bucket", &self.aws_s3_bucket)?;
        required("aws_s3_region", &self.aws_s3_region)?;
        if self.aws_s3_enable_kms && self.aws_s3_server_side_encryption {
            let text = "aws_s3_server_side_encryption cannot be used with aws_s3_enable_kms";
            return Err(text.to_owned());
        }
        if !self.aws_s3_kms_key.is_empty() && !self.aws_s3_enable_kms {
            return Err("aws_s3_kms_key needs aws_s3_enable_kms".to_owned());
        }
        if !self
            .aws_s3_kms_key
            .bytes()
            .all(|byte| byte.is_ascii_graphic())
        {
            return Err("aws_s3_kms_key is not a valid key ID, ARN or alias".to_owned());
        }
        endpoint("aws_s3_endpoint", &self.aws_s3_endpoint).map(drop)
    }
}

impl AzureBlob {
    fn check(&self) -> Result<(), String> {
        required("azure_container_name", &self.azure_container_name)?;
        required("azure_account_name", &self.azure_account_name)?;
        if !matches!(
            self.azure_auth_mode.as_str(),
            "" | "shared" | "managed" | "environment"
        ) {
            return Err("azure_auth_mode must be shared, managed or environment".to_owned());
        }
        self.cloud()?;
        endpoint("azure_endpoint", &self.azure_endpoint).map(drop)
    }

    pub(super) fn cloud(&self) -> Result<AzureCloud, String> {
        let (suffix, authority) = match self.azure_blob_environment.to_ascii_uppercase().as_str() {
            "" | "AZUREPUBLICCLOUD" => {
                ("blob.core.windows.net", authority_hosts::AZURE_PUBLIC_CLOUD)
            }
            "AZUREUSGOVERNMENTCLOUD" => (
                "blob.core.usgovcloudapi.net",
                authority_hosts::AZURE_GOVERNMENT,
            ),
            "AZURECHINACLOUD" => ("blob.core.chinacloudapi.cn", authority_hosts::AZURE_CHINA),
            "AZUREGERMANCLOUD" => ("blob.core.cloudapi.de", authority_hosts::AZURE_GERMANY),
            _ => {
                return Err(
                    "azure_blob_environment must be AzurePublicCloud, AzureUSGovernmentCloud, \
                     AzureChinaCloud or AzureGermanCloud"
                        .to_owned(),
                );
            }
        };
        Ok(AzureCloud { suffix, authority })
    }
}

/// One of Azure's clouds.
pub(super) struct AzureCloud {
    /// What follows the account's name in the host of its storage.
    pub(super) suffix: &'static str,
    /// URL of its sign-in.
    pub(super) authority: &'static str,
}

const PREFIX_BYTES_MAX: usize = 128;
const FOLDER_BYTES_MAX: usize = 768;
const NAME_BYTES_MAX: usize = 255;

fn check_folder(folder: &str, is_local: bool) -> Result<(), String> {
    if folder.is_empty() {
        return Err("path_prefix is required".to_owned());
    }
    if is_local && !folder.starts_with('/') {
        return Err("path_prefix must be an absolute path for storage_type=local".to_owned());
    }
    let parts = folder.trim_matches('/').split('/');
    let is_sound = |part: &str| {
        let is_printable = !part.chars().any(char::is_control);
        is_printable && !matches!(part, "." | "..")
    };
    // The root of a bucket, and of a disk, is a folder too.
    let parts: Vec<&str> = parts.collect();
    let has_gap = parts.len() > 1 && parts.contains(&"");
    if folder.len() > FOLDER_BYTES_MAX || has_gap || !parts.into_iter().all(is_sound) {
        return Err(format!(
            "path_prefix must be a path of at most {FOLDER_BYTES_MAX} bytes without '.', '..' \
             and empty parts"
        ));
    }
    Ok(())
}

fn is_plain(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    !name.is_empty() && name.bytes().all(is_plain)
}

/// Names that become parts of a URL.
fn required(field: &str, name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Err(format!("{field} is required"));
    }
    if name.len() > NAME_BYTES_MAX || !is_plain(name) || name.starts_with('.') {
        return Err(format!(
            "{field} is not a name: use letters, digits, '.', '_' and '-'"
        ));
    }
    Ok(())
}

/// A host with or without a scheme; `None` when nothing is given.
pub(super) fn endpoint(field: &str, text: &str) -> Result<Option<Origin>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let url = match text.contains("://") {
        true => text.to_owned(),
        false => format!("https://{text}"),
    };
    // What it is instead may hold a password, and what follows a path a token.
    let origin = Origin::parse(&url).filter(|_| !url.contains(['?', '#']));
    origin
        .map(Some)
        .ok_or_else(|| format!("{field} is neither a host nor an http or https URL"))
}
