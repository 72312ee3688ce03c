//! `audit "TYPE" "PATH" { … }` and the two settings that guard audit devices.

use std::collections::BTreeMap;

use crate::config::ConfigError;
use crate::config::section::Section;
use crate::hcl::{Data, Entry, Node};
use crate::vault::{AuditDevice, AuditSettings};

const EXPECTED: &str = "audit \"TYPE\" \"PATH\" { options { … } }";

/// Adds the settings of one file.
pub(super) fn add(settings: &mut AuditSettings, top: &mut Section<'_>) -> Result<(), ConfigError> {
    for (key, flag) in [
        (
            "unsafe_allow_api_audit_creation",
            &mut settings.allow_api_creation,
        ),
        ("allow_audit_log_prefixing", &mut settings.allow_prefix),
    ] {
        *flag = top.boolean(key)?.unwrap_or(*flag);
    }
    for entry in top.json_decoded("audit")? {
        add_devices(&mut settings.devices, top, &entry.labels, &entry.node)?;
    }
    Ok(())
}

/// Checks what may depend on another file.
pub(super) fn check(settings: &AuditSettings) -> Result<(), ConfigError> {
    settings.devices.iter().try_for_each(|device| {
        let invalid =
            |reason| ConfigError::Incomplete(format!("audit {:?}: {reason}", device.path));
        device.validate(settings.allow_prefix).map_err(invalid)
    })
}

/// JSON writes labels as nested objects, or as the keys `type` and `path`.
fn add_devices(
    devices: &mut Vec<AuditDevice>,
    top: &Section<'_>,
    labels: &[String],
    node: &Node,
) -> Result<(), ConfigError> {
    let entries = match &node.data {
        Data::List(nodes) => {
            return nodes
                .iter()
                .try_for_each(|node| add_devices(devices, top, labels, node));
        }
        Data::Object(entries) => entries,
        _ => return Err(top.error(node.line, "audit", EXPECTED)),
    };
    let is_label = |entry: &Entry| {
        matches!(entry.node.data, Data::Object(_) | Data::List(_)) && entry.key != "options"
    };
    if labels.len() < 2 && !entries.is_empty() && entries.iter().all(is_label) {
        return entries.iter().try_for_each(|entry| {
            let labels = [labels, std::slice::from_ref(&entry.key), &entry.labels].concat();
            add_devices(devices, top, &labels, &entry.node)
        });
    }
    let device = device(&mut top.with_entries(entries), labels)?;
    if let Err(reason) = device.validate(true) {
        return Err(top.error(node.line, "audit", &format!("a valid device ({reason})")));
    } else if devices.iter().any(|other| other.overlaps(&device)) {
        return Err(top.error(node.line, "audit", "a path that no other device uses"));
    }
    devices.push(device);
    Ok(())
}

fn device(section: &mut Section<'_>, labels: &[String]) -> Result<AuditDevice, ConfigError> {
    let mut options = BTreeMap::new();
    for entry in section
        .blocks("options")?
        .iter()
        .flat_map(|block| block.entries)
    {
        let value = match &entry.node.data {
            Data::Text(text) | Data::Number(text) => text.clone(),
            Data::Bool(flag) => flag.to_string(),
            _ => return Err(section.error(entry.line, &entry.key, "a quoted string")),
        };
        options.insert(entry.key.clone(), value);
    }
    let path = section
        .text("path")?
        .or(labels.get(1).cloned())
        .unwrap_or_default();
    let device = AuditDevice {
        path: format!("{}/", path.trim_matches('/')),
        kind: section
            .text("type")?
            .or(labels.first().cloned())
            .unwrap_or_default()
            .to_lowercase(),
        description: section.text("description")?.unwrap_or_default(),
        options: Some(options),
        local: section.is_true("local")?,
        uuid: String::new(),
    };
    section.finish()?;
    Ok(device)
}
