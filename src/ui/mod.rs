//! The web UI's files, embedded in the binary.
//!
//! They are the same for every client and hold no state: the web UI gets all of its
//! data from the public API.

use hyper::header::{self, HeaderMap, HeaderValue};

/// The URL path of the web UI. Its other files are below it.
pub(crate) const ROOT: &str = "/ui/";

/// One file of the web UI.
pub(crate) struct Asset {
    name: &'static str,
    pub(crate) text: &'static str,
}

impl Asset {
    /// The file at a URL path.
    pub(crate) fn at(path: &str) -> Option<&'static Self> {
        let name = match path.strip_prefix(ROOT)? {
            "" => "index.html",
            name if is_oidc_callback(name) => "callback.html",
            name => name,
        };
        ASSETS.iter().find(|asset| asset.name == name)
    }

    /// The content type and the security headers.
    pub(crate) fn headers(&self) -> HeaderMap {
        let content_type = match self.name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        };
        let headers = [
            (header::CONTENT_TYPE, content_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
        ];
        HeaderMap::from_iter(headers.map(|(name, value)| (name, HeaderValue::from_static(value))))
    }
}

/// Vault's UI has this path, so the redirect URIs of existing OIDC roles work.
fn is_oidc_callback(name: &str) -> bool {
    name.strip_prefix("vault/auth/")
        .is_some_and(|rest| rest.ends_with("/oidc/callback"))
}

/// `form-action` keeps a key out of the URL if a form is submitted before its script loads.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($($name:literal,)*) => {
        &[$(Asset { name: $name, text: include_str!($name) }),*]
    };
}

const ASSETS: &[Asset] = embed![
    "index.html",
    "callback.html",
    "icon.svg",
    "style.css",
    "account.js",
    "address.js",
    "api.js",
    "archive.js",
    "callback.js",
    "change.js",
    "chart.js",
    "dialog.js",
    "dom.js",
    "download.js",
    "earlier.js",
    "editor.js",
    "fields.js",
    "folders.js",
    "format.js",
    "graphs.js",
    "init.js",
    "join.js",
    "json.js",
    "kv.js",
    "live.js",
    "main.js",
    "members.js",
    "oidc.js",
    "poll.js",
    "recover.js",
    "replication.js",
    "restore.js",
    "schedules.js",
    "secret.js",
    "session.js",
    "state.js",
    "summary.js",
    "timeline.js",
    "unseal.js",
    "usage.js",
    "views.js",
];
