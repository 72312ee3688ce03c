use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::*;
use crate::disk::AppendMode;
use crate::raft::ReadMode;

pub(super) fn nothing(_: &str) -> Option<String> {
    None
}

struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a folder"))
    }

    fn write(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let path = self.0.path().join(name);
        fs::write(&path, text).expect("written");
        path
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

pub(super) fn load_text(name: &str, text: &str) -> Result<Config, ConfigError> {
    let folder = Folder::new();
    let file = folder.write(name, text);
    load(&[file], &nothing, None)
}

const MINIMAL: &str = r#"
storage "raft" {
  path = "/data"
}
listener "tcp" {
  tls_disable = true
}
api_addr = "http://127.0.0.1:8200"
"#;

#[test]
fn load_minimal_derives_the_rest() {
    let config = load_text("a.hcl", MINIMAL).expect("enough");
    assert_eq!(config.storage.path, Some(PathBuf::from("/data")));
    assert_eq!(config.storage.node_id, None);
    assert_eq!(config.api_addr, "http://127.0.0.1:8200");
    assert_eq!(config.cluster_addr.to_string(), "127.0.0.1:8201");
    assert_eq!(config.cluster_listen.to_string(), "127.0.0.1:8201");
    assert_eq!((config.log_level, config.disable_mlock), ("info", false));
    assert!(config.warnings.is_empty());
}

#[test]
fn load_full_hcl() {
    let config = load_text(
        "a.hcl",
        r#"
        storage "raft" {
          path = "/data"
          node_id = "node1"
          performance_multiplier = 1
          trailing_logs = 5000
          snapshot_threshold = "4096"
          wal_io = "mmap"
          read_mode = "lease"
          clock_drift_permille = 50
          snapshot_bytes_per_second = 104857600
          max_entry_size = 1048576
          retry_join { leader_api_addr = "https://a:8200"
                       leader_ca_cert_file = "/ca.pem" }
          retry_join { leader_api_addr = "http://b:8200" }
          retry_join_as_non_voter = "true"
          bootstrap_expect = 3
          autopilot_redundancy_zone = "eu west 1"
          autopilot_upgrade_version = "1.11.0-release.2"
          autopilot { cleanup_dead_servers = true
                      min_quorum = 3
                      server_stabilization_time = "5s" }
        }
        listener "tcp" {
          address = "[::]:8300"
          cluster_address = "[::]:8301"
          tls_cert_file = "/c.pem"
          tls_key_file = "/k.pem"
          tls_min_version = "tls13"
          max_request_size = 1000
          http_read_header_timeout = "2s"
          telemetry { unauthenticated_metrics_access = true }
        }
        listener "tcp" { address = "127.0.0.1:8400" tls_disable = 1
                         disable_unauthed_generate_root_endpoints = false }
        api_addr = "https://n1.example:8300/"
        cluster_addr = "https://n1.example:8301"
        cluster_name = "c"
        disable_mlock = true
        log_level = "WARN"
        log_format = "json"
        ui = true
        pid_file = "/run/x.pid"
        default_lease_ttl = "30m"
        max_lease_ttl = 3600
        telemetry { disable_hostname = true }
        "#,
    )
    .expect("valid");
    assert_eq!(config.storage.retry_join.len(), 2);
    assert_eq!(config.storage.snapshot_threshold, Some(4096));
    assert_eq!(config.storage.wal_io, AppendMode::Mapped);
    assert_eq!(config.storage.snapshot_bytes_per_second, Some(100 << 20));
    let drift_permille = 50;
    assert_eq!(config.storage.read_mode, ReadMode::Lease { drift_permille });
    assert!(config.storage.retry_join_as_non_voter);
    assert_eq!(config.storage.bootstrap_expect, 3);
    assert_eq!(config.storage.autopilot.min_quorum, Some(3));
    assert_eq!(config.storage.autopilot_redundancy_zone, "eu west 1");
    let version = "1.11.0-release.2";
    assert_eq!(config.storage.autopilot_upgrade_version, version);
    assert_eq!(config.listeners.len(), 2);
    let first = &config.listeners[0];
    assert_eq!(first.limits.body_bytes_max, 1000);
    assert_eq!(first.limits.head_time_max, Duration::from_secs(2));
    assert_eq!(
        first.tls.as_ref().map(|tls| tls.version_min),
        Some(TlsVersion::Tls13)
    );
    assert!(config.listeners[1].tls.is_none());
    let open = config.listeners.iter().map(|one| one.open_root_generation);
    assert_eq!(open.collect::<Vec<_>>(), [false, true]);
    let open = config.listeners.iter().map(|one| one.metrics.is_open);
    assert_eq!(open.collect::<Vec<_>>(), [true, false]);
    assert_eq!(config.api_addr, "https://n1.example:8300");
    assert_eq!(config.cluster_addr.to_string(), "n1.example:8301");
    assert_eq!(config.cluster_listen.to_string(), "[::]:8301");
    assert_eq!(
        (config.log_level, config.log_format),
        ("warn", LogFormat::Json)
    );
    assert_eq!(config.warnings, ["telemetry has no effect"]);
}

/// What hvac's test suite generates.
#[test]
fn load_json_in_its_spellings() {
    for text in [
        r#"{"storage": {"raft": {"path": "/d", "node_id": "x"}},
            "api_addr": "http://127.0.0.1:9200", "listener": {"tcp": {"address": "127.0.0.1:9200", "tls_disable": true}}}"#,
        r#"{"storage": [{"raft": {"path": "/d", "node_id": "x"}}],
            "api_addr": "http://127.0.0.1:9200", "listener": [{"tcp": {"address": "127.0.0.1:9200", "tls_disable": "true"}}]}"#,
        r#"{"storage": {"raft": [{"path": "/d", "node_id": "x"}]},
            "api_addr": "http://127.0.0.1:9200", "listener": [{"tcp": [{"address": "127.0.0.1:9200", "tls_disable": "1"}]}]}"#,
    ] {
        let config = load_text("a.json", text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(config.storage.node_id.as_deref(), Some("x"));
        assert_eq!(config.listeners[0].address.port, 9200);
        assert_eq!(config.cluster_addr.port, 9201);
    }
}

