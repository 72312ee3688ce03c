"""Signing in to the web UI with a password or through an OIDC provider."""

from urllib.parse import quote

import pytest
import test_ui
from conftest import running
from servers import Cluster
from sessions import Session
from test_oidc_login import real_provider, sign_in
from test_ui import call, token_with, with_ui
from waiting import await_that

pytestmark = test_ui.pytestmark
page = test_ui.page

NOTHING = 'path "none" { capabilities = ["read"] }'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(with_ui(Cluster(tmp_path_factory.mktemp("cluster"), 1))) as cluster:
        yield cluster.form(shares=1, threshold=1)


@pytest.fixture(scope="module")
def callback(cluster):
    """The redirect URI of an OIDC mount at corp/sso."""
    redirect = f"{cluster.nodes[0].address}/ui/vault/auth/corp/sso/oidc/callback"
    with real_provider(redirect) as settings:
        call(cluster, "POST", "sys/auth/corp/sso", type="oidc")
        root = Session(cluster.nodes[0], cluster.root_token)
        root.put("auth/corp/sso/config", default_role="staff", **settings)
        for role, uri in [("staff", redirect), ("cli", "http://localhost:8250/oidc/callback")]:
            root.put(f"auth/corp/sso/role/{role}", user_claim="sub", allowed_redirect_uris=uri)
        yield redirect


def tokens(cluster, mount):
    usage = call(cluster, "GET", "sys/storage/raft/usage").json()["data"]["tokens"]
    return sum(row["count"] for row in usage if row["mount"] == f"auth/{mount}/")


def start_oidc(page, role="", is_isolated=False):
    page.browser.devtools("Network.clearBrowserCookies")
    if is_isolated:
        page.browser.devtools("Network.setCookie", name="isolate", value="1", domain="127.0.0.1")
    page.select("#method", "oidc")
    page.browser.fill("#oidc-role", role)
    page.submit("#oidc-mount", "corp/sso/")


def test_password_login_survives_a_reload_and_is_revoked_at_sign_out(page, browser, cluster):
    call(cluster, "POST", "sys/auth/userpass", type="userpass")
    root = Session(cluster.nodes[0], cluster.root_token)
    root.put("auth/userpass/users/ada", password=" pass word ")
    page.open(cluster.nodes[0].address)
    page.select("#method", "userpass")
    browser.fill("#username", "ada")
    page.submit("#password", "wrong")
    page.shows("#sign-in .error", "Invalid username or password")
    page.screenshot("password")
    page.submit("#password", " pass word ")
    page.view("cluster")
    assert browser.each("#password", "e.value") == [""]
    browser.reload()
    page.shows("#account-open", "userpass-ada")
    assert tokens(cluster, "userpass") == 1
    page.click("#sign-out")
    await_that("the token to be revoked", lambda: tokens(cluster, "userpass") == 0)
    assert page.forget() == []


def test_back_button_does_not_undo_a_sign_out(page, browser, cluster):
    address = cluster.nodes[0].address
    page.open(address, cluster.root_token, "policies")
    browser.open(f"{address}/ui/?again")
    page.click("#sign-out")
    browser.evaluate("history.back()")
    await_that("the first page", lambda: browser.evaluate("location.hash") == "#/policies")
    page.await_usable("#token")
    assert browser.texts("#policies *") == []


def test_sign_in_opens_on_the_listed_method(page, browser, cluster):
    address, listed = cluster.nodes[0].address, {"listing_visibility": "unauth"}
    mounts = {"a": "approle", "staff <b>%": "userpass", "z/sso": "oidc"}
    try:
        for path, kind in mounts.items():
            call(cluster, "POST", f"sys/auth/{quote(path)}", type=kind, config=listed)
        call(cluster, "POST", f"auth/{quote('staff <b>%')}/users/bo", password="secret")
        page.open(f"{address}/ui/vault/auth?with=z%2Fsso%2F")
        page.await_usable("#oidc-mount")
        assert browser.each("#oidc-mount", "e.value") == ["z/sso"]
        page.open(f"{address}/ui/vault/auth?redirect_to=%2Fvault%2Faccess")
        page.await_usable("#username")
        browser.fill("#username", "bo")
        page.submit("#password", "secret")
        page.shows("#account-open", "staff <b>%-bo")
        page.shows("#auth", "Auth methods")
    finally:
        for path in mounts:
            call(cluster, "DELETE", f"sys/auth/{quote(path)}")


