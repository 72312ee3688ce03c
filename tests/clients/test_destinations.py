"""A destination that is shared with copies of the cluster, loses files, or stalls."""

import json
import os
import shutil
import threading
import time
from datetime import datetime
from pathlib import Path

import boto3
import pytest
import replicas
import requests
from clouds import S3, EncryptingS3
from identities import Double
from outside import CLI, SNAPSHOT, image, send, unseal
from replicas import DR, post, read, refusal, replicate, save
from runbooks import holdfast
from test_point_in_time import (
    CONFIG,
    STATUS,
    archive,
    await_windows,
    fetch,
    fields,
    local,
    now,
    status,
    value_at,
    write,
)
from waiting import await_that, relisting

pytestmark = pytest.mark.beyond_openbao("has no snapshot schedules")
ADOPT = f"{SNAPSHOT}-auto/adopt/main"


def listed(cluster, field="snapshots"):
    return {it["url"].rpartition("/")[2] for it in read(cluster, STATUS)[field]}


def await_snapshots(cluster, count):
    """Waits for so many further snapshots, and the retention after all but the last."""
    seen = {read(cluster, STATUS)["snapshot_url"]}
    await_that(
        "snapshots", lambda: seen.add(read(cluster, STATUS)["snapshot_url"]) or count < len(seen)
    )


def await_archived(cluster):
    moment = datetime.fromisoformat(now())
    ends = lambda: [datetime.fromisoformat(it["end"]) for it in status(cluster)["windows"]]
    await_that(
        "this moment to be recoverable",
        lambda: moment <= ends()[-1] and not status(cluster)["error"],
    )


def rebuild(tmp_path, place, *flags, code=0):
    return holdfast(*CLI, "rebuild", tmp_path / "out", *fields(place), *flags, code=code)


def rebuilt_value(cluster, tmp_path, place, *flags):
    rebuild(tmp_path, place, *flags)
    send(cluster, (tmp_path / "out").read_bytes(), force=True)
    return read(cluster, "kv/a")["value"]


def test_rebuild_asks_which_cluster_is_meant_until_one_adopts_the_other(
    single, fresh_cluster, tmp_path
):
    place, copy = local(tmp_path / "backups"), fresh_cluster(1, formed=False)
    archive(single, place)
    early, snapshot = write(single, "old"), save(single)
    write(single, "production")
    await_archived(single)
    copy.nodes[0].start()
    send(copy, snapshot)
    unseal(copy, single)
    await_archived(copy)
    late = write(copy, "drill")
    for cluster in (single, copy):
        post(cluster, "kv/b", value=1)
        await_archived(cluster)
    streams = [status(it)["stream"] for it in (single, copy)]
    for flags in ([], [f"-at={late}"], ["-index=20"]):
        error = rebuild(tmp_path, place, *flags, code=1)
        assert "several clusters" in error and all(it in error for it in streams)
    assert "write -at" in rebuild(tmp_path, place, f"at={early}", code=1)
    single.stop_all()
    post(copy, ADOPT, force=True)
    post(copy, "sys/storage/raft/drill", enabled=True)
    assert rebuilt_value(copy, tmp_path, place) == "drill"
    assert "several streams" in rebuild(tmp_path, place, f"-at={late}", code=1)
    assert rebuilt_value(copy, tmp_path, place, f"-stream={streams[0]}") == "production"
    assert rebuilt_value(copy, tmp_path, place, f"-at={early}") == "old"


@pytest.mark.parametrize("continuous", [True, False])
def test_copy_of_the_volume_deletes_only_what_it_wrote(single, fresh_cluster, tmp_path, continuous):
    folder = tmp_path / "backups"
    schedule = {"continuous": continuous, "retain": 2, **local(folder)}
    post(single, CONFIG, interval="1h", **schedule)
    await_that("a snapshot", lambda: listed(single))
    copy, moment = image(single, fresh_cluster(1, formed=False)), write(single, "production")
    if continuous:
        await_archived(single)
    files = set(folder.rglob("*"))
    copy.nodes[0].start()
    unseal(copy, single)
    post(copy, CONFIG, interval="1s", **schedule)
    await_snapshots(copy, 6)
    assert files <= set(folder.rglob("*"))
    assert read(copy, STATUS)["branch"] != read(single, STATUS)["branch"]
    copy.nodes[0].await_warning("may be a copy")
    if continuous:
        assert value_at(single, at=moment) == "production"
        write(single, "still running")
        await_windows(single)
        assert "another cluster may still use" in refusal(copy, ADOPT)
    single.nodes[0].await_healthy()

    single.stop_all()
    assert "only fields" in refusal(copy, ADOPT, **{"dry-run": True})
    planned = post(copy, ADOPT, dry_run=True, force=continuous)["data"]
    assert {f"file://{it}" for it in files if it.parent == folder} == set(planned["adopted"])
    await_snapshots(copy, 2)
    assert files <= set(folder.rglob("*"))
    post(copy, ADOPT, force=continuous)
    await_that("retention", lambda: not files & set(folder.rglob("*")))
    copy.nodes[0].await_healthy()