#[test]
fn load_errors_name_file_line_key_and_expectation() {
    for (text, expected) in [
        (
            "disable_mlock = 7",
            "a.hcl:1: \"disable_mlock\": expected true or false",
        ),
        (
            "api_addr = [5]",
            "a.hcl:1: \"api_addr\": expected a quoted string",
        ),
        (
            "storage \"consul\" {}",
            "a.hcl:1: \"storage consul\": expected \"raft\", \"postgresql\", \"file\" or \"inmem\"",
        ),
        ("storage = 5", "a.hcl:1: \"storage\": expected a block"),
        (
            "listener \"udp\" {}",
            "a.hcl:1: \"listener udp\": expected \"tcp\" or \"unix\"",
        ),
        (
            "listener \"tcp\" {\n address = \"127.0.0.1\"\n}",
            "a.hcl:2: \"address\" in listener \"tcp\": expected an address such as \"127.0.0.1:8200\", found \"127.0.0.1\"",
        ),
        (
            "listener \"tcp\" {}",
            "a.hcl:1: \"listener\" in listener \"tcp\": expected tls_cert_file and tls_key_file, or tls_disable = true",
        ),
        (
            "seal \"pkcs11\" {}",
            "a.hcl:1: \"seal pkcs11\": expected shamir, static, transit, awskms, gcpckms or azurekeyvault",
        ),
        (
            "default_lease_ttl = \"10x\"",
            "a.hcl:1: \"default_lease_ttl\": expected a duration such as \"10s\" or \"1h30m\"",
        ),
        (
            "log_level = \"loud\"",
            "a.hcl:1: \"log_level\": expected trace, debug, info, warn or error, found \"loud\"",
        ),
        (
            "storage \"raft\" { performance_multiplier = 101 }",
            "a.hcl:1: \"performance_multiplier\" in storage \"raft\": expected an integer from 0 \
             to 100",
        ),
        (
            "storage \"raft\" { path = \"/d\"\n retry_join {} }",
            "a.hcl:2: \"retry_join\" in storage \"raft\": expected either leader_api_addr or auto_join",
        ),
        (
            "storage \"raft\" { bootstrap_expect = 3 }",
            "a.hcl:1: \"bootstrap_expect\" in storage \"raft\": expected retry_join to be set \
             too, to locate the other servers",
        ),
        (
            "ha_storage \"raft\" { bootstrap_expect = 1 }",
            "a.hcl:1: \"bootstrap_expect\" in ha_storage \"raft\": expected storage \"raft\": \
             with ha_storage, nodes find the cluster through the shared storage",
        ),
        (
            "storage \"raft\" { read_mode = \"clock\" }",
            "a.hcl:1: \"read_mode\" in storage \"raft\": expected \"quorum\" or \"lease\", found \"clock\"",
        ),
        (
            "storage \"raft\" { clock_drift_permille = 5 }",
            "a.hcl:1: \"clock_drift_permille\" in storage \"raft\": expected read_mode = \
             \"lease\" to be set too: quorum reads do not depend on clocks",
        ),
        (
            "storage \"raft\" { autopilot_upgrade_version = \"1.11\" }",
            "a.hcl:1: \"autopilot_upgrade_version\" in storage \"raft\": expected a semantic version such as \"1.11.0-release.2\", found \"1.11\"",
        ),
        (
            "a = [",
            "a.hcl:1: expected a value, found the end of the file",
        ),
        (
            "",
            "configuration: a storage \"raft\" { path = … } block is missing",
        ),
        (
            "storage \"raft\" {}",
            "configuration: storage \"raft\": path is missing",
        ),
        (
            "storage \"raft\" { path = \"/d\" }",
            "configuration: a listener \"tcp\" { address = … } block is missing",
        ),
    ] {
        let error = load_text("a.hcl", text).expect_err(text).to_string();
        assert!(
            error.ends_with(expected),
            "{text}\n found {error}\nwanted {expected}"
        );
    }
}

