//! `sign` and `issue`: holds a request against its role.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::json;
use ssh_key::public::KeyData;

use super::certificate::Content;
use super::issuers::Issuer;
use super::keys::{self, PublicKey, Signer};
use super::records::Record;
use super::role::{self, NO_SHA_1, Role, options};
use crate::crypto::{Curve, Hash, KeyKind, random};
use crate::logical::fairness::compute;
use crate::logical::{Context, Reply, Response, VaultError, bad, data, object};
use crate::stored::{Stored as _, unix_seconds};

/// OpenSSH reads no more.
const PRINCIPALS_MAX: usize = 256;
/// For the key ID, the principals, the critical options and the extensions together.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// The key to certify.
enum Subject {
    Given(PublicKey),
    /// With the `key_type` that the client asked for.
    New(KeyKind, String),
}

/// A request that its role allows.
struct Order {
    subject: Subject,
    content: Content,
    /// The role's `key_id_format` is the key ID until the key's hash is filled in.
    has_format: bool,
    display_name: String,
    role_name: String,
    role: Arc<Role>,
    issuer: Arc<Issuer>,
    warnings: Vec<String>,
}

pub(super) async fn sign(cx: Context) -> Result<Reply, VaultError> {
    let role = role_of(&cx).await?;
    let key = PublicKey::parse(&cx.fields().text("public_key")?)?;
    check_key(&role, &key.data)?;
    run(&cx, role, Subject::Given(key)).await
}

pub(super) async fn issue(cx: Context) -> Result<Reply, VaultError> {
    let (role, fields) = (role_of(&cx).await?, cx.fields());
    let key_type = match fields.has("key_type") {
        true => fields.text("key_type")?,
        false => "rsa".to_owned(),
    };
    let (bits, lengths) = (fields.count("key_bits")?, role.key_lengths());
    // As in OpenBao, a role that limits keys issues only these two types, with a listed key_bits.
    let is_listed = |name: &str| lengths.get(name).is_some_and(|it| it.contains(&bits));
    let is_allowed = ["rsa", "ed25519"].contains(&&*key_type)
        && (is_listed(&key_type) || is_listed(&format!("ssh-{key_type}")));
    if !lengths.is_empty() && !is_allowed {
        return bad("the role's allowed_user_key_lengths does not list this key_type and key_bits");
    }
    let subject = Subject::New(keys::key_kind(&key_type, bits)?, key_type);
    run(&cx, Arc::clone(&role), subject).await
}

async fn role_of(cx: &Context) -> Result<Arc<Role>, VaultError> {
    let name = cx.param("role");
    let role = Role::get_cached(cx.storage(), &role::path(name)).await?;
    let role = role.map_or_else(|| bad(format!("unknown role: {name}")), Ok)?;
    role.check_enforceable()?;
    if role.record_certificates {
        cx.require_active()?;
    }
    Ok(role)
}

/// `ssh-key` rounds a key's size up to whole bytes.
fn bits_of(number: &ssh_key::Mpint) -> usize {
    num_bigint::BigUint::from_bytes_be(number.as_bytes()).bits() as usize
}

fn check_key(role: &Role, key: &KeyData) -> Result<(), VaultError> {
    let (lengths, algorithm) = (role.key_lengths(), key.algorithm());
    // The names that need the size in their list, and those that only need a list.
    let (sized, bits, named): (&[&str], usize, &[&str]) = match key {
        KeyData::Rsa(key) => (&["rsa", "ssh-rsa"], bits_of(key.n()), &[]),
        KeyData::Dsa(key) => (&["dsa", "ssh-dss"], bits_of(key.p()), &[]),
        KeyData::Ecdsa(key) => (
            &["ec", "ecdsa"],
            keys::curve_of(key.curve()).bits(),
            &[algorithm.as_str()],
        ),
        KeyData::SkEcdsaSha2NistP256(_) => (&["ec", "ecdsa"], 256, &["ecdsa-sha2-nistp256"]),
        _ => (&[], 0, &["ed25519", "ssh-ed25519"]),
    };
    let of = |name: &&str| lengths.get(name).copied().unwrap_or_default();
    match lengths.is_empty()
        || sized.iter().any(|name| of(name).contains(&(bits as u64)))
        || named.iter().any(|name| !of(name).is_empty())
    {
        true => Ok(()),
        false => bad(format!(
            "public_key failed to meet the key requirements: the role's allowed_user_key_lengths \
             does not list this {algorithm} key's type and size"
        )),
    }
}

