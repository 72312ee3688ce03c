"""Recovery keys stand in for a lost key service. The transit server is a real OpenBao."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
import replicas
from replicas import accepts, await_sync, form, post, read, refusal, rekey, replicate
from runbooks import Runbook
from snapshots import entries
from test_auto_unseal import (
    SECRET,
    await_secret,
    configure,
    initialize,
    openbao,  # noqa: F401
    restart,
    static,
    submit,
    transit,
    write,
)
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no emergency unseal")

CONFIG = "sys/config/emergency-unseal"
WARNING = "opened by emergency unseal"


def is_enabled(cluster):
    return read(cluster, CONFIG)["enabled"]


def opens(fresh_cluster, archive, keys):
    """Restores into an empty node without a seal. Returns it if the keys open it."""
    node = fresh_cluster(1, formed=False).nodes[0].start()
    if node.request("POST", "sys/storage/raft/snapshot", data=archive).ok:
        return node if submit(node, keys, emergency=True).ok else None
    return None


@pytest.fixture
def single(fresh_cluster):
    cluster = form(fresh_cluster(1, formed=False), static(), shares=2)
    post(cluster, "kv/secret", **SECRET)
    return cluster


def test_runbook_serves_under_a_new_seal_after_the_key_is_destroyed(
    fresh_cluster,
    openbao,  # noqa: F811
    tmp_path,
):
    cluster = fresh_cluster(formed=False)
    for node in cluster.nodes:
        node.retry_join(leader_api_addr=cluster.nodes[0].address)
        configure(node, transit(openbao, "doomed")).start()
    initialize(cluster).await_voters(3)
    runbook = Runbook(
        "emergency-unseal.md",
        tmp_path,
        BAO_ADDR=cluster.nodes[1].address,
        BAO_TOKEN=cluster.root_token,
    )

    def on_every_node(title):
        def enter_keys(node):
            runbook.enter_keys(cluster.keys[:2], title, BAO_ADDR=node.address)

        with ThreadPoolExecutor() as pool:
            list(pool.map(enter_keys, cluster.nodes))

    assert "true" in runbook.run("Enable it")
    write(cluster, "kv/later", a=1)
    cluster.await_everywhere("kv/later", {"a": 1})
    write(openbao, "transit/keys/doomed/config", deletion_allowed=True)
    openbao.nodes[0].request("DELETE", "transit/keys/doomed", openbao.root_token)
    for node in cluster.nodes:
        restart(node).await_warning("open each node with `operator unseal -emergency`")
    assert submit(cluster.nodes[0], cluster.keys[:2]).status_code == 500
    on_every_node("Open a node")
    await_secret(cluster)
    for node in cluster.nodes:
        node.await_warning(WARNING)
    write(cluster, "kv/during", a=1)
    assert "transit seal failed" in refusal(cluster, CONFIG, 500, enabled=False)
    saved = replicas.save(cluster)

    cluster.stop_all()
    for node in cluster.nodes:
        configure(node, transit(openbao, "new")).start()
    on_every_node("Move to a new seal")
    for node in cluster.nodes:
        node.await_healthy()
    cluster.stop_all()
    for node in cluster.nodes:
        node.start()
    cluster.await_everywhere("kv/during", {"a": 1})
    assert is_enabled(cluster)
    replicas.restore(cluster, saved, force=True)
    await_secret(cluster)

    assert "batch tokens" in runbook.run("Disable it")
    assert not runbook.unrun
    write(cluster, "kv/after", a=1)
    cluster.await_everywhere("kv/after", {"a": 1})
    assert not opens(fresh_cluster, replicas.save(cluster), cluster.keys[:2])
    assert opens(fresh_cluster, saved, cluster.keys[:2])


def test_it_is_off_by_default_and_needs_recovery_keys(single, fresh_cluster):
    assert not is_enabled(single)
    assert "enabled is required" in refusal(single, CONFIG)
    node = restart(single.nodes[0], static("other"))
    assert "not enabled" in submit(node, single.keys, emergency=True).text
    assert "for auto seals" in refusal(fresh_cluster(1), CONFIG, enabled=True)
    keyless = form(fresh_cluster(1, formed=False), static(), shares=0)
    assert "no recovery keys" in refusal(keyless, CONFIG, enabled=True)


def test_repeated_move_to_shamir_says_that_it_is_complete(single):
    post(single, CONFIG, enabled=True)
    node = restart(single.nodes[0], "")
    assert submit(node, single.keys, emergency=True, migrate=True).ok
    await_secret(single)
    restart(node)
    repeated = submit(node, single.keys, emergency=True, migrate=True)
    assert "unseal it without -emergency and -migrate" in repeated.text
    assert submit(node, single.keys).ok
    await_secret(single)


def test_only_the_current_keys_open_after_rekeys_rotations_and_a_restore(single, fresh_cluster):
    before, retired = replicas.save(single), single.keys
    post(single, CONFIG, enabled=True)
    rekey(single)
    for path in ("sys/rotate", "sys/rotate/root"):
        post(single, path)
        assert opens(fresh_cluster, replicas.save(single), single.keys)
    replicas.restore(single, before)
    node = restart(single.nodes[0], "")
    assert "recovery key does not match" in submit(node, retired, emergency=True).text
    submit(node, single.keys, emergency=True, migrate=True).raise_for_status()
    node.await_healthy()
    # Without a stanza, the recovery keys have become unseal keys.
    restart(node).unseal(single.keys)
    await_secret(single)
    assert accepts(single, single.keys) and not is_enabled(single)


def term_of_a_write(cluster):
    post(cluster, "kv/probe", a=1)
    stored = entries(replicas.save(cluster))
    assert not [path for path in stored if "upgrade/" in path or "emergency" in path]
    return next(int.from_bytes(stored[it][:4]) for it in stored if it.endswith("/probe"))


def test_disabling_leaves_nothing_new_under_an_exposed_key(single):
    post(single, CONFIG, enabled=True)
    exposed = replicas.save(single)
    token = post(single, "auth/token/create", type="batch", policies=["default"])["auth"]
    post(single, CONFIG, enabled=False)
    assert single.nodes[0].read("auth/token/lookup-self", token["client_token"]) == 403
    assert term_of_a_write(single) == 2
    replicas.restore(single, exposed)
    assert not is_enabled(single)
    assert term_of_a_write(single) == 2


def secondary_of(primary, fresh_cluster, seal, migrated):
    """A secondary that has migrated to its seal has a root key of its own."""
    secondary = fresh_cluster(1) if migrated else form(fresh_cluster(1, formed=False), seal)
    replicate(primary, secondary)
    if migrated:
        assert submit(restart(secondary.nodes[0], seal), primary.keys, migrate=True).ok
        await_sync(primary, secondary)
    return secondary


@pytest.mark.parametrize("migrated", [False, True])
def test_secondary_follows_the_primary(single, fresh_cluster, migrated):
    secondary = secondary_of(single, fresh_cluster, static("west"), migrated)
    for enabled in (True, False):
        post(single, CONFIG, enabled=enabled)
        post(single, "kv/later", a=1)
        await_sync(single, secondary)
        post(single, "kv/later", a=2)
        await_sync(single, secondary)
        node = restart(secondary.nodes[0], static("lost"))
        assert submit(node, single.keys, emergency=True).ok == enabled
        restart(node, static("west"))
        await_that("auto-unseal", lambda node=node: not node.seal_status()["sealed"])


@pytest.mark.parametrize("enabled", [True, False])
def test_secondary_that_leaves_shamir_follows_an_idle_primary(single, fresh_cluster, enabled):
    post(single, CONFIG, enabled=enabled)
    secondary = fresh_cluster(1)
    token = replicate(single, secondary)
    node = restart(secondary.nodes[0], static("west"))
    assert submit(node, single.keys, migrate=True).ok
    await_that("the migration", lambda: not node.seal_status()["migration"])
    # The next round then begins after the migration.
    restart(node)
    await_sync(single, secondary)
    post(secondary, replicas.DR + "secondary/promote", dr_operation_token=token, force=True)
    assert is_enabled(secondary) == enabled
    assert submit(restart(node, static("lost")), single.keys, emergency=True).ok == enabled


def test_secondary_that_missed_the_setting_keeps_no_way_to_the_new_keys(single, fresh_cluster):
    secondary = form(fresh_cluster(1, formed=False), static("west"))
    replicate(single, secondary)
    node = secondary.nodes[0]

    def handovers():
        files = (file for file in node.data.rglob("*") if file.is_file())
        pattern = rb"core/upgrade/dr-[0-9a-f]{16}"
        return {name for file in files for name in re.findall(pattern, file.read_bytes())}

    node.kill()
    before = handovers()
    for enabled in (True, False):
        post(single, CONFIG, enabled=enabled)
    node.start()
    await_sync(single, secondary)
    node.stop()
    assert handovers() <= before


@pytest.mark.parametrize("migrated", [False, True])
def test_enabling_after_the_loss_saves_backups_and_the_secondary(fresh_cluster, migrated):
    service = fresh_cluster(1, kind="openbao")
    write(service, "sys/mounts/transit", type="transit")
    primary = form(fresh_cluster(1, formed=False), transit(service, "k"))
    secondary = secondary_of(primary, fresh_cluster, transit(service, "k"), migrated)
    service.stop_all()
    post(primary, CONFIG, enabled=True)
    post(primary, "kv/later", a=1)
    assert opens(fresh_cluster, replicas.save(primary), primary.keys)
    await_sync(primary, secondary)
    assert submit(restart(secondary.nodes[0]), primary.keys, emergency=True).ok


def test_primary_that_restores_a_foreign_snapshot_writes_under_a_new_key(single, fresh_cluster):
    post(single, CONFIG, enabled=True)
    primary = form(fresh_cluster(1, formed=False), static())
    post(primary, replicas.DR + "primary/enable")
    replicas.restore(primary, replicas.save(single))
    primary.root_token = single.root_token
    assert not is_enabled(primary)
    assert term_of_a_write(primary) == 2


def test_forced_restore_does_not_let_retired_keys_decrypt(single, fresh_cluster):
    before, retired = replicas.save(single), single.keys
    rekey(single)
    post(single, CONFIG, enabled=True)
    replicas.restore(single, before, force=True)
    assert not opens(fresh_cluster, replicas.save(single), retired)
    assert opens(fresh_cluster, replicas.save(single), single.keys)


def test_running_cluster_refuses_a_snapshot_whose_seal_it_lacks(single, fresh_cluster):
    post(single, CONFIG, enabled=True)
    other, path = fresh_cluster(1), "sys/storage/raft/snapshot-force"
    answer = other.nodes[0].request("POST", path, other.root_token, data=replicas.save(single))
    assert answer.status_code == 400 and "no such seal stanza" in answer.text


def test_member_that_missed_the_setting_follows_the_migration(fresh_cluster):
    cluster = fresh_cluster(formed=False)
    for node in cluster.nodes:
        node.retry_join(leader_api_addr=cluster.nodes[0].address)
        configure(node, static()).start()
    initialize(cluster).await_voters(3)
    *others, away = cluster.nodes
    away.kill()
    write(cluster, CONFIG, enabled=True)
    write(cluster, "kv/later", a=1)
    cluster.await_everywhere("kv/later", {"a": 1})
    for node in cluster.nodes:
        restart(node, static("new"))
    assert "open the others" in submit(away, cluster.keys[:2], emergency=True).text
    with ThreadPoolExecutor() as pool:
        list(
            pool.map(lambda it: submit(it, cluster.keys[:2], emergency=True, migrate=True), others)
        )
    cluster.await_everywhere("kv/later", {"a": 1})


def test_snapshot_still_restores_in_openbao(single, fresh_cluster):
    post(single, CONFIG, enabled=True)
    other = fresh_cluster(1, formed=False, kind="openbao")
    configure(other.nodes[0], static()).start()
    initialize(other)
    replicas.restore(other, replicas.save(single), force=True)
    other.root_token = single.root_token
    await_secret(other)
