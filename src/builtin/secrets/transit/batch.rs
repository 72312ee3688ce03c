//! Runs an operation on the request's own fields, or on each item of its `batch_input`.

use serde_json::{Map, Value, json};

use crate::logical::fairness::compute_all;
use crate::logical::{Context, Fields, Reply, Response, VaultError, bad, data, object};

/// A longer batch leaves the request thread.
const INLINE_ITEMS_MAX: usize = 32;
const ITEMS_MAX: usize = 100_000;
const COSTLY_ITEMS_MAX: usize = 10_000;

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
        Some(Value::Array(items)) if ITEMS_MAX < items.len() => {
            bad(format!("a batch has at most {ITEMS_MAX} items"))
        }
        Some(Value::Array(items)) => (items.iter())
            .map(|item| supported(Fields::of(Some(item.as_object().ok_or_else(invalid)?))))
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
    let items = items(cx.body())?;
    if is_costly && COSTLY_ITEMS_MAX < items.len() {
        return bad(format!(
            "a batch for an asymmetric key has at most {COSTLY_ITEMS_MAX} items"
        ));
    } else if !is_costly && items.len() <= INLINE_ITEMS_MAX {
        let outcomes = items.into_iter().map(operation).collect();
        return response(cx.body(), failures, outcomes).map(Reply::from);
    }
    let outcomes = in_turns(cx, operation)?;
    let body = cx.shared_body();
    Ok(Reply::defer(async move {
        response(body.get(), failures, outcomes.await?)
    }))
}

/// The outcome of each item. Other requests take turns with them.
pub(super) fn in_turns<F: Fn(Fields<'_>) -> Outcome + Send + 'static>(
    cx: &Context,
    operation: F,
) -> Result<impl Future<Output = Result<Vec<Outcome>, VaultError>> + use<F>, VaultError> {
    let (count, body) = (items(cx.body())?.len(), cx.shared_body());
    let outcomes = (0..count).map(move |index| {
        let item = body
            .get()
            .and_then(|it| it.get("batch_input")?.get(index)?.as_object());
        operation(Fields::of(item.or(body.get())))
    });
    Ok(compute_all(cx.source(), outcomes))
}

pub(super) fn response(
    body: Option<&Map<String, Value>>,
    failures: Failures,
    mut outcomes: Vec<Outcome>,
) -> Result<Response, VaultError> {
    let fields = Fields::of(body);
    if body.is_none_or(|body| body.get("batch_input").is_none_or(Value::is_null)) {
        return outcomes.swap_remove(0).map(data);
    }
    let (mut results, mut status, mut has_success) = (Vec::new(), None, false);
    for (item, outcome) in items(body)?.into_iter().zip(outcomes) {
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

/// The router checks only the request's own fields.
fn supported(item: Fields<'_>) -> Result<Fields<'_>, VaultError> {
    for name in ["nonce", "signature_context"] {
        if !item.text(name)?.is_empty() {
            return bad(format!("Holdfast does not support {name}"));
        }
    }
    Ok(item)
}
