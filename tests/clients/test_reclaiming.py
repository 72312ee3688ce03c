"""Dead records leave the disk without further writes, and a purge removes the last of them."""

import time

import pytest
import replicas
import snapshots
from released import call
from table_files import SMALL, await_secrets, filled, push_out, tables
from test_point_in_time import archive, await_windows, local, value_at, write
from waiting import await_that, relisting

pytestmark = pytest.mark.beyond_openbao("it has other storage")


def deleted_ciphertext(cluster):
    """Writes and deletes a secret, and returns some of the bytes that stored it."""
    node, root = cluster.await_active(), cluster.root_token
    call(node, root, "PUT", "kv/gone", v="x" * 100)
    stored = snapshots.entries(replicas.save(cluster))
    push_out(cluster)
    call(node, root, "DELETE", "kv/gone")
    value = next(value for key, value in stored.items() if key.endswith("/gone"))
    # A page's checksum may interrupt one of them.
    return value[10:40], value[50:80]


@relisting
def holders(node, pieces):
    files = (path for path in node.data.rglob("*") if path.is_file())
    return [path.name for path in files if any(map(path.read_bytes().__contains__, pieces))]


@pytest.mark.parametrize("has_tables", [True, False])
def test_purge_leaves_a_deleted_value_on_no_member(fresh_cluster, has_tables):
    cluster = filled(fresh_cluster(**SMALL)) if has_tables else fresh_cluster()
    if not has_tables:
        cluster.mount_kv()
    pieces = deleted_ciphertext(cluster)
    await_that("the value on disk", lambda: all(holders(it, pieces) for it in cluster.nodes))
    call(cluster.standbys()[0], cluster.root_token, "PUT", "sys/storage/raft/purge")
    for node in cluster.nodes:
        node.kill()
    assert [holders(node, pieces) for node in cluster.nodes] == [[], [], []]
    for node in cluster.nodes:
        replicas.restart(node, cluster.keys[:3])
    cluster.await_everywhere("kv/pad", {"n": 47})


def test_purge_leaves_no_gap_in_the_archive_of_changes(fresh_cluster, tmp_path):
    cluster = fresh_cluster(1)
    cluster.mount_kv()
    archive(cluster, local(tmp_path / "backups"))
    moment = write(cluster, "before")
    call(cluster.nodes[0], cluster.root_token, "PUT", "sys/storage/raft/purge")
    write(cluster, "after")
    await_windows(cluster)
    assert value_at(cluster, at=moment) == "before"


def test_daily_purge_counts_across_restarts_on_an_idle_node(fresh_cluster):
    cluster = filled(fresh_cluster(1, **SMALL))
    node, pieces = cluster.nodes[0], deleted_ciphertext(cluster)
    node.stop()
    assert holders(node, pieces)
    (node.data / "purged").write_text(f"{int(time.time()) - 24 * 3600 + 3}\n")
    replicas.restart(node, cluster.keys[:3])
    await_that("the purge", lambda: "purged deleted values" in node.log.read_text())
    await_secrets(cluster, node)
    node.stop()
    assert holders(node, pieces) == []


def test_quiet_cluster_frees_a_disabled_mount(fresh_cluster):
    cluster = fresh_cluster(snapshot_threshold=64)
    node, root = cluster.await_active(), cluster.root_token
    cluster.mount_kv()
    for n in range(130):
        call(node, root, "PUT", f"kv/{n}", v="x" * 40_000)

    def sizes():
        return [sum(it.stat().st_size for it in tables(node)) for node in cluster.nodes]

    await_that("tables", lambda: min(sizes()) > 4_000_000)
    call(node, root, "DELETE", "sys/mounts/kv")
    await_that("the space", lambda: max(sizes()) < 200_000)
