//! Response wrapping: the client gets a single-use token that unwraps the response. As in OpenBao,
//! the response is stored in that token's cubbyhole. The JWT format is not supported.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::cubbyhole::RESPONSE;
use super::{Call, NewToken, Route, Token, Tokens, Visitor, cubbyhole, present_salt};
use crate::clock;
use crate::logical::fields::nanoseconds;
use crate::logical::{Access, Body, Output, Raw, Schema, bad, data};
use crate::vault::storage::{ATTEMPTS_MAX, Batch, Committed, Session, malformed};
use crate::vault::{
    Method, Request, Response, Result, Shape, VaultError, internal, object, rfc3339, text_field,
    uuid,
};

/// The policy that only allows unwrapping.
pub(super) const POLICY: &str = "response-wrapping";
/// The metadata that `sys/wrapping/lookup` returns.
const ABOUT: &str = "wrapinfo";
const INVALID: &str = "wrapping token is not valid or does not exist";
const JSON: &str = "application/json";
const UNWRAP: &str = "sys/wrapping/unwrap";
const REWRAP: &str = "sys/wrapping/rewrap";

/// Parses `X-Vault-Wrap-TTL`: seconds, or a Go duration. `None` means no wrapping.
///
/// # Errors
/// The message for the client.
pub fn wrap_ttl(header: &str) -> Result<Option<Duration>, String> {
    let refusal = |reason: &str| format!("error parsing X-Vault-Wrap-TTL header: {reason}");
    let span = nanoseconds(header.trim()).map_err(|reason| refusal(&reason))?;
    match u64::try_from(span) {
        Ok(0) => Ok(None),
        Ok(span) => Ok(Some(Duration::from_nanos(span))),
        Err(_) => Err(refusal("requested wrap ttl cannot be negative")),
    }
}

/// A response that is about to be stored in a cubbyhole.
struct Wrapped<'a> {
    /// The complete body of the original response.
    body: Zeroizing<String>,
    ttl: Duration,
    /// The path of the original request.
    path: &'a str,
    display_name: &'a str,
    /// The accessor of a token or an AppRole secret ID in the response.
    accessor: Option<String>,
}

impl Wrapped<'_> {
    /// Adds the wrapping token and its cubbyhole to `batch`, and returns the client's response.
    async fn put(
        &self,
        session: &Session,
        batch: &mut Batch<'_>,
        now: SystemTime,
        made_by: &str,
    ) -> Result<Response> {
        let salt = present_salt(session).await?;
        let policies = vec![POLICY.to_owned()];
        let token = NewToken::by(made_by, self.display_name, policies, self.ttl, now).for_uses(1);
        token.put(batch, &salt);
        let prefix = cubbyhole::prefix_of(session, token.cubbyhole_id()).await?;
        let response = Zeroizing::new(json!({RESPONSE: self.body.as_str()}).to_string());
        batch.put(&format!("{prefix}{RESPONSE}"), response.as_bytes());
        let ttl = u64::try_from(self.ttl.as_nanos()).unwrap_or(u64::MAX);
        let about = json!({
            "creation_path": self.path,
            "creation_time": rfc3339(now),
            "creation_ttl": ttl,
        });
        batch.put(&format!("{prefix}{ABOUT}"), about.to_string().as_bytes());
        let mut info = object(json!({
            "token": token.text(),
            "accessor": token.accessor(),
            "ttl": self.ttl.as_secs(),
            "creation_time": rfc3339(now),
            "creation_path": self.path,
        }));
        if let Some(accessor) = &self.accessor {
            info.insert("wrapped_accessor".to_owned(), json!(accessor));
        }
        let fields = json!({"request_id": "", "wrap_info": info});
        Ok(whole(envelope(object(fields), Response::default())))
    }
}

/// The body of `response`, in which `fields` take precedence.
fn envelope(mut fields: Map<String, Value>, response: Response) -> Map<String, Value> {
    let warnings = Some(response.warnings).filter(|warnings| !warnings.is_empty());
    let others = json!({
        "request_id": "",
        "lease_id": "",
        "renewable": false,
        "lease_duration": response.lease_duration,
        "data": response.data,
        "wrap_info": null,
        "warnings": warnings,
        "auth": response.auth,
    });
    for (name, value) in object(others) {
        fields.entry(name).or_insert(value);
    }
    fields
}

