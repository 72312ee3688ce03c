"""`raft/peers.json` as the runbook uses it, new names for data directories, and new nodes at
old addresses."""

import json
import select
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from servers import program_of
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("procedures of holdfast")


def with_secret(cluster):
    cluster.mount_kv()
    write(cluster, "kept")
    return cluster


def write(cluster, name):
    def is_written():
        node = cluster.await_active()
        return node.request("PUT", f"kv/{name}", cluster.root_token, json={"v": "1"}).ok

    await_that("a write", is_written)
    cluster.await_everywhere(f"kv/{name}", {"v": "1"})


def start(cluster):
    """Sends the last shares without waiting, because the first election needs every node."""
    for node in cluster.nodes:
        node.start()
        for key in cluster.keys[:2]:
            node.request("PUT", "sys/unseal", json={"key": key}).raise_for_status()
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: node.unseal(cluster.keys[2:3]), cluster.nodes))


def try_to_unseal(cluster, node):
    return [node.request("PUT", "sys/unseal", json={"key": key}) for key in cluster.keys[:3]][-1]


def rename(node, name):
    node.config.write_text(node.config.read_text().replace(f'"{node.name}"', f'"{name}"'))
    node.name = name


def entry(node, **more):
    return {"id": node.name, "address": node.cluster_address, **more}


def peers_file(node):
    return node.data / "raft" / "peers.json"


