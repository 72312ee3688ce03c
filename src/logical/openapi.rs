//! OpenAPI 3.0.2 and `path-help`, derived from routes.

use serde_json::{Map, Value, json};

use super::schema::Field;
use super::{Access, Body, Method, Operation, Route, Schema, Secondary, object};

const ENVELOPE: &str = "
    request_id      string!
    lease_id        string!
    renewable       boolean!
    lease_duration  integer!  In seconds.
    mount_type      string    kv, if event streams follow the secret.
    warnings        [string]?!
    wrap_info       object?!
    auth            object?!";

/// An OpenAPI document in the form of OpenBao's.
#[derive(Default)]
pub struct Document {
    paths: Map<String, Value>,
    schemas: Map<String, Value>,
}

/// Where a group of routes is mounted.
#[derive(Default)]
pub struct Mount<'a> {
    /// Precedes each pattern. It may hold one `{parameter}`.
    pub prefix: &'a str,
    /// The default value of that parameter.
    pub default: Option<&'a str>,
    /// Follows each `operationId`, to keep it unique.
    pub id_suffix: &'a str,
}

impl Document {
    /// Adds the documented operations of `route`.
    pub fn add<C>(&mut self, mount: &Mount<'_>, route: &Route<C>) {
        let path = format!("/{}{}", mount.prefix, route.pattern.replace("{*", "{"));
        let needs_token = matches!(
            route.access,
            Access::Token | Access::Sudo | Access::AnyToken
        );
        let tag = match path.split('/').nth(1) {
            Some("sys") => "system",
            Some("auth") => "auth",
            _ => "secrets",
        };
        let mut item = Map::new();
        for operation in route
            .operations
            .iter()
            .filter(|operation| !operation.id.is_empty())
        {
            let mut described = self.operation(route, operation);
            described["operationId"] = json!(format!("{}{}", operation.id, mount.id_suffix));
            described["tags"] = json!([tag]);
            if needs_token {
                described["security"] = json!([{"token": []}]);
            }
            if let Some(id) = operation.head_id {
                item.insert("head".to_owned(), without_bodies(described.clone(), id));
            }
            item.entry("description")
                .or_insert(json!(operation.summary));
            item.insert(
                verb(operation.method).replace("LIST", "GET").to_lowercase(),
                described,
            );
        }
        if item.is_empty() {
            return;
        }
        let flags = [
            ("x-vault-unauthenticated", !needs_token),
            ("x-vault-sudo", route.access == Access::Sudo),
            (
                "x-vault-createSupported",
                route.storage_key.is_some() || route.locate.is_some(),
            ),
        ];
        item.extend(
            flags
                .iter()
                .filter(|flag| flag.1)
                .map(|flag| (flag.0.to_owned(), json!(true))),
        );
        let names = path.split(['{', '}']).skip(1).step_by(2);
        let mut parameters: Vec<Value> = names
            .map(|name| parameter(name, "path", schema("string")))
            .collect();
        if let Some(first) = parameters.first_mut() {
            if let Some(default) = mount.default {
                first["schema"]["default"] = json!(default);
            }
            item.insert("parameters".to_owned(), json!(parameters));
        }
        self.paths.insert(path, Value::Object(item));
    }

    /// The finished document of a server that reports `version`.
    pub fn finish(self, version: &str) -> Map<String, Value> {
        object(json!({
            "openapi": "3.0.2",
            "info": {
                "title": "Holdfast API",
                "description": "HTTP API that gives you full access to Holdfast. \
                    All API routes are prefixed with `/v1/`.",
                "version": version,
                "license": {
                    "name": "Apache-2.0",
                    "url": "https://www.apache.org/licenses/LICENSE-2.0",
                },
            },
            "paths": self.paths,
            "components": {
                "schemas": self.schemas,
                "securitySchemes": {
                    "token": {"type": "apiKey", "in": "header", "name": "X-Vault-Token"},
                },
            },
        }))
    }

