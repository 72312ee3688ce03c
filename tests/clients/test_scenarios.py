"""What OpenBao's own tests of its raft storage demand, from outside.

| OpenBao: `TestRaft_…`                      | here                                  |
|---|---|
| `Retry_Join`, `RetryAutoJoin…`             | `test_membership`, `test_joining`     |
| `Join`, `Join_InitStatus`, `NodeIDHeader`  | below                                 |
| `VotersStayVoters`, `NonVotersStay…`       | below                                 |
| `RemovePeer`, `Configuration`              | `test_membership`                     |
| `ShamirUnseal`                             | `test_unseal`                         |
| `SnapshotAPI`, `…_DifferentCluster`        | `test_snapshots`                      |
| `SnapshotAPI_Rotate_…`, `RotateKeyring`    | `test_rotation`                       |
| `PromoteDemote`, `Autopilot_…`             | `test_autopilot`                      |
| `SnapshotAPI_MidstreamFailure`             | `test_snapshots`, `src/http/tests.rs` |
| `HA_NewCluster`, `HA_ExistingCluster`      | `test_ha_only`                        |
| `Autopilot_ServerStabilization`            | below                                 |
| `Autopilot_Stabilization_Delay`            | below                                 |
| `Autopilot_Disable`, `…_Peersets_…`        | below                                 |
"""

import threading
import time

import hvac
import pytest

from servers import Bao
from waiting import await_that


def configuration_at(node, token):
    """The servers as this node knows them, by name."""
    client = hvac.Client(url=node.address, token=token, verify=node.verify)
    servers = client.sys.read_raft_config()["data"]["config"]["servers"]
    return {server["node_id"]: server for server in servers}


def servers_of(node, token):
    return set(configuration_at(node, token))


def initialized(node):
    """As init, seal-status and health say it."""
    answers = {
        path: node.request("GET", f"sys/{path}").json()["initialized"]
        for path in ("init", "seal-status", "health")
    }
    assert len(set(answers.values())) == 1, answers
    return answers["init"]


def test_nodes_join_with_certificates_are_removed_and_join_again(fresh_cluster, tls):
    cluster = fresh_cluster(formed=False, tls=tls)
    first, *others = cluster.nodes
    first.start()
    cluster.initialise(3, 2)
    first.unseal(cluster.keys[:2])
    cluster.await_active()
    authority = tls.certificate.read_text()
    client = {"leader_client_cert": authority, "leader_client_key": tls.key.read_text()}
    for node, certificate in ((others[0], {}), (others[1], client)):
        node.start()
        assert not initialized(node)
        body = {"leader_api_addr": first.address, "leader_ca_cert": authority, **certificate}
        for _ in range(2):
            answer = node.request("POST", "sys/storage/raft/join", json=body)
            assert answer.json() == {"joined": True}, answer.text
        assert initialized(node), "it holds a challenge"
        assert servers_of(first, cluster.root_token) == {"node1"}, "and is no member yet"
    for node in others:
        node.unseal(cluster.keys[:2])
    cluster.await_voters(3)
    for node in others:
        Bao(first, cluster.root_token).run("operator", "raft", "remove-peer", node.name)
        assert node.name not in servers_of(first, cluster.root_token)
    assert servers_of(first, cluster.root_token) == {"node1"}


@pytest.mark.parametrize("is_wanted", [False, True])
def test_answers_name_their_node_if_that_is_wanted(fresh_cluster, is_wanted):
    settings = ("enable_response_header_raft_node_id", "enable_response_header_hostname")
    cluster = fresh_cluster(size=2, formed=False)
    for node in cluster.nodes:
        with node.config.open("a") as config:
            config.writelines(f"{name} = {str(is_wanted).lower()}\n" for name in settings)
    cluster.form()
    for node in cluster.nodes:
        headers = node.request("GET", "sys/seal-status").headers
        assert headers.get("X-Vault-Raft-Node-ID") == (node.name if is_wanted else None)
        assert ("X-Vault-Hostname" in headers) is is_wanted


def test_votes_stay_as_they_are_when_the_leader_is_sealed(fresh_cluster):
    cluster = fresh_cluster()
    leader = cluster.await_active()
    policy = {"server_stabilization_time": "1s"}
    path = "sys/storage/raft/autopilot/configuration"
    leader.request("POST", path, cluster.root_token, json=policy).raise_for_status()
    spare = cluster.node("spare").start()
    Bao(spare).run("operator", "raft", "join", "-non-voter", leader.address)
    spare.unseal(cluster.keys[:3])
    leader.request("PUT", "sys/seal", cluster.root_token).raise_for_status()

    def state():
        path = "sys/storage/raft/autopilot/state"
        answer = cluster.await_active().request("GET", path, cluster.root_token)
        return answer.json()["data"]["servers"]

    # Stable for longer than it takes to be given a vote, and the leader silent
    # for longer than it takes to be noticed.
    await_that("the spare one to be healthy", lambda: state()["spare"]["healthy"])
    await_that("the sealed one to be missed", lambda: not state()[leader.name]["healthy"])
    statuses = {name: server["status"] for name, server in state().items()}
    assert statuses.pop("spare") == "non-voter"
    assert sorted(statuses.values()) == ["leader", "voter", "voter"]


