"""Audit devices. Every file and socket that a device writes to belongs to the test."""

import json
import os
import signal
import socket

import pytest
import requests
from conftest import running
from servers import Cluster
from waiting import await_that

ALLOW = "unsafe_allow_api_audit_creation = true\n"


def stanza(name, path):
    return f'audit "file" "{name}" {{\n options {{\n file_path = "{path}"\n }}\n}}\n'


def configure(node, text):
    node.config.write_text(node.config.read_text() + text)


def put(cluster, route, **body):
    answer = cluster.nodes[0].request("PUT", route, cluster.root_token, json=body)
    assert answer.ok, answer.text
    return answer.json() if answer.content else None


def records(file, path):
    entries = map(json.loads, file.read_text().splitlines())
    return [entry for entry in entries if entry["request"]["path"] == path]


def hashed(cluster, text, device="main"):
    return put(cluster, f"sys/audit-hash/{device}", input=text)["data"]["hash"]


def restore(source, target):
    archive = source.nodes[0].request("GET", "sys/storage/raft/snapshot", source.root_token)
    node, path = target.nodes[0], "sys/storage/raft/snapshot-force"
    assert node.request("POST", path, target.root_token, data=archive.content).ok
    await_that("the seal", lambda: node.health() == 503)
    node.unseal(source.keys)
    target.root_token, target.keys = source.root_token, source.keys
    return target.await_active()


@pytest.fixture(scope="module")
def audited(tmp_path_factory):
    directory = tmp_path_factory.mktemp("audited")
    with running(Cluster(directory, 2, performance_multiplier=4)) as cluster:
        for node in cluster.nodes:
            node.trail = (node if node.kind == "holdfast" else cluster.nodes[0]).directory / "trail"
            configure(node, ALLOW + stanza("main", node.trail))
        cluster.form(1, 1).mount_kv()
        yield cluster


def test_records_hash_secrets_except_for_tuned_keys(audited):
    node, root = audited.await_active(), audited.root_token
    tuned = {"audit_non_hmac_request_keys": "a", "audit_non_hmac_response_keys": "b"}
    put(audited, "sys/mounts/kv/tune", **tuned)
    put(audited, "sys/config/auditing/request-headers/X-Plain")
    put(audited, "sys/config/auditing/request-headers/X-Hidden", hmac=True)
    put(audited, "kv/one", a="x", b="x", deep=[{"c": "x", "n": 1}])
    headers = {"X-Plain": "x", "X-Hidden": "x", "X-Other": "x"}
    read = node.request("GET", "kv/one", root, headers=headers).json()
    write, _, _, response = records(node.trail, "kv/one")
    x = hashed(audited, "x")
    assert (write["type"], write["request"]["operation"]) == ("request", "create")
    assert write["request"]["data"] == {"a": "x", "b": x, "deep": [{"c": x, "n": 1}]}
    assert write["auth"]["client_token"] == hashed(audited, root)
    assert response["response"]["data"] == {"a": x, "b": "x", "deep": [{"c": x, "n": 1}]}
    assert response["request"]["id"] == read["request_id"]
    assert response["request"]["headers"] == {"x-plain": ["x"], "x-hidden": [x]}
    assert node.trail.stat().st_mode & 0o777 == 0o600


def test_records_show_identity_policies_and_kv2_creates(audited):
    node = audited.await_active()
    put(audited, "sys/mounts/versioned", type="kv-v2")
    await_that("the mount", lambda: node.request("GET", "versioned/config", audited.root_token).ok)
    put(audited, "auth/token/roles/job", allowed_entity_aliases="job")
    auth = put(audited, "auth/token/create/job", entity_alias="job", policies=["default"])["auth"]
    put(audited, f"identity/entity/id/{auth['entity_id']}", policies="team")
    for _ in range(2):
        put(audited, "versioned/data/a", data={"k": "v"})
    assert node.read("versioned/data/a", auth["client_token"]) == 403
    asked = records(node.trail, "versioned/data/a")[::2]
    operations = [entry["request"]["operation"] for entry in asked]
    policies = [asked[2]["auth"].get(name) for name in ("identity_policies", "policies")]
    assert (operations, policies) == (["create", "update", "read"], [["team"], ["default", "team"]])