#[test]
fn load_folder_merges_in_order_of_names() {
    let folder = Folder::new();
    folder.write(
        "20-b.hcl",
        "log_level = \"debug\"\nlistener \"tcp\" { address = \"127.0.0.1:2\" tls_disable = true }",
    );
    folder.write(
        "10-a.hcl",
        MINIMAL.to_owned() + "log_level = \"error\"\ncluster_name = \"c\"",
    );
    folder.write("30-c.json", "{\"disable_mlock\": true}");
    folder.write("40-d.txt", "not read");
    let config = load(&[folder.path().to_owned()], &nothing, None).expect("valid");
    assert_eq!(config.log_level, "debug");
    assert_eq!(config.cluster_name.as_deref(), Some("c"));
    assert!(config.disable_mlock);
    let ports: Vec<u16> = config
        .listeners
        .iter()
        .map(|one| one.address.port)
        .collect();
    assert_eq!(ports, [8200, 2]);
}

#[test]
fn load_environment_over_files_and_flag_over_environment() {
    let folder = Folder::new();
    let file = folder.write("a.hcl", MINIMAL);
    let environment = |name: &str| {
        let value = match name {
            "VAULT_API_ADDR" => "https://vault:8200",
            "BAO_API_ADDR" => "https://bao:8200",
            "VAULT_CLUSTER_ADDR" => "https://c:9",
            "BAO_RAFT_NODE_ID" => "",
            "VAULT_RAFT_NODE_ID" => "from-env",
            "HOLDFAST_RAFT_PATH" => "/other",
            "BAO_LOG_LEVEL" => "debug",
            "BAO_RAFT_RETRY_JOIN_AS_NON_VOTER" => "true",
            "BAO_RAFT_AUTOPILOT_DISABLE" => "1",
            _ => return None,
        };
        Some(value.to_owned())
    };
    let config = load(std::slice::from_ref(&file), &environment, None).expect("valid");
    assert_eq!(config.api_addr, "https://bao:8200");
    assert_eq!(config.cluster_addr.to_string(), "c:9");
    assert_eq!(config.storage.node_id.as_deref(), Some("from-env"));
    assert_eq!(config.storage.path, Some(PathBuf::from("/other")));
    assert_eq!(config.log_level, "debug");
    assert!(config.storage.retry_join_as_non_voter);
    let [warning] = config.warnings.as_slice() else {
        panic!("one warning: {:?}", config.warnings);
    };
    assert!(warning.starts_with("BAO_RAFT_AUTOPILOT_DISABLE is set"));
    assert!(config.storage.autopilot_is_off);
    let config = load(std::slice::from_ref(&file), &environment, Some("trace")).expect("valid");
    assert_eq!(config.log_level, "trace");

    let wrong = |name: &str| (name == "BAO_CLUSTER_ADDR").then(|| "https://0.0.0.0:8201".into());
    let error = load(&[file], &wrong, None)
        .expect_err("unspecified")
        .to_string();
    assert!(
        error.contains("cannot use unspecified IP with raft storage"),
        "{error}"
    );
}

#[test]
fn load_unspecified_listener_needs_an_api_address() {
    let said = "api_addr = \"http://127.0.0.1:8200\"";
    let everywhere = "address = \":8200\"\n tls_disable";
    let without = MINIMAL.replace("tls_disable", everywhere).replace(said, "");
    let complaint = |text: &str| {
        let error = load_text("a.hcl", text).expect_err("cannot be derived");
        error.to_string()
    };
    assert!(complaint(&without).contains("api_addr is missing"));
    let loopback = MINIMAL.replace(said, "");
    assert!(complaint(&loopback).contains("cluster_addr is missing"));
    let own = "cluster_address = \"127.0.0.1:9\"\n tls_disable";
    let own = loopback.replace("tls_disable", own);
    assert_eq!(load_text("a.hcl", &own).expect("said").cluster_addr.port, 9);
    let config = load_text("a.hcl", &(without + "api_addr = \"http://10.0.0.1:8200\""));
    let config = config.expect("valid");
    assert_eq!(config.cluster_addr.to_string(), "10.0.0.1:8201");
    assert_eq!(config.cluster_listen.to_string(), "0.0.0.0:8201");
}

