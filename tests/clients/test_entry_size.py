"""max_entry_size, from a write through replication, restart, restore and migration."""

import subprocess

import pytest
from servers import program_of

pytestmark = pytest.mark.beyond_openbao("it cannot migrate from a snapshot")
LIMIT = 7 << 20
LARGE = {"v": "x" * (LIMIT - 100)}


def put(cluster, path, value):
    return cluster.nodes[-1].request("PUT", path, cluster.root_token, json=value)


def test_large_entry_outlives_the_limit_that_admitted_it(fresh_cluster, tmp_path):
    cluster = fresh_cluster(
        2, max_entry_size=LIMIT, performance_multiplier=5, server_stabilization_time=1
    )
    token = cluster.root_token
    cluster.mount_kv()
    put(cluster, "kv/large", LARGE).raise_for_status()
    assert f"max: {LIMIT} bytes" in put(cluster, "kv/large", {"v": "x" * LIMIT}).text
    archive = cluster.await_active().request("GET", "sys/storage/raft/snapshot", token).content

    cluster.stop_all()
    for node in cluster.nodes:
        node.config.write_text(node.config.read_text().replace(str(LIMIT), "10000"))
        node.start().unseal(cluster.keys[:3])
    active = cluster.await_active()
    cluster.await_everywhere("kv/large", LARGE)
    assert "max: 10000 bytes" in put(cluster, "kv/small", {"v": "x" * 10_000}).text
    put(cluster, "kv/large", {"v": "x" * 5000}).raise_for_status()
    active.request("POST", "sys/storage/raft/snapshot", token, data=archive).raise_for_status()
    cluster.await_everywhere("kv/large", LARGE)

    (tmp_path / "backup").write_bytes(archive)
    target = cluster.node("target")
    for setting, code in [("", 1), (f"max_entry_size = {LIMIT}", 0)]:
        (tmp_path / "migrate.hcl").write_text(
            f'storage_source "snapshot" {{ path = "{tmp_path}/backup" }}\n'
            f'storage_destination "raft" {{\npath = "{target.data}"\nnode_id = "target"\n'
            f'{setting}\n}}\ncluster_addr = "https://{target.cluster_address}"\n'
        )
        command = [program_of("holdfast"), "operator", "migrate", f"-config={tmp_path}/migrate.hcl"]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert ended.returncode == code, ended.stderr
        assert code == 0 or "max_entry_size" in ended.stderr
    cluster.stop_all()
    target.start().unseal(cluster.keys[:3])
    cluster.await_everywhere("kv/large", LARGE)
