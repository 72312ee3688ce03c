"""`kv recover`, `recover`, `-snapshot-id` and `sys/storage/raft/snapshot-at`."""

import json
import signal
import threading
import time
from datetime import UTC, datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, HTTPServer
from subprocess import PIPE, Popen
from urllib.parse import unquote

import pytest
from conftest import running
from replicas import form, post, read, refusal
from runbooks import Runbook
from servers import Cluster, program_of
from test_auto_unseal import static
from test_cli import Holdfast
from test_point_in_time import CLI, SNAPSHOT, archive, local, now
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no loaded snapshots")

AT, LOADED = f"{SNAPSHOT}-at", f"{SNAPSHOT}-load"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("undo")
    with running(Cluster(directory, 2, autopilot='{ server_stabilization_time = "1s" }')) as it:
        it.form(1, 1).mount_kv("secret")
        post(it, "sys/mounts/v2", type="kv-v2")
        assert "continuous=true" in refusal(it, AT, at="1s")
        archive(it, local(directory / "backups"))
        yield it


@pytest.fixture
def cli(cluster):
    """A client of the standby. No test may leave a snapshot loaded."""
    yield Holdfast(cluster.standbys()[0], cluster.root_token)
    assert loaded(cluster) == []


def loaded(cluster, routes=(LOADED, AT)):
    responses = (cluster.await_active().request("LIST", it, cluster.root_token) for it in routes)
    return [key for it in responses if it.status_code != 404 for key in it.json()["data"]["keys"]]


def load(cluster, **point):
    response = cluster.await_active().request("POST", AT, cluster.root_token, json=point)
    assert response.ok, response.text
    return response.json()["data"]


def unload(cluster):
    for name in loaded(cluster):
        cluster.await_active().request("DELETE", f"{LOADED}/{name}?force=true", cluster.root_token)


def put(cluster, name, **data):
    post(cluster, f"v2/data/{name}", data=data)


def recover(cli, *arguments, **options):
    """The rows by path."""
    output = cli.run("kv", "recover", "-format=json", *arguments, **options)
    result, _ = json.JSONDecoder().raw_decode(output)
    return {row["path"]: row for row in result["secrets"]}


def results(rows):
    return {path.split("/", 2)[2]: row["result"] for path, row in rows.items()}


def test_folder_gets_new_versions_and_loses_nothing(cluster, cli):
    lost = ["changed", "deleted", "destroyed", "deep/a b?#%é"]
    for name in ["changed", "deleted", "destroyed", "deep/a b%3F%23%25é", "same", "gone"]:
        put(cluster, f"app/{name}", user="ada", password="hunter2", big=10**30)
    put(cluster, "apple", a=1)
    post(cluster, "v2/delete/app/gone", versions=[1])
    post(cluster, "v2/metadata/app/expired", delete_version_after="1s")
    put(cluster, "app/expired", a=1)
    at = f"-at={now()}"
    for name in ["app/changed", "app/later", "app/gone", "apple"]:
        put(cluster, name, password="hunter3", extra=1, big=10**30)
    post(cluster, "v2/metadata/app/changed", cas_required=True)
    post(cluster, "v2/delete/app/deleted", versions=[1])
    post(cluster, "v2/destroy/app/destroyed", versions=[1])
    cli.run("kv", "metadata", "delete", f"v2/app/{lost[3]}")
    post(cluster, "sys/rotate")
    time.sleep(1)

    plan = cli.run("kv", "recover", at, "-recursive", "-dry-run", "v2/app")
    assert "adds user; changes password; removes extra" in plan and "hunter" not in plan
    assert "use -at=20" in plan
    assert "empty" in cli.run("kv", "recover", at, "-recursive", "-mount=v2", "", code=1)
    assert "-recursive" in cli.run("kv", "recover", at, "v2/apple/", code=1)
    rows = recover(cli, at, "-recursive", "-mount=v2", "app")
    rest = {"same": "unchanged"} | dict.fromkeys(["gone", "later", "expired"], "skipped")
    assert results(rows) == dict.fromkeys(lost, "recovered") | rest
    assert [rows[f"v2/app/{name}"]["version"] for name in lost] == [3, 2, 2, 1]
    assert "hunter" not in str(rows)
    for name in lost:
        data = cli.json("kv", "get", "-format=json", f"v2/app/{name}")["data"]["data"]
        assert data == {"user": "ada", "password": "hunter2", "big": 10**30}
    for name in ["app/later", "app/gone", "apple", "app/changed?version=2"]:
        assert read(cluster, f"v2/data/{name}")["data"]["password"] == "hunter3"
    again = results(recover(cli, at, "-recursive", "v2/app/"))
    assert again == dict.fromkeys(lost, "unchanged") | rest