def test_copy_from_before_any_schedule_has_its_own_history(single, fresh_cluster, tmp_path):
    copy, place = image(single, fresh_cluster(1, formed=False)), local(tmp_path / "backups")
    copy.nodes[0].start()
    unseal(copy, single)
    for writes, cluster in ((0, single), (40, copy)):
        for _ in range(writes):
            write(cluster, "copy")
        post(cluster, CONFIG, interval="1h", continuous=True, **place)
        await_that("a snapshot", lambda cluster=cluster: listed(cluster))
    assert "several clusters" in rebuild(tmp_path, place, code=1)


def test_cluster_whose_files_are_adopted_by_force_notices(single, fresh_cluster, tmp_path):
    place, other = local(tmp_path / "backups"), fresh_cluster(1)
    for cluster in (single, other):
        archive(cluster, place)
    post(other, ADOPT, force=True)
    write(single, "still running")
    single.nodes[0].await_warning("may be a copy")
    await_windows(single, 2)
    assert "several clusters" in rebuild(tmp_path, place, code=1)


def test_copy_has_none_of_the_moments_after_it_parted(single, fresh_cluster, tmp_path):
    archive(single, local(tmp_path / "backups"))
    shared = write(single, "shared")
    await_archived(single)
    copy = image(single, fresh_cluster(1, formed=False), "drill = true")
    replicas.restart(copy.nodes[0], single.keys[:3])
    copy.root_token, config = single.root_token, copy.nodes[0].config
    parted = write(copy, "copy")
    write(single, "original")
    await_archived(single)
    config.write_text(config.read_text().replace("drill = true", ""))
    replicas.restart(copy.nodes[0], single.keys[:3])
    copy.await_active()
    replicas.post(copy, "sys/storage/raft/drill", enabled=False)
    await_windows(copy, 2)
    assert value_at(copy, at=shared) == "shared" and "outside" in fetch(copy, 400, at=parted)


def test_old_image_whose_stream_is_deleted_begins_a_branch(single, tmp_path):
    node, folder = single.nodes[0], tmp_path / "backups"
    archive(single, local(folder))
    first = status(single)["stream"]
    node.stop()
    shutil.copytree(node.data, tmp_path / "image")
    replicas.restart(node, single.keys[:3])
    for number in range(20):
        write(single, number)
    send(single, save(single))
    await_windows(single, 2)
    node.stop()
    shutil.rmtree(folder / first)
    for entry in node.data.iterdir():
        (shutil.rmtree if entry.is_dir() else os.unlink)(entry)
    shutil.copytree(tmp_path / "image", node.data, dirs_exist_ok=True)
    replicas.restart(node, single.keys[:3])
    node.await_warning("may be a copy")
    await_archived(single)
    assert "several clusters" in rebuild(tmp_path, local(folder), code=1)


def test_restore_of_an_earlier_record_begins_no_branch(single, tmp_path):
    place = local(tmp_path / "backups")
    archive(single, place)
    branch, snapshot = read(single, STATUS)["branch"], save(single)
    replicas.restart(single.nodes[0], single.keys[:3])
    await_archived(single)
    post(single, CONFIG, interval="1h", **place)
    send(single, snapshot)
    await_archived(single)
    assert read(single, STATUS)["branch"] == branch


