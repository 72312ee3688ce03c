"""What an operator can see of a node: versions, logs, requests, events and the debug bundle."""

import json
import signal
import socket
import subprocess
import tarfile

import pytest
from replicas import batch_token, replicate
from runbooks import holdfast
from servers import Bao, program_of
from sessions import Session, root_of
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has other loggers, and no timeline")

LOCAL = (
    "sys/config/state/sanitized",
    "sys/host-info",
    "sys/in-flight-req",
    "sys/loggers",
    "sys/storage/raft/events",
)


def version():
    return holdfast("version").split()[1].removeprefix("v")


def monitor(session, query=""):
    url = f"{session.node.address}/v1/sys/monitor{query}"
    return session.http.get(url, stream=True, timeout=30)


def events(session):
    return [(it["kind"], it["message"]) for it in session.get(LOCAL[-1])["events"]]


def test_each_member_shows_its_own_version_and_address(cluster):
    root = Session(cluster.standbys()[0], cluster.root_token)
    nodes = {it["hostname"]: it for it in root.send("GET", "sys/ha-status").json()["nodes"]}
    servers = root.get("sys/storage/raft/autopilot/state")["servers"]
    metrics = Session(cluster.await_active(), root.token).send(
        "GET", "sys/metrics?format=prometheus"
    )
    members = holdfast("operator", "members", node=root.node, token=root.token)
    for node in cluster.nodes:
        shown = nodes[node.name]
        assert (shown["api_address"], shown["version"]) == (node.address, "2.7.2")
        assert shown["upgrade_version"].startswith(f"{version()}+level.")
        assert shown["holdfast_version"] == servers[node.name]["holdfast_version"] == version()
        assert f'holdfast_member_info{{node_id="{node.name}",version="{version()}"' in metrics.text
        (row,) = (line.split() for line in members.splitlines() if line.startswith(node.name))
        assert {node.address, version()} <= set(row)
    assert f'holdfast_build_info{{version="{version()}"}} 1' in metrics.text
    assert version() in holdfast("status", node=root.node).split()
    state = holdfast("operator", "raft", "autopilot", "state", node=root.node, token=root.token)
    assert state.count("Holdfast Version:") == 3
    history = await_that("the history", lambda: root.get("sys/version-history?list=true")["keys"])
    assert history == [version()]
    assert version() in Bao(root.node, root.token).run("version-history")


def test_start_prints_who_the_node_is_and_what_to_do(fresh_cluster):
    cluster = fresh_cluster(size=1)
    (node,) = cluster.nodes
    first = node.log.read_text()
    for fact in (version(), "Node ID: node1", str(node.data), node.address, node.cluster_address):
        assert fact in first.partition("server started")[2]
    assert "Seal: shamir" in first and "Next Step: run `holdfast operator init`" in first
    node.stop()
    node.start()
    await_that("it", lambda: "Next Step: run `holdfast operator unseal`" in node.log.read_text())


@pytest.mark.parametrize("path", [*LOCAL, "sys/monitor"])
def test_route_needs_a_policy(cluster, path):
    root = root_of(cluster)
    assert root.node.request("GET", path).status_code == 403
    assert root.holder({"sys/metrics": ["read"]}).status("GET", path) == 403
    wrapped = root.node.request("GET", path, root.token, headers={"X-Vault-Wrap-TTL": "60"})
    assert wrapped.status_code == 400
    reader = root.holder({path: ["read"]})
    with reader.http.get(f"{root.node.address}/v1/{path}", stream=True, timeout=30) as answer:
        assert answer.status_code == 200


def test_log_levels_change_on_one_node_until_a_reload(cluster):
    root, other = root_of(cluster), root_of(cluster, 0)
    root.put("sys/loggers", level="warn")
    root.put("sys/loggers/http", level="trace")
    assert root.get("sys/loggers/http") == {"http": "trace"}
    assert root.get("sys/loggers")["raft"] == "warn"
    assert set(other.get("sys/loggers").values()) == {"info"}
    for path, level in (("sys/loggers", "loud"), ("sys/loggers", ""), ("sys/loggers/no", "info")):
        assert root.status("PUT", path, {"level": level}) == 400
    root.ok("DELETE", "sys/loggers/http")
    assert root.get("sys/loggers/http") == {"http": "info"}
    root.node.process.send_signal(signal.SIGHUP)
    await_that("the reload", lambda: set(root.get("sys/loggers").values()) == {"info"})


