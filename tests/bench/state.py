"""Prints what the size of the state costs one node, beside OpenBao, and runs nodes whose memory is
capped at a quarter of their state. `scale.py` calls these."""

import contextlib
import itertools
import os
import pathlib
import random
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import replicas
from measuring import Call, counter, exchange, heading, row, unstarted, wrk
from servers import Cluster, Node, program_of
from waiting import await_that, relisting

MIB = 1 << 20
SECRET = {"value": "x" * 4096}
OVERWRITES = 25_000
SNAPSHOT = "sys/storage/raft/snapshot"


def secrets_in(mib: int) -> int:
    return mib * MIB // 4096


def load(node: Node, token: str, mib: int) -> None:
    """Writes the secrets in an order that has nothing to do with their names."""
    numbers = random.Random(1).sample(range(secrets_in(mib)), secrets_in(mib))
    exchange(node.port, ((token, ("PUT", f"/v1/kv/s{n}", SECRET)) for n in numbers), 64)


def written_bytes(node: Node) -> int:
    """What the node has sent to the device, once its background work has ended."""
    last = -MIB
    while (now := counter(node.process.pid, "io", "write_bytes")) > last + MIB // 4:
        last = now
        time.sleep(3)
    return now


@relisting
def disk_mib(node: Node) -> float:
    return sum(file.stat().st_blocks * 512 for file in node.data.rglob("*")) / MIB


def heap_mib(node: Node) -> float:
    return counter(node.process.pid, "status", "RssAnon") / 1024


def restart_seconds(cluster: Cluster) -> float:
    """From the start of the process until a read succeeds, with the unseal."""
    node = cluster.nodes[0]
    node.kill()
    begun = time.monotonic()
    node.start().request("PUT", "sys/unseal", json={"key": cluster.keys[0]}, timeout=600)
    while node.read("kv/s0", cluster.root_token) != SECRET:
        assert time.monotonic() < begun + 600
        time.sleep(0.005)
    return time.monotonic() - begun


def measure(kind: str, mib: int) -> list[float]:
    with unstarted(1, kind) as cluster:
        node = cluster.nodes[0]
        # OpenBao would otherwise wait five to ten seconds before it elects itself.
        tuned = node.config.read_text().replace("node_id", "performance_multiplier = 1\n  node_id")
        node.config.write_text(tuned)
        root = cluster.form(1, 1).root_token
        cluster.mount_kv()
        load(node, root, mib)
        # The keys lie between those of the large secrets, and the state keeps its size.
        keys = [f"/v1/kv/s{n * secrets_in(mib) // 1000}-small" for n in range(1000)]
        calls: list[Call] = [("PUT", key, {"value": "x" * 256}) for key in keys]
        exchange(node.port, ((root, call) for call in calls), 32)
        before = written_bytes(node)
        exchange(node.port, ((root, calls[n % 1000]) for n in range(OVERWRITES)), 32)
        kib = (written_bytes(node) - before) / OVERWRITES / 1024
        return [kib, heap_mib(node), disk_mib(node), restart_seconds(cluster)]


def sizes(small: list[int], large: int) -> None:
    measures = ("Disk KiB per write", "Heap MiB", "Disk MiB", "Restart s")
    heading("State", *(name for measure in measures for name in (measure, "OpenBao")))
    for mib in [*small, large]:
        peer = [None] * 4 if mib == large else measure("openbao", mib)
        pairs = zip(measure("holdfast", mib), peer, strict=True)
        row(f"{mib:,} MiB", *(cell for pair in pairs for cell in pair))


