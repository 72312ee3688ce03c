"""Auto-unseal, recovery keys and seal migration. The transit server is a real OpenBao."""

import base64
import contextlib
import hashlib
import os
import resource
import subprocess
import threading
import time

import key_services
import pytest
import requests
from conftest import running
from databases import Postgres
from identities import Double
from key_services import stanza
from released import call
from servers import Bao, Cluster, program_of, start_process
from test_ha_only import SharedCluster, in_table
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("these tests start OpenBao themselves")

SNAPSHOT = "sys/storage/raft/snapshot"
JOIN = "sys/storage/raft/join"
SECRET = {"value": "kept"}


def key_named(name):
    return hashlib.sha256(name.encode()).hexdigest()


def static(name="first", **more):
    return stanza("static", current_key_id=name, current_key=key_named(name), **more)


def disabled(seal):
    return seal.replace("{\n", '{\n  disabled = "true"\n', 1)


def configure(node, seals):
    node.config.write_text(node.config.read_text().split('seal "')[0] + seals)
    return node


def restart(node, seals=None):
    node.kill()
    return (node if seals is None else configure(node, seals)).start()


def initialize(cluster, shares=3, threshold=2):
    body = {"recovery_shares": shares, "recovery_threshold": threshold}
    answer = cluster.nodes[0].request("PUT", "sys/init", json=body, timeout=60)
    assert answer.status_code == 200 and not answer.json()["keys"], answer.text
    cluster.keys = answer.json().get("recovery_keys_base64") or []
    cluster.root_token = answer.json()["root_token"]
    assert len(cluster.keys) == shares
    return fill(cluster)


def fill(cluster):
    cluster.mount_kv()
    write(cluster, "kv/secret", **SECRET)
    return cluster


def write(cluster, path, **body):
    return call(cluster.await_active(), cluster.root_token, "PUT", path, **body)


def await_secret(cluster):
    cluster.await_everywhere("kv/secret", SECRET)


def await_warning(node, text):
    await_that(text, lambda: text in str(node.seal_status().get("warnings")))
    await_that("the log line", lambda: text in node.log.read_text())


def await_rewrap(node):
    await_that("a rewrap", lambda: "rewrapped" in node.log.read_text())


def submit(node, keys, path="sys/unseal", token=None, **body):
    """Returns the response to the last key."""
    return [node.request("PUT", path, token, json={"key": key, **body}) for key in keys][-1]


def save(cluster):
    answer = cluster.await_active().request("GET", SNAPSHOT, cluster.root_token)
    assert answer.status_code == 200, answer.text
    return answer.content


def restore(cluster, archive, suffix=""):
    return cluster.nodes[0].request("POST", SNAPSHOT + suffix, cluster.root_token, data=archive)


@pytest.fixture
def single(fresh_cluster):
    """Makes a one-node cluster that holds the secret; an empty `seal` selects Shamir."""

    def make(seal, environment=None, shares=(3, 2), **options):
        cluster = fresh_cluster(size=1, formed=False, **options)
        node = configure(cluster.nodes[0], seal)
        node.environment = environment or {}
        if not seal:
            return fill(cluster.form(*shares)), node
        node.start()
        return initialize(cluster, *shares), node

    return make


@pytest.fixture(scope="module")
def openbao(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("transit"), 1, "openbao")) as server:
        write(server.form(1, 1), "sys/mounts/transit", type="transit")
        yield server


def transit(openbao, key="seal", **more):
    access = {"address": openbao.nodes[0].address, "token": openbao.root_token, **more}
    return stanza("transit", mount_path="transit/", key_name=key, **access)


def test_three_nodes_need_one_init_and_survive_kills_and_an_outage(fresh_cluster, openbao):
    cluster = fresh_cluster(formed=False)
    for node in cluster.nodes:
        for other in cluster.nodes:
            node.retry_join(leader_api_addr=other.address)
        configure(node, transit(openbao)).start()
    initialize(cluster).await_voters(3)
    cluster.stop_all()
    for node in cluster.nodes:
        node.start()
    await_secret(cluster)

    openbao.stop_all()
    try:
        write(cluster, "sys/rotate")
        former = restart(cluster.await_active())
        await_warning(former, "the transit seal failed to decrypt")
        write(cluster, "kv/during", a=1)
        assert former.health() == 503
    finally:
        openbao.nodes[0].start().unseal(openbao.keys)
    cluster.await_everywhere("kv/during", {"a": 1})
    await_that("the warning to clear", lambda: "warnings" not in former.seal_status())
    assert openbao.root_token not in former.log.read_text()


