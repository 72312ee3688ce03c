//! Against doubles of the instance metadata and of the EC2 API.

use super::super::tests::{asked, configured, host};
use super::*;
use crate::discovery::tests::{http, server};

const KEYS: &str = r#"{"AccessKeyId": "ASIA1", "SecretAccessKey": "s3cret", "Token": "t0ken",
    "Expiration": "2999-01-01T00:00:00Z"}"#;

const PAGE: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<DescribeInstancesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
  <requestId>r</requestId>
  <reservationSet><item><instancesSet>
    <item>
      <instanceId>i-1</instanceId>
      <privateIpAddress>10.0.0.1</privateIpAddress>
      <ipAddress>203.0.113.1</ipAddress>
      <networkInterfaceSet><item>
        <privateIpAddress>10.0.0.1</privateIpAddress>
        <ipv6AddressesSet><item><ipv6Address>2001:db8::1</ipv6Address></item></ipv6AddressesSet>
      </item></networkInterfaceSet>
    </item>
    <item><instanceId>i-2</instanceId><privateIpAddress>10.0.0.2</privateIpAddress></item>
  </instancesSet></item></reservationSet>
  NEXT
</DescribeInstancesResponse>"#;

#[test]
fn each_kind_of_address_is_read_from_its_own_place() {
    let page = Page::parse(PAGE.as_bytes()).expect("an answer");
    assert_eq!(page.of(AddressKind::PrivateV4), ["10.0.0.1", "10.0.0.2"]);
    assert_eq!(page.of(AddressKind::PublicV4), ["203.0.113.1"]);
    assert_eq!(page.of(AddressKind::PublicV6), ["2001:db8::1"]);
    assert_eq!(page.next, "");
    for nonsense in ["<a><b></a>", "<a>", &"<a>".repeat(100), "{}\u{0}<"] {
        assert_eq!(Page::parse(nonsense.as_bytes()), None, "{nonsense}");
    }
}

#[tokio::test]
async fn role_of_the_instance_signs_and_all_pages_are_read() {
    let ok = |body: &str| http("200 OK", "", body);
    let (metadata, mut asked_metadata) = server(vec![
        ok("session1"),
        ok("eu-west-1"),
        ok("session2"),
        ok("holdfast-role"),
        ok(KEYS),
    ])
    .await;
    let pages = ["<nextToken>more</nextToken>", ""].map(|next| ok(&PAGE.replace("NEXT", next)));
    let (api, mut asked_api) = server(pages.into()).await;
    let found = configured(
        "provider=aws tag_key=role tag_value='the vault'",
        &[
            (
                "AWS_EC2_METADATA_SERVICE_ENDPOINT",
                &format!("http://{metadata}"),
            ),
            ("AWS_ENDPOINT_URL", &format!("http://{api}")),
        ],
    );
    let hosts = found.hosts().await.expect("instances");
    assert_eq!(hosts, [host("10.0.0.1", None), host("10.0.0.2", None)]);

    let mut lines = Vec::new();
    while let Ok(request) = asked_metadata.try_recv() {
        let has_session = request.contains("x-aws-ec2-metadata-token: session");
        lines.push((
            request.lines().next().expect("a line").to_owned(),
            has_session,
        ));
    }
    let line = |line: &str| format!("{line} HTTP/1.1");
    let folder = "GET /latest/meta-data";
    let role = "iam/security-credentials/";
    assert_eq!(
        lines,
        [
            (line("PUT /latest/api/token"), false),
            (line(&format!("{folder}/placement/region")), true),
            (line("PUT /latest/api/token"), false),
            (line(&format!("{folder}/{role}")), true),
            (line(&format!("{folder}/{role}holdfast-role")), true),
        ]
    );
    let first = asked_api.recv().await.expect("a request");
    assert!(first.contains("Credential=ASIA1/") && first.contains("/eu-west-1/ec2/aws4_request"));
    assert!(first.contains("x-amz-security-token: t0ken"));
    assert!(first.contains("Filter.1.Name=tag%3Arole&Filter.1.Value.1=the%20vault"));
    let second = asked_api.recv().await.expect("another");
    assert!(second.ends_with("&NextToken=more"), "{second}");
}

#[tokio::test]
async fn refusal_is_told_by_its_code_alone() {
    let refusal = "<Response><Errors><Error><Code>AuthFailure</Code>\
                   <Message>not s3cret</Message></Error></Errors></Response>";
    let (api, _requests) = server(vec![http("401 Unauthorized", "", refusal)]).await;
    let text = "provider=aws region=eu-west-1 tag_key=a tag_value=b \
                access_key_id=AKIA1 secret_access_key=s3cret";
    let found = asked(&format!("{text} endpoint=http://{api}"), &[]).expect("its own keys");
    let error = found.hosts().await.expect_err("refused").to_string();
    assert_eq!(error, "the EC2 API: status 401 AuthFailure");
}

