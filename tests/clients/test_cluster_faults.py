"""Changed addresses, hand-written recovery files, and what the log says about elections."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has other logs, and needs peers.json for new addresses")


def restart(cluster, nodes):
    """Unseals all nodes at once: each unseal waits for a leader."""
    with ThreadPoolExecutor() as pool:
        started = [node.start() for node in nodes]
        list(pool.map(lambda node: node.unseal(cluster.keys[:3]), started))


def await_addresses(cluster):
    expected = {node.name: node.cluster_address for node in cluster.nodes}
    await_that(
        "the new addresses in the membership",
        lambda: {name: it["address"] for name, it in cluster.servers().items()} == expected,
    )
    state = "sys/storage/raft/autopilot/state"
    await_that("health", lambda: cluster.await_active().read(state, cluster.root_token)["healthy"])


def await_log(node, event, detail):
    line = rf'{event} term=\d+ node="{node.name}" .*{detail}'
    await_that(line, lambda: re.search(line, node.log.read_text()))


def test_swapped_followers_outlive_the_leader_and_every_step_is_logged(fresh_cluster):
    cluster = fresh_cluster()
    first = cluster.await_active()
    await_log(cluster.nodes[0], "membership change proposed", 'node2 added.*reason="join request"')
    await_log(cluster.nodes[1], "membership changed", "node3 is now a voter")
    first.request("PUT", "sys/step-down", cluster.root_token).raise_for_status()
    await_log(first, "stepped down as leader", 'reason="leadership transfer to node')
    leader = cluster.await_active()
    await_log(leader, "elected leader", "reason=")
    await_log(first, "following leader", f'leader="{leader.name}"')

    one, two = cluster.standbys()
    for node, address in [(one, two.cluster_address), (two, one.cluster_address)]:
        node.kill()
        node.config.write_text(node.config.read_text().replace(node.cluster_address, address))
        node.cluster_address = address
    await_log(leader, "stepped down as leader", 'reason="lost contact with a quorum"')
    restart(cluster, [one, two])
    await_addresses(cluster)
    await_log(leader, "membership changed", f"{one.name} moved from {two.cluster_address}")
    leader.kill()
    cluster.mount_kv()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_peers_json_saved_on_windows_is_followed(fresh_cluster, encoding):
    cluster = fresh_cluster(size=1)
    [node] = cluster.nodes
    node.kill()
    peers = [{"ID": node.name, "Address": node.cluster_address}]
    path = node.data / "raft" / "peers.json"
    path.write_text(json.dumps(peers, indent=2), encoding=encoding, newline="\r\n")
    path.chmod(0o444)
    restart(cluster, [node])
    cluster.mount_kv()
    assert not path.exists()


def test_all_new_addresses_converge_through_retry_join(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv("before")
    cluster.stop_all()
    for node in cluster.nodes:
        node.move()
    one, two, late = cluster.nodes
    one.retry_join(leader_api_addr=two.address)
    restart(cluster, [one, two])
    # Its only target is a follower, which has to point it to the leader.
    late.retry_join(leader_api_addr=cluster.standbys()[0].address)
    restart(cluster, [late])
    await_addresses(cluster)
    cluster.await_active().kill()
    cluster.mount_kv()
