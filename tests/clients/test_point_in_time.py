"""Continuous schedules, and snapshots of earlier moments."""

import hashlib
import io
import shutil
import tarfile
import threading
import time
from datetime import UTC, datetime

import pytest
import replicas
from clouds import S3, Azure, Google
from identities import Double
from replicas import post, read, refusal, restart
from runbooks import Runbook, holdfast
from test_keyring import wrong_clock  # noqa: F401
from waiting import await_that, relisting

pytestmark = pytest.mark.beyond_openbao("has no point-in-time recovery")

SNAPSHOT = "sys/storage/raft/snapshot"
CONFIG, STATUS = (f"{SNAPSHOT}-auto/{part}/main" for part in ("config", "status"))
CLI = ("operator", "raft", "snapshot")


def now():
    return datetime.now(UTC).isoformat()


def local(folder, space=1 << 30):
    return {"storage_type": "local", "path_prefix": str(folder), "local_max_space": space}


def fields(place):
    return [f"{key}={value}" for key, value in place.items()]


def status(cluster):
    return read(cluster, STATUS)["continuous"]


def await_windows(cluster, count=1):
    """Waits until the last of `count` windows is open and includes this moment."""
    moment = datetime.now(UTC)

    def suits():
        seen = status(cluster)
        assert (len(seen["windows"]), len(seen["gaps"])) == (count, count - 1), seen
        assert moment <= datetime.fromisoformat(seen["windows"][-1]["end"]), seen
        return seen

    return await_that(f"{count} windows", suits)


def archive(cluster, place, **settings):
    post(cluster, CONFIG, **{"continuous": True, "interval": "1h", **place, **settings})
    await_windows(cluster)


def fetch(cluster, code=200, **point):
    answer = cluster.living[-1].request("GET", SNAPSHOT, cluster.root_token, params=point)
    assert answer.status_code == code, answer.text
    return answer.content if code == 200 else answer.json()["errors"][0]


def write(cluster, value):
    """Returns a moment at which kv/a has this value."""
    post(cluster, "kv/a", value=value)
    return now()


def value_at(cluster, **point):
    """Reads kv/a from the snapshot of a point, by loading it."""
    node, token = cluster.await_active(), cluster.root_token
    loaded = node.request("POST", f"{SNAPSHOT}-load", token, data=fetch(cluster, **point))
    assert loaded.ok, loaded.text
    path = f"{SNAPSHOT}-load/{loaded.json()['data']['snapshot_id']}"
    await_that("the snapshot to load", lambda: node.read(path, token)["status"] == "ready")
    value = node.read(f"kv/a?read_snapshot_id={path.split('/')[-1]}", token)["value"]
    node.request("DELETE", path, token).raise_for_status()
    return value


@pytest.fixture
def place(request, tmp_path):
    if request.param == "local":
        yield local(tmp_path / "backups")
        return
    cloud = request.param(tmp_path / "cloud")
    try:
        yield cloud.start().place()
    finally:
        cloud.stop()


@pytest.mark.parametrize("place", ["local", S3], indirect=True)
def test_runbook_recovers_a_deleted_mount_across_a_leader_kill(fresh_cluster, place, tmp_path):
    cluster = fresh_cluster()
    cluster.mount_kv()
    leader, standby = cluster.await_active(), cluster.standbys()[0]
    runbook = Runbook(
        "point-in-time.md",
        tmp_path,
        BAO_ADDR=standby.address,
        BAO_TOKEN=cluster.root_token,
    )
    runbook.substitute(" local_max_space=50000000000", "")
    runbook.substitute("storage_type=local path_prefix=/mnt/backups", " ".join(fields(place)))
    assert "lag_seconds" in runbook.run("Turn it on")
    await_windows(cluster)
    # The leader dies before it archives these.
    for number in range(20):
        post(cluster, f"kv/{number}", value=number)
    leader.kill()
    cluster.await_active()
    moment = write(cluster, "last")
    time.sleep(1)
    standby.request("DELETE", "sys/mounts/kv", cluster.root_token).raise_for_status()
    runbook.substitute("-at=10m", f"-at={moment}")
    runbook.run("Recover an earlier state", code=4)  # `diff` finds a difference.
    runbook.run("Recover an earlier state", 1)
    cluster.await_everywhere("kv/a", {"value": "last"})
    assert len(read(cluster, "kv?list=true")["keys"]) == 21

    assert await_windows(cluster, 2)["gaps"][0]["reason"] == "a snapshot was restored"
    write(cluster, "newest")
    await_windows(cluster, 2)
    cluster.remove_data()
    rebuilt = fresh_cluster(1, formed=False).nodes[0].start()
    runbook.run("Recover after losing every node", BAO_ADDR=rebuilt.address)
    rebuilt.unseal(cluster.keys[:3])
    assert rebuilt.read("kv/a", cluster.root_token) == {"value": "newest"}
    assert not runbook.unrun


