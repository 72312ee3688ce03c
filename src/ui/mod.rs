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
            name if is_bookmark(name) => "bookmark.html",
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

/// A page of OpenBao's UI. `bookmark.js` opens the view that corresponds to it.
fn is_bookmark(name: &str) -> bool {
    name == "vault" || (name.starts_with("vault/") && !name.ends_with("/oidc/callback"))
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
    "bookmark.html",
    "callback.html",
    "icon.svg",
    "style.css",
    "account.js",
    "acl.js",
    "address.js",
    "api.js",
    "archive.js",
    "bookmark.js",
    "callback.js",
    "change.js",
    "chart.js",
    "compare.js",
    "credentials.js",
    "dialog.js",
    "dom.js",
    "dotenv.js",
    "download.js",
    "earlier.js",
    "editor.js",
    "explain.js",
    "fields.js",
    "folders.js",
    "format.js",
    "graphs.js",
    "import.js",
    "init.js",
    "inputs.js",
    "join.js",
    "json.js",
    "kv.js",
    "listed.js",
    "live.js",
    "logins.js",
    "main.js",
    "members.js",
    "mounts.js",
    "oidc.js",
    "policies.js",
    "poll.js",
    "recover.js",
    "remembered.js",
    "replication.js",
    "restore.js",
    "schedules.js",
    "schema.js",
    "screen.js",
    "search.js",
    "secret.js",
    "session.js",
    "settings.js",
    "source.js",
    "state.js",
    "summary.js",
    "timeline.js",
    "unseal.js",
    "usage.js",
    "views.js",
];