#[test]
fn keys_of_this_machine_go_only_where_this_machine_says() {
    let tag = "provider=aws tag_key=a tag_value=b";
    for (text, reason) in [
        (
            "endpoint=https://evil.example",
            "discover-aws: endpoint in a request also requires access_key_id and \
             secret_access_key",
        ),
        (
            "region=evil.example/x",
            "discover-aws: region must be the name of a region, as in eu-west-1",
        ),
        (
            "access_key_id=AKIA1",
            "discover-aws: secret_access_key is missing",
        ),
        (
            "region=s3-us-west-2",
            "discover-aws: region must be the name of a region, as in eu-west-1",
        ),
        ("service=ecs", "discover-aws: service must be ec2"),
    ] {
        let error = asked(&format!("{tag} {text}"), &[]).expect_err(text);
        assert_eq!(error.to_string(), reason);
    }
    configured(&format!("{tag} endpoint=https://ec2.internal"), &[]);
}

#[test]
fn each_partition_has_its_own_domain() {
    for (region, domain) in [
        ("us-gov-west-1", "amazonaws.com"),
        ("cn-north-1", "amazonaws.com.cn"),
        ("eusc-de-east-1", "amazonaws.eu"),
        ("us-iso-east-1", "c2s.ic.gov"),
        ("us-isob-east-1", "sc2s.sgov.gov"),
        ("us-isof-south-1", "csp.hci.ic.gov"),
        ("eu-isoe-west-1", "cloud.adc-e.uk"),
    ] {
        assert!(is_aws_region(region));
        assert_eq!(
            aws::endpoint("kms", region),
            format!("https://kms.{region}.{domain}")
        );
    }
}

/// The request that EC2 receives, or the error. The metadata service refuses.
async fn signed(keys: &str, variables: &[(&str, &str)]) -> Result<String, String> {
    let (api, mut requests) = server(vec![http("200 OK", "", PAGE)]).await;
    let (other, _requests) = server(vec![http("403 Forbidden", "", "")]).await;
    let (api, other) = (format!("http://{api}"), format!("http://{other}"));
    let doubles = [
        ("AWS_ENDPOINT_URL_EC2", api.as_str()),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &other),
        ("AWS_ENDPOINT_URL_STS", &other),
    ];
    let text = format!("provider=aws tag_key=a tag_value=b {keys}");
    let found = asked(&text, &[&doubles, variables].concat()).unwrap();
    found.hosts().await.map_err(|error| error.to_string())?;
    Ok(requests.recv().await.unwrap())
}

#[tokio::test]
async fn profile_supplies_keys_and_region_or_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join(".aws");
    std::fs::create_dir(&folder).unwrap();
    let config =
        "[profile a]\nregion = eu-north-1 # near\n[profile b]\nrole_arn=r\nsource_profile=a";
    let keys = "[default]\naws_access_key_id=D\naws_secret_access_key=s\n\
                [a]\r\naws_access_key_id = A\r\naws_secret_access_key = s=\r\n";
    std::fs::write(folder.join("config"), config).unwrap();
    std::fs::write(folder.join("credentials"), keys).unwrap();
    for (profile, keys, expected) in [
        ("", "region=eu-west-1", "Credential=D/"),
        ("a", "", "Credential=A/"),
        ("a", "", "/eu-north-1/ec2/"),
        ("b", "region=eu-west-1", "unsupported AWS profile"),
        ("c", "region=eu-west-1", "AWS_PROFILE is not in"),
    ] {
        let variables = [
            ("HOME", home.path().to_str().unwrap()),
            ("AWS_PROFILE", profile),
        ];
        let (Ok(text) | Err(text)) = signed(keys, &variables).await;
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn container_endpoint_supplies_keys_within_a_size_limit() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "of-the-pod").unwrap();
    for token in [
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "of-the-pod"),
        (
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            file.path().to_str().unwrap(),
        ),
    ] {
        let bodies = [KEYS, &" ".repeat(65 << 10)];
        let (agent, mut requests) =
            server(bodies.map(|body| http("200 OK", "", body)).into()).await;
        let url = format!("http://{agent}/keys");
        let variables = [token, ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &url)];
        let request = signed("region=eu-west-1", &variables).await.unwrap();
        assert!(request.contains("Credential=ASIA1/"));
        assert!(
            requests
                .recv()
                .await
                .unwrap()
                .contains("authorization: of-the-pod")
        );
        let error = signed("region=eu-west-1", &variables).await.unwrap_err();
        assert!(error.contains("too large"), "{error}");
    }
}

#[tokio::test]
async fn inline_keys_are_validated_and_never_mixed_with_the_nodes() {
    let keys = "region=eu-west-1 secret_access_key=s access_key_id=A";
    let request = signed(keys, &[("AWS_SESSION_TOKEN", "of-the-node")]).await;
    assert!(!request.unwrap().contains("of-the-node"));
    for (more, expected) in [
        ("\u{1}", "malformed keys"),
        (" session_token=\u{7f}", "malformed keys"),
        (" endpoint=http://127.0.0.999", "cannot sign"),
    ] {
        let error = signed(&format!("{keys}{more}"), &[]).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
