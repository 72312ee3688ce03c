//! `listener "tcp" { … }` and `listener "unix" { … }`.

use std::net::IpAddr;
use std::path::PathBuf;

use super::section::{Block, Section};
use super::{ConfigError, FullListener, HostPort, listener_options, tls_version};
use crate::http::server::Limits;
use crate::http::tls::TlsFiles;
use crate::http::{ListenerOptions, MetricsAccess, SocketFile};

/// One API listener.
#[derive(Clone, Debug)]
pub struct ListenerConfig {
    /// Where to listen.
    pub address: HostPort,
    /// Where other nodes are accepted; the listener that matches `cluster_addr` counts.
    pub cluster_address: Option<HostPort>,
    /// `None`: plain HTTP.
    pub tls: Option<TlsFiles>,
    /// Bounds of requests.
    pub limits: Limits,
    /// Whoever has enough key shares can make a root token without having one.
    pub open_root_generation: bool,
    /// Who is given metrics there.
    pub metrics: MetricsAccess,
}

impl FullListener {
    pub(super) fn read(
        top: &Section<'_>,
        block: &Block<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Self, ConfigError> {
        if !matches!(block.label.as_str(), "tcp" | "unix") {
            let expected = "\"tcp\" or \"unix\"";
            return Err(top.error(block.line, &format!("listener {}", block.label), expected));
        }
        let place = format!("listener {:?}", block.label);
        let mut section = top.nested(&place, block);
        section.ignored(&["type"]);
        let expected = "an address such as \"127.0.0.1:8200\"";
        let (address, socket) = match block.label.as_str() {
            "unix" => (None, Some(read_socket(&mut section)?)),
            _ => (section.address("address", expected, HostPort::parse)?, None),
        };
        let mut options = listener_options::read(&mut section)?;
        let base = ListenerConfig {
            address: address.unwrap_or_else(default_address),
            cluster_address: section.address("cluster_address", expected, HostPort::parse)?,
            tls: read_tls(&mut section, block)?,
            limits: read_limits(&mut section)?,
            open_root_generation: section.boolean("disable_unauthed_generate_root_endpoints")?
                == Some(false),
            metrics: read_telemetry(&mut section, &mut options)?,
        };
        let tls = listener_options::read_tls(&mut section)?;
        for key in section.ignored(IGNORED) {
            warnings.push(format!("{place}: {key} has no effect"));
        }
        section.finish()?;
        Ok(Self {
            base,
            socket,
            options,
            tls,
        })
    }
}

pub(super) fn default_address() -> HostPort {
    HostPort {
        host: "127.0.0.1".into(),
        port: 8200,
    }
}

/// The cluster address of the listener that peers reach by dialling `advertised`.
/// `ip` gives the IP address of a host, if known. Among equals the first wins.
pub(crate) fn cluster_listen(
    listeners: &[ListenerConfig],
    advertised: &HostPort,
    ip: impl Fn(&HostPort) -> Option<IpAddr>,
) -> Option<HostPort> {
    let wanted = ip(advertised);
    let is_loopback = advertised.is_loopback() || wanted.is_some_and(|ip| ip.is_loopback());
    let address = |one: &ListenerConfig| one.cluster_address.clone().or(one.address.next_port());
    listeners.iter().filter_map(address).min_by_key(|own| {
        let same_family = wanted.is_none_or(|ip| ip.is_ipv4() || own.host.contains(':'));
        let same_host = own.host == advertised.host
            || own.is_unspecified() && same_family
            || wanted.is_some() && ip(own) == wanted;
        // Behind NAT neither host nor port need match.
        (
            own.is_loopback() && !is_loopback,
            own.port != advertised.port,
            !same_host,
        )
    })
}

fn read_socket(section: &mut Section<'_>) -> Result<SocketFile, ConfigError> {
    if section.is_true(REQUIRE_CERTIFICATE)? {
        section.refuse(REQUIRE_CERTIFICATE, "a Unix listener has no TLS")?;
    }
    section.refuse("proxy_protocol_behavior", "it needs a TCP listener")?;
    let path = section.nonempty("address")?;
    let octal = |text: &str| {
        u32::from_str_radix(text, 8)
            .ok()
            .filter(|mode| *mode <= 0o7777)
    };
    Ok(SocketFile {
        path: path.as_deref().unwrap_or("/run/vault.sock").into(),
        mode: section.parsed("socket_mode", "an octal mode such as \"0660\"", octal)?,
        user: section.nonempty("socket_user")?,
        group: section.nonempty("socket_group")?,
    })
}

const REQUIRE_CERTIFICATE: &str = "tls_require_and_verify_client_cert";

fn read_tls(section: &mut Section<'_>, block: &Block<'_>) -> Result<Option<TlsFiles>, ConfigError> {
    let disabled = section.is_true("tls_disable")? || block.label == "unix";
    let file = |value: Option<String>| value.filter(|path| !path.is_empty()).map(PathBuf::from);
    let certificate = file(section.text("tls_cert_file")?);
    let key = file(section.text("tls_key_file")?);
    let client_authorities = file(section.text("tls_client_ca_file")?);
    let required = section.boolean("tls_require_and_verify_client_cert")?;
    let client_certificate_required = required.unwrap_or(false);
    let expected = "\"tls12\" or \"tls13\"";
    let version_min = section
        .parsed("tls_min_version", expected, |name| match name {
            // Versions before 1.2 are never offered.
            "tls10" | "tls11" => tls_version("tls12"),
            name => tls_version(name),
        })?
        .unwrap_or_default();
    let forbids_certificates = section.is_true("tls_disable_client_certs")?;
    if disabled {
        if client_certificate_required {
            let text = "tls_disable also disables tls_require_and_verify_client_cert";
            section.warn(section.line_of(REQUIRE_CERTIFICATE), text);
        }
        return Ok(None);
    }
    if client_certificate_required && forbids_certificates {
        return Err(section.invalid(REQUIRE_CERTIFICATE, "tls_disable_client_certs to be false"));
    }
    let (Some(certificate), Some(key)) = (certificate, key) else {
        let expected = "tls_cert_file and tls_key_file, or tls_disable = true";
        return Err(section.error(block.line, "listener", expected));
    };
    if client_certificate_required && client_authorities.is_none() {
        let line = section.line_of("tls_require_and_verify_client_cert");
        let key = "tls_require_and_verify_client_cert";
        return Err(section.error(line, key, "tls_client_ca_file to be set too"));
    }
    Ok(Some(TlsFiles {
        certificate,
        key,
        // As in OpenBao, the file alone does not make the server verify anything.
        client_authorities: client_authorities.filter(|_| client_certificate_required),
        client_certificate_required,
        version_min,
    }))
}

fn read_telemetry(
    section: &mut Section<'_>,
    options: &mut ListenerOptions,
) -> Result<MetricsAccess, ConfigError> {
    let mut metrics = MetricsAccess {
        is_only: section
            .text("role")?
            .is_some_and(|role| role == "metrics_only"),
        ..MetricsAccess::default()
    };
    for block in section.blocks("telemetry")? {
        let mut telemetry = section.nested("telemetry of listener \"tcp\"", &block);
        let mut is_set = |key| telemetry.boolean(key).map(|value| value == Some(true));
        metrics.is_open |= is_set("unauthenticated_metrics_access")?;
        metrics.is_refused |= is_set("disallow_metrics")?;
        metrics.is_only |= is_set("metrics_only")?;
        options.metrics_path = telemetry.nonempty("metrics_path")?;
        telemetry.finish()?;
    }
    Ok(metrics)
}

/// What `max_request_size = -1` allows.
pub(crate) const REQUEST_BYTES_CEILING: usize = 1 << 30;

fn read_limits(section: &mut Section<'_>) -> Result<Limits, ConfigError> {
    let default = Limits::default();
    let bytes = section
        .signed("max_request_size")?
        .filter(|bytes| *bytes != 0);
    let bytes = bytes.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    Ok(Limits {
        body_bytes_max: bytes
            .unwrap_or(default.body_bytes_max)
            .min(REQUEST_BYTES_CEILING),
        head_time_max: section
            .timeout("http_read_header_timeout")?
            .unwrap_or(default.head_time_max),
        body_time_max: section
            .timeout("http_read_timeout")?
            .unwrap_or(default.body_time_max),
        idle_time_max: section
            .timeout("http_idle_timeout")?
            .unwrap_or(default.idle_time_max),
    })
}

/// These configure features that Holdfast lacks, or ask for what it always does.
const IGNORED: &[&str] = &[
    "purpose",
    "tls_prefer_server_cipher_suites",
    "x_forwarded_for_client_cert_header",
    "x_forwarded_for_client_cert_header_decoders",
    "x_forwarded_for_client_cert_decoders",
    "x_forwarded_for_client_cert_keep_not_forwarded",
    "x_forwarded_for_client_cert_keep_unauthorized",
    "profiling",
    "inflight_requests_logging",
    "cors_enabled",
    "cors_allowed_origins",
    "cors_allowed_headers",
    "cors_allow_credentials",
    "disable_unauthed_rekey_endpoints",
    "disable_request_limiter",
    "consistency_max_index_wait",
    "consistency_fallback_behavior",
    "consistency_missing_header_forward",
];
