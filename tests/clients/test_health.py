"""What `sys/health` and its like say beyond the status."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from servers import program_of, start_process
from waiting import await_that

TOLD = {"sys/health": 503, "sys/seal-status": 200, "sys/leader": 503, "sys/storage/raft/join/status": 200}


@pytest.mark.beyond_openbao("listens when storage is open")
def test_state_is_told_before_storage_is_open(fresh_cluster):
    cluster = fresh_cluster(size=1)
    (node,) = cluster.nodes
    node.stop()
    # Who reads a pipe waits until somebody writes.
    node.config.write_text(node.config.read_text().replace('  node_id = "node1"\n', ""))
    os.mkfifo(node.data / "node-id")
    with node.log.open("ab") as log:
        arguments = [program_of(node.kind), "server", f"-config={node.config}"]
        node.process = start_process(arguments, log, node.environment)
    await_that("an answer", lambda: node.health() == 503)
    for path, status in TOLD.items():
        answer = node.request("GET", path)
        assert (answer.status_code, answer.json()["opening"]["phase"]) == (status, "starting"), path
    status = node.seal_status()
    assert status["initialized"] and status["sealed"]
    refused = node.request("PUT", "sys/unseal", json={"key": cluster.keys[0]})
    assert refused.status_code == 503
    assert "storage is being opened" in refused.text

    with open(node.data / "node-id", "w") as pipe:
        pipe.write("node1")
    # This one waited, and nobody noticed.
    assert node.request("PUT", "sys/unseal", json={"key": cluster.keys[0]}).status_code == 200
    for path in TOLD:
        assert "opening" not in node.request("GET", path).json()
    node.unseal(cluster.keys[1:3])


@pytest.mark.beyond_openbao("says nothing of it")
def test_standby_tells_how_far_it_is_behind(fresh_cluster):
    cluster = fresh_cluster(size=2)
    (standby,) = cluster.standbys()

    def lag():
        told = standby.request("GET", "sys/health").json()
        return told.get("standby_lag_entries"), told.get("standby_lag_ms")

    await_that("the standby to be in step", lambda: lag()[0] == 0 and lag()[1] < 500)
    assert "standby_lag_ms" not in cluster.await_active().request("GET", "sys/health").json()
    cluster.await_active().kill()
    await_that("its state to grow old", lambda: 3000 < lag()[1])


@pytest.mark.beyond_openbao("has no such status")
def test_standby_that_is_cut_off_says_so_with_a_vote_and_without(fresh_cluster):
    cluster = fresh_cluster(size=2)
    reader = cluster.node("reader").start()
    active = cluster.await_active()
    body = {"leader_api_addr": active.address, "non_voter": True}
    assert reader.request("POST", "sys/storage/raft/join", json=body).status_code == 200
    reader.unseal(cluster.keys[:3])
    (voter,) = [node for node in cluster.standbys() if node is not reader]
    path = "sys/health?standbyok=true&haunhealthycode=474"
    assert [node.request("GET", path).status_code for node in (voter, reader)] == [200, 200]
    active.kill()
    for node in (voter, reader):
        told = lambda node=node: node.request("GET", path)
        await_that(f"{node.name} to say so", lambda: told().status_code == 474)
        assert told().json()["ha_connection_healthy"] is False
        assert "leader_address" not in node.request("GET", "sys/leader").json()
        node.await_outage("unseal a majority of the voters")
        assert node.health() == 429
        liveness = node.request("GET", "sys/health?standbyok=true&sealedcode=204&uninitcode=204")
        assert liveness.status_code == 200
    active.start().unseal(cluster.keys[:3])
    for node in cluster.nodes:
        node.await_healthy()


@pytest.mark.beyond_openbao("does not guarantee it")
def test_applied_index_never_exceeds_the_commit_index(fresh_cluster):
    cluster = fresh_cluster(size=1)
    cluster.mount_kv()
    (node,) = cluster.nodes

    def write_then_check(number):
        written = node.request("PUT", "kv/x", cluster.root_token, json={"v": number})
        assert written.status_code == 204, written.text
        leader = node.request("GET", "sys/leader").json()
        assert leader["raft_applied_index"] <= leader["raft_committed_index"]

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(write_then_check, range(200)))