@pytest.mark.parametrize("place", ["local", S3, Google, Azure], indirect=True)
def test_retention_deletes_changes_with_their_snapshot(single, place, tmp_path):
    archive(single, place, interval="3s")
    first = write(single, 1)
    assert value_at(single, at=first) == 1

    def has_moved():
        write(single, 2)
        start = status(single)["windows"][0]["start"]
        return datetime.fromisoformat(first) < datetime.fromisoformat(start)

    await_that("the window to move", has_moved)
    post(single, CONFIG, continuous=True, interval="1h", **place)
    assert "outside the recoverable window: 20" in fetch(single, 400, at=first)
    assert value_at(single, at=write(single, 3)) == 3
    rebuild = (*CLI, "rebuild", tmp_path / "out", *fields(place))
    await_that("the files to go", lambda: holdfast(*rebuild, f"-at={first}", code=1))
    assert "at index" in holdfast(*rebuild)
    assert read(single, STATUS)["retention_error"] == ""


def test_window_survives_restarts_rotations_and_a_restore(single, tmp_path):
    archive(single, local(tmp_path / "backups"))
    node, moments = single.nodes[0], [write(single, 0)]
    index = node.request("GET", "sys/leader").json()["raft_applied_index"]
    restart(node, single.keys[:3])
    moments.append(write(single, 1))
    for path in ("sys/rotate", "sys/rotate/root"):
        post(single, path)
        moments.append(write(single, len(moments)))
    assert [value_at(single, at=moment) for moment in moments] == [0, 1, 2, 3]
    assert value_at(single, index=index) == 0
    await_windows(single)

    earlier, _, just_before = fetch(single, at=moments[0]), write(single, 3), now()
    with tarfile.open(fileobj=io.BytesIO(earlier)) as file:
        assert file.next().mtime == int(datetime.fromisoformat(moments[0]).timestamp())
    replicas.restore(single, earlier)
    assert read(single, "kv/a") == {"value": 0}
    gap = await_windows(single, 2)["gaps"][0]
    start, end = (datetime.fromisoformat(gap[name]) for name in ("start", "end"))
    assert ", and " in fetch(single, 400, at=(start + (end - start) / 2).isoformat())
    replicas.restore(single, fetch(single, at=just_before))
    assert read(single, "kv/a") == {"value": 3}


def test_moment_before_a_rekey_needs_force_like_its_snapshot(single, tmp_path):
    archive(single, local(tmp_path / "backups"))
    moment = write(single, 1)
    replicas.rekey(single)
    earlier = fetch(single, at=moment)
    answer = single.nodes[0].request("POST", SNAPSHOT, single.root_token, data=earlier)
    assert answer.status_code == 400 and "snapshot-force" in answer.text
    assert value_at(single, at=moment) == 1


