"""`sys/events/subscribe`."""

import concurrent.futures
import datetime
import json
import re
import ssl
import time
from socket import create_connection
from urllib.parse import unquote

import pytest
import replicas
from conftest import running
from released import SEAL, file_cluster
from replicas import DR
from sessions import Session, mount, restore, root_of
from streams import SUBSCRIBE, Stream, grant, metadata, subscriber, summary, type_of
from test_audit import configure, records, stanza
from waiting import await_that
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

pytestmark = pytest.mark.beyond_openbao("has no events")


def websocket(session, target):
    node = session.node
    context = node.tls and ssl.create_default_context(cafile=node.verify)
    if context:
        # This client reads and writes its socket in two threads. With TLS 1.3, about one
        # handshake in 500 then hangs, also against websockets' own server.
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    return connect(
        f"ws{node.address.removeprefix('http')}/v1/{SUBSCRIBE}{target}",
        additional_headers={"X-Vault-Token": session.token},
        ssl=context,
        proxy=None,
    )


def refusal(session, target):
    answer = session.node.request("GET", SUBSCRIBE + target, session.token, stream=True)
    assert not answer.ok
    return answer.status_code, answer.json()


def one_node(fresh_cluster, **storage):
    cluster = replicas.form(fresh_cluster(1, formed=False, **storage), shares=1)
    return cluster, root_of(cluster)


def test_every_node_sends_the_same_event_for_each_kv_change(cluster):
    root = root_of(cluster)
    root.mount_versioned("v2")
    streams = [Stream(Session(node, root.token)) for node in cluster.nodes]
    data, name = {"data": {"password": "hunter2"}}, "unlisted name é"
    # The large metadata makes the leader check the preconditions of its removal itself.
    large = {"custom_metadata": {str(n): "x" * 500 for n in range(20)}}
    changes = [
        ("kv-v1/write", "PUT", "kv/a", data),
        ("kv-v1/delete", "DELETE", "kv/a", None),
        ("kv-v2/config-write", "PUT", "v2/config", {"max_versions": 5}),
        ("kv-v2/data-write", "PUT", f"v2/data/{name}", data),
        ("kv-v2/data-patch", "PATCH", f"v2/data/{name}", data),
        ("kv-v2/data-delete", "DELETE", f"v2/data/{name}", None),
        ("kv-v2/undelete", "PUT", f"v2/undelete/{name}", {"versions": [2]}),
        ("kv-v2/delete", "PUT", f"v2/delete/{name}", {"versions": [1]}),
        ("kv-v2/destroy", "PUT", f"v2/destroy/{name}", {"versions": [1, 2, 9]}),
        ("kv-v2/metadata-write", "PUT", f"v2/metadata/{name}", large),
        ("kv-v2/metadata-patch", "PATCH", f"v2/metadata/{name}", {"max_versions": 3}),
        ("kv-v2/metadata-delete", "DELETE", f"v2/metadata/{name}", None),
    ]
    root.put("cubbyhole/a", **data)
    assert root.status("PUT", "v2/data/b", {**data, "options": {"cas": 7}}) == 400
    for _, *request in changes:
        root.ok(*request)
    root.ok("DELETE", "sys/mounts/v2")
    streams.append(Stream(root, after=streams[0].start))
    events, *others = ([stream.next() for _ in changes] for stream in streams)
    assert others == [events] * 3
    assert [*map(summary, events)] == [(kind, path) for kind, _, path, _ in changes]
    assert len({event["id"] for event in events}) == len(events)
    assert "hunter2" not in json.dumps(events)
    assert metadata(events[4]) == {
        "current_version": "2",
        "oldest_version": "0",
        "data_path": f"v2/data/{name}",
        "path": f"v2/data/{name}",
        "modified": "true",
        "operation": "data-patch",
    }
    assert metadata(events[8])["destroyed_versions"] == "[1,2]"
    assert events[4]["data"]["plugin_info"]["mount_path"] == "v2/"
    assert abs(datetime.datetime.fromisoformat(events[0]["time"]).timestamp() - time.time()) < 300


