"""Damage that parity cannot restore, on one node and on all of them."""

import ctypes
import os
import platform
import struct
import subprocess

import pytest
import replicas
import servers
import snapshots
from released import call
from sessions import root_of
from table_files import (
    SECRETS,
    SMALL,
    await_secrets,
    corrupt,
    filled,
    in_one_table,
    tables,
    truncate_log,
    verify,
    with_hole,
)
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("it has other storage")

LOST_KEYS = "sys/storage/raft/lost-keys"
SNAPSHOT = "sys/storage/raft/snapshot"


def newest_manifest(node):
    return max((node.data / "snapshots").glob("*.snap"))


@pytest.mark.parametrize("has_mirrors", [True, False])
def test_cluster_heals_a_hole_in_every_node(fresh_cluster, has_mirrors):
    cluster = in_one_table(fresh_cluster, 3)
    damaged = []
    for number, node in enumerate(cluster.nodes):
        node.stop()
        # Only a mirror protects the first pages and the first leaf, which the keyring needs.
        damaged.append(corrupt(node, range(4 + 19 * number, 20 + 19 * number)))
        if not has_mirrors:
            damaged[-1].with_suffix(".keys").unlink()
    for node in cluster.nodes:
        replicas.restart(node, cluster.keys[:3])
    for node in cluster.nodes:
        await_secrets(cluster, node)
        node.await_healthy()
    await_that("the tables to be replaced", lambda: not any(it.exists() for it in damaged))
    assert all("snapshot received" not in it.log.read_text()[-4000:] for it in cluster.nodes)


def test_member_that_lost_the_end_of_its_table_unseals_and_heals(fresh_cluster):
    cluster = in_one_table(fresh_cluster, 3)
    node = cluster.standbys()[0]
    node.stop()
    table = corrupt(node, range(16))
    os.truncate(table, table.stat().st_size - (64 << 10))
    replicas.restart(node, cluster.keys[:3])
    await_secrets(cluster, node)
    await_that("the table to be replaced", lambda: not table.exists())


def test_member_that_cannot_apply_a_write_gets_a_snapshot(fresh_cluster):
    cluster = in_one_table(fresh_cluster, 3)
    node = cluster.standbys()[0]
    node.stop()
    corrupt(node, range(20, 36)).with_suffix(".keys").unlink()
    for path, secret in SECRETS.items():
        call(cluster.await_active(), cluster.root_token, "PUT", path, **secret, was="written")
    replicas.restart(node, cluster.keys[:3])
    for path, secret in SECRETS.items():
        cluster.await_everywhere(path, {**secret, "was": "written"})
    node.await_healthy()


def test_single_node_needs_no_value_that_was_overwritten(fresh_cluster, tmp_path):
    cluster = in_one_table(fresh_cluster, 1)
    node = cluster.nodes[0]
    table = max(tables(node), key=lambda it: it.stat().st_size)
    order = sorted(SECRETS)
    # Too few for a merge. They lie on the pages that are corrupted below.
    for path in order[4:14]:
        call(node, cluster.root_token, "PUT", path, **SECRETS[path])
    node.kill()
    assert corrupt(node, (14, 22)) == table
    stanzas = f'storage_source "raft" {{ path = "{node.data}" }}\n'
    stanzas += f'storage_destination "file" {{ path = "{tmp_path / "copy"}" }}\n'
    (tmp_path / "migrate.hcl").write_text(stanzas)
    command = [servers.program_of("holdfast"), "operator", "migrate", "-config=migrate.hcl"]
    subprocess.run(command, cwd=tmp_path, check=True)
    replicas.restart(node, cluster.keys[:3])
    await_secrets(cluster, node)
    replicas.save(cluster)


def test_single_node_serves_the_rest_until_lost_keys_are_replaced(fresh_cluster):
    cluster = in_one_table(fresh_cluster, 1)
    node, root = cluster.nodes[0], cluster.root_token
    found = with_hole(cluster)
    lost = sorted(path for path in SECRETS if found[path] != SECRETS[path])
    assert {found[path] for path in lost} == {503}
    assert len(node.read("kv/?list=true", root)["keys"]) == len(SECRETS) + 1
    assert node.request("GET", SNAPSHOT, root).status_code >= 500
    node.await_warning("stored data is corrupt")
    listed = node.read(LOST_KEYS, root)["keys"]
    assert [it["mount"] + it["path"] for it in listed] == lost

    # A lost entry exists, so a token that may only create cannot replace it.
    call(node, root, "PUT", "sys/policy/new", policy='path "kv/*" { capabilities = ["create"] }')
    token = call(node, root, "PUT", "auth/token/create", policies=["new"])["auth"]["client_token"]
    assert node.request("PUT", lost[0], token, json={"a": 1}).status_code == 403
    assert "not a lost entry" in replicas.refusal(cluster, LOST_KEYS, keys=["core/keyring"])

    call(node, root, "PUT", LOST_KEYS, keys=[listed[0]["key"]], dry_run=True)
    assert node.read(LOST_KEYS, root)["keys"] == listed
    call(node, root, "DELETE", lost[0])
    call(node, root, "PUT", LOST_KEYS, keys=[listed[1]["key"]])
    for path in lost[2:]:
        call(node, root, "PUT", path, **SECRETS[path])
    replicas.save(cluster)
    node.await_healthy()
    replicas.restart(node, cluster.keys[:3])
    cluster.await_active()
    expected = {**SECRETS, lost[0]: 404, lost[1]: 404}
    assert {path: node.read(path, root) for path in SECRETS} == expected


