"""Prints how one node's tables follow overwrites and deletes, and what a backup of them costs."""

import argparse
import contextlib
import itertools
import random
import statistics
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import state
from measuring import Call, exchange, heading, row, send_all
from servers import Cluster, Node
from soak import prepare
from waiting import await_that, relisting

LARGE = {"value": "x" * (64 << 10)}
PER_MIB = 16


@relisting
def table_mib(node: Node) -> float:
    return sum(file.stat().st_size for file in (node.data / "snapshots").iterdir()) / state.MIB


def large(numbers: Iterator[int]) -> Iterator[Call]:
    return (("PUT", f"/v1/kv/l{n}", LARGE) for n in numbers)


def send(cluster: Cluster, calls: Iterator[Call]) -> int:
    return len(exchange(cluster.nodes[0].port, ((cluster.root_token, it) for it in calls), 8))


def overwrite(cluster: Cluster, mib: int, seconds: int) -> None:
    send(cluster, large(iter(range(mib * PER_MIB))))
    chosen, end, sizes = random.Random(1), time.monotonic() + seconds, []
    numbers = (chosen.randrange(mib * PER_MIB) for _ in itertools.count())
    calls = large(itertools.takewhile(lambda _: time.monotonic() < end, numbers))
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(send, cluster, calls)
        while not writer.done():
            sizes.append(table_mib(cluster.nodes[0]))
            time.sleep(0.05)
    row(f"Overwrites of {mib} MiB for {seconds} s", writer.result() / PER_MIB / seconds, "MiB/s")
    row("Largest size of the tables meanwhile", max(sizes) / mib, "times the state")


def disable(cluster: Cluster) -> None:
    node, begun = cluster.nodes[0], time.monotonic()
    assert node.request("DELETE", "sys/mounts/kv", cluster.root_token, timeout=300).ok
    await_that("the space", lambda: table_mib(node) < 2, 300)
    row("Disabling that mount frees its tables in", time.monotonic() - begun, "s")


def list_after_deletes(cluster: Cluster, count: int) -> None:
    def list_ms(folder: str) -> float:
        calls: list[Call] = [("LIST", f"/v1/kv/{folder}/", None)] * 500
        return statistics.median(send_all(cluster.nodes[0].port, cluster.root_token, calls, 1))

    kept = ["/v1/kv/fresh/z", "/v1/kv/used/z"]
    paths = [f"/v1/kv/used/{n}" for n in range(count)]
    send(cluster, (("PUT", path, {"a": "b"}) for path in kept + paths))
    send(cluster, (("DELETE", path, None) for path in paths))
    time.sleep(20)
    ratio = list_ms("used") / list_ms("fresh")
    row(f"List, 20 s after {count:,} deletes", ratio, "times a fresh folder")


def save_seconds(kind: str, mib: int) -> float:
    with contextlib.ExitStack() as stack:
        # Writing gigabytes in 4 KiB secrets would take hours.
        small_mib = mib if mib <= 1024 else 0
        cluster = prepare(stack, kind, small_mib)
        send(cluster, large(iter(range((mib - small_mib) * PER_MIB))))
        node, times = cluster.nodes[0], []
        state.written_bytes(node)
        command = ["curl", "-fso", "/dev/null", "-H", f"X-Vault-Token: {cluster.root_token}"]
        for _ in range(3):
            begun = time.monotonic()
            subprocess.run([*command, f"{node.address}/v1/{state.SNAPSHOT}"], check=True)
            times.append(time.monotonic() - begun)
        return statistics.median(times)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save-mib", type=int, nargs="*", default=[100])
    options = parser.parse_args()
    heading("Measure", "Result", "Unit")
    with contextlib.ExitStack() as stack:
        cluster = prepare(stack, "holdfast", 0)
        overwrite(cluster, 200, 45)
        disable(cluster)
    with contextlib.ExitStack() as stack:
        list_after_deletes(prepare(stack, "holdfast", 50), 50_000)
    heading("`snapshot save`", "Seconds", "OpenBao")
    for mib in options.save_mib:
        row(f"{mib:,} MiB", save_seconds("holdfast", mib), save_seconds("openbao", mib))


if __name__ == "__main__":
    main()
