"""Managing policies, mounts, users and roles in the web UI."""

import json
import subprocess
from urllib.parse import quote

import pytest
import test_ui
from conftest import running
from servers import Cluster
from test_ui import MARKUP, call, manuals_policy, token_with, with_ui
from test_ui_secrets import holds, press
from waiting import await_that

pytestmark = test_ui.pytestmark
page = test_ui.page

ODD = f"{MARKUP} 100%?#é"
READ = 'path "secret/data/app/*" {\n  capabilities = ["read"]\n}\n'
SETTINGS = {"cas_required": True, "ttl": "1h", "allow_slashes_in_identity_templates": True}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(with_ui(Cluster(tmp_path_factory.mktemp("cluster"), 1))) as cluster:
        cluster.form(shares=1, threshold=1)
        call(cluster, "POST", "sys/mounts/team/v2", type="kv-v2")
        for kind in ("userpass", "approle"):
            call(cluster, "POST", f"sys/auth/{kind}", type=kind)
        yield cluster


def read(cluster, path):
    return cluster.nodes[0].request("GET", quote(path), cluster.root_token).json().get("data")


def visit(page, cluster, fragment, token=None):
    token = token or token_with(cluster, manuals_policy("Engines and auth methods"))
    page.open(f"{cluster.nodes[0].address}/ui/#/{fragment}", token)


def go(page, fragment):
    page.browser.evaluate("location.hash = arguments[0]", f"#/{fragment}")


def follow(page, text):
    click = f"e.checkVisibility() && e.textContent == {json.dumps(text)} && !e.click()"
    await_that(f"the link {text!r}", lambda: any(page.browser.each(".page a", click)))


def enter(page, verb, **fields):
    """Types into the fields of the form with this button, and submits it."""
    for name, text in fields.items():
        page.await_usable(f".page [name={name}]")
        page.browser.fill(f".page [name={name}]", text)
    press(page, ".page .submit", verb)


def test_new_user_gets_from_initialization_to_an_applications_login(page, browser, fresh_cluster):
    (node,) = with_ui(fresh_cluster(1, formed=False)).nodes
    page.open(node.start().address)
    *keys, token = page.initialize()
    page.unseal(keys[:3])
    page.submit("#token", token)
    page.view("engines")
    follow(page, "Enable an engine")
    enter(page, "Enable")
    follow(page, "secret/")
    page.submit("#path", "secret/app/db")
    press(page, "#secret", "Create")
    browser.fill("#editor-rows input", "password")
    browser.fill("#editor-rows textarea", "hunter2")
    page.click("#editor .primary")
    page.shows("#notice.good", "Saved secret/app/db")

    page.view("policies")
    follow(page, "Create a policy")
    enter(page, "Save", name="App")
    page.shows("#notice.good", "Saved the policy app")
    page.view("auth")
    follow(page, "Enable a method")
    enter(page, "Enable")
    follow(page, "Create a role")
    enter(page, "Create", name="web", token_policies="app", token_ttl="20m")
    enter(page, "Generate a secret ID")
    press(page, ".issued", "Copy with")
    page.shows("#notice.good", "Copied the command")
    page.screenshot("role")

    command = browser.clipboard()
    assert not holds(page, command.split('"')[-2])
    login = subprocess.run(["sh", "-c", command], capture_output=True, check=True, timeout=60)
    auth = json.loads(login.stdout)["auth"]
    assert (auth["policies"], auth["lease_duration"]) == (["app", "default"], 1200)
    secret = node.request("GET", "secret/data/app/db", auth["client_token"]).json()
    assert secret["data"]["data"] == {"password": "hunter2"}


def test_policy_errors_point_at_their_line(page, browser, cluster):
    visit(page, cluster, "policies?new")
    for rule, line, error in [
        ('path "a" {\ncapabilities = ["read"\n}', 6, "expected"),
        ('path "a" {\ncapabilitis = ["read"]\n}', 5, 'path "a": invalid key "capabilitis".'),
        ('# "line 1"\npath "line 1" {\n\ncapabilities = ["<b>"]\n}', 7, 'path "line 1": invalid'),
    ]:
        enter(page, "Save", name=ODD, policy=READ + rule)
        page.shows("#policies .error", f"Line {line}: {error}")
        assert browser.texts(".gutter .bad") == [str(line)]
    page.screenshot("policy-error")

    # The draft outlasts a visit to another view, and a refusal to discard it.
    page.view("engines")
    page.click("nav [href='#/policies']")
    follow(page, "‹ Policies")
    page.click("#dialog-cancel")
    enter(page, "Save", name="default", policy=READ)
    page.shows("#policies .error", "already exists")
    enter(page, "Save", name=ODD)
    page.shows("#policies h2", ODD)
    assert read(cluster, f"sys/policies/acl/{ODD}")["policy"] == READ

    follow(page, "‹ Policies")
    follow(page, ODD)
    press(page, "#policies", "Delete")
    page.shows("#dialog", f"Delete the policy {ODD}? Every token")
    page.click("#dialog-confirm")
    page.shows("#notice.good", "Deleted the policy")
    assert read(cluster, f"sys/policies/acl/{ODD}") is None


