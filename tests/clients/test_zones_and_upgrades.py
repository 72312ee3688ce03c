"""Redundancy zones and upgrades by autopilot, as Vault Enterprise documents them,
on real nodes with writes going on."""

import threading
import time

import pytest

from servers import Bao, Node
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("knows no zones and no upgrades")

FAST = {"server_stabilization_time": "1s", "last_contact_threshold": "3s"}


class Writer(threading.Thread):
    """Writes through every living node in turn; what is not acknowledged within
    a while of trying is a failure."""

    def __init__(self, cluster):
        super().__init__()
        self.cluster = cluster
        self.stopping = threading.Event()
        self.acknowledged, self.longest = 0, 0.0

    def run(self):
        while not self.stopping.wait(0.05):
            began = time.monotonic()
            while not self.wrote(self.acknowledged):
                time.sleep(0.05)
            self.longest = max(self.longest, time.monotonic() - began)
            self.acknowledged += 1

    def wrote(self, number):
        body = {"number": str(number)}
        for node in self.cluster.living:
            try:
                answer = node.request("PUT", "kv/count", self.cluster.root_token, json=body, timeout=10)
            except Exception:  # the node may be killed at any moment
                continue
            if answer.status_code == 204:
                return True
        return False

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.join()
        answer = self.cluster.await_active().request("GET", "kv/count", self.cluster.root_token)
        assert answer.json()["data"] == {"number": str(self.acknowledged - 1)}


def state(cluster):
    path = "sys/storage/raft/autopilot/state"
    answer = cluster.await_active().request("GET", path, cluster.root_token)
    assert answer.status_code == 200, answer.text
    return answer.json()["data"]


def voters(cluster):
    return set(state(cluster)["voters"])


def formed(fresh_cluster, **storage):
    """One node that looks after the others quickly."""
    cluster = fresh_cluster(size=1, **storage)
    cluster.mount_kv()
    path = "sys/storage/raft/autopilot/configuration"
    answer = cluster.nodes[0].request("POST", path, cluster.root_token, json=FAST)
    assert answer.status_code == 204, answer.text
    return cluster


def add(cluster, directory, name, **storage):
    node = Node(name, directory, **storage)
    cluster.nodes.append(node.start())
    body = {"leader_api_addr": cluster.await_active().address}
    assert node.request("POST", "sys/storage/raft/join", json=body).json() == {"joined": True}
    node.unseal(cluster.keys[:3])
    return node


def test_one_server_of_each_zone_votes_and_another_takes_over(fresh_cluster, tmp_path):
    zone = lambda name: {"autopilot_redundancy_zone": f'"{name}"'}
    cluster = formed(fresh_cluster, **zone("a"))
    for name in ("b1", "c1"):
        add(cluster, tmp_path, name, **zone(name[0]))
    await_that("three voters", lambda: voters(cluster) == {"node1", "b1", "c1"})
    for name in ("a2", "b2", "c2"):
        add(cluster, tmp_path, name, **zone(name[0]))
    nodes = {node.name: node for node in cluster.nodes}

    def at_rest():
        shown = state(cluster)
        return shown if shown["healthy"] and shown["optimistic_failure_tolerance"] == 4 else None

    shown = await_that("everybody to be healthy", at_rest)
    assert sorted(shown["voters"]) == ["b1", "c1", "node1"]
    assert shown["redundancy_zones"]["b"] == {
        "servers": ["b1", "b2"],
        "voters": ["b1"],
        "failure_tolerance": 1,
    }
    types = {name: server["node_type"] for name, server in shown["servers"].items()}
    assert (types["b1"], types["b2"]) == ("zone-voter", "zone-standby")
    text = Bao(nodes["b2"], cluster.root_token).run("operator", "raft", "autopilot", "state")
    assert "Optimistic Failure Tolerance:    4" in text, text

    with Writer(cluster) as writer:
        nodes["b1"].kill()
        await_that("b2 to vote", lambda: voters(cluster) == {"node1", "b2", "c1"})
        # A whole zone: another one's second server votes for it.
        nodes["c1"].kill()
        nodes["c2"].kill()
        lost = await_that("a2 to vote", lambda: voters(cluster) == {"node1", "b2", "a2"} and state(cluster))
        assert lost["failure_tolerance"] == 1
        types = {lost["servers"][name]["node_type"] for name in ("node1", "a2")}
        assert types == {"zone-voter", "zone-extra-voter"}
        # The leader's own place. Its successor knows where those are that it
        # never met: everybody was started anew.
        nodes["c1"].start().unseal(cluster.keys[:3])
        await_that("c1 to vote", lambda: voters(cluster) == {"node1", "b2", "c1"})
        nodes["node1"].kill()
        await_that("a2 to vote", lambda: voters(cluster) == {"a2", "b2", "c1"})
    print(f"{writer.acknowledged} writes, the longest {writer.longest:.3f} s")


def test_servers_of_a_newer_version_take_over_from_the_old_ones(fresh_cluster, tmp_path):
    version = lambda number: {"autopilot_upgrade_version": f'"1.11.0-release.{number}"'}
    cluster = formed(fresh_cluster, **version(1))
    old = {"node1", "o2", "o3"}
    for name in ("o2", "o3"):
        add(cluster, tmp_path, name, **version(1))
    await_that("three voters", lambda: voters(cluster) == old)
    assert state(cluster)["upgrade_info"]["status"] == "idle"
    seen = []

    def status():
        shown = state(cluster)
        assert 1 <= shown["failure_tolerance"], shown
        info = shown["upgrade_info"]
        if info["status"] not in seen[-1:]:
            seen.append(info["status"])
        return info

    with Writer(cluster) as writer:
        for name in ("n1", "n2"):
            add(cluster, tmp_path, name, **version(2))
        waiting = await_that("two to wait", lambda: len(status().get("target_version_non_voters", [])) == 2 and status())
        assert waiting["status"] == "await-new-voters"
        assert waiting["target_version"] == "1.11.0-release.2"
        assert sorted(waiting["other_version_voters"]) == sorted(old)
        add(cluster, tmp_path, "n3", **version(2))
        done = await_that("the new ones", lambda: status()["status"] == "await-server-removal" and status())
        assert sorted(done["target_version_voters"]) == ["n1", "n2", "n3"]
        assert sorted(done["other_version_non_voters"]) == sorted(old)
        assert cluster.await_active().name in ("n1", "n2", "n3")
        for name in sorted(old):
            Bao(cluster.await_active(), cluster.root_token).run("operator", "raft", "remove-peer", name)
        for node in cluster.nodes:
            if node.name in old:
                node.kill()
        await_that("the upgrade to be over", lambda: status()["status"] == "idle")
    print(f"{writer.acknowledged} writes, the longest {writer.longest:.3f} s; {seen}")
    assert seen[0] == "await-new-voters" and seen[-2:] == ["await-server-removal", "idle"]
    assert voters(cluster) == {"n1", "n2", "n3"}


def test_newer_server_restores_failure_tolerance_before_an_upgrade(fresh_cluster, tmp_path):
    cluster = formed(fresh_cluster, autopilot_upgrade_version='"1.0.0"')
    add(cluster, tmp_path, "old", autopilot_upgrade_version='"1.0.0"')
    await_that("two voters", lambda: voters(cluster) == {"node1", "old"})
    add(cluster, tmp_path, "new", autopilot_upgrade_version='"2.0.0"')
    await_that("three voters", lambda: voters(cluster) == {"node1", "old", "new"})
