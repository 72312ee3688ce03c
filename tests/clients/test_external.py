"""A restore names what it undoes outside the cluster, and can keep it."""

import concurrent.futures
import os
import threading
import time

import pytest
import replicas
from outside import SNAPSHOT, World, cli, health, named, send
from replicas import DR, form, post, read, replicate, save
from test_auto_unseal import disabled, static
from test_point_in_time import CONFIG, archive, fetch, local, value_at, write
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("a restore there is always exact, and silent")
EMERGENCY = "sys/config/emergency-unseal"


def change_everything(world):
    """Returns a snapshot, what a restore of it undoes, and a check that none of that was undone."""
    cluster = world.cluster
    owner = post(cluster, "auth/token/create", policies=["root"], ttl="6s")["auth"]["client_token"]
    renewed, older = world.account("6s", owner)
    first, number = world.encrypt(), world.crl_number()
    snapshot = save(cluster)
    post(cluster, "auth/token/renew", token=owner, increment="1h")
    post(cluster, "sys/leases/renew", lease_id=renewed, increment="1h")
    for path in ("sys/rotate", "transit/keys/app/rotate", "database/rotate-root/main"):
        post(cluster, path)
    post(cluster, "database/rotate-role/app")
    post(cluster, "kv/later", a=1)
    ciphertexts = [first, world.encrypt(), world.encrypt("transit/encrypt/new")]
    (lease, newer), serial = world.account(), world.revoke()
    assert number < (number := world.crl_number())
    issuer = read(cluster, "pki/issuer/default")["issuer_id"]
    undone = {
        ("transit key", "transit/keys/app"),
        ("transit key", "transit/keys/new"),
        ("revocation", f"pki/cert/{serial}"),
        ("CRL number", f"pki/issuer/{issuer}/crl"),
        ("root password", "database/config/main"),
        ("static password", "database/static-roles/app"),
        ("database lease", lease),
        ("lease renewal", renewed),
    }

    def check():
        assert all(world.decrypts(*it) for it in ciphertexts)
        assert post(cluster, "transit/keys/app/rotate")["data"]["latest_version"] == 3
        assert world.is_revoked(serial) and number < world.crl_number()
        assert world.serves_the_password() and world.database.admits(*newer)
        post(cluster, "sys/leases/revoke", lease_id=lease, sync=True)
        assert newer[0] not in world.database.users()
        time.sleep(7)
        assert world.database.admits(*older)
        post(cluster, "auth/token/revoke", token=owner)
        await_that("the account to go", lambda: older[0] not in world.database.users())

    return snapshot, undone, check


def test_exact_restore_names_what_it_undoes(world, tmp_path):
    cluster = world.cluster
    assert send(cluster, save(cluster), 200, dry_run=True)["external"] == []
    snapshot, undone, _ = change_everything(world)
    ciphertext = world.encrypt()
    report = send(cluster, snapshot, 200, dry_run=True)
    undone |= {it for it in named(report["external"]) if it[0] == "token renewal"}
    assert named(report["external"]) == undone and report["preserved"] == []
    assert world.password() not in str(report)
    (tmp_path / "file").write_bytes(snapshot)
    output = cli(cluster, "restore", tmp_path / "file")
    assert output.index('external: transit key "transit/keys/app": version 2') < output.index(
        "restored"
    )
    shortened = {(kind, name[:-18] + "…" if "lease" in kind else name) for kind, name in undone}
    assert named(read(cluster, "sys/storage/raft/restore/status")["external"]) == shortened
    assert not world.decrypts(*ciphertext) and not world.serves_the_password()


def test_preserving_restore_keeps_all_but_the_key_shares(fresh_cluster, database):
    cluster = fresh_cluster(formed=False).form(1, 1)
    cluster.mount_kv()
    snapshot, undone, check = change_everything(World(cluster, database, "preserving"))
    replicas.rekey(cluster)
    report = send(cluster, snapshot, 200, force=True, dry_run=True, preserve_external=True)
    assert [it["kind"] for it in report["external"]] == ["key shares", "token renewal"]
    assert named(report["preserved"]) == undone
    send(cluster, snapshot, force=True, preserve_external=True)
    cluster.await_everywhere("kv/later", 404)
    check()


def test_preserving_restore_keeps_newer_mounts_issuers_and_roles(world):
    cluster, snapshot = world.cluster, save(world.cluster)
    post(cluster, "sys/mounts/later", type="transit")
    post(cluster, "sys/mounts/unused", type="transit")
    post(cluster, "pki/root/rotate/internal", common_name="B", key_type="ec", issuer_name="next")
    ciphertext, serial = (
        world.encrypt("later/encrypt/k"),
        world.revoke(issue="issuer/next/issue/web"),
    )
    post(cluster, "database/rotate-role/app")
    cluster.nodes[0].request("DELETE", "database/static-roles/app", cluster.root_token)
    send(cluster, snapshot, preserve_external=True)
    assert world.decrypts(*ciphertext) and world.is_revoked(serial, "pki/issuer/next/crl/der")
    assert "unused/" not in read(cluster, "sys/mounts")
    await_that("the role's new password", world.serves_the_password)


