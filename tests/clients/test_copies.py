"""A drill, a tested secondary and an old primary cannot pass for production."""

import json
import shutil
import time

import pytest
import replicas
from outside import health, image
from replicas import DR, activation, await_sync, form, post, read, rekey, replicate, save
from runbooks import holdfast
from test_auto_unseal import static
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no drill mode")
DRILL = "sys/storage/raft/drill"
SETTING = "  drill = true\n"


def set_drill(node, is_drill=True):
    text = node.config.read_text().replace(SETTING, "")
    node.config.write_text(text.replace("  node_id", SETTING * is_drill + "  node_id"))
    return node


def members(cluster):
    servers = read(cluster, "sys/storage/raft/configuration")["config"]["servers"]
    return sorted(server["node_id"] for server in servers)


def join(node, leader):
    return node.request("POST", "sys/storage/raft/join", json={"leader_api_addr": leader.address})


def test_production_refuses_an_empty_node_with_the_setting(fresh_cluster):
    production = fresh_cluster(1)
    node = set_drill(fresh_cluster(2, formed=False).nodes[1]).start()
    assert "not in drill mode" in join(node, production.nodes[0]).text
    assert node.health() == 501 and len(members(production)) == 1
    assert "drill" not in health(production)


def test_image_that_boots_before_its_member_does_not_take_the_seat(fresh_cluster, tmp_path):
    cluster = fresh_cluster()
    cluster.mount_kv()
    node, keys = cluster.standbys()[0], cluster.keys[:3]
    node.stop()
    shutil.copytree(node.data, tmp_path / "volume")
    replicas.restart(set_drill(node).start(), keys)
    node.await_warning("connects only to members that got drill = true")
    active = replicas.leader(cluster)
    assert "drill" not in active.request("GET", "sys/health").json()
    # The copy does not follow production's keys either.
    post(production := Only(cluster, active), "kv/a", value=1)
    rekey(production)
    time.sleep(6)
    assert not node.seal_status()["sealed"]
    node.kill()
    shutil.rmtree(node.data)
    shutil.copytree(tmp_path / "volume", node.data)
    set_drill(node, False).start().unseal(production.keys)
    await_that("the member to serve", lambda: node.read("kv/a", cluster.root_token))
    active.await_healthy()


class Only:
    """Sends a cluster's requests to one node."""

    def __init__(self, cluster, node):
        self.living, self.root_token, self.keys = [node], cluster.root_token, cluster.keys


def test_member_that_got_the_setting_by_mistake_returns_without_it(fresh_cluster):
    cluster = fresh_cluster()
    node = cluster.standbys()[0]
    replicas.restart(set_drill(node), cluster.keys[:3])
    node.await_warning("remove it from a member of production")
    replicas.restart(set_drill(node, False), cluster.keys[:3])
    for member in cluster.nodes:
        member.await_healthy()


def test_drill_outlasts_the_member_with_the_setting_and_then_ends_by_request(fresh_cluster):
    production, copy = fresh_cluster(1), fresh_cluster(3, formed=False)
    first, *others = copy.nodes
    copy.root_token, copy.keys = production.root_token, production.keys[:3]
    image(production, Alone(first), "drill = true")
    (first.data / "raft").mkdir(exist_ok=True)
    peers = [{"id": first.name, "address": first.cluster_address}]
    (first.data / "raft" / "peers.json").write_text(json.dumps(peers))
    first.start().unseal(copy.keys)
    replicas.leader(copy)
    for node in others:
        assert join(node.start(), first).ok
        node.unseal(copy.keys)
    copy.await_voters(3)
    first.kill()
    for node in others:
        replicas.restart(node, copy.keys)
    assert await_that("a leader", lambda: read(copy, DRILL)) == {"enabled": True}
    set_drill(first, False).start().unseal(copy.keys)
    first.await_warning("write enabled=false")
    await_that("the end", lambda: post(copy, DRILL, enabled=False) is None)
    for node in copy.nodes:
        node.await_healthy()
    assert len(members(production)) == 1


class Alone:
    def __init__(self, node):
        self.nodes = [node]


def test_tested_secondary_is_attached_again_in_drill_mode(world, fresh_cluster):
    east, west = world.cluster, fresh_cluster(1)
    token = replicate(east, west)
    post(east, "sys/policy/dr", policy='path "sys/*" { capabilities = ["update", "sudo"] }')
    world.static_role("1h")
    await_sync(east, west)
    post(west, DRILL, enabled=True, dr_operation_token=token)
    post(west, DR + "secondary/promote", dr_operation_token=token, force=True)
    post(west, DR + "primary/disable")
    post(east, DR + "primary/revoke-secondary", id="west")
    attached = post(west, DR + "secondary/enable", token=activation(east))
    assert "stays in drill mode" in str(attached["warnings"])
    post(east, "database/rotate-role/app")
    await_sync(east, west)
    assert health(west)["drill"] and world.serves_the_password()

    copy = image(west, fresh_cluster(1, formed=False), "drill = true")
    replicas.restart(copy.nodes[0], east.keys[:3])
    await_that("the reason", lambda: "drill mode" in replicas.status(copy)["last_error"])
    # The next test of the failover does not stop production either.
    post(west, DR + "secondary/promote", dr_operation_token=token, force=True)
    time.sleep(3)
    assert not replicas.status(east).get("successor")


