//! Issues the certificate of an order.
//!
//! Its names come from the order, and of the CSR only the key and the choice of a common name count.
//! So nothing that was not validated can get into it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::json;
use x509_cert::der::oid::db::rfc4519;
use x509_cert::ext::pkix::name::GeneralName;

use super::authorization::Status;
use super::csr::Csr;
use super::from_base64url;
use super::issuers::{Authority, Issuer, Named as _};
use super::order::{self, Identifier, Order};
use super::problem::{Kind, Outcome, Problem};
use super::request::{Answer, Call, Progress};
use super::role::Role;
use super::template::Template;
use super::{NANOSECONDS, certificates, urls};
use crate::crypto::to_pem;
use crate::crypto::x509::{Certificate, attributes};
use crate::logical::fairness::compute;
use crate::logical::{Fields, Storage};
use crate::stored::{parse_time, time_text};

/// The certificate and the id of its issuer, unless the CSR's signature is invalid.
pub(super) type Issued = Result<(Certificate, String), Problem>;

#[derive(Deserialize)]
pub(super) struct FinalizeRequest {
    csr: String,
}

impl FinalizeRequest {
    pub(super) fn csr(&self) -> Outcome<Csr> {
        let text = to_pem("CERTIFICATE REQUEST", &from_base64url(&self.csr, "csr")?);
        Csr::parse(&text).map_err(Kind::BadCSR.if_refused())
    }
}

pub(super) async fn finalize(call: &Call<'_>, issued: Option<&Issued>) -> Outcome<Progress> {
    let (storage, mut account) = (call.cx.storage(), call.account().await?);
    let (mut order, csr) = (
        Order::of(call, &account).await?,
        call.payload::<FinalizeRequest>()?.csr()?,
    );
    match order.status {
        Status::Ready => {}
        // A client whose response was lost in a failover asks again.
        Status::Valid if certificate_of(storage, &order).await?.public_key()? == csr.key => {
            return Ok(Progress::Done(order.answer(call.directory)));
        }
        status => return Kind::OrderNotReady.because(format!("the order is {}", json!(status))),
    }
    let (role, issuer) = call.directory.policy(call.cx).await?;
    let Some(issued) = issued else {
        return sign(call, &order, csr, role, issuer).await;
    };
    let (certificate, issuer_id) = issued.as_ref().map_err(Problem::clone)?;
    certificates::put(storage, certificate);
    order.status = Status::Valid;
    order.cert_serial_number = certificate.serial().replace(':', "-");
    order.cert_expiry = time_text(certificate.not_after());
    order.issuer_id.clone_from(issuer_id);
    order.store(storage);
    let ownership = json!({"order": order.id}).to_string();
    storage.put(
        &order::ownership(&account.id, &order.cert_serial_number),
        ownership.as_bytes(),
    );
    if account.note_certificate(certificate.not_after()) {
        account.store(storage);
    }
    Ok(Progress::Done(order.answer(call.directory)))
}

async fn sign(
    call: &Call<'_>,
    order: &Order,
    csr: Csr,
    mut role: Role,
    issuer: Authority,
) -> Outcome<Progress> {
    let (cx, refused) = (call.cx, Kind::BadCSR.if_refused());
    csr.check_key(&role).map_err(&refused)?;
    if call.key.is(&csr.key) {
        return Kind::BadCSR.because("the certificate must not have the account's key");
    }
    let asked = common_name(&csr, &order.identifiers)?;
    let mut hosts = order.identifiers.iter().filter(|it| it.is_dns());
    let needed = || {
        hosts
            .find(|_| role.flag("require_cn"))
            .map(Identifier::name)
    };
    let mut fields = order::name_fields(&order.identifiers);
    fields.insert("common_name".to_owned(), asked.or_else(needed).into());
    role.set("require_cn", false.into());
    limit_lifetime(call, &mut role, &issuer)?;
    let template = Template::new(cx, Fields::of(Some(&fields)), (&role, false), None, None);
    let mut template = template.map_err(refused)?;
    template.extend(urls::extensions(cx.storage(), Some(&issuer.entry)).await?);
    Ok(Progress::Signing(Box::pin(compute(
        cx.source(),
        move || {
            if let Err(error) = csr.check_signature() {
                return Ok(Err(Kind::BadCSR.problem(error.to_string())));
            }
            let signed = issuer
                .key
                .parsed()
                .and_then(|key| template.sign(csr.key, Some(&issuer.certificate), &key));
            let issued = signed.map(|it| (it, issuer.entry.id.clone()));
            Ok(issued.map_err(|error| Kind::ServerInternal.problem(error.to_string())))
        },
    ))))
}