def test_no_token_reaches_the_log(audited):
    node, root = audited.await_active(), audited.root_token
    wrapped = node.request("PUT", "auth/token/create", root, headers={"X-Vault-Wrap-TTL": "60"})
    info = wrapped.json()["wrap_info"]
    secrets = [root, info["token"], info["accessor"]]
    unwrapped = put(audited, "sys/wrapping/unwrap", token=info["token"])
    for reply in (unwrapped, put(audited, "auth/token/create")):
        secrets += [reply["auth"]["client_token"], reply["auth"]["accessor"]]
    text = node.trail.read_text()
    assert [secret for secret in secrets if secret in text] == []
    assert hashed(audited, info["token"]) in text


@pytest.mark.beyond_openbao("its nodes cannot have different files")
def test_serving_node_audits_denials_and_endpoints_with_the_client_address(audited):
    active, standby = audited.await_active(), audited.standbys()[0]
    client = requests.Session()
    client.get_adapter("http://").init_poolmanager(1, 1, source_address=("127.0.0.9", 0))
    for method, path, size, server in [
        ("GET", "kv/read", 0, standby),
        ("PUT", "kv/write", 0, active),
        ("PUT", "kv/large", 20_000, standby),
        ("GET", "sys/metrics", 0, standby),
        ("PUT", "sys/step-down", 0, active),
    ]:
        body = {"a": [0] * size} if size else None
        assert client.request(method, f"{standby.address}/v1/{path}", json=body).status_code == 403
        for node in audited.nodes:
            found = records(node.trail, path)
            seen = [(entry["request"]["remote_address"], entry["error"]) for entry in found]
            assert seen == [("127.0.0.9", "permission denied")] * (2 if node is server else 0), path
    path = "sys/storage/raft/snapshot"
    archive = active.request("GET", path, audited.root_token).content
    assert standby.request("POST", f"{path}?dry_run=true", audited.root_token, data=archive).ok
    assert [entry["type"] for entry in records(active.trail, path)] == ["request", "response"] * 2


def test_sighup_reopens_the_file(audited):
    node = audited.await_active()
    node.trail.rename(node.directory / "rotated")
    node.process.send_signal(signal.SIGHUP)
    await_that("a new file", lambda: node.read("kv/x", None) and node.trail.exists())
    assert node.read("kv/later", None) == 403 and len(records(node.trail, "kv/later")) == 2


@pytest.mark.beyond_openbao("its stanzas apply to the whole cluster")
def test_stanzas_in_json_shapes_apply_their_options(audited, tmp_path):
    node, root, file = audited.await_active(), audited.root_token, tmp_path / "log"
    options = {"file_path": str(file), "mode": "0750", "prefix": "@", "elide_list_responses": True}
    shapes = [
        {"file": {"Nested": {"options": options}}},
        {"type": "file", "path": "flat", "options": {"file_path": "discard"}},
    ]
    configure(node, f"allow_audit_log_prefixing = true\naudit = {json.dumps(json.dumps(shapes))}\n")
    node.process.send_signal(signal.SIGHUP)
    await_that("both", lambda: {"Nested/", "flat/"} < set(node.read("sys/audit", root)))
    keys = node.read("sys/policies/acl?list=true", root)["keys"]
    line = file.read_text().splitlines()[-1]
    assert line[0] == "@" and json.loads(line[1:])["response"]["data"]["keys"] == len(keys)
    assert file.stat().st_mode & 0o777 == 0o640
    node.config.write_text(node.config.read_text().split("allow_audit_log_prefixing")[0])
    node.process.send_signal(signal.SIGHUP)
    await_that("their removal", lambda: list(node.read("sys/audit", root)) == ["main/"])


