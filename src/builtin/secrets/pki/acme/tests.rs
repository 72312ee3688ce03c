use std::collections::BTreeSet;
use std::time::Duration;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use proptest::prelude::*;
use serde_json::{Value, json};
use x509_cert::ext::pkix::SubjectAltName;

use super::network::Network;
use super::order::Identifier;
use super::probe::origin_of;
use super::{EXPIRY, limits, nonce, to_base64url};
use crate::crypto::from_pem;
use crate::crypto::x509::Certificate;
use crate::logical::testing::TestMount;
use crate::logical::{Method, Output, Rollback, Step, object};
use crate::secrets::pki::{BACKEND, tidy};
use crate::stored::unix_seconds;

const BASE: &str = "https://bao.test/v1/pki/";
const DAY: Duration = Duration::from_secs(86_400);

/// A mount that serves ACME, and one client of it. No test validates a challenge.
struct Acme {
    mount: TestMount,
    key: Ed25519KeyPair,
    kid: Option<String>,
}

impl Acme {
    async fn new() -> Self {
        let mut mount = TestMount::new(&BACKEND);
        for (path, body) in [
            (
                "root/generate/internal",
                json!({"common_name": "Root", "key_type": "ec", "ttl": "700h"}),
            ),
            ("config/cluster", json!({"path": BASE})),
            ("config/acme", json!({"enabled": true})),
        ] {
            mount.write(path, body).await.expect(path);
        }
        let key = Ed25519KeyPair::generate().unwrap();
        let mut acme = Self {
            mount,
            key,
            kid: None,
        };
        acme.register().await;
        acme
    }

    async fn register(&mut self) {
        (self.key, self.kid) = (Ed25519KeyPair::generate().unwrap(), None);
        assert_eq!(
            self.post("acme/new-account", json!({})).await["status"],
            "valid"
        );
        self.kid = Some(self.header("location"));
    }

    fn header(&self, name: &str) -> String {
        let found = self.mount.headers.iter().find(|it| it.0 == name);
        found.expect(name).1.clone()
    }

    async fn signed(&mut self, path: &str, payload: &Value) -> Value {
        self.mount.read("acme/new-nonce").await.unwrap();
        let mut header = json!({"alg": "EdDSA", "nonce": self.header("replay-nonce"), "url": format!("{BASE}{path}")});
        match &self.kid {
            Some(kid) => header["kid"] = json!(kid),
            None => {
                header["jwk"] = json!({"kty": "OKP", "crv": "Ed25519", "x": to_base64url(self.key.public_key())})
            }
        }
        let payload = if payload.is_null() {
            String::new()
        } else {
            payload.to_string()
        };
        let [protected, payload] = [header.to_string(), payload].map(to_base64url);
        let signature = to_base64url(self.key.sign(format!("{protected}.{payload}").as_bytes()));
        json!({"protected": protected, "payload": payload, "signature": signature})
    }

    /// The response as JSON, or else as a string.
    async fn send(&mut self, path: &str, body: Value) -> Value {
        let Ok(Output::Raw(raw)) = self.mount.request(Method::Update, path, body).await else {
            panic!("{path} has not responded as ACME does");
        };
        serde_json::from_slice(&raw.body)
            .unwrap_or_else(|_| json!(String::from_utf8_lossy(&raw.body)))
    }

    async fn post(&mut self, url: &str, payload: Value) -> Value {
        let path = url.trim_start_matches(BASE);
        let body = self.signed(path, &payload).await;
        self.send(path, body).await
    }

    async fn order(&mut self, count: usize) -> Value {
        let name = |number| json!({"type": "dns", "value": format!("h{number}.test")});
        let identifiers = Value::from_iter((0..count).map(name));
        self.post("acme/new-order", json!({"identifiers": identifiers}))
            .await
    }

