//! Listener keys for proxies, headers, request limits and TLS parameters.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use ipnet::IpNet;

use super::ConfigError;
use super::address::network;
use super::section::{Section, strings};
use crate::http::tls::{TlsOptions, TlsVersion};
use crate::http::{ForwardedFor, JsonLimits, ListenerOptions, ProxyProtocol};

pub(super) fn read(section: &mut Section<'_>) -> Result<ListenerOptions, ConfigError> {
    let mut redacted = Vec::new();
    for (key, fields) in REDACTIONS {
        if section.is_true(key)? {
            redacted.extend(fields);
        }
    }
    let is_root = |name: String| matches!(name.trim_matches('/'), "" | "root");
    if !section.text("chroot_namespace")?.is_none_or(is_root) {
        section.refuse("chroot_namespace", "namespaces are not supported")?;
    }
    for key in VAULT_LIMITS {
        if section.limit(key)?.is_some_and(|limit| limit != u64::MAX) {
            section.refuse(key, "this limit cannot be enforced")?;
        }
    }
    Ok(ListenerOptions {
        proxy_protocol: proxy_protocol(section)?,
        forwarded_for: forwarded_for(section)?,
        response_headers: response_headers(section)?,
        require_request_header: section.is_true("require_request_header")?,
        hides_replication_status: section.is_true("disable_replication_status_endpoints")?,
        closes_dr_routes: section.is_true("disable_unauthed_dr_operation_token_endpoints")?,
        serves_ui: false,
        metrics_path: None,
        redacted,
        json_limits: JsonLimits {
            memory_max: section.limit("max_request_json_memory")?,
            strings_max: section.limit("max_request_json_strings")?,
        },
        request_time_max: section.timeout("max_request_duration")?,
        write_time_max: section.timeout("http_write_timeout")?,
    })
}

const REDACTIONS: [(&str, &[&str]); 3] = [
    (
        "redact_addresses",
        &[
            "leader_address",
            "leader_cluster_address",
            "cluster_addr",
            "targets",
            "primary_cluster_addr",
            "known_primary_cluster_addrs",
            "primaries",
            "secondaries",
            "last_error",
        ],
    ),
    ("redact_cluster_name", &["cluster_name"]),
    (
        "redact_version",
        &["version", "holdfast_version", "build_date", "commit_date"],
    ),
];

/// Request limits that only Vault has.
const VAULT_LIMITS: [&str; 6] = [
    "max_json_depth",
    "max_json_string_value_length",
    "max_json_object_entry_count",
    "max_json_array_element_count",
    "max_json_token",
    "max_token_header_size",
];

fn networks(section: &mut Section<'_>, key: &'static str) -> Result<Vec<IpNet>, ConfigError> {
    let texts = section.list(key)?;
    let parse = |text: &String| {
        let expected = format!("IP addresses or CIDR blocks, found \"{text:.60}\"");
        network(text).ok_or_else(|| section.invalid(key, &expected))
    };
    texts.iter().map(parse).collect()
}

fn proxy_protocol(section: &mut Section<'_>) -> Result<Option<ProxyProtocol>, ConfigError> {
    const KEY: &str = "proxy_protocol_behavior";
    let proxies = networks(section, "proxy_protocol_authorized_addrs")?;
    match section.nonempty(KEY)?.as_deref() {
        None => Ok(None),
        Some("use_always") => Ok(Some(ProxyProtocol::UseAlways)),
        Some("allow_authorized" | "deny_unauthorized") if proxies.is_empty() => {
            Err(section.invalid(KEY, "proxy_protocol_authorized_addrs to be set too"))
        }
        Some("allow_authorized") => Ok(Some(ProxyProtocol::AllowAuthorized(proxies))),
        Some("deny_unauthorized") => Ok(Some(ProxyProtocol::DenyUnauthorized(proxies))),
        Some(_) => Err(section.invalid(KEY, "use_always, allow_authorized or deny_unauthorized")),
    }
}

fn forwarded_for(section: &mut Section<'_>) -> Result<Option<ForwardedFor>, ConfigError> {
    let hop_skips = section.integer("x_forwarded_for_hop_skips", 0, 1 << 16)?;
    let rule = ForwardedFor {
        proxies: networks(section, "x_forwarded_for_authorized_addrs")?,
        hop_skips: hop_skips.unwrap_or(0) as usize,
        reject_not_authorized: section.is_true("x_forwarded_for_reject_not_authorized")?,
        reject_not_present: section.is_true("x_forwarded_for_reject_not_present")?,
    };
    Ok(Some(rule).filter(|rule| !rule.proxies.is_empty()))
}

fn response_headers(section: &mut Section<'_>) -> Result<BTreeMap<String, HeaderMap>, ConfigError> {
    const KEY: &str = "custom_response_headers";
    let mut by_status = BTreeMap::<String, HeaderMap>::new();
    for block in section.labelled_blocks(KEY)? {
        if !matches!(
            block.label.as_bytes(),
            b"default" | [b'1'..=b'5', b'x', b'x'] | [b'1'..=b'5', b'0'..=b'9', b'0'..=b'9']
        ) {
            let expected = "\"default\", a status class such as \"4xx\", or a status code";
            return Err(section.error(block.line, KEY, expected));
        }
        let headers = by_status.entry(block.label).or_default();
        for entry in block.entries {
            let value = strings(&entry.node).map(|parts| parts.join("; ").into_bytes());
            let value = value.map(HeaderValue::try_from);
            let (Ok(name), Some(Ok(value))) = (HeaderName::try_from(&entry.key), value) else {
                let expected = "a valid header name and a list of valid header values";
                return Err(section.error(entry.line, &entry.key, expected));
            };
            if name.as_str().starts_with("x-vault-")
                || matches!(name.as_str(), "content-length" | "transfer-encoding")
            {
                section.warn(entry.line, &format!("reserved header {name} is not sent"));
            } else if !value.is_empty() {
                headers.insert(name, value);
            }
        }
    }
    Ok(by_status)
}

const CERTIFICATE_HEADER: &str = "x_forwarded_for_client_cert_header";

pub(super) fn read_tls(section: &mut Section<'_>) -> Result<TlsOptions, ConfigError> {
    let version_max = section.parsed(
        "tls_max_version",
        "\"tls12\" or \"tls13\"",
        super::tls_version,
    )?;
    let interval = section.duration("tls_auto_reload_interval")?;
    let interval = interval.filter(|interval| !interval.is_zero());
    let interval = interval.unwrap_or(Duration::from_secs(30));
    let proxy_header = section.nonempty(CERTIFICATE_HEADER)?;
    if proxy_header.is_some() {
        let text = format!(
            "{CERTIFICATE_HEADER} is not supported, so this listener refuses certificate logins"
        );
        section.warn(section.line_of(CERTIFICATE_HEADER), &text);
    }
    Ok(TlsOptions {
        without_tls13: version_max == Some(TlsVersion::Tls12),
        cipher_suites: section.list("tls_cipher_suites")?,
        key_exchanges: section.list("tls_key_exchange_preferences")?,
        // Behind a proxy that names its clients' certificates, the connection's is the proxy's own.
        passes_certificates: !section.is_true("tls_disable_client_certs")?
            && proxy_header.is_none(),
        reload_interval: section.is_true("tls_auto_reload")?.then_some(interval),
    })
}
