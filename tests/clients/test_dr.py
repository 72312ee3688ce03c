"""DR replication between real clusters."""

import concurrent.futures
import itertools
import re
import time

import pytest
import requests
from replicas import (
    DISABLED,
    DR,
    activation,
    await_sync,
    leader,
    post,
    read,
    refusal,
    replicate,
    restart,
    status,
    token_from_shares,
)
from servers import program_of, start_process
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no replication")
PROMOTE, DEMOTE = DR + "secondary/promote", DR + "primary/demote"
UPDATE, ENABLE = DR + "secondary/update-primary", DR + "secondary/enable"
RAFT = "sys/storage/raft/"
QUICK = {"autopilot": '{ server_stabilization_time = "1s" }'}


@pytest.fixture
def pair(fresh_cluster):
    def make(size=1, **secondary):
        east, west = fresh_cluster(size, **QUICK), fresh_cluster(size, **QUICK, **secondary)
        east.mount_kv()
        return east, west, replicate(east, west)

    return make


def switch(old, new, token):
    post(old, DEMOTE)
    assert post(new, PROMOTE, dr_operation_token=token)["data"]["lossless"]


def test_switchover_under_load_keeps_exactly_the_acknowledged_writes(pair):
    old, new, token = pair()

    def write_until_refused(cluster, folder, writer):
        for count in itertools.count():
            error = post(cluster, f"{folder}/{writer}-{count}", (204, 400), v=count)
            if error:
                assert error["errors"] == [DISABLED]
                return [f"{writer}-{number}" for number in range(count)]

    for turn in range(3):
        folder = f"kv/{turn}"
        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            writers = [pool.submit(write_until_refused, old, folder, n) for n in range(8)]
            await_that("load", lambda c=old, f=folder: read(c, f"{f}/7-5") == {"v": 5})
            switch(old, new, token)
        acknowledged = sorted(name for writer in writers for name in writer.result())
        assert read(new, f"{folder}?list=true")["keys"] == acknowledged
        post(new, "kv/after", turn=turn)
        copies = status(old)["full_copies"]
        post(old, UPDATE, dr_operation_token=token, token=activation(new))
        assert await_sync(new, old)["full_copies"] == copies
        old, new = new, old


def test_secondary_serves_only_operators(pair):
    east, west, batch = pair()
    node, root = west.nodes[0], east.root_token
    assert node.request("GET", "sys/health?standbyok").status_code == 472
    health = node.request("GET", "sys/health?drsecondarycode=200")
    assert (health.status_code, health.json()["replication_dr_mode"]) == (200, "secondary")
    for path in ("kv/a", "sys/mounts", RAFT + "configuration", RAFT + "snapshot"):
        assert node.request("GET", path, root).json()["errors"] == [DISABLED]
    for path in ("kv/a", "auth/token/create", "sys/rotate", RAFT + "snapshot-force", DEMOTE):
        assert refusal(west, path, a=1) == DISABLED

    joiner = west.node("joiner").start()
    joiner.request("POST", RAFT + "join", json={"leader_api_addr": node.address})
    for key in east.keys[:3]:
        joiner.request("PUT", "sys/unseal", json={"key": key})
    await_that("the joiner", lambda: joiner.health() == 472)
    token = token_from_shares(west, east.keys[:3])
    for path in ("remove-peer", "configuration", "autopilot/configuration"):
        # The batch token's policy does not name these paths.
        for wrong in ("", "s.wrong", "b.wrong", root, batch):
            refusal(west, RAFT + path, 403, server_id="joiner", dr_operation_token=wrong)
    post(west, RAFT + "autopilot/configuration", dr_operation_token=token, max_trailing_logs=77)
    assert joiner.read(RAFT + "autopilot/configuration", token)["max_trailing_logs"] == 77
    assert joiner.read(RAFT + "autopilot/state", root) == 403
    metrics = node.request("GET", "sys/metrics?format=prometheus", token).text
    assert "holdfast_dr_lag_seconds" in metrics

    post(west, DR + "secondary/reindex", dr_operation_token=token)
    await_that("a second copy", lambda: status(west)["full_copies"] == 2)
    assert joiner.read(RAFT + "autopilot/configuration", token)["max_trailing_logs"] == 77
    report = post(west, DR + "secondary/merkle-check", dr_operation_token=token)["data"]
    assert report["merkle_corruption_report"]["merkle_root"] == status(east)["merkle_root"]
    post(west, DR + "secondary/operation-token/delete", dr_operation_token=token)
    refusal(west, PROMOTE, 403, dr_operation_token=token, force=True)

    # An attempt that anyone could start must not turn into one for a root token.
    post(west, DR + "secondary/generate-operation-token/attempt")
    switch(east, west, batch)
    assert not read(west, "sys/generate-root-token/attempt")["started"]
    refusal(west, DR + "secondary/generate-operation-token/attempt")
    post(west, RAFT + "remove-peer", server_id="unknown", dr_operation_token="ignored")