async fn run(cx: &Context, role: Arc<Role>, subject: Subject) -> Result<Reply, VaultError> {
    let mut warnings = Vec::new();
    let mut content = content(cx, &role, &mut warnings)?;
    let has_format = content.key_id.is_empty();
    if has_format {
        content.key_id = match (&*role.key_id_format, cx.display_name()) {
            ("", "") => "vault-{{public_key_hash}}",
            ("", _) => "vault-{{token_display_name}}-{{public_key_hash}}",
            (format, _) => format,
        }
        .to_owned();
    }
    let issuer = Issuer::require(cx.storage(), &role.issuer_ref).await?;
    let signer = issuer.signer()?;
    if role.algorithm_signer.contains("rsa") && !matches!(signer.kind(), KeyKind::Rsa(_)) {
        return bad("the role's algorithm_signer needs an issuer with an RSA key");
    }
    warnings.extend((role.algorithm_signer == "ssh-rsa").then(|| NO_SHA_1.to_owned()));
    // These take less time than a change of threads.
    let is_cheap = matches!(subject, Subject::Given(_))
        && matches!(signer.kind(), KeyKind::Ed25519 | KeyKind::Ec(Curve::P256));
    let is_recorded = role.record_certificates;
    let order = Order {
        subject,
        content,
        has_format,
        display_name: cx.display_name().to_owned(),
        role_name: cx.param("role").to_owned(),
        role,
        issuer,
        warnings,
    };
    if is_cheap {
        return Ok(deliver(cx, order.sign(&signer)?).into());
    }
    let signing = compute(cx.source(), move || order.sign(&signer));
    Ok(match is_recorded {
        true => Reply::suspend(signing, async |cx, signed| {
            Ok(deliver(&cx, Signed::clone(&signed)))
        }),
        false => Reply::defer(async { Ok(signing.await?.0) }),
    })
}

type Signed = (Response, Option<Record>);

/// The client gets a certificate only after its record is committed.
fn deliver(cx: &Context, (response, record): Signed) -> Response {
    record.inspect(|it| it.store(cx.storage()));
    response
}

impl Order {
    fn sign(mut self, signer: &Signer) -> Result<Signed, VaultError> {
        let (key, mut shown) = match self.subject {
            Subject::Given(key) => (key, serde_json::Map::new()),
            Subject::New(kind, key_type) => {
                let (key, private) = keys::generate(kind)?;
                (
                    key,
                    object(json!({"private_key": *private, "private_key_type": key_type})),
                )
            }
        };
        if self.has_format {
            self.content.key_id = (self.content.key_id)
                .replace(
                    "{{public_key_hash}}",
                    &hex::encode(Hash::Sha256.digest(&key.blob)),
                )
                .replace("{{role_name}}", &self.role_name)
                .replace("{{token_display_name}}", &self.display_name);
        }
        let rsa_hash = match &*self.role.algorithm_signer {
            "rsa-sha2-512" => Hash::Sha512,
            _ => Hash::Sha256,
        };
        let signed_key = self.content.sign(&key, signer, rsa_hash)?;
        shown.extend([
            (
                "serial_number".to_owned(),
                format!("{:x}", self.content.serial).into(),
            ),
            ("signed_key".to_owned(), signed_key.into()),
            ("issuer_id".to_owned(), self.issuer.id.clone().into()),
        ]);
        let record = (self.role.record_certificates)
            .then(|| Record::new(self.content, self.role_name, &signer.public));
        let warnings = self.warnings;
        Ok((
            Response {
                warnings,
                ..data(shown)
            },
            record,
        ))
    }
}