def test_bad_devices_are_refused(audited, tmp_path):
    node, root = audited.await_active(), audited.root_token
    for name, kind, options in [
        ("new", "unknown", {}),
        ("new", "file", {}),
        ("new", "file", {"file_path": str(tmp_path)}),
        ("new", "file", {"file_path": "discard", "prefix": "x"}),
        ("new", "file", {"file_path": "discard", "log_raw": "maybe"}),
        ("new", "socket", {"address": str(tmp_path / "absent"), "socket_type": "unix"}),
        ("main/below", "file", {"file_path": "discard"}),
    ]:
        body = {"type": kind, "options": options}
        assert node.request("PUT", f"sys/audit/{name}", root, json=body).status_code == 400, body
    assert node.request("DELETE", "sys/audit/main", root).status_code == 400
    assert list(node.read("sys/audit", root)) == ["main/"]


def test_socket_device_reconnects(audited):
    node = audited.await_active()
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)
        options = {"address": f"127.0.0.1:{server.getsockname()[1]}", "skip_test": True}
        put(audited, "sys/audit/tcp", type="socket", options=options)
        for path in ("kv/first", "kv/second"):
            node.read(path, None)
            with server.accept()[0] as connection, connection.makefile() as lines:
                connection.settimeout(30)
                assert any(json.loads(line)["request"]["path"] == path for line in lines)
    assert node.request("DELETE", "sys/audit/tcp", audited.root_token).ok


@pytest.mark.beyond_openbao("it can write only to the system's syslog")
def test_syslog_device(audited, tmp_path_factory):
    node, path = audited.await_active(), str(tmp_path_factory.mktemp("s") / "log")
    assert node.kind == "holdfast"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind(path)
        server.settimeout(30)
        options = {"socket_path": path, "facility": "LOCAL1", "tag": "mine"}
        put(audited, "sys/audit/syslog", type="syslog", options=options, local=True)
        assert node.request("DELETE", "sys/audit/syslog", audited.root_token).ok
        for expected in ("sys/audit/test", "sys/audit/syslog"):
            head, line = server.recv(65536).decode().split(": ", 1)
            assert head.startswith("<142>") and head.endswith(f" mine[{node.process.pid}]")
            assert json.loads(line)["request"]["path"] == expected


@pytest.mark.beyond_openbao("a blocked device blocks it")
def test_blocked_device_fails_requests_while_raft_commits(audited):
    standby, root = audited.standbys()[0], audited.root_token
    standby.trail.unlink(missing_ok=True)
    os.mkfifo(standby.trail)
    standby.process.send_signal(signal.SIGHUP)
    await_that("requests to fail", lambda: standby.read("kv/blocked", root) == 500)
    standby.await_warning("no audit device accepted")
    # With two voters, this commit needs the blocked node.
    put(audited, "kv/blocked", a="b")
    reader = os.open(standby.trail, os.O_RDONLY | os.O_NONBLOCK)
    await_that("recovery", lambda: standby.read("kv/blocked", root) == {"a": "b"})
    standby.await_healthy()
    standby.trail.unlink()
    os.close(reader)


