"""The web UI in Chromium, against real servers.

Set UI_SCREENSHOTS to a directory to keep a screenshot of each state."""

import contextlib
import http.server
import json
import os
import re
import subprocess
import tarfile
import threading
import uuid
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
import replicas
import requests
from browsers import ENTER, ESCAPE, TAB
from conftest import running
from servers import REPOSITORY, Cluster, free_port, program_of
from test_point_in_time import archive, await_windows, local
from test_repairs import spoil_log
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has another UI")

MARKUP = "<img/src=x><b>&amp;"
RAFT = "sys/storage/raft/"


class Page:
    """What an operator sees and does."""

    def __init__(self, browser):
        self.browser = browser

    def open(self, address, token=None, view=None):
        """Opens the web UI as a new tab would: without the token of an earlier visit."""
        self.forget()
        self.browser.open(address)
        if self.forget():
            self.browser.reload()
        if token:
            self.submit("#token", token)
        if view:
            self.view(view)

    def forget(self):
        """Empties the session storage, and returns the keys that it had."""
        if not self.browser.evaluate("location.protocol").startswith("http"):
            return []
        return self.browser.evaluate("[Object.keys(sessionStorage), sessionStorage.clear()][0]")

    def text(self, selector):
        """The visible text of all matches, with whitespace collapsed."""
        texts = self.browser.each(selector, "e.checkVisibility() ? e.innerText : ''")
        return " ".join(" ".join(texts).split())

    def shows(self, selector, text):
        def contains():
            assert text in self.text(selector), self.text("body")
            return True

        await_that(f"{selector} to show {text!r}", contains)

    def await_usable(self, selector):
        usable = "e.checkVisibility() && e.ariaDisabled != 'true'"
        await_that(f"{selector} to be usable", lambda: any(self.browser.each(selector, usable)))

    def click(self, selector):
        self.await_usable(selector)
        self.browser.click(selector)

    def select(self, selector, value):
        self.await_usable(selector)
        self.browser.click(f"{selector} [value={value}]")

    def submit(self, selector, text):
        self.await_usable(f"form:has({selector}) button:not([type])")
        self.browser.fill(selector, text + ENTER)

    def view(self, name):
        self.click(f"nav [href='#/{name}']")
        self.await_usable(f"nav [href='#/{name}'][aria-current]")

    def initialize(self):
        """Returns the keys, followed by the root token."""
        self.click("#init button")
        self.click("#keys-saved")
        secrets = self.browser.texts("#keys dd")
        self.click("#keys .primary")
        return secrets

    def unseal(self, keys):
        for key in keys:
            self.submit("#unseal-key", key)

    def focus_is(self, selector):
        return self.browser.evaluate("document.activeElement.matches(arguments[0])", selector)

    def tab_to(self, selector):
        self.await_usable(selector)
        for _ in range(40):
            if self.focus_is(selector):
                return
            self.browser.press(TAB)
        raise AssertionError(f"Tab does not reach {selector}")

    def forecast(self):
        """Each figure's value before and after the change."""
        self.shows("dialog", "Forecast")
        rows = self.browser.each("dialog tbody tr", "[...e.cells].map(c => c.textContent)")
        return {name: (int(before), int(after)) for name, before, after in rows}

    def dry_run(self, file):
        self.await_usable("#restore button")
        self.browser.fill("#restore-file", str(file))
        self.click("#restore button")

    def screenshot(self, name):
        if directory := os.environ.get("UI_SCREENSHOTS"):
            self.browser.screenshot(Path(directory) / f"{name}.png")


def button(verb, node_id):
    return f"button[aria-label='{verb}: {node_id}']"


def row(node_id):
    return f"tr:has({button('Remove', node_id)})"


def with_ui(cluster):
    for node in cluster.nodes:
        node.config.write_text(node.config.read_text() + "ui = true\n")
    return cluster


def listener(port, settings):
    return f'listener "tcp" {{\naddress = "127.0.0.1:{port}"\ntls_disable = true\n{settings}\n}}\n'


def call(cluster, method, path, **body):
    answer = cluster.await_active().request(method, path, cluster.root_token, json=body or None)
    assert answer.ok, answer.text
    return answer


