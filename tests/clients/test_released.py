"""The released version's data still opens, and its flags and routes still exist.
tests/compat/record.py recorded the fixtures from the released binary."""

import json
import subprocess

import pytest
from conftest import running
from released import FIXTURES, call, check, file_cluster, help_of, probe, raft_cluster
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("these are Holdfast's own formats")


@pytest.mark.parametrize("name, make", [("raft", raft_cluster), ("file", file_cluster)])
def test_data_directories_open_whole(name, make, tmp_path):
    access = json.loads((FIXTURES / f"{name}.json").read_text())
    with running(make(tmp_path)) as cluster:
        subprocess.run(["tar", "-xof", FIXTURES / f"{name}.tar.xz", "-C", tmp_path], check=True)
        for node in cluster.nodes:
            node.start()
        for node in cluster.nodes:
            for key in access["keys"][:2]:
                call(node, None, "PUT", "sys/unseal", key=key)
        cluster.root_token = access["root"]
        call(cluster.await_active(), access["root"], "PUT", "kv/new", a=1)
        cluster.await_everywhere("kv/new", {"a": 1})
        for node in cluster.nodes:
            check(node, access["root"], access["filled"])
        if name == "raft":
            cluster.await_voters(3)


def test_archive_restores_whole(fresh_cluster):
    access = json.loads((FIXTURES / "raft.json").read_text())
    cluster = fresh_cluster(size=1)
    node, archive = cluster.nodes[0], (FIXTURES / "archive.snap").read_bytes()
    path = "sys/storage/raft/snapshot-force"
    node.request("POST", path, cluster.root_token, data=archive).raise_for_status()
    await_that("the node to seal", lambda: node.seal_status()["sealed"])
    node.unseal(access["keys"][:2])
    check(cluster.await_active(), access["root"], access["filled"])


def test_flags_still_parse():
    values = {"--format=": "json"}
    for line in (FIXTURES / "flags.txt").read_text().splitlines():
        words = [word + values.get(word, "1") * word.endswith("=") for word in line.split()]
        help_of(words)
        help_of([word.removeprefix("-") for word in words])
    with pytest.raises(AssertionError, match="no-such-flag"):
        help_of(["server", "--no-such-flag"])


def test_routes_still_answer(fresh_cluster):
    cluster = fresh_cluster(size=1, formed=False).form(1, 1)
    cluster.mount_kv()
    call(cluster.nodes[0], cluster.root_token, "POST", "sys/auth/userpass", type="userpass")
    recorded = [line.split() for line in (FIXTURES / "routes.txt").read_text().splitlines()]
    assert recorded
    for verb, path, status in recorded:
        # Correcting a 500 for an empty request to a 400 breaks no client.
        allowed = ("400", "500") if status == "500" else (status,)
        assert probe(cluster, verb, path) in allowed, f"{verb} {path}"
    assert probe(cluster, "GET", "/sys/no-such-route") == "unrouted"