def test_long_outage_leaves_a_gap_and_blocks_no_write(single, tmp_path):
    cloud, node = S3(tmp_path / "cloud").start(), single.nodes[0]
    try:
        archive(single, cloud.place())
        before = write(single, "before")
        await_windows(single)
        cloud.stop()
        during = write(single, "during")
        node.await_warning("the archive of changes is behind")
        cloud.start()
        assert value_at(single, at=await_windows(single) and during) == "during"

        cloud.stop()
        # The node keeps 64 MiB, and an upload that it is retrying can hold as much again.
        for _ in range(160):
            post(single, "kv/bulk", value="x" * 900_000)
        lost = write(single, "lost")
        cloud.start()
        assert "outage" in await_windows(single, 2)["gaps"][0]["reason"]
        assert "outside the recoverable window" in fetch(single, 400, at=lost)
        assert value_at(single, at=before) == "before"
        assert value_at(single, at=write(single, "after")) == "after"
        node.await_healthy()
        metrics = node.request("GET", "sys/metrics?format=prometheus", single.root_token).text
        assert 'continuous_gaps{snapshot_config_name="main"} 1' in metrics
        assert "continuous_lag_seconds{" in metrics and "continuous_window_start{" in metrics
    finally:
        cloud.stop()


def test_changes_stay_within_local_max_space_and_an_idle_cluster_adds_none(single, tmp_path):
    folder = tmp_path / "backups"

    @relisting
    def used():
        return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())

    archive(single, local(folder, 1_000_000))
    time.sleep(3)
    idle = used()
    time.sleep(3)
    assert used() == idle
    for _ in range(12):
        post(single, "kv/bulk", value="x" * 100_000)
    await_that("a refusal", lambda: "local_max_space" in status(single)["error"])
    assert used() <= 1_000_000


def test_changes_leave_room_for_every_snapshot(single, tmp_path):
    for number in range(10):
        post(single, f"kv/{number}", value="x" * 20_000)
    place = local(tmp_path / "backups", 1_200_000)
    archive(single, place, retain=3)
    while "local_max_space" not in status(single)["error"]:
        post(single, "kv/0", value="x" * 20_000)
        time.sleep(0.05)
    post(single, CONFIG, continuous=True, interval="1s", retain=3, **place)
    first = read(single, STATUS)["snapshots"][0]
    await_that("retention", lambda: first not in read(single, STATUS)["snapshots"], seconds=20)


def test_destination_that_hangs_warns_and_can_be_replaced(single, tmp_path):
    released = threading.Event()
    with Double(lambda _: (released.wait(), (503, b""))[1]) as silent:
        place = S3(tmp_path / "cloud").place() | {"aws_s3_endpoint": silent.host}
        post(single, CONFIG, continuous=True, interval="1h", **place)
        await_that("a lag", lambda: 2 < status(single)["lag_seconds"], seconds=15)
        archive(single, local(tmp_path / "backups"))
        released.set()


def test_rebuild_follows_a_new_prefix_and_never_takes_an_older_stream(single, tmp_path):
    place = local(tmp_path / "backups")
    archive(single, place)
    place["file_prefix"] = "new"
    post(single, CONFIG, continuous=True, interval="1h", **place)
    assert "file_prefix" in await_windows(single, 2)["gaps"][0]["reason"]
    replicas.restore(single, replicas.save(single))
    await_windows(single, 3)
    rebuild = (*CLI, "rebuild", tmp_path / "out", *fields(place))
    holdfast(*rebuild)
    max(tmp_path.glob("backups/new-*/*.base")).unlink()
    assert "lacks its snapshot" in holdfast(*rebuild, code=1)


def test_clock_that_was_ahead_hides_no_later_write(single, wrong_clock, tmp_path):  # noqa: F811
    node = single.nodes[0]
    archive(single, local(tmp_path / "backups"))
    before = write(single, "before")
    node.environment = wrong_clock(600)
    restart(node, single.keys[:3])
    write(single, "ahead")
    node.environment = None
    restart(node, single.keys[:3])
    assert "clock went back" in await_windows(single, 2)["gaps"][0]["reason"]
    assert value_at(single, at=write(single, "after")) == "after"
    assert value_at(single, at=before) == "before"