def test_names_with_empty_or_dot_segments_are_recovered(cluster, cli):
    names = ["https:/%2Fexample.com", "a/%2F%2Fb", "%2Ffirst", "x%2F.%2Fdot", "plain"]
    for name in names:
        post(cluster, f"secret/odd/{name}", value="then")
    at = f"-at={now()}"
    for name in names:
        post(cluster, f"secret/odd/{name}", value="now")
    rows = recover(cli, at, "-recursive", "secret/odd")
    assert results(rows) == {unquote(name): "recovered" for name in names}
    assert read(cluster, f"secret/odd/{names[0]}") == {"value": "then"}


def test_purge_unloads_earlier_states_and_names_them(cluster, cli):
    post(cluster, "secret/purged", a=1)
    state = load(cluster, at=now())["snapshot_id"]
    cli.run("kv", "delete", "secret/purged")
    assert state in cli.run("operator", "raft", "purge")


def test_page_works_beside_another_loaded_snapshot(cluster, cli, tmp_path):
    post(cluster, "secret/app/db", password="old")
    put(cluster, "app/db", password="old")
    moment, file = now(), tmp_path / "backup.snap"
    cli.run(*CLI, "save", "-at=0s", file)
    post(cluster, "secret/app/db", password="new")
    put(cluster, "app/db", password="new")
    access = {"BAO_ADDR": cli.node.address, "BAO_TOKEN": cluster.root_token}
    page = Runbook("undo.md", tmp_path, **access)
    page.substitute("secret/", "v2/")
    assert "password    old" in page.run("Use a loaded snapshot")
    assert read(cluster, "v2/data/app/old-db")["data"] == {"password": "old"}
    # On version 1, the page says to leave `data/` out.
    page = Runbook("undo.md", tmp_path, **access)
    page.substitute("secret/data/", "secret/")
    assert "password    old" in page.run("Use a loaded snapshot")
    assert read(cluster, "secret/app/old-db") == {"password": "old"}
    blocks = page.blocks["Recover secrets"]
    blocks[0] = blocks[0].replace("10m", moment)
    output = page.run("Recover secrets")
    assert output.index("would recover") < output.index("recovered") < output.index("unchanged")

    theirs = cli.run(*CLI, "load", file).split()[0]
    flag = f"-snapshot-id={theirs}"
    assert "-snapshot-id" in cli.run("kv", "recover", f"-snapshot={file}", "secret/app/db", code=2)
    for source in [f"-at={moment}", flag]:
        cli.run("delete", "secret/app/db")
        assert cli.run("read", flag, "-field=password", "secret/app/db") == "old"
        assert recover(cli, source, "-recursive", "secret")["secret/app/db"]["added"]
        assert read(cluster, "secret/app/db") == {"password": "old"}
    for command in [["list"], ["kv", "list"], ["kv", "scan"]]:
        assert cli.json(*command, flag, "-format=json", "secret/app") == ["db"]
    assert loaded(cluster) == [theirs]
    cli.run(*CLI, "unload", theirs)


