"""A member returns after the cluster's keys changed without it."""

import gzip
import json
import time

import pytest
from released import call
from test_auto_unseal import (
    JOIN,
    SECRET,
    configure,
    fill,
    initialize,
    key_named,
    restart,
    restore,
    save,
    static,
    submit,
    write,
)
from test_database_rollback import rekey, rotate_peer_key
from test_keyring import keyring
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("its peer key rotation waits for every member")

LABELS = b"core/raft/autopilot/members"
SECOND_KEY = static("second", previous_key_id="first", previous_key=key_named("first"))


@pytest.fixture
def with_absentee(fresh_cluster):
    """Makes a voter and a non-voter that hold the secret, and kills the non-voter."""

    def make(seal="", shares=(3, 2), period="2s"):
        # A rotation waits half a period for the missing member.
        cluster = fresh_cluster(size=2, formed=False, keyring_rotation_period=f'"{period}"')
        active, away = (configure(node, seal) for node in cluster.nodes)
        active.start()
        if seal:
            initialize(cluster, *shares)
        else:
            cluster.initialise(*shares)
            active.unseal(cluster.keys)
            fill(cluster)
        call(away.start(), None, "POST", JOIN, leader_api_addr=active.address, non_voter=True)
        away.unseal([] if seal else cluster.keys)
        write(cluster, "kv/secret", **SECRET)
        cluster.await_everywhere("kv/secret", SECRET)
        # Until then a restarted active node does not know the absentee's feature level.
        await_that("the stored member labels", lambda: LABELS in gzip.decompress(save(cluster)))
        away.kill()
        return cluster, away

    return make


def retire_peer_keys(cluster):
    """The first rotation may have begun before the member left."""
    for _ in range(2):
        rotate_peer_key(cluster)


def await_return(cluster, node):
    await_that(
        f"{node.name} to serve", lambda: node.read("kv/secret", cluster.root_token) == SECRET
    )
    node.await_healthy()


def test_member_returns_alone_though_its_disk_is_under_a_retired_wrapping_key(with_absentee):
    cluster, away = with_absentee(static())
    restart(cluster.nodes[0], SECOND_KEY)
    rekey(cluster, 2, 2, "recovery")
    retire_peer_keys(cluster)
    # The old key opens its disk, but not the cluster.
    away.start().await_outage("check the key service and the seal stanza")
    away.await_warning("refuse this node's raft TLS keys")
    await_return(cluster, restart(away, static("second")))


def test_member_that_left_halfway_through_a_peer_key_rotation_returns_alone(with_absentee):
    """It accepted the cluster's new key, so it had a leader, but connected with the old one."""
    cluster, away = with_absentee(static(), period="24h")
    active = cluster.nodes[0]

    def set_period(old, new):
        active.config.write_text(active.config.read_text().replace(f'"{old}"', f'"{new}"'))
        restart(active)
        cluster.await_active()

    # The rotation waits for a member that never returns.
    lost = configure(cluster.node("lost"), static()).start()
    call(lost, None, "POST", JOIN, leader_api_addr=active.address, non_voter=True)
    lost.kill()
    old = keyring(cluster)["active_key_id"]
    await_return(cluster, away.start())
    write(cluster, "sys/storage/raft/keyring/rotate")
    write(cluster, "kv/secret", **SECRET)
    await_return(cluster, away)
    away.kill()
    set_period("24h", "6s")
    await_that("a retired key", lambda: old not in [key["id"] for key in keyring(cluster)["keys"]])
    set_period("6s", "24h")
    rekey(cluster, 1, 1, "recovery")
    await_return(cluster, away.start())


@pytest.mark.parametrize("threshold", [1, 3])
def test_current_shares_unseal_a_member_that_missed_rekeys(with_absentee, threshold):
    cluster, away = with_absentee()
    rekey(cluster, 3, 3)
    write(cluster, "sys/rotate")
    retired = rekey(cluster, threshold, threshold)
    retire_peer_keys(cluster)
    away.start().await_warning("unseal it with the current key shares")
    assert away.seal_status()["t"] == threshold
    assert submit(away, retired[: max(2, threshold)]).status_code == 400
    assert not submit(away, cluster.keys).json()["sealed"]
    await_return(cluster, away)


def test_previous_shares_open_only_the_old_disk_and_the_member_says_what_it_needs(with_absentee):
    cluster, away = with_absentee()
    active = cluster.nodes[0]
    previous = rekey(cluster, 3, 3)
    retire_peer_keys(cluster)
    active.kill()
    assert submit(away.start(), cluster.keys[:2]).status_code == 400
    away.await_warning("unseal another member first")
    active.start().unseal(cluster.keys)

    submit(away, previous[:2]).raise_for_status()
    await_that("it to seal itself", lambda: away.seal_status()["sealed"])
    assert "adopted a peer's keyring" not in away.log.read_text().rpartition("vault is unsealed")[2]
    away.await_warning("unseal it with the current key shares")
    away.unseal(cluster.keys)
    await_return(cluster, away)


def test_member_returns_alone_after_a_restore_under_another_seal_key(with_absentee):
    (cluster, away), (other, _) = with_absentee(static()), with_absentee(static("other"))
    active = cluster.nodes[0]
    assert restore(cluster, save(other), "-force").status_code == 204
    await_that("it to seal itself", lambda: active.seal_status()["sealed"])
    restart(active, static("other"))
    await_return(other, restart(away, static("other")))


def test_lost_node_does_not_seal_a_member_of_the_recovered_cluster(fresh_cluster):
    cluster = fresh_cluster(size=3, formed=False, keyring_rotation_period='"2s"')
    lost, first, second = (configure(node, static()) for node in cluster.nodes)
    lost.start()
    initialize(cluster)
    for node in (first, second):
        call(node.start(), None, "POST", JOIN, leader_api_addr=lost.address, non_voter=True)
    cluster.await_everywhere("kv/secret", SECRET)
    for node in (first, second):
        node.kill()
    rekey(cluster, 2, 2, "recovery")
    for _ in range(2):
        rotate_peer_key(cluster)
    for _ in range(100):
        write(cluster, "kv/lost", v=1)
    lost.kill()
    peers = [{"id": node.name, "address": node.cluster_address} for node in (first, second)]
    for node in (first, second):
        node.retry_join(leader_api_addr=lost.address)
        (node.data / "raft" / "peers.json").write_text(json.dumps(peers))
        node.start()
    write(cluster, "kv/recovered", v=1)
    second.kill()
    lost.start()
    # Long enough for a node without a leader to ask the addresses in retry_join.
    deadline = time.monotonic() + 25
    while time.monotonic() < deadline:
        assert not first.seal_status()["sealed"]
        time.sleep(0.5)
    lost.kill()
    second.start()
    cluster.await_everywhere("kv/recovered", {"v": 1})
