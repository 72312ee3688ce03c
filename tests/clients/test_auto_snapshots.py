"""Snapshots by schedule, with the calls of hvac, into folders and clouds."""

import subprocess

import hvac
import pytest

from clouds import S3, Azure, EncryptingS3, Google
from servers import Bao, program_of
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no automated snapshots")

FOREIGN = "vault-snapshot-1000000000000000000.snap"


def system(cluster):
    """hvac's system backend at some node: each is as good as the active one."""
    node = cluster.standbys()[0] if len(cluster.living) > 1 else cluster.await_active()
    return hvac.Client(url=node.address, token=cluster.root_token, verify=node.verify, timeout=60).sys


def status_that(cluster, name, what, suits):
    """The status of a schedule, once it suits."""

    def asked():
        status = system(cluster).read_raft_auto_snapshot_status(name)["data"]
        return status if suits(status) else None

    return await_that(f"{name}: {what}", asked)


@pytest.fixture(params=[S3, Google, Azure], ids=["aws-s3", "google-gcs", "azure-blob"])
def cloud(request, tmp_path):
    cloud = request.param(tmp_path)
    try:
        yield cloud.start()
    finally:
        cloud.stop()


def test_clouds_keep_verified_snapshots_and_what_is_not_ours(cluster, cloud, tmp_path):
    name = type(cloud).__name__.lower()
    cloud.put(FOREIGN, b"of another cluster")
    node = cluster.await_active()
    # More than one part of an upload.
    for number in range(14):
        secret = {"v": "x" * 800_000}
        answer = node.request("PUT", f"kv/bulk/{number}", cluster.root_token, json=secret)
        assert answer.status_code == 204, answer.text
    place = cloud.place()
    system(cluster).create_or_update_raft_auto_snapshot_config(
        name=name, interval="2s", retain=2, **place
    )
    first = status_that(cluster, name, "a snapshot", lambda status: status["snapshot_url"])
    oldest = first["snapshots"][0]["url"]

    def is_second_round(status):
        kept = [snapshot["url"] for snapshot in status["snapshots"]]
        return len(kept) == 2 and oldest not in kept

    status = status_that(cluster, name, "the oldest to be replaced", is_second_round)
    assert (status["consecutive_errors"], status["last_snapshot_error"]) == (0, "")
    shown = system(cluster).read_raft_auto_snapshot_config(name)["data"]
    assert (shown["interval"], shown["retain"]) == (2, 2)
    assert not [field for field in shown if "key" in field or "secret" in field]
    system(cluster).delete_raft_auto_snapshot_config(name)
    with pytest.raises(hvac.exceptions.InvalidPath):
        system(cluster).read_raft_auto_snapshot_config(name)

    objects = cloud.objects()
    assert objects.pop(FOREIGN) == b"of another cluster"
    assert 2 <= len(objects) <= 4, "two, and perhaps those of a last round"
    assert oldest.rsplit("/", 1)[-1] not in objects
    archive = tmp_path / "newest.snap"
    archive.write_bytes(objects[max(objects)])
    Bao(node, cluster.root_token).run("operator", "raft", "snapshot", "restore", archive)
    for number in range(12):
        node.request("DELETE", f"kv/bulk/{number}", cluster.root_token)
    # The archive was made while the schedule was there.
    system(cluster).delete_raft_auto_snapshot_config(name)


def test_wrong_secret_is_told_by_the_clouds_code_and_by_nothing_secret(cluster, tmp_path):
    cloud = S3(tmp_path)
    try:
        cloud.start()
        wrong = {**cloud.place(), "aws_secret_access_key": "wrong-and-hushed"}
        wrong["aws_session_token"] = "session-token-to-hush"
        system(cluster).create_or_update_raft_auto_snapshot_config(
            name="wrong", interval=3600, **wrong
        )
        failed = status_that(cluster, "wrong", "a failure", lambda status: status["consecutive_errors"])
        assert "SignatureDoesNotMatch" in failed["last_snapshot_error"]
        assert "403" in failed["last_snapshot_error"]
        logs = "".join(node.log.read_text() for node in cluster.nodes)
        for secret in ("hush", cloud.key_id):
            assert secret not in str(failed)
            assert secret not in logs
        assert not cloud.objects()
    finally:
        system(cluster).delete_raft_auto_snapshot_config("wrong")
        cloud.stop()