    fn operation<C>(&mut self, route: &Route<C>, operation: &Operation) -> Value {
        let mut described = json!({"summary": operation.summary});
        let list = match operation.method {
            Method::List => "list  boolean!  Must be true, unless the verb is LIST.",
            Method::Read if route.handler(Method::List).is_ok() => "list  boolean  List keys.",
            _ => "",
        };
        let scan = match route.is_scannable && operation.method == Method::Read {
            true => "scan  boolean  List keys recursively.",
            false => "",
        };
        let query = Field::parse(list)
            .chain(Field::parse(scan))
            .chain(Field::parse(operation.query))
            .map(|field| {
                let mut parameter = parameter(field.name, "query", schema_of(&field));
                parameter["required"] = json!(field.is_required);
                parameter["description"] = json!(field.about);
                parameter
            });
        let query: Vec<Value> = query.collect();
        if !query.is_empty() {
            described["parameters"] = json!(query);
        }
        if let Some((media, schema)) = self.content(operation.takes) {
            let media = match operation.method {
                Method::Patch => "application/merge-patch+json",
                _ => media,
            };
            described["requestBody"] =
                json!({"required": true, "content": {media: {"schema": schema}}});
        }
        for (status, body) in responses(route, operation) {
            let response = &mut described["responses"][status.to_string()];
            response["description"] = json!(meaning(status));
            if let (Body::Empty, Some(response)) = (body, response.as_object_mut()) {
                response.remove("content");
            }
            if let Some((media, schema)) = self.content(body) {
                response["content"][media]["schema"] = schema;
            }
        }
        if route.handler(operation.method).is_ok() {
            allow_warning(&mut described["responses"]);
        }
        described
    }

    fn content(&mut self, body: Body) -> Option<(&'static str, Value)> {
        Some(match body {
            Body::Empty => return None,
            Body::Data(data) => ("application/json", envelope(self.register(data))),
            Body::Json(bare) => ("application/json", self.register(bare)),
            Body::Text => ("text/plain", schema("string")),
            Body::Archive => ("application/gzip", binary()),
            Body::Bytes(media_type) => (media_type, binary()),
        })
    }

    fn register(&mut self, named: Schema) -> Value {
        for nested in named.nested {
            self.register(*nested);
        }
        if !self.schemas.contains_key(named.name)
            && let fields = named.fields()
            && !fields.is_empty()
        {
            self.schemas
                .insert(named.name.to_owned(), object_of(fields));
        }
        schema(named.name)
    }
}

/// The text that `path-help` shows for a route.
pub fn help<C>(route: &Route<C>) -> String {
    let mut lines = vec![format!("Route: {}", route.pattern.replace("{*", "{"))];
    if route.access == Access::Sudo {
        lines.push("Requires the sudo capability.".to_owned());
    }
    for operation in &route.operations {
        lines.push(format!(
            "\n    {}: {}",
            verb(operation.method),
            operation.summary
        ));
        let body = match operation.takes {
            Body::Json(schema) => schema.fields(),
            _ => Vec::new(),
        };
        for field in body.into_iter().chain(Field::parse(operation.query)) {
            let required = match field.default {
                Some(default) => format!(", default {default}"),
                None if field.is_required => ", required".to_owned(),
                None => String::new(),
            };
            let line = format!(
                "        {} ({}{required})  {}",
                field.name, field.kind, field.about
            );
            lines.push(line.trim_end().to_owned());
        }
    }
    lines.join("\n")
}

fn verb(method: Method) -> &'static str {
    match method {
        Method::Read | Method::Help => "GET",
        Method::List => "LIST",
        Method::Update | Method::Recover => "POST",
        Method::Delete => "DELETE",
        Method::Patch => "PATCH",
    }
}

/// The errors that the pipeline can return, followed by the operation's own responses.
fn responses<C>(route: &Route<C>, operation: &Operation) -> Vec<(u16, Body)> {
    let is_list = operation.method == Method::List;
    let is_read = is_list || operation.method == Method::Read;
    let has_body = !matches!(operation.takes, Body::Empty);
    let is_checked = route.access != Access::Unauthenticated;
    let errors = [
        (400, true),
        (
            403,
            is_checked || route.secondary == Secondary::PreferringToken,
        ),
        (
            404,
            route.pattern.contains('{') || route.handler(Method::List).is_ok(),
        ),
        (405, is_list),
        (408, has_body),
        (413, has_body),
        (415, operation.method == Method::Patch),
        (429, is_checked || route.handler(operation.method).is_ok()),
        (500, is_checked || !is_read || route.reads_on_active),
        (503, true),
        (507, is_checked && !is_read),
    ];
    let errors = errors.into_iter().filter(|(_, applies)| *applies);
    let mut all: Vec<_> = errors.map(|(status, _)| (status, Body::ERRORS)).collect();
    all.extend(&operation.responses);
    if all.iter().all(|(status, _)| 300 <= *status) {
        all.push(match is_list {
            true => (200, Body::Data(Schema::KEYS)),
            false => (204, Body::Empty),
        });
    }
    all
}