def test_stream_survives_leader_changes_rotation_and_rekey(pair):
    east, west, token = pair(3)
    for cluster in (west, east):
        lost = leader(cluster)
        post(east, "kv/before", v=1)
        lost.kill()
        leader(cluster)
        post(east, "kv/after", v=2)
        assert await_sync(east, west)["full_copies"] == 0
        restart(lost, east.keys[:3])
    for path in ("sys/rotate", "sys/rotate/root", "sys/rotate"):
        post(east, path)
    begun = post(east, "sys/rotate/root/init", secret_shares=2, secret_threshold=2)["data"]
    for key in east.keys[:3]:
        done = post(east, "sys/rotate/root/update", key=key, nonce=begun["nonce"])["data"]
    post(east, "kv/rotated", v=3)
    await_sync(east, west)
    restart(leader(west), done["keys_base64"])
    await_sync(east, west)
    switch(east, west, token)
    west.await_everywhere("kv/rotated", {"v": 3})


def test_old_primary_cannot_overwrite_a_forced_promotion(pair):
    east, west, token = pair()
    post(east, "kv/kept", v=1)
    await_sync(east, west)
    post(east, DR + "primary/revoke-secondary", id="west")
    post(east, "kv/lost", v=1)
    assert "still catching up" in refusal(west, PROMOTE, 503, dr_operation_token=token)
    index = status(west)["last_remote_wal"]
    promoted = post(west, PROMOTE, dr_operation_token=token, force=True)["data"]
    assert promoted == {"last_remote_wal": index, "lossless": False, "epoch": 2}
    assert read(west, "kv?list=true")["keys"] == ["kept"]
    post(west, DEMOTE)
    for _ in range(3):
        refused = refusal(west, UPDATE, dr_operation_token=token, token=activation(east))
        assert "a promotion that the primary has not seen" in refused
        post(east, DEMOTE)
        post(east, PROMOTE, dr_operation_token=token, force=True)


def test_restore_reaches_the_secondary_and_brings_no_role(pair, fresh_cluster):
    east, west, token = pair()
    other = fresh_cluster(1)

    def snapshot(cluster, method="GET", path="snapshot", archive=None):
        return cluster.nodes[0].request(method, RAFT + path, cluster.root_token, data=archive)

    post(east, "kv/a", v="old")
    archive = snapshot(east).content
    for path in ("sys/rotate", "sys/rotate/root"):
        post(east, path)
    post(east, "kv/a", v="new")
    await_sync(east, west)
    refused = snapshot(east, "POST", "snapshot-force", snapshot(other).content)
    assert "disable replication first" in refused.text
    snapshot(east, "POST", "snapshot", archive).raise_for_status()
    assert await_sync(east, west)["full_copies"] == 2
    restart(west.nodes[0], east.keys[:3])
    switch(east, west, token)
    assert read(west, "kv/a") == {"v": "old"}
    snapshot(other, "POST", "snapshot-force", archive).raise_for_status()
    restart(other.nodes[0], east.keys[:3])
    assert status(other) == {"mode": "disabled"}


def test_secondary_catches_up_by_stream_or_by_copy(pair):
    east, west, token = pair(max_entry_size=500_000)
    for size, restarts_primary, copies in ((300_000, False, 0), (1, True, 0), (600_000, False, 1)):
        west.stop_all()
        for name in range(4):
            post(east, f"kv/{name}", v="x" * size)
        if restarts_primary:
            restart(east.nodes[0], east.keys[:3])
        restart(west.nodes[0], east.keys[:3])
        assert await_sync(east, west)["full_copies"] == copies
    switch(east, west, token)
    assert len(read(west, "kv/3")["v"]) == 600_000


