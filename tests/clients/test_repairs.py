"""Servers whose log is damaged, and those that are left when others are gone."""

import subprocess

import pytest

from servers import program_of
from waiting import await_that

BLOCK, BATCH_HEADER, RECORD_HEADER = 4096, 128, 32
KIND_COMMAND = 2
LARGE = "x" * 800_000


def batches(segment):
    """Offsets of the batches that begin with a command in a segment file."""
    data = segment.read_bytes()
    number = lambda at: int.from_bytes(data[at : at + 8], "little")
    return [
        at
        for at in range(BLOCK, len(data), BLOCK)
        # What the file held in a former use has another salt.
        if data[at : at + 4] == b"HFB1" and data[at + 16 : at + 24] == data[48:56]
        and number(at + 40) <= number(at + 48)
        and data[at + BATCH_HEADER] == KIND_COMMAND
    ]


def spoil_log(node):
    """Flips a bit of an acknowledged command, which only a peer can then supply.

    A node repairs a flipped bit in a batch's padding from its own log.
    """
    found = [(segment, at) for segment in sorted(node.data.rglob("*.wal")) for at in batches(segment)]
    segment, at = found[-5]
    payload = at + BATCH_HEADER + RECORD_HEADER
    with segment.open("r+b") as file:
        file.seek(payload)
        byte = file.read(1)[0]
        file.seek(payload)
        file.write(bytes([byte ^ 4]))


def write(cluster, name, text):
    path, body = f"kv/{name}", {"a": text}
    answer = cluster.await_active().request("PUT", path, cluster.root_token, json=body)
    assert answer.status_code == 204, answer.text


@pytest.mark.beyond_openbao("does not repair its log")
def test_repair_needs_nobody_and_the_others_tell_how_far_it_is(fresh_cluster):
    cluster = fresh_cluster(snapshot_threshold=50, trailing_logs=1, snapshot_bytes_per_second=3_000_000)
    cluster.mount_kv()
    for number in range(10):
        write(cluster, number, LARGE)
    active, damaged = cluster.await_active(), cluster.standbys()[0]
    damaged.stop()
    spoil_log(damaged)
    # The others purge what it lost: it takes a snapshot of them, slowly.
    for number in range(120):
        write(cluster, number % 10, str(number) + LARGE)
    damaged.start()
    for key in cluster.keys[:3]:
        damaged.request("PUT", "sys/unseal", json={"key": key}).raise_for_status()

    def told():
        answer = active.request("GET", "sys/storage/raft/autopilot/state", cluster.root_token)
        return answer.json()["data"]["servers"][damaged.name]

    repair = await_that("word of the repair", lambda: told().get("repair"))
    assert 0 < repair["first_index"] <= repair["last_index"]
    await_that("it to be whole", lambda: told()["healthy"] and "repair" not in told())
    cluster.await_everywhere("kv/9", {"a": "119" + LARGE})
    assert "repaired" in damaged.log.read_text()
    for node, name in ((active, damaged.name), (damaged, "this node")):
        events = node.read("sys/storage/raft/events", cluster.root_token)["events"]
        assert any(it["kind"] == "repair" and it["message"].startswith(name) for it in events)


@pytest.mark.beyond_openbao("has no such command")
def test_survivors_of_a_lost_quorum_go_on_as_the_plan_says(fresh_cluster):
    cluster = fresh_cluster(size=5)
    cluster.mount_kv()
    write(cluster, "kept", "1")
    cluster.await_everywhere("kv/kept", {"a": "1"})
    cluster.stop_all()
    gone, cluster.nodes = cluster.nodes[:3], cluster.nodes[3:]
    recover = [program_of("holdfast"), "operator", "recover"]
    directories = [node.data for node in cluster.nodes]
    applied = subprocess.run([*recover, "-apply", *directories], capture_output=True, text=True)
    assert applied.returncode == 0, applied.stdout + applied.stderr
    for node in cluster.nodes:
        node.start()
    for node in cluster.nodes:
        node.unseal(cluster.keys[:3])
    cluster.await_active()
    cluster.await_voters(2)
    assert set(cluster.servers()) == {node.name for node in cluster.nodes}
    cluster.await_everywhere("kv/kept", {"a": "1"})
    # And it grows again: with a server that was lost, emptied.
    assert not any(node.process for node in gone)
    newcomer = cluster.make("node6")
    cluster.nodes.append(newcomer)
    cluster.add([newcomer], 3)
    write(cluster, "after", "2")
    cluster.await_everywhere("kv/after", {"a": "2"})
