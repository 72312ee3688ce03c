"""Entries in PostgreSQL, raft for elections only: three nodes over a real
database that is killed, and over leaders that are frozen in the middle of a
write."""

import contextlib
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from conftest import running
from databases import Postgres, Relay
from servers import Bao, Cluster, Joining, Node, Tls, program_of, start_process
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("its fail-over over PostgreSQL is another one")

JOIN = "sys/storage/raft/join"
BOOTSTRAP = "sys/storage/raft/bootstrap"
# It admits more requests than the four connections that the server reserves.
POOL = 10


class SharedNode(Node):
    """A node whose entries are elsewhere; with `elects=False` without raft."""

    def __init__(self, name, directory, outside, elects=True, **options):
        self.outside = outside
        self.elects = elects
        super().__init__(name, directory, **options)

    def _configuration(self, storage):
        raft, rest = re.match(r"(storage .*?\n}\n)(.*)", super()._configuration(storage), re.S).groups()
        return self.outside + (f"ha_{raft}" if self.elects else "") + rest


def in_table(database, table="openbao_kv_store"):
    return f'storage "postgresql" {{\n  connection_url = "{database.url}"\n  table = "{table}"\n}}\n'


class SharedCluster(Cluster):
    """Nodes over one table. The last one joins by its configuration."""

    def __init__(self, directory, outside, **storage):
        super().__init__(directory, size=0)
        names = ("node1", "node2", "node3")
        self.nodes = [SharedNode(name, directory, outside, **storage) for name in names]
        last = self.nodes[-1].config
        last.write_text(last.read_text().replace("ha_storage \"raft\" {", "ha_storage \"raft\" {\n  retry_join {}"))

    def form(self):
        first, second, third = self.nodes
        for node in self.nodes:
            node.start()
        refused = second.request("POST", JOIN, json={})
        assert (refused.status_code, refused.json()) == (500, {"errors": ["node must be unsealed before joining"]})
        self.initialise(3, 2)
        for node in self.nodes:
            node.unseal(self.keys[:2])
        self.await_active()
        await_that("the leader's address", lambda: "Joined" in Bao(second).run("operator", "raft", "join"))
        self.await_voters(3)
        self.mount_kv()
        return self


@pytest.fixture(scope="module")
def database():
    with contextlib.closing(Postgres()) as database:
        yield database.start()


@pytest.fixture(scope="module")
def shared(database, tmp_path_factory):
    with running(SharedCluster(tmp_path_factory.mktemp("shared"), in_table(database))) as cluster:
        yield cluster.form()


def put(node, token, key, value, **options):
    return node.request("PUT", f"kv/{key}", token, json={"value": value}, **options)


def value_at(node, token, key):
    answer = node.request("GET", f"kv/{key}", token)
    return answer.json()["data"]["value"] if answer.status_code == 200 else answer.text


def test_status_names_the_storage_and_the_elected(shared):
    active, token = shared.await_active(), shared.root_token
    for node in shared.nodes:
        status = node.seal_status()
        assert (status["storage_type"], status["initialized"], status["sealed"]) == ("postgresql", True, False)
        leader = node.request("GET", "sys/leader").json()
        assert leader["ha_enabled"] and leader["is_self"] == (node is active)
        assert leader["leader_address"] == active.address
        # They would say nothing of what is stored.
        assert "raft_committed_index" not in leader
        nodes = node.request("GET", "sys/ha-status", token).json()["data"]["nodes"]
        assert [one["hostname"] for one in nodes if one["active_node"]] == [active.name]
        assert len(nodes) == 3
    peers = Bao(active, token).json("operator", "raft", "list-peers", "-format=json")
    assert {peer["node_id"] for peer in peers["data"]["config"]["servers"]} == {"node1", "node2", "node3"}


@pytest.fixture
def small_pool(database, fresh_cluster, tmp_path):
    storage = in_table(database, tmp_path.name).replace("\n}", f"\n  max_parallel = {POOL}\n}}")
    cluster = fresh_cluster(size=0, formed=False)
    cluster.nodes = [SharedNode("node", tmp_path, storage)]
    return cluster.form(1, 1)