def test_swap_of_mounts_resets_their_streams_and_hides_the_old_names(cluster):
    root = root_of(cluster)
    for path in ("live", "next"):
        root.put(f"sys/mounts/{path}", type="kv")
    reader = subscriber(root, "live", grant("live/*") + grant("kv/end"))
    stream, unrelated = Stream(reader), Stream(root, prefix="kv/")
    root.put("live/old-name", a=1)
    assert stream.paths(1) == ["live/old-name"]
    for source, target in (("live", "old"), ("next", "live")):
        root.put("sys/remount", **{"from": source, "to": target})
    root.put("live/new-name", a=1)
    root.put("kv/end", a=1)
    expected = ["reset", "reset", "live/new-name", "kv/end"]
    assert stream.paths(4) == Stream(reader, after=stream.start).paths(4) == expected
    root.put("sys/mounts/live/tune", options={"version": "2"})
    root.ok("DELETE", "sys/mounts/live")
    root.put("kv/end", a=2)
    assert stream.paths(3) == ["reset", "reset", "kv/end"]
    assert unrelated.paths(2) == ["kv/end"] * 2


def test_conflicting_writers_make_one_event_for_each_version(cluster):
    root = root_of(cluster)
    root.mount_versioned("race")
    stream = Stream(root, "kv-v2/data-*", prefix="race/data/a")
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: root_of(cluster).put(f"race/data/{n}", data={}), "ab" * 20))
    assert [int(metadata(stream.next())["current_version"]) for _ in range(20)] == [*range(1, 21)]


def test_filter_selects_events(cluster):
    root = root_of(cluster)
    chosen = Stream(root, filter='data_path == "kv/a b" or data_path == kv/c')
    others = Stream(root, filter="operation != write and event_type == kv-v1/delete")
    for name in ("a", "a b", "c"):
        root.put(f"kv/{name}", a=1)
    root.ok("DELETE", "kv/a")
    assert chosen.paths(2) == ["kv/a b", "kv/c"]
    assert summary(others.next()) == ("kv-v1/delete", "kv/a")


def test_idle_stream_reports_progress(cluster):
    root = root_of(cluster)
    idle, busy = Stream(root, "database/*"), Stream(root)
    root.put("kv/a", a=1)
    index = busy.next()["index"]
    assert int(idle.response.headers["X-Holdfast-Index"]) < index
    await_that("progress", lambda: index <= next(idle.messages)["index"])
    assert type_of(next(idle.messages)) == "progress"


def test_each_event_is_authorized_with_the_present_policies(cluster):
    root = root_of(cluster)
    rules = grant("kv/+/a") + grant("kv/hidden/*", capabilities='"deny"')
    rules += grant("kv/b", '["*/delete"]') + grant("kv/c", "[]") + grant("kv/d", '"*"')
    rules += grant("kv/e", capabilities='"subscribe"') + grant("kv/f", capabilities='"list"')
    reader = subscriber(root, "present", rules)
    stream = Stream(reader)
    for path in ("hidden/a", *"bcdefg", "x/a"):
        root.put(f"kv/{path}", a=1)
    root.ok("DELETE", "kv/b")
    assert stream.paths(2) == ["kv/x/a", "kv/b"]
    root.put("sys/policies/acl/present", policy=grant("kv/g"))
    root.put("kv/x/a", a=2)
    root.put("kv/g", a=2)
    assert stream.paths(1) == ["kv/g"]
    assert Stream(reader, after=stream.start).paths(2) == ["kv/g"] * 2
    root.put("auth/token/revoke", token=reader.token)
    root.put("kv/g", a=3)
    assert stream.next()["reason"] == "permission denied"
    assert not list(stream.messages)


def test_stream_that_can_get_no_event_names_the_missing_grant(cluster):
    root = root_of(cluster)
    root.mount_versioned("granted")
    for rules, query, expected in [
        (grant("kv/*"), {}, None),
        (grant("later/*") + grant("kv/a", "[]"), {}, None),
        (grant("kv*"), {"prefix": "kv/"}, None),
        (grant("kv/é", "[]"), {}, 'kv/é" lacks these types in subscribe_event_types'),
        (grant("kv/*", '["database/*"]'), {}, "lacks these types"),
        (grant("kv/*", capabilities='"subscribe"'), {}, "lacks the capability list"),
        (grant("kv/*", capabilities='"list"'), {}, "lacks the capability subscribe"),
        (grant("kv/a/*"), {"prefix": "kv/b"}, "it needs"),
        (grant("granted/app"), {}, "MOUNT/data/"),
        (grant("sys/events/*"), {}, "it needs"),
    ]:
        stream = Stream(subscriber(root, "doubtful", rules), "kv*", **query)
        header = stream.response.headers.get("X-Holdfast-Warning")
        assert bool(header) == bool(expected), (rules, header)
        if expected:
            assert next(stream.messages)["warnings"] == [unquote(header)]
            assert expected in unquote(header)