#[test]
fn load_hostile_files_end_in_errors() {
    let folder = Folder::new();
    for (name, bytes) in [
        ("binary.hcl", vec![0xff, 0xfe, 0, 1]),
        ("huge.hcl", vec![b'#'; 2 << 20]),
        ("deep.hcl", "a {".repeat(100_000).into_bytes()),
        ("deep.json", "{\"a\":".repeat(100_000).into_bytes()),
        ("long.hcl", "x".repeat(1 << 19).into_bytes()),
        ("key.hcl", ("x".repeat(1 << 19) + " = 1").into_bytes()),
    ] {
        let file = folder.write(name, bytes);
        let error = load(&[file], &nothing, None).expect_err(name).to_string();
        assert!(error.len() < 1000, "{name}: {} bytes", error.len());
    }
    assert!(load(&[folder.path().join("absent.hcl")], &nothing, None).is_err());
    assert!(load(&[], &nothing, None).is_err());
    let empty = Folder::new();
    assert!(load(&[empty.path().to_owned()], &nothing, None).is_err());
}

fn load_with(storage: &str, listener: &str, top: &str) -> Result<(Config, Extras), ConfigError> {
    let text = MINIMAL
        .replace("\"/data\"", &format!("\"/data\"\n{storage}"))
        .replace("= true", &format!("= true\n{listener}"));
    load_with_extras(&[Folder::new().write("a.hcl", text + top)], &nothing, None)
}

#[test]
fn unknown_keys_warn_with_line_and_nearest_key() {
    let (config, _) = load_with("nodeid = 1", "tls_disabled = 1", "apiaddr = 1").unwrap();
    let expected = [
        (4, "nodeid", "node_id"),
        (8, "tls_disabled", "tls_disable"),
        (11, "apiaddr", "api_addr"),
    ];
    assert_eq!(config.warnings.len(), expected.len());
    for (warning, (line, key, nearest)) in config.warnings.iter().zip(expected) {
        assert!(
            warning.contains(&format!("a.hcl:{line}: unknown key {key:?}")),
            "{warning}"
        );
        assert!(warning.ends_with(&format!("{nearest:?}")), "{warning}");
    }
    let error = load_text("a.hcl", &MINIMAL.replace("path", "paht")).unwrap_err();
    assert!(error.to_string().contains("a.hcl:3: unknown key \"paht\""));
}

#[test]
fn spellings_that_openbao_accepts_have_the_same_meaning() {
    let (config, _) = load_with(
        "node_id = 7\ncluster_addr = \"https://10.0.0.1:9\"",
        "max_request_size = -1\ntls_min_version = \"\"",
        "log_level = \"info\"\nLog_Level = \"warn\"\ndisable_mlock = \"True\"",
    )
    .unwrap();
    assert_eq!(config.storage.node_id.as_deref(), Some("7"));
    assert_eq!(config.cluster_addr.to_string(), "10.0.0.1:9");
    assert_eq!(config.listeners[0].limits.body_bytes_max, 1 << 30);
    assert_eq!((config.log_level, config.disable_mlock), ("warn", true));
    assert_eq!(
        load_with("node_id = \"\"", "", "")
            .unwrap()
            .0
            .storage
            .node_id,
        None
    );
    let docker = r#"{"backend": {"file": {"path": "/d"}}, "disable_clustering": true,
        "listener": {"tcp": {"address": "0.0.0.0:8200", "tls_disable": 1}}}"#;
    assert!(!load_text("a.json", docker).unwrap().has_raft);
}

#[test]
fn loose_urls_long_durations_and_type_keys_are_accepted() {
    let top = r#"api_addr = "HTTP://a:1/vault"
        cluster_addr = "tcp://a:2"
        max_lease_ttl = "999999h"
        user_lockout { type = "all", lockout_threshold = 3 }"#;
    let (config, Extras { settings, .. }) = load_with("", "", top).unwrap();
    assert_eq!(config.api_addr, "http://a:1");
    assert_eq!(config.cluster_addr.to_string(), "a:2");
    assert_eq!(settings.max_lease_ttl.unwrap().as_secs(), 36_600 * 86_400);
    assert_eq!(settings.user_lockout["all"].threshold, Some(3));
}