@pytest.mark.parametrize("path", ["lookup-self", "revoke", "revoke-orphan"])
def test_requests_that_read_twice_do_not_exhaust_the_connection_pool(small_pool, database, path):
    """Each held one connection and waited for a second, until all of them timed out.
    The queue is short, so that only such a deadlock can make a request wait that long."""
    active, root = small_pool.await_active(), small_pool.root_token

    def create(parent, **body):
        answer = active.request("POST", "auth/token/create", parent, json=body)
        assert answer.ok, answer.text
        return answer.json()["auth"]["client_token"]

    def prepare():
        if path == "lookup-self":
            return create(root, num_uses=2), {}
        parent = create(root)
        create(parent)
        return root, {"token": parent}

    def send(prepared):
        return active.request("POST", f"auth/token/{path}", prepared[0], json=prepared[1])

    with ThreadPoolExecutor(POOL + 2) as clients:
        prepared = [prepare() for _ in range(POOL + 2)]
        # Every request asks for its first connection before any can ask for its second.
        with database.frozen():
            answers = clients.map(send, prepared)
            time.sleep(0.5)
        assert [answer.text for answer in answers if not answer.ok] == []


def test_refusals_are_the_documented_ones(shared, tmp_path):
    active, token = shared.await_active(), shared.root_token
    standby = shared.standbys()[0]
    given = "leader API address and auto-join metadata must be unset when raft is used exclusively for HA"
    for node, method, path, status, text in (
        (standby, "POST", JOIN, 500, given),
        (active, "POST", BOOTSTRAP, 500, "cluster already has state"),
        (standby, "POST", BOOTSTRAP, 500, "cluster already has state"),
        (active, "GET", "sys/storage/raft/snapshot", 400, "raft storage is not in use"),
        (standby, "GET", "sys/storage/raft/snapshot", 400, "raft storage is not in use"),
        (active, "POST", "sys/storage/raft/snapshot-force", 400, "raft storage is not in use"),
    ):
        answer = node.request(method, path, token, json={"leader_api_addr": active.address})
        assert answer.status_code == status, (path, answer.text)
        assert text in answer.json()["errors"][0], path
    # Refused before it is taken, however long it is.
    assert not (active.data / "uploads").exists()
    assert active.request("GET", BOOTSTRAP).status_code == 400
    Bao(active, token).run("operator", "raft", "snapshot", "save", tmp_path / "none.snap", code=2)


def test_every_node_reads_what_any_node_wrote(shared):
    token = shared.root_token
    for number, writer in enumerate(shared.nodes):
        Bao(writer, token).run("kv", "put", "kv/shared/one", f"value={number}")
        for reader in shared.nodes:
            assert value_at(reader, token, "shared/one") == str(number)
    listed = Bao(shared.nodes[0], token).json("kv", "list", "-format=json", "kv/")
    assert "shared/" in listed


def test_metrics_tell_how_the_database_does(shared):
    told = shared.await_active().request("GET", "sys/metrics?format=prometheus", shared.root_token).text
    count = re.search(r"^holdfast_storage_write_ms_count (\d+)$", told, re.M)
    assert int(count[1]) > 0
    assert re.search(r"^vault_raft_peers 3$", told, re.M)


def test_removed_node_opens_and_joins_again_when_told(shared):
    token, removed = shared.root_token, shared.standbys()[0]
    identity = removed.data / "node.json"
    former = identity.read_text()
    Bao(shared.await_active(), token).run("operator", "raft", "remove-peer", removed.name)
    await_that("it to seal itself", lambda: removed.seal_status()["sealed"])
    # In the process that was removed, and in the next one.
    for is_new in (False, True):
        if is_new:
            removed.kill()
            removed.start()
        for key in shared.keys[:2]:
            removed.request("PUT", "sys/unseal", json={"key": key}).raise_for_status()
        assert not removed.seal_status()["sealed"]
        assert removed.health() == 530, "it does not come back by itself"
        assert removed.request("GET", f"{JOIN}/status").json()["phase"] == "removed"
        removed.await_warning("run `operator raft join`")
    assert "Joined" in Bao(removed).run("operator", "raft", "join")
    assert removed.health() == 429
    [aside] = (removed.data / "removed").iterdir()
    incarnation = f'"{aside.name}"'
    assert incarnation in former and incarnation not in identity.read_text()
    shared.await_voters(3)
    assert put(removed, token, "joined/again", "x").status_code == 204