def tokens(count: int) -> None:
    heading(f"{count:,} tokens", "Heap MiB", "Disk MiB", "Restart s")
    with unstarted(1) as cluster:
        node, root = cluster.nodes[0], cluster.form(1, 1).root_token
        cluster.mount_kv()
        exchange(node.port, [(root, ("PUT", "/v1/kv/s0", SECRET))], 1)
        create = (root, ("PUT", "/v1/auth/token/create", {"policies": ["default"]}))
        for _ in range(100):
            exchange(node.port, itertools.repeat(create, count // 100), 64)
        written_bytes(node)
        row("As created", heap_mib(node), disk_mib(node), None)
        seconds = restart_seconds(cluster)
        await_that(
            "the leases to be counted",
            lambda: node.request("GET", "sys/storage/raft/usage", root, timeout=600).ok,
            600,
        )
        row("After a restart", heap_mib(node), disk_mib(node), seconds)


@contextlib.contextmanager
def writing(node: Node, token: str) -> Iterator[None]:
    """Keeps eight clients writing as fast as they can."""
    ended = threading.Event()
    calls = ((token, ("PUT", f"/v1/kv/busy{n % 1000}", {"n": n})) for n in itertools.count())
    calls = itertools.takewhile(lambda _: not ended.is_set(), calls)
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(exchange, node.port, calls, 8)
        try:
            yield
        finally:
            ended.set()
        assert writer.result()


@contextlib.contextmanager
def memory_cap(mib: int) -> Iterator[pathlib.Path]:
    """A control group that limits the heap and the page cache together. Needs root."""
    own = dict(
        line.split(":", 2)[1:] for line in pathlib.Path("/proc/self/cgroup").read_text().split()
    )
    if "memory" in own:
        parent, limit = f"/sys/fs/cgroup/memory{own['memory']}", "memory.limit_in_bytes"
    else:
        parent, limit = "/sys/fs/cgroup", "memory.max"
    group = pathlib.Path(tempfile.mkdtemp(prefix="holdfast-bench-", dir=parent))
    try:
        (group / limit).write_text(str(mib * MIB))
        yield group
    finally:
        group.rmdir()


def start_in(group: pathlib.Path, node: Node) -> None:
    """Makes every later start of the node happen in the group, with locked memory."""
    node.config.write_text(node.config.read_text().replace("disable_mlock = true", ""))
    plain = node.start

    def start() -> Node:
        script = node.directory / "capped.sh"
        lines = ["#!/bin/bash", f"echo $$ > {group}/cgroup.procs", "ulimit -l unlimited"]
        script.write_text("\n".join([*lines, f'exec {program_of("holdfast")} "$@"\n']))
        script.chmod(0o700)
        program, os.environ["HOLDFAST_PROGRAM"] = program_of("holdfast"), str(script)
        try:
            return plain()
        finally:
            os.environ["HOLDFAST_PROGRAM"] = program

    node.start = start


def capped(mib: int) -> None:
    heading(f"{mib:,} MiB of secrets in {mib // 4:,} MiB of memory", "Seconds", "Heap MiB after")
    with contextlib.ExitStack() as stack:
        groups = [stack.enter_context(memory_cap(mib // 4)) for _ in range(3)]
        cluster, secondary = (stack.enter_context(unstarted(1)) for _ in range(2))
        node, remote = cluster.nodes[0], secondary.nodes[0]
        archive = node.directory / "archive.snap"
        start_in(groups[0], node)
        root = cluster.form(1, 1).root_token
        cluster.mount_kv()

        @contextlib.contextmanager
        def step(name: str, measured: Node) -> Iterator[None]:
            begun = time.monotonic()
            yield
            row(name, time.monotonic() - begun, heap_mib(measured))

        def snapshot(verb: str) -> None:
            command = [program_of("holdfast"), "operator", "raft", "snapshot", verb, archive]
            access = {"VAULT_ADDR": node.address, "VAULT_TOKEN": root}
            subprocess.run(command, env=access, check=True, capture_output=True)

        def await_secrets(at: Node, token: str) -> None:
            paths = [f"kv/s{n}" for n in range(0, secrets_in(mib), secrets_in(mib) // 100)]
            await_that("the secrets", lambda: all(at.read(p, token) == SECRET for p in paths), 900)

        with step("Write them", node):
            load(node, root, mib)
        for verb, body in (("GET", None), ("PUT", SECRET)):
            numbers = random.Random(2).choices(range(secrets_in(mib)), k=min(mib * 100, 100_000))
            done = wrk(node.address, root, [(verb, f"/v1/kv/s{n}", body) for n in numbers], 32, 10)
            assert not done.refused and not done.broken, done
            row(f"Random {verb}: {done.rate:,.0f}/s, p99 {done.p99_ms:.0f} ms", 10, heap_mib(node))
        with step("Save a snapshot", node):
            snapshot("save")
        with step("Restore it", node):
            snapshot("restore")
            await_secrets(node, root)
        with step("Restart", node):
            restart_seconds(cluster)
        joiner = cluster.node("joiner")
        start_in(groups[1], joiner)
        with step("Seed a new node during writes", joiner), writing(node, root):
            leader = {"leader_api_addr": node.address}
            joiner.start().request("POST", "sys/storage/raft/join", json=leader).raise_for_status()
            joiner.request("PUT", "sys/unseal", json={"key": cluster.keys[0]}, timeout=900)
            await_secrets(joiner, root)
        with step("Restore with that follower", joiner):
            snapshot("restore")
            await_that("the restore", lambda: joiner.read("kv/busy0", root) == 404, 900)
            await_secrets(joiner, root)
        archive.unlink()
        start_in(groups[2], remote)
        secondary.form(1, 1)
        with step("Seed a DR secondary", remote):
            replicas.post(cluster, replicas.DR + "primary/enable")
            token = replicas.activation(cluster)
            replicas.post(secondary, replicas.DR + "secondary/enable", token=token)
            await_that(
                "the copy", lambda: replicas.status(secondary)["state"] == "stream-wals", 900
            )
            replicas.await_sync(cluster, secondary)
