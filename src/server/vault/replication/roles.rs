//! The operator's changes: enable, demote, disable, and registering secondaries.

use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::activation::{ADDRESSES_MAX, Activation, cluster_address};
use super::health::HALTED;
use super::keys::{NO_SHARES, has_shares};
use super::retry::Retry;
use super::scope::point_of;
use super::source::CERTIFICATE_BYTES_MAX;
use super::state::{
    Blob, Edit, Identity, Position, Registration, Source, State, Upstream, changed, has_schedule,
    unix_ms,
};
use super::{Call, history};
use crate::barrier::random_bytes;
use crate::clock;
use crate::logical::{Shape, bad, data, object};
use crate::vault::auto_seal::emergency;
use crate::vault::storage::dr::Role;
use crate::vault::{Response, Result, lock, rfc3339, uuid};

const SECONDARIES_MAX: usize = 32;
const ID_BYTES_MAX: usize = 128;
const TOKEN_TTL_SECONDS: u64 = 30 * 60;
const NOT_PRIMARY: &str = "this cluster is not a DR primary";

/// Begins an edit in the role under which the call was authorized.
pub(super) async fn edit_for(call: &Call) -> Result<Edit<'_>> {
    let edit = Edit::begin(&call.owner).await?;
    match edit.state.role == call.session.unsealed.dr_role {
        true => Ok(edit),
        false => Err(changed()),
    }
}

async fn edit_to_enable(call: &Call) -> Result<Edit<'_>> {
    call.storage.require_upgraded_cluster("DR replication")?;
    let edit = edit_for(call).await?;
    match edit.state.role {
        Role::Disabled => Ok(edit),
        role => bad(format!(
            "DR replication is already enabled in {} mode",
            role.name()
        )),
    }
}

fn source_of(state: &mut State) -> Result<&mut Source> {
    match (state.role, &mut state.source) {
        (Role::Primary, Some(source)) => Ok(source),
        _ => bad(NOT_PRIMARY),
    }
}

pub(super) fn warning(text: &str) -> Response {
    Response {
        warnings: vec![text.to_owned()],
        ..Response::default()
    }
}

pub(super) fn bare(body: Value) -> Response {
    Response {
        shape: Shape::Bare,
        ..data(object(body))
    }
}

pub(super) fn advertised_address(call: &Call) -> Result<String> {
    match call.fields().text("primary_cluster_addr")?.as_str() {
        "" => Ok(String::new()),
        text => cluster_address("primary_cluster_addr", text),
    }
}

pub(super) async fn become_primary(call: &Call, mut edit: Edit<'_>, address: String) -> Result<()> {
    edit.identity().await?;
    let origin = point_of(&edit.session).await?;
    edit.state.role = Role::Primary;
    edit.state.epochs.push(u64::from_le_bytes(*random_bytes()));
    // When a demotion is undone, the secondaries must learn that their copy is no longer final.
    let former = edit.state.source.take();
    let mut secondaries = former.map(|source| source.secondaries).unwrap_or_default();
    secondaries.retain(|_, known| known.is_enrolled());
    edit.state.source = Some(Source {
        address,
        origin,
        secondaries,
        successor: None,
    });
    if let Some(mut former) = edit.state.upstream.take().or(edit.state.halted.take()) {
        former.attached_in_drill = None;
        edit.state.predecessor = Some(former);
    }
    (edit.state.halted, edit.state.is_discarding) = (None, false);
    edit.marks = Some(history::inherited(&edit.session, &edit.position).await?);
    edit.state.operation_tokens.clear();
    edit.position = Position::default();
    lock(&call.owner.activity).secondaries.clear();
    edit.save_and_fence().await
}

/// A secondary issues operation tokens for key shares. A batch token is no substitute: it
/// expires, and nothing records whether the operator has one.
async fn require_shares(call: &Call) -> Result<()> {
    match has_shares(&call.session).await? {
        true => Ok(()),
        false => bad(NO_SHARES),
    }
}

pub(super) async fn enable_primary(call: Call) -> Result<Response> {
    let mut edit = edit_to_enable(&call).await?;
    edit.state.cluster_id = uuid();
    become_primary(&call, edit, advertised_address(&call)?).await?;
    Ok(warning("This cluster is now a DR primary."))
}