def test_requests_that_are_given_up_leave_no_stale_picture(shared, database):
    """A transaction that began for nobody would show its next user the past."""
    token, node = shared.root_token, shared.standbys()[0]
    assert put(node, token, "picture", "old").status_code == 204

    def give_up():
        with contextlib.suppress(requests.RequestException):
            node.request("GET", "kv/picture", token, timeout=0.5)

    with database.frozen():
        readers = [threading.Thread(target=give_up) for _ in range(8)]
        for reader in readers:
            reader.start()
        for reader in readers:
            reader.join()
    assert put(node, token, "picture", "new").status_code == 204
    assert {value_at(node, token, "picture") for _ in range(24)} == {"new"}


def test_frozen_leader_writes_no_more_when_it_wakes(shared):
    check_frozen_leaders(shared, attempts=3)


def check_frozen_leaders(shared, attempts):
    token = shared.root_token
    # It must not hand on what it cannot write itself: that would be fine.
    alone = {"X-Vault-No-Request-Forwarding": "true"}
    for attempt in range(attempts):
        old = shared.await_active()
        keys = [f"frozen/{attempt}/{number}" for number in range(24)]
        # Large enough that some are half sent when it freezes.
        answers = [None] * len(keys)

        def write(number, key, node=old, answers=answers):
            with contextlib.suppress(requests.ConnectionError):
                answers[number] = put(node, token, key, "old" * 60_000, timeout=60, headers=alone).status_code

        writers = [threading.Thread(target=write, args=pair) for pair in enumerate(keys)]
        for writer in writers:
            writer.start()
        await_that("a write to be taken", lambda: any(answers))
        old.process.send_signal(signal.SIGSTOP)
        try:
            others = [node for node in shared.nodes if node is not old]
            new = await_that("a successor", lambda: next((n for n in others if n.health() == 200), None))
            for key in keys:
                assert put(new, token, key, "new").status_code == 204
        finally:
            old.process.send_signal(signal.SIGCONT)
        for writer in writers:
            writer.join()
        await_that("the former leader to know", lambda: old.health() == 429)
        for node in (new, old):
            assert [value_at(node, token, key) for key in keys] == ["new"] * len(keys)


@pytest.fixture
def relayed(shared, database):
    """A node of the shared cluster, and the relay by which it alone reaches the
    database meanwhile."""
    node = shared.standbys()[0]
    former = node.config.read_text()

    def restart(configuration):
        node.kill()
        node.config.write_text(configuration)
        node.start().unseal(shared.keys[:2])

    with contextlib.closing(Relay(database.port)) as relay:
        restart(former.replace(f":{database.port}/", f":{relay.port}/"))
        yield node, relay
        restart(former)


@pytest.mark.parametrize("silently", [False, True], ids=["refused", "silent"])
def test_leader_that_alone_loses_the_database_hands_over(shared, relayed, silently):
    token, (node, relay) = shared.root_token, relayed
    others = [other for other in shared.nodes if other is not node]

    def let_it_lead():
        body = {"server_id": node.name}
        answer = node.request("POST", "sys/storage/raft/transfer-leader", token, json=body)
        assert answer.status_code == 204, answer.text
        await_that("it to lead", lambda: shared.await_active() is node)

    let_it_lead()
    assert put(node, token, "cut/off", "before").status_code == 204
    with relay.failing(silently):
        # Its patience, and what it takes to notice that nobody answers.
        new = await_that("a successor", lambda: next((n for n in others if n.health() == 200), None), seconds=30)
        [third] = [other for other in others if other is not new]
        assert put(third, token, "cut/off", "after").status_code == 204
        if not silently:
            node.await_outage("cannot read its storage")
            assert "postgresql" not in str(node.seal_status()["warnings"])
    await_that("it to serve again", lambda: value_at(node, token, "cut/off") == "after")
    node.await_healthy()
    let_it_lead()
    assert put(node, token, "cut/off", "mended").status_code == 204


def test_lock_of_a_leader_that_is_gone_holds_up_nobody(shared, database):
    """What a node leaves behind that dies between two messages: a session
    that has the fence locked, and will never say more."""
    active = shared.await_active()
    lock = "SELECT value FROM openbao_kv_store WHERE path = '/core/raft/' AND key = 'fence' FOR UPDATE"
    held = f"SET application_name = 'holdfast'; BEGIN; {lock}; SELECT pg_sleep(18)"
    # It is ended from outside, or the test fails.
    sleep = threading.Thread(target=database.query, args=(held, None))
    sleep.start()
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%pg_sleep(18)%' AND wait_event = 'PgSleep'"
    await_that("the lock", lambda: database.query(waiting) == ["1"])
    active.kill()
    others = shared.living
    new = await_that("a successor", lambda: next((n for n in others if n.health() == 200), None), seconds=15)
    assert put(new, shared.root_token, "after/lock", "x").status_code == 204
    sleep.join()
    active.start().unseal(shared.keys[:2])