@pytest.mark.parametrize("settings", [{}, SETTINGS])
def test_policy_edit_keeps_settings_and_notices_another_edit(page, cluster, settings):
    name = f"shared{len(settings)}"
    path = f"sys/policies/acl/{name}"
    call(cluster, "PUT", path, policy=READ, cas=-1, **settings)
    visit(page, cluster, f"policies/{name}")
    page.await_usable("[name=policy]")
    call(cluster, "PUT", path, policy=f"# {MARKUP}", cas=1, **settings)
    theirs = read(cluster, path)
    assert settings.keys() - {"ttl"} <= theirs.keys()
    enter(page, "Save", policy="# mine")
    page.shows("#policies .error", "another client has changed the policy")
    page.shows("#policies pre", MARKUP)
    assert read(cluster, path) == theirs
    enter(page, "Save")
    page.shows("#notice.good", "Saved")
    assert read(cluster, path) | {"version": 0} == theirs | {"policy": "# mine", "version": 0}


def test_explanation_names_the_rule_that_decides(page, browser, cluster):
    rules = """path "team/v2/data/*" { capabilities = ["read"] }
        path "team/v2/data/<b>/*" { capabilities = ["deny"] }"""
    call(cluster, "PUT", f"sys/policies/acl/{quote(ODD)}2", policy=rules)
    token = call(cluster, "POST", "auth/token/create", policies=[f"{ODD}2"]).json()["auth"]
    visit(page, cluster, f"policies/{quote(ODD)}2")
    enter(page, "Explain", path="team/v2/data/<b>/db")
    page.shows(".explanation .decides", f"team/v2/data/<b>/* in {ODD}2: deny")
    page.shows(".explanation li:not(.decides)", "team/v2/data/* in")
    page.screenshot("explain")

    browser.fill("[name=policy]", rules.replace("deny", "list"))
    enter(page, "Explain")
    page.shows(".explanation", "without your unsaved edit")
    enter(page, "Save")
    await_that("the saved policy", lambda: browser.texts(".explanation") == [""])
    page.select("[name=subject]", "accessor")
    enter(page, "Explain", accessor=token["accessor"])
    page.shows(".explanation .buttons", "list")
    enter(page, "Explain", path="team/v2/app")
    page.shows(".explanation .alert", "data/")


def test_mount_is_enabled_tuned_and_disabled(page, browser, cluster):
    visit(page, cluster, "engines?new")
    enter(page, "Enable", path="team/v2")
    page.shows("#engines .error", "already in use")
    page.click("#engines summary")
    enter(page, "Enable", path=ODD, description=MARKUP, max_lease_ttl="2h")
    page.shows("#engines tbody", f"{ODD}/ {MARKUP} kv v2")
    page.screenshot("engines")
    page.click(f"[aria-label='Settings: {ODD}/']")
    enter(page, "Save", description="ours")
    page.shows("#notice.good", "Saved")
    mount = read(cluster, "sys/mounts")[f"{ODD}/"]
    assert (mount["description"], mount["config"]["max_lease_ttl"]) == ("ours", 7200)

    page.view("engines")
    for is_replaced in (True, False):
        page.click(f"[aria-label='Disable: {ODD}/']")
        page.shows("#dialog", "every secret in it, with all versions")
        assert browser.each("#dialog-confirm", "e.disabled") == [True]
        browser.fill("#dialog input", ODD)
        page.screenshot("disable")
        if is_replaced:
            call(cluster, "DELETE", f"sys/mounts/{quote(ODD)}")
            call(cluster, "POST", f"sys/mounts/{quote(ODD)}", type="kv-v2", description="theirs")
        page.click("#dialog-confirm")
        page.shows("#notice", "Nothing was changed" if is_replaced else f"Disabled {ODD}/")
        page.shows("#engines tbody", "theirs" if is_replaced else "team/v2/")
        assert (f"{ODD}/" in read(cluster, "sys/mounts")) == is_replaced


