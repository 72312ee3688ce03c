"""`leader_priority` in the storage stanza."""

import time

import pytest
from replicas import post, restart
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no leader priorities")


def test_highest_voter_leads_and_priority_zero_only_as_a_last_resort(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    post(cluster, "sys/storage/raft/autopilot/configuration", server_stabilization_time="2s")
    last, middle, first = cluster.nodes

    def rank(node, priority):
        text = node.config.read_text().replace(
            "  node_id", f"  leader_priority = {priority}\n  node_id"
        )
        node.config.write_text(text)
        restart(node, cluster.keys[:3])

    def await_leader(node):
        await_that(f"{node.name} to lead", lambda: node.health() == 200)
        return node.request("GET", "sys/leader").json()["active_time"]

    rank(last, 0)
    rank(first, 10)
    since = await_leader(first)
    time.sleep(5)
    assert await_leader(first) == since, "leadership moved again"

    post(cluster, "sys/storage/raft/transfer-leader", server_id=last.name)
    await_that("a handover", lambda: "higher leader_priority" in last.log.read_text())
    await_leader(first)
    # Only the node with priority 0 has the last write, so only it can win the election.
    middle.kill()
    post(cluster, "kv/a", a=1)
    first.kill()
    restart(middle, cluster.keys[:3])
    await_leader(middle)
    assert middle.read("kv/a", cluster.root_token) == {"a": 1}