def test_leases_expire_only_after_promotion(pair):
    east, west, token = pair()
    accessor = post(east, "auth/token/create", ttl="2s")["auth"]["accessor"]
    post(east, DEMOTE)
    digest = await_sync(east, west)["merkle_root"]
    time.sleep(3.5)
    assert status(east)["merkle_root"] == status(west)["merkle_root"] == digest
    post(west, PROMOTE, dr_operation_token=token)
    await_that("expiry", lambda: accessor not in read(west, "auth/token/accessors?list=1")["keys"])


def test_incomplete_first_copy_leaves_the_own_data(fresh_cluster):
    east, west = fresh_cluster(1), fresh_cluster(1, memory_quota_bytes=1_500_000)
    for cluster in (east, west):
        cluster.mount_kv()
    post(west, "kv/own", v=1)
    for name in range(6):
        post(east, f"kv/{name}", v="x" * 400_000)
    post(east, DR + "primary/enable")
    post(west, ENABLE, token=activation(east))
    await_that("the copy to fail", lambda: "quota" in status(west)["last_error"])
    assert status(west)["mode"] == "bootstrapping"
    token = token_from_shares(west, west.keys[:3])
    assert "no complete copy" in refusal(west, PROMOTE, dr_operation_token=token, force=True)
    post(west, DR + "secondary/disable", dr_operation_token=token)
    assert read(west, "kv?list=true")["keys"] == ["own"]


def test_activation_token_works_once_for_its_holder(fresh_cluster):
    east, west, north = (fresh_cluster(1) for _ in range(3))
    issue = DR + "primary/secondary-token"
    assert "not a DR primary" in refusal(east, issue, id="a")
    refusal(east, DR + "primary/enable", primary_cluster_addr="no port")
    post(east, DR + "primary/enable")
    expired, used = activation(east, "expired", ttl=1), activation(east)
    for body in ({}, {"id": "west"}, {"id": "a", "secondary_public_key": "AAAA"}):
        refusal(east, issue, **body)
    public_key = post(north, DR + "secondary/generate-public-key")["data"]
    bound = post(east, issue, id="north", **public_key)["data"]["token"]
    time.sleep(1)
    for token in ("", "a.b.c", used[:200], expired, bound):
        refusal(west, ENABLE, token=token)
    assert status(west) == {"mode": "disabled"}
    post(west, ENABLE, token=used)
    refusal(north, ENABLE, token=used)
    post(north, ENABLE, token=bound)
    for secondary in (west, north):
        await_sync(east, secondary)

    token = token_from_shares(west, east.keys[:3])
    east.stop_all()
    east.nodes[0].move()
    restart(east.nodes[0], east.keys[:3])
    address = east.nodes[0].cluster_address
    await_that("the new address", lambda: east.servers()["node1"]["address"] == address)
    moved = [f"https://{address}"]
    post(west, UPDATE, dr_operation_token=token, update_primary_addrs=moved)
    await_sync(east, west)
    post(east, DR + "primary/disable")
    post(east, DR + "primary/enable")
    assert "cluster id" in refusal(west, UPDATE, dr_operation_token=token, token=activation(east))
    post(west, UPDATE, dr_operation_token=token, token="")
    assert status(west)["state"] == "idle"


def test_listener_can_hide_the_status_or_its_addresses(fresh_cluster):
    east, west = (fresh_cluster(1, formed=False) for _ in range(2))
    for cluster in (east, west):
        cluster.nodes[0].listener(redact_addresses=True)
        cluster.form()
    replicate(east, west)
    for cluster in (east, west):
        assert "127.0.0.1" not in str([status(cluster), read(cluster, "sys/replication/status")])
    east.nodes[0].listener(disable_replication_status_endpoints=True)
    restart(east.nodes[0], east.keys[:3])
    assert status(east) == read(east, "sys/replication/status") == 404