def test_preserving_restore_after_one_that_went_too_far_keeps_the_later_state(world):
    cluster, (lease, _) = world.cluster, world.account("60s")
    early = save(cluster)
    for path in ("rotate-root/main", "rotate-root/main", "rotate-role/app"):
        post(cluster, f"database/{path}")
    post(cluster, "sys/leases/renew", lease_id=lease, increment="1h")
    late = save(cluster)
    send(cluster, early)
    assert send(cluster, late, 200, dry_run=True)["external"] == []
    send(cluster, late, preserve_external=True)
    assert world.serves_the_password() and world.database.admits(*world.account()[1])
    assert 3000 < post(cluster, "sys/leases/lookup", lease_id=lease)["data"]["ttl"]


def test_preserving_restore_follows_moved_mounts_accounts_and_addresses(world):
    cluster, snapshot = world.cluster, save(world.cluster)
    cluster.nodes[0].request("DELETE", "database/static-roles/app", cluster.root_token)
    url = f"postgres://{world.admin}:first-password@{world.address}"
    post(cluster, "database/config/main", connection_url=url)
    role = {"db_name": "main", "username": world.user, "rotation_period": "1h"}
    post(cluster, "database/static-roles/renamed", **role)
    post(cluster, "sys/remount", **{"from": "database", "to": "moved"})
    account = read(cluster, "moved/creds/r")["username"]
    assert ("root password", "moved/config/main") in named(
        send(cluster, snapshot, 200, dry_run=True)["external"]
    )
    for _ in range(2):
        send(cluster, snapshot, preserve_external=True)
    assert read(cluster, "moved/static-roles?list=true")["keys"] == ["renamed"]
    cluster.nodes[0].request("DELETE", "sys/mounts/moved", cluster.root_token).raise_for_status()
    assert account not in world.database.users()


def test_exact_restore_names_an_account_whose_token_it_shortens(world):
    cluster = world.cluster
    parent = post(cluster, "auth/token/create", policies=["root"], ttl="1m")["auth"]["client_token"]
    child = cluster.nodes[0].request("POST", "auth/token/create", parent, json={"ttl": "1h"})
    leases = [world.account(token=child.json()["auth"]["client_token"])[0] for _ in range(2)]
    snapshot = save(cluster)
    post(cluster, "auth/token/renew", token=parent, increment="1h")
    listed = send(cluster, snapshot, 200, dry_run=True)["external"]
    assert named(listed[:-1]) == {("lease renewal", it) for it in leases}
    assert listed[-1]["kind"] == "token renewal"


def test_preserving_restore_keeps_the_default_crl_and_a_deleted_issuers_numbers(world):
    cluster, old = world.cluster, read(world.cluster, "pki/issuer/default")["issuer_id"]
    world.crl()
    snapshot = save(cluster)
    world.revoke()
    number = world.crl_number()
    post(cluster, "pki/root/rotate/internal", common_name="B", key_type="ec", issuer_name="next")
    post(cluster, "pki/config/issuers", default="next")
    cluster.nodes[0].request("DELETE", f"pki/issuer/{old}", cluster.root_token)
    serial = world.revoke()
    assert world.is_revoked(serial)
    send(cluster, snapshot, preserve_external=True)
    assert world.is_revoked(serial) and number < world.crl_number(f"pki/issuer/{old}/crl/der")
    status = read(cluster, "sys/storage/raft/restore/status")
    assert named(status["external"]) == {("revocation", f"pki/issuer/{old}/crl")}


def test_preserving_restore_merges_trimmed_keys_and_never_mixes_two(world):
    cluster, trimmed = world.cluster, world.encrypt()
    world.encrypt("transit/encrypt/again")
    snapshot = save(cluster)
    post(cluster, "transit/keys/app/rotate")
    post(cluster, "transit/keys/app/config", min_decryption_version=2, min_encryption_version=2)
    post(cluster, "transit/keys/app/trim", min_available_version=2)
    post(cluster, "transit/keys/again/config", deletion_allowed=True)
    cluster.nodes[0].request("DELETE", "transit/keys/again", cluster.root_token)
    ciphertexts = [trimmed, world.encrypt(), world.encrypt("transit/encrypt/again")]
    send(cluster, snapshot, preserve_external=True)
    post(cluster, "transit/keys/app/config", min_decryption_version=1)
    assert all(world.decrypts(*it) for it in ciphertexts)
    status = read(cluster, "sys/storage/raft/restore/status")
    assert named(status["external"]) == {("transit key", "transit/keys/again")}


