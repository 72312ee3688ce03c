//! The OpenAPI document and `path-help`.

use std::collections::BTreeMap;

use serde_json::json;

use super::routing::{Target, routes_of};
use super::{Call, Route};
use crate::logical::openapi::{Document, Mount};
use crate::logical::{Access, Body, Fields, Response, Schema, VaultError, data, openapi};
use crate::vault::mounts::MountTable;
use crate::vault::storage::Storage;
use crate::vault::{Result, Shape, object};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new("internal/specs/openapi")
            .access(Access::OptionalToken)
            .read("internal-generate-open-api-document", "Read this document.")
            .query("generic_mount_paths  boolean  Turn mount paths into parameters.")
            .responds(200, Body::Json(Schema::OBJECT))
            .run(document)
            .write(
                "internal-generate-open-api-document-with-parameters",
                "Read this document.",
            )
            .takes(DOCUMENT_REQUEST)
            .responds(200, Body::Json(Schema::OBJECT))
            .run(document),
    ]
}

/// Describes the server's own mounts and those that the token can reach.
async fn document(call: Call) -> Result<Response> {
    let query = call
        .request
        .query
        .iter()
        .map(|(name, text)| (name.clone(), json!(text)));
    let in_query = Fields::of(Some(&query.collect())).boolean(GENERIC)?;
    let is_generic = call.fields().boolean(GENERIC)?.or(in_query) == Some(true);
    let table = MountTable::read(&call.session).await?;
    let (mut document, mut counts) = (Document::default(), BTreeMap::new());
    for entry in table
        .all()
        .map(|mount| &mount.entry)
        .filter(|_| call.owner.permit.token.is_some())
    {
        let (mut prefix, mut default, mut id_suffix) = (entry.api_path(), None, String::new());
        if let Some(backend) = entry.backend() {
            if !call.owner.permit.acl.reaches(&prefix) {
                continue;
            }
            let count = counts.entry((backend.types, backend.versions)).or_insert(0);
            *count += 1;
            if 1 < *count {
                id_suffix = format!("-{count}");
            }
            if is_generic {
                let root = &prefix[..prefix.len() - entry.path().len()];
                prefix = format!("{root}{{{}mount_path}}/", entry.path().replace('/', "_"));
                default = entry.path().strip_suffix('/');
            }
        }
        let mount = Mount {
            prefix: &prefix,
            default,
            id_suffix: &id_suffix,
        };
        for route in routes_of(entry).unwrap_or_default() {
            document.add(&mount, route);
        }
    }
    Ok(Response {
        shape: Shape::Bare,
        ..data(document.finish(&call.storage.options().version))
    })
}

/// Help for the route of `path`, or for all routes if `path` is the mount itself.
pub(super) fn help(storage: &Storage, target: &Target, path: &str) -> Result<Response> {
    let all = target.routes(path)?;
    let routes = match &target.matched {
        _ if path == target.prefix => all,
        Some(matched) if matched.params.is_some() && !matched.has_extra_slash => {
            std::slice::from_ref(matched.route)
        }
        _ => return Err(VaultError::UnsupportedPath),
    };
    let mut document = Document::default();
    for route in routes {
        document.add(&Mount::default(), route);
    }
    let texts: Vec<String> = routes.iter().map(openapi::help).collect();
    Ok(data(object(json!({
        "help": texts.join("\n\n"),
        "openapi": document.finish(&storage.options().version),
        "see_also": null,
    }))))
}

const GENERIC: &str = "generic_mount_paths";

const DOCUMENT_REQUEST: Schema = Schema::new(
    "DocumentRequest",
    "generic_mount_paths  boolean  Turn mount paths into parameters.
     context              string   Ignored: the document has one form.",
);