def test_primary_that_was_down_during_the_failover_leaves_the_accounts_alone(world, fresh_cluster):
    east, west = world.cluster, fresh_cluster(1)
    token = replicate(east, west)
    lease, account = world.account("6s")
    await_sync(east, west)
    east.nodes[0].kill()
    post(west, DR + "secondary/promote", dr_operation_token=token, force=True)
    post(west, "sys/leases/renew", lease_id=lease, increment="1h")
    time.sleep(6)
    east.nodes[0].start().unseal(east.keys[:3])
    await_that("the announcement", lambda: replicas.status(east).get("successor") == "west")
    time.sleep(3)
    assert world.database.admits(*account)
    assert "taken over" in east.nodes[0].request("GET", "database/creds/r", east.root_token).text


@pytest.mark.parametrize("is_secondary_up", [True, False])
def test_restarted_primary_acts_once_its_secondary_has_polled_or_has_had_its_time(
    world, fresh_cluster, is_secondary_up
):
    east, west = world.cluster, fresh_cluster(1)
    replicate(east, west)
    if not is_secondary_up:
        west.stop_all()
    replicas.restart(east.nodes[0], east.keys[:3])
    east.await_active()
    answer = east.nodes[0].request("GET", "database/creds/r", east.root_token, timeout=60)
    assert answer.ok and (is_secondary_up or answer.elapsed.total_seconds() > 5)


def recover(cluster, tmp_path, snapshot, keys=(), code=0):
    (tmp_path / "file").write_bytes(snapshot)
    (tmp_path / "keys").write_text("\n".join(keys))
    flags = [f"-snapshot={tmp_path / 'file'}"] + [f"-unseal-key-file={tmp_path / 'keys'}"] * bool(
        keys
    )
    node = cluster.nodes[0]
    output = holdfast(
        "kv", "recover", *flags, "kv/late", node=node, token=cluster.root_token, code=code
    )
    assert not any(key in output + node.log.read_text() for key in keys)
    return output


@pytest.mark.parametrize("west_seal", [static("other"), ""], ids=["auto", "shamir"])
def test_last_writes_of_a_primary_under_another_seal_are_recovered(
    fresh_cluster, tmp_path, west_seal
):
    east = form(fresh_cluster(1, formed=False), static())
    west = form(fresh_cluster(1, formed=False), west_seal)
    stranger = form(fresh_cluster(1, formed=False))
    token = replicate(east, west)
    post(west, DR + "secondary/promote", dr_operation_token=token, force=True)
    post(east, "kv/late", value=1)
    snapshot = save(east)
    assert "-unseal-key-file" in recover(west, tmp_path, snapshot, code=2)
    assert "do not open" in recover(west, tmp_path, snapshot, stranger.keys, code=2)
    assert "not from this cluster" in recover(west, tmp_path, save(stranger), stranger.keys, code=2)
    recover(west, tmp_path, snapshot, east.keys)
    assert read(west, "kv/late") == {"value": 1}


@pytest.mark.parametrize("seal", [static(), ""], ids=["auto", "shamir"])
def test_writes_after_a_volume_image_and_a_change_of_keys_are_recovered(
    fresh_cluster, tmp_path, seal
):
    cluster = form(fresh_cluster(1, formed=False), seal)
    (node,), old_keys = cluster.nodes, cluster.keys
    node.stop()
    shutil.copytree(node.data, tmp_path / "volume")
    replicas.restart(node.start(), [] if seal else old_keys)
    cluster.await_active()
    post(cluster, "sys/rotate")
    post(cluster, "sys/rotate/root")
    rekey(cluster)
    post(cluster, "kv/late", value=1)
    # For two minutes, storage leads from the old keys to the new ones.
    time.sleep(125)
    snapshot = save(cluster)
    node.stop()
    shutil.rmtree(node.data)
    shutil.copytree(tmp_path / "volume", node.data)
    replicas.restart(node.start(), [] if seal else old_keys)
    cluster.await_active()
    if not seal:
        assert "do not open" in recover(cluster, tmp_path, snapshot, old_keys, code=2)
    recover(cluster, tmp_path, snapshot, [] if seal else cluster.keys)
    assert read(cluster, "kv/late") == {"value": 1}
