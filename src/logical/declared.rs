//! Holds a request against the fields that its route declares, so that none is ignored silently.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::schema::Field;
use super::{Fields, Output, Params, Request, Schema, Shape, VaultError, bad};

const UNSUPPORTED: &str = "Unsupported:";
const IGNORED: &str = "Ignored:";
/// The server reads these for every route.
const COMMON_PARAMETERS: [&str; 8] = [
    "after",
    "help",
    "limit",
    "list",
    "read_snapshot_id",
    "recover_snapshot_id",
    "recover_source_path",
    "scan",
];
/// A warning repeats no more of the client's text.
const NAMES_MAX: usize = 32;
const NAME_CHARACTERS_MAX: usize = 64;

/// The fields and query parameters of all operations of a route.
#[derive(Default)]
pub struct Declared {
    fields: BTreeMap<&'static str, Field>,
    parameters: BTreeSet<&'static str>,
    is_open: bool,
}

/// What a response must say about its request's fields.
#[derive(Default)]
pub struct Remarks {
    warnings: Vec<String>,
    /// A value was lost. Otherwise the warnings are not worth turning a 204 into a 200.
    is_material: bool,
}

impl Declared {
    pub(super) fn add_body(&mut self, schema: &Schema) {
        self.is_open |= schema.is_open;
        (self.fields).extend(schema.fields().into_iter().map(|it| (it.name, it)));
    }

    pub(super) fn add_query(&mut self, fields: &'static str) {
        self.parameters
            .extend(Field::parse(fields).map(|it| it.name));
    }

    /// Fails if the request sets an unsupported field.
    pub fn refuse_unsupported(&self, request: &Request) -> Result<(), VaultError> {
        match self.marked(request, UNSUPPORTED).next() {
            Some((name, reason)) => bad(format!("Holdfast does not support {name}: {reason}")),
            None => Ok(()),
        }
    }

    /// The warnings about unknown and ignored fields. A field may repeat a part of the path.
    pub fn remarks(&self, request: &Request, params: &Params) -> Remarks {
        let mut unknown = BTreeSet::new();
        let mut is_material = false;
        let mut note = |name: &str, is_empty: bool| {
            is_material |= !is_empty;
            if unknown.len() < NAMES_MAX {
                unknown.insert(String::from_iter(name.chars().take(NAME_CHARACTERS_MAX)));
            }
        };
        for (name, value) in request.body.iter().flatten().filter(|_| !self.is_open) {
            let repeats_path = || value.as_str().is_some_and(|it| params.has_value(it));
            if !self.fields.contains_key(name.as_str()) && !repeats_path() {
                note(name, is_zero(value));
            }
        }
        for (name, text) in request.query.iter().filter(|_| !self.is_open) {
            let name = name.as_str();
            if !self.parameters.contains(name)
                && !COMMON_PARAMETERS.contains(&name)
                && !params.has_value(text)
            {
                note(name, text.is_empty());
            }
        }
        let ignored = self.marked(request, IGNORED);
        let ignored = ignored.map(|(name, reason)| format!("Holdfast ignores {name}: {reason}"));
        let mut warnings = Vec::from_iter(ignored);
        is_material |= !warnings.is_empty();
        if !unknown.is_empty() {
            let names = Vec::from_iter(unknown).join(" ");
            warnings.push(format!(
                "Endpoint ignored these unrecognized parameters: [{names}]"
            ));
        }
        Remarks {
            warnings,
            is_material,
        }
    }

    /// The fields with `mark` that the request sets, each with the reason.
    fn marked(
        &self,
        request: &Request,
        mark: &'static str,
    ) -> impl Iterator<Item = (&'static str, &'static str)> {
        let given = request.body.iter().flatten();
        given.filter_map(move |(name, value)| {
            let field = self.fields.get(name.as_str())?;
            let reason = field.about.strip_prefix(mark)?.trim().trim_end_matches('.');
            let fields = Fields::of(request.body.as_ref());
            (!is_default(field, value, fields)).then_some((field.name, reason))
        })
    }
}