def test_policy_limits_the_level_that_a_token_sets(cluster):
    root = root_of(cluster)
    rule = {"capabilities": ["update"], "allowed_parameters": {"level": ["info"]}}
    root.put("sys/policies/acl/quiet", policy=json.dumps({"path": {"sys/loggers": rule}}))
    quiet = Session(root.node, root.put("auth/token/create", policies=["quiet"])["client_token"])
    assert quiet.status("PUT", "sys/loggers", {"level": "trace"}) == 403
    assert quiet.status("PUT", "sys/loggers", {"level": "info"}) == 204
    assert quiet.status("DELETE", "sys/loggers") == 403


def test_monitor_streams_lines_that_the_log_omits(cluster):
    root = root_of(cluster)
    root.put("sys/loggers", level="error")
    with monitor(root, "?log_format=json") as stream:
        before = root.node.log.read_text()
        root.node.request("POST", "sys/step-down", root.token)
        line = json.loads(next(stream.iter_lines(chunk_size=None)))
    assert line["fields"]["message"] not in root.node.log.read_text().removeprefix(before)
    root.ok("DELETE", "sys/loggers")
    cluster.await_active()
    assert monitor(root, "?log_level=loud").status_code == 400


def test_monitor_ends_with_its_token_the_seal_or_the_server(fresh_cluster):
    cluster = fresh_cluster(size=1)
    root = root_of(cluster)
    reader = root.holder({"sys/monitor": ["read"]})

    def ends_after(session, action):
        with monitor(session) as stream:
            assert stream.status_code == 200
            action()
            assert stream.content is not None

    ends_after(reader, lambda: root.put("auth/token/revoke", token=reader.token))
    ends_after(root, lambda: root.put("sys/seal"))
    assert root.status("GET", "sys/host-info") == 503
    root.node.unseal(cluster.keys[:3])
    cluster.await_active()
    ends_after(root, root.node.stop)


def test_monitors_are_limited(cluster):
    root = root_of(cluster, 0)
    streams = [monitor(root) for _ in range(17)]
    assert [it.status_code for it in streams] == [200] * 16 + [429]
    for stream in streams:
        stream.close()
    await_that("a free place", lambda: monitor(root).status_code == 200)


def test_both_clients_follow_the_log(cluster):
    root = root_of(cluster)
    environment = Bao(root.node, root.token).environment
    for kind in ("holdfast", "openbao"):
        command = [program_of(kind), "monitor"]
        with (root.node.directory / kind).open("w+") as output:
            client = subprocess.Popen(command, env=environment, stdout=output)

            def has_line(output=output):
                root.node.process.send_signal(signal.SIGHUP)
                return "log level set" in (root.node.directory / output.name).read_text()

            await_that(f"a line from {kind}", has_line)
            client.kill()
            client.wait()


def test_node_without_a_quorum_is_read_but_not_changed(fresh_cluster, tmp_path):
    cluster = fresh_cluster()
    root = root_of(cluster, 0)
    for node in cluster.nodes[1:]:
        node.kill()
    await_that("the loss", lambda: "has no leader" in events(root)[-1][1])
    assert [root.status("GET", path) for path in LOCAL] == [200] * len(LOCAL)
    assert Session(root.node, "s.wrong").status("GET", LOCAL[0]) == 403
    assert root.status("PUT", "sys/loggers", {"level": "trace"}) == 503

    def listed():
        with socket.create_connection(("127.0.0.1", root.node.port)) as waiting:
            line = f"PUT /v1/auth/token/renew/{root.token}?private=1 HTTP/1.1"
            waiting.sendall(f"{line}\r\nHost: a\r\nX-Vault-Token: {root.token}\r\n\r\n".encode())
            found = root.send("GET", "sys/in-flight-req").json().values()
        return [it for it in found if it["request_method"] == "PUT"]

    request = await_that("the request", listed)[0]
    assert request["request_path"] == "/v1/auth/token/renew/…"
    assert request["client_remote_address"] == "127.0.0.1"
    flags = ["-duration=1s", "-target=raft", f"-output={tmp_path / 'bundle'}"]
    warnings = holdfast("debug", *flags, node=root.node, token=root.token)
    assert "raft/configuration" in warnings and "raft/events" not in warnings