/// Its key ID is empty unless the client has chosen one.
fn content(cx: &Context, role: &Role, warnings: &mut Vec<String>) -> Result<Content, VaultError> {
    let fields = cx.fields();
    let is_host = match &*fields.text("cert_type")? {
        _ if !fields.has("cert_type") => false,
        "user" => false,
        "host" => true,
        _ => return bad("cert_type must be either 'user' or 'host'"),
    };
    let key_id = fields.text("key_id")?;
    if !key_id.is_empty() && !role.allow_user_key_ids {
        return bad("setting key_id is not allowed by role");
    } else if is_host && !role.allow_host_certificates {
        return bad("cert_type 'host' is not allowed by role");
    } else if !is_host && !role.allow_user_certificates {
        return bad("cert_type 'user' is not allowed by role");
    }
    let (now, serial) = (unix_seconds(cx.now()), random(8));
    let content = Content {
        // A revocation list cannot name the serial number 0.
        serial: u64::from_be_bytes(std::array::from_fn(|index| serial[index])).max(1),
        is_host,
        key_id,
        principals: principals(cx, role, is_host)?,
        valid_after: now.saturating_sub(role.backdating_seconds()),
        valid_before: now.saturating_add(ttl(cx, role)?),
        critical_options: critical_options(cx, role)?.into(),
        extensions: extensions(cx, role, warnings)?.into(),
    };
    let options = content
        .critical_options
        .iter()
        .chain(content.extensions.iter());
    let texts = options.flat_map(|(name, value)| [name, value]);
    let texts = texts.chain(&content.principals).chain([&content.key_id]);
    match texts.map(|it| it.len() + 4).sum::<usize>() <= TEXT_BYTES_MAX {
        true => Ok(content),
        false => bad("a certificate has at most 64 KiB of key ID, principals and options"),
    }
}

fn ttl(cx: &Context, role: &Role) -> Result<u64, VaultError> {
    let ((ttl, max), mount) = (role.ttls()?, cx.leases());
    let max = if max == 0 { mount.max_seconds } else { max };
    match cx.fields().seconds("ttl")? {
        0 if ttl == 0 => Ok(mount.default_seconds.min(max)),
        // For the empty ttl that hvac sends, OpenBao takes the mount's default and not the role's.
        0 if cx.fields().has_duration("ttl") => Ok(ttl.min(mount.default_seconds).min(max)),
        0 => Ok(ttl.min(max)),
        asked if asked <= max => Ok(asked),
        _ => bad(format!("ttl is larger than maximum allowed {max}")),
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|it| !it.is_empty())
}

