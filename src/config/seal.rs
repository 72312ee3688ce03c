//! `seal` stanzas and their environment variables.

use std::fmt;

use holdfast_formats::text;
use zeroize::Zeroizing;

use super::ConfigError;
use super::draft::Environment;
use super::section::Section;
use crate::barrier::KEY_BYTES;
use crate::http::boolean_word;
use crate::kms::transit::AMBIENT_SERVER_NAME;
use crate::kms::{self, Parameters};
use crate::vault::{Seals, Wrapper};

/// One stanza, before the environment is applied.
pub(super) struct SealStanza {
    kind: &'static Kind,
    is_disabled: bool,
    parameters: Parameters,
}

/// Reads the stanzas of one file.
pub(super) fn read(top: &mut Section<'_>) -> Result<Vec<SealStanza>, ConfigError> {
    let mut stanzas = Vec::new();
    for block in top.labelled_blocks("seal")? {
        let unknown = || top.error(block.line, &format!("seal {}", block.label), EXPECTED);
        let mut stanza = SealStanza::of_type(&block.label).ok_or_else(unknown)?;
        let mut section = top.nested(format!("seal {:?}", block.label), &block);
        stanza.is_disabled = section.is_true("disabled")?;
        for &(name, ..) in stanza.kind.parameters {
            let value = match name {
                AMBIENT_SERVER_NAME => None,
                DISABLE_RENEWAL => section.boolean(name)?.map(|value| value.to_string()),
                _ => section.nonempty(name)?,
            };
            stanza
                .parameters
                .0
                .extend(value.map(|value| (name, value.into())));
        }
        if section.is_true("tls_skip_verify")? {
            return Err(section.invalid("tls_skip_verify", "false; set tls_ca_cert instead"));
        }
        if !matches!(stanza.kind.name, SHAMIR | "static") {
            let reason = "it could select credentials, and this seal does not support it";
            section.refuse_unknown(&CREDENTIAL_WORDS, reason)?;
        }
        section.finish()?;
        if stanza.kind.name != SHAMIR {
            stanzas.push(stanza);
        }
    }
    Ok(stanzas)
}

/// Applies the environment and validates the parameters. Contacts no key service.
pub(super) fn resolve(
    mut stanzas: Vec<SealStanza>,
    environment: &Environment<'_>,
) -> Result<Seals, ConfigError> {
    let named = environment.parsed("SEAL_TYPE", EXPECTED, SealStanza::of_type)?;
    if stanzas.is_empty() {
        stanzas.extend(named.filter(|stanza| stanza.kind.name != SHAMIR));
    }
    let mut seals = Seals::default();
    for stanza in stanzas {
        let name = stanza.kind.name;
        let invalid = |reason| ConfigError::Incomplete(format!("seal {name:?}: {reason}"));
        let slot = if stanza.is_disabled {
            &mut seals.disabled
        } else {
            &mut seals.current
        };
        if slot.is_some() {
            return Err(invalid(
                "at most one enabled and one disabled seal are allowed".into(),
            ));
        }
        *slot = Some(stanza.open(environment).map_err(invalid)?);
    }
    Ok(seals)
}

impl SealStanza {
    fn of_type(name: &str) -> Option<Self> {
        Some(Self {
            kind: KINDS
                .iter()
                .find(|kind| kind.name.eq_ignore_ascii_case(name))?,
            is_disabled: false,
            parameters: Parameters::default(),
        })
    }

    fn open(mut self, environment: &Environment<'_>) -> Result<Wrapper, kms::Error> {
        let variable = |name: &str| match name.strip_prefix('*') {
            Some(name) => environment.find(name).map(|(_, value)| value),
            None => (environment.0)(name).filter(|value| !value.is_empty()),
        };
        let first = |names: &str| {
            names
                .split_whitespace()
                .find_map(variable)
                .map(Zeroizing::new)
        };
        let has_ca_path = self.parameters.0.contains_key("tls_ca_path");
        for &(name, overrides, defaults) in self.kind.parameters {
            // A CA file takes precedence, but not one from the environment over the stanza.
            let defaults = if name == "tls_ca_cert" && has_ca_path {
                ""
            } else {
                defaults
            };
            let written = self.parameters.0.remove(name);
            // Variables must not turn the old seal of a migration into the new one.
            let value = match self.is_disabled {
                true => written.or_else(|| first(overrides)),
                false => first(overrides).or(written),
            };
            let Some(mut value) = value.or_else(|| first(defaults)) else {
                continue;
            };
            if let Some(source) = value.strip_prefix("env://") {
                let unset = || format!("{name}: environment variable {source} is not set");
                value = first(source).ok_or_else(unset)?.trim().to_owned().into();
            } else if let Some(path) = value.strip_prefix("file://") {
                value =
                    read_file(name, path).map_err(|error| format!("{name}: {path}: {error}"))?;
            }
            if name == DISABLE_RENEWAL {
                let is_set = boolean_word(&value).ok_or("disable_renewal must be true or false")?;
                value = is_set.to_string().into();
            }
            self.parameters.0.insert(name, value);
        }
        Wrapper::new(self.kind.name, &self.parameters)
    }
}

impl fmt::Debug for SealStanza {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name)
    }
}