def test_database_that_dies_comes_back_with_all_that_was_answered(shared, database):
    token = shared.root_token
    acknowledged, statuses, over = {}, set(), threading.Event()

    def write(node, name):
        number = 0
        while not over.is_set():
            number += 1
            key = f"crash/{name}-{number}"
            answer = put(node, token, key, str(number), timeout=60)
            statuses.add(answer.status_code)
            if answer.status_code == 204:
                acknowledged[key] = str(number)

    writers = [
        threading.Thread(target=write, args=(node, f"{node.name}-{lane}")) for node in shared.nodes for lane in range(2)
    ]
    for writer in writers:
        writer.start()
    try:
        for _ in range(2):
            seen = len(acknowledged)
            await_that("writes", lambda seen=seen: len(acknowledged) > seen + 50)
            assert shared.nodes[0].request("GET", "sys/metrics", token).status_code == 200
            database.kill()
            # Who watches a node goes on to.
            assert shared.nodes[0].request("GET", "sys/metrics", token).status_code == 200
            for node in shared.nodes:
                # Out of reach is not uninitialised.
                assert node.health() in (200, 429, 474)
            refused = shared.nodes[0].request("GET", "kv/x", token)
            assert refused.status_code == 503, refused.text
            assert "postgresql: " in refused.json()["errors"][0]
            database.start()
        seen = len(acknowledged)
        await_that("writes again", lambda: len(acknowledged) > seen + 50)
    finally:
        over.set()
        for writer in writers:
            writer.join()
    assert statuses <= {204, 500, 503}, statuses
    reader = shared.await_active()
    lost = {key for key, value in acknowledged.items() if value_at(reader, token, key) != value}
    assert not lost
    for node in shared.nodes:
        node.assert_alive()
        log = node.log.read_text()
        assert database.password not in log
        assert "panicked" not in log


def test_database_that_another_authority_vouches_for_is_refused(shared, database, tmp_path):
    ours = "pg_stat_activity WHERE application_name = 'holdfast'"
    encrypted = f"SELECT DISTINCT ssl FROM pg_stat_ssl WHERE pid IN (SELECT pid FROM {ours})"
    assert database.query(encrypted) == ["t"]
    stranger = Tls(tmp_path / "stranger")
    outside = in_table(database).replace(str(database.tls.certificate), str(stranger.certificate))
    node = SharedNode("node", tmp_path, outside)
    with node.log.open("wb") as log:
        process = start_process([program_of("holdfast"), "server", f"-config={node.config}"], log)
    assert process.wait(timeout=60) == 1
    said = node.log.read_text()
    assert "postgresql: error performing TLS handshake: invalid peer certificate" in said
    assert database.password not in said


def test_keys_of_the_peers_are_renewed_by_storage(database, tmp_path):
    outside = in_table(database, "renewed")
    with running(SharedCluster(tmp_path, outside, keyring_rotation_period='"2s"')) as cluster:
        token = cluster.form().root_token

        def keyring():
            answer = cluster.await_active().request("GET", "sys/storage/raft/keyring", token)
            return answer.json()["data"]

        for _ in range(2):
            before = keyring()["active_key_id"]
            await_that("a new key", lambda before=before: keyring()["active_key_id"] != before)
            await_that("all to use it", lambda: keyring()["waiting_for"] == [])
            for node in cluster.nodes:
                assert put(node, token, "by", node.name).status_code == 204