def test_policies_apply_to_each_secret(cluster, cli):
    names = ["hidden", "open", "readable"]
    for value in ["old", "new"]:
        at = f"-at={now()}"
        for name in names:
            put(cluster, f"team/{name}", value=value)
    rules = {
        AT: {"capabilities": ["update"]},
        f"{LOADED}/*": {"capabilities": ["read", "delete"]},
        "v2/metadata/team/*": {"capabilities": ["list"], "pagination_limit": 1},
        "v2/data/team/open": {"capabilities": ["read", "update"]},
        "v2/data/team/readable": {"capabilities": ["read"]},
    }
    post(cluster, "sys/policies/acl/team", policy=json.dumps({"path": rules}))
    options = {"code": 2, "BAO_TOKEN": cli.run("token", "create", "-policy=team", "-field=token")}
    assert "permission denied" in cli.run("kv", "recover", at, "v2/team/open", **options)
    rules[AT]["capabilities"].append("sudo")
    post(cluster, "sys/policies/acl/team", policy=json.dumps({"path": rules}))
    rows = recover(cli, at, "-recursive", "v2/team", **options)
    assert results(rows) == {"hidden": "failed", "open": "recovered", "readable": "failed"}
    values = [read(cluster, f"v2/data/team/{name}")["data"]["value"] for name in names]
    assert values == ["new", "old", "new"]


