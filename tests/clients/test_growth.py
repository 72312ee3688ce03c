"""Disk use follows what is stored, and not the vault's history. `make scale` measures CPU."""

import pathlib
import re

import pytest

pytestmark = pytest.mark.beyond_openbao("it has another storage layout")


@pytest.fixture
def single(fresh_cluster):
    cluster = fresh_cluster(1)
    cluster.mount_kv()
    node = cluster.nodes[0]

    def put(path, **body):
        node.request("PUT", path, cluster.root_token, json=body).raise_for_status()

    return cluster, node, put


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