    /// An order for `h0.test` that is ready. Returns its `finalize` path.
    async fn validated_order(&mut self) -> String {
        let order = self.order(1).await;
        for (_, entry) in
            (self.mount.entries.iter_mut()).filter(|it| it.0.contains("/authorizations/"))
        {
            *entry = String::from_utf8_lossy(entry)
                .replace("pending", "valid")
                .into();
        }
        order["finalize"].as_str().unwrap().replace(BASE, "")
    }

    async fn csr(&mut self, mut fields: Value) -> Value {
        fields["key_type"] = "ec".into();
        let made = self
            .mount
            .write("intermediate/generate/internal", fields)
            .await;
        let text = made.unwrap().data.unwrap()["csr"].take();
        json!({"csr": to_base64url(&from_pem(text.as_str().unwrap()).unwrap()[0].1)})
    }

    async fn certify(&mut self) {
        let (path, csr) = (
            self.validated_order().await,
            self.csr(json!({"common_name": "h0.test"})).await,
        );
        assert_eq!(self.post(&path, csr).await["status"], "valid");
    }

    async fn tidy(&mut self) {
        self.mount
            .write("tidy", json!({"tidy_acme": true}))
            .await
            .unwrap();
        self.mount.run((tidy::PERIODIC.start)()).await.unwrap();
    }

    fn count(&self, part: &str) -> usize {
        self.mount
            .entries
            .keys()
            .filter(|it| it.contains(part))
            .count()
    }
}

fn problem(response: &Value) -> &str {
    let urn = response["type"].as_str().unwrap_or_default();
    urn.trim_start_matches("urn:ietf:params:acme:error:")
}

#[tokio::test]
async fn guard_yields_no_link_local_or_metadata_address() {
    let mut network = Network::default();
    for host in [
        "169.254.169.254",
        "169.254.0.1",
        "::ffff:169.254.169.254",
        "64:ff9b::a9fe:a9fe",
        "fe80::1",
        "febf::1",
        "fd00:ec2::254",
        "100.100.100.200",
        "0.0.0.0",
        "::",
        "224.0.0.1",
    ] {
        assert!(
            network
                .destinations(host)
                .await
                .unwrap_err()
                .detail
                .contains("link-local"),
            "{host}"
        );
    }
    for host in [
        "127.0.0.1",
        "10.0.0.1",
        "169.255.0.1",
        "fd00::1",
        "64:ff9b::a00:1",
    ] {
        assert_eq!(network.destinations(host).await.unwrap().len(), 1, "{host}");
    }
    network.permitted = ["10.0.0.0/8", "169.254.0.0/16"]
        .map(|it| it.parse().unwrap())
        .into();
    network.excluded = vec!["10.1.0.0/16".parse().unwrap()];
    for (host, is_allowed) in [
        ("10.0.0.1", true),
        ("::ffff:10.1.0.1", false),
        ("127.0.0.1", false),
        ("169.254.0.1", false),
    ] {
        assert_eq!(
            network.destinations(host).await.is_ok(),
            is_allowed,
            "{host}"
        );
    }
}

#[test]
fn redirect_leads_only_to_web_ports() {
    for (url, host) in [
        ("http://a.test/x", Some("a.test")),
        ("https://[::1]:80/", Some("::1")),
        ("http://0xa9.0xfe.1/", Some("169.254.0.1")),
        ("http://a.test:8200/", None),
        ("http://user@a.test/", None),
        ("ftp://a.test:80/", None),
        ("file:///etc/passwd", None),
    ] {
        let origin = origin_of(&url.parse().unwrap()).ok();
        assert_eq!(origin.as_ref().map(|it| &*it.host), host, "{url}");
    }
}