class Relay(BaseHTTPRequestHandler):
    """Passes requests to `server.node`, and calls `server.before_write` first for a recovery.
    That may return the status of an error."""

    def relay(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.command == "RECOVER" and (status := self.server.before_write()):
            self.send_error(status)
            return
        path, token = self.path.removeprefix("/v1/"), self.headers["X-Vault-Token"]
        response = self.server.node.request(self.command, path, token, data=body)
        self.send_response(response.status_code)
        self.end_headers()
        self.wfile.write(response.content)

    do_GET = do_PUT = do_DELETE = do_RECOVER = relay


@pytest.fixture
def relay(cluster, cli):
    """Sits between `cli` and its node. Both secrets in v2/pair were "old" at `relay.at`."""
    with HTTPServer(("127.0.0.1", 0), Relay) as server:
        for value in ["old", "new"]:
            server.at = f"-at={now()}"
            for name in "ab":
                put(cluster, f"pair/{name}", value=value)
        server.node = cli.node
        cli.environment["BAO_ADDR"] = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def pair(cluster):
    return [read(cluster, f"v2/data/pair/{name}")["data"]["value"] for name in "ab"]


def test_concurrent_write_is_not_overwritten(cluster, cli, relay):
    relay.before_write = lambda: put(cluster, "pair/a", value="newest")
    rows = recover(cli, relay.at, "-recursive", "v2/pair", code=2)
    assert results(rows) == {"a": "failed", "b": "recovered"}
    assert pair(cluster) == ["newest", "old"]


def test_internal_error_fails_only_its_secret(cluster, cli, relay):
    relay.before_write = [None, 500].pop
    rows = recover(cli, relay.at, "-recursive", "v2/pair", code=2)
    assert results(rows) == {"a": "failed", "b": "recovered"}
    assert pair(cluster) == ["new", "old"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_interrupt_reports_its_writes_and_unloads(cluster, cli, relay, number):
    def interrupt():
        process.send_signal(number)
        assert any(b"stopping" in line for line in process.stderr)

    relay.before_write = interrupt
    command = [program_of("holdfast"), "kv", "recover", relay.at, "-recursive", "v2/pair"]
    with Popen(command, env=cli.environment, stdout=PIPE, stderr=PIPE) as process:
        assert process.wait(timeout=60) == 2
        assert process.stdout.read().count(b"recovered") == 1
    assert pair(cluster) == ["old", "new"]


@pytest.mark.parametrize("seal", ["", static()], ids=["shamir", "static"])
def test_state_under_an_older_root_key_opens(fresh_cluster, tmp_path, seal):
    cluster = form(fresh_cluster(1, formed=False), seal, shares=1)
    archive(cluster, local(tmp_path / "backups"))
    post(cluster, "kv/a", value="old")
    at = f"-at={now()}"
    post(cluster, "sys/rotate/root")
    post(cluster, "kv/a", value="new")
    recover(Holdfast(cluster.nodes[0], cluster.root_token), at, "kv/a")
    assert read(cluster, "kv/a") == {"value": "old"}


def test_mistakes_are_explained(cluster, cli):
    put(cluster, "folder/a", a=1)
    for command, code, text in [
        ("kv recover v2/a", 1, "pass one of"),
        ("kv recover -at=1s -index=1 v2/a", 1, "pass one of"),
        ("kv recover -at=600 v2/a", 1, "an age such as 10m"),
        ("kv recover -at=1s cubbyhole/a", 1, "not in a KV mount"),
        ("kv recover -at=1s -output-curl-string v2/a", 1, "several requests"),
        ("kv recover -snapshot=/absent v2/a", 1, "read /absent"),
        ("kv recover -at=2d v2/a", 2, "outside the recoverable window"),
        ("kv recover -index=1 v2/a", 2, "outside the recoverable window"),
        ("kv recover -at=0s v2/folder", 2, "add -recursive"),
        ("kv recover -snapshot-id=x v2/a", 2, "no snapshot with this id"),
        ("kv get -snapshot-id= v2/folder/a", 1, "a value is required"),
        ("recover secret/a", 1, "-snapshot-id"),
        ("recover -snapshot-id=x -cas=1 secret/a", 1, "version 2"),
    ]:
        assert text in cli.run(*command.split(), code=code), command


def test_at_takes_ages_and_printed_times(cluster):
    noon = datetime(2020, 3, 1, 12, tzinfo=UTC)
    zones = {"Z": 0, " UTC": 0, " +0000 UTC": 0, "+02:00": 2, " UTC+05:30": 5.5, " -0800": -8}
    for zone, hours in (zones | {" GMT\N{MINUS SIGN}5": -5}).items():
        text = f"{noon.astimezone(timezone(timedelta(hours=hours))):%F %T}{zone}"
        assert load(cluster, at=text)["at"] == "2020-03-01T12:00:00Z", text
        unload(cluster)
    before = datetime.now(UTC)
    asked = datetime.fromisoformat(load(cluster, at="1h30m")["at"]) + timedelta(minutes=90)
    assert before - timedelta(seconds=1) < asked < datetime.now(UTC) + timedelta(seconds=1)
    unload(cluster)
    times = [f"2020-03-01 12:00:00{zone}" for zone in ["", " ", " CST", " +", " é", " +1é1"]]
    for text in ["-1m", "s", "9" * 30 + "h", *times]:
        assert "with its zone" in refusal(cluster, AT, at=text), text
    assert "either at or index" in refusal(cluster, AT)


def test_earlier_states_are_limited_and_failed_ones_give_way(cluster):
    failed = f"{LOADED}/{load(cluster, index=1)['snapshot_id']}"
    await_that("the load to fail", lambda: read(cluster, failed)["status"] == "error")
    states = [load(cluster, at="0s")["snapshot_id"] for _ in range(4)]
    assert loaded(cluster) == states and not loaded(cluster, [LOADED])
    assert "unload one" in refusal(cluster, AT, at="0s")
    unload(cluster)


def test_diff_names_mounts_if_a_server_can(cluster, cli, tmp_path):
    files = [tmp_path / "before", tmp_path / "after"]
    for file in files:
        post(cluster, "secret/diffed", name=file.name)
        cli.run(*CLI, "save", file)
    stored = f"logical/{read(cluster, 'sys/mounts/secret')['uuid']}/"
    named = cli.run(*CLI, "diff", *files, code=4)
    assert "\nsecret/ " in named and stored not in named
    rows = cli.json(*CLI, "diff", "-format=json", *files, code=4)["prefixes"]
    assert [row["mount"] for row in rows if row["prefix"] == stored] == ["secret/"]
    denied = cli.run(*CLI, "diff", *files, code=4, BAO_TOKEN="wrong")
    assert stored in denied and "cannot name the mounts" in denied
