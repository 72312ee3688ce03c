//! From a destination to a client of its cloud. Whatever a builder refuses is
//! told in our own words: theirs may quote a key.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore};
use zeroize::Zeroizing;

use super::bucket::Bucket;
use super::destination::endpoint;
use super::{AwsS3, AzureBlob, DepotError, Destination, GoogleGcs, Place, identities};
use crate::discovery::credentials::aws;
use crate::outbound::{Environment, Origin, Transport, retry};

/// Secrets by the names that the API gives them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials(BTreeMap<String, Zeroizing<String>>);

impl Credentials {
    /// What a kind of storage may be given.
    #[must_use]
    pub fn names(place: &Place) -> &'static [&'static str] {
        match place {
            Place::Local(_) => &[],
            Place::AwsS3(_) => &[
                "aws_access_key_id",
                "aws_secret_access_key",
                "aws_session_token",
            ],
            Place::GoogleGcs(_) => &["google_service_account_key"],
            Place::AzureBlob(_) => &["azure_account_key"],
        }
    }

    /// Sets one; empty text is none.
    pub fn set(&mut self, name: &str, secret: Zeroizing<String>) {
        if secret.is_empty() {
            self.0.remove(name);
        } else {
            self.0.insert(name.to_owned(), secret);
        }
    }

    /// All that are set.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(name, secret)| (name.as_str(), secret.as_str()))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|secret| secret.as_str())
    }
}

pub(super) fn open(
    destination: &Destination,
    credentials: &Credentials,
) -> Result<Bucket, DepotError> {
    let folder = destination.path_prefix.trim_matches('/');
    let folder = Path::parse(folder).map_err(|_| {
        let text = "path_prefix contains characters that are invalid in an object name";
        DepotError::Settings(text.to_owned())
    })?;
    let transport = Transport::default();
    let opened = match &destination.place {
        Place::Local(_) => Err("storage_type=local is not a cloud storage type".to_owned()),
        Place::AwsS3(place) => s3(place, credentials, &transport),
        Place::GoogleGcs(place) => gcs(place, credentials, &transport),
        Place::AzureBlob(place) => azure(place, credentials, &transport),
    };
    let (store, url) = opened.map_err(DepotError::Settings)?;
    Ok(Bucket::new(store, folder, &url, transport))
}

/// A client, and the URL of its bucket.
type Opened = Result<(Arc<dyn ObjectStore>, String), String>;