def test_preserving_restore_refuses_what_it_cannot_keep(world, fresh_cluster):
    cluster, snapshot = world.cluster, save(world.cluster)
    cluster.nodes[0].request("DELETE", "sys/mounts/transit", cluster.root_token)
    post(cluster, "sys/mounts/transit", type="transit")
    _, ciphertext = world.encrypt()
    assert "secrets move" in send(cluster, snapshot, 400, preserve_external=True)
    post(cluster, "sys/remount", **{"from": "transit", "to": "moved"})
    send(cluster, snapshot, preserve_external=True)
    assert (
        world.decrypts("moved/encrypt/app", ciphertext)
        and read(cluster, "transit/keys/app")["keys"]
    )
    other = fresh_cluster(1, formed=False)
    other.nodes[0].start()
    assert "nothing to preserve" in send(other, snapshot, 400, preserve_external=True)
    other.nodes[0].kill()
    other.form()
    assert "of this cluster" in send(other, snapshot, 400, force=True, preserve_external=True)


def test_no_version_that_is_acknowledged_during_the_restore_is_lost(world):
    cluster, stop = world.cluster, threading.Event()
    for number in range(12):
        post(cluster, f"kv/{number}", value=os.urandom(250_000).hex())
    snapshot = save(cluster)

    def use(key):
        ciphertexts = [world.encrypt(f"transit/encrypt/{key}")]
        while not stop.wait(0.02):
            post(cluster, f"transit/keys/{key}/rotate", (200, 503))
            ciphertexts.append(world.encrypt(f"transit/encrypt/{key}"))
        return ciphertexts

    with concurrent.futures.ThreadPoolExecutor() as pool:
        clients = [pool.submit(use, key) for key in ("app", "b", "c")]
        try:
            for _ in range(3):
                send(cluster, snapshot, preserve_external=True)
        finally:
            stop.set()
    assert all(world.decrypts(*it) for client in clients for it in client.result())


def migrate(cluster, old, new):
    node = cluster.nodes[0]
    node.stop()
    replicas.with_seal(node, new + disabled(old)).start()
    for key in cluster.keys:
        node.request("PUT", "sys/unseal", json={"key": key, "migrate": True})
    await_that(
        "the migration", lambda: not node.seal_status()["migration"] and node.health() == 200
    )


def reopen(cluster, seal):
    cluster.nodes[0].stop()
    node = replicas.with_seal(cluster.nodes[0], seal).start()
    node.unseal([] if seal else cluster.keys)
    cluster.await_active()


@pytest.mark.parametrize("new", ["", static("second")], ids=["shamir", "auto"])
def test_moments_before_a_seal_migration_restore_and_load(fresh_cluster, tmp_path, new):
    cluster = form(fresh_cluster(1, formed=False), static())
    archive(cluster, local(tmp_path / "backups"))
    moment, file = write(cluster, "before"), save(cluster)
    migrate(cluster, static(), new)
    write(cluster, "after")
    assert not send(cluster, file, 200, dry_run=True)["seals"]
    reopen(cluster, new)
    post(cluster, "sys/rotate/root")
    assert value_at(cluster, at=moment) == "before"
    for snapshot, force in [(fetch(cluster, at=moment), False), (file, True)]:
        write(cluster, "after")
        send(cluster, snapshot, force=force)
        reopen(cluster, new)
        assert read(cluster, "kv/a") == {"value": "before"}


def test_restore_that_ends_a_schedule_or_emergency_unseal_says_so(fresh_cluster, tmp_path):
    cluster, source = (
        form(fresh_cluster(1, formed=False), static()),
        form(fresh_cluster(1, formed=False), static()),
    )
    post(cluster, CONFIG, interval="1h", **local(tmp_path / "backups"))
    post(cluster, EMERGENCY, enabled=True)
    snapshot, node = save(source), cluster.nodes[0]
    ended = {("snapshot schedule", "main"), ("emergency unseal", EMERGENCY)}
    assert ended < named(send(cluster, snapshot, 200, dry_run=True)["external"])
    send(cluster, snapshot)
    cluster.root_token = source.root_token
    node.await_warning("takes no scheduled snapshots")
    node.await_warning("ended emergency unseal")
    post(cluster, EMERGENCY, enabled=False)
    node.request("DELETE", f"{SNAPSHOT}-auto/config/any", cluster.root_token).raise_for_status()
    assert "warnings" not in health(cluster)


def test_switchover_to_a_shamir_cluster_and_back_keeps_emergency_unseal(fresh_cluster):
    east, west = form(fresh_cluster(1, formed=False), static()), fresh_cluster(1)
    post(east, EMERGENCY, enabled=True)
    token = replicate(east, west)
    for old, new, name in [(east, west, "east"), (west, east, "again")]:
        post(old, DR + "primary/demote")
        post(new, DR + "secondary/promote", dr_operation_token=token)
        activation = replicas.activation(new, name)
        post(old, DR + "secondary/update-primary", dr_operation_token=token, token=activation)
        post(new, "sys/rotate")
        replicas.await_sync(new, old)
    assert read(east, EMERGENCY) == {"enabled": True}
