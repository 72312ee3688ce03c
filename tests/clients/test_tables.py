"""A state that has moved into tables: transfers, restores, corruption and the offline tools."""

import subprocess

import pytest
import replicas
from released import call
from servers import program_of
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("it has other storage")

# A state of more than 16 KiB then uses tables.
SMALL = {"snapshot_threshold": 16, "trailing_logs": 4}
SECRETS = {f"kv/{n}": {"v": f"{n:04}" * 2000} for n in range(40)}
PAGE = 4096


def tables(node):
    return sorted((node.data / "snapshots").glob("*.tbl"))


def push_out(cluster, count=48):
    """Writes until earlier writes have left memory and the log."""
    for n in range(count):
        call(cluster.await_active(), cluster.root_token, "PUT", "kv/pad", n=n)


def truncate_log(cluster):
    """Writes until the log has lost its first segment, so that no node can rebuild the state
    from it. A restore then puts all entries in one table, in which the keys come first."""
    for _ in range(24):
        call(cluster.await_active(), cluster.root_token, "PUT", "kv/pad", v="x" * 500_000)
    push_out(cluster)
    replicas.restore(cluster, replicas.save(cluster))
    push_out(cluster)


def filled(cluster, count=48):
    cluster.mount_kv()
    for path, secret in SECRETS.items():
        call(cluster.nodes[0], cluster.root_token, "PUT", path, **secret)
    while len(list((cluster.nodes[0].data / "snapshots").glob("*.snap"))) < 2:
        push_out(cluster, 4)
    push_out(cluster, count)
    await_that("tables", lambda: all(tables(node) for node in cluster.living))
    return cluster


def await_secrets(cluster, node):
    def has_all():
        return all(node.read(path, cluster.root_token) == it for path, it in SECRETS.items())

    await_that(f"the secrets on {node.name}", has_all)


def corrupt(node, pages):
    """Overwrites these pages in the largest table of a stopped node, and returns that table."""
    table = max(tables(node), key=lambda path: path.stat().st_size)
    with table.open("r+b") as file:
        for page in pages:
            file.seek(page * PAGE + 99)
            file.write(b"rotten")
    return table


def verify(snapshot):
    command = [program_of("holdfast"), "operator", "raft", "snapshot", "verify", snapshot]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_state_survives_a_restore_a_join_and_restarts(fresh_cluster):
    cluster = filled(fresh_cluster(1, **SMALL))
    archive = replicas.save(cluster)
    call(cluster.nodes[0], cluster.root_token, "DELETE", "kv/0")
    push_out(cluster)
    replicas.restore(cluster, archive)
    push_out(cluster)
    joiner = cluster.node("joiner")
    cluster.join([joiner], 3)
    await_secrets(cluster, joiner)
    assert tables(joiner)
    for node in cluster.nodes:
        replicas.restart(node, cluster.keys[:3])
    for node in cluster.nodes:
        await_secrets(cluster, node)


@pytest.mark.parametrize("is_removed", [False, True])
def test_joiner_uses_tables_although_its_snapshot_names_a_dead_member(fresh_cluster, is_removed):
    cluster = filled(fresh_cluster(snapshot_threshold=128, trailing_logs=4), 0)
    leader, dead = cluster.await_active(), cluster.standbys()[-1]
    dead.kill()
    if is_removed:
        remove = "sys/storage/raft/remove-peer"
        call(leader, cluster.root_token, "POST", remove, server_id=dead.name)
    joiner = cluster.node("joiner")
    cluster.join([joiner], 3)
    await_secrets(cluster, joiner)
    assert tables(joiner)


def test_single_node_rewrites_a_table_from_its_parity(fresh_cluster):
    cluster = filled(fresh_cluster(1, **SMALL))
    node = cluster.nodes[0]
    node.stop()
    table = corrupt(node, range(8))
    assert verify(max((node.data / "snapshots").glob("*.snap"))).returncode == 0
    replicas.restart(node, cluster.keys[:3])
    await_secrets(cluster, node)
    replicas.save(cluster)
    await_that("the table to be replaced", lambda: not table.exists())


def test_lost_pages_of_a_single_node_are_never_served_or_saved(fresh_cluster):
    cluster = filled(fresh_cluster(1, **SMALL))
    node, root = cluster.nodes[0], cluster.root_token
    # Otherwise the joiner below would replay the log, take over and repair the node.
    truncate_log(cluster)
    node.stop()
    # Two pages of one parity group, in the middle of the secrets.
    table = corrupt(node, (6, 14))
    assert "parity" in verify(max((node.data / "snapshots").glob("*.snap"))).stdout
    replicas.restart(node, cluster.keys[:3])
    cluster.await_active()
    assert node.request("GET", "sys/storage/raft/snapshot", root).status_code >= 500
    found = [node.read(path, root) for path in SECRETS]
    assert {it for it in found if it not in SECRETS.values()} == {503}
    node.await_warning("stored data is corrupt")
    # Neither a write to such a page nor an empty joiner may cost it the rest.
    lost = list(SECRETS)[found.index(503)]
    assert node.request("DELETE", lost, root).status_code == 503
    joiner = cluster.node("joiner").start()
    call(joiner, None, "POST", "sys/storage/raft/join", leader_api_addr=node.address)
    for key in cluster.keys[:3]:
        joiner.request("PUT", "sys/unseal", json={"key": key}, timeout=60)
    replicas.restart(node, cluster.keys[:3])
    await_that("a failed read", lambda: node.read(lost, root) == 503)
    await_that("a failed repair", lambda: "every snapshot needs that" in node.log_tail(100))
    assert [node.read(path, root) for path in SECRETS] == found
    assert joiner.seal_status()["sealed"]
    assert table.exists()


def test_member_whose_keys_are_lost_says_so_and_stays_initialized(fresh_cluster):
    cluster = filled(fresh_cluster(**SMALL))
    node = cluster.standbys()[0]
    truncate_log(cluster)
    node.stop()
    push_out(cluster)
    corrupt(node, range(16))
    answer = node.start().request("PUT", "sys/unseal", json={"key": cluster.keys[0]})
    assert (answer.status_code, "failed to read stored data" in answer.text) == (503, True)
    node.await_warning("If it cannot be unsealed")
    status = node.request("GET", "sys/seal-status")
    assert status.json()["initialized"]
    assert "keys changed" not in status.text


@pytest.mark.parametrize("restarts", [False, True])
def test_member_repairs_a_lost_table_from_its_peers(fresh_cluster, restarts):
    cluster = filled(fresh_cluster(**SMALL))
    node = cluster.standbys()[0]
    node.stop()
    table = corrupt(node, (6, 14))
    if restarts:
        # As if it had stopped during the repair.
        for snapshot in (node.data / "snapshots").glob("*.snap"):
            snapshot.rename(f"{snapshot}.broken")
    replicas.restart(node, cluster.keys[:3])
    await_secrets(cluster, node)
    push_out(cluster)
    await_that("the table to be removed", lambda: not table.exists())
    await_secrets(cluster, node)