def test_hung_folder_blocks_one_check_and_a_slow_one_reports_its_last(single, tmp_path):
    folder, node = tmp_path / "backups", single.nodes[0]
    post(single, CONFIG, interval="1h", **local(folder))
    (name,) = await_that("a snapshot", lambda: listed(single))
    (folder / name).unlink()
    os.mkfifo(folder / name)
    for _ in range(2):
        assert "takes over 5s" in str(read(single, STATUS))
    threads = Path(f"/proc/{node.process.pid}/task")
    waits = relisting(lambda: [it.read_text() for it in threads.glob("*/wchan")])()
    assert sum("fifo" in it or "partner" in it for it in waits) == 1
    os.close(os.open(folder / name, os.O_WRONLY))
    assert listed(single) == {name}


def test_restart_and_the_move_of_one_member_begin_no_branch(fresh_cluster, tmp_path):
    cluster = fresh_cluster()
    archive(cluster, local(tmp_path / "backups"))
    branch = read(cluster, STATUS)["branch"]
    for node in cluster.nodes:
        node.stop()
        shutil.copytree(node.data.rename(node.directory / "old"), node.data)
        replicas.restart(node, cluster.keys[:3])
        await_archived(cluster)
        time.sleep(1)
    cluster.stop_all()
    for node in cluster.nodes:
        node.start()
    for node in cluster.nodes:
        node.request("PUT", "sys/unseal", json={"key": cluster.keys[0]})
    for node in cluster.nodes:
        for key in cluster.keys[1:3]:
            node.request("PUT", "sys/unseal", json={"key": key})
    await_windows(cluster)
    assert read(cluster, STATUS)["branch"] == branch

    survivor = cluster.await_active()
    cluster.stop_all()
    (survivor.data / "raft").mkdir(exist_ok=True)
    peers = [{"id": survivor.name, "address": survivor.cluster_address}]
    (survivor.data / "raft" / "peers.json").write_text(json.dumps(peers))
    survivor.start().unseal(cluster.keys[:3])
    survivor.await_warning("may be a copy")
    await_windows(cluster, 2)
    post(cluster, ADOPT)
    survivor.await_healthy()


def test_second_writer_of_a_stream_ends_it_for_both(single, tmp_path):
    folder = tmp_path / "backups"
    archive(single, local(folder))
    before, (mark,) = write(single, "before"), folder.glob("*/writer")
    await_archived(single)
    mark.write_text("an exact copy's")
    write(single, "after")
    assert "new branch" in await_windows(single, 2)["gaps"][0]["reason"]
    assert mark.read_text() != "an exact copy's" and value_at(single, at=before) == "before"
    single.nodes[0].await_warning("may be a copy")


def test_time_as_a_secondary_is_a_gap(single, fresh_cluster, tmp_path):
    east, west = single, fresh_cluster(1)
    token = replicate(east, west)
    archive(east, local(tmp_path / "backups"))
    write(east, "east")
    post(east, DR + "primary/demote")
    post(west, DR + "secondary/promote", dr_operation_token=token)
    activation = replicas.activation(west, "east")
    post(east, DR + "secondary/update-primary", dr_operation_token=token, token=activation)
    replicas.await_sync(west, east)
    east.nodes[0].stop()
    during = write(west, "west")
    replicas.restart(east.nodes[0], east.keys[:3])
    replicas.await_sync(west, east)
    post(west, DR + "primary/demote")
    post(east, DR + "secondary/promote", dr_operation_token=token)
    await_archived(east)
    assert "outside the recoverable window" in fetch(east, 400, at=during)
    assert "DR secondary" in status(east)["gaps"][0]["reason"]
    assert value_at(east, at=status(east)["windows"][0]["end"]) == "east"
    assert value_at(east, at=now()) == "west"


def assert_windows_recover(cluster):
    for window in status(cluster)["windows"]:
        for edge in ("start", "end"):
            fetch(cluster, at=window[edge])
            fetch(cluster, index=window[f"{edge}_index"])


def test_status_reports_what_the_destination_has(single, tmp_path):
    folder = tmp_path / "backups"
    archive(single, local(folder))
    first = write(single, "first")
    await_archived(single)
    write(single, "second")
    await_archived(single)

    folder.rename(tmp_path / "mounted")
    unmounted = write(single, "unmounted")
    assert read(single, STATUS)["missing_snapshots"]
    await_archived(single)
    folder.rename(tmp_path / "beneath")
    (tmp_path / "mounted").rename(folder)
    assert_windows_recover(single)
    write(single, "mounted")
    assert "lost files" in await_windows(single, 2)["gaps"][0]["reason"]
    assert_windows_recover(single)
    assert value_at(single, at=first) == "first" and "missing" in fetch(single, 500, at=unmounted)

    min(folder.glob("*.snap")).unlink()
    (window,) = status(single)["windows"]
    assert datetime.fromisoformat(first) < datetime.fromisoformat(window["start"])
    assert listed(single) == {it.name for it in folder.glob("*.snap")}
    assert rebuilt_value(single, tmp_path, local(folder)) == "mounted"