#[test]
fn retry_join_as_json_and_addresses_without_a_scheme_are_accepted() {
    let joins = r#"retry_join = "[{\"leader_api_addr\":\"a:1\"},{\"leader_api_addr\":\"b:2/x\"}]"
        retry_join { leader_api_addr = "HTTP://c:3/v1/" }"#;
    let (config, _) = load_with(joins, "", "api_addr = \"d:4/x\"").unwrap();
    let joins = config.storage.retry_join.iter();
    let urls: Vec<_> = joins.map(|join| join.leader_api_addr.as_str()).collect();
    assert_eq!(urls, ["https://a:1", "https://b:2", "http://c:3"]);
    assert_eq!(config.api_addr, "http://d:4");
    for json in ["[{", "[1]", "[{}]"] {
        let error = load_with(&format!("retry_join = {json:?}"), "", "").unwrap_err();
        assert!(
            error.to_string().contains("a.hcl:4: \"retry_join\""),
            "{error}"
        );
    }
}

#[test]
fn limits_reach_the_vault_settings() {
    let top = "max_lease_ttl = \"8h\"\nuser_lockout \"UserPass\" { lockout_threshold = \"2\" }";
    let (config, Extras { settings, .. }) =
        load_with("max_entry_size = 99999999", "", top).unwrap();
    assert_eq!(settings.max_lease_ttl, Some(Duration::from_secs(8 * 3600)));
    assert_eq!(settings.default_lease_ttl, settings.max_lease_ttl);
    assert_eq!(settings.user_lockout["userpass"].threshold, Some(2));
    assert_eq!(settings.max_entry_size, Some(7 << 20));
    assert!(config.warnings[0].contains("max_entry_size is capped"));
}

#[test]
fn protections_that_cannot_be_enforced_are_refused_by_name() {
    for (listener, top) in [
        ("", "audit \"file\" \"main\" {}"),
        ("", "AUDIT \"file\" \"main\" {}"),
        ("", "kms \"aead\" {}"),
        ("", "seal \"static\" {}"),
        ("", "initialize \"audit\" {}"),
        ("", "user_lockout \"userpas\" {}"),
        ("", "user_lockout { lockout_threshold = 1 }"),
        ("", "default_lease_ttl = \"2h\"\nmax_lease_ttl = \"1h\""),
        ("", "disable_clustering = \"True\""),
        ("chroot_namespace = \"team\"", ""),
        ("max_json_depth = 5", ""),
        ("proxy_protocol_behavior = \"deny_unauthorized\"", ""),
        ("x_forwarded_for_authorized_addrs = \"10.0.0.0/33\"", ""),
        ("custom_response_headers { \"6xx\" = {} }", ""),
    ] {
        let text = format!("{listener}{top}").to_lowercase();
        let error = load_with("", listener, top).expect_err(&text).to_string();
        assert!(error.contains(text.split(' ').next().unwrap()), "{error}");
    }
}

#[test]
fn cluster_port_opens_on_the_listener_that_peers_dial() {
    for (second, advertised, listen) in [
        ("127.0.0.2:8200", "127.0.0.2:8201", "127.0.0.2:8201"),
        ("127.0.0.2:8200", "127.0.0.1:8201", "127.0.0.1:8201"),
        ("0.0.0.0:8300", "127.0.0.1:8301", "0.0.0.0:8301"),
        ("10.0.0.1:8200", "nat.example:443", "10.0.0.1:8201"),
    ] {
        let listener = format!("listener \"tcp\" {{ address = {second:?}, tls_disable = 1 }}");
        let top = format!("{listener}\ncluster_addr = {advertised:?}");
        assert_eq!(
            load_with("", "", &top)
                .unwrap()
                .0
                .cluster_listen
                .to_string(),
            listen
        );
    }
}

#[test]
fn unusable_registration_and_ui_settings_only_warn() {
    for (line, warning) in [
        ("service_registration \"consul\" {}", "has no effect"),
        ("service_registration \"kubernetes\" {}", "needs pod_name"),
        ("service_registration = 1", "expected a block"),
        (
            "service_registration \"kubernetes\" { pod_name = true }",
            "expected a quoted string",
        ),
        ("enable_ui = \"yes\"", "expected true or false"),
    ] {
        let config = load_text("a.hcl", &format!("{MINIMAL}{line}")).expect(line);
        let warnings = config.warnings;
        assert!(
            matches!(&warnings[..], [only] if only.contains(warning)),
            "{line}: {warnings:?}"
        );
    }
}