def test_database_of_openbao_opens_and_gets_a_cluster(database, tmp_path):
    outside = in_table(database, "from_openbao")
    bao = SharedNode("bao", tmp_path, outside, elects=False, kind="openbao")
    node, second = (SharedNode(name, tmp_path, outside) for name in ("node", "second"))
    cluster = Cluster(tmp_path, size=0)
    cluster.nodes = [bao, node, second]
    with running(cluster):
        bao.start()
        cluster.initialise(3, 2)
        bao.unseal(cluster.keys[:2])
        cluster.mount_kv()
        token = cluster.root_token
        assert put(bao, token, "made/by", "openbao").status_code == 204
        bao.stop()

        node.start().unseal(cluster.keys[:2])
        assert value_at(node, token, "made/by") == "openbao"
        assert node.health() == 429
        node.await_outage("POST sys/storage/raft/bootstrap")
        refused = node.request("POST", JOIN, json={})
        assert refused.json() == {"errors": ["unable to fetch leadership entry"]}
        second.start().unseal(cluster.keys[:2])
        joining = Joining(second, "-retry", "-wait")
        nobody = "searching for a leader: storage: unable to fetch leadership entry"
        await_that("it to wait for a leader", lambda: joining.lines()[-1] == nobody)
        founded = node.request("POST", BOOTSTRAP)
        assert (founded.status_code, founded.content) == (200, b"")
        assert joining.end() == 0, joining.lines()
        assert joining.lines()[-1] == "joined: the node is a member"
        cluster.await_voters(2)
        assert put(second, token, "made/by", "holdfast").status_code == 204
        second.stop()
        node.stop()

        # And back.
        bao.start().unseal(cluster.keys[:2])
        assert value_at(bao, token, "made/by") == "holdfast"


def test_nodes_report_a_database_that_their_cluster_cannot_write_to(database, tmp_path):
    with running(SharedCluster(tmp_path, in_table(database, "unusable"))) as cluster:
        token = cluster.form().root_token
        database.query("CREATE TABLE unusable_backup AS TABLE unusable")
        fence = "path = '/core/raft/' AND key = 'fence'"
        restore = "BEGIN; DELETE FROM unusable; INSERT INTO unusable TABLE unusable_backup; COMMIT"
        replaced = "convert_to(replace(convert_from(value, 'UTF8'), '{}', '{}'), 'UTF8')"
        edit = f"UPDATE unusable SET value = {replaced} WHERE {fence}"
        for statement, text in [
            (edit.format('"cluster":"', '"cluster":"00'), "belongs to another raft cluster"),
            (edit.format('"term":', '"term":999'), "unknown leader"),
        ]:
            database.query(statement)
            for node in cluster.nodes:
                node.await_outage(text)
            database.query(restore)
            for node in cluster.nodes:
                node.await_healthy()
        await_that("a write", lambda: put(cluster.nodes[0], token, "a", "b").status_code == 204)


# What statements call things themselves, and what has to be quoted.
@pytest.mark.parametrize("table", ["old", "excluded", "a_stored", 'My "vault"; --', "Käse 'n' value"])
def test_table_has_any_name(table, database, tmp_path):
    node = SharedNode("node", tmp_path, in_table(database, table.replace('"', '\\"')), elects=False)
    cluster = Cluster(tmp_path, size=0)
    cluster.nodes = [node]
    with running(cluster):
        node.start()
        cluster.initialise(1, 1)
        node.unseal(cluster.keys)
        cluster.mount_kv()
        token = cluster.root_token
        for value in ("1", "2"):
            assert put(node, token, "a/b", value).status_code == 204
            assert value_at(node, token, "a/b") == value
        assert node.request("LIST", "kv/a", token).json()["data"]["keys"] == ["b"]
        assert node.request("DELETE", "kv/a/b", token).status_code == 204
        assert node.request("GET", "kv/a/b", token).status_code == 404
    quoted = table.replace('"', '""')
    assert int(database.query(f'SELECT count(*) FROM "{quoted}"')[0]) > 5


@pytest.mark.parametrize("kind", ["file", "inmem"])
def test_storage_for_development(kind, tmp_path):
    outside = f'storage "{kind}" {{\n' + (f'  path = "{tmp_path}/entries"\n' if kind == "file" else "") + "}\n"
    node = SharedNode("node", tmp_path, outside, elects=False)
    cluster = Cluster(tmp_path, size=0)
    cluster.nodes = [node]
    with running(cluster):
        node.start()
        cluster.initialise(1, 1)
        node.unseal(cluster.keys)
        cluster.mount_kv()
        assert put(node, cluster.root_token, "a", "1").status_code == 204
        assert node.seal_status()["storage_type"] == kind
        assert node.request("GET", "sys/leader").json()["ha_enabled"] is False
        node.kill()
        node.start()
        if kind == "inmem":
            assert node.health() == 501
            return
        node.unseal(cluster.keys)
        assert value_at(node, cluster.root_token, "a") == "1"
