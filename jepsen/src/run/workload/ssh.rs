//! Revocations of SSH certificates beside reads of the key revocation list (KRL).

use std::collections::BTreeSet;

use anyhow::Context as _;
use async_trait::async_trait;
use serde_json::json;

use super::revocations::Authority;
use crate::run::request::Request;
use crate::run::testbed::Testbed;

const PUBLIC_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDKGM1lJC3W+gP6qvHZtWtg0P2kmzosQxZTSMvJfRdRj";
/// Longer than any jump of the clock, so that no revocation is tidied.
const TTL: &str = "8760h";

pub struct Krl;

#[async_trait]
impl Authority for Krl {
    const NAME: &'static str = "krl";

    async fn mount(bed: &Testbed) -> anyhow::Result<()> {
        let mount = json!({"type": "ssh", "config": {"max_lease_ttl": TTL}});
        let role = json!({
            "key_type": "ca",
            "allow_user_certificates": true,
            "allowed_users": "a",
            "default_user": "a",
            "ttl": TTL,
            "record_certificates": true,
        });
        for (path, body) in [
            ("sys/mounts/krl", mount),
            ("krl/config/ca", json!({"key_type": "ed25519"})),
            ("krl/roles/r", role),
        ] {
            bed.provision(Request::put(path, body)).await?;
        }
        Ok(())
    }

    fn certify() -> Request {
        Request::put("krl/sign/r", json!({"public_key": PUBLIC_KEY}))
    }

    fn listed(list: &[u8]) -> anyhow::Result<BTreeSet<String>> {
        serials(list).context("parse the KRL")
    }
}

/// Reads OpenSSH's `PROTOCOL.krl`, but only sections with plain lists of serial numbers.
fn serials(list: &[u8]) -> Option<BTreeSet<String>> {
    const CERTIFICATES: u8 = 1;
    const SERIAL_LIST: u8 = 0x20;
    // The version, the date and the flags.
    const HEADER_BYTES: usize = 24;
    let header = list.strip_prefix(b"SSHKRL\n\0\0\0\0\x01")?;
    let (_reserved, rest) = string(header.get(HEADER_BYTES..)?)?;
    let (_comment, rest) = string(rest)?;
    let mut serials = BTreeSet::new();
    for section in sections(rest, CERTIFICATES)? {
        let (_issuer, rest) = string(section)?;
        let (_reserved, rest) = string(rest)?;
        for numbers in sections(rest, SERIAL_LIST)? {
            for number in numbers.chunks(8) {
                let serial = u64::from_be_bytes(number.try_into().ok()?);
                serials.insert(format!("{serial:x}"));
            }
        }
    }
    Some(serials)
}

/// The contents of consecutive sections, which must all have this type.
fn sections(mut bytes: &[u8], kind: u8) -> Option<Vec<&[u8]>> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let (section, rest) = string(bytes.strip_prefix(&[kind])?)?;
        found.push(section);
        bytes = rest;
    }
    Some(found)
}

/// The string at the start, and what follows it.
fn string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}
