"""How joining goes and who may: the status a node gives of itself, discovery,
identities and addresses. Beyond OpenBao, which has none of it."""

import base64
import concurrent.futures
import json

import pytest

from challenges import opened
from servers import Bao, Cluster, Joining, Node, free_port, program_of, start_process
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no join status and does not check identities")

JOIN = "sys/storage/raft/join"


def status(node):
    answer = node.request("GET", f"{JOIN}/status")
    assert answer.status_code == 200, answer.text
    return answer.json()


def failures(node):
    return {t["leader_api_addr"]: t["last_error_kind"] for t in status(node)["targets"]}


@pytest.fixture
def joiner(fresh_cluster, tmp_path):
    """A cluster of one, and a node that is to join it."""
    cluster = fresh_cluster(size=1)
    node = Node("joiner", tmp_path)
    cluster.nodes.append(node.start())
    return cluster, node


def test_status_follows_a_join(joiner):
    cluster, node = joiner
    first = cluster.nodes[0]
    shown = status(node)
    assert (shown["phase"], shown["targets"]) == ("not_joining", [])
    Bao(node).run("operator", "raft", "join", first.address)
    shown = status(node)
    assert shown["phase"] == "waiting_for_shares"
    [target] = shown["targets"]
    assert target["leader_api_addr"] == first.address
    assert (target["attempts"], target["last_error"]) == (1, None)
    node.unseal(cluster.keys[:3])
    await_that("the end", lambda: status(node)["phase"] == "joined")
    progress = status(node)["progress"]
    assert 0 < progress["applied_index"] <= progress["commit_index"]
    # The one that was there first has nothing to tell.
    assert status(first)["phase"] == "joined"
    assert node.request("POST", f"{JOIN}/status").status_code == 405


def test_status_names_why_each_target_failed(fresh_cluster, tmp_path, tls):
    cluster = Cluster(tmp_path / "sealed", size=1, tls=tls)
    node = fresh_cluster(size=1, formed=False).nodes[0].start()
    with_tls = cluster.nodes[0]
    try:
        with_tls.start()
        cluster.initialise(1, 1)
        ca = tls.certificate.read_text()
        nobody = f"http://127.0.0.1:{free_port()}"
        for body, address, kind in (
            ({"leader_api_addr": nobody}, nobody, "tcp"),
            (
                {"leader_api_addr": "http://nobody.invalid:8200"},
                "http://nobody.invalid:8200",
                "dns",
            ),
            ({"leader_api_addr": with_tls.address}, with_tls.address, "tls"),
            (
                {
                    "leader_api_addr": with_tls.address,
                    "leader_ca_cert": ca,
                    "leader_tls_servername": "other.example",
                },
                with_tls.address,
                "tls_name",
            ),
            (
                {"leader_api_addr": with_tls.address, "leader_ca_cert": ca},
                with_tls.address,
                "sealed",
            ),
        ):
            answer = node.request("POST", JOIN, json=body)
            assert answer.status_code == 500, answer.text
            assert failures(node)[address] == kind, status(node)
    finally:
        cluster.stop_all()
    assert status(node)["phase"] == "not_joining"
    assert node.health() == 501


def test_retry_answers_at_once_and_joins_when_there_is_somebody(fresh_cluster, tmp_path):
    cluster = fresh_cluster(size=1)
    first = cluster.nodes[0]
    first.kill()
    node = Node("joiner", tmp_path)
    cluster.nodes.append(node.start())
    answer = Bao(node).json("operator", "raft", "join", "-retry", "-format=json", first.address)
    assert answer == {"joined": False}
    await_that("the failure", lambda: failures(node).get(first.address) == "tcp")
    shown = status(node)
    assert (shown["phase"], shown["retry"]) == ("searching", True)
    first.start()
    await_that("that it is sealed", lambda: failures(node)[first.address] == "sealed")
    first.unseal(cluster.keys[:3])
    await_that("a challenge", lambda: status(node)["phase"] == "waiting_for_shares")
    node.unseal(cluster.keys[:3])
    cluster.await_voters(2)


