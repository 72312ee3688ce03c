"""Upgrades from each released binary, and downgrades to it. run.sh starts these tests once
per release, with that release's binary in HOLDFAST_RELEASED."""

import concurrent.futures
import itertools
import json
import os
import subprocess
import threading

import pytest
import replicas
import requests
import test_released
from conftest import openapi_document, running  # noqa: F401
from outside import CLI, send, unseal
from released import (
    FIRST,
    FOURTH,
    RELEASES,
    SECOND,
    THIRD,
    allowing_audit,
    call,
    check,
    check_features,
    fill,
    fill_features,
)
from released_engines import check_engines, fill_engines, use_engines
from runbooks import holdfast
from servers import Cluster, program_of
from table_files import SECRETS, SMALL, await_secrets, corrupt, push_out, tables
from table_files import filled as with_tables
from test_destinations import await_archived, await_snapshots, rebuild
from test_fail_closed import rule
from test_identity import BROAD, Admin, deny_own
from test_point_in_time import CONFIG, archive, await_windows, local, write
from waiting import await_that


def write_until(stop, node, token, acknowledged):
    for number in itertools.count():
        if stop.wait(0.02):
            return
        key = f"kv/load/{node.name}-{number}"
        try:
            answer = node.request("PUT", key, token, json={"key": key})
        except requests.ConnectionError:  # this node is restarting
            continue
        assert answer.status_code in (204, 500, 503), answer.text
        if answer.status_code == 204:
            acknowledged.append(key)


def lead(cluster, node):
    def transferred():
        path = "sys/storage/raft/transfer-leader"
        node.request("POST", path, cluster.root_token, json={"server_id": node.name})
        return cluster.await_active() is node

    await_that(f"{node.name} to lead", transferred)


@pytest.mark.parametrize("release", RELEASES)
def test_rolling_upgrade_loses_nothing(release, tmp_path, monkeypatch, request):
    current, released = program_of("holdfast"), os.environ["HOLDFAST_RELEASED"]
    assert not os.path.samefile(current, released)
    cluster = Cluster(tmp_path, snapshot_threshold=50, trailing_logs=10)
    request.addfinalizer(cluster.remove_data)
    if release != FIRST:
        allowing_audit(cluster)
    monkeypatch.setenv("HOLDFAST_PROGRAM", released)
    cluster.form(1, 1).mount_kv()
    root, stop = cluster.root_token, threading.Event()
    filled = {"early": fill(cluster.await_active(), root, "early")}
    engines = release not in (FIRST, SECOND) and fill_engines(cluster.await_active(), root)
    features = release != FIRST and fill_features(cluster.await_active(), root)
    written = {node: [] for node in cluster.nodes}

    def await_writes(count):
        goals = {node: len(written[node]) + count for node in cluster.living}
        await_that("writes", lambda: all(len(written[n]) >= goal for n, goal in goals.items()))

    def restart(node, program):
        node.stop()
        await_writes(60)  # the others take snapshots and compact their logs meanwhile
        monkeypatch.setenv("HOLDFAST_PROGRAM", program)
        node.start().unseal(cluster.keys)
        await_writes(5)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        writers = [pool.submit(write_until, stop, n, root, keys) for n, keys in written.items()]
        try:
            last = cluster.nodes[-1]
            for node in cluster.nodes:
                restart(node, current)
                lead(cluster, node)
                filled[node.name] = fill(node, root, node.name)
                # A released node must catch up from a new leader, and serve what it wrote.
                if node is not last:
                    restart(last, released)
                    lead(cluster, last)
                check(last, root, filled)
                if engines:
                    check_engines(last, root, engines)
        finally:
            stop.set()
            for writer in writers:
                writer.result()
    cluster.await_voters(3)
    for node in cluster.nodes:
        lead(cluster, node)
        check(node, root, filled)
        if features:
            check_features(node, root, features)
        for key in itertools.chain(*written.values()):
            assert call(node, root, "GET", key)["data"] == {"key": key}
    if engines:
        use_engines(node, root, engines)


