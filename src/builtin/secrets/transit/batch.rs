//! Runs an operation on the request's own fields, or on each item of its `batch_input`.

use serde_json::{Map, Value, json};

use crate::logical::fairness::compute;
use crate::logical::{Context, Fields, Reply, Response, VaultError, bad, data, object};

/// A longer batch leaves the request thread.
const INLINE_ITEMS_MAX: usize = 32;

pub(super) type Outcome = Result<Map<String, Value>, VaultError>;

/// How a batch reports its failed items.
#[derive(Clone, Copy)]
pub(super) struct Failures {
    /// They decide the response's status.
    pub(super) set_status: bool,
    /// The fields that a failed item has besides `error`.
    pub(super) fields: fn() -> Value,
}

impl Failures {
    pub(super) const QUIET: Self = Self {
        set_status: false,
        fields: || json!({}),
    };
}

pub(super) fn is_batch(cx: &Context) -> bool {
    cx.body()
        .is_some_and(|body| body.get("batch_input").is_some_and(|it| !it.is_null()))
}

/// The fields of each operation that `body` asks for.
pub(super) fn items(body: Option<&Map<String, Value>>) -> Result<Vec<Fields<'_>>, VaultError> {
    let invalid = || VaultError::Internal("batch_input must be a list of objects".to_owned());
    match body.and_then(|body| body.get("batch_input")) {
        None | Some(Value::Null) => Ok(vec![Fields::of(body)]),
        Some(Value::Array(items)) if items.is_empty() => bad("missing batch input to process"),
        Some(Value::Array(items)) => (items.iter())
            .map(|item| Ok(Fields::of(Some(item.as_object().ok_or_else(invalid)?))))
            .collect(),
        Some(_) => Err(invalid()),
    }
}

/// Runs `operation` off the request threads if it `is_costly` or the batch is long.
pub(super) fn respond(
    cx: &Context,
    (is_costly, failures): (bool, Failures),
    operation: impl Fn(Fields<'_>) -> Outcome + Send + 'static,
) -> Result<Reply, VaultError> {
    if !is_costly && items(cx.body())?.len() <= INLINE_ITEMS_MAX {
        return run(cx.body(), failures, &operation).map(Reply::from);
    }
    let body = cx.body().cloned();
    let work = move || run(body.as_ref(), failures, &operation);
    Ok(Reply::defer(compute(cx.source(), work)))
}

pub(super) fn run(
    body: Option<&Map<String, Value>>,
    failures: Failures,
    operation: &dyn Fn(Fields<'_>) -> Outcome,
) -> Result<Response, VaultError> {
    let fields = Fields::of(body);
    if body.is_none_or(|body| body.get("batch_input").is_none_or(Value::is_null)) {
        return operation(fields).map(data);
    }
    let (mut results, mut status, mut has_success) = (Vec::new(), None, false);
    for item in items(body)? {
        let outcome = operation(item);
        has_success |= outcome.is_ok();
        let mut result = outcome.unwrap_or_else(|error| {
            let is_bad = matches!(error, VaultError::BadRequest(_)) || status == Some(400);
            status = Some(if is_bad { 400 } else { 500 });
            let mut result = object((failures.fields)());
            result.insert("error".to_owned(), error.to_string().into());
            result
        });
        // A batch spells this field differently.
        if let Some(key) = result.remove("public_key") {
            result.insert("publickey".to_owned(), key);
        }
        result.insert("reference".to_owned(), item.text("reference")?.into());
        results.push(result);
    }
    let mut response = data(object(json!({"batch_results": results})));
    response.status = status.filter(|_| failures.set_status);
    if response.status.is_some() && has_success {
        match u16::try_from(fields.integer("partial_failure_response_code")?) {
            Ok(0) => {}
            Ok(code @ 200..=599) => response.status = Some(code),
            _ => (response.warnings).push("partial_failure_response_code is invalid".to_owned()),
        }
    }
    Ok(response)
}