def test_members_are_found_by_name(joiner):
    cluster, node = joiner
    first = cluster.nodes[0]
    body = {
        "auto_join": "provider=dns name='localhost'",
        "auto_join_scheme": "http",
        "auto_join_port": first.port,
    }
    answer = node.request("POST", JOIN, json=body)
    assert answer.json() == {"joined": True}, answer.text
    node.unseal(cluster.keys[:3])
    cluster.await_voters(2)


def test_command_of_openbao_joins_by_discovery(joiner):
    cluster, node = joiner
    flags = ["-auto-join-scheme=http", f"-auto-join-port={cluster.nodes[0].port}"]
    Bao(node).run("operator", "raft", "join", *flags, "provider=dns name=localhost")
    node.unseal(cluster.keys[:3])
    cluster.await_voters(2)


@pytest.mark.parametrize(
    "auto_join, reason",
    [
        ("provider=nope", "discover: unknown provider nope"),
        ("nope", "discover: word 1: missing '='"),
        ("provider=dns nmae=x", "discover-dns: unknown key nmae"),
        ("provider=dns name=nobody.invalid", "discover-dns: "),
    ],
)
def test_discovery_that_cannot_work_says_why(fresh_cluster, auto_join, reason):
    node = fresh_cluster(size=1, formed=False).nodes[0].start()
    answer = node.request("POST", JOIN, json={"auto_join": auto_join})
    assert answer.status_code == 500
    [text] = answer.json()["errors"]
    assert text.startswith("failed to join raft cluster: failed to get raft challenge")
    assert reason in text


def test_stanza_with_an_unknown_provider_is_refused_at_the_start(tmp_path):
    node = Node("joiner", tmp_path)
    node.retry_join(auto_join="provider=nope")
    with node.log.open("ab") as log:
        process = start_process([program_of(node.kind), "server", f"-config={node.config}"], log)
    assert process.wait(timeout=30) == 1
    assert "discover: unknown provider nope" in node.log_tail()


def test_name_of_a_live_member_is_refused_with_its_address(fresh_cluster, tmp_path):
    cluster = fresh_cluster(size=2)
    twin = Node("node2", tmp_path)
    cluster.nodes.append(twin.start())
    first, second = cluster.nodes[:2]
    answer = twin.request("POST", JOIN, json={"leader_api_addr": first.address})
    assert answer.json() == {"joined": True}, answer.text
    for key in cluster.keys[:3]:
        answer = twin.request("PUT", "sys/unseal", json={"key": key})
    assert answer.status_code >= 400
    assert "in use by a live member" in answer.text
    assert second.cluster_address in answer.text
    assert failures(twin) == {first.address: "refused"}
    assert cluster.servers()["node2"]["address"] == second.cluster_address
    assert second.health() == 429


