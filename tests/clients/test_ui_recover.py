"""Recovering secrets from an earlier state in the web UI."""

from datetime import UTC, datetime

import pytest
import test_ui_secrets
from test_point_in_time import archive, await_windows, local
from test_ui import MARKUP, RAFT, call, token_with
from test_ui_secrets import EXACT, holds, open_secret, press, put, stored
from waiting import await_that

pytestmark = test_ui_secrets.pytestmark
page, cluster = test_ui_secrets.page, test_ui_secrets.cluster


def compare_file(page, file):
    page.select("#recover-source", "file")
    page.browser.fill("#recover-file", str(file))
    page.click("#recover-form button")


def snapshot(cluster, file):
    file.write_bytes(call(cluster, "GET", RAFT + "snapshot").content)
    return file


@pytest.mark.parametrize("folder", ["v1/app/", "team/v2/app/"])
def test_folder_is_recovered_from_a_file(page, cluster, tmp_path, folder):
    put(cluster, folder + "deep/exact", EXACT)
    exact = stored(cluster, folder + "deep/exact")
    for name in ("changed", "contested", "declined", "same"):
        put(cluster, folder + name, '{"lost":1,"n":9007199254740993,"same":{"a":1,"b":2}}')
    file, before = snapshot(cluster, tmp_path / "old.snap"), stored(cluster, folder + "same")
    later = f'{{"{MARKUP}":1,"n":9007199254740992,"same":{{"b":2,"a":1}}}}'
    for name in ("changed", "contested", "declined", "new"):
        put(cluster, folder + name, later)
    call(cluster, "DELETE", folder.replace("v2/", "v2/metadata/") + "deep/exact")

    page.open(f"{cluster.nodes[0].address}/ui/#/secrets/{folder}", cluster.root_token)
    page.click("#folder-recover")
    compare_file(page, __file__)
    page.shows("#recover .error", "Cannot compare")
    # The server holds one file, so each comparison also shows that the last one unloaded its own.
    compare_file(page, file)
    page.shows("#recover", "Compared with old.snap: 4 to recover, 1 unchanged.")
    page.shows("#recover", f'{folder}changed brings back "lost" reverts "n" removes "{MARKUP}"')
    assert not holds(page, "hunter2") and stored(cluster, folder + "deep/exact") is None
    page.click(f"#recover [value='{folder}declined']")
    page.screenshot("recover")

    put(cluster, folder + "contested", '{"theirs":1}')
    page.click("#recover .primary")
    page.shows("#recover", "Recovered 2 of 3 secrets")
    page.shows("#recover", "contested not recovered: another client")
    page.shows("#folder-list", "deep/")
    assert stored(cluster, folder + "deep/exact") == exact
    assert stored(cluster, folder + "changed") == before
    assert stored(cluster, folder + "contested") == {"theirs": 1}
    assert all(MARKUP in stored(cluster, folder + name) for name in ("declined", "new"))
    compare_file(page, file)
    page.shows("#recover", "2 to recover, 3 unchanged")


def test_recovery_names_what_the_token_may_not_do(page, cluster, tmp_path):
    for name in ("hidden", "readable"):
        put(cluster, f"v1/limited/{name}")
    file = snapshot(cluster, tmp_path / "old.snap")
    put(cluster, "v1/limited/readable", '{"a":1}')
    policy = f"""
        path "{RAFT}snapshot-load*" {{ capabilities = ["read", "update", "delete"] }}
        path "v1/limited/*" {{ capabilities = ["read", "list"] }}
        path "v1/limited/hidden" {{ capabilities = ["deny"] }}"""
    open_secret(page, cluster, "v1/limited/absent", token_with(cluster, policy))
    press(page, "#secret", "Recover")
    assert page.browser.each("#recover option", "e.disabled") == [True, False]
    compare_file(page, file)
    page.shows("#recover", "absent skipped")
    page.click("#recover-close")
    page.click("#folder-recover")
    compare_file(page, file)
    page.shows("#recover", "hidden failed: the token may not read it")
    page.shows("#recover", "readable failed: it differs, but the token may not write it")
    assert page.text("#recover .primary") == ""


def test_leaving_the_page_unloads_its_snapshot(page, browser, cluster, tmp_path):
    def is_loaded():
        node = cluster.await_active()
        return node.request("LIST", RAFT + "snapshot-load", cluster.root_token).status_code != 404

    put(cluster, "v1/left")
    open_secret(page, cluster, "v1/left")
    press(page, "#secret", "Recover")
    # No read from the snapshot ever ends.
    browser.evaluate("""void (window.fetch = ((real) => (url, options) =>
        url.includes("read_snapshot_id") ? new Promise(() => {}) : real(url, options))(fetch))""")
    compare_file(page, snapshot(cluster, tmp_path / "old.snap"))
    page.shows("#recover", "Comparing")
    assert is_loaded()
    browser.open("about:blank")
    await_that("the snapshot to be unloaded", lambda: not is_loaded())
    open_secret(page, cluster, "v1/left")


def test_destroyed_secret_is_recovered_from_a_time(page, browser, cluster, tmp_path):
    path = "team/v2/destroyed"
    archive(cluster, local(tmp_path))
    put(cluster, path)
    time = datetime.now(UTC)
    await_windows(cluster)
    call(cluster, "PUT", "team/v2/destroy/destroyed", versions=[1])
    browser.devtools("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
    open_secret(page, cluster, path)
    press(page, "#secret", "Recover")
    shown = page.text("#recover-hint").split(" or ")[1].split(".")[0]
    for too_early in ("2d", shown):
        page.submit("#recover-at", too_early)
        page.shows("#recover .error", "outside the recoverable window")
    page.submit("#recover-at", time.isoformat())
    page.shows("#recover", "GMT+5:30: 1 to recover")
    page.click("#recover .primary")
    page.shows("#secret-note", "Version 2")
    assert stored(cluster, path) == {"password": "hunter2"}
