"""Searching names, importing a .env file and comparing versions in the web UI."""

import json

import test_ui
import test_ui_secrets
from test_ui import MARKUP, call, token_with
from test_ui_secrets import holds, open_secret, press, put, stored, unmasked

pytestmark = test_ui.pytestmark
page = test_ui.page
cluster = test_ui_secrets.cluster

DOTENV = f"""\ufeff# Settings
export PLAIN=a=b#c

SPACED = two words  # a comment
EMPTY=
SINGLE='$HOME \\n "x"'
DOUBLE="tab\\t\\"q\\" C:\\dir ${{HOME}}"
PEM="-----BEGIN-----
# AB==

-----END-----"
__proto__={MARKUP}é
password=007"""


def test_search_finds_names_across_folders_and_mounts(page, browser, cluster):
    odd = "team/v2/find/a/<b> 100%?#É/Db"
    for path in (odd, "team/v2/find/web", "v1/a", "v1/deep/er/db"):
        put(cluster, path)
    page.open(cluster.nodes[0].address, cluster.root_token, "secrets")
    page.submit("#search", "db")
    page.shows("#search-note", "2 matches")
    assert sorted(browser.texts("#search-list a")) == [odd, "v1/deep/er/db"]
    page.submit("#path", "team/v2/find/")
    page.submit("#search", "db %?#é")
    page.shows("#search-note", "1 match among 2 names in team/v2/find/")
    page.click("#search-list a")
    page.shows("#secret-title", odd)
    page.screenshot("search")
    page.submit("#search", "web")
    page.shows("#search-list", "team/v2/find/web")

    page.click("#sign-out")
    assert not holds(page, "100%")
    rules = """path "v1/*" { capabilities = ["scan"], pagination_limit = 1 }
        path "team/v2/*" { capabilities = ["list"] }"""
    page.submit("#token", token_with(cluster, rules))
    page.submit("#search", "db")
    page.shows("#search-note", "Cannot search team/v2/: the token needs scan on team/v2/metadata/")
    assert browser.texts("#search-list a") == ["v1/deep/er/db"]


def test_folder_is_listed_under_a_small_pagination_limit(page, browser, cluster):
    names = [f"name{number}" for number in range(5)]
    for name in names:
        put(cluster, f"team/v2/paged/{name}", "{}")
    rules = 'path "team/v2/*" { capabilities = ["list"], pagination_limit = 2 }'
    page.open(cluster.nodes[0].address, token_with(cluster, rules), "secrets")
    page.submit("#path", "team/v2/paged/")
    page.shows("#folder-list", names[-1])
    assert browser.texts("#folder-list button") == names


def test_dotenv_import_reports_what_it_interprets_or_refuses(page, browser, cluster, tmp_path):
    def choose(content):
        (tmp_path / "app.env").write_bytes(content)
        browser.send("#import-file", str(tmp_path / "app.env"))

    path = "team/v2/imported"
    put(cluster, path, '{"password":"old","kept":1.10}')
    open_secret(page, cluster, path)
    press(page, "#secret", "Edit")
    for content, error in [
        (b"A=1\nhunter2\n", "Line 2 is not KEY=value"),
        (b"A=1\n\nA=2\n", "Line 3: A is already set on line 1"),
        (b'A=1\nB="x\nhunter2=\nhunter2=\n', 'Line 2: B has no closing "'),
        (b'A="x\nB="hunter2"\n', "Line 1: A has text after its closing"),
        (b"A=caf\xe9\n", "not UTF-8"),
        (b"# nothing\n", "no KEY=value line"),
        ("A=1\n".encode("utf-16"), "not UTF-8"),
    ]:
        choose(content)
        page.shows("#import-report .bad", error)
        assert len(browser.texts("#editor-rows .pair")) == 2
        assert not holds(page, "hunter2")

    choose(DOTENV.replace("\n", "\r\n").encode())
    page.shows("#import-report", "Read 8 keys from app.env and skipped 1 comment line")
    assert [" ".join(it.split()[:5]) for it in browser.texts("#import-report li")] == [
        "The file replaces the value",
        "Line 4: SPACED ends before",
        "Line 7: DOUBLE has escapes",
        "Line 7: DOUBLE keeps its",
        "Line 8: PEM takes 4",
    ]
    assert unmasked(page) == []
    page.screenshot("import")
    page.click("#editor .primary")
    page.shows("#notice.good", "Saved")
    assert stored(cluster, path) == {
        "kept": "1.10",
        "password": "007",
        "PLAIN": "a=b#c",
        "SPACED": "two words",
        "EMPTY": "",
        "SINGLE": '$HOME \\n "x"',
        "DOUBLE": 'tab\t"q" C:\\dir ${HOME}',
        "PEM": "-----BEGIN-----\n# AB==\n\n-----END-----",
        "__proto__": f"{MARKUP}é",
    }


def test_comparison_masks_values_until_asked(page, browser, cluster):
    path = "team/v2/compared"
    put(cluster, path)
    put(cluster, path, json.dumps({MARKUP: "hunter2", "gone": "x", "port": 1, "same": "x"}))
    put(cluster, path, json.dumps({MARKUP: MARKUP, "new": "x", "port": "1", "same": "x"}))
    call(cluster, "POST", "team/v2/destroy/compared", versions=[1])
    open_secret(page, cluster, path)
    page.click("#compare-form button")
    page.shows("#compare-summary", "4 of 5 keys differ")
    changes = [f"{MARKUP} changed", "gone removed", "new added", "port changed"]
    assert browser.texts("#compare-rows td:first-child") == changes
    assert not holds(page, "hunter2")
    for key, values in [(MARKUP, f"hunter2 {MARKUP}"), ("port", '1 "1"')]:
        page.click(f"[aria-label='Show both: {key}']")
        page.shows("#compare-rows", f"{key} changed {values}")
    page.screenshot("compare")
    page.view("cluster")
    assert not holds(page, "hunter2")

    page.view("secrets")
    page.select("#compare-from", "'1'")
    page.click("#compare-form button")
    page.shows("#compare-error", "Version 1 is deleted, destroyed or no longer kept")