/// A response that is sent without a further envelope.
fn whole(body: Map<String, Value>) -> Response {
    Response {
        shape: Shape::Bare,
        ..data(body)
    }
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("wrapping/wrap")
            .write("wrap", "Wrap the body; needs the header X-Vault-Wrap-TTL.")
            .takes(Schema::OBJECT)
            .responds(200, Body::Json(Schema::OBJECT))
            .run(wrap_body),
        Route::new("wrapping/lookup")
            .access(Access::Unauthenticated)
            .write(
                "read-wrapping-properties",
                "Read a wrapping token's origin.",
            )
            .takes(WRAPPING_TOKEN)
            .returns(WRAPPING_PROPERTIES)
            .responds(403, Body::ERRORS)
            .run(look_up)
            .also(Method::Read),
        Route::new("wrapping/unwrap")
            .access(Access::WrappingToken)
            .write("unwrap", "Return the wrapped response, once.")
            .takes(WRAPPING_TOKEN)
            .responds(200, Body::Json(Schema::OBJECT))
            .run(unwrap),
        Route::new("wrapping/rewrap")
            .write("rewrap", "Exchange a wrapping token for a new one.")
            .takes(WRAPPING_TOKEN)
            .responds(200, Body::Json(Schema::OBJECT))
            .run(rewrap),
    ]
}

impl Tokens {
    /// The wrapping token from the body, or else the request's token; and whether it is the latter.
    pub(crate) async fn wrapping_token(
        &self,
        session: &Session,
        request: &Request,
    ) -> Result<(Token, bool)> {
        let named = request.body.as_ref().and_then(|body| body.get("token"));
        let text = match (named, &request.token) {
            (Some(Value::String(text)), _) if text.is_empty() => {
                return forbidden("error validating wrapping token: empty token in request body");
            }
            (Some(Value::String(text)), _) => text.as_str(),
            (None | Some(Value::Null), Some(token)) => token.as_str(),
            (None | Some(Value::Null), None) => {
                return forbidden("error validating wrapping token: token is empty");
            }
            (Some(_), _) => {
                return forbidden(
                    "error validating wrapping token: could not decode token in request body",
                );
            }
        };
        let is_own = request
            .token
            .as_ref()
            .is_some_and(|own| own.as_str() == text);
        let found = self.live_token(session, text).await?;
        let is_wrapping =
            |token: &Token| token.entry.policies.as_deref() == Some(&[POLICY.to_owned()]);
        match found.filter(is_wrapping) {
            Some(token) => Ok((token, is_own)),
            None => bad(INVALID),
        }
    }

    /// Wraps `response`, unless it is empty. One with an error status may have secrets too.
    pub(crate) async fn wrap(
        &self,
        request: &Request,
        visitor: &Visitor,
        output: Output,
        ttl: Duration,
    ) -> Result<Response> {
        let mut fields = object(json!({"request_id": uuid()}));
        if let Output::Leased(_, id, renewable) = &output {
            fields.extend(object(json!({"lease_id": id, "renewable": renewable})));
        }
        let response = output.into_response()?;
        let is_empty =
            response.data.is_none() && response.auth.is_none() && response.warnings.is_empty();
        if is_empty || [Method::Help].contains(&request.method) {
            return Ok(response);
        }
        if request.path == REWRAP {
            return Ok(response);
        }
        let accessor = response.auth.as_ref().and_then(|auth| auth.get("accessor"));
        let is_secret_id = request.path.starts_with("auth/") && request.path.ends_with("secret-id");
        let data = response.data.as_ref().filter(|_| is_secret_id);
        let accessor = accessor.or_else(|| data?.get("secret_id_accessor"));
        let accessor = accessor.and_then(Value::as_str).map(str::to_owned);
        let refusal = response.status.filter(|status| 400 <= *status);
        let mut body = match request.path.as_str() {
            UNWRAP => response.data.unwrap_or_default(),
            _ => envelope(fields.clone(), response),
        };
        if let Some(status) = refusal {
            let raw = Raw {
                status,
                content_type: JSON,
                body: Value::Object(body).to_string().into(),
            };
            body = envelope(fields, raw.decode());
        }
        let caller = visitor.token.as_ref();
        let wrapped = Wrapped {
            body: Zeroizing::new(Value::Object(body).to_string()),
            ttl,
            path: &request.path,
            display_name: caller.map_or("", |caller| &caller.entry.display_name),
            accessor,
        };
        for _ in 0..ATTEMPTS_MAX {
            let session = self.storage.session().await?;
            let mut batch = session.batch();
            let now = clock::now();
            let response = wrapped
                .put(&session, &mut batch, now, &request.path)
                .await?;
            if self.storage.commit(batch).await? == Committed::Applied {
                return Ok(response);
            }
        }
        internal("storage changed while wrapping the response: the response is lost")
    }
}

async fn wrap_body(call: Call) -> Result<Response> {
    match call.request.wrap_ttl {
        Some(_) => Ok(data(call.request.body.clone().unwrap_or_default())),
        None => bad("endpoint requires response wrapping to be used"),
    }
}

async fn look_up(call: Call) -> Result<Response> {
    let (tokens, request) = (call.tokens(), &call.request);
    if request.wrap_ttl.is_some() {
        return Err(VaultError::PermissionDenied);
    }
    let session = call.storage.session().await?;
    about(&session, &tokens.wrapping_token(&session, request).await?.0).await
}