fn read_file(parameter: &str, path: &str) -> Result<Zeroizing<String>, kms::Error> {
    let bytes = text::bytes(std::fs::File::open(path)?, 64 << 10)?;
    let text = match (parameter, bytes.len()) {
        ("current_key" | "previous_key", KEY_BYTES) => hex::encode(&bytes),
        _ => text::decode(&bytes)
            .map_err(|_| "expected text or a 32-byte key")?
            .trim()
            .to_owned(),
    };
    Ok(text.into())
}

struct Kind {
    name: &'static str,
    /// Name, variables that override the stanza, and variables that supply a default.
    /// `*` stands for `HOLDFAST_`, `BAO_` or `VAULT_`.
    parameters: &'static [(&'static str, &'static str, &'static str)],
}

const SHAMIR: &str = "shamir";
const DISABLE_RENEWAL: &str = "disable_renewal";
const EXPECTED: &str = "shamir, static, transit, awskms, gcpckms or azurekeyvault";

/// Ignoring a key with one of these could use another identity, or trust other certificates.
const CREDENTIAL_WORDS: [&str; 19] = [
    "access",
    "account",
    "auth",
    "cert",
    "client",
    "cred",
    "env",
    "identit",
    "impersonat",
    "password",
    "profile",
    "resource",
    "role",
    "secret",
    "session",
    "tenant",
    "tls",
    "token",
    "web",
];

static KINDS: [Kind; 6] = [
    Kind {
        name: SHAMIR,
        parameters: &[],
    },
    Kind {
        name: "static",
        parameters: &[
            ("current_key", "*STATIC_SEAL_CURRENT_KEY", ""),
            ("current_key_id", "*STATIC_SEAL_CURRENT_KEY_ID", ""),
            ("previous_key", "*STATIC_SEAL_PREVIOUS_KEY", ""),
            ("previous_key_id", "*STATIC_SEAL_PREVIOUS_KEY_ID", ""),
        ],
    },
    Kind {
        name: "transit",
        parameters: &[
            (
                "address",
                "TRANSIT_WRAPPER_ADDR *TRANSIT_SEAL_ADDR",
                "*ADDR",
            ),
            (
                "token",
                "TRANSIT_WRAPPER_TOKEN *TRANSIT_SEAL_TOKEN",
                "*TOKEN",
            ),
            (
                "mount_path",
                "TRANSIT_WRAPPER_MOUNT_PATH *TRANSIT_SEAL_MOUNT_PATH",
                "",
            ),
            (
                "key_name",
                "TRANSIT_WRAPPER_KEY_NAME *TRANSIT_SEAL_KEY_NAME",
                "",
            ),
            (
                DISABLE_RENEWAL,
                "TRANSIT_WRAPPER_DISABLE_RENEWAL *TRANSIT_SEAL_DISABLE_RENEWAL",
                "",
            ),
            ("namespace", "", "*NAMESPACE"),
            ("key_id_prefix", "", ""),
            ("tls_ca_cert", "", "*CACERT"),
            ("tls_ca_path", "", "*CAPATH"),
            ("tls_client_cert", "", "*CLIENT_CERT"),
            ("tls_client_key", "", "*CLIENT_KEY"),
            ("tls_server_name", "", ""),
            (AMBIENT_SERVER_NAME, "", "*TLS_SERVER_NAME"),
        ],
    },
    Kind {
        name: "awskms",
        parameters: &[
            (
                "kms_key_id",
                "AWSKMS_WRAPPER_KEY_ID *AWSKMS_SEAL_KEY_ID",
                "",
            ),
            (
                "endpoint",
                "AWS_KMS_ENDPOINT",
                "AWS_ENDPOINT_URL_KMS AWS_ENDPOINT_URL",
            ),
            ("region", "", "AWS_REGION AWS_DEFAULT_REGION"),
            ("access_key", "", ""),
            ("secret_key", "", ""),
            ("session_token", "", ""),
        ],
    },
    Kind {
        name: "gcpckms",
        parameters: &[
            ("credentials", "GOOGLE_CREDENTIALS", ""),
            ("credentials_json", "", ""),
            ("project", "GOOGLE_PROJECT", ""),
            ("region", "GOOGLE_REGION", ""),
            (
                "key_ring",
                "GCPCKMS_WRAPPER_KEY_RING *GCPCKMS_SEAL_KEY_RING",
                "",
            ),
            (
                "crypto_key",
                "GCPCKMS_WRAPPER_CRYPTO_KEY *GCPCKMS_SEAL_CRYPTO_KEY",
                "",
            ),
            ("endpoint", "", ""),
        ],
    },
    Kind {
        name: "azurekeyvault",
        parameters: &[
            (
                "vault_name",
                "AZUREKEYVAULT_WRAPPER_VAULT_NAME *AZUREKEYVAULT_VAULT_NAME",
                "",
            ),
            (
                "key_name",
                "AZUREKEYVAULT_WRAPPER_KEY_NAME *AZUREKEYVAULT_KEY_NAME",
                "",
            ),
            ("tenant_id", "AZURE_TENANT_ID", ""),
            ("client_id", "AZURE_CLIENT_ID", ""),
            ("client_secret", "AZURE_CLIENT_SECRET", ""),
            ("auth_method", "*AZUREKEYVAULT_AUTH_METHOD", ""),
            ("cert_path", "*AZUREKEYVAULT_CERTIFICATE_PATH", ""),
            ("cert_bytes", "", ""),
            ("resource_id", "", ""),
            ("environment", "AZURE_ENVIRONMENT", ""),
            ("resource", "AZURE_AD_RESOURCE", ""),
            ("endpoint", "", ""),
        ],
    },
];
