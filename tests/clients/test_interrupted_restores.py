"""A process is killed in the middle of a restore: afterwards every node has
the state from before or that of the archive, and all have the same."""

import threading

import pytest
import requests

from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("tells nobody how far a restore is")

RESTORE = "sys/storage/raft/snapshot"
STATUS = "sys/storage/raft/restore/status"
MARKS = [f"kv/mark/{number}" for number in range(5)]
# Of the archive, when somebody is killed.
PARTS = [0, 0.4, 0.9]


def mark(cluster, value):
    for path in MARKS:
        answer = cluster.await_active().request("PUT", path, cluster.root_token, json={"v": value})
        assert answer.status_code == 204, answer.text


def other_cluster(fresh_cluster):
    """A cluster, another one, and a large archive of that."""
    cluster, foreign = fresh_cluster(), fresh_cluster(size=1)
    for each, value in ((cluster, "ours"), (foreign, "foreign")):
        each.mount_kv()
        mark(each, value)
    fill(foreign)
    return cluster, foreign, archive_of(foreign)


def fill(cluster, mebibytes=64):
    """Enough for the restore to take a while, in many steps."""
    node = cluster.await_active()
    for number in range(2 * mebibytes):
        secret = {"v": "x" * (1 << 19)}
        node.request("PUT", f"kv/fill/{number}", cluster.root_token, json=secret).raise_for_status()


def archive_of(cluster):
    answer = cluster.await_active().request("GET", RESTORE, cluster.root_token)
    assert answer.status_code == 200, answer.text
    return answer.content


def marks(node, token):
    """What the node says of all marks; one value if it has one state."""
    answers = [node.request("GET", path, token) for path in MARKS]
    found = {answer.json()["data"]["v"] if answer.ok else answer.status_code for answer in answers}
    assert len(found) == 1, f"{node.name} shows parts of two states: {found}"
    return found.pop()


def settled(cluster, nodes):
    """What all of them show, once they agree."""

    def common():
        found = {marks(node, cluster.root_token) for node in nodes}
        return found.pop() if len(found) == 1 else None

    return await_that("the nodes to show one state", common)


class Restore:
    """A request to restore, under way."""

    def __init__(self, node, token, archive, path=RESTORE):
        self.node, self.token = node, token
        self.before = self.told()
        self.answer = None
        self.thread = threading.Thread(target=self.send, args=(path, archive), daemon=True)
        self.thread.start()

    def told(self):
        """None if the node is sealed: the archive of another cluster is there."""
        answer = self.node.request("GET", STATUS, self.token)
        return answer.json()["data"] if answer.ok else None

    def send(self, path, archive):
        try:
            answer = self.node.request("POST", path, self.token, data=archive, timeout=120)
            self.answer = answer.status_code
        except requests.RequestException:
            self.answer = "cut off"

    def await_part(self, part):
        """Returns when that much of the archive is on its way, or all is done. The
        middle is short, and so is the pause."""
        while self.thread.is_alive():
            self.thread.join(0.01)
            told = self.told()
            if told is None or told["begun"] == self.before["begun"]:
                continue
            if told["phase"] == "restoring" and part * told["bytes_total"] <= told["bytes_done"]:
                return
        assert self.answer == 204, f"ended before it was disturbed: {self.answer}"

    def end(self):
        self.thread.join(timeout=120)
        assert self.answer is not None, "the restore does not end"
        return self.answer


def phase(cluster):
    active = cluster.await_active()
    told = active.request("GET", STATUS, cluster.root_token).json()["data"]
    assert told["node_id"] == active.name
    return told["phase"]


def bring_back(node, keys):
    node.start()
    node.unseal(keys[:3])


