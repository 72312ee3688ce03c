//! What the audit log says about a request and its response.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Map, Value, json};

use super::Exchange;
use super::host::storage_prefix;
use super::routing::Target;
use crate::logical::{Output, is_scan};
use crate::vault::controls::audit::{Broker, Fields, Record};
use crate::vault::mounts::{MountEntry, MountTable, StoredMount};
use crate::vault::storage::{Client, Session};
use crate::vault::tokens::Token;
use crate::vault::{Method, Request, Response, Result, Shape, rfc3339};

/// What storage says about the token and the mount of a request.
#[derive(Clone)]
pub(super) struct Actors {
    auth: Fields,
    accessor: Option<String>,
    mount: Option<Arc<StoredMount>>,
}

impl Actors {
    pub(super) async fn of(session: &Session, target: &Target, token: Option<&Token>) -> Self {
        Self {
            auth: describe_token(session, token).await,
            accessor: token.map(|token| token.entry.accessor.clone()),
            mount: match &target.mount {
                // `sys/` works even if the mount table is unreadable.
                None => (MountTable::read(session).await.ok())
                    .and_then(|table| table.at(&target.prefix).cloned()),
                mount => mount.clone(),
            },
        }
    }
}

/// The record of a request, without its id, operation, headers and verdict.
pub(super) fn describe(actors: Actors, client: &Client, request: &Request) -> Record {
    let mut record = Record {
        auth: actors.auth,
        request: Fields::with_capacity(256),
        token: request.token.clone(),
        accessor: actors.accessor,
        data: (request.body.clone()).map_or_else(|| json!(request.query), Value::Object),
        is_list: request.method == Method::List,
        ..Record::default()
    };
    let (fields, mut namespace) = (&mut record.request, Fields::with_capacity(16));
    namespace.add("id", "root");
    fields.add_object("namespace", &[&namespace]);
    fields.add("path", &request.path);
    fields.add("remote_address", &client.address);
    fields.add("wrap_ttl", &request.wrap_ttl.map(|ttl| ttl.as_secs()));
    if let Some(mount) = actors.mount {
        add_mount(&mut record, &mount.entry);
    }
    record
}

pub(super) async fn operation(
    session: &Session,
    target: &Target,
    request: &Request,
    token: Option<&Token>,
) -> &'static str {
    if request.method == Method::Update
        && let (Some(mount), Ok(Some(key))) = (&target.mount, target.locate(session).await)
        && let Ok(prefix) = storage_prefix(mount, token)
        && matches!(session.stored(&(prefix + &key)).await, Ok(None))
    {
        return "create";
    }
    method_name(request)
}

pub(super) fn method_name(request: &Request) -> &'static str {
    match request.method {
        Method::Read => "read",
        Method::List if is_scan(request) => "scan",
        Method::List => "list",
        Method::Update => "update",
        Method::Delete => "delete",
        Method::Patch => "patch",
        Method::Help => "help",
        Method::Recover => "recover",
    }
}

fn add_mount(record: &mut Record, mount: &MountEntry) {
    let mut fields = Fields::with_capacity(128);
    fields.add("mount_point", &mount.api_path());
    fields.add("mount_type", mount.kind());
    fields.add("mount_accessor", mount.accessor());
    fields.add(
        "mount_class",
        if mount.table.is_auth() {
            "auth"
        } else {
            "secret"
        },
    );
    record.mount = fields;
    let plain = |name| serde_json::from_value(mount.setting(name)?.clone()).ok();
    record.plain_request_keys = plain("audit_non_hmac_request_keys").unwrap_or_default();
    record.plain_response_keys = plain("audit_non_hmac_response_keys").unwrap_or_default();
}

pub(super) fn add_headers(record: &mut Record, broker: &Broker, exchange: &Exchange) {
    for (name, header) in &broker.headers {
        let values = exchange.headers.get_all(name.as_str()).iter();
        let values: Vec<_> = values
            .map(|value| String::from_utf8_lossy(value.as_bytes()))
            .collect();
        if !values.is_empty() {
            record.headers[name] = json!(values);
        }
        if !header.hmac
            && !matches!(
                name.as_str(),
                "x-vault-token" | "authorization" | "x-holdfast-key-shares"
            )
        {
            record.plain_headers.push(name.clone());
        }
    }
}

async fn describe_token(session: &Session, token: Option<&Token>) -> Fields {
    let mut fields = Fields::with_capacity(320);
    let Some(entry) = token.map(|token| &token.entry) else {
        fields.add("token_type", "default");
        return fields;
    };
    // An identity that may not act has no policies; the record's error says why.
    if !entry.no_identity_policies
        && let Ok(Some(identity)) = Box::pin(entry.identity(session)).await
        && !identity.is_lost()
    {
        let mut policies = identity.policies();
        fields.add("identity_policies", &policies);
        policies.extend(entry.policies().iter().cloned());
        fields.add("policies", &policies);
    } else {
        fields.add("policies", &entry.policies);
    }
    let seconds = u64::try_from(entry.creation_time).ok();
    let issued = seconds.and_then(|seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds)));
    let ttl = u64::try_from(entry.ttl).ok().map(Duration::from_nanos);
    fields.add("display_name", &entry.display_name);
    fields.add("token_policies", &entry.policies);
    fields.add("metadata", &entry.meta);
    fields.add("entity_id", &entry.entity_id);
    fields.add("remaining_uses", &entry.num_uses);
    fields.add(
        "token_type",
        if entry.is_batch() { "batch" } else { "service" },
    );
    fields.add("token_ttl", &ttl.map(|ttl| ttl.as_secs()));
    fields.add("token_issue_time", &issued.map(rfc3339));
    fields
}

pub(super) fn describe_output(output: &Output) -> Result<Value> {
    Ok(match output {
        Output::Decoded(response) => describe_response(response),
        Output::Raw(raw) => describe_response(&raw.decode()),
        Output::Leased(response, id, _) => {
            let mut described = describe_response(response);
            described["secret"] = json!({"lease_id": id});
            described
        }
        Output::Encoded(encoded) => {
            Map::from_iter([("data".to_owned(), encoded.decode()?.data.into())]).into()
        }
    })
}

fn describe_response(response: &Response) -> Value {
    const AUTH_FIELDS: [&str; 9] = [
        "client_token",
        "accessor",
        "policies",
        "token_policies",
        "identity_policies",
        "metadata",
        "entity_id",
        "token_type",
        "num_uses",
    ];
    let bare = response
        .data
        .as_ref()
        .filter(|_| response.shape == Shape::Bare);
    if let Some(info) = bare
        .and_then(|body| body.get("wrap_info"))
        .filter(|info| info.is_object())
    {
        return json!({"wrap_info": info});
    }
    let mut described = json!({"data": response.data, "warnings": response.warnings});
    if let Some(auth) = &response.auth {
        for name in AUTH_FIELDS {
            described["auth"][name] = auth[name].clone();
        }
        described["auth"]["token_ttl"] = auth["lease_duration"].clone();
    }
    described
}
