//! The URLs that issued certificates name: of their issuer, CRLs and OCSP responders.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use x509_cert::der::asn1::Ia5String;
use x509_cert::der::oid::db::rfc5280;
use x509_cert::der::{self};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::crl::dp::DistributionPoint;
use x509_cert::ext::pkix::name::{DistributionPointName, GeneralName};
use x509_cert::ext::pkix::{
    AccessDescription, AuthorityInfoAccessSyntax, CrlDistributionPoints, FreshestCrl,
};

use super::invalid;
use super::issuers::Issuer;
use crate::crypto::x509::extension;
use crate::logical::{Context, Fields, Method, Response, Storage, VaultError, bad, data, object};
use crate::stored::Stored;

const URLS: &str = "urls";
const CLUSTER: &str = "config/cluster";
const LISTS: [&str; 4] = [
    "issuing_certificates",
    "ocsp_servers",
    "crl_distribution_points",
    "delta_crl_distribution_points",
];

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Urls(Map<String, Value>);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Cluster {
    path: String,
    aia_path: String,
}

impl Stored for Urls {
    const KIND: &str = URLS;
}

impl Stored for Cluster {
    const KIND: &str = CLUSTER;
}

impl Urls {
    fn list(&self, name: &str) -> Vec<&str> {
        let items = self
            .0
            .get(name)
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        items.filter_map(Value::as_str).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        LISTS.iter().all(|name| self.list(name).is_empty())
    }

    fn has_templates(&self) -> bool {
        self.0.get("enable_templating") == Some(&Value::Bool(true))
    }

    /// `flag` is what the route calls `enable_templating`.
    pub(super) fn update(&mut self, fields: Fields<'_>, flag: &str) -> Result<(), VaultError> {
        let has_templates = fields.boolean(flag)?.unwrap_or(self.has_templates());
        self.0
            .insert("enable_templating".to_owned(), has_templates.into());
        for name in LISTS {
            self.0.extend(
                fields
                    .items(name)?
                    .map(|urls| (name.to_owned(), urls.into())),
            );
            let is_valid = |it: &&str| {
                has_templates
                    || (it.is_ascii() && !it.contains("{{") && url::Url::parse(it).is_ok())
            };
            if let Some(url) = self.list(name).into_iter().find(|it| !is_valid(it)) {
                return bad(format!("invalid URL found in {name}: {url}"));
            }
        }
        Ok(())
    }

    pub(super) fn shown(&self, flag: &str) -> Map<String, Value> {
        let lists = LISTS.map(|name| (name.to_owned(), json!(self.list(name))));
        lists
            .into_iter()
            .chain([(flag.to_owned(), self.has_templates().into())])
            .collect()
    }
}

/// The mount's own URL, with which those of ACME begin.
pub(super) async fn cluster_path(storage: &dyn Storage) -> Result<String, VaultError> {
    let cluster = Cluster::get_cached(storage, CLUSTER)
        .await?
        .unwrap_or_default();
    match cluster.path.is_empty() {
        true => bad(format!("ACME needs the mount's URL: set path at {CLUSTER}")),
        false => Ok(cluster.path.clone()),
    }
}

/// The warning for a new CA, unless the mount or `issuer` has URLs.
pub(super) async fn warning(
    storage: &dyn Storage,
    issuer: Option<&Issuer>,
) -> Result<Option<String>, VaultError> {
    let shared = Urls::get_cached(storage, URLS).await?;
    let own = issuer.and_then(|it| it.aia_uris.as_ref());
    let is_missing = own.into_iter().chain(shared.as_deref()).all(Urls::is_empty);
    let text = "this mount has no authority information access (AIA) URLs, so clients cannot find \
                the issuer or the CRL of its certificates: set them at config/urls";
    Ok(is_missing.then(|| text.to_owned()))
}

