//! `sys/audit`, `sys/audit-hash` and `sys/config/auditing/request-headers`.

use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::{AuditDevice, AuditedHeader, Device, HEADERS, Record, record};
use crate::logical::{Access, Name, Schema, bad, data, data_twice, object};
use crate::vault::controls::{Call, Route, change, put};
use crate::vault::mounts::legacy_tables;
use crate::vault::storage::{AUDIT, Batch, LOCAL_AUDIT};
use crate::vault::{Response, Result, random_hex, text_field, uuid};

/// Each device has a thread on every node.
pub(super) const DEVICES_MAX: usize = 64;
const PATH: Name = Name {
    canonical: |path| Some(path.trim_matches('/').to_owned()).filter(|path| !path.is_empty()),
    ..Name::VERBATIM
};
const HEADER: Name = Name {
    canonical: |name| (!name.is_empty()).then(|| name.to_lowercase()),
    ignores_case: true,
    ..Name::VERBATIM
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("audit")
            .access(Access::Sudo)
            .read("auditing-list-enabled-devices", "List the audit devices.")
            .returns(Schema::OBJECT)
            .run(list),
        Route::new("audit/{*path}")
            .name(PATH)
            .access(Access::Sudo)
            .write("auditing-enable-device", "Enable an audit device.")
            .takes(DEVICE)
            .run(enable)
            .delete("auditing-disable-device", "Disable an audit device.")
            .run(disable),
        Route::new("audit-hash/{*path}")
            .name(PATH)
            .write("auditing-calculate-hash", "Hash a value as a device does.")
            .takes(Schema::new(
                "AuditHashRequest",
                "input  string!  The text to hash as the device would.",
            ))
            .returns(Schema::new("AuditHash", "hash  string!"))
            .run(hash),
    ]
}

pub(crate) fn header_routes() -> Vec<Route> {
    vec![
        Route::new("config/auditing/request-headers")
            .access(Access::Sudo)
            .read("auditing-list-request-headers", "List the audited headers.")
            .returns(Schema::new("AuditedHeaders", "headers  object!"))
            .run(list_headers),
        Route::new("config/auditing/request-headers/{*header}")
            .name(HEADER)
            .access(Access::Sudo)
            .read(
                "auditing-read-request-header-information",
                "Read how a header is audited.",
            )
            .returns(Schema::OBJECT)
            .run(show_header)
            .write("auditing-enable-request-header", "Audit a request header.")
            .takes(Schema::new(
                "AuditedHeaderRequest",
                "hmac  boolean  Hash its values.",
            ))
            .run(|call| set_header(call, true))
            .delete(
                "auditing-disable-request-header",
                "Stop auditing a request header.",
            )
            .run(|call| set_header(call, false)),
    ]
}

fn device_path(call: &Call) -> String {
    format!("{}/", call.param("path"))
}

fn put_table(batch: &mut Batch<'_>, table: &str, entries: &[Map<String, Value>]) {
    put(batch, table, &json!({"type": "audit", "entries": entries}));
}

async fn list(call: Call) -> Result<Response> {
    let controls = call.controls().await?;
    let devices = controls.audit.devices.iter();
    Ok(data_twice(
        devices
            .map(|(path, device)| (path.clone(), json!(device.definition)))
            .collect(),
    ))
}

