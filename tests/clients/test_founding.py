"""A snapshot sent to a node without a cluster founds one: recovery on new
machines."""

import time

import pytest

from servers import Bao
from test_loaded_snapshots import load
from test_snapshot_transfer import holdfast
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("needs a cluster that is thrown away")


def archive_of(cluster, tmp_path, values=1):
    """A snapshot of a cluster with this many secrets."""
    cluster.mount_kv()
    node = cluster.await_active()
    for number in range(values):
        body = {"v": str(number), "filler": "x" * 30_000}
        node.request("PUT", f"kv/{number}", cluster.root_token, json=body).raise_for_status()
    archive = tmp_path / "s.snap"
    Bao(node, cluster.root_token).run("operator", "raft", "snapshot", "save", archive)
    return archive


@pytest.mark.parametrize("kind", ["holdfast", "openbao"])
def test_three_new_machines_go_on_where_the_snapshot_ends(fresh_cluster, tmp_path, kind):
    lost = fresh_cluster(size=1, kind=kind)
    archive = archive_of(lost, tmp_path)
    former_id = lost.nodes[0].seal_status()["cluster_id"]

    new = fresh_cluster(formed=False)
    for node in new.nodes:
        for other in new.nodes:
            node.retry_join(leader_api_addr=other.address)
        node.start()
    first, *others = new.nodes
    Bao(first).run("operator", "raft", "snapshot", "restore", archive)
    status = first.seal_status()
    assert status["initialized"] and status["sealed"]
    assert (status["t"], status["n"]) == (3, 5)
    again = Bao(first).run("operator", "raft", "snapshot", "restore", "-force", archive, code=2)
    assert "sealed" in again

    new.keys, new.root_token = lost.keys, lost.root_token
    first.unseal(new.keys[:3])
    for node in others:
        await_that("a challenge", lambda node=node: node.seal_status()["initialized"])
        node.unseal(new.keys[:3])
    new.await_voters(3)
    for node in new.nodes:
        secret = node.request("GET", "kv/0", new.root_token)
        assert secret.json()["data"]["v"] == "0"
        assert node.seal_status()["cluster_id"] != former_id
    # The cluster that was believed lost is none the wiser.
    assert lost.nodes[0].health() == 200
    assert list(lost.servers()) == ["node1"]


def test_command_needs_no_token_and_says_how_it_went(fresh_cluster, tmp_path):
    lost = fresh_cluster(size=1)
    archive = archive_of(lost, tmp_path)
    (node,) = fresh_cluster(size=1, formed=False).nodes
    node.start()
    assert '"secret_shares": 5' in holdfast(node, None, "restore", "-dry-run", archive)
    assert node.health() == 501
    assert "unseal it with the keys of the snapshot" in holdfast(node, None, "restore", archive)
    status = node.request("GET", "sys/storage/raft/restore/status").json()["data"]
    assert (status["phase"], status["founds"]) == ("done", True)
    node.kill()
    node.start().unseal(lost.keys[1:4])
    assert "no token" in holdfast(node, None, "restore", archive, code=1)
    # Its keys are the archive's, so that is one of its own backups.
    loaded = load(node, lost.root_token, archive)
    secret = node.request("GET", f"kv/0?read_snapshot_id={loaded}", lost.root_token)
    assert secret.json()["data"]["v"] == "0"


def test_killed_while_it_is_founded_it_is_founded_or_as_new(fresh_cluster, tmp_path):
    lost = fresh_cluster(size=1)
    archive = archive_of(lost, tmp_path, values=100).read_bytes()
    (node,) = fresh_cluster(size=1, formed=False).nodes
    node.start()
    pause = 0.0
    while node.health() == 501:
        path = "sys/storage/raft/snapshot?wait=false"
        answer = node.request("POST", path, data=archive)
        assert answer.status_code == 204, answer.text
        time.sleep(pause)
        pause = pause * 1.5 + 0.01
        node.kill()
        node.start()
    node.unseal(lost.keys[:3])
    assert node.request("GET", "kv/99", lost.root_token).json()["data"]["v"] == "99"


def test_first_unseal_succeeds_on_storage_that_is_full(fresh_cluster, tmp_path):
    lost = fresh_cluster(size=1)
    archive = archive_of(lost, tmp_path)
    (node,) = fresh_cluster(size=1, formed=False, memory_quota_bytes=987654321).nodes
    holdfast(node.start(), None, "restore", archive)
    node.kill()
    node.config.write_text(node.config.read_text().replace("987654321", "2000"))
    node.start().unseal(lost.keys[1:4])
    assert node.read("kv/0", lost.root_token)["v"] == "0"