def token_with(cluster, policy, **options):
    name = uuid.uuid4().hex
    call(cluster, "PUT", f"sys/policy/{name}", policy=policy)
    created = call(cluster, "POST", "auth/token/create", policies=[name], **options)
    return created.json()["auth"]["client_token"]


def manuals_policy(heading):
    manual = (REPOSITORY / "docs/operating/ui.md").read_text()
    return re.search(rf"(?s)## {heading}\n.*?```hcl\n(.*?)```", manual)[1]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    autopilot = {"server_stabilization_time": '"1s"', "last_contact_threshold": '"3s"'}
    with running(with_ui(Cluster(tmp_path_factory.mktemp("cluster"), **autopilot))) as cluster:
        cluster.form(shares=1, threshold=1).mount_kv()
        yield cluster


@pytest.fixture
def page(browser):
    """Fails on any script error or CSP violation, and if data became markup or was stored."""
    page = Page(browser)
    yield page
    browser.devtools("Emulation.setTimezoneOverride", timezoneId="")
    assert [error for error in browser.errors() if "Failed to load resource" not in error] == []
    assert browser.texts("b, [src=x]") == []
    assert page.forget() in ([], ["holdfast-token"])
    stored = "[localStorage.length, document.cookie, location.search]"
    assert browser.evaluate(stored) == [0, "", ""]
    browser.open("about:blank")