def test_standby_that_cannot_audit_refuses(fresh_cluster, tmp_path):
    cluster = fresh_cluster(size=2, performance_multiplier=4)
    active, standby = cluster.await_active(), Session(cluster.standbys()[0], cluster.root_token)
    stanza = f'audit "file" "a" {{ options = {{ file_path = "{tmp_path}/audit" }} }}\n'
    active.config.write_text(active.config.read_text() + stanza)
    active.process.send_signal(signal.SIGHUP)
    await_that("a refusal", lambda: "no audit device" in standby.send("GET", "sys/loggers").text)
    assert standby.status("PUT", "sys/loggers", {"level": "error"}) == 403
    assert monitor(standby).status_code == 403
    Session(active, cluster.root_token).put("sys/loggers", level="error")
    assert '"sys/loggers"' in (tmp_path / "audit").read_text()
    assert "a request changed the log level" in active.log.read_text()


def test_timeline_names_what_happened(fresh_cluster):
    cluster = fresh_cluster()
    root = Session(cluster.await_active(), cluster.root_token)
    snapshot = root.snapshot()
    assert root.node.request("POST", "sys/storage/raft/snapshot", root.token, data=snapshot).ok
    await_that("the restore", lambda: "restore" in dict(events(root)))
    cluster.await_active()
    root.put("sys/storage/raft/remove-peer", server_id="node3")
    await_that("the removal", lambda: "removal" in dict(events(root)))
    seen = events(root)
    assert {("membership", "node2 is now a voter"), ("removal", "node3 removed")} <= set(seen)
    assert any(kind == "join" and text.startswith("node3 added") for kind, text in seen)
    assert any(kind == "election" and "node1 was elected" in text for kind, text in seen)


def test_dr_secondary_serves_an_operation_token(fresh_cluster):
    primary, secondary = fresh_cluster(size=1), fresh_cluster(size=1)
    root = root_of(primary)
    policy = root.policy({"sys/*": ["read"]})
    token = root.put("auth/token/create-orphan", type="batch", policies=[policy])["client_token"]
    replicate(primary, secondary)
    (node,) = secondary.nodes
    for path in LOCAL:
        assert Session(node, token).status("GET", path) == 200, path
        assert Session(node, batch_token(primary)).status("GET", path) == 403, path


def test_bundle_describes_the_node_and_holds_no_secret(fresh_cluster, tmp_path):
    cluster = fresh_cluster(size=1, formed=False)
    (node,) = cluster.nodes
    access = "region=a access_key_id=a secret_access_key=hunter2 tag_key=a tag_value=a"
    node.retry_join(auto_join=f"provider=aws endpoint=http://127.0.0.1:1 {access}")
    root = root_of(cluster.form())
    cluster.mount_kv()
    root.put("sys/auth/userpass", type="userpass")
    root.put("auth/userpass/users/ann", password="hunter2")
    bundle, secrets = tmp_path / "bundle.tar.gz", ["hunter2", root.token, *cluster.keys]
    flags = ["-duration=4s", "-interval=1s", "-log-level=trace", f"-output={bundle}"]
    environment = Bao(node, root.token).environment
    with subprocess.Popen([program_of("holdfast"), "debug", *flags], env=environment) as debug:
        while debug.poll() is None:
            root.put("kv/a", password="hunter2")
            secrets.append(root.put("auth/userpass/login/ann", password="hunter2")["client_token"])
            root.put("sys/unseal", key=cluster.keys[0])
            node.process.send_signal(signal.SIGHUP)
    assert debug.returncode == 0 and bundle.stat().st_mode & 0o077 == 0
    with tarfile.open(bundle) as archive:
        files = {it.name.split("/")[1]: archive.extractfile(it).read().decode() for it in archive}
    assert json.loads(files["index.json"])["errors"] == {}
    assert "log level set" in files["holdfast.log"]
    host = json.loads(files["host-info.json"])[0]["response"]["data"]
    assert host["memory"]["total"] > 0 and host["cpu"] and host["disk"]
    settings = json.loads(files["config-state-sanitized.json"])[0]["response"]["data"]
    assert settings["storage"]["raft"]["retry_join_count"] == 1
    assert [it for it in secrets if it in "".join(files.values())] == []


def test_bao_writes_its_own_bundle(bao, tmp_path):
    targets = [f"-target={it}" for it in ("config", "host", "requests", "server-status", "log")]
    bao.run("debug", "-duration=5s", "-compress=false", f"-output={tmp_path / 'b'}", *targets)
    assert not json.loads((tmp_path / "b/index.json").read_text())["errors"]
    assert json.loads((tmp_path / "b/host_info.json").read_text())[0]["memory"]["total"] > 0