class Gateway(Double):
    """Passes requests on to a bucket, unless `intercept` returns a response."""

    def __init__(self, cloud):
        self.intercept = lambda _: None
        super().__init__(lambda asked: self.intercept(asked) or self.forward(cloud, asked))

    @staticmethod
    def forward(cloud, asked):
        url, headers = cloud.address + asked.path, {"accept-encoding": "identity", **asked.headers}
        answer = requests.request(
            asked.method, url, params=asked.query, headers=headers, data=asked.body
        )
        kept = ("ETag", "Last-Modified", "Content-Range")
        return (
            answer.status_code,
            answer.content,
            {it: answer.headers[it] for it in kept if it in answer.headers},
        )


@pytest.fixture
def bucket(tmp_path):
    cloud = S3(tmp_path / "cloud").start()
    try:
        with Gateway(cloud) as gateway:
            gateway.cloud = cloud
            gateway.place = cloud.place() | {"aws_s3_endpoint": gateway.host}
            yield gateway
    finally:
        cloud.stop()


def test_files_in_cold_storage_do_not_block_a_newer_state(single, bucket, tmp_path):
    archive(single, bucket.place)
    write(single, "old")
    replicas.restore(single, save(single))
    await_windows(single, 2)
    write(single, "older base")
    await_archived(single)
    cold = {
        it.path for it in bucket.asked if it.method in ("PUT", "POST") and "writer" not in it.path
    }
    write(single, "between")
    post(single, CONFIG, continuous=True, interval="1s", retain=99, **bucket.place)
    await_snapshots(single, 2)
    post(single, CONFIG, continuous=True, interval="1h", retain=99, **bucket.place)
    write(single, "new")
    await_archived(single)
    archived = (403, b"<Error><Code>InvalidObjectState</Code></Error>")
    bucket.intercept = lambda it: it.method == "GET" and it.path in cold and archived
    assert len(status(single)["windows"]) == 1
    assert_windows_recover(single)
    post(single, "sys/storage/raft/drill", enabled=True)
    bucket.asked.clear()
    assert rebuilt_value(single, tmp_path, bucket.place) == "new"
    assert not cold & {it.path for it in bucket.asked}


DENIED = (403, b"<Error><Code>AccessDenied</Code></Error>")


def is_read(asked):
    return asked.method in ("GET", "HEAD") and "list-type" not in asked.query


def await_several(cluster, bucket, continuous):
    """Leaves three snapshots or more, and no further one due."""
    schedule = {"continuous": continuous, "retain": 99, **bucket.place}
    post(cluster, CONFIG, interval="1s", **schedule)
    await_snapshots(cluster, 3)
    post(cluster, CONFIG, interval="1h", **schedule)
    await_that("the last snapshot", lambda: not read(cluster, STATUS)["in_progress"])


@pytest.mark.parametrize("continuous", [False, True])
def test_status_downloads_no_snapshot_and_a_revoked_key_loses_none(single, bucket, continuous):
    await_several(single, bucket, continuous)
    bucket.asked.clear()
    before = read(single, STATUS)
    reads = [it for it in bucket.asked if it.method == "GET" and it.path.endswith(".snap")]
    assert {it.headers.get("range") for it in reads} == ({"bytes=0-0"} if continuous else set())

    bucket.intercept = lambda _: (403, b"<Error><Code>InvalidAccessKeyId</Code></Error>")
    after = read(single, STATUS)
    assert after["snapshots"] == before["snapshots"] and not after["missing_snapshots"]
    assert "permission denied" in after["destination_error"]
    assert not continuous or after["continuous"]["windows"]


def test_retention_goes_on_beside_a_snapshot_that_gives_an_error(single, bucket):
    await_several(single, bucket, continuous=False)
    early = listed(single)
    bad = max(early)
    bucket.intercept = lambda it: is_read(it) and it.path.endswith(bad) and (400, b"")
    assert listed(single) == early and bad in read(single, STATUS)["destination_error"]
    post(single, CONFIG, interval="1s", retain=2, **bucket.place)
    await_that("retention", lambda: not listed(single) & early)