@pytest.mark.beyond_openbao("its autopilot gives votes at once while it is young, or is off")
def test_joiner_has_no_vote_before_it_was_stable(fresh_cluster):
    cluster = fresh_cluster(size=1)
    [first] = cluster.nodes
    stabilization = 5
    policy = {"server_stabilization_time": f"{stabilization}s"}
    path = "sys/storage/raft/autopilot/configuration"
    first.request("POST", path, cluster.root_token, json=policy).raise_for_status()
    joiner = cluster.node("joiner").start()
    Bao(joiner).run("operator", "raft", "join", first.address)
    began = time.monotonic()
    joiner.unseal(cluster.keys[:3])
    both = [configuration_at(node, cluster.root_token) for node in cluster.nodes]
    assert both[0] == both[1]
    assert {name: server["voter"] for name, server in both[0].items()} == {"node1": True, "joiner": False}
    cluster.await_voters(2)
    assert stabilization <= time.monotonic() - began


@pytest.mark.beyond_openbao("has no limit for snapshots on their way")
def test_joiner_has_no_vote_before_it_has_the_storage(fresh_cluster):
    slow = {"snapshot_threshold": 20, "trailing_logs": 10, "snapshot_bytes_per_second": 65536}
    cluster = fresh_cluster(size=1, **slow)
    [first] = cluster.nodes
    token = cluster.root_token
    path = "sys/storage/raft/autopilot"
    policy = {"server_stabilization_time": "1s"}
    first.request("POST", f"{path}/configuration", token, json=policy).raise_for_status()
    cluster.add([cluster.node("early")], threshold=3)
    cluster.mount_kv()
    # What a snapshot has to hold, and enough after it for that to be taken.
    for number, length in enumerate([60_000] * 5 + [1] * 45):
        first.request("PUT", f"kv/{number}", token, json={"v": "x" * length}).raise_for_status()
    late = cluster.node("late").start()
    Bao(late).run("operator", "raft", "join", first.address)
    unsealing = threading.Thread(target=late.unseal, args=(cluster.keys[:3],))
    unsealing.start()

    def told():
        """Health and status, at a time when it still had no storage."""
        server = first.request("GET", f"{path}/state", token).json()["data"]["servers"].get("late")
        return late.seal_status()["sealed"] and server and (server["healthy"], server["status"])

    await_that("it to be sent the storage", lambda: told() == (False, "non-voter"))
    unhealthy = []
    while now := told():
        assert now[1] == "non-voter"
        unhealthy += [time.monotonic()] * (not now[0])
        time.sleep(0.1)
    # Longer than it takes to be stable.
    assert 2 < unhealthy[-1] - unhealthy[0]
    unsealing.join()
    cluster.await_voters(3)


def test_without_autopilot_joiners_vote_at_once_and_nothing_tells_of_it(fresh_cluster):
    # Autopilot would not promote a joiner before the test ends.
    cluster = fresh_cluster(size=1, formed=False, autopilot='{ server_stabilization_time = "1h" }')
    [first] = cluster.nodes
    first.environment["BAO_RAFT_AUTOPILOT_DISABLE"] = "true"
    cluster.form()
    for path in ("state", "configuration"):
        answer = first.request("GET", f"sys/storage/raft/autopilot/{path}", cluster.root_token)
        assert (answer.status_code, answer.json()) == (404, {"errors": []})
    cluster.add([cluster.node("node2"), cluster.node("node3")], threshold=3)
    # What an operator decides stays.
    Bao(first, cluster.root_token).run("operator", "raft", "demote", "node3")
    time.sleep(2)
    servers = configuration_at(first, cluster.root_token)
    assert [name for name, server in servers.items() if not server["voter"]] == ["node3"]


@pytest.mark.beyond_openbao("its connection breaks")
def test_policy_of_a_node_without_autopilot_is_refused(fresh_cluster):
    # Autopilot would not promote a joiner before the test ends.
    cluster = fresh_cluster(size=1, formed=False, autopilot='{ server_stabilization_time = "1h" }')
    [first] = cluster.nodes
    first.environment["BAO_RAFT_AUTOPILOT_DISABLE"] = "true"
    cluster.form()
    path = "sys/storage/raft/autopilot/configuration"
    answer = first.request("POST", path, cluster.root_token, json={"max_trailing_logs": 10})
    assert answer.status_code == 400
    assert "BAO_RAFT_AUTOPILOT_DISABLE" in answer.json()["errors"][0]