@pytest.mark.parametrize("release", [FIRST])
def test_identity_waits_for_all_and_restricts_old_tokens(release, tmp_path, monkeypatch, request):
    current, cluster = program_of("holdfast"), Cluster(tmp_path)
    request.addfinalizer(cluster.remove_data)
    monkeypatch.setenv("HOLDFAST_PROGRAM", os.environ["HOLDFAST_RELEASED"])
    cluster.form(1, 1).mount_kv()
    admin = Admin(cluster)
    text = deny_own(admin.mount("people"))
    parents = [admin.log_in("ada", text)[0] for _ in range(2)]
    early, late = map(admin.child, parents)
    admin.put("auth/token/revoke-orphan", token=parents[0])
    unnamed, _ = admin.log_in("bob", BROAD + rule("kv/users/{{identity.entity.name}}", "deny"))

    monkeypatch.setenv("HOLDFAST_PROGRAM", current)
    for node in cluster.nodes:
        if node is cluster.nodes[-1]:
            refusal = admin.send("PUT", "identity/entity")
            assert refusal.status_code == 400 and node.name in refusal.text
            assert admin.may_read(admin.log_in("mixed", BROAD)[0], "a")
            batch, _ = admin.log_in("ada", deny_own(admin.mount("old")), "old", token_type="batch")
        node.stop()
        node.start().unseal(cluster.keys)
        lead(cluster, node)
    await_that("identity writes", lambda: admin.send("PUT", "identity/entity").ok)

    admin.put("auth/token/revoke-orphan", token=parents[1])
    admin.ok("DELETE", "sys/auth/old")
    assert not admin.may_read(batch, "users/ada")
    admin.mount("old")
    for token in (early, late, batch, unnamed):
        assert admin.may_read(token, "a") and not admin.may_read(token, "users/ada")
        assert admin.may_read(token, "users/eve") == (token in (late, batch))
    policy = admin.policy(rule("kv/a", "deny") + rule("sys/mounts", "read"))
    entities = [admin.log_in("ada", mount=mount)[1] for mount in ("people", "old")]
    admin.put("identity/group", policies=policy, member_entity_ids=entities)
    for token in (late, batch):
        assert not admin.may_read(token, "a")
        assert admin.send("GET", "sys/mounts", token).ok == (token == late)


@pytest.fixture
def use(monkeypatch):
    """Selects the binary, "old" or "new", that nodes start with from now on."""
    programs = {"old": os.environ["HOLDFAST_RELEASED"], "new": program_of("holdfast")}
    return lambda which: monkeypatch.setenv("HOLDFAST_PROGRAM", programs[which])


@pytest.mark.parametrize("release", RELEASES)
def test_autopilot_replaces_old_nodes_and_then_level_2_applies(release, tmp_path, use):
    quick = '{ server_stabilization_time = "1s" }'
    with running(Cluster(tmp_path, autopilot=quick)) as cluster:
        use("old")
        cluster.form(1, 1).mount_kv()
        old, root = list(cluster.nodes), cluster.root_token
        filled = {"early": fill(cluster.await_active(), root, "early")}

        def await_status(status):
            def found():
                state = replicas.read(cluster, "sys/storage/raft/autopilot/state")
                return state["upgrade_info"]["status"] == status

            await_that(status, found)

        use("new")
        cluster.join([cluster.node("new1")], 1)
        await_status("await-new-voters")
        assert not cluster.servers()["new1"]["voter"]
        cluster.join([cluster.node("new2"), cluster.node("new3")], 1)
        await_status("await-server-removal")
        voters = {name for name, server in cluster.servers().items() if server["voter"]}
        assert voters == {"new1", "new2", "new3"}
        for node in old:
            if release in (FIRST, SECOND):
                assert node.name in replicas.refusal(cluster, "sys/rotate/config", interval="48h")
            replicas.post(cluster, "sys/storage/raft/remove-peer", server_id=node.name)
            node.kill()
        call(cluster.await_active(), root, "POST", "sys/rotate/config", interval="48h")
        check(cluster.await_active(), root, filled)


@pytest.mark.parametrize("release, name", test_released.DIRECTORIES)
def test_downgrade_opens_what_the_new_version_wrote(release, name, tmp_path, use):
    with test_released.unpacked(release, name, tmp_path) as (clusters, access):
        primary = clusters[0]
        for which in ("new", "old", "new"):
            use(which)
            for cluster in clusters:
                test_released.start(cluster, access)
            node, root = primary.await_active(), access["root"]
            test_released.check_node(node, access)
            call(node, root, "POST", "sys/rotate")
            turn = f"turn{len(access['filled'])}"
            access["filled"][turn] = fill(node, root, turn)
            for secondary in clusters[1:]:
                replicas.await_sync(primary, secondary)
            for cluster in clusters:
                for node in cluster.nodes:
                    node.stop()


