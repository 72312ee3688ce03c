"""DR replication in combination with other procedures and with failures."""

import json
import shutil
import subprocess
import time

import pytest
from replicas import (
    DR,
    activation,
    await_sync,
    batch_token,
    form,
    post,
    read,
    refusal,
    rekey,
    replicate,
    restart,
    restore,
    save,
    status,
    token_from_shares,
)
from servers import Bao, program_of
from test_auto_unseal import static, transit
from test_ha_only import SharedNode
from test_migration import migrate, raft
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no replication")
PROMOTE, DEMOTE = DR + "secondary/promote", DR + "primary/demote"
UPDATE, REINDEX = DR + "secondary/update-primary", DR + "secondary/reindex"


@pytest.fixture
def single(fresh_cluster):
    def make(seal="", shares=3, **options):
        return form(fresh_cluster(1, formed=False, **options), seal, shares)

    return make


def follow(primary, secondary, name):
    post(secondary, DR + "secondary/enable", token=activation(primary, name))
    await_sync(primary, secondary)
    secondary.root_token, secondary.keys = primary.root_token, primary.keys
    return secondary


def reader_token(cluster):
    post(cluster, "sys/policy/reader", policy='path "kv/*" { capabilities = ["read"] }')
    created = post(cluster, "auth/token/create-orphan", type="batch", policies=["reader"])
    return created["auth"]["client_token"]


def reads(cluster, token):
    return cluster.nodes[0].read("kv/a", token) != 403


@pytest.mark.parametrize("cut", ["revoke-secondary", "disable"])
def test_rotation_rejects_the_batch_tokens_of_a_former_secondary(single, cut):
    east, west, north = single(), single(), single()
    operator, earlier = replicate(east, west), reader_token(east)
    follow(east, north, "north")
    post(east, "sys/rotate")
    assert reads(east, earlier), "an ordinary rotation keeps batch tokens"
    await_sync(east, west)
    post(east, DR + "primary/" + cut, id="west")
    post(west, DR + "secondary/disable", dr_operation_token=operator)
    forged = reader_token(west)
    assert read(east, "sys/key-status")["exposed"]
    restart(east.nodes[0], east.keys)
    rekey(east)
    command = [program_of("holdfast"), "operator", "rotate"]
    environment = Bao(east.nodes[0], east.root_token).environment
    done = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=60)
    assert b"are revoked" in done.stderr
    post(east, "sys/rotate/root")
    assert not reads(east, forged)
    later = reader_token(east)
    post(east, "sys/rotate")
    assert reads(east, later)
    if cut == "revoke-secondary":
        await_sync(east, north)
        post(north, REINDEX, (403,), dr_operation_token=batch_token(west))
        post(north, REINDEX, dr_operation_token=batch_token(east))
        post(east, DR + "primary/revoke-secondary", id="north")
        post(east, "sys/rotate", revoke_batch_tokens=False)
        assert reads(east, later) and "exposed" not in read(east, "sys/key-status")
    post(east, "sys/rotate", revoke_batch_tokens=True)
    assert not reads(east, later)


@pytest.mark.parametrize("seal", ["", static()], ids=["shamir", "auto"])
@pytest.mark.parametrize("rotates_first", [True, False])
def test_restore_does_not_revive_the_keys_of_a_former_secondary(single, seal, rotates_first):
    east, west = single(seal), single()
    operator, archive = replicate(east, west), save(east)
    post(east, DR + "primary/revoke-secondary", id="west")
    post(west, DR + "secondary/disable", dr_operation_token=operator)
    steps = [lambda: post(east, "sys/rotate"), lambda: restore(east, archive)]
    for step in steps if rotates_first else reversed(steps):
        step()
    restart(east.nodes[0], [] if seal else east.keys)
    assert reads(east, reader_token(east))
    assert not reads(east, reader_token(west))


def test_restore_keeps_the_shares_that_unseal_the_secondary(single):
    east, west = single(static()), single()
    replicate(east, west)
    post(east, "kv/a", v="old")
    archive = save(east)
    rekey(east)
    post(east, "kv/a", v="new")
    await_sync(east, west)
    restore(east, archive)
    await_sync(east, west)
    restart(west.nodes[0], east.keys)
    await_sync(east, west)
    post(west, PROMOTE, dr_operation_token=token_from_shares(west, east.keys), force=True)
    assert read(west, "kv/a") == {"v": "old"}


