"""A system clock that is days ahead for some seconds, or was so for longer."""

import subprocess
import time
from datetime import UTC, datetime

import pytest
import replicas
from outside import World, health, metrics
from replicas import post, read
from servers import REPOSITORY
from test_point_in_time import archive, await_windows, local, status, value_at, write
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("follows every step of the clock")
DAYS = 10 * 24 * 3600


@pytest.fixture
def clock_of(tmp_path):
    """Gives a stopped node a clock, and returns the function that sets its error in seconds."""
    library, source = tmp_path / "clock.so", REPOSITORY / "jepsen/src/run/testbed/clock.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)

    def attach(node):
        file = node.directory / "clock"
        file.write_bytes(bytes(8))
        node.environment = {"LD_PRELOAD": str(library), "JEPSEN_CLOCK": str(file)}

        def shift(seconds):
            with file.open("r+b") as opened:
                opened.write(seconds.to_bytes(8, "little", signed=True))

        return shift

    return attach


def assert_undamaged(world, serial):
    assert world.is_revoked(serial) and world.crl().last_update_utc <= datetime.now(UTC)
    world.static_role("5s")
    password = world.password()
    await_that("a rotation", lambda: world.password() != password, seconds=30)


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_brief_jump_damages_nothing(fresh_cluster, database, clock_of, tmp_path, restarts):
    cluster = fresh_cluster(formed=False)
    shifts = {node: clock_of(node) for node in cluster.nodes}
    cluster.form(1, 1).mount_kv()
    world = World(cluster, database, f"jump{restarts}")
    archive(cluster, local(tmp_path / "backups"))
    leader, moment = cluster.await_active(), write(cluster, "before")
    serial, (_, account) = world.revoke(), world.account()
    policy = 'path "kv/*" { capabilities = ["read"] }'
    post(cluster, "sys/policies/acl/brief", policy=policy, ttl="1h")
    token = post(cluster, "auth/token/create", policies=["brief"])["auth"]["client_token"]
    shifts[leader](DAYS)
    if restarts:
        replicas.restart(leader, cluster.keys)
        path = "sys/storage/raft/transfer-leader"
        transfer = lambda: leader.request(
            "POST", path, cluster.root_token, json={"server_id": leader.name}
        )
        await_that("the transfer", lambda: transfer().ok and cluster.await_active() is leader)
    skew = lambda node: round(node.request("GET", "sys/health").json()["clock_skew_ms"] / 60_000)
    await_that("the skew", lambda: [skew(leader), skew(cluster.standbys()[0])] == [14400, -14400])
    leader.await_warning("system clock differs")
    assert leader.request("GET", "kv/a", token).ok
    post(cluster, "pki/tidy", (202,), tidy_revoked_certs=True, safety_buffer="1s")
    world.revoke()
    world.crl()
    during = write(cluster, "during")
    time.sleep(4)
    shifts[leader](0)
    leader.await_healthy()
    assert_undamaged(world, serial)
    assert database.admits(*account)
    await_windows(cluster)
    assert [value_at(cluster, at=it) for it in (moment, during)] == ["before", "during"]


def test_clock_that_is_corrected_after_the_boot_counts_at_once(world, clock_of):
    cluster, node = world.cluster, world.cluster.nodes[0]
    shift = clock_of(node)
    for error, unseals_first in [(DAYS, False), (-DAYS, False), (3600, True)]:
        node.stop()
        shift(error)
        node.start()
        node.unseal(cluster.keys) if unseals_first else time.sleep(1.5)
        shift(0)
        node.unseal(cluster.keys)
        created = post(cluster, "transit/keys/app/rotate")["data"]
        assert abs(created["keys"][str(created["latest_version"])] - time.time()) < 60


def test_times_that_a_wrong_clock_stored_do_not_stop_the_work(world, clock_of, tmp_path):
    cluster, node = world.cluster, world.cluster.nodes[0]
    archive(cluster, local(tmp_path / "backups"))
    moment, serial, shift = write(cluster, "before"), world.revoke(), clock_of(node)
    await_windows(cluster)
    password = world.password()
    shift(DAYS)
    replicas.restart(node, cluster.keys)
    await_that("a rotation", lambda: world.password() != password)
    await_that("a snapshot", lambda: len(list(tmp_path.glob("backups/*.snap"))) == 2)
    assert datetime.now(UTC) < world.crl().last_update_utc
    shift(0)
    replicas.restart(node, cluster.keys)
    assert_undamaged(world, serial)
    await_windows(cluster, 2)
    first, second = status(cluster)["windows"]
    assert datetime.fromisoformat(first["end"]) <= datetime.fromisoformat(second["start"])
    assert value_at(cluster, at=moment) == "before" and health(cluster)["clock_skew_ms"] == 0

    issuer = read(cluster, "pki/issuer/default")["issuer_id"]
    seen = {
        key.partition("{")[0]: value for key, value in metrics(cluster).items() if issuer in key
    }
    assert int(seen["holdfast_pki_crl_expiry_time"]) == world.crl().next_update_utc.timestamp()
    assert 699 < (seen["holdfast_pki_issuer_expiry_time"] - time.time()) / 3600 < 700
