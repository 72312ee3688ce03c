//! A device's options: where its records go and what they show.

use std::time::Duration;

use super::AuditDevice;
use super::sink::{Destination, Transport};
use crate::logical::{Fields, fields, object};

/// In the order of their syslog codes; 12 to 15 have no name.
const FACILITIES: &str = "kern user mail daemon auth syslog lpr news uucp cron authpriv ftp - - - - \
                          local0 local1 local2 local3 local4 local5 local6 local7";
const SEVERITY_INFO: usize = 6;

pub(super) struct Format {
    pub(super) prefix: String,
    pub(super) log_raw: bool,
    pub(super) hmac_accessor: bool,
    pub(super) elide_list_responses: bool,
}

impl AuditDevice {
    /// Checks the type and options without opening anything.
    pub fn validate(&self, allow_prefix: bool) -> Result<(), String> {
        if self.path == "/" {
            return Err("audit device path must be specified".to_owned());
        } else if self.option("prefix").is_some() && !allow_prefix {
            return Err(
                "audit log prefixing is not allowed: set allow_audit_log_prefixing".to_owned(),
            );
        }
        self.destination().and(self.format()).map(drop)
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.path.starts_with(&other.path) || other.path.starts_with(&self.path)
    }

    fn option(&self, name: &str) -> Option<&str> {
        let value = self.options.as_ref()?.get(name)?;
        (!value.is_empty()).then_some(value)
    }

    pub(super) fn flag(&self, name: &str, default: bool) -> Result<bool, String> {
        let Some(value) = self.option(name) else {
            return Ok(default);
        };
        let flag = Fields::of(Some(&object(serde_json::json!({name: value})))).boolean(name);
        flag.ok()
            .flatten()
            .ok_or_else(|| format!("{name} must be true or false"))
    }

    pub(super) fn format(&self) -> Result<Format, String> {
        if let Some(format) = self
            .option("format")
            .filter(|format| !format.eq_ignore_ascii_case("json"))
        {
            return Err(format!("unsupported format {format:?}: expected json"));
        }
        if let Some(name) = ["filter", "exclude"]
            .iter()
            .find(|name| self.option(name).is_some())
        {
            return Err(format!("the option {name} is not supported"));
        }
        Ok(Format {
            prefix: self.option("prefix").unwrap_or_default().to_owned(),
            log_raw: self.flag("log_raw", false)?,
            hmac_accessor: self.flag("hmac_accessor", true)?,
            elide_list_responses: self.flag("elide_list_responses", false)?,
        })
    }

    pub(super) fn destination(&self) -> Result<Destination, String> {
        match self.kind.as_str() {
            "file" => self.file(),
            "socket" => self.socket(),
            "syslog" => {
                let name = self.option("facility").unwrap_or("auth");
                let facility = FACILITIES
                    .split(' ')
                    .position(|known| known != "-" && known.eq_ignore_ascii_case(name));
                Ok(Destination::Syslog {
                    path: self.option("socket_path").unwrap_or("/dev/log").to_owned(),
                    priority: facility.ok_or("unknown syslog facility")? * 8 + SEVERITY_INFO,
                    tag: self
                        .option("tag")
                        .unwrap_or("vault")
                        .replace(char::is_control, " "),
                })
            }
            other => Err(format!(
                "unsupported audit device type {other:?}: expected file, socket or syslog"
            )),
        }
    }

    fn file(&self) -> Result<Destination, String> {
        let path = self
            .option("file_path")
            .or(self.option("path"))
            .ok_or("file_path is required")?;
        let mode = u32::from_str_radix(self.option("mode").unwrap_or("600"), 8);
        let mode = mode
            .ok()
            .filter(|mode| *mode <= 0o7777)
            .ok_or("mode must be octal file permissions")?;
        Ok(match path.to_ascii_lowercase().as_str() {
            "stdout" | "/dev/stdout" => Destination::Stdout,
            "discard" => Destination::Discard,
            // Clients choose part of the content, so the file is never executable.
            _ => Destination::File {
                path: path.into(),
                mode: mode & 0o666,
            },
        })
    }

    fn socket(&self) -> Result<Destination, String> {
        let timeout = fields::nanoseconds(self.option("write_timeout").unwrap_or("2s")).ok();
        let timeout = timeout.and_then(|timeout| u64::try_from(timeout).ok());
        Ok(Destination::Socket {
            address: self
                .option("address")
                .ok_or("address is required")?
                .to_owned(),
            timeout: Duration::from_nanos(timeout.ok_or("write_timeout must be a duration")?),
            transport: match self.option("socket_type").unwrap_or("tcp") {
                "tcp" | "tcp4" | "tcp6" => Transport::Tcp,
                "udp" | "udp4" | "udp6" => Transport::Udp,
                "unix" => Transport::Unix,
                "unixgram" => Transport::UnixDatagram,
                _ => return Err("socket_type must be tcp, udp, unix or unixgram".to_owned()),
            },
        })
    }
}