def test_primary_without_recovery_keys_cannot_lock_the_operator_out(single):
    east, west = single(static(), shares=0), single(static("west"), shares=0)
    post(east, DR + "primary/enable")
    for path in (DEMOTE, DR + "primary/secondary-token"):
        assert "sys/rotate/recovery/init" in refusal(east, path, id="west")
    rekey(east)
    follow(east, west, "west")
    refusal(west, PROMOTE, 403, dr_operation_token=east.root_token, force=True)
    post(east, DEMOTE)
    post(west, PROMOTE, dr_operation_token=token_from_shares(west, east.keys))


def test_secondary_without_any_shares_accepts_its_root_token(single):
    east, west = single(), single(static(), shares=0, memory_quota_bytes=300_000)
    post(east, "kv/large", v="x" * 400_000)
    post(east, DR + "primary/enable")
    post(west, DR + "secondary/enable", token=activation(east))
    east.stop_all()
    refusal(west, DR + "secondary/disable", 403, dr_operation_token="s.wrong")
    post(west, DR + "secondary/disable", dr_operation_token=west.root_token)
    post(west, "kv/own", v=1)


def assert_paused(secondary, reason):
    await_that(reason, lambda: reason in status(secondary)["last_error"])
    started, deadline = status(secondary)["last_start"], time.monotonic() + 3
    while time.monotonic() < deadline:
        seen = status(secondary)
        assert reason in seen["last_error"], seen
        assert seen["last_start"] == started, "it polled the primary again"
        time.sleep(0.02)
    secondary.nodes[0].await_warning(reason)


def test_secondary_over_its_quota_pauses_until_the_primary_shrinks(single):
    east, west = single(), single(memory_quota_bytes=1_000_000)
    replicate(east, west)
    west.stop_all()
    for name in range(8):
        post(east, f"kv/{name}", v="x" * 400_000)
    restart(west.nodes[0], east.keys)
    assert_paused(west, "quota")
    for name in range(8):
        east.nodes[0].request("DELETE", f"kv/{name}", east.root_token).raise_for_status()
    await_sync(east, west)


def test_secondary_without_its_key_service_pauses_until_it_returns(single, fresh_cluster):
    service = fresh_cluster(1, kind="openbao")
    post(service, "sys/mounts/transit", type="transit")
    east, west = single(), single(transit(service))
    replicate(east, west)
    post(service, "sys/seal")
    post(east, "sys/rotate")
    assert_paused(west, "key service")
    service.nodes[0].unseal(service.keys[:3])
    await_sync(east, west)


def names(cluster):
    return read(cluster, "kv?list=true")["keys"]


def await_halt(secondary):
    await_that("the halt", lambda: status(secondary)["state"] == "halted")
    assert "reindex" in status(secondary)["last_error"]
    secondary.nodes[0].await_warning("reindex")


def test_secondary_keeps_the_writes_that_a_recovered_primary_lost(fresh_cluster, single):
    east, west = fresh_cluster(), single()
    east.mount_kv()
    token, survivor = replicate(east, west), east.standbys()[0]
    survivor.kill()
    for number in range(20):
        post(east, f"kv/{number:02}", v=1)
    await_sync(east, west)
    east.stop_all()
    peers = [{"id": survivor.name, "address": survivor.cluster_address}]
    (survivor.data / "raft" / "peers.json").write_text(json.dumps(peers))
    restart(survivor, east.keys[:3])
    await_halt(west)
    operator = token_from_shares(west, east.keys[:3])
    metrics = west.nodes[0].request("GET", "sys/metrics?format=prometheus", operator)
    assert "holdfast_dr_streaming 0" in metrics.text
    refusal(west, PROMOTE, 503, dr_operation_token=token)
    assert not post(west, PROMOTE, dr_operation_token=token, force=True)["data"]["lossless"]
    assert len(names(west)) == 20


