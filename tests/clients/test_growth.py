"""Disk and database use follow the request, not the vault's size. `make scale` measures CPU."""

import contextlib
import pathlib
import re

import pytest
from databases import Postgres, Relay
from servers import Cluster
from test_ha_only import SharedNode, in_table
from waiting import relisting

pytestmark = pytest.mark.beyond_openbao("it has another storage layout")


@pytest.fixture
def single(fresh_cluster):
    cluster = fresh_cluster(1)
    cluster.mount_kv()
    node = cluster.nodes[0]

    def put(path, **body):
        node.request("PUT", path, cluster.root_token, json=body).raise_for_status()

    return cluster, node, put


@relisting
def bytes_written(node):
    counters = pathlib.Path(f"/proc/{node.process.pid}/task").glob("*/io")
    wal = next(io for io in counters if io.with_name("comm").read_text() == "wal\n")
    return int(re.search(r"wchar: (\d+)", wal.read_text())[1])


def test_write_size_is_independent_of_key_rotations(single):
    _, node, put = single
    for _ in range(150):
        put("sys/rotate")
    before = bytes_written(node)
    for number in range(50):
        put("kv/a", v=number)
    assert 4096 <= (bytes_written(node) - before) / 50 < 3 * 4096


def test_segments_start_small_and_grow_with_the_state(single):
    cluster, node, put = single

    @relisting
    def lengths():
        return {file.stat().st_size >> 20 for file in node.data.glob("wal/*.wal")}

    assert lengths() == {4}
    value = "x" * 700_000
    for number in range(200):
        put(f"kv/{number}", v=value)
        if lengths() != {4}:
            break
    assert max(lengths()) > 4
    node.kill()
    node.start().unseal(cluster.keys[:3])
    for key in (0, number):
        cluster.await_everywhere(f"kv/{key}", {"v": value})


@pytest.fixture
def on_postgresql(tmp_path):
    """One server with a KV mount, and the relay between it and its database."""
    with contextlib.ExitStack() as stack:
        database = stack.enter_context(contextlib.closing(Postgres())).start()
        relay = stack.enter_context(contextlib.closing(Relay(database.port)))
        storage = in_table(database).replace(f":{database.port}/", f":{relay.port}/")
        cluster = Cluster(tmp_path, size=0)
        stack.callback(cluster.stop_all)
        cluster.nodes = [SharedNode("node1", tmp_path, storage, elects=False)]
        cluster.nodes[0].start()
        cluster.initialise(1, 1)
        cluster.nodes[0].unseal(cluster.keys)
        cluster.await_active()
        cluster.mount_kv()
        yield cluster, database, relay


def test_postgresql_returns_only_the_requested_page(on_postgresql):
    cluster, database, relay = on_postgresql
    node, token = cluster.nodes[0], cluster.root_token

    def page(after="", limit=0):
        query = {"list": "true", "after": after, "limit": limit}
        return node.request("GET", "kv/", token, params=query).json()["data"]["keys"]

    for path in ["a", "a-", "a/b", "a/c/d", "a0", "B/x/y/z", "b.c/d", "b/c", "\u00e9", "\u00e9/a"]:
        node.request("PUT", f"kv/{path}", token, json={"v": 1}).raise_for_status()
    names = ["B/", "a", "a-", "a/", "a0", "b.c/", "b/", "\u00e9", "\u00e9/"]
    assert page() == names
    for after in [*names, "0", "a/b", "b", "z"]:
        assert page(after, 2) == [name for name in names if after < name][:2], after

    [mount] = database.query("SELECT path FROM openbao_kv_store WHERE key = 'a0'")
    database.query(
        f"""INSERT INTO openbao_kv_store
        SELECT '/logical/', '{mount}', 'n' || n, ''::bytea FROM generate_series(10000, 14999) n
        UNION ALL
        SELECT '{mount}', '{mount}n' || n || '/', 'a', '' FROM generate_series(10000, 14999) n"""
    )
    # A write invalidates the lists that the server has cached.
    node.request("PUT", "kv/a", token, json={"v": 2}).raise_for_status()
    before = relay.bytes_passed
    assert page("n12000", 3) == ["n12000/", "n12001", "n12001/"]
    assert relay.bytes_passed - before < 20_000
    added = [f"n{number}{slash}" for number in range(10000, 15000) for slash in ("", "/")]
    assert page() == sorted(names + added)