pub(super) async fn demote(call: Call) -> Result<Response> {
    call.storage.require_upgraded_cluster("DR demotion")?;
    let mut edit = edit_for(&call).await?;
    // Without secondaries, no other cluster can take over this one's data.
    edit.position.is_final = source_of(&mut edit.state)?.secondaries.is_empty();
    require_shares(&call).await?;
    edit.state.role = Role::Secondary;
    let has_schedule = has_schedule(&edit.session).await?;
    edit.save_and_fence().await?;
    let mut response = warning(
        "This cluster is now a DR secondary and serves no clients. Keep it running until another cluster is promoted.",
    );
    let text = "Its snapshot schedules stop, and are not replicated: write one on the new primary.";
    response
        .warnings
        .extend(has_schedule.then(|| text.to_owned()));
    Ok(response)
}

pub(super) async fn disable_primary(call: Call) -> Result<Response> {
    match call.session.unsealed.dr_role {
        Role::Primary => disable(call).await,
        _ => bad(NOT_PRIMARY),
    }
}

pub(super) async fn disable(call: Call) -> Result<Response> {
    let mut edit = edit_for(&call).await?;
    if let Some(source) = &edit.state.source {
        edit.exposes_keys = source.secondaries.values().any(Registration::is_enrolled);
    }
    let (lapsed, has_rival) = (
        edit.note_lapsed_schedule().await?,
        edit.state.role == Role::Secondary || edit.state.superseded(None).is_some(),
    );
    edit.state = State::default();
    edit.save_and_fence().await?;
    let mut response = warning(
        "DR replication is disabled. This cluster serves clients from the data that it holds.",
    );
    response.warnings.extend(lapsed);
    let text = "It also rotates passwords and drops accounts in the databases of that data. If the other \
                cluster is still running, write enabled=true to sys/storage/raft/drill on this one.";
    let acts = has_rival && call.storage.drill_problem().is_none();
    response.warnings.extend(acts.then(|| text.to_owned()));
    Ok(response)
}

pub(super) async fn secondary_token(call: Call) -> Result<Response> {
    let (fields, now) = (call.fields(), clock::now());
    call.storage.refuse_in_drill(&call.session).await?;
    let id = fields.text("id")?;
    if id.is_empty() || ID_BYTES_MAX < id.len() || id.contains(char::is_control) {
        return bad(format!(
            "id must have 1 to {ID_BYTES_MAX} bytes and no control characters"
        ));
    }
    let ttl = Some(fields.seconds("ttl")?)
        .filter(|ttl| 0 < *ttl)
        .unwrap_or(TOKEN_TTL_SECONDS);
    let (certificate, identity) = match fields.text("secondary_public_key")?.trim() {
        "" => {
            Identity::generate().map(|identity| (identity.certificate.clone(), Some(identity)))?
        }
        text => (public_key(text)?, None),
    };
    let mut edit = edit_for(&call).await?;
    let source = source_of(&mut edit.state)?;
    require_shares(&call).await?;
    source
        .secondaries
        .retain(|_, known| known.expires_ms.is_none_or(|end| unix_ms(now) < end));
    if source.secondaries.contains_key(&id) {
        return bad(format!(
            "secondary {id:?} already exists: revoke it or choose another id"
        ));
    }
    if SECONDARIES_MAX <= source.secondaries.len() {
        return bad(format!(
            "a primary has at most {SECONDARIES_MAX} secondaries: revoke one first"
        ));
    }
    let expires_ms = Some(unix_ms(now).saturating_add(ttl.saturating_mul(1000)));
    source.secondaries.insert(
        id.clone(),
        Registration {
            certificate,
            expires_ms,
        },
    );
    let upstream = Upstream {
        secondary_id: id,
        addresses: call.owner.source_addresses(source),
        seeds: Vec::new(),
        attached_in_drill: None,
        certificate: edit.identity().await?.certificate,
    };
    edit.save().await?;
    let activation = Activation {
        addr: call.storage.options().api_address.clone(),
        upstream,
        identity,
    };
    let token = activation.encode();
    if activation.identity.is_none() {
        return Ok(data(object(json!({"token": token}))));
    }
    Ok(bare(json!({
        "request_id": uuid(), "lease_id": "", "renewable": false, "lease_duration": 0,
        "data": null, "warnings": null, "auth": null,
        "wrap_info": {
            "token": token, "accessor": "", "ttl": ttl,
            "creation_time": rfc3339(now), "creation_path": call.request.path,
        },
    })))
}

fn public_key(text: &str) -> Result<Blob> {
    let is_certificate = |der: &Blob| {
        der.0.len() <= CERTIFICATE_BYTES_MAX
            && rustls::server::ParsedCertificate::try_from(&der.0.as_slice().into()).is_ok()
    };
    Blob::parse(text).filter(is_certificate).map_or_else(
        || bad("invalid secondary_public_key: expected the result of generate-public-key"),
        Ok,
    )
}

