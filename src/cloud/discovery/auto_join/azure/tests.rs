//! Against doubles of the sign-in, the instance metadata and the resource
//! manager.

use serde_json::json;

use super::super::tests::{asked, configured, host};
use super::*;
use crate::discovery::tests::{http, server};

fn ok(body: &Value) -> String {
    http("200 OK", "", &body.to_string())
}

fn interface(ip: &str, tag: &str) -> Value {
    json!({
        "tags": {"role": tag},
        "properties": {"ipConfigurations": [{"properties": {"privateIPAddress": ip}}]},
    })
}

#[tokio::test]
async fn interfaces_with_the_tag_are_found_with_a_secret() {
    let (sign_in, mut signed_in) = server(vec![ok(&json!({"access_token": "t0ken"}))]).await;
    let page = json!({
        "value": [interface("10.0.0.1", "holdfast"), interface("10.0.0.2", "web")],
        "nextLink": "",
    });
    let (manager, mut asked_manager) = server(vec![ok(&page)]).await;
    let found = asked(
        "provider=azure tenant_id=t client_id=c secret_access_key='s3cret==' \
         subscription_id=sub/../x tag_name=role tag_value=holdfast",
        &[
            ("AZURE_AUTHORITY_HOST", &format!("http://{sign_in}/")),
            ("AZURE_RESOURCE_MANAGER_URL", &format!("http://{manager}/")),
        ],
    );
    let hosts = found.expect("all its own").hosts().await.expect("found");
    assert_eq!(hosts, [host("10.0.0.1", None)]);
    let request = signed_in.recv().await.expect("a request");
    assert!(request.starts_with("POST /t/oauth2/v2.0/token "));
    assert!(request.contains("&client_secret=s3cret%3D%3D&scope="));
    let request = asked_manager.recv().await.expect("a request");
    assert!(request.starts_with(
        "GET /subscriptions/sub%2F..%2Fx/providers/Microsoft.Network/networkInterfaces?"
    ));
    assert!(request.contains("authorization: Bearer t0ken"));
}

#[tokio::test]
async fn scale_set_is_found_as_the_machine_and_its_token_goes_to_nobody_else() {
    let (identity, mut asked_identity) = server(vec![
        ok(&json!({"access_token": "t0ken"})),
        ok(&json!({"access_token": "t0ken"})),
    ])
    .await;
    let (thief, mut stolen) = server(vec![ok(&json!({"value": []}))]).await;
    let page = |next: &str| ok(&json!({"value": [interface("10.0.0.1", "")], "nextLink": next}));
    let elsewhere = format!("http://{thief}/subscriptions/s");
    let (manager, _requests) = server(vec![page(""), page(&elsewhere)]).await;
    let (identity, manager) = (format!("http://{identity}"), format!("http://{manager}"));
    let found = configured(
        "provider=azure subscription_id=s resource_group=g vm_scale_set=v",
        &[
            ("AZURE_POD_IDENTITY_AUTHORITY_HOST", &identity),
            ("AZURE_RESOURCE_MANAGER_URL", &manager),
        ],
    );
    let hosts = found.hosts().await.expect("found");
    assert_eq!(hosts, [host("10.0.0.1", None)]);
    let request = asked_identity.recv().await.expect("a request");
    assert!(request.contains("metadata: true"));
    let error = found.hosts().await.expect_err("sent elsewhere");
    assert_eq!(
        error.to_string(),
        "the Azure resource manager: unexpected response"
    );
    assert!(stolen.try_recv().is_err());
}

#[test]
fn secret_of_this_machine_goes_to_its_own_tenant() {
    let secret = [
        ("ARM_CLIENT_SECRET", "s3cret"),
        ("ARM_SUBSCRIPTION_ID", "s"),
    ];
    let tag = "provider=azure tag_name=a tag_value=b";
    let error = asked(&format!("{tag} tenant_id=evil client_id=c"), &secret);
    assert_eq!(
        error.expect_err("another tenant").to_string(),
        "discover-azure: tenant_id in a request also requires secret_access_key"
    );
    configured(&format!("{tag} tenant_id=own client_id=c"), &secret);
    let unclear = asked("provider=azure tag_name=a resource_group=b", &secret);
    assert!(unclear.is_err());
}

#[tokio::test]
async fn workload_identity_signs_in_with_the_token_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "of-the-pod\n").unwrap();
    let page = json!({"value": [interface("10.0.0.1", "a")]});
    let (double, mut requests) =
        server(vec![ok(&json!({"access_token": "t0ken"})), ok(&page)]).await;
    let url = format!("http://{double}");
    let variables = [
        ("AZURE_FEDERATED_TOKEN_FILE", file.path().to_str().unwrap()),
        ("AZURE_TENANT_ID", "t"),
        ("AZURE_CLIENT_ID", "c"),
        ("AZURE_AUTHORITY_HOST", &url),
        ("AZURE_POD_IDENTITY_AUTHORITY_HOST", &url),
        ("AZURE_RESOURCE_MANAGER_URL", &url),
    ];
    let text = "provider=azure subscription_id=s tag_name=role tag_value=a";
    let hosts = asked(text, &variables).unwrap().hosts().await.unwrap();
    assert_eq!(hosts, [host("10.0.0.1", None)]);
    let request = requests.recv().await.unwrap();
    assert!(request.starts_with("POST /t/oauth2/v2.0/token "));
    assert!(request.contains("jwt-bearer&client_assertion=of-the-pod&"));
    assert!(asked(&format!("{text} tenant_id=other"), &variables).is_err());
}