impl Remarks {
    /// Adds the warnings to `output`, if its form has room for them.
    pub fn add_to(mut self, output: Output) -> Result<Output, VaultError> {
        let mut output = match output {
            Output::Encoded(it) if !self.warnings.is_empty() => Output::Decoded(it.decode()?),
            other => other,
        };
        if let Output::Decoded(response) | Output::Leased(response, ..) = &mut output {
            let has_body =
                response.data.is_some() || response.auth.is_some() || !response.warnings.is_empty();
            if response.shape != Shape::Bare && (has_body || self.is_material) {
                response.warnings.append(&mut self.warnings);
            }
        }
        Ok(output)
    }
}

/// Clients such as Terraform send every field that they know, with its default.
fn is_default(field: &Field, value: &Value, fields: Fields<'_>) -> bool {
    let (name, default) = (field.name, field.default.unwrap_or_default());
    match field.kind {
        _ if value.is_null() => true,
        "boolean" => fields
            .boolean(name)
            .is_ok_and(|it| it == Some(default == "true")),
        "duration" => {
            let default = super::fields::seconds_of(&default.into());
            fields
                .seconds(name)
                .is_ok_and(|it| it == 0 || Some(it) == default)
        }
        "integer" => {
            let default = default.parse().unwrap_or(0);
            fields.integer(name).is_ok_and(|it| it == default)
        }
        _ => {
            is_zero(value)
                || fields
                    .comma_texts(name)
                    .is_ok_and(|it| it.unwrap_or_default().join(",") == default)
        }
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(it) => !it,
        Value::Number(it) => it.as_f64() == Some(0.0),
        Value::String(it) => it.is_empty(),
        Value::Array(it) => it.is_empty(),
        Value::Object(it) => it.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::testing::TestMount;
    use crate::*;

    const BACKEND: Backend = Backend {
        types: &["example"],
        versions: &[""],
        level: 0,
        class: Class::Secrets(SecretsEngine::PLAIN),
        routes: || {
            let fields = "ttl      duration       How long it lasts.
                          bound    [string]       Unsupported: it cannot be enforced.
                          strict   boolean=true   Unsupported: it is always strict.
                          pause    duration=5m    Ignored: nothing pauses.";
            let route = Route::new("roles/{name}").write("write", "Write.");
            vec![
                route
                    .takes(Schema::new("Role", fields))
                    .run(async |_| Ok(())),
            ]
        },
    };

    async fn outcome(body: serde_json::Value) -> String {
        match TestMount::new(&BACKEND).write("roles/web", body).await {
            Ok(response) => response.warnings.join("; "),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test]
    async fn field_is_honoured_refused_or_warned_of() {
        let unknown = "Endpoint ignored these unrecognized parameters: [max_tll zero]";
        for (body, expected) in [
            (json!({"ttl": "1h", "role_name": "web", "zero": 0}), ""),
            (json!({"bound": "", "strict": "true", "pause": 300}), ""),
            (json!({"bound": [], "strict": null, "pause": "0s"}), ""),
            (json!({"max_tll": "1h", "zero": 0}), unknown),
            (
                json!({"pause": "1s"}),
                "Holdfast ignores pause: nothing pauses",
            ),
            (
                json!({"bound": ["a"]}),
                "Holdfast does not support bound: it cannot be enforced",
            ),
            (
                json!({"strict": false}),
                "Holdfast does not support strict: it is always strict",
            ),
            (
                json!({"strict": "no"}),
                "Holdfast does not support strict: it is always strict",
            ),
        ] {
            assert_eq!(outcome(body.clone()).await, expected, "{body}");
        }
    }

    #[tokio::test]
    async fn warning_repeats_little_of_the_request() {
        let names = (0..1000).map(|number| (format!("{number}{}", "x".repeat(1000)), json!(1)));
        assert!(outcome(names.collect()).await.len() < 2200);
    }
}
