"""Each release's data still opens, and its flags and routes still exist.
tests/compat/record.py recorded the fixtures from the released binaries."""

import contextlib
import itertools
import json
import shutil
import subprocess

import pytest
import released
import replicas
import test_library_example as library
import test_point_in_time as continuous
from conftest import running
from databases import Postgres
from released import FIRST, FIXTURES, FOURTH, RELEASES, SEAL, call, help_of, probe
from released_engines import check_engines, use_engines
from runbooks import holdfast
from sessions import root_of
from streams import Stream
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("these are Holdfast's own formats")
DIRECTORIES = [(FIRST, "raft"), (FIRST, "file")]
DIRECTORIES += itertools.product(RELEASES[1:], ("auto-seal", "file", "postgresql", "dr"))
DIRECTORIES += itertools.product(RELEASES[2:], ("tables", "changes"))
DIRECTORIES += [(FOURTH, "self-init"), (FOURTH, "drill")]


def access_to(release, name):
    return json.loads((FIXTURES / release / f"{name}.json").read_text())


@contextlib.contextmanager
def unpacked(release, name, folder):
    """Yields the stopped clusters of a fixture, a DR primary first, and their credentials."""
    access = access_to(release, name)
    with contextlib.ExitStack() as stack:
        if name == "postgresql":
            database = stack.enter_context(contextlib.closing(Postgres())).start()
        if name == "changes":
            backups = stack.enter_context(released.backups())
        make = {
            "raft": lambda: [released.raft_cluster(folder)],
            "file": lambda: [released.file_cluster(folder)],
            "auto-seal": lambda: [released.auto_seal_cluster(folder)],
            "postgresql": lambda: [released.postgresql_cluster(folder, database)],
            "dr": lambda: released.dr_pair(folder),
            "tables": lambda: [released.tables_cluster(folder)],
            "changes": lambda: [released.tables_cluster(folder)],
            "self-init": lambda: [released.self_initializing(folder, access["stanzas"])],
            "drill": lambda: [released.tables_cluster(folder)],
        }
        clusters = [stack.enter_context(running(cluster)) for cluster in make[name]()]
        archive = FIXTURES / release / f"{name}.tar.xz"
        subprocess.run(["tar", "-xof", archive, "-C", folder], check=True)
        if name == "postgresql":
            database.query(f"\\i {shutil.copy(folder / 'database.sql', database.directory)}")
        if name == "changes":
            shutil.copytree(folder / "backups", backups, dirs_exist_ok=True)
        yield clusters, access


def start(cluster, access):
    for node in cluster.nodes:
        node.start()
    for node in cluster.nodes:
        if not node.seal_status()["recovery_seal"]:
            for key in access["keys"][:2]:
                call(node, None, "PUT", "sys/unseal", key=key)
    cluster.root_token = access["root"]


def check_node(node, access):
    released.check(node, access["root"], access["filled"])
    if "features" in access:
        released.check_features(node, access["root"], access["features"])
    if "engines" in access:
        check_engines(node, access["root"], access["engines"])


def check_self_initialized(cluster, watched):
    """The administrator logs in, and a watcher resumes on any node with the same events."""
    for number, node in enumerate(cluster.nodes):
        node.await_healthy()
        assert call(node, None, "POST", "auth/userpass/login/admin", password="test")["auth"]
        root = root_of(cluster, number)
        stream = Stream(root, after=watched["cursor"])
        events = [stream.next() for _ in range(watched["count"])]
        for found, recorded in zip(events[:2] + events[-2:], watched["events"], strict=True):
            released.assert_contains(found, recorded, "event")
        assert len(root.get("sys/policies/password/short/generate")["password"]) == 9


def check(cluster, access):
    """The cluster takes writes, and every node serves all that the release stored."""
    root = cluster.root_token = access["root"]
    call(cluster.await_active(), root, "PUT", "kv/new", a=1)
    cluster.await_everywhere("kv/new", {"a": 1})
    for node in cluster.nodes:
        check_node(node, access)
    if "features" in access:
        call(node, root, "POST", "versions/undelete/a/b", versions=[2, 3])
        assert node.read("versions/data/a/b?version=2", root) == 404
        assert node.read("versions/data/a/b?version=3", root)["data"] == {"number": 3}
    assert not access["keys"] or replicas.accepts(cluster, access["keys"])


@pytest.mark.parametrize("release, name", DIRECTORIES)
def test_data_directories_open_whole(release, name, tmp_path):
    with unpacked(release, name, tmp_path) as (clusters, access):
        for cluster in clusters:
            start(cluster, access)
        if name == "dr":
            # The secondary catches up and takes over, so that its data can be read.
            replicas.await_sync(*clusters)
            replicas.post(clusters[0], replicas.DR + "primary/demote")
            body = {"dr_operation_token": access["operation_token"]}
            promoted = replicas.post(cluster, replicas.DR + "secondary/promote", **body)
            assert promoted["data"]["lossless"]
        check(cluster, access)
        if name != "file":
            cluster.await_voters(len(cluster.nodes))
        if name == "tables":
            use_engines(cluster.nodes[0], access["root"], access["engines"])
        if name == "self-init":
            check_self_initialized(cluster, access["watched"])
        health = cluster.nodes[0].request("GET", "sys/health").json()
        assert health.get("drill", False) == (name == "drill")
        for value, moment in enumerate(access.get("moments", [])):
            assert continuous.value_at(cluster, at=moment["at"]) == value