def test_stream_follows_each_change_of_its_identity(cluster):
    root = root_of(cluster)
    root.put("sys/auth/people", type="userpass")
    opening = root.policy({SUBSCRIBE + "*": ["read"]})
    own = grant("kv/+/{{identity.entity.metadata.team}}/*")
    root.put("sys/policies/acl/own", policy=own)
    root.put("auth/people/users/ada", password="test", token_policies=[opening, "own"])
    login = root.put("auth/people/login/ada", password="test")
    stream, entity = Stream(Session(root.node, login["client_token"])), login["entity_id"]
    for name in ("inner", "outer", "later"):
        root.put(f"sys/policies/acl/{name}", policy=grant(f"kv/{name}"))
    inner = root.put("identity/group", name="inner", policies=["inner"])["id"]
    for path, body, granted in [
        (f"identity/entity/id/{entity}", {"metadata": {"team": "blue"}}, "x/blue/a"),
        ("identity/group/name/inner", {"member_entity_ids": [entity]}, "inner"),
        ("identity/group/name/outer", {"member_group_ids": [inner], "policies": "outer"}, "outer"),
        ("identity/group/name/outer", {"policies": "later"}, "later"),
        ("sys/policies/acl/later", {"policy": grant("kv/last")}, "last"),
    ]:
        # The node dispatches this write under the earlier ACL.
        root.put(f"kv/{granted}", early=True)
        index = int(Stream(root).start.partition("-")[0])
        await_that("progress", lambda index=index: index <= next(stream.messages)["index"])
        root.put(path, **body)
        root.put(f"kv/{granted}", early=False)
        assert stream.paths(1) == [f"kv/{granted}"]
    root.put(f"identity/entity/id/{entity}", disabled=True)
    assert stream.next()["reason"] == "permission denied"


def test_event_right_after_a_denial_expires_is_sent(cluster):
    root, end = root_of(cluster), int(time.time()) + 3
    denial = f'path "kv/late" {{\ncapabilities = ["deny"]\nexpiration = "{end}"\n}}'
    stream = Stream(subscriber(root, "expiring", grant("kv/*") + denial))
    root.put("kv/a", a=1)
    time.sleep(max(0, end - time.time()))
    root.put("kv/late", a=1)
    root.put("kv/a", a=1)
    assert stream.paths(2) == ["kv/a", "kv/late"]


@pytest.mark.parametrize("kind", ["service", "batch"])
def test_expiry_ends_an_idle_stream(cluster, kind):
    reader = subscriber(root_of(cluster), "brief", grant("*"), ttl="5s", type=kind)
    assert Stream(reader).next()["reason"] == "permission denied"


def test_subscription_does_not_spend_the_last_use_of_a_token(cluster):
    root = root_of(cluster, cluster.living.index(cluster.await_active()))
    reader = subscriber(root, "twice", grant("kv/*"), num_uses=2)
    stream = Stream(reader)
    status, body = refusal(reader, "*")
    assert status == 403 and "one use left" in body["errors"][0]
    root.put("kv/a", a=1)
    assert stream.paths(1) == ["kv/a"]
    assert root.put("auth/token/lookup", token=reader.token)["num_uses"] == 1


def test_bad_requests_are_refused(cluster):
    root = root_of(cluster)
    for session in (Session(root.node, ""), root.holder({SUBSCRIBE + "kv-v1/write": ["read"]})):
        assert refusal(session, "*?after=1-0")[0] == 403
    queries = ["filter=a", "namespaces=a", "afer=1", "after=", "after=-1", "after=1-x", "json=no"]
    for target in ("kv", "*" * 200, "*?prefix=" + "a" * 3000, *(f"*?{it}" for it in queries)):
        assert refusal(root, target)[0] == 400, target
    with pytest.raises(InvalidStatus, match="400"):
        websocket(root, "*")