fn s3(place: &AwsS3, credentials: &Credentials, transport: &Transport) -> Opened {
    let (url, has_bucket_in_host) = s3_url(place)?;
    let secrets = (
        credentials.get("aws_access_key_id"),
        credentials.get("aws_secret_access_key"),
    );
    let mut builder = match secrets {
        (Some(id), Some(key)) => AmazonS3Builder::new()
            .with_access_key_id(id)
            .with_secret_access_key(key),
        // The environment, or the machine's own role.
        (None, None) => AmazonS3Builder::from_env(),
        _ => {
            let text = "aws_access_key_id and aws_secret_access_key must be given together";
            return Err(text.to_owned());
        }
    };
    if let Some(token) = credentials.get("aws_session_token") {
        builder = builder.with_token(token);
    }
    let (source, environment) = (builder.clone(), Environment::of_process());
    let provider = aws::credentials(source, &place.aws_s3_region, &environment, transport)?;
    // Buckets with Object Lock refuse uploads without a checksum.
    if builder
        .get_config_value(&AmazonS3ConfigKey::Checksum)
        .is_none()
        && !std::env::var("AWS_REQUEST_CHECKSUM_CALCULATION")
            .is_ok_and(|when| when.eq_ignore_ascii_case("when_required"))
    {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    let encryption = match (place.aws_s3_enable_kms, place.aws_s3_server_side_encryption) {
        (true, _) => [
            ("aws_server_side_encryption", "aws:kms"),
            ("aws_sse_kms_key_id", place.aws_s3_kms_key.as_str()),
        ],
        (false, true) => [("aws_server_side_encryption", "AES256"), ("", "")],
        (false, false) => [("", ""), ("", "")],
    };
    for (key, value) in encryption
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
    {
        let key: AmazonS3ConfigKey = key.parse().map_err(|_| "aws-s3 cannot encrypt objects")?;
        builder = builder.with_config(key, value);
    }
    let endpoint = match has_bucket_in_host {
        true => url.clone(),
        // The client appends it.
        false => url.trim_end_matches(&place.aws_s3_bucket).to_owned(),
    };
    let store = builder
        .with_credentials(provider)
        .with_bucket_name(&place.aws_s3_bucket)
        .with_region(&place.aws_s3_region)
        // Of all that can name a server, this counts: the environment gives
        // credentials only.
        .with_config(AmazonS3ConfigKey::S3Endpoint, endpoint)
        .with_virtual_hosted_style_request(has_bucket_in_host)
        // Not every S3-compatible store has `DeleteObjects`.
        .with_disable_bulk_delete(true)
        .with_client_options(options(&url))
        .with_retry(retry::for_object_store())
        .with_http_connector(transport.clone())
        .build();
    let store = store.map_err(|_| "invalid aws-s3 credentials or settings")?;
    Ok((Arc::new(store), url))
}

/// Where the bucket is, and whether its name is part of the host's.
fn s3_url(place: &AwsS3) -> Result<(String, bool), String> {
    let bucket = &place.aws_s3_bucket;
    let amazon = aws::endpoint("s3", &place.aws_s3_region);
    let given = endpoint("aws_s3_endpoint", &place.aws_s3_endpoint)?;
    let origin = match given {
        Some(origin) => origin,
        None => endpoint("aws_s3_region", &amazon)?.ok_or("aws_s3_region is required")?,
    };
    let origin = without_tls(origin, place.aws_s3_disable_tls);
    // Certificates do not cover buckets with dots; addresses and local names
    // have nothing below them.
    let is_name = origin.host.contains('.') && origin.host.parse::<IpAddr>().is_err();
    let in_host = is_name && !bucket.contains('.') && !place.aws_s3_force_path_style;
    let (scheme, host) = (scheme(&origin), origin.host_header());
    Ok(if in_host {
        (format!("{scheme}://{bucket}.{host}"), true)
    } else {
        (format!("{scheme}://{host}/{bucket}"), false)
    })
}

fn gcs(place: &GoogleGcs, credentials: &Credentials, transport: &Transport) -> Opened {
    let origin = match endpoint("google_endpoint", &place.google_endpoint)? {
        Some(origin) => origin,
        None => endpoint("google_endpoint", "storage.googleapis.com")?.ok_or("no endpoint")?,
    };
    let origin = without_tls(origin, place.google_disable_tls);
    let base = format!("{}://{}", scheme(&origin), origin.host_header());
    let builder = if !origin.secure {
        // A token is good for whoever reads it.
        GoogleCloudStorageBuilder::new()
            .with_service_account_key(NOBODY)
            .with_skip_signature(true)
    } else if let Some(key) = credentials.get("google_service_account_key") {
        GoogleCloudStorageBuilder::new().with_service_account_key(key)
    } else {
        identities::of_google(transport)
    };
    let store = builder
        .with_bucket_name(&place.google_gcs_bucket)
        .with_base_url(&base)
        // Only Google itself has the batch endpoint.
        .with_disable_bulk_delete(true)
        .with_client_options(options(&base))
        .with_retry(retry::for_object_store())
        .with_http_connector(transport.clone())
        .build();
    let store = store.map_err(|_| "invalid google-gcs credentials")?;
    Ok((
        Arc::new(store),
        format!("{base}/{}", place.google_gcs_bucket),
    ))
}

/// An account without a key, for emulators.
const NOBODY: &str =
    r#"{"private_key":"","private_key_id":"","client_email":"","disable_oauth":true}"#;

fn azure(place: &AzureBlob, credentials: &Credentials, transport: &Transport) -> Opened {
    let account = &place.azure_account_name;
    let cloud = place.cloud()?;
    let url = if place.azure_endpoint.is_empty() {
        format!("https://{account}.{}", cloud.suffix)
    } else if place.azure_endpoint.contains("://") {
        place.azure_endpoint.trim_end_matches('/').to_owned()
    } else {
        format!("https://{}", place.azure_endpoint.trim_end_matches('/'))
    };
    let key = credentials.get("azure_account_key");
    let builder = match (place.azure_auth_mode.as_str(), key) {
        ("shared" | "", Some(key)) => MicrosoftAzureBuilder::new().with_access_key(key),
        ("shared", None) => return Err("azure_account_key is required".to_owned()),
        _ if url.starts_with("http://") => {
            let text = "azure_endpoint without TLS needs azure_account_key: tokens are not sent";
            return Err(text.to_owned());
        }
        ("managed", _) => identities::of_azure_machine(&place.azure_client_id, transport),
        _ => identities::of_azure(cloud.authority, transport),
    };
    let store = builder
        .with_account(account)
        .with_container_name(&place.azure_container_name)
        .with_endpoint(url.clone())
        .with_client_options(options(&url))
        .with_retry(retry::for_object_store())
        .with_http_connector(transport.clone())
        .build();
    let store = store.map_err(|_| "invalid azure-blob credentials or settings")?;
    Ok((
        Arc::new(store),
        format!("{url}/{}", place.azure_container_name),
    ))
}

fn options(url: &str) -> ClientOptions {
    ClientOptions::new().with_allow_http(url.starts_with("http://"))
}

fn without_tls(origin: Origin, disabled: bool) -> Origin {
    if !disabled || !origin.secure {
        return origin;
    }
    let port = if origin.port == 443 { 80 } else { origin.port };
    Origin {
        secure: false,
        port,
        ..origin
    }
}

fn scheme(origin: &Origin) -> &'static str {
    if origin.secure { "https" } else { "http" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_part_of_the_host_where_that_can_work() {
        let place = |bucket: &str, endpoint: &str| AwsS3 {
            aws_s3_bucket: bucket.into(),
            aws_s3_region: "eu-west-1".into(),
            aws_s3_endpoint: endpoint.into(),
            ..AwsS3::default()
        };
        for (bucket, endpoint, url) in [
            ("b", "", "https://b.s3.eu-west-1.amazonaws.com"),
            ("b.c", "", "https://s3.eu-west-1.amazonaws.com/b.c"),
            ("b", "minio.example:9000", "https://b.minio.example:9000"),
            ("b", "http://127.0.0.1:9000", "http://127.0.0.1:9000/b"),
            ("b", "https://[::1]:9000/", "https://[::1]:9000/b"),
            ("b", "http://minio", "http://minio/b"),
        ] {
            assert_eq!(s3_url(&place(bucket, endpoint)).unwrap().0, url);
        }
        let chosen = AwsS3 {
            aws_s3_force_path_style: true,
            aws_s3_disable_tls: true,
            ..place("b", "minio.example")
        };
        assert_eq!(s3_url(&chosen).unwrap().0, "http://minio.example/b");
        let china = AwsS3 {
            aws_s3_region: "cn-north-1".into(),
            ..place("b", "")
        };
        assert_eq!(
            s3_url(&china).unwrap().0,
            "https://b.s3.cn-north-1.amazonaws.com.cn"
        );
    }
}
