//! The HTTP side of CORS, rate-limit quotas and auditing.

use std::pin::pin;
use std::sync::Arc;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, StatusCode};

use super::admission::CHARGE;
use super::body::empty;
use super::complexity::JsonLimits;
use super::errors::{self, Spelling};
use super::reply::{self, Reply};
use super::request::{Arrival, Call};
use super::router::{Router, wrong_method};
use super::urlencoded;
use crate::vault::Exchange;

const METHODS: &str = "DELETE,GET,OPTIONS,PATCH,POST,PUT,LIST,SCAN";

pub(super) async fn serve(
    router: &Router,
    mut call: Call,
    arrival: &Arrival,
    limits: Option<JsonLimits>,
) -> Reply {
    let mut cors_headers = None;
    if let Some(origin) = call
        .headers
        .get(header::ORIGIN)
        .filter(|origin| !origin.is_empty())
    {
        match Box::pin(cors(router, &call.method, &call.headers, origin)).await {
            Ok(headers) => cors_headers = Some(headers),
            Err(reply) => return *reply,
        }
    }
    let admitted = router.admit(&mut call, arrival, limits).await;
    // Decoding the query takes memory too, so it follows the admission.
    let query = call.uri.query().filter(|_| admitted.is_ok());
    let query = urlencoded::query(query.unwrap_or_default());
    let exchange = Exchange::new(call.path.clone(), query, call.headers.clone());
    let _listed = router.requests.begin(&call.method, &exchange);
    // A scope takes its future by value, so pinning it first saves a copy.
    let served = pin!(async {
        match admitted {
            Ok(charge) => CHARGE.scope(charge, pin!(router.api(call, arrival))).await,
            Err(reply) => router.refuse(&call.method, &call.headers, reply).await,
        }
    });
    let mut reply = Exchange::scope(Some(Arc::clone(&exchange)), served).await;
    if let Err(error) = exchange.finish(reply.status()).await {
        reply = errors::reply(&error, Spelling::Logical);
    }
    if let Some(text) = exchange.quota_error.get() {
        reply = reply::errors(StatusCode::TOO_MANY_REQUESTS, std::slice::from_ref(text));
    }
    for &(name, value) in exchange.quota_headers.get().into_iter().flatten() {
        reply.headers_mut().entry(name).or_insert(value.into());
    }
    for (name, text) in exchange.backend_headers.get().into_iter().flatten() {
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            reply.headers_mut().append(*name, value);
        }
    }
    if let Some(headers) = cors_headers {
        reply.headers_mut().extend(headers);
    }
    reply
}

/// The headers for the response, or the whole response to a preflight or a foreign origin.
async fn cors(
    router: &Router,
    method: &Method,
    sent: &HeaderMap,
    origin: &HeaderValue,
) -> Result<HeaderMap, Box<Reply>> {
    let mut headers = HeaderMap::new();
    let Some(vault) = router.vault.as_vault() else {
        return Ok(headers);
    };
    let cors = vault
        .cors()
        .await
        .map_err(|error| Box::new(errors::reply(&error, Spelling::Bare)))?;
    let Some(cors) = cors else { return Ok(headers) };
    if !cors
        .allowed_origins
        .iter()
        .any(|allowed| allowed == "*" || allowed == origin)
    {
        return Err(Box::new(reply::errors(
            StatusCode::FORBIDDEN,
            &["origin not allowed".to_owned()],
        )));
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    headers.insert(header::VARY, HeaderValue::from_static("Origin"));
    if cors.allow_credentials {
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
    }
    if method != Method::OPTIONS {
        return Ok(headers);
    }
    let asked = sent.get(header::ACCESS_CONTROL_REQUEST_METHOD);
    if !asked.is_some_and(|asked| METHODS.split(',').any(|method| asked == method)) {
        return Err(Box::new(wrong_method()));
    }
    headers.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static(METHODS),
    );
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, 300.into());
    if let Ok(allowed) = cors.allowed_headers.join(",").into_bytes().try_into() {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
    }
    let mut preflight = Reply::new(empty());
    *preflight.headers_mut() = headers;
    Err(Box::new(preflight))
}