def test_stalled_client_delays_no_write_and_resumes_from_its_cursor(cluster):
    root = root_of(cluster, 0)
    folder = mount(root, "kv")
    stream = Stream(root, prefix=folder)
    # Their events exceed the socket's buffers, but not the node's history.
    paths = [f"{folder}/{number}{'x' * 30_000}" for number in range(170)]
    for path in paths:
        root.put(path, a=1)

    def streams():
        text = root.send("GET", "sys/metrics?format=prometheus").text
        return float(re.search(r"^holdfast_events_streams\S* (\S+)", text, re.MULTILINE)[1])

    await_that("the node to end the stream", lambda: streams() == 0)
    *events, end = (it for it in stream.messages if type_of(it) != "progress")
    assert end["reason"] == "the client reads too slowly"
    rest = Stream(root, prefix=folder, after=end["cursor"]).paths(len(paths) - len(events))
    assert [summary(event)[1] for event in events] + rest == paths


def test_websocket_over_tls_is_audited_and_ends_with_its_cursor(fresh_cluster, tls, tmp_path):
    cluster = fresh_cluster(1, formed=False, tls=tls)
    node = cluster.nodes[0]
    configure(node, stanza("main", tmp_path / "audit"))
    node.listener(http_idle_timeout="1s")
    root = root_of(replicas.form(cluster, shares=1))
    with websocket(root, "kv*?json=true") as socket:
        with pytest.raises(TimeoutError):
            socket.recv(2.5)
        assert socket.ping().wait(30)
        replicas.post(cluster, "kv/a", a=1)
        assert summary(json.loads(socket.recv(30))) == ("kv-v1/write", "kv/a")
        replicas.post(cluster, "sys/seal")
        with pytest.raises(ConnectionClosed, match="sealed") as closed:
            socket.recv(30)
    audited = records(tmp_path / "audit", SUBSCRIBE + "kv*")
    assert [it["type"] for it in audited if not it.get("error")] == ["request", "response"]
    node.unseal(cluster.keys)
    replicas.post(cluster, "kv/b", a=1)
    with websocket(root, "*?json=true&" + closed.value.rcvd.reason.split()[-1]) as socket:
        messages = (it for it in map(json.loads, socket) if type_of(it) != "progress")
        assert summary(next(messages))[1] == "kv/b"
        node.process.terminate()
        assert next(messages)["reason"] == "the node is stopping"


def test_subscription_of_vault_proxy_survives_a_day_of_attempts(cluster):
    root = root_of(cluster)
    tokens = "".join(f"X-Vault-Token: hvs.{n:0100}\r\n" for n in range(8640))
    head = f"GET /v1/{SUBSCRIBE}kv*?json=true&namespaces=%2A HTTP/1.1\r\nHost: vault\r\n"
    head += "X-Vault-Namespace: \r\n" * 8641 + f"{tokens}X-Vault-Token: {root.token}\r\n\r\n"
    with create_connection(("127.0.0.1", root.node.port), timeout=30) as connection:
        connection.sendall(head.encode())
        assert connection.recv(4096).startswith(b"HTTP/1.1 200")
    with pytest.raises(InvalidStatus, match="403") as refused:
        websocket(subscriber(root, "blind", grant("kv/*", "[]")), "kv*?json=true&namespaces=*")
    assert b"subscribe_event_types" in refused.value.response.body
    # Only the first request of a connection may repeat its token.
    assert refused.value.response.headers["Connection"] == "close"


def test_only_secrets_that_events_follow_have_the_mount_type_kv(cluster, tmp_path):
    root = root_of(cluster)
    root.put("kv/typed", a=1)
    assert root.send("GET", "kv/typed").json()["mount_type"] == "kv"
    root.mount_versioned("typed")
    root.put("typed/metadata/expiring", delete_version_after="1h")
    for name in ("lasting", "expiring"):
        root.put(f"typed/data/{name}", data={"a": 1})
    assert root.send("GET", "typed/data/lasting").json()["mount_type"] == "kv"
    for path in ("data/expiring", "metadata/lasting", "subkeys/lasting", "metadata?list=true"):
        assert set(root.send("GET", f"typed/{path}").json()) & {"data", "mount_type"} == {"data"}
    wrapped = root.node.request("GET", "kv/typed", root.token, headers={"X-Vault-Wrap-TTL": "60"})
    assert "mount_type" not in wrapped.json()
    with running(file_cluster(tmp_path)) as without_events:
        root = root_of(replicas.form(without_events, SEAL))
        root.put("kv/typed", a=1)
        assert "mount_type" not in root.send("GET", "kv/typed").json()