def test_join_takes_one_request_and_the_same_key(single):
    cluster, leader = single(static())
    node, body = cluster.node("joiner"), {"leader_api_addr": leader.address}
    for seal, reason in [("", "mismatching seal types"), (static("other"), "not configured")]:
        assert reason in restart(node, seal).request("POST", JOIN, json=body).text
        assert node.health() == 501
    assert restart(node, static()).request("POST", JOIN, json=body).json() == {"joined": True}
    await_secret(cluster)

    write(cluster, "sys/storage/raft/remove-peer", server_id="joiner")
    await_that("the removed node to seal", lambda: node.seal_status()["sealed"])
    node.request("POST", JOIN, json=body).raise_for_status()
    assert node.seal_status()["sealed"] and "joiner" not in cluster.servers()
    node.unseal(cluster.keys[:2])
    await_secret(cluster)


def test_recovery_keys_rekey_generate_root_and_undo_a_seal(fresh_cluster):
    cluster = fresh_cluster(size=1, formed=False)
    node = configure(cluster.nodes[0], static()).start()
    for body in [{"secret_shares": 1}, {"recovery_shares": -1}, {"recovery_shares": 3}]:
        assert node.request("PUT", "sys/init", json=body).status_code == 400
    created = Bao(node).json("operator", "init", "-format=json")
    old, root = created["recovery_keys_b64"][:3], created["root_token"]
    expected = {"type": "static", "recovery_seal": True, "sealed": False, "t": 3, "n": 5}
    assert expected.items() <= node.seal_status().items()

    shares = {"secret_shares": 3, "secret_threshold": 2}
    assert "no unseal keys" in node.request("PUT", "sys/rekey/init", root, json=shares).text
    nonce = node.request("PUT", "sys/rekey-recovery-key/init", root, json=shares).json()["nonce"]
    new = submit(node, old, "sys/rekey-recovery-key/update", root, nonce=nonce).json()["keys"]

    path = "sys/generate-root-token"
    nonce = node.request("PUT", f"{path}/attempt", root).json()["data"]["nonce"]
    assert "does not match" in submit(node, old[:2], f"{path}/update", root, nonce=nonce).text
    assert submit(node, new[:2], f"{path}/update", root, nonce=nonce).json()["data"]["complete"]

    call(node, root, "PUT", "sys/seal")
    time.sleep(1)  # Auto-unseal polls four times a second.
    assert "does not match" in submit(node, old[:2]).text
    assert not submit(node, new[:2]).json()["sealed"]


def test_seal_type_is_reported_while_storage_opens(fresh_cluster):
    node = configure(fresh_cluster(size=1, formed=False).nodes[0], static())
    node.config.write_text(node.config.read_text().replace('node_id = "node1"', ""))
    os.mkfifo(node.data / "node-id")  # Reading it blocks.
    command = [program_of("holdfast"), "server", f"-config={node.config}"]
    node.process = start_process(command, subprocess.DEVNULL)
    status = await_that("a status", node.seal_status)
    assert "opening" in status
    assert (status["type"], status["recovery_seal"]) == ("static", True)


def test_static_key_rotates(single, tmp_path):
    seal = stanza("static", current_key_id="first", current_key="env://SEAL_KEY")
    cluster, node = single(seal, {"SEAL_KEY": key_named("first")})
    await_warning(restart(node, static("second")), "which is not configured")
    await_warning(restart(node, ""), "add its seal stanza")
    file = tmp_path / "key"
    file.write_bytes(bytes.fromhex(key_named("first")))
    restart(node, static("second", previous_key_id="first", previous_key=f"file://{file}"))
    await_rewrap(node)
    key = base64.b64encode(bytes.fromhex(key_named("second"))).decode()
    restart(node, stanza("static", current_key_id="second", current_key=key))
    await_secret(cluster)


def test_transit_key_rotates_and_the_token_is_renewed(single, openbao):
    server = openbao.await_active()
    created = server.request("PUT", "auth/token/create", openbao.root_token, json={"period": "1h"})
    token = created.json()["auth"]["client_token"]
    cluster, node = single(transit(openbao, "rotated", token=token))
    await_that("a renewal", lambda: "last_renewal" in server.read("auth/token/lookup-self", token))
    write(openbao, "transit/keys/rotated/rotate")
    write(cluster, "sys/rotate/root")
    write(openbao, "transit/keys/rotated/config", min_decryption_version=2)
    restart(node)
    await_secret(cluster)


@pytest.mark.parametrize("kind", ["awskms", "gcpckms", "azurekeyvault"])
def test_cloud_seal_unseals_and_follows_a_rotation(kind, single, tmp_path):
    with getattr(key_services, kind)(tmp_path) as (seal, environment, rotate):
        cluster, node = single(seal, environment)
        archive = save(cluster)
        assert "rewrapped" not in node.log.read_text()
        rotate()
        await_rewrap(restart(node))
        restart(node)
        await_secret(cluster)
        assert restore(cluster, archive).status_code == 204