#[test]
fn identifier_is_a_plain_name_or_address() {
    for (kind, text, name) in [
        ("dns", "*.A.test", Some("*.a.test")),
        ("dns", "xn--bcher-kva.test", Some("xn--bcher-kva.test")),
        ("ip", "2001:DB8:0::1", Some("2001:db8::1")),
        ("dns", "a.test,b.test", None),
        ("dns", "me@a.test", None),
        ("dns", "a.*.test", None),
        ("dns", "a.test.", None),
        ("dns", "bücher.test", None),
        ("dns", "10.0.0.1", None),
        ("dns", "0xa9fea9fe", None),
        ("ip", "::ffff:10.0.0.1", None),
        ("email", "me@a.test", None),
    ] {
        assert_eq!(
            Identifier::parse(kind, text)
                .ok()
                .map(|it| it.name())
                .as_deref(),
            name,
            "{text}"
        );
    }
}

#[tokio::test]
async fn certificate_has_only_what_was_validated() {
    let mut acme = Acme::new().await;
    let path = acme.validated_order().await;
    for further in [
        json!({"alt_names": "other.test"}),
        json!({"alt_names": "me@h0.test"}),
        json!({"uri_sans": "spiffe://h0.test/admin"}),
        json!({"ip_sans": "10.0.0.1"}),
        json!({"common_name": "other.test", "alt_names": "h0.test", "exclude_cn_from_sans": true}),
    ] {
        let mut fields = object(json!({"common_name": "h0.test"}));
        fields.extend(object(further));
        let csr = acme.csr(fields.into()).await;
        assert_eq!(problem(&acme.post(&path, csr).await), "badCSR");
    }
    let fields = json!({"common_name": "h0.test", "organization": "Admins", "user_ids": "root", "add_basic_constraints": true});
    let csr = acme.csr(fields).await;
    // The signature does not cover the fields beside the JWS.
    let mut body = object(acme.signed(&path, &csr).await);
    body.extend(object(
        json!({"alt_names": "other.test", "other_sans": "1.2.3;UTF8:a", "ttl": "600h"}),
    ));
    let url = acme.send(&path, body.into()).await["certificate"].take();
    let chain = acme.post(url.as_str().unwrap(), Value::Null).await;
    let leaf = Certificate::all_in(chain.as_str().unwrap())
        .unwrap()
        .remove(0);
    assert_eq!(leaf.tbs.subject.to_string(), "CN=h0.test");
    assert_eq!(leaf.extension::<SubjectAltName>().unwrap().0.len(), 1);
    assert_eq!(
        unix_seconds(leaf.not_after()),
        unix_seconds(acme.mount.now) + 3600
    );
    assert!(!leaf.is_ca());
}

#[tokio::test]
async fn new_clients_cannot_use_up_the_orders_of_an_established_account() {
    let mut acme = Acme::new().await;
    acme.certify().await;
    let (key, kid) = (acme.key.to_pkcs8v1().unwrap(), acme.kid.clone());
    acme.register().await;
    let hour = unix_seconds(acme.mount.now) / 3600;
    let usage = json!({"hour": hour, "count": limits::HOURLY_MAX - 100});
    acme.mount.entries.insert(
        "acme/limits/identifiers".to_owned(),
        usage.to_string().into(),
    );
    assert_eq!(problem(&acme.order(101).await), "malformed");
    assert_eq!(acme.order(100).await["status"], "pending");
    assert_eq!(problem(&acme.order(1).await), "rateLimited");
    let (newcomer, newcomer_kid) = (
        std::mem::replace(
            &mut acme.key,
            Ed25519KeyPair::from_pkcs8(key.as_ref()).unwrap(),
        ),
        std::mem::replace(&mut acme.kid, kid),
    );
    assert_eq!(acme.order(1).await["status"], "pending");
    (acme.key, acme.kid) = (newcomer, newcomer_kid);
    acme.mount.now += Duration::from_secs(3600);
    assert_eq!(acme.order(1).await["status"], "pending");
}