@pytest.mark.parametrize("automatic", ["east", "west", "east and west"])
def test_each_cluster_keeps_its_own_seal(fresh_cluster, automatic):
    def form(name, key):
        cluster = fresh_cluster(1, formed=name not in automatic)
        if name in automatic:
            node = cluster.nodes[0]
            with node.config.open("a") as config:
                config.write(f'seal "static" {{\ncurrent_key_id="k"\ncurrent_key="{key}"\n}}\n')
            node.start()
            made = post(cluster, "sys/init", recovery_shares=5, recovery_threshold=3)
            cluster.root_token, cluster.keys = made["root_token"], made["recovery_keys_base64"]
        cluster.mount_kv()
        return cluster

    east, west = form("east", "a1" * 32), form("west", "b2" * 32)
    replicate(east, west)
    post(east, "sys/rotate/root")
    rekey = "sys/rotate/recovery/" if "east" in automatic else "sys/rotate/root/"
    nonce = post(east, rekey + "init", secret_shares=2, secret_threshold=2)["data"]["nonce"]
    for key in east.keys[:3]:
        keys = post(east, rekey + "update", key=key, nonce=nonce)["data"].get("keys_base64")
    post(east, "kv/a", v=1)
    await_sync(east, west)
    restart(west.nodes[0], [] if "west" in automatic else keys)
    await_sync(east, west)
    switch(east, west, token_from_shares(west, keys))
    assert read(west, "kv/a") == {"v": 1}


def test_secondary_migrates_its_seal(pair):
    east, west, token = pair()
    node = west.nodes[0]
    node.kill()
    with node.config.open("a") as config:
        config.write(f'seal "static" {{\ncurrent_key_id="k"\ncurrent_key="{"c3" * 32}"\n}}\n')
    node.start()
    for key in east.keys[:3]:
        seal = post(west, "sys/unseal", key=key, migrate=True)
    assert not seal["migration"], seal
    post(east, "sys/rotate")
    post(east, "kv/a", v=1)
    await_sync(east, west)
    restart(node, [])
    await_sync(east, west)
    switch(east, west, token)
    assert read(west, "kv/a") == {"v": 1}


def test_undone_demotion_reaches_the_secondary(pair):
    east, west, token = pair()
    post(east, DEMOTE)
    assert await_sync(east, west)["primary_demoted"]
    post(east, PROMOTE, dr_operation_token=token, force=True)
    post(east, "kv/a", v=1)
    await_that("the undoing", lambda: not status(west)["primary_demoted"])
    refusal(west, PROMOTE, 503, dr_operation_token=token)
    switch(east, west, token)
    assert read(west, "kv/a") == {"v": 1}


def test_streamed_mounts_identities_and_audit_apply_after_promotion(fresh_cluster, tmp_path):
    east, west = (fresh_cluster(1, formed=False) for _ in range(2))
    config, log = east.nodes[0].config, tmp_path / "audit.log"
    config.write_text("unsafe_allow_api_audit_creation = true\n" + config.read_text())
    token = replicate(east.form(), west.form())
    post(west, DR + "secondary/merkle-check", dr_operation_token=token)  # Fills the caches.
    post(east, "sys/audit/file", type="file", options={"file_path": str(log)})
    post(east, "sys/mounts/late", type="kv")
    post(east, "identity/entity/name/late", policies=["dr"])
    quota = {"path": "late/", "rate": 1, "interval": "1h"}
    east.nodes[0].request("POST", "sys/quotas/rate-limit/late", east.root_token, json=quota)
    switch(east, west, token)
    assert read(west, "identity/entity/name/late")["policies"] == ["dr"]
    post(west, "late/a", v=1)
    assert read(west, "late/a") == 429
    issued, records = activation(west), log.read_text()
    assert "late/a" in records and token not in records and issued not in records


def test_dev_starts_a_replicating_pair(tmp_path):
    log = tmp_path / "log"
    with log.open("wb") as output:
        process = start_process([program_of("holdfast"), "dev", "-dr"], output)
    try:
        await_that("the welcome", lambda: "Root Token" in log.read_text(), seconds=120)
        address, token = re.search(r"(?s)node6 +(\S+).*?Token: (\S+)", log.read_text()).groups()
        body = {"dr_operation_token": token, "force": True}
        assert requests.post(f"{address}/v1/{PROMOTE}", json=body, timeout=30).status_code == 200
    finally:
        process.terminate()
        process.wait(60)