@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
def test_restore_is_whole_or_nothing_when_a_node_is_killed(fresh_cluster, leads):
    cluster = fresh_cluster()
    cluster.mount_kv()
    token = cluster.root_token
    mark(cluster, "archived")
    fill(cluster)
    archive = archive_of(cluster)
    for part in PARTS:
        mark(cluster, "later")
        active, standby = cluster.await_active(), cluster.standbys()[0]
        victim = active if leads else standby
        restore = Restore(active, token, archive)
        restore.await_part(part)
        victim.kill()
        answer = restore.end()
        state = settled(cluster, cluster.living)
        if leads:
            # Without an answer either is right.
            assert answer in ("cut off", 204)
            assert state == "archived" or (answer, state) == ("cut off", "later")
            # Who leads now conducts none.
            assert phase(cluster) in ("none", "done")
        else:
            assert (answer, state, phase(cluster)) == (204, "archived", "done")
        # What is written now stays, also when the others hear of it late.
        mark(cluster, "after")
        bring_back(victim, cluster.keys)
        assert settled(cluster, cluster.nodes) == "after"
        again = cluster.await_active()
        answer = again.request("POST", RESTORE, token, data=archive, timeout=120)
        assert answer.status_code == 204, answer.text
        assert settled(cluster, cluster.nodes) == "archived"
        assert phase(cluster) == "done"


def test_forced_restore_is_whole_or_nothing_when_the_leader_is_killed(fresh_cluster):
    cluster, foreign, archive = other_cluster(fresh_cluster)
    path = f"{RESTORE}-force"

    def decided():
        """All are sealed, or a quorum confirms the state from before."""
        if {node.health() for node in cluster.living} == {503}:
            return "sealed"
        found = {marks(node, cluster.root_token) for node in cluster.living}
        return found == {"ours"} and "ours"

    for part in PARTS:
        active = cluster.await_active()
        restore = Restore(active, cluster.root_token, archive, path)
        restore.await_part(part)
        active.kill()
        answer = restore.end()
        if await_that("the survivors to go on or to seal", decided) == "sealed":
            break
        assert answer == "cut off"
        bring_back(active, cluster.keys)
        assert settled(cluster, cluster.nodes) == "ours"
    else:
        active = cluster.await_active()
        answer = active.request("POST", path, cluster.root_token, data=archive, timeout=120)
        assert answer.status_code == 204, answer.text
    survivors = cluster.living
    become(cluster, foreign, survivors)
    assert settled(cluster, survivors) == "foreign"


def become(cluster, foreign, nodes):
    """The nodes have another cluster's state, and are opened with its keys."""
    for node in nodes:
        await_that(f"{node.name} to be sealed", lambda node=node: node.health() == 503)
    for node in nodes:
        node.unseal(foreign.keys[:3])
    cluster.keys, cluster.root_token = foreign.keys, foreign.root_token


def test_member_that_missed_a_forced_restore_is_let_in_with_the_keys_of_both_clusters(fresh_cluster):
    cluster, foreign, archive = other_cluster(fresh_cluster)
    former_keys, former_token = cluster.keys, cluster.root_token
    victim = cluster.standbys()[0]
    restore = Restore(cluster.await_active(), former_token, archive, f"{RESTORE}-force")
    restore.await_part(0.4)
    victim.kill()
    assert restore.end() == 204
    survivors = cluster.living
    become(cluster, foreign, survivors)
    assert settled(cluster, survivors) == "foreign"
    victim.start()
    # It holds the former state, and those keys alone open nothing else.
    refused = [unseal_once(victim, key) for key in cluster.keys[:3]][-1]
    assert refused.status_code == 400, refused.text
    for key in former_keys[:3]:
        unseal_once(victim, key).raise_for_status()
    # Nobody would confirm a read of that; the others tell what has become of it.
    assert victim.request("GET", MARKS[0], former_token).status_code == 503
    await_that("the news to arrive", lambda: victim.seal_status()["sealed"])
    refused = [unseal_once(victim, key) for key in former_keys[:3]][-1]
    assert "unseal it with the keys of that cluster" in refused.text
    victim.unseal(cluster.keys[:3])
    assert settled(cluster, cluster.nodes) == "foreign"
    cluster.await_voters(3)


def unseal_once(node, key):
    return node.request("PUT", "sys/unseal", json={"key": key}, timeout=60)
