"""A state that has moved into tables: transfers, restores, corruption and the offline tools."""

import pytest
import replicas
from released import call
from table_files import SMALL, await_secrets, corrupt, filled, push_out, tables, verify
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("it has other storage")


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


@pytest.mark.parametrize("restarts", [False, True])
def test_member_repairs_a_lost_table(fresh_cluster, restarts):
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