def test_foreign_object_with_an_invalid_name_stops_nothing(fresh_cluster, tmp_path):
    cloud, cluster = EncryptingS3(tmp_path / "cloud").start(), fresh_cluster(1)
    try:
        for name in ("/old.snap", "/a/b", "vault-snapshot-1//x"):
            cloud.client.put_object(Bucket=cloud.bucket, Key=f"of/holdfast/{name}", Body=b"")
        cluster.mount_kv()
        archive(cluster, cloud.place())
        inside = f"of/holdfast/{status(cluster)['stream']}//x"
        cloud.client.put_object(Bucket=cloud.bucket, Key=inside, Body=b"")
        write(cluster, "kept")
        await_archived(cluster)
        assert post(cluster, ADOPT, dry_run=True)["data"]["adopted"] == []
        assert rebuilt_value(cluster, tmp_path, cloud.place()) == "kept"
    finally:
        cloud.stop()


def folders(bucket):
    """The streams that the cluster has tried to write to."""
    paths = (it.path for it in bucket.asked if it.method == "PUT")
    return {it.partition(".changes/")[0] for it in paths if ".changes/" in it}


def test_bucket_that_only_takes_writes_gets_one_stream(single, bucket, tmp_path):
    is_delete = lambda it: it.method == "DELETE" or "delete" in it.query
    bucket.intercept = lambda it: (is_read(it) or is_delete(it)) and DENIED
    post(single, CONFIG, interval="1h", continuous=True, **bucket.place)
    await_that("a snapshot", lambda: listed(single) or 1 < len(folders(bucket)))
    assert len(folders(bucket)) == 1
    for value in ("before", "after"):
        moment = datetime.fromisoformat(write(single, value))
        ends = lambda: [datetime.fromisoformat(it["end"]) for it in status(single)["windows"]]
        await_that("the batch", lambda moment=moment, ends=ends: moment <= ends()[-1])
        found = read(single, STATUS)
        replicas.restart(single.nodes[0], single.keys[:3])
    assert "not verified" in found["last_snapshot_error"] and found["consecutive_errors"]
    assert "unverified" in found["continuous"]["error"] and len(folders(bucket)) == 1
    bucket.intercept = lambda _: None
    assert rebuilt_value(single, tmp_path, bucket.place) == "after"


def test_unverified_snapshots_displace_no_verified_one(single, bucket):
    await_several(single, bucket, continuous=False)
    verified = set(sorted(listed(single))[-2:])
    bucket.intercept = lambda it: is_read(it) and DENIED
    post(single, CONFIG, interval="1s", retain=2, **bucket.place)
    is_delete = lambda it: it.method == "DELETE" or "delete" in it.query
    bucket.asked.clear()
    await_that("retention", lambda: 4 <= sum(map(is_delete, bucket.asked)))
    assert verified <= listed(single)


def test_snapshot_whose_download_breaks_off_is_kept(single, bucket):
    def cut(asked):
        if asked.method == "GET" and asked.path.endswith(".snap"):
            code, body, headers = bucket.forward(bucket.cloud, asked)
            return code, body[:100], headers | {"Content-Length": len(body), "Connection": "close"}

    bucket.intercept = cut
    post(single, CONFIG, interval="1h", **bucket.place)
    await_that("an attempt", lambda: read(single, STATUS)["last_snapshot_error"])
    assert "not verified" in read(single, STATUS)["last_snapshot_error"] and listed(single)


def test_second_writer_is_noticed_in_a_bucket_that_refuses_reads(single, bucket):
    bucket.intercept = lambda it: is_read(it) and DENIED
    post(single, CONFIG, interval="1h", continuous=True, **bucket.place)
    stream = await_that("the stream", lambda: status(single)["stream"])
    keys = {it: bucket.place[it] for it in ("aws_access_key_id", "aws_secret_access_key")}
    client = boto3.client("s3", "us-east-1", endpoint_url=bucket.cloud.address, **keys)
    key = f"of/holdfast/{stream}/writer-00000001-0-other"
    client.put_object(Bucket=bucket.cloud.bucket, Key=key, Body=b"")
    write(single, "later")
    await_that("another stream", lambda: 1 < len(folders(bucket)))