// The response depends on the commit that deletes the token, so a concurrent unwrap fails.
async fn unwrap(call: Call) -> Result<Option<Response>> {
    let (tokens, session) = (call.tokens(), &call.session);
    let token = &tokens.wrapping_token(session, &call.request).await?.0;
    let body = kept(session, token).await?;
    let body = serde_json::from_str(&body).map_err(|_| malformed("cubbyhole/"))?;
    let mut batch = session.batch();
    put_removal(session, &mut batch, token).await?;
    let response = refusal_in(&body).unwrap_or_else(|| whole(body));
    call.storage.finish(batch, response).await
}

/// The response with an error status that `body` holds, in OpenBao's form.
fn refusal_in(body: &Map<String, Value>) -> Option<Response> {
    let raw = body
        .get("data")
        .filter(|it| it["http_content_type"] == JSON)?;
    let status = u16::try_from(raw["http_status_code"].as_u64()?).ok();
    let text = raw["http_raw_body"].as_str()?;
    let json = Zeroizing::new(BASE64.decode(text).unwrap_or_else(|_| text.into()));
    Some(Response {
        status: Some(status.filter(|it| (400..600).contains(it))?),
        ..whole(serde_json::from_slice(&json).ok()?)
    })
}

async fn rewrap(call: Call) -> Result<Option<Response>> {
    let (tokens, session) = (call.tokens(), &call.session);
    let token = &tokens.wrapping_token(session, &call.request).await?.0;
    let body = kept(session, token).await?;
    let known = read_about(session, token).await?;
    let ttl = known.get("creation_ttl").and_then(Value::as_u64);
    let again = Wrapped {
        body,
        ttl: Duration::from_nanos(ttl.unwrap_or(0)),
        path: text_field(&known, "creation_path"),
        display_name: &token.entry.display_name,
        accessor: None,
    };
    let mut batch = session.batch();
    put_removal(session, &mut batch, token).await?;
    let now = clock::now();
    let response = again.put(session, &mut batch, now, REWRAP).await?;
    call.storage.finish(batch, response).await
}

fn forbidden<T>(text: &'static str) -> Result<T> {
    Err(VaultError::Forbidden(text))
}

async fn kept(session: &Session, token: &Token) -> Result<Zeroizing<String>> {
    let path = format!("{}{RESPONSE}", cubbyhole::prefix(session, token).await?);
    let Some(json) = session.value(&path).await? else {
        return bad("no response found inside the cubbyhole");
    };
    let fields: Map<String, Value> =
        serde_json::from_slice(&json).map_err(|_| malformed("cubbyhole/"))?;
    Ok(Zeroizing::new(text_field(&fields, RESPONSE).to_owned()))
}

async fn read_about(session: &Session, token: &Token) -> Result<Map<String, Value>> {
    let path = format!("{}{ABOUT}", cubbyhole::prefix(session, token).await?);
    let Some(json) = session.value(&path).await? else {
        return bad("no information found; wrapping token may be from a previous Vault version");
    };
    serde_json::from_slice(&json).map_err(|_| malformed("cubbyhole/"))
}

async fn about(session: &Session, token: &Token) -> Result<Response> {
    let mut known = read_about(session, token).await?;
    let ttl = known.get("creation_ttl").and_then(Value::as_u64);
    let seconds = ttl.unwrap_or(0) / 1_000_000_000;
    known.insert("creation_ttl".to_owned(), json!(seconds));
    Ok(data(known))
}

async fn put_removal(session: &Session, batch: &mut Batch<'_>, token: &Token) -> Result<()> {
    let prefix = cubbyhole::prefix(session, token).await?;
    for name in [RESPONSE, ABOUT] {
        batch.delete(&format!("{prefix}{name}"));
    }
    super::revocation::put_removal(session, batch, token).await
}

const WRAPPING_TOKEN: Schema = Schema::new(
    "WrappingToken",
    "token  string  The request's own by default.",
);
const WRAPPING_PROPERTIES: Schema = Schema::new(
    "WrappingProperties",
    "creation_path  string!
     creation_time  time!
     creation_ttl   integer!",
);

#[cfg(test)]
mod tests {
    use super::*;

    // As a real OpenBao 2.7.2 was seen to take them.
    #[test]
    fn header_says_for_how_long() {
        for (header, expected) in [
            ("", None),
            ("0", None),
            ("60", Some(60_000)),
            ("60s ", Some(60_000)),
            ("5m", Some(300_000)),
            ("1d", Some(86_400_000)),
            ("500ms", Some(500)),
        ] {
            let expected = expected.map(Duration::from_millis);
            assert_eq!(wrap_ttl(header), Ok(expected), "{header}");
        }
        for (header, reason) in [
            ("-5", "requested wrap ttl cannot be negative"),
            ("bogus", "time: invalid duration \"bogus\""),
            (
                "99999999999",
                "multiplication of durations resulted in overflow, one operand may be too large",
            ),
        ] {
            let text = format!("error parsing X-Vault-Wrap-TTL header: {reason}");
            assert_eq!(wrap_ttl(header), Err(text), "{header}");
        }
    }
}