def test_partial_snapshot_needs_consent_and_keeps_lost_entries_lost(fresh_cluster, tmp_path):
    cluster = in_one_table(fresh_cluster, 1)
    node, root = cluster.nodes[0], cluster.root_token
    found = with_hole(cluster)
    for capabilities, status in ((["read"], 403), (["read", "sudo"], 200)):
        saver = root_of(cluster).holder({SNAPSHOT: capabilities})
        assert saver.status("GET", SNAPSHOT + "?partial=true") == status
    archive = node.request("GET", SNAPSHOT + "?partial=true", root).content
    (tmp_path / "partial.snap").write_bytes(archive)
    assert "placeholders" in verify(tmp_path / "partial.snap").stdout
    for suffix in ("", "-force", "?partial=true"):
        refused = node.request("POST", SNAPSHOT + suffix, root, data=archive)
        assert (refused.status_code, "partial" in refused.text) == (400, True)
    assert node.request("POST", SNAPSHOT + "-force?partial=true", root, data=archive).ok
    node.await_healthy()
    expected = {path: 500 if it == 503 else it for path, it in found.items()}
    assert {path: node.read(path, root) for path in SECRETS} == expected
    assert node.read(LOST_KEYS, root)["count"] == list(found.values()).count(503) > 0
    assert "-partial" in node.request("GET", SNAPSHOT, root).text
    assert node.request("GET", SNAPSHOT + "?partial=true", root).ok


def test_lost_version_is_listed_by_name_and_can_be_destroyed(fresh_cluster):
    cluster = fresh_cluster(1, **SMALL)
    node, root = cluster.nodes[0], cluster.root_token
    call(node, root, "PUT", "sys/mounts/v2", type="kv-v2")
    await_that("KV v2", lambda: node.request("GET", "v2/config", root).ok)
    for path, secret in SECRETS.items():
        call(node, root, "PUT", f"v2/data/{path}", data=secret)
    cluster.mount_kv()
    truncate_log(cluster)
    with_hole(cluster)
    lost = [path for path in SECRETS if node.read(f"v2/data/{path}", root) == 503]
    listed = {it["path"] for it in node.read(LOST_KEYS, root)["keys"]}
    assert listed == {f"data/{path}?version=1" for path in lost} != set()
    for path in lost:
        call(node, root, "PUT", f"v2/destroy/{path}", versions=[1])
    replicas.save(cluster)


def test_versioned_secret_whose_metadata_is_lost_can_be_deleted(fresh_cluster):
    cluster = fresh_cluster(1, **SMALL)
    node, root = cluster.nodes[0], cluster.root_token
    call(node, root, "PUT", "sys/mounts/v2", type="kv-v2")
    await_that("KV v2", lambda: node.request("GET", "v2/config", root).ok)
    labels = {str(n): "x" * 500 for n in range(30)}
    for n in range(20):
        call(node, root, "PUT", f"v2/data/{n}", data={"n": n})
        call(node, root, "PUT", f"v2/metadata/{n}", custom_metadata=labels)
    cluster.mount_kv()
    truncate_log(cluster)
    with_hole(cluster)
    lost = [n for n in range(20) if node.read(f"v2/data/{n}", root) == 503]
    assert lost
    listed = {it["path"] for it in node.read(LOST_KEYS, root)["keys"]}
    assert listed == {f"metadata/{n}" for n in lost}
    for n in lost:
        call(node, root, "DELETE", f"v2/metadata/{n}")
    stored = snapshots.entries(replicas.save(cluster))
    versions = [key for key in stored if key.startswith("logical/") and "/versions/" in key]
    assert len(versions) == 20 - len(lost)


def test_deleted_files_are_written_again(fresh_cluster):
    cluster = in_one_table(fresh_cluster, 1)
    node = cluster.nodes[0]
    for path in [*tables(node), newest_manifest(node)]:
        path.unlink(missing_ok=True)
    await_that("new files", lambda: verify(newest_manifest(node)).returncode == 0)
    replicas.restart(node, cluster.keys[:3])
    await_secrets(cluster, node)


def deny_munlock():
    """A seccomp filter, as `systemd-nspawn` has."""
    number = {"x86_64": 150, "aarch64": 229}[platform.machine()]
    steps = [(0x20, 0, 0, 0), (0x15, 0, 1, number), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)]
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in steps))
    prctl = ctypes.CDLL(None).prctl
    assert prctl(1, 9) == prctl(38, 1, 0, 0, 0) == 0
    assert prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(program))) == 0


def test_tables_work_where_munlock_is_denied(fresh_cluster, monkeypatch):
    monkeypatch.setattr(servers, "die_with_parent", deny_munlock)
    cluster = filled(fresh_cluster(1, **SMALL))
    assert "Operation not permitted" not in cluster.nodes[0].log.read_text()
    replicas.restart(cluster.nodes[0], cluster.keys[:3])
    await_secrets(cluster, cluster.nodes[0])