def test_no_batch_is_written_while_the_writers_mark_gives_an_error(single, bucket):
    archive(single, bucket.place)
    await_archived(single)
    bucket.intercept = lambda it: is_read(it) and it.path.endswith("writer") and (400, b"")
    await_that("the error", lambda: write(single, "first") and status(single)["error"], 20)
    bucket.asked.clear()
    write(single, "second")
    await_that("retries", lambda: 4 <= sum(it.path.endswith("writer") for it in bucket.asked))
    assert not any(it.method == "PUT" for it in bucket.asked)
    bucket.intercept = lambda _: None
    await_archived(single)


def test_stream_that_fails_to_open_keeps_its_folder(single, bucket):
    is_delete = lambda it: it.method == "DELETE" or "delete" in it.query
    bucket.intercept = lambda it: is_read(it) and (404, b"") or is_delete(it) and DENIED
    post(single, CONFIG, interval="1h", continuous=True, **bucket.place)
    batches = lambda: [it for it in bucket.asked if it.method == "PUT" and ".batch" in it.path]
    await_that("three attempts", lambda: 3 <= len(batches()))
    # Deletes stay refused: an attempt that manages to remove its files is free to use a new folder.
    bucket.intercept = lambda it: is_delete(it) and DENIED
    await_that("the stream", lambda: status(single)["stream"])
    assert len(folders(bucket)) == 1


def test_snapshot_that_is_newer_than_the_last_batch_is_the_newest_state(single, tmp_path):
    folder = tmp_path / "backups"
    archive(single, local(folder))
    batches = set(folder.glob("*/*.batch"))
    write(single, "newer")
    post(single, CONFIG, continuous=True, interval="1s", retain=99, **local(folder))
    await_snapshots(single, 2)
    post(single, "sys/storage/raft/drill", enabled=True)
    time.sleep(1)
    for batch in set(folder.glob("*/*.batch")) - batches:
        batch.unlink()
    assert rebuilt_value(single, tmp_path, local(folder)) == "newer"
    max(folder.glob("*/*.base")).write_bytes(b"damaged")
    assert "are missing" in rebuild(tmp_path, local(folder), code=1)


def test_snapshot_of_an_idle_cluster_is_rebuilt_before_the_next_batch(single, tmp_path):
    folder = tmp_path / "backups"
    write(single, "newer")
    archive(single, local(folder), interval="5s", retain=99)
    await_snapshots(single, 1)
    indexes = lambda suffix: {int(it.name[:20]) for it in folder.glob(f"*/[0-9]*{suffix}")}
    # Such a snapshot has the index of the batch before it, but a later time.
    idle = lambda: set(sorted(indexes(".base"))[1:]) & indexes(".batch")
    await_that("a snapshot of the idle cluster", idle)
    post(single, "sys/storage/raft/drill", enabled=True)
    time.sleep(1)
    index = max(idle())
    for file in folder.glob("*/[0-9]*"):
        if int(file.name[:20]) != index:
            file.unlink()
    for flags in [(), (f"-index={index}",)]:
        assert rebuilt_value(single, tmp_path, local(folder), *flags) == "newer"


def test_stalled_upload_is_reported_and_retried_within_seconds(single, bucket):
    archive(single, bucket.place)
    released = threading.Event()

    def stall_once(asked):
        if asked.method == "PUT":
            bucket.intercept = lambda _: None
            released.wait()

    bucket.intercept = stall_once
    moment = write(single, "stalled")
    try:
        await_that("an error", lambda: "slow" in status(single)["error"], seconds=30)
        await_archived(single)
    finally:
        released.set()
    assert value_at(single, at=moment) == "stalled" and len(status(single)["windows"]) == 1


def test_shared_folder_of_the_documented_size_outlasts_failovers_and_neighbours(
    fresh_cluster, tmp_path
):
    cluster, folder = fresh_cluster(), tmp_path / "backups"
    cluster.mount_kv()
    post(cluster, "kv/a", value="x" * 200_000)
    size = len(save(cluster))
    folder.mkdir()
    neighbour = folder / f"vault-snapshot-{1:019}.snap"
    neighbour.write_bytes(bytes(size))
    post(cluster, CONFIG, interval="1s", retain=2, **local(folder, int(3.3 * size)))
    for _ in range(3):
        await_snapshots(cluster, 3)
        post(cluster, "sys/step-down")
        cluster.await_active()
    await_snapshots(cluster, 3)
    assert neighbour.exists() and len(list(folder.iterdir())) <= 4