@pytest.mark.parametrize(
    "seal, reason",
    [
        (stanza("static", current_key_id="a", current_key="s3cret"), "must be 32 bytes"),
        (stanza("static", current_key_id="a", current_key="env://UNSET"), "UNSET is not set"),
        (static(previous_key_id="a"), "previous_key is required"),
        (static() + static("other"), "at most one enabled"),
        (stanza("transit", address="http://127.0.0.1:1", token="s3cret"), "mount_path is required"),
    ],
    ids=["short", "unset", "half", "two", "incomplete"],
)
def test_invalid_stanza_prevents_startup(seal, reason, fresh_cluster):
    node = configure(fresh_cluster(size=1, formed=False).nodes[0], seal)
    command = [program_of("holdfast"), "server", f"-config={node.config}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode and reason in done.stderr and "s3cret" not in done.stderr


def test_snapshot_of_another_seal_key_needs_force(single):
    (source, _), (cluster, node) = single(static("other")), single(static())
    assert restore(cluster, save(source)).status_code == 400
    await_secret(cluster)
    assert restore(cluster, save(source), "-force").status_code == 204
    await_warning(node, "which is not configured")
    restart(node, static("other"))
    cluster.root_token = source.root_token
    await_secret(cluster)


def test_restore_does_not_wait_for_a_member_that_is_down(single):
    cluster, leader = single(static())
    node = restart(cluster.node("absent"), static())
    body = {"leader_api_addr": leader.address, "non_voter": True}
    node.request("POST", JOIN, json=body).raise_for_status()
    await_secret(cluster)
    archive = save(cluster)
    node.kill()
    restart(leader)
    write(cluster, "kv/secret", value="later")
    answer = restore(cluster, archive)
    assert answer.ok, answer.text
    node.start()
    await_secret(cluster)


def test_own_snapshot_of_a_retired_key_is_rewrapped(single):
    cluster, node = single(static())
    archive = save(cluster)
    write(cluster, "kv/secret", value="later")
    both = static("second", previous_key_id="first", previous_key=key_named("first"))
    await_rewrap(restart(node, both))
    restart(node, static("second"))
    cluster.await_active()
    assert restore(cluster, archive).status_code == 400
    assert restore(cluster, archive, "-force").status_code == 204
    save(cluster)
    restart(node)
    await_secret(cluster)


@pytest.mark.parametrize("kind, shares", [("static", (0, 0)), ("transit", (3, 2))])
def test_snapshots_move_from_openbao_and_back(kind, shares, single, openbao):
    seal = static() if kind == "static" else transit(openbao)
    (theirs, other), (ours, node) = single(seal, shares=shares, kind="openbao"), single(seal)
    answer = restore(ours, save(theirs))
    assert answer.status_code == 204, answer.text
    root = ours.root_token = theirs.root_token
    await_secret(ours)
    body = {"secret_shares": 2, "secret_threshold": 2}
    answer = node.request("PUT", "sys/rotate/recovery/init", root, json=body)
    if theirs.keys:
        nonce = answer.json()["data"]["nonce"]
        answer = submit(node, theirs.keys[:2], "sys/rotate/recovery/update", root, nonce=nonce)
    write(ours, "kv/back", a=1)
    assert restore(theirs, save(ours)).status_code == 204
    theirs.await_everywhere("kv/back", {"a": 1})
    restart(other)
    write(theirs, "sys/seal")
    assert not submit(other, answer.json()["data"]["keys"]).json()["sealed"]


def test_automated_snapshot_loads_bootstraps_and_migrates(single, fresh_cluster, openbao, tmp_path):
    cluster, _ = single(transit(openbao))
    folder = tmp_path / "backups"
    folder.mkdir()
    place = {"storage_type": "local", "path_prefix": str(folder), "local_max_space": 1 << 30}
    write(cluster, f"{SNAPSHOT}-auto/config/often", interval="1s", retain=1000, **place)
    file = await_that("a snapshot", lambda: next(folder.glob("*.snap"), None))
    assert restore(cluster, file.read_bytes(), "-load").status_code == 200
    cluster.stop_all()

    copies = fresh_cluster(size=2, formed=False)
    copies.root_token = cluster.root_token
    bootstrapped, migrated = copies.nodes
    bootstrapped.start()
    assert "no such seal stanza" in restore(copies, file.read_bytes()).text
    restart(bootstrapped, transit(openbao))
    assert restore(copies, file.read_bytes()).status_code == 204
    plan = tmp_path / "migrate.hcl"
    plan.write_text(
        f'storage_source "snapshot" {{ path = "{file}" }}\n'
        f'storage_destination "raft" {{\npath = "{migrated.data}"\nnode_id = "node2"\n}}\n'
        f'cluster_addr = "https://{migrated.cluster_address}"\n'
    )
    subprocess.run([program_of("holdfast"), "operator", "migrate", f"-config={plan}"], check=True)
    restart(migrated, transit(openbao))
    await_secret(copies)


def test_ha_only_nodes_unseal_and_join(tmp_path):
    with (
        contextlib.closing(Postgres()) as database,
        running(SharedCluster(tmp_path, in_table(database.start()))) as cluster,
    ):
        del cluster.nodes[1]
        for node in cluster.nodes:
            configure(node, static()).start()
        initialize(cluster).await_voters(2)
        for node in cluster.nodes:
            restart(node)
        await_secret(cluster)


def test_cluster_migrates_between_seals_one_node_at_a_time(fresh_cluster, openbao):
    cluster = fill(fresh_cluster(formed=False).form(3, 2))
    old, keys = "", cluster.keys[:2]
    for new in [static(), transit(openbao), ""]:
        active, standbys = cluster.await_active(), cluster.standbys()
        for node in standbys:
            assert restart(node, new + disabled(old)).seal_status()["migration"]
            assert "migrate option not provided" in submit(node, keys).text
            for key in keys:
                Bao(node).run("operator", "unseal", "-migrate", key)
        await_secret(cluster)
        write(cluster, "sys/step-down")
        for node in standbys:
            await_that("the migration", lambda node=node: not node.seal_status()["migration"])
        write(cluster, "kv/secret", **SECRET)
        await_secret(cluster)
        active.stop()
        restart(active, new).unseal([] if new else keys)
        old = new
    await_secret(cluster)


@pytest.mark.parametrize("source, target", [("", "b"), ("a", "b"), ("a", "")])
def test_crash_at_any_step_of_a_migration_loses_nothing(source, target, single, openbao):
    """Kills the server at each request to the key service, fails the write of the
    transaction, then kills it later and later after the last request."""
    actions = []

    def forward(asked):
        path, token = asked.path.removeprefix("/v1/"), openbao.root_token
        answer = openbao.nodes[0].request("PUT", path, token, data=asked.body)
        if actions:
            actions.pop(0)()
        return answer.status_code, answer.content

    def begin(old, new):
        """Restarts with both seals, and returns whether a migration is pending."""

        def settled():
            status = node.seal_status()
            return (status["migration"] or not status["sealed"] or not new) and status

        restart(node, new + disabled(old))
        return await_that("the node to try both seals", settled)["migration"]

    def opens_with(seal):
        restart(node, seal)
        if submit(node, keys).json().get("sealed", True):
            return False
        await_secret(cluster)
        write(cluster, "kv/other", a=1)  # Persists the commit index.
        return True

    def kill_after(seconds):
        return lambda: threading.Timer(seconds, node.process.kill).start()

    def fail_writes():
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (0, 0))

    def crash(step, action):
        """Returns whether the migration took effect, and leaves it pending again."""
        actions[:] = [lambda: None] * step + [action]
        with contextlib.suppress(requests.RequestException):
            submit(node, keys, migrate=True)
        node.kill()
        actions.clear()
        # A logged transaction commits once the node is unsealed, even with the old seal.
        if opens_with(old) and begin(old, new):
            return False
        assert opens_with(new)
        assert begin(new, old)
        assert not submit(node, keys, migrate=True).json()["migration"]
        assert begin(old, new)
        return True

    with Double(forward) as proxy:
        proxy.server.handle_error = lambda *_: None  # Killed clients reset connections.
        options = {"address": proxy.address, "disable_renewal": True}
        old, new = (name and transit(openbao, name, **options) for name in (source, target))
        cluster, node = single(old)
        keys = cluster.keys[:2]
        assert begin(old, new)
        steps = next(n for n in range(30) if crash(n, lambda: node.process.kill()))
        assert steps >= 4
        crash(steps - 1, fail_writes)
        for seconds in (0.002, 0.005, 0.015, 0.05):
            crash(steps - 1, kill_after(seconds))


def test_save_fails_if_the_key_version_of_the_root_key_is_gone(single, openbao):
    cluster, node = single(transit(openbao, "trimmed"))
    save(cluster)
    # The check that follows the unseal may rewrap the root key between these two writes.
    for version in range(2, 5):
        write(openbao, "transit/keys/trimmed/rotate")
        write(openbao, "transit/keys/trimmed/config", min_decryption_version=version)
        status = node.request("GET", SNAPSHOT, cluster.root_token).status_code
        if status != 200:
            break
    assert status == 500
