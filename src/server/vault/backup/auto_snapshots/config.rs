//! One schedule: how often, how many, where to, with which credentials.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use crate::depot::{AwsS3, AzureBlob, Credentials, Destination, GoogleGcs, Local, Place};
use crate::logical::{Fields, bad};
use crate::vault::{VaultError, object};

/// More would make the record too long.
const RETAIN_MAX: u64 = 1000;

pub(super) struct Config {
    pub(super) interval_seconds: u64,
    pub(super) retain: usize,
    /// The newest snapshot is always loaded.
    pub(super) autoload_enabled: bool,
    pub(super) destination: Destination,
    pub(super) credentials: Credentials,
}

/// As the barrier keeps it. Never sent anywhere.
#[derive(Serialize, Deserialize)]
struct Entry<D, S: Ord> {
    interval: u64,
    retain: usize,
    #[serde(default)]
    autoload_enabled: bool,
    destination: D,
    credentials: BTreeMap<S, S>,
}

impl Config {
    /// Of a request, which says everything anew. Only credentials are kept when
    /// it names none and goes to the same place: nobody can read them to send
    /// them again.
    pub(super) fn of(fields: Fields<'_>, present: Option<&Self>) -> Result<Self, VaultError> {
        let interval_seconds = fields.seconds("interval")?;
        if interval_seconds == 0 {
            return bad("interval is required, and must be at least one second");
        }
        // With one snapshot, the recoverable window would be empty after each of them.
        let retain = match fields.count("retain")? {
            0 if fields.boolean("continuous")? == Some(true) => 2,
            retain => retain.max(1),
        };
        if RETAIN_MAX < retain {
            return bad(format!("retain must be at most {RETAIN_MAX}"));
        }
        let autoload_enabled = fields.boolean("autoload_enabled")?.unwrap_or(false);
        let file_prefix = match fields.text("file_prefix")? {
            none if none.is_empty() => "vault-snapshot".to_owned(),
            prefix => prefix,
        };
        let destination = Destination {
            path_prefix: fields.text("path_prefix")?,
            file_prefix,
            place: place(fields)?,
        };
        destination.check().or_else(bad)?;
        if autoload_enabled && matches!(destination.place, Place::Local(_)) {
            return bad("autoload_enabled cannot be used with storage_type=local");
        }
        let names = Credentials::names(&destination.place);
        let mut credentials = Credentials::default();
        match present {
            Some(present)
                if present.destination.place == destination.place
                    && !names.iter().any(|name| fields.has(name)) =>
            {
                credentials = present.credentials.clone();
            }
            _ => {
                for name in names {
                    credentials.set(name, Zeroizing::new(fields.text(name)?));
                }
            }
        }
        // What no client can be made of shall be told now, not by the status.
        if let Err(error) = crate::depot::Depot::open(&destination, &credentials) {
            return bad(error.to_string());
        }
        Ok(Self {
            interval_seconds,
            retain: usize::try_from(retain).unwrap_or(usize::MAX),
            autoload_enabled,
            destination,
            credentials,
        })
    }

    pub(super) fn encode(&self) -> Zeroizing<Vec<u8>> {
        let entry = Entry {
            interval: self.interval_seconds,
            retain: self.retain,
            autoload_enabled: self.autoload_enabled,
            destination: &self.destination,
            credentials: self.credentials.iter().collect(),
        };
        Zeroizing::new(serde_json::to_vec(&entry).expect("plain fields always encode"))
    }

    pub(super) fn decode(json: &[u8]) -> Option<Self> {
        let entry: Entry<Destination, String> = serde_json::from_slice(json).ok()?;
        let mut credentials = Credentials::default();
        for (name, secret) in entry.credentials {
            credentials.set(&name, Zeroizing::new(secret));
        }
        Some(Self {
            interval_seconds: entry.interval,
            retain: entry.retain,
            autoload_enabled: entry.autoload_enabled,
            destination: entry.destination,
            credentials,
        })
    }

    /// For a reader: everything but the credentials.
    pub(super) fn shown(&self) -> Map<String, Value> {
        let place = match &self.destination.place {
            Place::Local(place) => serde_json::to_value(place),
            Place::AwsS3(place) => serde_json::to_value(place),
            Place::GoogleGcs(place) => serde_json::to_value(place),
            Place::AzureBlob(place) => serde_json::to_value(place),
        };
        let mut shown = object(place.expect("plain fields always encode"));
        shown.retain(|_, value| value.as_str() != Some(""));
        shown.extend(object(json!({
            "autoload_enabled": self.autoload_enabled,
            "file_prefix": self.destination.file_prefix,
            "interval": self.interval_seconds,
            "path_prefix": self.destination.path_prefix,
            "retain": self.retain,
            "storage_type": self.destination.place.kind(),
        })));
        shown
    }
}

fn place(fields: Fields<'_>) -> Result<Place, VaultError> {
    let flag = |name| Ok::<_, VaultError>(fields.boolean(name)?.unwrap_or(false));
    Ok(match fields.text("storage_type")?.as_str() {
        "local" => Place::Local(Local {
            local_max_space: fields.count("local_max_space")?,
        }),
        "aws-s3" => Place::AwsS3(AwsS3 {
            aws_s3_bucket: fields.text("aws_s3_bucket")?,
            aws_s3_region: fields.text("aws_s3_region")?,
            aws_s3_endpoint: fields.text("aws_s3_endpoint")?,
            aws_s3_disable_tls: flag("aws_s3_disable_tls")?,
            aws_s3_force_path_style: flag("aws_s3_force_path_style")?,
            aws_s3_enable_kms: flag("aws_s3_enable_kms")?,
            aws_s3_kms_key: fields.text("aws_s3_kms_key")?,
            aws_s3_server_side_encryption: flag("aws_s3_server_side_encryption")?,
        }),
        "google-gcs" => Place::GoogleGcs(GoogleGcs {
            google_gcs_bucket: fields.text("google_gcs_bucket")?,
            google_endpoint: fields.text("google_endpoint")?,
            google_disable_tls: flag("google_disable_tls")?,
        }),
        "azure-blob" => Place::AzureBlob(AzureBlob {
            azure_container_name: fields.text("azure_container_name")?,
            azure_account_name: fields.text("azure_account_name")?,
            azure_auth_mode: fields.text("azure_auth_mode")?,
            azure_client_id: fields.text("azure_client_id")?,
            azure_blob_environment: fields.text("azure_blob_environment")?,
            azure_endpoint: fields.text("azure_endpoint")?,
        }),
        "" => return bad("storage_type is required"),
        _ => return bad("storage_type must be local, aws-s3, azure-blob or google-gcs"),
    })
}
