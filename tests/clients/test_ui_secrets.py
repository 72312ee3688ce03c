"""The web UI's secrets view."""

import json
from urllib.parse import quote

import pytest
import test_ui
from browsers import ENTER, ESCAPE, TAB
from conftest import running
from servers import Cluster
from test_ui import MARKUP, call, token_with, with_ui
from waiting import await_that

pytestmark = test_ui.pytestmark
page = test_ui.page

EXACT = (
    '{"__proto__":{"deep":[1.10,{"x":null},[]]},"big":12345678901234567890123,'
    '"lines":"a\\r\\nb ","password":"hunter2","text":"007",'
    '"":"","none":null,"on":true,"pem":"\\na\\n\\tb\\n","two\\nlines":"\\u0000"}'
)
TWICE = ('{"a": [{"b\\":": ":", "k": 1, "k": 2}]}', "appears twice")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(with_ui(Cluster(tmp_path_factory.mktemp("cluster"), 1))) as cluster:
        cluster.form(shares=1, threshold=1).mount_kv("v1")
        call(cluster, "POST", "sys/mounts/team/v2", type="kv-v2")
        yield cluster


def api(path):
    return quote(path.replace("team/v2/", "team/v2/data/"))


def put(cluster, path, text='{"password":"hunter2"}'):
    body = f'{{"data":{text}}}' if path.startswith("team/v2/") else text
    answer = cluster.nodes[0].request("PUT", api(path), cluster.root_token, data=body)
    assert answer.ok, answer.text


def stored(cluster, path):
    """The secret with its fractions as text, or None."""
    answer = cluster.nodes[0].request("GET", api(path), cluster.root_token)
    data = answer.json(parse_float=str).get("data")
    return data["data"] if data and path.startswith("team/v2/") else data


def open_secret(page, cluster, path, token=None):
    if page.text("#sign-out"):
        page.click("#sign-out")
        page.submit("#token", token)
    else:
        page.open(cluster.nodes[0].address, token or cluster.root_token, "secrets")
    page.submit("#path", path)
    page.shows("#secret-title", path)


def press(page, scope, text):
    """Clicks the button whose text starts with `text`."""
    click = f"e.checkVisibility() && e.textContent.startsWith({json.dumps(text)}) && !e.click()"
    await_that(f"{text!r} in {scope}", lambda: any(page.browser.each(f"{scope} button", click)))


def save(page, text):
    page.await_usable("#editor .primary")
    if page.text("#editor-add"):
        page.click("#editor-mode")
    page.browser.fill("#editor-text", text)
    page.click("#editor .primary")


def draft(page):
    return page.browser.each("#editor-text", "e.value")[0]


def holds(page, text):
    return any(text in it for it in page.browser.each("html, textarea", "e.value ?? e.outerHTML"))


def field(key, part="textarea"):
    return f"#editor-rows [aria-label='{key}'] {part}"


def unmasked(page):
    clear = "getComputedStyle(e).webkitTextSecurity == 'none' && e.value"
    return list(filter(None, page.browser.each("#editor textarea", clear)))


@pytest.mark.parametrize("mount", ["v1/", "team/v2/"])
def test_browse_reveal_and_edit_by_keyboard(page, browser, cluster, mount):
    path = f"{mount}app/db"
    put(cluster, path, EXACT)
    page.open(cluster.nodes[0].address, cluster.root_token, "secrets")
    for name in (mount, f"{mount}app/", path):
        page.tab_to(f"#folder-list [value='{name}']")
        browser.press(ENTER)
    page.shows("#secret-rows", "password ••••••••")
    assert not holds(page, "hunter2")
    for key, value in [("big", "12345678901234567890123"), ("password", "hunter2")]:
        page.tab_to(f"[aria-label='Show: {key}']")
        browser.press(ENTER)
        page.shows("#secret-rows", f"{key} {value}")
    browser.press(ENTER)
    assert not holds(page, "hunter2")
    page.screenshot("secret")
    page.view("cluster")
    assert not holds(page, "12345678901234567890123")

    page.view("secrets")
    page.tab_to("#secret-actions .primary")
    browser.press(ENTER)
    page.tab_to(field("password"))
    browser.fill(field("password"), "hunter3")
    assert unmasked(page) == []
    page.tab_to("#editor .primary")
    browser.press(ENTER)
    page.shows("#notice.good", f"Saved {path}")
    assert stored(cluster, path) == json.loads(EXACT.replace("hunter2", "hunter3"), parse_float=str)
    assert not holds(page, "hunter3")