def refusal_at_startup(node):
    command = [program_of("holdfast"), "server", f"-config={node.config}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 1, done.stderr
    return done.stderr


def test_runbook_yields_a_valid_file_and_an_invalid_one_is_explained(fresh_cluster, tmp_path):
    cluster = with_secret(fresh_cluster(size=2))
    cluster.stop_all()
    [node] = cluster.nodes = cluster.nodes[1:]
    script = """set -e
        "$0" operator recover -report "$1" > n2.json
        "$0" operator recover *.json > peers.json
        "$0" operator recover *.json > peers.json
        "$0" operator recover <(cat n2.json) | cmp - peers.json"""
    command = ["bash", "-c", script, program_of("holdfast"), node.data]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    valid = (tmp_path / "peers.json").read_text()
    assert json.loads(valid) == [entry(node, non_voter=False)]
    assert done.returncode == 0 and "lost: node1" in done.stderr, done.stderr

    peers_file(node).write_text(done.stderr + valid)
    node.start()
    assert str(peers_file(node)) in node.log_tail(), "it is reported before anyone enters keys"
    assert "peers.json is invalid" in node.seal_status()["warnings"][0]
    for text in (done.stderr + valid, "", valid.replace('"node2"', '"node9"')):
        peers_file(node).write_text(text)
        answer = try_to_unseal(cluster, node)
        assert answer.status_code == 400, answer.text
        assert f"Correct {peers_file(node)}" in answer.text and "operator recover" in answer.text
    peers_file(node).write_text(valid)
    node.unseal(cluster.keys[:3])
    cluster.await_everywhere("kv/kept", {"v": "1"})


def test_directory_takes_the_new_name_that_its_file_gives_it(fresh_cluster):
    cluster = with_secret(fresh_cluster(size=2))
    cluster.stop_all()
    node = cluster.nodes[1]
    cluster.nodes, old = [node], entry(node)
    rename(node, "node1")
    peers_file(node).write_text(json.dumps([entry(node)]))
    assert "has belonged to another data directory" in refusal_at_startup(node)
    rename(node, "moved")
    node.move()
    peers_file(node).write_text(json.dumps([entry(node), old]))
    assert "under two names" in refusal_at_startup(node)
    peers_file(node).write_text(json.dumps([entry(node)]))
    node.start()
    peers_file(node).unlink()
    answer = try_to_unseal(cluster, node)
    assert 'belongs to node \\"node2\\"' in answer.text
    node.kill()
    assert "name the new node_id in raft/peers.json" in refusal_at_startup(node)

    peers_file(node).write_text(json.dumps([entry(node)]))
    start(cluster)
    write(cluster, "after")
    assert set(cluster.servers()) == {"moved"}
    node.kill()
    for tool in (["wal", "repair"], ["operator", "recover", "-force"]):
        subprocess.run([program_of("holdfast"), *tool, node.data], check=True, capture_output=True)
    rename(node, "node2")
    assert 'belongs to node "moved"' in refusal_at_startup(node)
    rename(node, "moved")
    start(cluster)
    cluster.join([cluster.node("newcomer")], 3)
    cluster.await_everywhere("kv/kept", {"v": "1"})


def test_survivors_agree_on_new_names(fresh_cluster):
    cluster = with_secret(fresh_cluster())
    first, second, third = cluster.nodes
    cluster.stop_all()
    rename(second, "same-address"), rename(third, "new-address"), third.move()
    listed = [entry(first), entry(second), entry(third, previous_id="node3")]
    for round in ("some", "all"):
        for node in cluster.nodes:
            peers_file(node).write_text(json.dumps(listed))
        start(cluster)
        write(cluster, round)
        assert set(cluster.servers()) == {node.name for node in cluster.nodes}
        cluster.await_everywhere("kv/kept", {"v": "1"})
        # The others form a quorum under their new names.
        cluster.await_active().kill()
        write(cluster, "later")
        cluster.stop_all()
        for node in cluster.nodes:
            rename(node, node.name + "-again"), node.move()
        listed = [entry(node) for node in cluster.nodes]
    rename(third, second.name.removesuffix("-again"))
    peers_file(third).write_text(json.dumps([entry(third)]))
    assert "has belonged to another data directory" in refusal_at_startup(third)


def test_renamed_directory_can_begin_a_new_log(fresh_cluster):
    cluster = fresh_cluster(size=1)
    [node] = cluster.nodes
    node.kill()
    rename(node, "moved")
    peers_file(node).write_text(json.dumps([entry(node)]))
    start(cluster)
    with_secret(cluster).stop_all()
    for folder in ("wal", "snapshots"):
        shutil.rmtree(node.data / folder)
    with_secret(cluster.form())


def test_recover_finishes_a_rename_whose_election_never_happened(fresh_cluster):
    cluster = with_secret(fresh_cluster(size=2))
    cluster.stop_all()
    lost, node = cluster.nodes
    rename(node, "moved")
    peers_file(node).write_text(json.dumps([entry(lost), entry(node)]))
    try_to_unseal(cluster, node.start())
    node.kill()
    command = [program_of("holdfast"), "operator", "recover", node.data]
    peers_file(node).write_bytes(subprocess.run(command, check=True, capture_output=True).stdout)
    cluster.nodes = [node]
    start(cluster)
    cluster.await_everywhere("kv/kept", {"v": "1"})


def newcomer_at(cluster, member, name, listens_there):
    node = cluster.node(name)
    before = node.cluster_address if listens_there else f"https://{node.cluster_address}"
    after = before.replace(node.cluster_address, member.cluster_address)
    node.config.write_text(node.config.read_text().replace(before, after))
    body = {"leader_api_addr": cluster.await_active().address}
    node.start().request("POST", "sys/storage/raft/join", json=body).raise_for_status()
    return node


def test_new_node_replaces_a_dead_member_at_its_address_but_no_live_one(fresh_cluster):
    cluster = with_secret(fresh_cluster(performance_multiplier=4))
    member, _ = cluster.standbys()
    names = set(cluster.servers())
    mistaken = newcomer_at(cluster, member, "mistaken", listens_there=False)
    answer = try_to_unseal(cluster, mistaken)
    assert "already belongs to node" in answer.text and member.name in answer.text, answer.text
    mistaken.kill()
    assert set(cluster.servers()) == names

    member.kill()
    newcomer_at(cluster, member, "heir", listens_there=True).unseal(cluster.keys[:3])
    expected = names - {member.name} | {"heir"}
    await_that("the dead member's removal", lambda: set(cluster.servers()) == expected)
    write(cluster, "after")


def test_node_that_joins_a_recovered_cluster_dials_no_former_member(fresh_cluster):
    """The former members of a copy are its original, and would learn that they were removed."""
    cluster = with_secret(fresh_cluster(2))
    # The joiner must receive the old and the new memberships in different messages.
    for number in range(30):
        body = {"v": "x" * 300_000}
        assert cluster.nodes[0].request("PUT", f"kv/{number}", cluster.root_token, json=body).ok
    former, (survivor,) = cluster.nodes.pop(), cluster.nodes
    survivor.kill()
    former.kill()
    peers_file(survivor).write_text(json.dumps([entry(survivor)]))
    start(cluster)
    write(cluster, "recovered")
    with socket.create_server(("127.0.0.1", former.cluster_port)) as listener:
        cluster.join([cluster.node("new")], 3)
        write(cluster, "joined")
        assert not select.select([listener], [], [], 2)[0]
