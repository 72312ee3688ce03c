"""Checks docs/reference/raft-api.md against the routes. With UPDATE=1, rewrites it.

An example stays as it is while a run differs from it only in ids, times and numbers."""

import os

import pytest
from challenges import opened, unseal_key
from clouds import S3
from reference_page import Page, with_kept_examples
from replicas import post, replicate
from runbooks import Runbook
from servers import REPOSITORY, free_port
from table_files import in_one_table, with_hole
from waiting import await_that

PAGE = REPOSITORY / "docs/reference/raft-api.md"
RAFT = "sys/storage/raft/"


class Recorder:
    """Keeps the last exchange of each operation."""

    def __init__(self, cluster):
        self.cluster, self.exchanges = cluster, {}

    def __call__(self, title, body=None, query="", node=None, **parameters):
        verb, path = title.format(**parameters).split()
        content = {"data" if isinstance(body, bytes) else "json": body}
        node = node or self.cluster.await_active()
        answer = node.request(verb, RAFT + path + query, self.cluster.root_token, **content)
        assert answer.ok, (title, answer.text)
        self.exchanges[title] = answer
        is_json = "json" in answer.headers.get("Content-Type", "") and answer.content
        return answer.json().get("data", answer.json()) if is_json else answer.content


def members(call, cluster):
    joiner = cluster.node("node4").start()
    call("POST join", {"leader_api_addr": cluster.nodes[0].address, "non_voter": True}, node=joiner)
    call("GET join/status", node=joiner)
    joiner.unseal(cluster.keys[:3])
    await_that("a promotion", lambda: call("POST promote", {"server_id": "node4"}) == b"")
    call("POST demote", {"server_id": "node4"})
    call("POST remove-peer", {"server_id": "node4"})
    joiner.kill()
    call("POST remove-peer", {"server_id": "node3", "dry_run": True})
    call("POST autopilot/configuration", {"cleanup_dead_servers": True, "min_quorum": 3})
    call("GET autopilot/configuration")
    post(cluster, RAFT + "autopilot/configuration", server_stabilization_time="1s")
    await_that("health", lambda: call("GET autopilot/state")["healthy"])
    for title in ("GET configuration", "GET keyring", "GET events"):
        call(title)
    await_that("sizes", lambda: call("GET usage")["mounts"])
    call("POST keyring/rotate")
    call("POST transfer-leader", {"server_id": "node2"})


def snapshots(call, store):
    file = call("GET snapshot")
    call("POST snapshot-upload/{id}", file, "?offset=0", id="0123456789abcdef" * 2)
    call("GET snapshot-upload/{id}", id="0123456789abcdef" * 2)
    call("POST snapshot", file, "?dry_run=true")
    call("POST snapshot-force", file)
    await_that("the restore", lambda: "done" in call("GET restore/status").values())

    schedule = {"interval": "24h", "retain": 7, "continuous": True, **store.place()}
    call("POST snapshot-auto/config/{name}", schedule, name="daily")
    call("GET snapshot-auto/config/{name}", name="daily")
    call("GET snapshot-auto/config", query="?list=true")

    def saved():
        status = call("GET snapshot-auto/status/{name}", name="daily")
        is_done = status["last_snapshot_url"] and not status["in_progress"]
        return is_done and status["continuous"]["windows"] and status

    status = await_that("a scheduled snapshot", saved)
    call("POST snapshot-auto/adopt/{name}", {"dry_run": True}, name="daily")
    for title, body in (
        ("POST snapshot-auto/snapshot-load/{name}", {"url": status["last_snapshot_url"]}),
        ("POST snapshot-load", file),
        ("POST snapshot-at", {"index": status["continuous"]["windows"][0]["end_index"]}),
    ):
        loaded = {"snapshot_id": call(title, body, name="daily")["snapshot_id"]}
        await_that(
            "the load",
            lambda it=loaded: call("GET snapshot-load/{snapshot_id}", **it)["status"] == "ready",
        )
        route = "snapshot-at" if title.endswith("-at") else "snapshot-load"
        call(f"GET {route}", query="?list=true")
        call("DELETE snapshot-load/{snapshot_id}", **loaded)
    call("DELETE snapshot-auto/config/{name}", name="daily")
    call("POST drill", {"enabled": False})
    call("GET drill")
    call("POST purge")
    call("POST verify")


def handshake(call, cluster, address):
    challenge = call("POST bootstrap/challenge", {"server_id": "node5"})["challenge"]
    answer = {"server_id": "node5", "answer": opened(challenge, unseal_key(cluster.keys[:3]))}
    answer |= {"cluster_addr": address, "incarnation": 1, "non_voter": True}
    call("POST bootstrap/answer", answer)