@pytest.mark.parametrize("release", [SECOND])
def test_downgrade_revives_batch_tokens_and_refuses_a_renamed_node(release, tmp_path, use):
    with running(Cluster(tmp_path, size=1)) as cluster:
        node = cluster.form(1, 1).nodes[0]
        token = replicas.batch_token(cluster)
        replicas.post(cluster, "sys/rotate", revoke_batch_tokens=True)
        assert node.read("auth/token/lookup-self", token) == 403
        use("old")
        replicas.restart(node, cluster.keys)
        assert cluster.await_active().read("auth/token/lookup-self", token)["type"] == "batch"

        node.stop()
        node.config.write_text(node.config.read_text().replace('"node1"', '"renamed"'))
        (node.data / "raft").mkdir(exist_ok=True)
        peers = [{"id": "renamed", "address": node.cluster_address}]
        (node.data / "raft" / "peers.json").write_text(json.dumps(peers))
        use("new")
        node.start().unseal(cluster.keys)
        assert list(cluster.servers()) == ["renamed"]
        node.stop()
        command = [os.environ["HOLDFAST_RELEASED"], "server", f"-config={node.config}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode != 0 and "version 3" in done.stderr


@pytest.mark.parametrize("release", RELEASES)
def test_rolling_downgrade_and_restore_of_a_new_snapshot(release, tmp_path, use):
    with running(Cluster(tmp_path)) as cluster:
        root = cluster.form(1, 1).root_token
        cluster.mount_kv()
        filled = {"early": fill(cluster.await_active(), root, "early")}
        login = call(cluster.nodes[0], None, "POST", "auth/userpass/login/early", password="test")
        archive = replicas.save(cluster)
        use("old")
        for node in cluster.nodes:
            node.stop()
            node.start().unseal(cluster.keys)
            lead(cluster, node)
            filled[node.name] = fill(node, root, node.name)
        check(node, root, filled)
        # The first release refuses a token that has an entity.
        secret = node.read("kv/early/0", login["auth"]["client_token"])
        assert (secret == 403) == (release == FIRST)
        replicas.restore(cluster, archive)
        cluster.await_everywhere("kv/node1/0", 404)
        check(node, root, {"early": filled["early"]})


@pytest.mark.parametrize("release", [THIRD])
def test_old_leader_gets_no_option_to_ignore_and_splits_no_history(release, tmp_path, use):
    with running(Cluster(tmp_path, size=3)) as cluster:
        use("old")
        cluster.form(1, 1).mount_kv()
        old, new, place = cluster.await_active(), cluster.standbys()[0], local(tmp_path / "backups")
        archive(cluster, place, retain=5)
        use("new")
        replicas.restart(new, cluster.keys)
        snapshot = replicas.save(cluster)
        for option in ("drill", "preserve_external"):
            path = f"sys/storage/raft/snapshot?{option}=true"
            assert "0.3.0" in new.request("POST", path, cluster.root_token, data=snapshot).text
        for count, node in enumerate((new, old), 2):
            lead(cluster, node)
            replicas.restore(cluster, snapshot)
            await_windows(cluster, count)
        rebuild(tmp_path, place)


@pytest.mark.parametrize("release", [FOURTH])
def test_old_members_follow_a_restore_that_preserves_revocations(release, tmp_path, use):
    with running(Cluster(tmp_path, size=3)) as cluster:
        use("old")
        cluster.form(1, 1)
        old, new = cluster.await_active(), cluster.standbys()[0]
        token = replicas.post(cluster, "auth/token/create", ttl="1h")["auth"]["client_token"]
        snapshot = replicas.save(cluster)
        replicas.post(cluster, "auth/token/revoke", token=token)
        use("new")
        replicas.restart(new, cluster.keys)
        path = "sys/storage/raft/snapshot?preserve_revocations=true"
        assert "0.4.0" in new.request("POST", path, cluster.root_token, data=snapshot).text
        (file := tmp_path / "file").write_bytes(snapshot)
        command = (*CLI, "restore", "-preserve-revocations", file)
        assert "would ignore" in holdfast(*command, node=old, token=cluster.root_token, code=1)
        lead(cluster, new)
        holdfast(*command, node=old, token=cluster.root_token)
        lead(cluster, old)
        assert old.request("GET", "auth/token/lookup-self", token).status_code == 403


@pytest.mark.parametrize("release", [THIRD])
def test_rebuild_does_not_join_old_clusters_that_ran_side_by_side(release, tmp_path, use):
    use("old")
    place = local(tmp_path / "backups")
    first, copy = (Cluster(tmp_path / name, size=1) for name in ("first", "copy"))
    with running(first), running(copy):
        first.form(1, 1).mount_kv()
        archive(first, place)
        copy.nodes[0].start()
        send(copy, replicas.save(first))
        unseal(copy, first)
        for number in range(40):
            write(copy, number)
        replicas.post(copy, CONFIG, continuous=True, interval="1s", **place)
        await_snapshots(copy, 5)
        write(first, "production")
        await_archived(first)
    use("new")
    assert "several clusters" in rebuild(tmp_path, place, code=1)


@pytest.mark.parametrize("release", RELEASES[2:])
def test_tables_go_both_ways(release, tmp_path, use):
    with running(Cluster(tmp_path, size=1, **SMALL)) as cluster:
        use("old")
        with_tables(cluster.form(1, 1))
        for which in ("new", "old"):
            use(which)
            cluster.join([cluster.node(which)], 1)
            await_secrets(cluster, cluster.nodes[-1])
            assert tables(cluster.nodes[-1])
            cluster.promote(cluster.nodes[-1])
            lead(cluster, cluster.nodes[-1])
            push_out(cluster)


@pytest.mark.parametrize("release", [THIRD])
@pytest.mark.parametrize(("has_mirror", "is_blocked"), [(1, 0), (0, 0), (0, 1)])
def test_upgraded_standby_heals_among_old_members(release, has_mirror, is_blocked, tmp_path, use):
    with running(Cluster(tmp_path, **SMALL)) as cluster:
        use("old")
        with_tables(cluster.form(1, 1))
        node = cluster.standbys()[0]
        use("new")
        replicas.restart(node, cluster.keys)
        # Large writes take the secrets out of the log's kept segments.
        for number in range(120):
            call(node, cluster.root_token, "PUT", "kv/pad", pad="x" * 500_000, number=number)
        call(node, cluster.root_token, "DELETE", "kv/pad")
        push_out(cluster)
        await_that("a mirror", lambda: all(it.with_suffix(".keys").exists() for it in tables(node)))
        node.stop()
        damaged = [corrupt(node, range(20, 36), table) for table in tables(node)]
        for table in [] if has_mirror else damaged:
            table.with_suffix(".keys").unlink()
        # The node cannot apply a write to a key that it has lost.
        for path, secret in list(SECRETS.items())[::3] if is_blocked else []:
            call(cluster.await_active(), cluster.root_token, "PUT", path, **secret)
        replicas.restart(node, cluster.keys)
        await_secrets(cluster, node)
        node.await_healthy()
        assert "requesting a snapshot" in node.log.read_text()
        replicas.restart(node, cluster.keys)
        await_secrets(cluster, node)


@pytest.mark.parametrize("release", [FIRST, SECOND])
def test_tables_wait_for_all_and_snapshots_go_both_ways(release, tmp_path, use):
    with running(Cluster(tmp_path, size=1, **SMALL)) as cluster:
        use("old")
        first, root = cluster.form(1, 1).nodes[0], cluster.root_token
        cluster.mount_kv()
        for path, secret in SECRETS.items():
            call(first, root, "PUT", path, **secret)
        push_out(cluster)

        def join(name, which):
            use(which)
            cluster.join([cluster.node(name)], 1)
            await_secrets(cluster, cluster.nodes[-1])
            push_out(cluster)
            return cluster.nodes[-1]

        new = join("new", "new")
        assert not tables(new)
        replicas.restart(first, cluster.keys)
        await_that("tables", lambda: push_out(cluster) or (tables(first) and tables(new)))
        assert not tables(join("old", "old"))

        first.stop()
        files = sorted((first.data / "snapshots").iterdir())
        command = [os.environ["HOLDFAST_RELEASED"], "server", f"-config={first.config}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode != 0 and "version 3" in done.stderr
        assert {it for it in files if it.suffix != ".tmp"} <= set(first.data.glob("snapshots/*"))


@pytest.mark.parametrize("release", [FOURTH])
def test_ssh_engine_waits_for_all(release, tmp_path, use):
    with running(Cluster(tmp_path)) as cluster:
        use("old")
        cluster.form(1, 1)
        use("new")
        for node in cluster.nodes:
            if node is cluster.nodes[-1]:
                assert node.name in replicas.refusal(cluster, "sys/mounts/ssh", type="ssh")
            node.stop()
            node.start().unseal(cluster.keys)
            lead(cluster, node)
        mount = ("PUT", "sys/mounts/ssh", cluster.root_token)
        await_that("the mount", lambda: node.request(*mount, json={"type": "ssh"}).ok)