fn principals(cx: &Context, role: &Role, is_host: bool) -> Result<Vec<String>, VaultError> {
    // A comma in an identity's value would add a name to a list, and a wildcard would match more.
    let mut blocked = Vec::from_iter((!role.allow_commas_in_identity_templates).then_some(','));
    blocked.extend((!role.allow_wildcards_in_identity_templates).then_some('*'));
    let is_named = cx.fields().has("valid_principals");
    // OpenBao refuses an entity that the default does not fit, even if the request names others.
    let default = match role.default_user_template && (!is_named || cx.has_entity()) {
        _ if is_host => String::new(),
        true => expand(cx, &role.default_user, &blocked)?,
        false => role.default_user.clone(),
    };
    let asked = match is_named {
        true => cx.fields().text("valid_principals")?,
        false => default,
    };
    let asked = match items(&asked).nth(PRINCIPALS_MAX) {
        None => BTreeSet::from_iter(items(&asked)),
        Some(_) => {
            return bad(format!(
                "a certificate has at most {PRINCIPALS_MAX} principals"
            ));
        }
    };
    if asked.is_empty() && !role.allow_empty_principals {
        return bad(
            "a certificate without principals is valid for everyone: set valid_principals, or give \
             the role a default_user or allow_empty_principals",
        );
    }
    let (list, is_template) = match is_host {
        true => (&role.allowed_domains, role.allowed_domains_template),
        false => (&role.allowed_users, role.allowed_users_template),
    };
    let allowed = match is_template && cx.has_entity() {
        true => &expand(cx, list, &blocked)?,
        false => list,
    };
    let fits = |name: &str, allowed: &str| match is_host {
        // A template that no entity has filled in allows nothing.
        _ if is_template && !cx.has_entity() && allowed.contains("{{") => false,
        false => name == allowed,
        true => {
            let is_below = name
                .strip_suffix(allowed)
                .is_some_and(|it| it.ends_with('.'));
            (role.allow_bare_domains && name == allowed) || (role.allow_subdomains && is_below)
        }
    };
    let is_refused = |name: &&&str| list != "*" && !items(allowed).any(|it| fits(name, it));
    match asked.iter().find(is_refused) {
        None => Ok(asked.into_iter().map(str::to_owned).collect()),
        Some(_) if list.is_empty() => bad("role is not configured to allow any principals"),
        Some(name) => bad(format!(
            "{name:.256} is not a valid value for valid_principals"
        )),
    }
}

/// Fills in identity templates, and fails if a value has a `blocked` character.
fn expand(cx: &Context, text: &str, blocked: &[char]) -> Result<String, VaultError> {
    let mut pieces = text.split("{{");
    let mut expanded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (selector, literal) = piece.split_once("}}").unwrap_or(("", ""));
        match cx.expand_identity(&["{{", selector, "}}"].concat()) {
            Some(value) if !value.contains(blocked) => expanded.extend([&value, literal]),
            Some(_) => {
                return bad(format!(
                    "the value of {{{{{selector}}}}} contains one of {blocked:?}"
                ));
            }
            None => return bad(format!("the token has no entity to which {text:?} applies")),
        }
    }
    Ok(expanded)
}

/// Fails unless the role's `list` has every name in `asked`. OpenBao does not trim its items.
fn check_listed(
    asked: &BTreeMap<String, String>,
    list: &str,
    field: &str,
) -> Result<(), VaultError> {
    match asked
        .keys()
        .find(|name| !list.split(',').any(|it| it == *name))
    {
        Some(name) => bad(format!("{name:.256} is not on the role's list {field}")),
        None => Ok(()),
    }
}

/// A request's options replace the role's defaults, and an empty list allows all.
fn critical_options(cx: &Context, role: &Role) -> Result<BTreeMap<String, String>, VaultError> {
    let (asked, allowed) = (
        options(cx, "critical_options")?,
        &role.allowed_critical_options,
    );
    if asked.is_empty() {
        return Ok(role.default_critical_options.clone());
    } else if !allowed.is_empty() {
        check_listed(&asked, allowed, "allowed_critical_options")?;
    }
    Ok(asked)
}

fn extensions(
    cx: &Context,
    role: &Role,
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<String, String>, VaultError> {
    let mut extensions = options(cx, "extensions")?;
    if !extensions.is_empty() {
        if role.allowed_extensions != "*" {
            check_listed(&extensions, &role.allowed_extensions, "allowed_extensions")?;
        }
        return Ok(extensions);
    }
    for (name, value) in &role.default_extensions {
        if !role.default_extensions_template || !value.contains("{{") {
            extensions.insert(name.clone(), value.clone());
        } else if cx.has_entity() {
            extensions.insert(name.clone(), expand(cx, value, &[])?);
        } else {
            warnings.push(format!(
                "the token has no entity, so the extension {name} is left out"
            ));
        }
    }
    Ok(extensions)
}