def test_unused_password_is_not_kept(page, browser, cluster):
    page.open(cluster.nodes[0].address)
    page.select("#method", "userpass")
    browser.fill("#password", "hunter2")
    page.select("#method", "token")
    assert browser.each("#password", "e.value") == [""]


def test_pasted_token_is_not_revoked(page, cluster):
    token = token_with(cluster, NOTHING)
    page.open(cluster.nodes[0].address, token, "cluster")
    page.click("#sign-out")
    page.submit("#token", token)
    page.view("cluster")
    assert cluster.nodes[0].request("GET", "auth/token/lookup-self", token).ok


def test_token_is_described_renewed_and_copied(page, browser, cluster):
    token = token_with(cluster, NOTHING, display_name="ada", ttl="1h")
    call(cluster, "PUT", "auth/token/renew", token=token, increment="4m")
    page.open(cluster.nodes[0].address, token)
    page.shows("#account-open", "token-ada expires in")
    page.shows("#account-open .warn", "minutes")
    page.click("#account-open")
    page.click("#account-renew")
    page.shows("#account-expiry:not(.warn)", "expires in 59 minutes")
    page.screenshot("account")
    page.click("#account-copy")
    page.shows("#notice.good", "Copied the token")
    assert browser.clipboard() == token
    assert token not in browser.evaluate("document.documentElement.outerHTML")

    page.click("#sign-out")
    assert "token-ada" not in browser.texts("html")[0]
    page.submit("#token", cluster.root_token)
    page.shows("#account-open", "root never expires")
    page.click("#account-open")
    assert page.text("#account button, #no-access") == "Copy token"
    # Plain HTTP to another host has no clipboard API.
    browser.evaluate("!Object.defineProperty(navigator, 'clipboard', {configurable: true})")
    page.click("#account-copy")
    browser.evaluate("delete navigator.clipboard")
    assert browser.clipboard() == cluster.root_token


def test_token_without_capabilities_is_explained(page, cluster):
    page.open(cluster.nodes[0].address, token_with(cluster, NOTHING))
    page.shows("#no-access", "no access to KV secrets or cluster members")
    page.shows("#no-access-policies", "default")
    page.screenshot("no-access")
    page.open(cluster.nodes[0].address, token_with(cluster, NOTHING, no_default_policy=True))
    page.shows("#no-access", "no access to KV secrets or cluster members")
    page.click("#account-open")
    page.shows("#account", "Cannot read auth/token/lookup-self: permission denied")


def test_oidc_login_takes_only_its_own_popups_message(page, browser, cluster, callback):
    page.open(cluster.nodes[0].address)
    start_oidc(page)
    with browser.popup():
        await_that("the provider", lambda: browser.element("[name=login]"))
        browser.evaluate("opener.postMessage('?error=from_another_origin', '*')")
    browser.evaluate("postMessage('?error=from_another_window', '*')")
    with browser.popup():
        sign_in(browser, "ada")
    page.view("cluster")
    assert tokens(cluster, "corp/sso") == 1
    page.click("#sign-out")
    await_that("the token to be revoked", lambda: tokens(cluster, "corp/sso") == 0)


def test_oidc_login_works_when_the_provider_isolates_its_window(page, browser, cluster, callback):
    page.open(cluster.nodes[0].address)
    start_oidc(page, is_isolated=True)
    with browser.popup():
        await_that("the provider", lambda: browser.element("[name=login]"))
        assert browser.evaluate("opener") is None
    page.shows("#sign-in .error", "continue there")
    with browser.popup():
        sign_in(browser, "ada")
    page.view("cluster")
    browser.devtools("Network.clearBrowserCookies")
    page.click("#sign-out")
    await_that("the token to be revoked", lambda: tokens(cluster, "corp/sso") == 0)


def test_oidc_failures_are_explained(page, browser, cluster, callback):
    page.open(cluster.nodes[0].address)
    start_oidc(page, "cli")
    page.shows("#sign-in .error", f"Add {callback} to the role's allowed_redirect_uris")
    page.screenshot("oidc")

    for script, text in [
        (f"location = '{callback}?state=other&code=c'", "belongs to another login"),
        ("document.querySelector('[href$=abort]').click()", "refused the login: End-User aborted"),
        ("close()", "window was closed"),
    ]:
        start_oidc(page)
        with browser.popup():
            await_that("the provider", lambda: browser.element("[name=login]"))
            browser.evaluate(f"setTimeout(() => {script}, 100)")
        page.shows("#sign-in .error", text)
    assert tokens(cluster, "corp/sso") == 0
