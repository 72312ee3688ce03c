//! Request paths: what is refused, what is redirected, what reaches the vault.
//!
//! Cleaning works on the path as sent, as Go's multiplexer does, so that
//! `a%2F%2Fb` stays one name; decoding comes after.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use percent_encoding::percent_decode_str;

/// What to do with a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// `/v1/<path>`, percent-decoded, without the prefix.
    Api(String),
    /// 307 to this path, still encoded.
    Redirect(String),
    /// 400: it contains a control character.
    Unprintable,
    /// 400 with this text: not percent-encoded UTF-8.
    Malformed(&'static str),
    /// 404.
    Unknown,
}

/// Judges a path as sent (no query).
#[must_use]
pub fn target(encoded: &str) -> Target {
    if let Some(path) = encoded.strip_prefix("/v1/").filter(|path| is_plain(path)) {
        return Target::Api(path.into());
    }
    decoded_target(encoded)
}

/// Whether neither decoding nor cleaning can change a path below `/v1/`.
fn is_plain(path: &str) -> bool {
    let mut previous = b'/';
    let is_ordinary = |byte| match (std::mem::replace(&mut previous, byte), byte) {
        (b'/', b'/' | b'.') | (_, b'%') => false,
        _ => byte.is_ascii_graphic(),
    };
    path != "sys" && path.bytes().all(is_ordinary)
}

fn decoded_target(encoded: &str) -> Target {
    let decoded = match percent_decode(encoded, Plus::IsItself) {
        Ok(decoded) => decoded,
        Err(reason) => return Target::Malformed(reason),
    };
    if decoded.chars().any(char::is_control) {
        return Target::Unprintable;
    }
    if let Some(path) = ocsp_path(encoded) {
        return Target::Api(path);
    }
    let cleaned = clean(encoded);
    if decoded != encoded && cleaned == encoded && decoded.split('/').any(|part| part == "..") {
        return Target::Malformed("relative paths not supported");
    }
    if cleaned != encoded {
        // A browser would read `/\host` as another site.
        return Target::Redirect(cleaned.replace('\\', "%5C"));
    }
    match encoded {
        "/" | "/ui" => Target::Redirect("/ui/".into()),
        "/v1/sys" => Target::Redirect("/v1/sys/".into()),
        _ => match decoded.strip_prefix("/v1/") {
            Some(path) => Target::Api(path.into()),
            None => Target::Unknown,
        },
    }
}

/// OCSP clients append Base64 to the responder's URL, often without escaping its slashes, and
/// cleaning would corrupt it. No other name is exactly one DER sequence in Base64.
fn ocsp_path(encoded: &str) -> Option<String> {
    let (mount, request) = encoded.strip_prefix("/v1/")?.split_once("/ocsp/")?;
    let request = percent_decode(request.trim_start_matches('/'), Plus::IsItself).ok()?;
    let der = STANDARD_NO_PAD.decode(request.trim_end_matches('=')).ok()?;
    let (length, content) = match der[..] {
        [0x30, 0x82, high, low, ref content @ ..] => (u16::from_be_bytes([high, low]), content),
        [0x30, 0x81, length, ref content @ ..] | [0x30, length, ref content @ ..] => {
            (length.into(), content)
        }
        _ => return None,
    };
    let is_request = usize::from(length) == content.len() && content.starts_with(&[0x30]);
    (is_request && is_plain(&format!("{mount}/ocsp"))).then(|| format!("{mount}/ocsp/{request}"))
}

/// Resolves `.`, `..` and empty segments; a trailing slash stays.
fn clean(path: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    let mut cleaned = String::with_capacity(path.len());
    for segment in &segments {
        cleaned.push('/');
        cleaned.push_str(segment);
    }
    let last = path.rsplit('/').next().unwrap_or_default();
    if cleaned.is_empty() || matches!(last, "" | ".") {
        cleaned.push('/');
    }
    cleaned
}

/// How to read `+`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plus {
    /// In paths.
    IsItself,
    /// In queries and forms.
    IsSpace,
}

/// Decodes `%XX`.
///
/// # Errors
/// A `%` without two hexadecimal digits; a result that is not UTF-8 (lossy
/// decoding would make two different paths one).
pub fn percent_decode(text: &str, plus: Plus) -> Result<String, &'static str> {
    // The library passes malformed escapes through.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return Err("invalid URL escape");
    }
    let decoded = match plus {
        Plus::IsItself => percent_decode_str(text).collect(),
        Plus::IsSpace => percent_decode_str(&text.replace('+', " ")).collect(),
    };
    String::from_utf8(decoded).map_err(|_| "path is not valid UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn shortcut_agrees_with_decoding(path in "/v1/(sys|%2e|[a/./% \\t\\\\é]){0,6}") {
            proptest::prop_assert_eq!(target(&path), decoded_target(&path));
        }
    }

    #[test]
    fn target_as_a_real_server_judges() {
        let api = |path: &str| Target::Api(path.into());
        let redirect = |path: &str| Target::Redirect(path.into());
        for (path, expected) in [
            ("/v1/kv1/f", api("kv1/f")),
            ("/v1/", api("")),
            ("/v1/sys/", api("sys/")),
            ("/v1/kv1/a%2F%2Fb", api("kv1/a//b")),
            ("/v1/kv1/a+b%20c", api("kv1/a+b c")),
            ("/v1/kv1/%C3%A9", api("kv1/é")),
            ("/v1", Target::Unknown),
            ("/v2/foo", Target::Unknown),
            ("/favicon.ico", Target::Unknown),
            ("/", redirect("/ui/")),
            ("/ui", redirect("/ui/")),
            ("/v1/sys", redirect("/v1/sys/")),
            ("/v1//kv1/raw", redirect("/v1/kv1/raw")),
            ("/v1/kv1/a/../b", redirect("/v1/kv1/b")),
            ("/v1/../../x", redirect("/x")),
            ("/v1/./kv1/f", redirect("/v1/kv1/f")),
            ("/v1//", redirect("/v1/")),
            ("//", redirect("/")),
            ("//evil.example/x", redirect("/evil.example/x")),
            ("//\\evil.example", redirect("/%5Cevil.example")),
            ("/v1/kv1/..", redirect("/v1")),
            ("/v1/kv1/raw%00x", Target::Unprintable),
            ("/v1/kv1/a%0ab", Target::Unprintable),
            ("/v1/kv1/%zz", Target::Malformed("invalid URL escape")),
            ("/v1/kv1/%4", Target::Malformed("invalid URL escape")),
            (
                "/v1/kv1/%2e%2e/core",
                Target::Malformed("relative paths not supported"),
            ),
            ("/v1/kv1/%ff", Target::Malformed("path is not valid UTF-8")),
        ] {
            assert_eq!(target(path), expected, "{path}");
        }
    }
}