@pytest.fixture
def downloads(browser, tmp_path):
    directory = tmp_path / "downloads"
    directory.mkdir()
    browser.devtools("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(directory))
    return directory


@contextlib.contextmanager
def proxy(node, edits):
    """Forwards to `node`. `edits[path](headers, body)` returns the body to send instead."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            options = {"headers": self.headers, "data": sent, "timeout": 60}
            answer = requests.request(self.command, node.address + self.path, **options)
            edit = edits.get(self.path.removeprefix("/v1/"), lambda _, body: body)
            body = edit(answer.headers, answer.content)
            self.send_response(answer.status_code)
            for name, value in answer.headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET

        def log_message(self, *_):
            pass

    class Server(http.server.ThreadingHTTPServer):
        request_queue_size = 32

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/ui/"
        finally:
            server.shutdown()


def test_page_is_served_only_where_it_is_enabled(cluster, fresh_cluster):
    headers = requests.get(cluster.nodes[0].address, timeout=30).headers
    assert "require-trusted-types-for 'script'" in headers["Content-Security-Policy"]
    assert "unsafe" not in headers["Content-Security-Policy"]

    (disabled,) = fresh_cluster(1, formed=False).nodes
    answer = requests.get(disabled.start().address, timeout=30)
    assert (answer.status_code, answer.json()) == (404, {"errors": []})

    (metrics,) = with_ui(fresh_cluster(1, formed=False)).nodes
    port = free_port()
    metrics.config.write_text(metrics.config.read_text() + listener(port, 'role = "metrics_only"'))
    metrics.start()
    assert requests.get(f"{metrics.address}/ui/", timeout=30).status_code == 200
    assert requests.get(f"http://127.0.0.1:{port}/ui/", timeout=30).status_code == 404


def test_init_unseal_and_join(page, browser, fresh_cluster, downloads):
    cluster = with_ui(fresh_cluster(2, formed=False))
    first, second = cluster.nodes
    second.config.write_text(second.config.read_text().replace('"node2"', f'"{MARKUP}"'))
    page.open(first.start().address)
    page.shows("#tile-node", "Not initialized")
    page.screenshot("empty")

    # The first node is set up with the keyboard alone.
    page.tab_to("#init-shares")
    browser.press(f"3{TAB}4{ENTER}")
    page.shows("#init .error", "threshold")
    page.tab_to("#init-shares")
    browser.press(f"3{TAB}2{ENTER}")
    page.shows("#keys", "You need 2 of the 3")
    *keys, token = browser.texts("#keys dd")
    page.screenshot("keys")
    browser.press(f"{TAB} {TAB}{ENTER}")
    # Chromium reserves the name with an empty file, and then renames the download over it.
    saved = await_that("the key file", (downloads / "holdfast-keys.json").read_text)
    assert json.loads(saved)["keys_base64"] == keys
    browser.press(TAB + ENTER)
    page.tab_to("#unseal-key")
    assert token not in browser.texts("html")[0]
    assert "Emergency" not in page.text("#unseal")
    for key, selector, text in [
        ("?", "#unseal .error", "valid hex or base64"),
        (keys[0], "#unseal", "1 of 2 keys entered"),
        (keys[1], "#tile-node", "Active"),
    ]:
        page.await_usable("#unseal .primary")
        browser.press(key + ENTER)
        page.shows(selector, text)
    page.tab_to("#token")
    browser.press(token + ENTER)
    page.shows(row("node1"), "this node Leader Voter Healthy")

    page.open(second.start().address)
    page.submit("#join-address", first.address.replace("http:", "https:"))
    page.shows("#join .error", "Failed to join")
    page.shows("#join-targets", "(1 attempt)")
    page.click("#join-non-voter")
    page.submit("#join-address", first.address)
    page.shows("#join [aria-current=step]", "Enter the unseal keys")
    page.unseal(keys[:1])
    page.shows("#unseal", "1 of 2 keys entered")
    page.screenshot("joining")
    page.click("#unseal-reset")
    page.shows("#unseal", "0 of 2 keys entered")
    page.unseal(keys[1:])
    page.submit("#token", token)
    page.shows(row(MARKUP), f"{MARKUP} {second.cluster_address} · this node Follower Non-voter")

    page.click(button("Remove", MARKUP))
    page.shows("dialog", f"Remove {MARKUP}?")
    page.shows("dialog", "It serves this web UI")
    page.click("#dialog-confirm")
    page.shows("#tile-node", "Removed")
    page.await_usable("#join-address")
    page.open(first.address, token)
    page.shows("#timeline li:first-child", f"removal {MARKUP} removed")
    page.shows("#timeline", f"join {MARKUP} added as")


def test_auto_seal_without_autopilot_on_a_strict_listener(page, fresh_cluster):
    (node,) = with_ui(fresh_cluster(1, formed=False)).nodes
    seal = f'seal "static" {{\ncurrent_key_id = "a"\ncurrent_key = "{"ab" * 32}"\n}}\n'
    port = free_port()
    strict = listener(port, "require_request_header = true\nredact_addresses = true")
    node.config.write_text(node.config.read_text() + seal + strict)
    node.environment["BAO_RAFT_AUTOPILOT_DISABLE"] = "1"
    node.start()
    page.open(f"http://127.0.0.1:{port}")
    page.shows("#init", "Recovery key shares")
    *keys, token = page.initialize()
    assert len(keys) == 5
    page.submit("#token", token)
    page.shows("#members", "Autopilot is disabled")
    page.shows(row("node1"), "Leader Voter Unknown")
    page.shows(row("node1"), f"{node.seal_status()['holdfast_version']} feature level")


def test_emergency_unseal_and_migration_to_shamir(page, fresh_cluster):
    (node,) = with_ui(fresh_cluster(1, formed=False)).nodes
    shamir = node.config.read_text()
    seal = 'seal "static" {{\ncurrent_key_id = "a"\ncurrent_key = "{}"\n}}\n'
    node.config.write_text(shamir + seal.format("ab" * 32))
    page.open(node.start().address)
    *keys, token = page.initialize()
    path, enabled = "sys/config/emergency-unseal", {"enabled": True}
    await_that("the setting", lambda: node.request("PUT", path, token, json=enabled).ok)

    wrong = seal.format("cd" * 32)
    for stanza, options in [(wrong, ["emergency"]), ("", ["emergency", "migrate"])]:
        node.stop()
        node.config.write_text(shamir + stanza)
        page.open(node.start().address)
        for option in options:
            page.click(f"#unseal-{option}")
        page.shows("#unseal", "with recovery keys alone")
        page.screenshot("emergency")
        page.unseal(keys[:3])
        page.shows("#tile-node", "Active")
    await_that("the migration", lambda: not node.seal_status()["recovery_seal"])


def test_single_server_without_raft_offers_no_cluster_panels(page, fresh_cluster):
    (node,) = fresh_cluster(1, formed=False).nodes
    settings = 'storage "inmem" {}\nui = true\ndisable_mlock = true\n'
    node.config.write_text(settings + listener(node.port, ""))
    page.open(node.start().address)
    page.shows("#init", "Create a cluster")
    assert page.text("h2") == "Create a cluster"
    *keys, token = page.initialize()
    page.unseal(keys[:3])
    page.submit("#token", token)
    page.view("cluster")
    page.shows("#tile-node", "Active")
    assert page.text("h2, #problem") == ""


def test_denied_token_is_reported(page, cluster):
    page.open(cluster.nodes[0].address, "wrong")
    page.shows("#sign-in", "Permission denied")
    page.screenshot("denied")

    policy = f'path "{RAFT}autopilot/state" {{ capabilities = ["read"] }}'
    page.submit("#token", token_with(cluster, policy))
    page.shows(row("node3"), "Healthy")
    assert page.text("nav") == "Cluster"
    page.click("#sign-out")

    # This token cannot ask for its capabilities, so the web UI offers everything.
    page.submit("#token", token_with(cluster, policy, no_default_policy=True))
    page.click(button("Remove", "node3"))
    page.shows("#notice", "permission denied. Nothing was changed.")
    page.view("backups")
    page.click("#download button")
    page.shows("#download .error", "No snapshot was saved: permission denied")
    page.click("#sign-out")
    page.await_usable("#token")
    assert page.browser.texts("#members-rows tr") == []


def test_membership_changes_by_keyboard(page, browser, cluster):
    watched, target = cluster.standbys()
    page.open(watched.address, cluster.root_token)
    page.shows("#tile-tolerance", "1 voter can fail")
    page.screenshot("members")

    page.tab_to(button("Demote", target.name))
    browser.press(ENTER)
    assert page.forecast()["Failure tolerance"] == (1, 0)
    page.screenshot("forecast")
    assert page.focus_is("#dialog-cancel")
    browser.press(ESCAPE)
    assert page.focus_is(button("Demote", target.name))
    assert cluster.servers()[target.name]["voter"]

    for verb, voters, result in [
        ("Demote", (3, 2), "Follower Non-voter"),
        ("Promote", (2, 3), "Follower Voter"),
        ("Make leader", (3, 3), "Leader Voter"),
    ]:
        page.tab_to(button(verb, target.name))
        browser.press(ENTER)
        assert page.forecast()["Voters"] == voters
        browser.press(TAB + ENTER)
        page.shows("#notice.good", target.name)
        page.shows(row(target.name), result)
        assert page.focus_is(f"{row(target.name)} button"), "updates keep the focus"
    assert cluster.await_active() is target
    page.shows("#timeline", f"membership {target.name} is now a voter")
    page.shows("#timeline li:first-child", "election")


def test_graphs_follow_the_load(page, browser, cluster):
    page.open(cluster.await_active().address, cluster.root_token, "activity")

    def shows_load():
        for number in range(20):
            call(cluster, "PUT", "kv/load", value=number)
        return re.search(r"[1-9][\d.,]*/s requests [1-9][\d.,]*/s Raft", page.text(".legend"))

    await_that("the request rates", shows_load)
    assert re.search(r"\d ms median [\d.,]+ ms p99", page.text("#graph-latency"))
    assert re.search(r"\d entr\w+ slowest follower", page.text("#graph-lag"))
    await_that("every line", lambda: all(browser.each("figure path", "e.getTotalLength()")))
    page.screenshot("activity")
    page.open(cluster.standbys()[0].address, cluster.root_token, "activity")
    page.shows("#graph-lag", "0 entries behind the leader")


def test_usage_is_listed_by_mount(page, cluster):
    call(cluster, "PUT", "kv/large", value="x" * 100_000)
    token = token_with(cluster, f'path "{RAFT}usage" {{ capabilities = ["read"] }}')
    page.open(cluster.nodes[0].address, token, "activity")
    page.shows("#storage-rows tr:first-child", "kv/")
    assert re.fullmatch(r"kv/ \d+ 9\d\.\d KiB", page.text("#storage-rows tr:first-child"))
    assert re.fullmatch(r"auth/token/ – \d+", page.text("#tokens-rows"))
    assert page.text("#graphs") == ""


def test_narrow_dark_screen_needs_no_sideways_scrolling(page, browser, cluster):
    dark = [{"name": "prefers-color-scheme", "value": "dark"}]
    background = "getComputedStyle(document.body).backgroundColor"
    path = f"kv/{'long' * 30}"
    call(cluster, "PUT", path, **{"key" * 30: "value" * 100})
    page.open(cluster.nodes[0].address, cluster.root_token, "secrets")
    page.submit("#path", path)
    page.shows("#secret-title", path)
    light = browser.evaluate(background)
    try:
        browser.devtools("Emulation.setEmulatedMedia", features=dark)
        assert browser.evaluate(background) != light
        for width in (1000, 360):
            size = {"width": width, "height": 1700, "deviceScaleFactor": 1, "mobile": False}
            browser.devtools("Emulation.setDeviceMetricsOverride", **size)
            for view, loaded in [
                ("cluster", row("node3")),
                ("activity", "#storage-rows tr"),
                ("backups", "#restore"),
                ("engines", "#engines tbody tr"),
                ("auth", "#auth tbody tr"),
                ("policies", "#policies li"),
                ("secrets", "#secret-rows tr"),
            ]:
                page.view(view)
                page.await_usable(loaded)
                browser.each("[aria-label^='Show:']", "e.click()")
                page.screenshot(f"dark-{width}-{view}")
                assert browser.evaluate("document.documentElement.scrollWidth") <= width, view
        page.click("#secret-actions .primary")
        page.click("#editor-rows button")
        page.screenshot("dark-editor")
        assert browser.evaluate("document.documentElement.scrollWidth") <= width
    finally:
        browser.devtools("Emulation.clearDeviceMetricsOverride")
        browser.devtools("Emulation.setEmulatedMedia", features=[])


def test_snapshot_download_dry_run_and_restore(page, cluster, fresh_cluster, downloads):
    call(cluster, "PUT", "kv/a", value="before")
    page.open(cluster.standbys()[0].address, cluster.root_token, "backups")
    page.click("#download button")
    page.shows("#download", "checksum matches")
    (file,) = await_that(
        "the file", lambda: [it for it in downloads.glob("*.snap") if it.stat().st_size]
    )
    verify = [program_of("holdfast"), "operator", "raft", "snapshot", "verify", file]
    subprocess.run(verify, check=True)
    call(cluster, "PUT", "kv/a", value="after")

    truncated = downloads / "truncated"
    truncated.write_bytes(file.read_bytes()[:-100])
    page.dry_run(truncated)
    page.shows("#restore .error", "The dry run failed")

    page.dry_run(file)
    page.shows("dialog", "node1, node2, node3")
    with tarfile.open(file) as members:
        taken = datetime.fromtimestamp(members.next().mtime)
    page.shows("dialog", f"Taken {taken}")
    page.screenshot("restore")
    page.click("#dialog-cancel")
    assert call(cluster, "GET", "kv/a").json()["data"] == {"value": "after"}
    page.dry_run(file)
    page.click("#dialog-confirm")
    page.shows("#notice.good", f"Restored {file.name}")
    page.shows("#restore", "last restore finished")
    cluster.await_everywhere("kv/a", {"value": "before"})
    page.view("cluster")
    page.shows("#timeline .badge", "restore")

    (empty,) = with_ui(fresh_cluster(1, formed=False)).nodes
    page.open(empty.start().address)
    page.dry_run(file)
    page.shows("dialog", "becomes a new cluster")
    page.click("#dialog-confirm")
    page.unseal(cluster.keys)
    page.shows("#tile-node", "Active")
    assert empty.read("kv/a", cluster.root_token) == {"value": "before"}


def test_restore_names_what_it_undoes_and_offers_to_keep_it_or_drill(page, fresh_cluster, tmp_path):
    cluster, file = with_ui(fresh_cluster(1, formed=False)).form(1, 1), tmp_path / "own.snap"
    call(cluster, "PUT", "sys/mounts/transit", type="transit")
    file.write_bytes(call(cluster, "GET", RAFT + "snapshot").content)
    call(cluster, "PUT", "transit/keys/later", type="aes256-gcm96")
    page.open(cluster.nodes[0].address, cluster.root_token, "backups")
    page.dry_run(file)
    page.shows("dialog", "transit/keys/later: version 1 is lost")
    page.click("#dialog-cancel")
    page.click("#restore-preserve")
    page.click("#restore-drill")
    page.dry_run(file)
    page.shows("dialog", "will be in drill mode")
    page.click("#dialog-confirm")
    page.shows("#notice.good", "Restored")
    page.shows("body", "is in drill mode")
    assert call(cluster, "GET", "transit/keys/later").ok


def test_restore_of_another_clusters_snapshot_asks_for_its_keys(
    page, cluster, fresh_cluster, tmp_path
):
    file = tmp_path / "foreign.snap"
    file.write_bytes(call(cluster, "GET", RAFT + "snapshot").content)
    other = with_ui(fresh_cluster(1, formed=False)).form(1, 1)
    page.open(other.nodes[0].address, other.root_token, "backups")
    page.dry_run(file)
    page.shows("#restore .error", "The dry run failed")
    page.click("#restore-force")
    page.dry_run(file)
    page.shows("dialog", "All nodes will seal")
    page.click("#dialog-confirm")
    page.shows("#notice.good", "Unseal with the snapshot's keys")
    page.unseal(cluster.keys)
    page.shows("#sign-in", "Permission denied")


def test_restore_to_a_time(page, browser, fresh_cluster, tmp_path):
    def choose(time):
        there = time.astimezone(timezone(timedelta(hours=5, minutes=30)))
        browser.each("#restore-time", f"e.value = '{there:%Y-%m-%dT%H:%M:%S}'")
        page.click("#restore button")
        return f"{there:%Y-%m-%d %H:%M:%S} GMT+5:30"

    cluster = with_ui(fresh_cluster(1, formed=False)).form(1, 1)
    cluster.mount_kv()
    browser.devtools("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
    token = token_with(cluster, manuals_policy("Cluster"))
    page.open(cluster.nodes[0].address, token, "backups")
    page.shows("#schedules", "No snapshots are scheduled")
    assert page.text("#restore-choice") == ""

    archive(cluster, local(tmp_path / "backups"))
    call(cluster, "PUT", f"{RAFT}snapshot-auto/config/full", interval="1h", **local(tmp_path, 1))
    call(cluster, "PUT", "kv/a", value="before")
    time = datetime.now().replace(microsecond=0) + timedelta(seconds=1)
    await_that("the next second", lambda: time < datetime.now())
    call(cluster, "PUT", "kv/a", value="after")
    await_windows(cluster)
    page.shows("#schedules", "Retained 1 snapshot Recoverable")
    page.shows("#schedules", "Last snapshot None yet")
    page.shows("#schedules .bad", "local_max_space")

    page.select("#restore-source", "time")
    page.shows("#restore", "Time (Asia/")
    page.shows("#schedules .good", "GMT+5:30 to")
    choose(time - timedelta(days=1))
    page.shows("#restore .error", "outside the recoverable window")
    shown = choose(time)
    page.shows("dialog", f"Restore the state of {shown}? The dry run passed.")
    page.shows("dialog", f"Taken {shown}")
    page.screenshot("restore-time")
    assert call(cluster, "GET", "kv/a").json()["data"] == {"value": "after"}
    page.click("#dialog-confirm")
    page.shows("#notice.good", f"Restored the state of {shown}")
    cluster.await_everywhere("kv/a", {"value": "before"})
    page.shows("#schedules", "Gap")
    page.screenshot("backups")


def test_damaged_download_is_not_saved(page, cluster, downloads):
    def without(*names):
        def edit(headers, body):
            for name in names:
                del headers[name]
            return body[:-100]

        return edit

    edits = {}
    with proxy(cluster.await_active(), edits) as address:
        page.open(address, cluster.root_token, "backups")
        for edit, text in [
            (without(), "the transfer was interrupted"),
            (without("Content-Length"), "the SHA-256 checksum does not match"),
            (without("Content-Length", "Repr-Digest"), "the response has no length"),
        ]:
            edits[RAFT + "snapshot"] = edit
            page.click("#download button")
            page.shows("#download .error", f"No snapshot was saved: {text}")
            assert page.text("#download-result") == ""
    assert list(downloads.iterdir()) == []


def test_progress_and_errors_are_shown_as_text(page, cluster):
    """A small cluster passes these states too quickly, so a proxy edits them into responses."""

    def merge(select=lambda response: response, **fields):
        def edit(headers, body):
            del headers["Content-Length"]
            response = json.loads(body)
            select(response).update(fields)
            return json.dumps(response).encode()

        return edit

    edits = {
        "sys/seal-status": merge(
            warnings=[MARKUP],
            opening={"phase": "replaying_log", "entries_done": 5, "entries_total": 2000},
        ),
        RAFT + "join/status": merge(
            phase="receiving",
            progress={"snapshot_bytes_received": 1024, "snapshot_bytes_offered": 3 << 20},
            targets=[{"leader_api_addr": MARKUP, "attempts": 2, "last_error": MARKUP}],
        ),
        RAFT + "autopilot/state": merge(
            lambda response: response["data"]["servers"]["node2"],
            repair={"first_index": 5, "last_index": 9},
            holdfast_version=MARKUP,
        ),
        RAFT + "restore/status": merge(
            lambda response: response["data"], phase="restoring", bytes_done=512, bytes_total=2048
        ),
    }
    with proxy(cluster.await_active(), edits) as address:
        page.open(address, cluster.root_token)
        page.shows("#warnings", MARKUP)
        page.shows("#startup", "replaying log, 5 of 2,000 entries")
        page.shows("#join", f"Received 1.0 KiB of a 3.0 MiB snapshot {MARKUP} {MARKUP}")
        page.shows(row("node2"), "Repairing entries 5–9")
        page.shows(row("node2"), f"{MARKUP} feature level")
        page.shows("#members", "The members run different versions")
        page.view("backups")
        page.shows("#restore", "Restoring… 25%")


def test_replication_state_on_both_sides(page, fresh_cluster):
    primary, secondary = (with_ui(fresh_cluster(1, formed=False)).form(1, 1) for _ in range(2))
    replicas.replicate(primary, secondary)
    page.open(primary.nodes[0].address)
    page.shows("#replication", "Role Primary Secondary west Connected")

    page.open(secondary.nodes[0].address, replicas.token_from_shares(secondary, primary.keys))
    page.shows("#replication", "Role Secondary State Streaming")
    page.shows(row("node1"), "Leader Voter Healthy")
    assert "Backups" not in page.text("nav")
    primary.stop_all()
    page.shows("#replication", "Connecting to the primary")
    page.screenshot("secondary")


def test_leader_kill_lost_quorum_and_repair(page, browser, cluster):
    for number in range(10):
        call(cluster, "PUT", "kv/filler", value=number)
    leader, (watched, other) = cluster.await_active(), cluster.standbys()
    page.open(watched.address, cluster.root_token)
    page.shows("#tile-voters", "3 of 3")
    page.click(button("Remove", other.name))
    assert page.forecast()["Reachable voters"] == (3, 2)

    # The dialog stays open through the election, but its forecast no longer holds.
    leader.kill()
    page.shows(row(leader.name), "Follower Voter Unhealthy")
    page.shows("#tile-leader", cluster.await_active().name)
    page.shows("#tile-tolerance", "One failure stops the cluster")
    assert page.focus_is("#dialog-cancel")
    page.click("#dialog-confirm")
    page.shows("dialog", "The cluster changed")
    page.shows("dialog", "Refused. The cluster would lose its quorum")
    assert browser.each("#dialog-confirm", "e.disabled") == [True]
    page.screenshot("refused")
    browser.press(ESCAPE)
    page.screenshot("degraded")
    assert len(cluster.servers()) == 3

    other.kill()
    page.shows("#problem", "no contact with a leader")
    page.shows("#tile-tolerance", "Unknown")
    page.shows("#members", "last known state")
    assert set(browser.each("#members button", "e.ariaDisabled")) == {"true"}
    page.screenshot("no-leader")

    watched.stop()
    page.shows("#tile-node", "Unreachable")
    page.screenshot("unreachable")

    # The repair cannot finish until the peers are back.
    for snapshot in watched.data.glob("snapshots/*.snap"):
        # After a minute the node has one, and needs no peer for the entries that it covers.
        snapshot.unlink()
    spoil_log(watched)
    watched.start()
    page.unseal(cluster.keys)
    page.shows("#repair", "still missing")
    page.screenshot("repair")
    for node in (leader, other):
        node.start().unseal(cluster.keys)
    page.shows("#tile-voters", "3 of 3")
    await_that("the repair to end", lambda: page.text("#problem, #repair") == "")
    page.shows("#timeline .badge", "repair")
    page.screenshot("timeline")
