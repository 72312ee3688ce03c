"""A rolling upgrade from the released binary, under load. Started by run.sh."""

import concurrent.futures
import itertools
import os
import threading

import requests
from released import call, check, fill
from servers import Cluster, program_of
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