def test_schedule_goes_on_under_the_next_leader(fresh_cluster, tmp_path):
    cluster = fresh_cluster()
    folder = tmp_path / "snapshots"
    system(cluster).create_or_update_raft_auto_snapshot_config(
        name="local",
        interval="1s",
        retain=3,
        storage_type="local",
        path_prefix=str(folder),
        local_max_space=1_000_000_000,
        file_prefix="nightly",
    )
    assert system(cluster).list_raft_auto_snapshot_configs()["data"]["keys"] == ["local"]
    first = cluster.await_active()

    def kept_by(node):
        return lambda status: any(kept["node_id"] == node.name for kept in status["snapshots"])

    status_that(cluster, "local", "a snapshot by the first leader", kept_by(first))
    first.kill()
    second = cluster.await_active()
    status = status_that(cluster, "local", "a snapshot by the next leader", kept_by(second))
    # The folder is shared, so the first one's files become the second's to remove.
    assert not kept_by(first)(status)
    newest = status["snapshot_url"].removeprefix("file://")
    verified = subprocess.run(
        [program_of("holdfast"), "operator", "raft", "snapshot", "verify", newest],
        capture_output=True,
        text=True,
    )
    assert verified.returncode == 0, verified.stdout + verified.stderr


def test_schedule_is_made_read_listed_and_deleted_over_tls(fresh_cluster, tls, tmp_path):
    cluster = fresh_cluster(tls=tls)
    place = {"storage_type": "local", "path_prefix": str(tmp_path / "kept"), "local_max_space": 1_000_000_000}
    system(cluster).create_or_update_raft_auto_snapshot_config(name="hourly", interval="1h", retain=2, **place)
    shown = system(cluster).read_raft_auto_snapshot_config("hourly")["data"]
    assert (shown["interval"], shown["retain"]) == (3600, 2)
    assert shown.items() >= place.items()
    assert system(cluster).list_raft_auto_snapshot_configs()["data"]["keys"] == ["hourly"]
    status = status_that(cluster, "hourly", "a snapshot", lambda status: status["snapshot_url"])
    assert status["consecutive_errors"] == 0
    system(cluster).delete_raft_auto_snapshot_config("hourly")
    for gone in (
        lambda: system(cluster).read_raft_auto_snapshot_config("hourly"),
        lambda: system(cluster).list_raft_auto_snapshot_configs(),
    ):
        with pytest.raises(hvac.exceptions.InvalidPath):
            gone()


@pytest.mark.parametrize(
    "settings, told",
    [
        ({}, {}),
        ({"aws_s3_server_side_encryption": True}, {"ServerSideEncryption": "AES256"}),
        ({"aws_s3_enable_kms": True}, {"ServerSideEncryption": "aws:kms"}),
        (
            {"aws_s3_enable_kms": True, "aws_s3_kms_key": "alias/backups"},
            {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "alias/backups"},
        ),
    ],
    ids=["none", "of-s3", "of-kms", "of-one-key"],
)
def test_objects_are_encrypted_as_the_schedule_says(cluster, tmp_path, settings, told):
    cloud = EncryptingS3(tmp_path)
    try:
        cloud.start()
        system(cluster).create_or_update_raft_auto_snapshot_config(
            name="encrypted", interval=3600, **cloud.place(), **settings
        )
        status = status_that(cluster, "encrypted", "a snapshot", lambda status: status["snapshot_url"])
        head = cloud.head(status["snapshot_url"])
        shown = ("ServerSideEncryption", "SSEKMSKeyId")
        assert {name: head[name] for name in shown if name in head} == told
    finally:
        system(cluster).delete_raft_auto_snapshot_config("encrypted")
        cloud.stop()