def secondary(call, primary, cluster):
    post(primary, "sys/policy/raft", policy='path "sys/*" { capabilities = ["update", "sudo"] }')
    token = post(primary, "auth/token/create-orphan", type="batch", policies=["raft"])
    replicate(primary, cluster)
    body = {"dr_operation_token": token["auth"]["client_token"]}
    call("POST configuration", body, node=cluster.nodes[0])


def ha_only(call, cluster, directory):
    """Founds a new Raft cluster on data that another has initialized."""
    (node,) = cluster.nodes
    storage = f'storage "file" {{ path = "{directory}" }}\n'
    node.config.write_text(storage + "ha_" + node.config.read_text())
    cluster.form()
    node.stop()
    node.data.rename(node.directory / "lost")
    node.data.mkdir()
    node.start().unseal(cluster.keys[:3])
    call.cluster = cluster
    call("POST bootstrap", query="?force=true", node=node)
    cluster.await_active()
    call("GET rollback", node=node)
    call("POST rollback/acknowledge", node=node)


def lost_entries(call, cluster):
    with_hole(cluster, (20, 28))
    call.cluster = cluster
    call("POST lost-keys", {"keys": [call("GET lost-keys")["keys"][0]["key"]]})


def example_names(store, *clusters):
    names = {store.address: "https://s3.example.com", f"127.0.0.1:{store.port}": "s3.example.com"}
    for network, cluster in enumerate(clusters):
        for host, node in enumerate(cluster.nodes, 1):
            names[node.address] = f"https://10.0.{network}.{host}:8200"
            names[node.cluster_address] = f"10.0.{network}.{host}:8201"
    return names | {"of/holdfast": "production"}


@pytest.fixture
def store(tmp_path):
    store = S3(tmp_path / "s3").start()
    yield store
    store.stop()


@pytest.mark.parametrize("field", [{"type": "string"}, {"$ref": "#/components/schemas/Peer"}])
def test_field_without_a_meaning_is_refused(field):
    page = Page({"components": {"schemas": {"Peer": {"properties": {"zone": field}}}}})
    with pytest.raises(AssertionError, match="`zone` has no meaning"):
        page.item("Body:", {"$ref": "#/components/schemas/Peer"})


@pytest.mark.parametrize(
    "old, new, is_kept",
    [
        ("7", "8", True),
        ("12:00", "13:00", True),
        ("true", "false", False),
        ("done", "failed", False),
        ("7", "null", False),
        ("index", "term", False),
        ("200 OK", "202 Accepted", False),
        ("/a", "/b", False),
    ],
)
def test_example_is_kept_only_while_it_is_true(old, new, is_kept):
    body = '{"index": 7, "at": "12:00", "phase": "done", "list": [{"voter": true}]}'
    former = f"```http\nGET /a\n\nHTTP/1.1 200 OK\n\n{body}\n```"
    page = former.replace(old, new)
    assert with_kept_examples(page, former) == (former if is_kept else page)


@pytest.mark.beyond_openbao("the page describes Holdfast")
def test_reference_describes_the_routes(fresh_cluster, store, tmp_path):
    cluster = fresh_cluster()
    document = cluster.nodes[0].request("GET", "sys/internal/specs/openapi", cluster.root_token)
    cluster.mount_kv()
    call = Recorder(cluster)
    members(call, cluster)
    snapshots(call, store)
    west, joiner = fresh_cluster(size=1), f"127.0.0.1:{free_port()}"
    secondary(call, cluster, west)
    handshake(call, cluster, joiner)
    ha_only(call, fresh_cluster(size=1, formed=False), tmp_path / "shared")
    lost_entries(call, in_one_table(fresh_cluster, 1))
    names = example_names(store, cluster, west) | {joiner: "10.0.0.5:8201"}
    page = Page(document.json()).render(call.exchanges, names)
    page = with_kept_examples(page, PAGE.read_text())
    if os.environ.get("UPDATE"):
        PAGE.write_text(page)
    assert PAGE.read_text() == page, "run `make reference`"
    assert "127.0.0.1" not in page
    access = {"BAO_ADDR": cluster.await_active().address, "BAO_TOKEN": cluster.root_token}
    runbook = Runbook("../reference/raft-api.md", tmp_path, BAO_CACERT=os.devnull, **access)
    assert '"node_id":"node1"' in runbook.run("# The `sys/storage/raft` API")
