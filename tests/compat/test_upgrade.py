"""A rolling upgrade from the released binary, under load. Started by run.sh."""

import concurrent.futures
import itertools
import os
import threading

import requests
from released import call, check, fill
from servers import Cluster, program_of
from test_fail_closed import rule
from test_identity import BROAD, Admin, deny_own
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


def test_rolling_upgrade_loses_nothing(tmp_path, monkeypatch, request):
    current, released = program_of("holdfast"), os.environ["HOLDFAST_RELEASED"]
    assert not os.path.samefile(current, released)
    cluster = Cluster(tmp_path, snapshot_threshold=50, trailing_logs=10)
    request.addfinalizer(cluster.remove_data)
    monkeypatch.setenv("HOLDFAST_PROGRAM", released)
    cluster.form(1, 1).mount_kv()
    root, stop = cluster.root_token, threading.Event()
    filled = {"early": fill(cluster.await_active(), root, "early")}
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
        finally:
            stop.set()
            for writer in writers:
                writer.result()
    cluster.await_voters(3)
    for node in cluster.nodes:
        lead(cluster, node)
        check(node, root, filled)
        for key in itertools.chain(*written.values()):
            assert call(node, root, "GET", key)["data"] == {"key": key}


def test_identity_waits_for_all_members_and_restricts_old_tokens(tmp_path, monkeypatch, request):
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