/// A warning about a field turns a response without a body into one without data.
fn allow_warning(responses: &mut Value) {
    let (warned, has_empty) = (envelope(schema("object?")), responses.get("204").is_some());
    let has_content = responses.get("200").is_some();
    match responses.pointer_mut("/200/content/application~1json/schema") {
        Some(usual) if has_empty && *usual != warned => {
            *usual = json!({"anyOf": [usual.take(), warned]});
        }
        _ if has_content => {}
        _ => {
            let content = json!({"application/json": {"schema": warned}});
            responses["200"] =
                json!({"description": "Success, with a warning.", "content": content});
        }
    }
}

fn meaning(status: u16) -> &'static str {
    match status {
        202 => "The work continues in the background.",
        ..300 => "Success.",
        400 => "The request is invalid. Nothing was changed.",
        403 => "The token is missing, invalid or not authorized.",
        404 => "Not found.",
        405 => "The operation is unsupported or disabled.",
        408 => "The body did not arrive in time. Nothing was changed.",
        409 => "The request conflicts with the current state.",
        413 => "The body is too large. Nothing was changed.",
        415 => "The Content-Type is wrong. Nothing was changed.",
        429 => "Too many requests; from sys/health, the node is a standby.",
        472 => "The node belongs to a DR secondary.",
        474 => "The node is unsealed but cannot serve.",
        501 => "The node is not initialized.",
        503 => "The node is sealed, starting or without a quorum. Nothing was changed; retry.",
        507 => "Storage is full. Nothing was changed.",
        530 => "The node was removed from the cluster.",
        _ => "The request failed or its outcome is unknown; the errors say which.",
    }
}

fn without_bodies(mut operation: Value, id: &str) -> Value {
    operation["operationId"] = json!(id);
    for (_, response) in operation["responses"].as_object_mut().into_iter().flatten() {
        *response = json!({"description": response["description"]});
    }
    operation
}

fn object_of(fields: impl IntoIterator<Item = Field>) -> Value {
    let mut properties = Map::new();
    let mut required = Vec::new();
    for field in fields {
        let mut described = schema_of(&field);
        if !field.about.is_empty() && described.get("$ref").is_none() {
            described["description"] = json!(field.about);
        }
        properties.insert(field.name.to_owned(), described);
        if field.is_required {
            required.push(field.name);
        }
    }
    let mut object = json!({"type": "object", "properties": properties});
    if !required.is_empty() {
        object["required"] = json!(required);
    }
    object
}

fn schema_of(field: &Field) -> Value {
    let mut schema = schema(field.kind);
    if let Some(default) = field.default_value() {
        schema["default"] = default;
    }
    schema
}

/// From the notation of [`Schema`] to a schema.
fn schema(kind: &str) -> Value {
    if let Some(kind) = kind.strip_suffix('?') {
        let mut schema = schema(kind);
        schema["nullable"] = json!(true);
        return schema;
    }
    if let Some(inner) = kind
        .strip_prefix('[')
        .and_then(|kind| kind.strip_suffix(']'))
    {
        return json!({"type": "array", "items": schema(inner)});
    }
    if let Some(inner) = kind
        .strip_prefix('{')
        .and_then(|kind| kind.strip_suffix('}'))
    {
        return json!({"type": "object", "additionalProperties": schema(inner)});
    }
    match kind {
        "string" | "integer" | "number" | "boolean" | "object" => json!({"type": kind}),
        "time" => json!({"type": "string", "format": "date-time"}),
        // Seconds, or as Go writes them: 1h30m.
        "duration" => json!({"anyOf": [{"type": "integer"}, {"type": "string"}]}),
        name => reference(name),
    }
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn binary() -> Value {
    json!({"type": "string", "format": "binary"})
}

fn parameter(name: &str, place: &str, schema: Value) -> Value {
    json!({"name": name, "in": place, "required": place == "path", "schema": schema})
}

/// What is around `data` in every logical reply.
fn envelope(data: Value) -> Value {
    let mut envelope = object_of(Field::parse(ENVELOPE));
    envelope["properties"]["data"] = data;
    envelope["required"]
        .as_array_mut()
        .expect("it has required fields")
        .push(json!("data"));
    envelope
}