def test_directories_of_the_library_open_whole(tmp_path):
    subprocess.run(["tar", "-xof", FIXTURES / FOURTH / "library.tar.xz"], cwd=tmp_path, check=True)
    with library.started(tmp_path, first_port=32_751, is_new=False) as nodes:
        assert nodes[0].call("PUT", "keys/colour", "red") == {"previous": "blue"}
        for node, number in itertools.product(nodes, [*range(0, 450, 7), 449]):
            expected = {"error": "not found"} if number == 7 else f"<{number}>"
            assert node.call("GET", f"keys/{number}") == expected


@pytest.mark.parametrize("release", RELEASES[2:])
def test_change_archive_rebuilds_each_moment_and_the_newest_state(release, fresh_cluster, tmp_path):
    access, output = access_to(release, "changes"), tmp_path / "rebuilt.snap"
    archive = FIXTURES / release / "changes.tar.xz"
    subprocess.run(["tar", "-xof", archive, "-C", tmp_path, "backups"], check=True)
    place = continuous.fields(continuous.local(tmp_path / "backups"))
    points = [([f"-at={moment['at']}"], moment) for moment in access["moments"]]
    for flags, moment in [*points, ([], access["moments"][-1])]:
        holdfast(*continuous.CLI, "rebuild", output, *place, *flags)
        assert released.digest_of_secrets(output.read_bytes()) == moment["digest"]
    cluster = fresh_cluster(1, formed=False)
    # It continues the schedule.
    with released.backups():
        holdfast(*continuous.CLI, "restore", output, node=cluster.nodes[0].start())
        cluster.nodes[0].unseal(access["keys"][:2])
        check(cluster, access)
        cluster.stop_all()


@pytest.mark.parametrize("release", RELEASES[2:])
def test_recovery_keys_open_an_archive_without_its_seal(release, fresh_cluster):
    access = access_to(release, "auto-seal")
    node = fresh_cluster(1, formed=False).nodes[0].start()
    holdfast(*continuous.CLI, "restore", FIXTURES / release / "archive.snap", node=node)
    for key in access["keys"][:2]:
        call(node, None, "PUT", "sys/unseal", key=key, emergency=True)
    await_that("the restored data", lambda: node.read("kv/pad", access["root"]) == {"a": 1})


@pytest.mark.parametrize("release", RELEASES)
def test_archive_restores_whole(release, fresh_cluster):
    name, seal = ("raft", "") if release == FIRST else ("auto-seal", SEAL)
    access = access_to(release, name)
    cluster = replicas.form(fresh_cluster(size=1, formed=False), seal)
    node = cluster.nodes[0]
    replicas.restore(cluster, (FIXTURES / release / "archive.snap").read_bytes(), force=True)
    if not seal:
        await_that("the node to seal", lambda: node.seal_status()["sealed"])
        node.unseal(access["keys"][:2])
    await_that("the restored data", lambda: node.read("kv/pad", access["root"]) == {"a": 1})
    check(cluster, access)


@pytest.mark.parametrize("release", RELEASES)
def test_flags_still_parse(release):
    def spelled(word, turn):
        """Each turn uses the next of the flag's recorded values."""
        flag, equals, listed = word.partition("=")
        values = (listed or {"--format": "json"}.get(flag, "1")).split("|")
        return flag + (equals and equals + values[turn % len(values)])

    for line in (FIXTURES / release / "flags.txt").read_text().splitlines():
        for turn in range(max(2, *(word.count("|") + 1 for word in line.split()))):
            words = [spelled(word, turn) for word in line.split()]
            # Odd turns use Go's single dash.
            help_of([word.replace("--", "-", turn % 2) for word in words])
    with pytest.raises(AssertionError, match="no-such-flag"):
        help_of(["server", "--no-such-flag"])


def test_routes_still_answer(fresh_cluster):
    cluster = released.with_every_backend(fresh_cluster(size=1, formed=False), RELEASES[-1])
    recorded = [(FIXTURES / it / "routes.txt").read_text().splitlines() for it in RELEASES[::-1]]
    assert all(recorded)
    # A line that several releases share is probed once.
    lines = dict.fromkeys(itertools.chain(*recorded))
    for verb, path, status in map(str.split, lines):
        # Correcting a 500 for an empty request to a 400 breaks no client.
        allowed = ("400", "500") if status == "500" else (status,)
        assert probe(cluster, verb, path) in allowed, f"{verb} {path}"
    assert probe(cluster, "GET", "/sys/no-such-route") == "unrouted"