async fn enable(call: Call) -> Result<Option<Response>> {
    let (controls, fields) = (call.controls().await?, call.fields());
    let (settings, devices) = (&controls.settings.audit, &controls.audit.devices);
    if !settings.allow_api_creation {
        return bad(
            "cannot enable audit device via API; add an audit stanza to the configuration, \
                    or set unsafe_allow_api_audit_creation = true",
        );
    }
    call.storage.require_upgraded_cluster("an audit device")?;
    let new = AuditDevice {
        path: device_path(&call),
        kind: fields.text("type")?,
        description: fields.text("description")?,
        options: Some(fields.pairs("options")?.unwrap_or_default()),
        local: fields.boolean("local")? == Some(true),
        uuid: uuid(),
    };
    if devices
        .values()
        .any(|device| device.definition.overlaps(&new))
    {
        return bad("path already in use");
    } else if DEVICES_MAX <= devices.len() {
        return bad(format!(
            "at most {DEVICES_MAX} audit devices can be enabled"
        ));
    }
    new.validate(settings.allow_prefix).or_else(bad)?;
    if !new.flag("skip_test", false).or_else(bad)? {
        probe(&call, &new).await?;
    }
    let table = if new.local { LOCAL_AUDIT } else { AUDIT };
    let mut entries = legacy_tables::entries(&call.session, table).await?;
    let mut entry = object(json!({
        "table": "audit",
        "uuid": new.uuid,
        "accessor": format!("audit_{}_{}", new.kind, random_hex()),
        "config": {},
        "namespace_id": "root",
    }));
    entry.extend(object(json!(new)));
    entries.push(entry);
    change(&call, |batch| {
        put_table(batch, table, &entries);
        batch.put(&new.salt_path(), uuid().as_bytes());
    })
    .await
}

/// Writes a test record, because a first device that does not work fails every request.
async fn probe(call: &Call, new: &AuditDevice) -> Result<()> {
    let device = Device {
        definition: new.clone(),
        key: new.key(&call.session).await?,
        output: new.open(),
    };
    let mut record = Record::default();
    record.request.add("id", &uuid());
    record.request.add("operation", "update");
    record.request.add("namespace", &json!({"id": "root"}));
    record.request.add("path", "sys/audit/test");
    let line = Arc::new(super::Line {
        record: Arc::new(record),
        response: None,
        error: None,
    });
    let logged = Arc::new(device).log(&line, &Arc::default()).await;
    logged.or_else(|error| bad(format!("audit backend failed test message: {error}")))
}

async fn disable(call: Call) -> Result<Option<Response>> {
    let (controls, path) = (call.controls().await?, device_path(&call));
    if controls
        .settings
        .audit
        .devices
        .iter()
        .any(|declared| declared.path == path)
    {
        return bad("cannot disable configuration-managed audit device");
    }
    let Some(device) = controls.audit.devices.get(&path) else {
        return Ok(Some(Response::default()));
    };
    let table = if device.definition.local {
        LOCAL_AUDIT
    } else {
        AUDIT
    };
    let mut entries = legacy_tables::entries(&call.session, table).await?;
    entries.retain(|entry| text_field(entry, "path") != path);
    change(&call, |batch| {
        put_table(batch, table, &entries);
        batch.delete(&device.definition.salt_path());
    })
    .await
}

async fn hash(call: Call) -> Result<Response> {
    let (input, path) = (call.fields().text("input")?, device_path(&call));
    match call.controls().await?.audit.devices.get(&path) {
        _ if input.is_empty() => bad("the \"input\" parameter is empty"),
        Some(device) => Ok(data_twice(object(
            json!({"hash": record::hash(&device.key, &input)}),
        ))),
        None => bad(format!("unknown audit backend {path:?}")),
    }
}

async fn list_headers(call: Call) -> Result<Response> {
    let controls = call.controls().await?;
    Ok(data_twice(object(
        json!({"headers": controls.audit.headers}),
    )))
}

async fn show_header(call: Call) -> Result<Response> {
    let sent = call.request.path.splitn(5, '/').last().unwrap_or_default();
    let controls = call.controls().await?;
    match controls.audit.headers.get(call.param("header")) {
        Some(header) => Ok(data(object(json!({sent: header})))),
        None => bad("Could not find header in config"),
    }
}

async fn set_header(call: Call, is_audited: bool) -> Result<Option<Response>> {
    let mut headers = call.controls().await?.audit.headers.clone();
    let hmac = call.fields().boolean("hmac")? == Some(true);
    match is_audited {
        true => headers.insert(call.param("header").to_owned(), AuditedHeader { hmac }),
        false => headers.remove(call.param("header")),
    };
    change(&call, |batch| put(batch, HEADERS, &json!(headers))).await
}

const DEVICE: Schema = Schema::new(
    "AuditDeviceRequest",
    "type         string!   file, socket or syslog.
     description  string    Free text.
     options      {string}  The device's settings, such as file_path.
     local        boolean   Keep it out of replication.",
);