/// The extensions for a certificate that `issuer` signs, or for a root.
pub(super) async fn extensions(
    storage: &dyn Storage,
    issuer: Option<&Issuer>,
) -> Result<Vec<Extension>, VaultError> {
    let shared = Urls::get_cached(storage, URLS).await?;
    let own = issuer
        .and_then(|it| it.aia_uris.as_ref())
        .filter(|it| !it.is_empty());
    let Some(urls) = own.or(shared.as_deref()) else {
        return Ok(Vec::new());
    };
    let mut lists =
        LISTS.map(|name| Vec::from_iter(urls.list(name).into_iter().map(str::to_owned)));
    if urls.has_templates() {
        let cluster = Cluster::get(storage, CLUSTER).await?.unwrap_or_default();
        let id = issuer.map_or("", |it| &it.id);
        for url in lists.iter_mut().flatten() {
            for (name, value) in [
                ("{{cluster_path}}", &*cluster.path),
                ("{{cluster_aia_path}}", &cluster.aia_path),
                ("{{issuer_id}}", id),
            ] {
                match url.contains(name) && value.is_empty() {
                    // A root has no id yet.
                    true if name == "{{issuer_id}}" => return Ok(Vec::new()),
                    true => {
                        return Err(VaultError::Internal(format!(
                            "a URL has {name}: set it at {CLUSTER}"
                        )));
                    }
                    false => *url = url.replace(name, value),
                }
            }
        }
    }
    encode(&lists).map_err(invalid)
}

fn encode([issuers, responders, crls, deltas]: &[Vec<String>; 4]) -> der::Result<Vec<Extension>> {
    let name = |url: &String| Ia5String::new(url).map(GeneralName::UniformResourceIdentifier);
    let point = |url| {
        let distribution_point = Some(DistributionPointName::FullName(vec![name(url)?]));
        Ok(DistributionPoint {
            distribution_point,
            reasons: None,
            crl_issuer: None,
        })
    };
    let access = (responders.iter().map(|url| (rfc5280::ID_AD_OCSP, url)))
        .chain(issuers.iter().map(|url| (rfc5280::ID_AD_CA_ISSUERS, url)))
        .map(|(access_method, url)| {
            Ok(AccessDescription {
                access_method,
                access_location: name(url)?,
            })
        });
    let access = AuthorityInfoAccessSyntax(access.collect::<der::Result<_>>()?);
    let crls = CrlDistributionPoints(crls.iter().map(point).collect::<der::Result<_>>()?);
    let deltas = FreshestCrl(deltas.iter().map(point).collect::<der::Result<_>>()?);
    let extensions = [
        (!access.0.is_empty()).then(|| extension(false, &access)),
        (!crls.0.is_empty()).then(|| extension(false, &crls)),
        (!deltas.0.is_empty()).then(|| extension(false, &deltas)),
    ];
    extensions.into_iter().flatten().collect()
}

pub(super) async fn configure(cx: Context) -> Result<Response, VaultError> {
    let mut urls = Urls::get_for_update(cx.storage(), URLS)
        .await?
        .unwrap_or_default();
    if cx.method() == Method::Update {
        urls.update(cx.fields(), "enable_templating")?;
        urls.put(cx.storage(), URLS);
    }
    Ok(data(urls.shown("enable_templating")))
}

pub(super) async fn configure_cluster(cx: Context) -> Result<Response, VaultError> {
    let mut cluster = Cluster::get_for_update(cx.storage(), CLUSTER)
        .await?
        .unwrap_or_default();
    if cx.method() == Method::Update {
        for (name, url) in [
            ("path", &mut cluster.path),
            ("aia_path", &mut cluster.aia_path),
        ] {
            if cx.fields().has(name) {
                *url = cx.fields().text(name)?;
                url::Url::parse(url)
                    .map_err(|_| VaultError::Internal(format!("{name} is not a URL")))?;
            }
        }
        cluster.put(cx.storage(), CLUSTER);
    }
    Ok(data(object(json!(cluster))))
}