pub(super) async fn revoke_secondary(call: Call) -> Result<()> {
    let id = call.fields().text("id")?;
    let mut edit = edit_for(&call).await?;
    let source = source_of(&mut edit.state)?;
    source.successor.take_if(|known| known.secondary_id == id);
    let Some(revoked) = source.secondaries.remove(&id) else {
        return bad("id does not name a known secondary");
    };
    edit.exposes_keys = revoked.is_enrolled();
    edit.save_and_fence().await?;
    lock(&call.owner.activity).secondaries.remove(&id);
    Ok(())
}

pub(super) async fn generate_public_key(call: Call) -> Result<Response> {
    let identity = edit_for(&call).await?.identity().await?;
    Ok(data(object(
        json!({"secondary_public_key": identity.certificate}),
    )))
}

pub(super) async fn enable_secondary(call: Call) -> Result<Response> {
    if call.storage.is_staging() {
        call.storage.refuse_in_drill(&call.session).await?;
    }
    let activation = Activation::decode(&Zeroizing::new(call.fields().text("token")?))?;
    let mut edit = edit_to_enable(&call).await?;
    activation.redeem(&call.owner, &mut edit).await?;
    edit.state.role = Role::Bootstrapping;
    let session = &edit.session;
    let own = [
        (
            has_schedule(session).await?,
            "Its snapshot schedules stop until it is promoted.",
        ),
        (
            emergency::is_enabled(&*session.reader, &session.unsealed).await?,
            "Its emergency unseal ends, unless the primary has that enabled too.",
        ),
        (
            call.storage.drill_problem().is_some(),
            "It stays in drill mode. A secondary changes nothing outside, so end that mode now: \
             otherwise it runs no database statement or snapshot schedule after a real failover.",
        ),
    ];
    edit.save_and_fence().await?;
    let mut response = warning(
        "This cluster is now a DR secondary. The primary's data and key shares replace its own once the first copy is complete.",
    );
    (response.warnings).extend(
        own.iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, text)| (*text).to_owned()),
    );
    Ok(response)
}

pub(super) async fn update_primary(call: Call) -> Result<Response> {
    const ADDRESSES: &str = "update_primary_addrs";
    let token = Zeroizing::new(call.fields().text("token")?);
    let addresses = call.fields().comma_texts(ADDRESSES)?.unwrap_or_default();
    let mut edit = edit_for(&call).await?;
    let was_primary = edit.state.source.is_some();
    let mut stays_halted = edit.state.resume();
    match (token.is_empty(), addresses.len(), &mut edit.state.upstream) {
        (false, 0, _) => {
            let activation = Activation::decode(&token)?;
            // A promoted cluster may have this one's writes, and judges that anew.
            stays_halted &= !activation.redeem(&call.owner, &mut edit).await?;
        }
        (true, 0, upstream) if call.fields().has("token") => *upstream = None,
        (true, 1..=ADDRESSES_MAX, Some(upstream)) => {
            upstream.seeds = addresses
                .iter()
                .map(|text| cluster_address(ADDRESSES, text))
                .collect::<Result<_, _>>()?;
        }
        (true, 1.., None) => {
            return bad("this secondary has no primary: provide an activation token");
        }
        _ => {
            return bad(format!(
                "provide either token or up to {ADDRESSES_MAX} {ADDRESSES}"
            ));
        }
    }
    let mut response = warning("The primary of this DR secondary was updated.");
    if stays_halted && edit.state.upstream.is_some() {
        edit.state.halt();
        response.warnings.push(format!("{HALTED}."));
    } else if was_primary && !token.is_empty() {
        let text = "This discards any write that the new primary does not have.";
        response.warnings.push(text.to_owned());
    }
    edit.save_and_fence().await?;
    Ok(response)
}

pub(super) async fn reindex(call: Call) -> Result<Response> {
    let mut edit = edit_for(&call).await?;
    let discards = edit.state.resume();
    if discards {
        edit.state.is_discarding = true;
        edit.save().await?;
    }
    let mut activity = lock(&call.owner.activity);
    (activity.wants_copy, activity.retry) = (true, Retry::default());
    Ok(warning(match discards {
        true => {
            "This secondary will fetch a full copy of its primary, and discard the writes that the primary has lost."
        }
        false => "This secondary will fetch a full copy of its primary.",
    }))
}