def test_fields_add_rename_remove_and_check_keys(page, browser, cluster):
    def refused(error):
        page.click("#editor .primary")
        page.shows("#editor .error", error)

    path = "team/v2/fields"
    put(cluster, path, EXACT)
    open_secret(page, cluster, path)
    press(page, "#secret", "Edit")
    page.click("#editor-add")
    browser.press(f"{TAB}first{ENTER}second")
    refused("A value has no key")
    browser.fill(field("New key", "input"), "text")
    refused('The key "text" appears twice')
    browser.fill(field("text", "input"), "renamed")
    page.select(field("password", "select"), "json")
    refused('Invalid JSON in "password"')
    assert "hunter2" not in page.text("body")
    press(page, field("password", ""), "Remove")
    browser.fill(field("big"), "98765432109876543210987")
    press(page, field("New key", ""), "Show")
    assert unmasked(page) == ["first\nsecond"]
    page.screenshot("fields")
    page.view("cluster")
    page.view("secrets")
    assert unmasked(page) == []

    page.click("#editor-mode")
    assert '"renamed": "007"' in draft(page)
    page.click("#editor-mode")
    assert unmasked(page) == []
    page.click("#editor .primary")
    page.shows("#notice.good", "Saved")
    expected = json.loads(EXACT, parse_float=str)
    expected.update(big=98765432109876543210987, renamed="007", text="first\nsecond")
    del expected["password"]
    assert stored(cluster, path) == expected


@pytest.mark.parametrize("path", ["v1/contested", "team/v2/contested"])
def test_conflict_keeps_the_text(page, browser, cluster, path):
    open_secret(page, cluster, path)
    press(page, "#secret", "Create")
    for text, error in [('{"a":', "Invalid JSON"), ("[1]", "is a JSON object"), TWICE]:
        save(page, text)
        page.shows("#editor .error", error)
    put(cluster, path, '{"theirs":1}')
    page.shows("#secret-rows", "theirs")
    save(page, '{"mine": 1}')
    page.shows("#editor .error", "Not saved: another client")
    page.screenshot("conflict")

    press(page, "#folder-path", "Mounts")
    page.shows("dialog", "Discard your changes?")
    browser.press(ESCAPE)
    assert (draft(page), stored(cluster, path)) == ('{"mine": 1}', {"theirs": 1})

    # The confirmation covers only the change that the web UI has shown.
    page.click("#editor .primary")
    page.shows("dialog", f"Replace {path}?")
    put(cluster, path, '{"later":1}')
    page.click("#dialog-confirm")
    page.shows("#secret-rows", "later")
    page.click("#editor .primary")
    page.click("#dialog-confirm")
    page.shows("#notice.good", "Saved")
    assert stored(cluster, path) == {"mine": 1}


def test_another_secret_with_the_same_version_is_a_conflict(page, cluster):
    path = "team/v2/recreated"
    put(cluster, path)
    open_secret(page, cluster, path)
    press(page, "#secret", "Edit")
    call(cluster, "DELETE", "team/v2/metadata/recreated")
    put(cluster, path, '{"theirs":1}')
    page.shows("#secret-rows", "theirs")
    save(page, '{"mine": 1}')
    page.shows("#editor .error", "Not saved: another client")
    assert stored(cluster, path) == {"theirs": 1}


def test_versions_delete_and_undelete(page, cluster):
    path = "team/v2/history"
    for number in (1, 2, 3):
        put(cluster, path, f'{{"key{number}":1}}')
    call(cluster, "PUT", "team/v2/destroy/history", versions=[1])
    open_secret(page, cluster, path)
    press(page, "#secret", "Delete")
    page.click("#dialog-cancel")
    assert stored(cluster, path) == {"key3": 1}
    press(page, "#secret", "Delete")
    page.shows("dialog", f"Delete version 3 of {path}?")
    page.click("#dialog-confirm")
    page.shows("#secret", "Version 3 is deleted")
    page.screenshot("versions")
    assert stored(cluster, path) is None
    press(page, "#secret", "Undelete")
    page.shows("#secret-rows", "key3")

    press(page, "#versions", "Version 1")
    page.shows("#secret", "Version 1 is destroyed")
    assert "delete" not in page.text("#secret-actions").lower()
    press(page, "#versions", "Version 2")
    press(page, "#secret", "Edit as a new version")
    page.click("#editor .primary")
    page.shows("#secret-note", "Version 4")
    assert stored(cluster, path) == {"key2": 1}


def test_url_names_a_secret_and_survives_sign_in(page, browser, cluster):
    path, fragment = "team/v2/linked/a b?", "#/secrets/team/v2/linked/a%20b%3F"
    for key in ("old", "new"):
        put(cluster, path, f'{{"{key}":1}}')
    page.open(f"{cluster.nodes[0].address}/ui/{fragment}", cluster.root_token)
    page.shows("#secret-rows", "new")
    press(page, "#versions", "Version 1")
    page.shows("#secret-rows", "old")
    page.click("#secret-actions :last-child")
    page.shows("#notice.good", "Copied the link")
    assert browser.clipboard().endswith(f"/ui/{fragment}?version=1")
    browser.reload()
    page.shows("#secret-rows", "old")

    press(page, "#secret", "Edit")
    save(page, "unsaved")
    browser.evaluate("location.hash = '#/secrets/v1/'")
    page.click("#dialog-cancel")
    await_that("the URL to return", lambda: fragment in browser.evaluate("location.hash"))
    for rest, error in [("none/a", "no access"), ("v1/%", "malformed"), ("v1/a?b", "takes only")]:
        browser.evaluate(f"location.hash = '#/secrets/{rest}'")
        page.shows("#path-error", error)
    assert draft(page) == "unsaved"
    page.click("#sign-out")
    assert browser.evaluate("location.hash") == ""