/// Checks that the CSR asks for exactly the order's identifiers. Returns its common name if that is
/// a host's.
pub(super) fn common_name(csr: &Csr, identifiers: &[Identifier]) -> Outcome<Option<String>> {
    let address = |bytes: &[u8]| {
        let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
        v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
            .ok()
    };
    let of_address = |it: IpAddr| (false, it.to_canonical().to_string());
    let alternative = |name: &GeneralName| match name {
        GeneralName::DnsName(host) => Some((true, host.as_str().to_ascii_lowercase())),
        GeneralName::IpAddress(bytes) => address(bytes.as_bytes()).map(of_address),
        _ => None,
    };
    let common = attributes(&csr.subject, rfc4519::CN)
        .into_iter()
        .filter(|it| !it.is_empty());
    let common = Vec::from_iter(common.map(|it| {
        it.parse()
            .map_or_else(|_| (true, it.to_ascii_lowercase()), of_address)
    }));
    let asked = csr
        .alt_names
        .iter()
        .map(alternative)
        .chain(common.iter().cloned().map(Some));
    let ordered = BTreeSet::from_iter(identifiers.iter().map(|it| (it.is_dns(), it.name())));
    match asked.collect::<Option<BTreeSet<_>>>() == Some(ordered) {
        true => Ok(common.into_iter().find(|it| it.0).map(|it| it.1)),
        false => {
            Kind::BadCSR.because("the CSR must have exactly the order's identifiers as its names")
        }
    }
}

/// A client cannot ask for less, so the lifetime is cut to what `config/acme` and the issuer allow.
fn limit_lifetime(call: &Call<'_>, role: &mut Role, issuer: &Authority) -> Outcome<()> {
    const MAY_OUTLIVE: u8 = 2;
    let left = |end: std::time::SystemTime| {
        end.duration_since(call.cx.now())
            .unwrap_or_default()
            .as_secs()
    };
    let mut max = match (parse_time(role.text("not_after")), role.seconds("max_ttl")) {
        (Some(end), _) => {
            role.set("not_after", "".into());
            role.set("ttl", left(end).saturating_mul(NANOSECONDS).into());
            left(end)
        }
        (None, 0) => call.cx.leases().max_seconds,
        (None, seconds) => seconds,
    };
    max = max.min(call.directory.config.max_ttl_seconds());
    if issuer.entry.not_after_behavior != MAY_OUTLIVE {
        max = max.min(left(issuer.certificate.not_after()));
    }
    role.set("max_ttl", max.saturating_mul(NANOSECONDS).into());
    match max {
        0 => Kind::ServerInternal
            .because("the issuer has expired, or the role's not_after has passed"),
        _ => Ok(()),
    }
}

async fn certificate_of(storage: &dyn Storage, order: &Order) -> Outcome<Certificate> {
    match certificates::get(storage, &order.cert_serial_number).await? {
        Some(der) => Ok(Certificate::from_der(&der)?),
        None => {
            Err(Problem::not_found("the order has no certificate, or it has been tidied").into())
        }
    }
}

/// The certificate and its issuer's chain.
pub(super) async fn download(call: &Call<'_>) -> Outcome<Answer> {
    call.require_read()?;
    let (storage, order) = (
        call.cx.storage(),
        Order::of(call, &call.account().await?).await?,
    );
    let mut chain = certificate_of(storage, &order).await?.to_pem();
    let issuer = Issuer::require(storage, &order.issuer_id).await?;
    let above = issuer
        .ca_chain
        .iter()
        .filter(|it| it.trim() != issuer.certificate.trim());
    for text in [&issuer.certificate].into_iter().chain(above) {
        chain.extend([text.trim(), "\n"]);
    }
    Ok(Answer::bytes(
        200,
        "application/pem-certificate-chain",
        chain.into(),
    ))
}