@pytest.mark.beyond_openbao("moves between both servers")
def test_controls_move_both_ways_and_a_broken_device_can_be_replaced(fresh_cluster, tmp_path):
    bao, ours = fresh_cluster(1, False, kind="openbao"), fresh_cluster(1, False)
    configure(bao.nodes[0], ALLOW)
    root, file = bao.form(1, 1).root_token, tmp_path / "old"
    put(bao, "sys/audit/main", type="file", options={"file_path": str(file)})
    put(bao, "sys/config/auditing/request-headers/a", hmac=True)
    put(bao, "sys/config/cors", allowed_origins="*")
    put(bao, "sys/quotas/config", rate_limit_exempt_paths=["a"])
    put(bao, "sys/quotas/rate-limit/q", rate=1000, path="cubbyhole/a*")
    paths = "audit config/auditing/request-headers config/cors quotas/config quotas/rate-limit/q"

    def state(cluster):
        shown = [cluster.nodes[0].read(f"sys/{path}", root) for path in paths.split()]
        return shown, [hashed(cluster, "x", device.strip("/")) for device in shown[0]]

    before = state(bao)
    file.unlink()
    file.mkdir()
    node = restore(bao, ours.form(1, 1))
    assert node.request("PUT", "cubbyhole/lost", root, json={"a": "b"}).status_code == 500
    configure(node, stanza("rescue", tmp_path / "rescue"))
    node.process.send_signal(signal.SIGHUP)
    await_that("the second device", lambda: node.read("cubbyhole/lost", root) == 404)
    device = {"type": "file", "options": {"file_path": "discard"}}
    assert "unsafe_allow_api" in node.request("PUT", "sys/audit/new", root, json=device).text

    file.rmdir()
    text = node.config.read_text()
    node.config.write_text(text.replace(stanza("rescue", tmp_path / "rescue"), ALLOW))
    node.process.send_signal(signal.SIGHUP)
    await_that("the reload", lambda: "rescue/" not in node.read("sys/audit", root))
    assert state(ours) == before and records(file, "sys/config/cors")

    put(ours, "sys/audit/new", **device)
    put(ours, "sys/config/auditing/request-headers/b")
    put(ours, "sys/config/cors", allowed_origins="https://a.example")
    put(ours, "sys/quotas/config", enable_rate_limit_audit_logging=True)
    put(ours, "sys/quotas/rate-limit/q", rate=900.5, block_interval="1m")
    back = fresh_cluster(1, False, kind="openbao").form(1, 1)
    restore(ours, back)
    assert state(back) == state(ours)


def test_head_is_audited_and_times_stay_readable(audited):
    node, root = audited.await_active(), audited.root_token
    node.request("HEAD", "kv/head", root)
    assert records(node.trail, "kv/head")[0]["request"]["operation"] == "header"
    put(audited, "sys/mounts/timed", type="kv-v2")
    await_that("the mount", lambda: node.request("GET", "timed/config", root).ok)
    written = put(audited, "timed/data/a", data={"expiry_time": "soon"})["data"]
    record = records(node.trail, "timed/data/a")[-1]
    assert record["response"]["data"]["created_time"] == written["created_time"]
    assert record["request"]["data"]["data"] == {"expiry_time": hashed(audited, "soon")}


def test_standby_without_a_device_forwards_while_the_active_node_audits(fresh_cluster):
    cluster = fresh_cluster(2, formed=False, performance_multiplier=4)
    active, standby = cluster.nodes
    plain, trail = active.config.read_text(), active.directory / "trail"
    configure(active, stanza("main", trail))
    cluster.form(1, 1).mount_kv()
    assert standby.read("kv/a", cluster.root_token) == 404
    assert len(records(trail, "kv/a")) == 2
    assert standby.request("GET", "sys/storage/raft/snapshot", cluster.root_token).status_code < 400
    if active.kind == "holdfast":
        assert len(records(trail, "sys/storage/raft/snapshot")) == 2
        active.config.write_text(plain)
        active.process.send_signal(signal.SIGHUP)
        await_that("a warning", lambda: "no longer audits" in active.log.read_text())


@pytest.mark.beyond_openbao("its syslog device has no socket_path")
def test_syslog_has_local_time(fresh_cluster, tmp_path_factory):
    cluster, path = fresh_cluster(1, formed=False), str(tmp_path_factory.mktemp("s") / "log")
    cluster.nodes[0].environment["TZ"] = "EAST-9"
    configure(cluster.nodes[0], ALLOW)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind(path)
        server.settimeout(30)
        put(cluster.form(1, 1), "sys/audit/syslog", type="syslog", options={"socket_path": path})
        head, line = server.recv(65536).decode().split(": ", 1)
    hours = int(head.split()[2][:2]) - int(json.loads(line)["time"][11:13])
    # The hour may turn between the two clock readings.
    assert hours % 24 in (9, 10)