def test_streams_leave_descriptors_to_requests(fresh_cluster, tmp_path):
    cluster = fresh_cluster(1, formed=False)
    node = cluster.nodes[0]
    configure(node, stanza("main", tmp_path / "audit"))
    # 256 are the node's own, and a quarter of the rest is the reserve.
    node.launcher = ["prlimit", f"--nofile={256 + 40}"]
    root = root_of(replicas.form(cluster, shares=1))
    streams = []
    while (response := node.request("GET", SUBSCRIBE + "*", root.token, stream=True)).ok:
        streams.append(response)
        assert len(streams) <= 30
    assert "file descriptors" in response.text and len(streams) > 20
    assert "429" in records(tmp_path / "audit", SUBSCRIBE + "*")[-1]["error"]
    replicas.post(cluster, "kv/a", a=1)


def test_stream_outlives_a_leader_but_not_the_quorum(fresh_cluster):
    cluster = fresh_cluster()
    cluster.mount_kv()
    root = root_of(cluster)
    stream = Stream(root)
    root.put("sys/step-down")
    root.put("kv/a", a=1)
    assert stream.paths(1) == ["kv/a"]
    for node in cluster.nodes[:2]:
        node.kill()
    assert "quorum" in stream.next()["reason"]


def test_history_survives_snapshots_and_restarts_or_is_reported_gone(fresh_cluster):
    cluster, root = one_node(fresh_cluster, snapshot_threshold=10)
    node, start = root.node, Stream(root).start
    root.mount_versioned("hidden-mount")
    paths = [f"hidden-mount/data/hidden-name{number}" for number in range(30)]
    for path in paths:
        root.put(path, data={})
    root.put("sys/rotate")
    await_that("a snapshot", (node.data / "raft/notes").exists)
    node.stop()
    assert not [it for it in node.data.rglob("*") if it.is_file() and b"hidden-" in it.read_bytes()]
    replicas.restart(node, cluster.keys)
    assert Stream(root, after=start).paths(30) == paths
    node.stop()
    (node.data / "raft/notes").write_bytes(b"\1damaged")
    replicas.restart(node, cluster.keys)
    status, body = refusal(root, f"*?after={start}")
    assert status == refusal(root, f"*?after={body['oldest_index'] - 1}")[0] == 410
    root.put("kv/a", a=1)
    assert Stream(root, "kv-v1/*", after=body["oldest_index"]).paths(1) == ["kv/a"]


def test_restore_resets_and_a_foreign_cursor_is_refused(fresh_cluster):
    (east, root), (west, other) = one_node(fresh_cluster), one_node(fresh_cluster)
    reader = subscriber(root, "narrow", grant("kv/a"))
    archive, stream, start = root.snapshot(), Stream(reader, "kv-v1/write"), Stream(other).start
    root.put("kv/a", a=1)
    replicas.restore(east, archive)
    assert stream.paths(2) == ["kv/a", "reset"]
    for number in range(20):
        other.put("kv/old", a=number)
    other = restore(west, archive, east.keys, east.root_token)
    assert Stream(other, after=start).paths(1) == ["reset"]
    for cursor in (stream.start, 2**64 - 1):
        status, body = refusal(other, f"*?after={cursor}")
        assert status == 410 and "not from this cluster" in body["errors"][0]


def test_changes_that_a_secondary_replicated_become_a_reset(fresh_cluster):
    (east, root), (west, _) = one_node(fresh_cluster), one_node(fresh_cluster)
    token = {"dr_operation_token": replicas.replicate(east, west)}
    stream = Stream(root)
    for old, new in ((east, west), (west, east)):
        assert refusal(root_of(new), "*")[1]["errors"] == [replicas.DISABLED]
        replicas.post(old, DR + "primary/demote")
        replicas.post(new, DR + "secondary/promote", **token)
        replicas.post(new, "kv/a", a=1)
        replicas.post(old, DR + "secondary/update-primary", token=replicas.activation(new), **token)
        replicas.await_sync(new, old)
        if old is east:
            end = stream.next()
    assert "secondary" in end["reason"]
    assert Stream(root, after=end["cursor"]).paths(2) == ["reset", "kv/a"]