@pytest.mark.parametrize("lost", ["write", "rekey", "registration"])
def test_rolled_back_primary_cannot_overtake_its_secondary(single, tmp_path, lost):
    """The secondary is away while the primary reuses its indexes and restores a snapshot."""
    east, west = single(), single()
    node, token, keys = east.nodes[0], batch_token(east), east.keys
    post(east, DR + "primary/enable")
    if lost != "registration":
        follow(east, west, "west")
    node.stop()
    shutil.copytree(node.data, tmp_path / "image")
    restart(node, keys)
    if lost == "registration":
        follow(east, west, "west")
    if lost == "rekey":
        rekey(east)
    else:
        post(east, "kv/lost", v=1)
    await_sync(east, west)
    west.stop_all()
    node.kill()
    shutil.rmtree(node.data)
    (tmp_path / "image").rename(node.data)
    restart(node, keys)
    if lost != "rekey":
        for _ in range(50):
            post(east, "kv/later", v=1)
        restore(east, save(east))
    restart(west.nodes[0], east.keys)
    if lost == "registration":
        post(west, UPDATE, dr_operation_token=token, token=activation(east))
    await_halt(west)
    restart(west.nodes[0], east.keys)
    updated = post(west, UPDATE, dr_operation_token=token, token=activation(east, "again"))
    assert "halted" in updated["warnings"][-1]
    post(west, REINDEX, dr_operation_token=token)
    await_sync(east, west)


@pytest.mark.parametrize("promotes_ahead", [True, False])
def test_promoted_secondary_halts_only_one_that_got_further(single, promotes_ahead):
    east, west, north = single(), single(), single()
    token = replicate(east, west)
    follow(east, north, "north")
    north.stop_all()
    for name in ("a", "b"):
        restart(east.nodes[0], east.keys)
        post(east, f"kv/{name}", v=1)
        await_sync(east, west)
    east.stop_all()
    restart(north.nodes[0], east.keys)
    promoted, other = (west, north) if promotes_ahead else (north, west)
    post(promoted, PROMOTE, dr_operation_token=token, force=True)
    post(promoted, "kv/c", v=1)
    post(other, UPDATE, dr_operation_token=token, token=activation(promoted))
    if not promotes_ahead:
        await_halt(other)
        post(other, REINDEX, dr_operation_token=token)
    await_sync(promoted, other)


def test_restores_and_restarts_do_not_halt_a_secondary_that_was_away(single):
    east, west, north = single(), single(), single()
    replicate(east, west)
    follow(east, north, "north")
    archive = save(east)
    post(east, "kv/discarded", v=1)
    await_sync(east, west)
    west.stop_all()
    for _ in range(2):
        restart(east.nodes[0], east.keys)
        restore(east, archive)
        post(east, "kv/kept", v=1)
        await_sync(east, north)
    restart(west.nodes[0], east.keys)
    await_sync(east, west)


@pytest.mark.parametrize("force", [False, True])
def test_demotion_allows_one_promotion(single, force):
    east, west, north = single(), single(), single()
    token = replicate(east, west)
    follow(east, north, "north")
    post(east, DEMOTE)
    for secondary in (west, north):
        assert await_sync(east, secondary)["primary_demoted"]
    east.nodes[0].await_warning("secondary without a primary")
    refusal(north, PROMOTE, dr_operation_token=token, primary_cluster_addr="no port")
    assert post(west, PROMOTE, dr_operation_token=token, force=force)["data"]["lossless"]
    post(west, "kv/a", v=1)
    assert '"west" has taken over' in refusal(north, PROMOTE, 503, dr_operation_token=token)
    await_that("the notice", lambda: "update-primary" in status(north)["last_error"])
    assert not status(north)["primary_demoted"] and status(north)["state"] != "stream-wals"
    east.nodes[0].await_warning("has taken over")
    assert '"west" has taken over' in refusal(east, PROMOTE, 503, dr_operation_token=token)
    restart(east.nodes[0], east.keys)
    refusal(north, PROMOTE, 503, dr_operation_token=token)
    post(north, UPDATE, dr_operation_token=token, token=activation(west, "north"))
    await_sync(west, north)


