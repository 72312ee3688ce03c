//! Against doubles of the instance metadata, the token service and the Compute
//! Engine API.

use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::json;

use super::super::tests::{asked, configured, host};
use super::*;
use crate::discovery::tests::{http, server};

fn ok(body: &Value) -> String {
    http("200 OK", "", &body.to_string())
}

fn instances() -> Value {
    let instance = |ip: &str, tag: &str| json!({"tags": {"items": ["other", tag]}, "networkInterfaces": [{"networkIP": ip}]});
    json!({"items": {
        "zones/europe-west1-b": {"instances": [
            instance("10.0.0.1", "holdfast"), instance("10.0.0.2", "web"),
        ]},
        "zones/us-east1-b": {"instances": [instance("10.0.0.3", "holdfast")]},
        "zones/us-east1-c": {},
    }})
}

#[tokio::test]
async fn instances_with_the_tag_are_found_in_the_zones_that_match() {
    let (metadata, mut asked_metadata) = server(vec![
        ok(&json!({"access_token": "t0ken", "token_type": "Bearer"})),
        http("200 OK", "", "the-project\n"),
    ])
    .await;
    let zones = json!({"items": [{"name": "europe-west1-b"}, {"name": "europe-west1-c"}]});
    let (api, mut asked_api) = server(vec![ok(&zones), ok(&instances())]).await;
    let found = configured(
        "provider=gce tag_value=holdfast zone_pattern=europe-.*",
        &[
            ("GCE_METADATA_HOST", &metadata),
            (
                "CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE",
                &format!("http://{api}/compute/v1/"),
            ),
        ],
    );
    let hosts = found.hosts().await.expect("an instance");
    assert_eq!(hosts, [host("10.0.0.1", None)]);
    let request = asked_metadata.recv().await.expect("a request");
    assert!(request.contains("metadata-flavor: Google"));
    let request = asked_api.recv().await.expect("a request");
    assert!(
        request.starts_with(
            "GET /compute/v1/projects/the-project/zones?filter=name%20eq%20europe-.%2A&"
        )
    );
    assert!(request.contains("authorization: Bearer t0ken"));
    let request = asked_api.recv().await.expect("another");
    assert!(request.starts_with("GET /compute/v1/projects/the-project/aggregated/instances?"));
}

#[tokio::test]
async fn key_of_a_service_account_signs_for_a_token() {
    let key = KeyPair::generate(KeySize::Rsa2048).expect("a key");
    let der = key.as_der().expect("encodes");
    let pem = format!(
        "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n",
        STANDARD.encode(der.as_ref())
    );
    let (tokens, mut asked_tokens) = server(vec![ok(&json!({"access_token": "t0ken"}))]).await;
    let (api, _requests) = server(vec![ok(&instances())]).await;
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("account.json");
    let account = json!({
        "type": "service_account", "client_email": "h@p.example", "private_key": pem,
        "token_uri": format!("http://{tokens}/token"),
    });
    std::fs::write(&file, account.to_string()).expect("written");
    let text = format!(
        "provider=gce project_name=p tag_value=holdfast credentials_file={}",
        file.display()
    );
    let api = format!("http://{api}/");
    let variables = [("CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE", api.as_str())];
    let hosts = configured(&text, &variables)
        .hosts()
        .await
        .expect("instances");
    assert_eq!(hosts, [host("10.0.0.1", None), host("10.0.0.3", None)]);

    let request = asked_tokens.recv().await.expect("a request");
    assert!(request.starts_with("POST /token HTTP/1.1"));
    let (_, assertion) = request.split_once("&assertion=").expect("an assertion");
    let (signed, signature) = assertion.rsplit_once('.').expect("three parts");
    let signature = URL_SAFE_NO_PAD.decode(signature).expect("base64");
    let public = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, key.public_key());
    public
        .verify(signed.as_bytes(), &signature)
        .expect("its signature");
    let (_, claims) = signed.split_once('.').expect("two parts");
    let claims = URL_SAFE_NO_PAD.decode(claims).expect("base64");
    let claims: Value = serde_json::from_slice(&claims).expect("JSON");
    assert_eq!(claims["iss"], "h@p.example");
    assert_eq!(claims["aud"], format!("http://{tokens}/token"));

    let refused = asked(&text, &variables).expect_err("anybody would read files");
    assert_eq!(
        refused.to_string(),
        "discover-gce: credentials_file in a request is not allowed: set it in the \
         configuration file"
    );
}

#[tokio::test]
async fn file_that_is_no_key_is_not_quoted() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("account.json");
    std::fs::write(&file, r#"{"private_key": "s3cret"}"#).expect("written");
    let text = format!(
        "provider=gce project_name=p tag_value=t credentials_file={}",
        file.display()
    );
    let error = configured(&text, &[])
        .hosts()
        .await
        .expect_err("no key")
        .to_string();
    assert!(error.ends_with("not a JSON service account key"));
    assert!(!error.contains("s3cret"));
}