def test_member_that_moved_is_found_at_its_new_address(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    moved = cluster.standbys()[0]
    moved.kill()
    moved.move()
    moved.start()
    moved.unseal(cluster.keys[:3])
    await_that(
        "the membership to follow",
        lambda: cluster.servers()[moved.name]["address"] == moved.cluster_address,
    )
    assert cluster.servers()[moved.name]["voter"]
    answer = moved.request("PUT", "kv/x", cluster.root_token, json={"v": "1"})
    assert answer.status_code == 204, answer.text


def test_members_that_all_moved_at_once_are_told_where_all_are(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    cluster.await_active().request("PUT", "kv/x", cluster.root_token, json={"v": "1"})

    def start_all():
        for node in cluster.nodes:
            node.start()
        # The last share is answered late where nobody is found.
        with concurrent.futures.ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: node.unseal(cluster.keys[:3]), cluster.nodes))

    for node in cluster.nodes:
        node.kill()
        node.move()
    start_all()
    assert [node.health() for node in cluster.nodes] == [429, 429, 429], "none finds another"
    peers = [{"id": node.name, "address": node.cluster_address} for node in cluster.nodes]
    for node in cluster.nodes:
        node.kill()
        (node.data / "raft").mkdir(exist_ok=True)
        (node.data / "raft" / "peers.json").write_text(json.dumps(peers))
    start_all()
    cluster.await_voters(3)
    addresses = {name: server["address"] for name, server in cluster.servers().items()}
    assert addresses == {node.name: node.cluster_address for node in cluster.nodes}
    # The log records the membership's commit with its next write.
    assert cluster.await_active().request("PUT", "kv/y", cluster.root_token, json={"v": "1"}).ok
    for node in cluster.nodes:
        answer = node.request("GET", "kv/x", cluster.root_token)
        assert answer.json()["data"] == {"v": "1"}, answer.text
        await_that("the file to go", lambda node=node: not list((node.data / "raft").iterdir()))
    # It is the log that says so now.
    restarted = cluster.await_active()
    restarted.kill()
    cluster.await_active()
    restarted.start().unseal(cluster.keys[:3])
    answer = restarted.request("PUT", "kv/x", cluster.root_token, json={"v": "2"})
    assert answer.status_code == 204, answer.text


def test_of_servers_configured_alike_one_founds_the_cluster(fresh_cluster):
    cluster = fresh_cluster(formed=False, bootstrap_expect="3")
    for node in cluster.nodes:
        for other in cluster.nodes:
            node.retry_join(leader_api_addr=other.address)

    def init(node):
        body = {"secret_shares": 1, "secret_threshold": 1}
        return node.request("PUT", "sys/init", json=body, timeout=60)

    first, second, third = cluster.nodes
    second.start()
    third.start()
    too_few = init(second)
    assert too_few.status_code == 400 and "node2, node3: start the others" in too_few.text
    first.start()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        founded, *refused = pool.map(init, cluster.nodes)
    assert founded.status_code == 200, founded.text
    assert [answer.status_code for answer in refused] == [400, 400]
    cluster.keys, cluster.root_token = founded.json()["keys_base64"], founded.json()["root_token"]
    first.unseal(cluster.keys)
    for node in (second, third):
        await_that("a challenge", lambda node=node: node.seal_status()["initialized"])
        node.unseal(cluster.keys)
    cluster.await_voters(3)


def remove(cluster, node):
    active = cluster.await_active()
    body = {"server_id": node.name}
    answer = active.request("POST", "sys/storage/raft/remove-peer", cluster.root_token, json=body)
    assert answer.status_code == 204, answer.text
    await_that("it to know", lambda: node.health() == 530)