@pytest.mark.parametrize("is_up", [True, False])
def test_secondary_that_missed_an_undone_demotion_is_not_lossless(single, is_up):
    east, west = single(), single()
    token = replicate(east, west)
    post(east, DEMOTE)
    assert await_sync(east, west)["primary_demoted"]
    west.stop_all()
    post(east, PROMOTE, dr_operation_token=token, force=True)
    post(east, "kv/a", v=1)
    if is_up:
        post(east, DR + "primary/revoke-secondary", id="west")
    else:
        east.stop_all()
    restart(west.nodes[0], east.keys)
    refusal(west, PROMOTE, 503, dr_operation_token=token)
    assert not post(west, PROMOTE, dr_operation_token=token, force=True)["data"]["lossless"]


def test_migration_keeps_a_dr_role_only_in_raft_storage(single, tmp_path):
    east, west = single(), single()
    replicate(east, west)
    post(east, "kv/a", v=1)
    await_sync(east, west)
    for number, cluster in enumerate((west, east)):
        source, folder = cluster.nodes[0], tmp_path / f"file{number}"
        source.stop()
        stanza = f' "file" {{ path = "{folder}" }}\n'
        printed = migrate(tmp_path, "storage_destination" + stanza + raft("source", source))
        shared = SharedNode(f"shared{number}", tmp_path, "storage" + stanza, elects=False)
        cluster.nodes.append(shared)
        restart(shared, east.keys)
        assert read(cluster, "kv/a") == {"v": 1} and status(cluster) == {"mode": "disabled"}
        post(cluster, "kv/b", v=1)
        assert "independent cluster" in printed
        cluster.stop_all()
        moved = cluster.node("moved")
        source_stanza = raft("source", source).split("cluster_addr")[0]
        migrate(tmp_path, source_stanza + raft("destination", moved))
        restart(moved, east.keys)
    token, address = token_from_shares(west, east.keys), east.nodes[-1].cluster_address
    post(west, UPDATE, dr_operation_token=token, update_primary_addrs=[address])
    await_sync(east, west)


def test_primary_remembers_a_forced_promotion_until_that_cluster_returns(single):
    east, west, north = single(), single(), single()
    token = replicate(east, west)
    follow(east, north, "north")
    post(west, PROMOTE, dr_operation_token=token, force=True)
    assert status(east)["successor"] == "west"
    await_sync(east, north)
    post(west, DR + "primary/disable")
    follow(east, west, "again")
    assert "successor" not in status(east)
    post(west, PROMOTE, dr_operation_token=token, force=True)
    post(east, DEMOTE)
    assert '"again" has taken over' in refusal(north, PROMOTE, 503, dr_operation_token=token)


def test_attempt_with_a_token_cannot_be_disturbed_without_one(single):
    primary, secondary = single(), single()
    token, node = replicate(primary, secondary), secondary.nodes[0]
    path = DR + "secondary/generate-operation-token/"

    def ask(method, route, token=None, **body):
        return node.request(method, path + route, token, json=body)

    assert ask("PUT", "attempt").ok
    attempt = ask("PUT", "attempt", token).json()
    weak = post(primary, "auth/token/create", policies=["default"])["auth"]["client_token"]
    await_sync(primary, secondary)
    for stranger in (None, "s.invalid", weak):
        assert ask("DELETE", "attempt", stranger).status_code == 403
        answers = [ask(method, "attempt", stranger) for method in ("GET", "PUT")]
        answers.append(ask("PUT", "update", stranger, key=primary.keys[0], nonce="guess"))
        assert [answer.status_code for answer in answers] == [200, 400, 400]
        assert not [answer for answer in answers if attempt["nonce"] in answer.text]
    # Key holders need only the nonce.
    done = [ask("PUT", "update", key=key, nonce=attempt["nonce"]) for key in primary.keys]
    assert done[-1].json()["complete"]

    node.listener(disable_unauthed_dr_operation_token_endpoints=True)
    restart(node, primary.keys)
    refused = await_that("a refusal", lambda: ask("PUT", "attempt").json().get("errors"))
    assert "disable_unauthed_dr_operation_token_endpoints" in refused[0]
    assert ask("PUT", "attempt", token).ok and ask("DELETE", "attempt", primary.root_token).ok
