"""One secret out of a snapshot while the cluster goes on, with the requests of
Vault Enterprise's clients."""

import os
import pathlib
import subprocess

import pytest

from clouds import S3
from servers import Bao, program_of
from sessions import root_of
from waiting import await_that, relisting

pytestmark = pytest.mark.beyond_openbao("has no loaded snapshots")

LOADED = "sys/storage/raft/snapshot-load"


def load(node, token, archive):
    """`holdfast operator raft snapshot load`; the id of the loaded snapshot."""
    done = subprocess.run(
        [program_of("holdfast"), "operator", "raft", "snapshot", "load", str(archive)],
        env={**os.environ, "BAO_ADDR": node.address, "BAO_TOKEN": token},
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def saved(node, token, tmp_path):
    archive = tmp_path / "s.snap"
    Bao(node, token).run("operator", "raft", "snapshot", "save", archive)
    return archive


def unload(node, token, snapshot):
    assert node.request("DELETE", f"{LOADED}/{snapshot}", token).status_code == 204
    assert node.request("GET", LOADED, token).status_code == 404


def value(answer):
    assert answer.status_code == 200, answer.text
    return answer.json()["data"]


@relisting
def spooled(node):
    """What the process holds in files without a name in its data directory."""
    files = pathlib.Path(f"/proc/{node.process.pid}/fd").iterdir()
    return [file.read_bytes() for file in files if "/uploads/" in os.readlink(file)]


@pytest.mark.parametrize(
    "limit",
    [
        "denied_parameters = { read_snapshot_id = [] }",
        'denied_parameters = { "*" = [] }',
        "allowed_parameters = { version = [] }",
    ],
)
def test_denial_of_snapshot_reads_covers_every_spelling(cluster, tmp_path, limit):
    root, node = root_of(cluster), cluster.await_active()
    root.put("kv/past/a", v="old")
    snapshot = load(node, root.token, saved(node, root.token, tmp_path))
    rules = """path "kv/copy" { capabilities = ["create", "update"] }
    path "kv/past/*" {
      capabilities = ["read", "list"]
      LIMIT
    }""".replace("LIMIT", limit)
    root.put("sys/policies/acl/present", policy=rules)
    token = root.put("auth/token/create", policies=["present"])["client_token"]
    assert node.read("kv/past/a", token) == {"v": "old"}
    for method, target in [
        ("GET", "kv/past/a?read_snapshot_id="),
        ("GET", "kv/past/a?recover_snapshot_id="),
        ("LIST", "kv/past?read_snapshot_id="),
        ("PUT", "kv/copy?recover_source_path=kv/past/a&recover_snapshot_id="),
    ]:
        assert node.request(method, target + snapshot, token).status_code == 403, target
    header = {"X-Vault-Recover-Snapshot-Id": snapshot}
    assert node.request("GET", "kv/past/a", token, headers=header).status_code == 403
    unload(node, root.token, snapshot)


def test_one_secret_is_recovered_through_a_standby(cluster, tmp_path):
    token, node = cluster.root_token, cluster.standbys()[0]
    bao = Bao(node, token)
    for path in ("lost", "changed", "other"):
        bao.run("kv", "put", f"kv/app/{path}", "v=needle-in-the-snapshot")
    archive = saved(node, token, tmp_path)
    bao.run("kv", "delete", "kv/app/lost")
    for path in ("changed", "other"):
        bao.run("kv", "put", f"kv/app/{path}", "v=after")
    snapshot = load(node, token, archive)
    assert value(node.request("LIST", LOADED, token)) == {"keys": [snapshot]}
    assert value(node.request("GET", f"{LOADED}/{snapshot}", token))["status"] == "ready"

    of_snapshot = f"read_snapshot_id={snapshot}"
    read = bao.json("read", "-format=json", "kv/app/changed", of_snapshot)
    assert read["data"] == {"v": "needle-in-the-snapshot"}
    listed = node.request("LIST", f"kv/app?{of_snapshot}", token)
    assert value(listed) == {"keys": ["changed", "lost", "other"]}
    assert value(node.request("GET", "kv/app/changed", token)) == {"v": "after"}

    header = {"X-Vault-Recover-Snapshot-Id": snapshot}
    assert node.request("RECOVER", "kv/app/lost", token, headers=header).status_code == 204
    # As Vault's Go client does it, with a source.
    header["X-Vault-Recover-Source-Path"] = "kv/app/changed"
    path = f"kv/app/copy?recover_snapshot_id={snapshot}"
    assert node.request("PUT", path, token, headers=header).status_code == 204
    found = {
        path: value(node.request("GET", f"kv/app/{path}", token))["v"]
        for path in ("lost", "copy", "changed", "other")
    }
    before = "needle-in-the-snapshot"
    assert found == {"lost": before, "copy": before, "changed": "after", "other": "after"}

    (content,) = spooled(cluster.await_active())
    assert b"logical/" in content and b"needle" not in content
    unload(node, token, snapshot)
    assert not spooled(cluster.await_active())


def test_second_and_foreign_snapshots_are_refused(cluster, fresh_cluster, tmp_path):
    token, node = cluster.root_token, cluster.await_active()
    stranger = fresh_cluster(size=1)
    foreign = saved(stranger.nodes[0], stranger.root_token, tmp_path).read_bytes()
    refused = node.request("POST", LOADED, token, data=foreign)
    assert refused.status_code == 400
    assert "not from this cluster" in refused.text
    assert node.request("POST", LOADED, token, data=foreign[:100]).status_code == 500
    assert node.request("POST", LOADED, None, data=foreign).status_code == 403

    archive = saved(node, token, tmp_path)
    snapshot = load(node, token, archive)
    second = cluster.standbys()[0].request("POST", LOADED, token, data=archive.read_bytes())
    assert second.status_code == 400
    assert "a snapshot is already loaded" in second.text
    unload(node, token, snapshot)


def test_snapshot_goes_with_the_active_node(fresh_cluster, tmp_path):
    cluster = fresh_cluster()
    cluster.mount_kv()
    token, node = cluster.root_token, cluster.await_active()
    node.request("PUT", "kv/x", token, json={"v": 1}).raise_for_status()
    snapshot = load(node, token, saved(node, token, tmp_path))
    assert node.request("PUT", "sys/step-down", token).status_code == 204
    await_that("another to be active", lambda: cluster.await_active() is not node)
    await_that("its file to be gone", lambda: not spooled(node))
    answer = node.request("GET", f"kv/x?read_snapshot_id={snapshot}", token)
    assert answer.status_code == 400
    assert "no snapshot with this id is loaded" in answer.text


def test_newest_of_a_schedule_is_loaded_by_itself_or_by_its_url(cluster, tmp_path):
    token, node = cluster.root_token, cluster.standbys()[0]
    schedule = "sys/storage/raft/snapshot-auto"
    cloud = S3(tmp_path)
    node.request("PUT", "kv/scheduled", token, json={"v": 1}).raise_for_status()
    try:
        cloud.start()
        config = {**cloud.place(), "interval": "2s", "retain": 100, "autoload_enabled": True}
        answer = node.request("POST", f"{schedule}/config/loads", token, json=config)
        assert answer.status_code == 204, answer.text

        def status():
            status = value(node.request("GET", f"{schedule}/status/loads", token))
            return status if status.get("loaded_snapshot_status") == "ready" else None

        first = await_that("the first to be loaded", status)
        snapshot = first["loaded_snapshot_id"]
        read = f"kv/scheduled?read_snapshot_id={snapshot}"
        assert value(node.request("GET", read, token)) == {"v": 1}
        unload(node, token, snapshot)

        body = {"url": first["snapshots"][0]["url"]}
        asked = node.request("POST", f"{schedule}/snapshot-load/loads", token, json=body)
        begun = value(asked)
        assert (begun["auto_config_name"], begun["url"]) == ("loads", body["url"])
        assert await_that("it to be loaded", status)["loaded_snapshot_id"] == begun["snapshot_id"]

        # A restore drops the loaded snapshot, and the schedule loads one again.
        archive = node.request("GET", "sys/storage/raft/snapshot", token).content
        node.request("POST", "sys/storage/raft/snapshot", token, data=archive).raise_for_status()
        again = await_that("one to be loaded after the restore", status)["loaded_snapshot_id"]
        assert again != begun["snapshot_id"]
        unload(node, token, again)
    finally:
        node.request("DELETE", f"{schedule}/config/loads", token)
        cloud.stop()