def test_damaged_batches_are_named(single, fresh_cluster, tmp_path):
    folder, other = tmp_path / "backups", fresh_cluster(1)
    archive(other, local(tmp_path / "other"))
    archive(single, local(folder))
    moments = [(write(single, value), await_windows(single))[0] for value in range(4)]
    single.nodes[0].stop()
    pristine = shutil.copytree(folder, tmp_path / "pristine")
    *_, before, victim, following, _ = sorted(folder.glob("*/*.batch"))
    content = victim.read_bytes()

    def forged():
        body = content[:-65] + bytes([content[-65] ^ 1])
        return body + hashlib.sha256(body).digest() + content[-32:]

    rebuild = (*CLI, "rebuild", tmp_path / "out", *fields(local(folder)))
    for replacement, flaw in [
        (None, "are missing"),
        (content[:40] + b"?" + content[41:], "was altered"),
        (content[:-100], "truncated"),
        (following.read_bytes(), "out of order"),
        (next((tmp_path / "other").glob("*/*.batch")).read_bytes(), "foreign"),
    ]:
        victim.unlink(missing_ok=True)
        if replacement:
            victim.write_bytes(replacement)
        error = holdfast(*rebuild, code=1)
        assert flaw in error and victim.name in error, error
        assert not (tmp_path / "out").exists()
    holdfast(*rebuild, f"-index={int(before.name[:20])}")

    victim.write_bytes(forged())
    restart(single.nodes[0], single.keys[:3])
    error = fetch(single, 500, at=moments[-1])
    assert victim.name in error and "this cluster did not write it" in error
    shutil.copytree(pristine, folder, dirs_exist_ok=True)
    assert value_at(single, at=moments[-1]) == 3


def test_writes_that_a_rolled_back_node_lost_stay_recoverable(single, tmp_path):
    node = single.nodes[0]
    archive(single, local(tmp_path / "backups"))
    node.stop()
    shutil.copytree(node.data, tmp_path / "image")
    restart(node, single.keys[:3])
    lost = write(single, "lost")
    await_windows(single)
    node.kill()
    shutil.rmtree(node.data)
    shutil.copytree(tmp_path / "image", node.data)
    restart(node, single.keys[:3])
    for value in range(10):
        write(single, value)
    assert "lost changes" in await_windows(single, 2)["gaps"][0]["reason"]
    assert (value_at(single, at=lost), value_at(single, at=now())) == ("lost", 9)


def test_bad_requests_say_what_is_wrong(single, tmp_path):
    assert "continuous=true" in fetch(single, 400, at=now())
    archive(single, local(tmp_path / "backups"))
    assert read(single, CONFIG)["continuous"] is True
    for point, text in [
        ({"at": "yesterday"}, "RFC 3339"),
        ({"at": ""}, "RFC 3339"),
        ({"index": "-1"}, "non-negative"),
        ({"at": now(), "index": 1}, "not both"),
        ({"at": "9999-01-01T00:00:00Z"}, "outside the recoverable window"),
        ({"at": "1960-01-01T00:00:00Z"}, "outside the recoverable window"),
        ({"index": 1 << 63}, "outside the recoverable window"),
        ({"format": "zip"}, "format must be"),
    ]:
        assert text in fetch(single, 400, **point)
    assert single.nodes[0].request("GET", SNAPSHOT, "none", params={"at": now()}).status_code == 403
    second = {"continuous": True, "interval": 60, **local(tmp_path)}
    assert "already set for main" in refusal(single, CONFIG + "2", **second)
    post(single, CONFIG, interval="1h", **local(tmp_path / "backups"))
    missed = write(single, 1)
    post(single, CONFIG, continuous=True, interval="1h", **local(tmp_path / "backups"))
    await_windows(single, 2)
    assert "outside" in fetch(single, 400, at=missed)


@pytest.mark.parametrize("flag", ["-at=2026-01-01T00:00:00+01:00", "-index=1", "-format=vault"])
def test_cli_notices_a_server_that_ignores_the_parameter(flag, tmp_path):
    with Double(lambda _: (200, {"an": "ordinary snapshot"})) as older:
        error = holdfast(*CLI, "save", flag, tmp_path / "out", node=older, code=1)
    assert "upgrade the server" in error and not (tmp_path / "out").exists()