def test_removed_node_says_so_and_joins_again_when_told(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    removed = cluster.standbys()[0]
    identity = removed.data / "node.json"
    former = identity.read_text()
    remove(cluster, removed)
    assert removed.seal_status()["removed_from_cluster"] is True
    assert status(removed)["phase"] == "removed"
    # Also after a restart, before it could ask anybody.
    removed.kill()
    removed.start()
    assert removed.health() == 530
    assert removed.request("GET", "sys/health?removedcode=299").status_code == 299
    refused = removed.request("PUT", "sys/unseal", json={"key": cluster.keys[0]})
    assert refused.status_code == 500 and "let it join again" in refused.text

    # A request alone, which anybody can send, changes nothing on its disk.
    body = {"leader_api_addr": cluster.await_active().address}
    answer = removed.request("POST", JOIN, json=body)
    assert answer.json() == {"joined": True}, answer.text
    assert status(removed)["phase"] == "waiting_for_shares"
    assert identity.read_text().split(",")[:3] == former.split(",")[:3]
    removed.unseal(cluster.keys[:3])
    cluster.await_voters(3)
    assert removed.seal_status().get("removed_from_cluster") in (None, False)
    # Its former life is kept, log and all.
    [aside] = (removed.data / "removed").iterdir()
    assert f'"{aside.name}"' in former
    assert '"removed_at"' in (aside / "node.json").read_text()
    assert list((aside / "wal").iterdir())
    answer = removed.request("PUT", "kv/x", cluster.root_token, json={"v": "1"})
    assert answer.status_code == 204, answer.text
    removed.kill()
    removed.start().unseal(cluster.keys[:3])
    assert removed.health() == 429


def test_removed_node_gives_up_nothing_for_a_stranger(fresh_cluster):
    cluster, stranger = fresh_cluster(), fresh_cluster(size=1, formed=False)
    first = stranger.nodes[0].start()
    stranger.initialise(1, 1)
    first.unseal(stranger.keys)
    removed = cluster.standbys()[0]
    remove(cluster, removed)
    former = (removed.data / "node.json").read_text()
    # Whoever reaches its API can name a leader, and bring that one's shares.
    body = {"leader_api_addr": first.address}
    assert removed.request("POST", JOIN, json=body).json() == {"joined": True}
    answer = removed.request("PUT", "sys/unseal", json={"key": stranger.keys[0]})
    assert answer.status_code == 400 and "different unseal keys" in answer.text
    assert (removed.data / "node.json").read_text() == former
    assert removed.health() == 530


def test_command_follows_a_join_to_its_end(joiner):
    cluster, node = joiner
    first = cluster.nodes[0]
    joining = Joining(node, "-wait", first.address)
    await_that("it to wait", lambda: joining.lines()[-1].startswith("waiting for shares"))
    node.unseal(cluster.keys[:3])
    assert joining.end() == 0, joining.lines()
    assert joining.lines()[-1] == "joined: the node is a member"


def test_command_says_why_a_node_does_not_join(joiner):
    _, node = joiner
    nobody = f"http://127.0.0.1:{free_port()}"
    for arguments in ([nobody], ["-wait", nobody]):
        joining = Joining(node, *arguments)
        assert joining.end() == 1
        assert f"{nobody}: connect to" in joining.lines()[-1]
    joining = Joining(node, "-non-vooter", nobody)
    assert joining.end() == 2


def test_challenges_are_bounded_in_rate(fresh_cluster):
    node = fresh_cluster(size=1).nodes[0]
    body = {"server_id": "anybody"}

    def ask(_):
        return node.request("PUT", "sys/storage/raft/bootstrap/challenge", json=body)

    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        answers = list(pool.map(ask, range(1000)))
    refused = [answer for answer in answers if answer.status_code != 200]
    assert refused, "a thousand at once are too many"
    for answer in refused:
        assert answer.status_code == 429
        assert answer.json() == {"errors": ["too many raft challenges in flight"]}
    await_that("another", lambda: ask(None).status_code == 200)


def test_answer_itself_brings_the_keyring_in_the_clear(fresh_cluster):
    """As an OpenBao node expects it, which gives no incarnation, however; the nodes
    of Holdfast give only a proof."""
    cluster = fresh_cluster(size=1, formed=False).form(shares=1, threshold=1)
    [node] = cluster.nodes
    bootstrap = "sys/storage/raft/bootstrap"
    body = {"server_id": "stranger"}
    challenge = node.request("PUT", f"{bootstrap}/challenge", json=body).json()["data"]["challenge"]
    answer = opened(challenge, base64.b64decode(cluster.keys[0]))
    body |= {"cluster_addr": f"127.0.0.1:{free_port()}"}
    recorded = node.request("PUT", f"{bootstrap}/answer", json={**body, "answer": answer})
    assert recorded.status_code == 400
    assert "no incarnation provided" in recorded.text
    body |= {"incarnation": 1}
    wrong = {**body, "proof": answer}
    assert node.request("PUT", f"{bootstrap}/answer", json=wrong).status_code == 400
    right = {**body, "answer": answer}
    granted = node.request("PUT", f"{bootstrap}/answer", json=right)
    assert granted.status_code == 200, granted.text
    assert granted.json()["data"]["tls_keyring"]["keys"]
