"""Revocation and deletes: the space that they need, and their resumption after a crash."""

import re
import subprocess
import time

import pytest
from conftest import running
from servers import Cluster, program_of
from sessions import Session
from test_ha_only import SharedNode
from test_keyring import wrong_clock  # noqa: F401
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has another log and no quota")

COUNT, META = 20, {"m": "x" * 20_000}


def logged_bytes(cluster):
    """The size of all entries in the node's WAL. Restarts the node, and leaves its log idle."""
    [node] = cluster.nodes
    node.stop()
    command = [program_of("holdfast"), "wal", "dump", node.data]
    dump = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    node.start().unseal(cluster.keys[:3])
    cluster.await_active()
    # This write counts the key's use ahead. Otherwise a background write would, during the test.
    Session(node, cluster.root_token).put("cubbyhole/first", value="write")
    return sum(map(int, re.findall(r"command (\d+) bytes", dump)))


def accessors(root):
    return len(root.ok("LIST", "auth/token/accessors")["keys"])


@pytest.mark.parametrize("way", ["prefix", "tree", "expiry"])
def test_revocation_does_not_log_what_it_frees(fresh_cluster, wrong_clock, way):  # noqa: F811
    """It logged each token three times, and so filled the disk that it was meant to free."""
    cluster = fresh_cluster(size=1)
    root = Session(cluster.nodes[0], cluster.root_token)
    parent = Session(root.node, root.put("auth/token/create", ttl="1h")["client_token"])
    begun = time.monotonic()
    for _ in range(COUNT):
        parent.put("auth/token/create", meta=META, ttl="2h", policies=["default"])
    before = logged_bytes(cluster)
    if way == "prefix":
        root.put("sys/leases/revoke-prefix/auth/token/create")
    elif way == "tree":
        parent.put("auth/token/revoke-self")
    else:
        # The parent expires after the writes of the start-up: a node with space to spare logs
        # the preconditions whenever another write is in flight.
        root.node.environment = wrong_clock(3600 - 12 - round(time.monotonic() - begun))
        logged_bytes(cluster)
    await_that("the tokens to be deleted", lambda: accessors(root) <= 2)
    assert logged_bytes(cluster) - before < before / 10


def test_node_at_its_quota_says_so_and_accepts_every_delete(fresh_cluster):
    cluster = fresh_cluster(size=1, memory_quota_bytes=100_000)
    root = Session(cluster.nodes[0], cluster.root_token)
    root.mount_versioned("two"), cluster.mount_kv()
    root.put("two/data/a", data={"v": "1"})
    assert "warnings" not in root.node.seal_status()
    for size in (10_000, 1000, 100, 1):
        number = 0
        while root.status("PUT", f"kv/{size}-{number}", {"v": "x" * size}) == 204:
            number += 1
    padding = ""
    while root.status("PUT", "kv/1000-0", {"v": "x" * 1000 + padding}) == 204:
        padding += "x"
    assert root.status("DELETE", "two/data/a") == 204
    assert root.status("GET", "two/data/a") == 404
    health = root.node.request("GET", "sys/health")
    assert health.status_code == 200 and "raise memory_quota_bytes" in health.json()["warnings"][0]
    assert root.status("DELETE", "sys/mounts/kv") == 204
    assert "warnings" not in root.node.seal_status()


@pytest.mark.parametrize("cause", ["request", "expiry"])
def test_revocation_resumes_under_a_slower_clock(tmp_path, wrong_clock, cause):  # noqa: F811
    """The mark made the lease due at the old leader's time. Until the new leader's clock got
    there, the revoked token's children kept working."""
    journal = tmp_path / "file" / "holdfast.journal"
    node = SharedNode("n1", tmp_path, f'storage "file" {{ path = "{journal.parent}" }}\n', False)
    cluster = Cluster(tmp_path, size=0)
    cluster.nodes = [node]

    def restart(clock_error):
        node.kill()
        node.environment = wrong_clock(clock_error)
        node.start().unseal(cluster.keys)
        cluster.await_active()

    with running(cluster):
        node.start()
        cluster.initialise(1, 1)
        restart(0)
        root = Session(node, cluster.root_token)
        parent = Session(node, root.put("auth/token/create", ttl="1h")["client_token"])
        child = Session(node, parent.put("auth/token/create", ttl="9h")["client_token"])
        known = len(journal.read_bytes().splitlines())
        restart(1800 if cause == "request" else 7200)
        if cause == "request":
            parent.put("auth/token/revoke-self")
        await_that("the revocation", lambda: accessors(root) == 1)
        node.kill()
        # Cutting the journal is a crash right after the parent's mark.
        lines = journal.read_bytes().splitlines(keepends=True)
        mark = next(at for at in range(known, len(lines)) if b"sys/token/id/" in lines[at])
        journal.write_bytes(b"".join(lines[: mark + 1]))
        restart(0)
        assert parent.status("GET", "auth/token/lookup-self") == 403
        await_that("the resumed revocation", lambda: accessors(root) == 1, seconds=20)
        assert child.status("GET", "auth/token/lookup-self") == 403