def test_user_edit_changes_only_what_was_edited(page, browser, cluster):
    path = f"auth/{ODD}/users/zoë+a@b.c"
    call(cluster, "POST", f"sys/auth/{quote(ODD)}", type="userpass")
    visit(page, cluster, "auth", cluster.root_token)
    follow(page, f"{ODD}/")
    follow(page, "Create a user")
    enter(page, "Create", name="a/password", password=" x ")
    page.shows("#auth .error", 'Invalid name "a/password"')
    enter(page, "Create", name="<b> %?#")
    page.shows("#auth .error", 'Invalid name "<b> %?#": use letters')
    page.click("#auth summary")
    metadata = {"team": MARKUP}
    browser.fill("[name=alias_metadata]", json.dumps(metadata))
    enter(page, "Create", name="Zoë+a@b.c", token_policies="a, b")
    page.shows("#auth h2", "User zoë+a@b.c")
    page.click("#auth summary")
    page.screenshot("user")
    declared = call(cluster, "GET", "sys/internal/specs/openapi").json()["components"]["schemas"]
    fields = declared["UserRequest"]["properties"].items()
    current = {name for name, it in fields if "older name" not in it["description"]}
    assert set(browser.each("#auth [name]", "e.name")) == current

    call(cluster, "POST", quote(path), token_ttl=60, token_num_uses=5)
    theirs = read(cluster, path)
    assert (theirs["token_policies"], theirs["alias_metadata"]) == (["a", "b"], metadata)
    enter(page, "Save", token_ttl="1h")
    page.shows("#auth .error", "another client has set token_ttl to 60")
    enter(page, "Save")
    page.shows("#notice.good", f"Saved {path}")
    assert read(cluster, path) == theirs | {"token_ttl": 3600}

    follow(page, f"‹ {ODD}/")
    follow(page, "Create a user")
    enter(page, "Create", name="zoë+a@b.c", password="other")
    page.shows("#auth .error", "already exists")
    call(cluster, "POST", quote(f"auth/{ODD}/login/zoë+a@b.c"), password=" x ")
    go(page, f"auth/{quote(ODD, safe='')}/zoë+a@b.c")
    page.click("#dialog-confirm")
    press(page, "#auth", "Delete")
    page.shows("#dialog", "can no longer log in")
    page.click("#dialog-confirm")
    page.shows("#auth", "There is no user yet")
    assert read(cluster, path) is None


def test_token_with_few_capabilities_is_told_what_it_lacks(page, cluster):
    call(cluster, "POST", "auth/approle/role/ci", token_ttl=60)
    rules = """path "auth/approle/role/ci/secret-id" { capabilities = ["update"] }
        path "sys/policies/acl/default" { capabilities = ["read"] }"""
    visit(page, cluster, "auth", token_with(cluster, rules))
    page.shows("#auth", "may not read sys/auth")
    assert page.text("#views") == "Cluster Auth"
    follow(page, "approle/")
    enter(page, "Open", name="ci")
    page.shows("#auth .alert", "needs read on auth/approle/role/ci.")
    enter(page, "Generate")
    page.shows("#auth .issued", "Copy it now")
    page.screenshot("few-capabilities")

    go(page, "policies")
    enter(page, "Open", name="default")
    page.shows("#policies", "The token may not change it")
    enter(page, "Explain", path="a", policies="other")
    page.shows(".explain .error", "read on")
    go(page, "policies/other")
    page.shows("#policies .alert", "needs read on sys/policies/acl/other")
    go(page, "engines?new")
    enter(page, "Enable")
    page.shows("#engines .error", "needs update on sys/mounts/secret")
    page.click("#sign-out")
    page.await_usable("#token")
    assert page.browser.texts(".page") == []


def test_openbaos_bookmarks_open_the_same_view(page, browser, cluster):
    for key in ("old", "new"):
        call(cluster, "PUT", "team/v2/data/app/a%20%25%3F%23%C3%A9", data={key: "x"})
    call(cluster, "POST", "auth/userpass/users/bo", password="x")
    address = cluster.nodes[0].address
    secret = "secrets/team%2Fv2/show/app/a%20%25%3F%23%C3%A9"
    page.open(f"{address}/ui/vault/{secret}?version=1", cluster.root_token)
    page.shows("#secret-rows", "old")
    for bookmark, selector, text in [
        ("secrets/team%2Fv2/list/app/", "#folder-list", "a %?#é"),
        ("secrets", "#folder-list", "team/v2/"),
        ("policy/acl/default/edit", "#policies h2", "default"),
        ("access/userpass/item/user/show/bo", "#auth h2", "User bo"),
        ("settings/auth/enable", "#auth h2", "Enable an auth method"),
        ("storage/raft/restore", "#restore", "Restore a snapshot"),
        ("tools/wrap", "#members", "node1"),
    ]:
        browser.open(f"{address}/ui/vault/{bookmark}")
        page.shows(selector, text)
