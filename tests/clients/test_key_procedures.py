"""Key procedures in combination: restores, rekeys, rotations and seal migrations."""

import pytest
from replicas import accepts, form, leader, post, read, rekey, restart, restore, save, with_seal
from test_auto_unseal import await_rewrap, disabled, key_named, static
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("these tests start OpenBao themselves")


def migrate(cluster, seals):
    node = cluster.nodes[0]
    node.stop()
    with_seal(node, seals).start()
    for key in cluster.keys:
        post(cluster, "sys/unseal", key=key, migrate=True)
    await_that("the migration", lambda: not node.seal_status()["migration"])
    cluster.await_active()


def test_retired_unseal_key_in_a_snapshot_of_openbao_is_ignored(fresh_cluster):
    """OpenBao keeps `core/shamir-kek` through Shamir, auto, rekey and Shamir again."""
    theirs, ours = fresh_cluster(1, kind="openbao", formed=False).form(2, 2), fresh_cluster(1)
    retired = theirs.keys
    migrate(theirs, static())
    rekey(theirs)
    migrate(theirs, disabled(static()))
    restore(ours, save(theirs), force=True)
    ours.root_token, node = theirs.root_token, ours.nodes[0]
    restart(node, theirs.keys)
    archive = save(ours)
    post(ours, "sys/rotate/root")
    post(ours, "auth/token/create")  # Persists the rotation's commit index.
    restart(node, theirs.keys)
    restore(ours, archive)
    assert not accepts(ours, retired)
    assert accepts(ours, theirs.keys)


def test_rotation_settings_respond_as_in_openbao(fresh_cluster):
    clusters = fresh_cluster(1, kind="openbao"), fresh_cluster(1)
    bodies = [{"max_operations": n} for n in (0, 999_999, 3_865_470_567, "1000000")]
    bodies += [{"interval": "1h"}, {"interval": "25h"}, {"enabled": False}, {}, {"interval": 0}]
    for body in bodies:
        theirs, ours = (post(it, "sys/rotate/config", (204, 400), **body) for it in clusters)
        assert ours == theirs, body
        theirs, ours = (read(it, "sys/rotate/keyring/config") for it in clusters)
        assert ours == theirs, body


def test_encryption_count_survives_the_loss_of_leaders(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    for turn in range(1, 3):
        for _ in range(150):
            post(cluster, "kv/a", v=1)
        lost = leader(cluster)
        counted = lost.read("sys/key-status", cluster.root_token)["encryptions"]
        assert turn * 150 <= counted
        restart(lost, cluster.keys[:3])
        leader(cluster)
        for node in cluster.nodes:
            assert counted <= node.read("sys/key-status", cluster.root_token)["encryptions"]


def test_only_a_forced_restore_brings_back_retired_recovery_keys(fresh_cluster):
    cluster = form(fresh_cluster(1, formed=False), static(), shares=0)
    without_keys = save(cluster)
    rekey(cluster)
    archive, retired = save(cluster), cluster.keys
    rekey(cluster)
    path = "sys/storage/raft/snapshot?dry_run=true"
    report = cluster.nodes[0].request("POST", path, cluster.root_token, data=without_keys).json()
    assert report["data"]["secret_shares"] == 2
    for snapshot, force in ((archive, False), (without_keys, True)):
        restore(cluster, snapshot, force)
        restart(cluster.nodes[0], [])
        assert accepts(cluster, cluster.keys) and not accepts(cluster, retired)
    restore(cluster, archive, force=True)
    assert accepts(cluster, retired)


@pytest.mark.parametrize("rotates", [False, True])
def test_restore_keeps_the_encryption_count(fresh_cluster, rotates):
    cluster = form(fresh_cluster(1, formed=False))
    archive = save(cluster)
    for _ in range(200):
        post(cluster, "auth/token/create")
    before = read(cluster, "sys/key-status")
    if rotates:
        post(cluster, "sys/rotate")
    restore(cluster, archive)
    restart(cluster.nodes[0], cluster.keys)
    after = read(cluster, "sys/key-status")
    assert after["term"] == before["term"] and 600 <= before["encryptions"] <= after["encryptions"]


def test_revocation_of_batch_tokens_survives_two_restores(fresh_cluster):
    cluster = form(fresh_cluster(1, formed=False))
    created = post(cluster, "auth/token/create-orphan", type="batch", policies=["default"])
    archives = [save(cluster)]
    post(cluster, "sys/rotate")
    archives.append(save(cluster))
    post(cluster, "sys/rotate/root")
    post(cluster, "sys/rotate", revoke_batch_tokens=True)
    for archive in archives:
        restore(cluster, archive)
        token = created["auth"]["client_token"]
        assert cluster.nodes[0].read("auth/token/lookup-self", token) == 403


@pytest.mark.parametrize("change", ["wrapping key", "seal"])
def test_restore_does_not_bring_back_a_retired_seal(fresh_cluster, change):
    cluster = form(fresh_cluster(1, formed=False), static())
    node, archive = cluster.nodes[0], save(cluster)
    if change == "seal":
        migrate(cluster, disabled(static()))
        restart(node, cluster.keys)
        restore(cluster, archive, force=True)
        restart(with_seal(node, ""), cluster.keys)
    else:
        both = static("second", previous_key_id="first", previous_key=key_named("first"))
        restart(with_seal(node, both), [])
        await_rewrap(node)
        restore(cluster, archive)
        restart(with_seal(node, static("second")), [])
    assert accepts(cluster, cluster.keys)


def test_foreign_snapshot_without_shares_takes_those_of_a_shamir_cluster(fresh_cluster):
    other = form(fresh_cluster(1, formed=False), static(), shares=0)
    post(other, "kv/a", value="theirs")
    cluster = form(fresh_cluster(1, formed=False), static())
    migrate(cluster, disabled(static()))
    restore(cluster, save(other), force=True)
    restart(with_seal(cluster.nodes[0], ""), cluster.keys)
    cluster.root_token = other.root_token
    cluster.await_everywhere("kv/a", {"value": "theirs"})


def test_joiner_that_waited_through_a_rekey_takes_the_new_shares(fresh_cluster):
    """It kept a challenge that only the retired shares could open."""
    cluster = fresh_cluster(1)
    joiner = fresh_cluster(2, formed=False).nodes[1]
    body = {"leader_api_addr": cluster.nodes[0].address}
    assert joiner.start().request("POST", "sys/storage/raft/join", json=body).ok
    rekey(cluster)
    joiner.unseal(cluster.keys)
    assert not joiner.seal_status()["sealed"]
