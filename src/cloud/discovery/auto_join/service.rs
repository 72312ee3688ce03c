//! The APIs that providers ask: each answer bounded in size, each refusal in
//! the service's own short word, never in its sentences, which may quote what
//! was sent.

use bytes::Bytes;
use http::{Request, Response, request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::FindError;
use crate::outbound::{ClientError, Origin, Remote, call};

/// The largest answer read, in bytes: a page of some hundred servers.
const BODY_BYTES_MAX: usize = 8 << 20;

/// One API.
pub(crate) struct Service {
    what: &'static str,
    pub remote: Remote,
    /// Before each path; without a slash at its end.
    base: String,
}

impl Service {
    /// An API at a URL. `what` names it in errors.
    ///
    /// # Errors
    /// `Unprepared`: it is no URL.
    pub fn at(what: &'static str, url: &str) -> Result<Self, FindError> {
        let malformed =
            || FindError::Unprepared(format!("{what}: its address is not an http or https URL"));
        let origin = Origin::parse(url).ok_or_else(malformed)?;
        let uri: http::Uri = url.trim().parse().map_err(|_| malformed())?;
        Ok(Self {
            what,
            remote: Remote::of(origin),
            base: uri.path().trim_end_matches('/').to_owned(),
        })
    }

    /// The API behind one URL, and the path and query of that URL.
    ///
    /// # Errors
    /// As [`Self::at`].
    pub fn of(what: &'static str, url: &str) -> Result<(Self, String), FindError> {
        let mut service = Self::at(what, url)?;
        service.base.clear();
        let uri: http::Uri = url.trim().parse().map_err(|_| service.unexpected())?;
        let path = match uri.query() {
            Some(query) => format!("{}?{query}", uri.path()),
            None => uri.path().to_owned(),
        };
        Ok((service, path))
    }

    /// The URL of the API's root path.
    pub fn url(&self) -> String {
        format!("{}{}/", self.remote.origin(), self.base)
    }

    /// Path and query of a URL of this API, below its own path; `None` if it is
    /// another's.
    pub fn below(&self, url: &str) -> Option<String> {
        let uri: http::Uri = url.parse().ok()?;
        let path = uri.path_and_query()?.as_str();
        let path = path.strip_prefix(self.base.as_str())?;
        (Origin::parse(url)? == *self.remote.origin()).then(|| path.to_owned())
    }

    /// Sends a request whose URI is a path below the API's own.
    ///
    /// # Errors
    /// `Unreachable`; an error status is not one.
    pub async fn ask(&self, request: Request<Bytes>) -> Result<Response<Vec<u8>>, FindError> {
        let unreachable = |source| FindError::Unreachable {
            what: self.what,
            source,
        };
        let (mut head, body) = request.into_parts();
        let path = format!("{}{}", self.base, head.uri);
        head.uri = path.parse().map_err(|_| {
            unreachable(ClientError::Shape {
                origin: self.remote.origin().clone(),
                what: "path of the request",
            })
        })?;
        let request = Request::from_parts(head, body);
        let answer = call(&self.remote, request, BODY_BYTES_MAX).await;
        answer.map_err(unreachable)
    }

    /// As [`Self::ask`], of what answers JSON.
    ///
    /// # Errors
    /// Also `Refused` and `Unexpected`.
    pub async fn json(&self, request: request::Builder, body: Bytes) -> Result<Value, FindError> {
        let request = request.body(body).map_err(|_| self.unexpected())?;
        let answer = self.ask(request).await?;
        let status = answer.status();
        let value = serde_json::from_slice::<Value>(answer.body());
        if !status.is_success() {
            let value = value.unwrap_or_default();
            return Err(self.refused(status.as_u16(), code_of(&value)));
        }
        value.map_err(|_| self.unexpected())
    }

    /// As [`Self::ask`], of what answers one line.
    ///
    /// # Errors
    /// Also `Refused` and `Unexpected`.
    pub async fn line(&self, request: request::Builder) -> Result<String, FindError> {
        let request = request.body(Bytes::new()).map_err(|_| self.unexpected())?;
        let answer = self.ask(request).await?;
        if !answer.status().is_success() {
            return Err(self.refused(answer.status().as_u16(), None));
        }
        let text = String::from_utf8(answer.into_body()).map_err(|_| self.unexpected())?;
        let line = text.lines().next().unwrap_or_default().trim();
        if line.is_empty() || LINE_BYTES_MAX < line.len() {
            return Err(self.unexpected());
        }
        Ok(line.to_owned())
    }

    /// It refused. `code` is shown only if it is a word.
    pub fn refused(&self, status: u16, code: Option<&str>) -> FindError {
        let is_word = |code: &&str| {
            let fine = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
            (1..=64).contains(&code.len()) && code.chars().all(fine)
        };
        FindError::Refused {
            what: self.what,
            status,
            code: code.filter(is_word).map(str::to_owned),
        }
    }

    /// It answered something else than it is known to.
    pub fn unexpected(&self) -> FindError {
        FindError::Unexpected(self.what)
    }
}

/// Longer than any token.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The short word for what went wrong: of Kubernetes, Google, Azure, OAuth, AWS.
fn code_of(answer: &Value) -> Option<&str> {
    let error = &answer["error"];
    let words = [
        &answer["reason"],
        &error["status"],
        &error["code"],
        error,
        &answer["__type"],
    ];
    words.into_iter().find_map(Value::as_str)
}

/// Pairs as a query or a form has them.
pub(crate) fn form(pairs: &[(&str, &str)]) -> String {
    let pairs = pairs
        .iter()
        .map(|(key, value)| format!("{}={}", encoded(key), encoded(value)));
    pairs.collect::<Vec<_>>().join("&")
}

/// A text as part of a path or a query: everything but letters, digits and
/// `-._~` by its bytes.
pub(crate) fn encoded(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn form_encodes_what_would_end_a_value() {
        let pairs = [("labelSelector", "app=x,y in (a b)"), ("a&b", "ü")];
        assert_eq!(
            form(&pairs),
            "labelSelector=app%3Dx%2Cy%20in%20%28a%20b%29&a%26b=%C3%BC"
        );
        assert_eq!(encoded("../../x"), "..%2F..%2Fx");
    }

    #[test]
    fn refusal_is_a_word_or_nothing() {
        let service = Service::at("the API", "https://a.example/v1/").expect("a URL");
        let text = |code| service.refused(403, code).to_string();
        assert_eq!(text(Some("AuthFailure")), "the API: status 403 AuthFailure");
        assert_eq!(text(Some("the key s3cret is wrong")), "the API: status 403");
        assert_eq!(text(None), "the API: status 403");
        for (answer, code) in [
            (
                json!({"kind": "Status", "reason": "Forbidden"}),
                "Forbidden",
            ),
            (
                json!({"error": {"code": 403, "status": "PERMISSION_DENIED"}}),
                "PERMISSION_DENIED",
            ),
            (
                json!({"error": {"code": "AuthorizationFailed"}}),
                "AuthorizationFailed",
            ),
            (json!({"error": "invalid_client"}), "invalid_client"),
        ] {
            assert_eq!(code_of(&answer), Some(code));
        }
    }

    #[test]
    fn address_of_a_service_must_be_a_url() {
        for url in [
            "",
            "a.example",
            "ftp://a.example",
            "https://user:secret@a.example",
        ] {
            let error = Service::at("the API", url).err().expect(url);
            assert_eq!(
                error.to_string(),
                "the API: its address is not an http or https URL"
            );
        }
    }
}