def test_odd_names_work_or_are_refused(page, cluster):
    mount = "v1/"
    names = ["a#b", "a?list=true", "100%", "%2e%2e", "a b+c", "é\\…", MARKUP.replace("/", " ")]
    folder = f"{mount}odd #?%/"
    for number, name in enumerate(names):
        put(cluster, folder + name, json.dumps({f"{MARKUP}{number}": MARKUP}))
    page.open(cluster.nodes[0].address, cluster.root_token, "secrets")
    page.submit("#path", folder)
    for number, name in enumerate(names):
        press(page, "#folder-list", name)
        page.shows("#secret-rows", f"{MARKUP}{number}")
    for step, numbers in [(-1, range(len(names) - 2, -1, -1)), (1, range(1, len(names)))]:
        for number in numbers:
            page.browser.evaluate(f"history.go({step})")
            page.shows("#secret-rows", f"{MARKUP}{number}")
    press(page, "#secret-rows", "Show")
    page.shows("#secret code", MARKUP)
    assert page.browser.texts("b, [src=x]") == []
    press(page, "#secret", "Delete")
    page.click("#dialog-confirm")
    page.shows("#notice.good", "Deleted")
    assert stored(cluster, folder + names[-1]) is None

    put(cluster, "team/v2/#?% ", '{"versioned":1}')
    page.submit("#path", "team/v2/#?% ")
    page.shows("#secret-rows", "versioned")

    for name in ("../sys/health", "a/./b", "a//b", ".."):
        page.submit("#path", mount + name)
        page.shows("#path-form .error", f'cannot use "{mount}{name}"')
    page.submit("#path", "sys/health")
    page.shows("#path-form .error", "no access to a KV mount")


def test_long_folder_is_paged(page, browser, cluster):
    for number in range(201):
        put(cluster, f"v1/many/{number:03}&")
    page.open(cluster.nodes[0].address, cluster.root_token, "secrets")
    page.submit("#path", "v1/many/")
    page.click("#folder-more")
    page.shows("#folder-list", "199& 200&")
    assert (len(browser.texts("#folder-list li")), page.text("#folder-more")) == (201, "")


def test_token_sees_only_what_it_may(page, cluster):
    def token(**rules):
        paths = (f'path "team/v2/{it}/*" {{ capabilities = {rules[it]} }}' for it in rules)
        return token_with(cluster, "\n".join(paths).replace("'", '"'))

    path = "team/v2/shared"
    put(cluster, path)
    page.open(cluster.nodes[0].address, token(data=["read"]))
    page.shows("#folder-list", "team/v2/")
    assert page.text("#views, #folder li") == "Cluster Secrets team/v2/ version 2"
    page.submit("#path", path)
    page.shows("#folder", "may not list this folder")
    page.shows("#secret-rows", "password")
    assert page.text("#secret-actions") == "Copy link"

    open_secret(page, cluster, path, token(metadata=["list", "read"]))
    page.shows("#folder-list", "shared")
    page.shows("#secret", "may not read this secret's values")
    page.shows("#versions", "Version 1")

    open_secret(page, cluster, path, token(data=["create", "update"]))
    press(page, "#secret", "Write new data")
    page.click("#editor .primary")
    page.shows("#editor .error", "Enter a key")
    save(page, '{"mine": 1}')
    page.click("#dialog-confirm")
    page.shows("#editor .error", "the secret exists")

    # Without delete/, the web UI can delete only the current version, and checks which that is.
    open_secret(page, cluster, path, token(data=["read", "delete"]))
    press(page, "#secret", "Delete")
    put(cluster, path)
    page.click("#dialog-confirm")
    page.shows("#notice.bad", "Nothing was changed: the secret has changed")
    page.shows("#secret-note", "Version 2")
    press(page, "#secret", "Delete")
    page.click("#dialog-confirm")
    page.shows("#secret", "Version 2 is deleted")
    assert page.text("#secret-actions") == "Copy link"


@pytest.mark.parametrize("ending", ["sign-out", "revocation"])
def test_nothing_outlives_the_token(page, cluster, ending):
    put(cluster, "v1/private/name")
    token = token_with(cluster, 'path "v1/*" { capabilities = ["read", "list", "update"] }')
    open_secret(page, cluster, "v1/private/name", token)
    press(page, "#secret", "Show")
    press(page, "#secret", "Edit")
    page.await_usable(field("password"))
    if ending == "sign-out":
        page.click("#sign-out")
    else:
        call(cluster, "PUT", "auth/token/revoke", token=token)
        page.browser.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        page.shows("#denied", "invalid or has expired")
    page.await_usable("#token")
    assert not holds(page, "hunter2") and not holds(page, "private")
    assert page.forget() == []