#[tokio::test]
async fn one_account_cannot_fill_the_queue_of_validations() {
    let mut acme = Acme::new().await;
    for count in [limits::QUEUED_PER_ACCOUNT_MAX + 1, 1] {
        let mut outcomes = Vec::new();
        for _ in 0..count {
            let url = acme.order(1).await["authorizations"][0].take();
            let url = url.as_str().unwrap().replace("authorization", "challenge") + "/dns-01";
            outcomes.push(problem(&acme.post(&url, json!({})).await).to_owned());
        }
        outcomes.dedup();
        assert_eq!(outcomes, ["dns-01", "rateLimited"][..count.min(2)]);
        acme.register().await;
    }
}

#[tokio::test]
async fn orders_expire_by_themselves_and_accounts_only_when_tidied() {
    let mut acme = Acme::new().await;
    acme.certify().await;
    for _ in 0..5 {
        acme.order(100).await;
    }
    for (days, orders) in [(0, 6), (2, 1), (2, 0), (100, 0)] {
        acme.mount.now += days * DAY;
        acme.mount.run((EXPIRY.start)()).await.unwrap();
        assert_eq!(acme.count("/orders/"), orders);
    }
    assert_eq!(acme.count("acme/accounts/"), 1);
    let (url, snapshot) = (acme.kid.clone().unwrap(), acme.mount.storage());
    assert_eq!(acme.post(&url, Value::Null).await["status"], "valid");
    for expected in ["unauthorized", "accountDoesNotExist"] {
        acme.tidy().await;
        assert_eq!(problem(&acme.post(&url, Value::Null).await), expected);
        acme.mount.now += 31 * DAY;
    }
    assert_eq!(acme.count("acme/account"), 0);
    let mut rollback = Rollback::new(acme.mount.storage(), snapshot);
    super::keep_accounts(&mut rollback).await.unwrap();
    assert_eq!(rollback.undone[0].effect, "the deleted account works again");
}

#[tokio::test]
async fn nonce_is_refused_when_used_expired_or_made_up() {
    let mut acme = Acme::new().await;
    let body = acme.signed("acme/new-order", &json!({})).await;
    for expected in ["malformed", "badNonce"] {
        assert_eq!(
            problem(&acme.send("acme/new-order", body.clone()).await),
            expected
        );
    }
    let (late, foreign) = (
        acme.signed("acme/orders", &Value::Null).await,
        acme.signed("acme/orders", &Value::Null).await,
    );
    acme.mount.now += Duration::from_secs(601);
    assert_eq!(problem(&acme.send("acme/orders", late).await), "badNonce");
    acme.mount.now -= Duration::from_secs(601);
    acme.mount.entries.remove(nonce::KEY);
    assert_eq!(
        problem(&acme.send("acme/orders", foreign).await),
        "badNonce"
    );
}

proptest! {
    /// All of these fall into one bucket, which overflows. A step is a pause, and the age of a nonce.
    #[test]
    fn no_nonce_is_redeemed_twice_and_a_new_one_always_is(
        steps in prop::collection::vec((0..30_u64, 0..40_u64), 1..150),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (mut mount, mut used) = (TestMount::new(&BACKEND), BTreeSet::new());
        mount.now = std::time::UNIX_EPOCH + 20_000 * DAY;
        for (pause, age) in steps {
            mount.now += Duration::from_secs(pause);
            let id = u128::from(1000 * (unix_seconds(mount.now) - age)) << 64;
            let is_newest = used.last().is_none_or(|last| *last < id);
            let redeem = Step::transaction(async move |storage: std::sync::Arc<dyn crate::logical::Storage>, now| {
                let outcome = nonce::redeem(&*storage, id, now).await;
                outcome.map(|()| Vec::new()).or_else(|_| crate::logical::bad("refused"))
            });
            match runtime.block_on(mount.run(redeem)) {
                Ok(()) => prop_assert!(used.insert(id)),
                Err(_) => prop_assert!(!is_newest),
            }
            prop_assert!(mount.entries.values().all(|it| it.len() <= 33 * 16));
        }
    }
}
