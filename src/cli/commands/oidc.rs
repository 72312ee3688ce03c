//! The browser's part of `login -method=oidc`: opens the provider's page and waits for its redirect.

use std::convert::Infallible;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Map, Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::call::send;
use crate::cli::client::Client;
use crate::cli::ending::Exit;
use crate::cli::output::cell;
use crate::http::urlencoded;

const WAIT_MAX: Duration = Duration::from_secs(10 * 60);
const FORM_BYTES_MAX: usize = 64 << 10;

/// Returns the query for the mount's `oidc/callback`.
pub(super) fn authorize(
    client: &Client,
    mount: &str,
    options: &Map<String, Value>,
) -> anyhow::Result<Value> {
    let option = |name: &str, default: &str| options.get(name).map_or(default.to_owned(), cell);
    if option("callbackmode", "client") != "client" {
        return Err(Exit::local("callbackmode: only \"client\" is supported"));
    }
    let Some(skips_browser) = urlencoded::boolean(&option("skip_browser", "false")) else {
        return Err(Exit::local("skip_browser: expected true or false"));
    };
    let address = format!(
        "{}:{}",
        option("listenaddress", "localhost"),
        option("port", "8250")
    );
    let listener = Handle::current().block_on(TcpListener::bind(&address));
    let listener =
        listener.with_context(|| format!("listen on {address}; choose another with port=N"))?;
    let port = option("callbackport", &listener.local_addr()?.port().to_string());
    let (scheme, host) = (
        option("callbackmethod", "http"),
        option("callbackhost", "localhost"),
    );
    let redirect_uri = format!("{scheme}://{host}:{port}/oidc/callback");
    let nonce = uuid::Uuid::new_v4().to_string();
    let request =
        json!({"role": option("role", ""), "redirect_uri": redirect_uri, "client_nonce": nonce});
    let started = send(
        client,
        Method::PUT,
        &format!("{mount}/oidc/auth_url"),
        &request,
    )?;
    let url = started["data"]["auth_url"].as_str().unwrap_or_default();
    if !url.starts_with("https://") && !url.starts_with("http://") {
        bail!(
            "the server returned no login URL; add {redirect_uri} to the role's allowed_redirect_uris"
        );
    }
    eprintln!(
        "Complete the login via your OIDC provider. Open this link in your browser:\n\n    {url}\n"
    );
    let opener = if cfg!(target_os = "macos") {
        "open"
    } else {
        "xdg-open"
    };
    if !skips_browser
        && let Err(error) = Command::new(opener)
            .arg(url)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
    {
        eprintln!("warning: failed to start {opener}: {error}");
    }
    let state = urlencoded::query(url.split_once('?').unwrap_or_default().1).remove("state");
    let redirected =
        async { tokio::time::timeout(WAIT_MAX, redirect(listener, json!(state))).await };
    let fields = Handle::current()
        .block_on(redirected)
        .context("wait for the browser")??;
    let field = |name: &str| fields.get(name).map(cell).unwrap_or_default();
    Ok(
        json!({"state": state, "code": field("code"), "error": field("error"), "client_nonce": nonce}),
    )
}

/// The fields of the first request that repeats `state`. Other local pages cannot end the wait.
async fn redirect(listener: TcpListener, state: Value) -> anyhow::Result<Map<String, Value>> {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    loop {
        let (stream, _) = tokio::select! {
            Some(fields) = receiver.recv() => return Ok(fields),
            accepted = listener.accept() => accepted?,
        };
        let (sender, state) = (sender.clone(), state.clone());
        tokio::spawn(async move {
            let found = std::sync::OnceLock::new();
            let service = service_fn(async |request| {
                let fields = fields_of(request).await;
                let (status, text) =
                    match fields.get("state") == Some(&state) && found.set(fields).is_ok() {
                        true => (
                            StatusCode::OK,
                            "You can close this page and return to the terminal.",
                        ),
                        false => (
                            StatusCode::NOT_FOUND,
                            "This is not the login that the terminal waits for.",
                        ),
                    };
                let mut response = Response::new(Full::new(Bytes::from(text)));
                *response.status_mut() = status;
                Ok::<_, Infallible>(response)
            });
            // The login goes on whether or not the browser reads the page.
            let _ = http1::Builder::new()
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service)
                .await;
            found.into_inner().map(|fields| sender.send(fields).is_ok())
        });
    }
}

async fn fields_of(request: Request<Incoming>) -> Map<String, Value> {
    let (head, body) = request.into_parts();
    let form = match head.method {
        Method::POST => Limited::new(body, FORM_BYTES_MAX)
            .collect()
            .await
            .map(|it| it.to_bytes())
            .unwrap_or_default(),
        _ => Bytes::from(head.uri.query().unwrap_or_default().to_owned()),
    };
    urlencoded::form(&form).unwrap_or_default()
}
