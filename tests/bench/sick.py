"""Slows the leader's disk under load, on Holdfast, OpenBao and etcd in turn, and plots writes per
second and their p99. With --busy-host it checks the opposite: that a CPU-bound process beside a
loaded cluster causes no handover."""

import argparse
import contextlib
import itertools
import json
import math
import pathlib
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import contenders
import soak
import state
from contenders import Contender
from measuring import heading, row, send_all, unstarted

COLORS = {"Holdfast": "#0072b2", "OpenBao": "#e69f00", "etcd": "#009e73"}
# The call with which each server makes its log durable.
SYNCS = {"Holdfast": "pwritev2,fdatasync", "OpenBao": "fdatasync", "etcd": "fdatasync"}
CLIENTS = 15
# The seconds at which the disk becomes slow, at which it recovers, and at which the load ends.
SLOW, RECOVERED, END = 15, 45, 60
WINDOW = 2
PHASES = {
    "before": (0, SLOW),
    "first 10 s": (SLOW, SLOW + 10),
    "next 20 s": (SLOW + 10, RECOVERED),
    "after": (RECOVERED, END),
}

# When each write ended, its milliseconds, and whether it succeeded.
Writes = list[tuple[float, float, bool]]


def write_until_end(server: Contender, number: int, start: float) -> Writes:
    """The clients are spread over all nodes, as by a load balancer that checks no health."""
    connection, writes = HTTPConnection("127.0.0.1", server.ports[number % 3], 60), []
    calls = itertools.cycle(server.calls["write"][number::CLIENTS])
    while (begun := time.monotonic()) < start + END:
        method, path, body = next(calls)
        connection.request(method, path, json.dumps(body).encode(), {"X-Vault-Token": server.token})
        response = connection.getresponse()
        response.read()
        ended = time.monotonic()
        writes.append((ended - start, (ended - begun) * 1000, response.status < 300))
    return writes


def measure(name: str, delay_ms: int) -> Writes:
    with contextlib.ExitStack() as stack:
        server = contenders.etcd(stack) if name == "etcd" else contenders.vault(stack, name.lower())
        pool, start = stack.enter_context(ThreadPoolExecutor(CLIENTS)), time.monotonic()
        clients = [pool.submit(write_until_end, server, it, start) for it in range(CLIENTS)]
        time.sleep(SLOW)
        command = ["strace", "-f", "-qq", "-o/dev/null", f"-p{server.pids[0]}"]
        command += [f"-etrace={SYNCS[name]}", f"-einject={SYNCS[name]}:delay_enter={delay_ms}ms"]
        with subprocess.Popen(command) as tracer:
            time.sleep(RECOVERED - SLOW)
            assert tracer.poll() is None, "strace failed to attach; run this as root"
            tracer.terminate()
        return [write for client in clients for write in client.result()]


def summary(writes: Writes, begin: float, end: float) -> tuple[float, float | None]:
    """The successful writes per second, and the p99 of all."""
    within = [it for it in writes if begin <= it[0] < end]
    latencies = sorted(ms for _, ms, _ in within)
    p99 = latencies[len(latencies) * 99 // 100] if latencies else None
    return sum(is_done for _, _, is_done in within) / (end - begin), p99


def plot(results: dict[str, Writes]) -> str:
    """Two panels with logarithmic axes from 1 to 10,000."""
    svg = 'xmlns="http://www.w3.org/2000/svg" viewBox="0 0 720 450" font-family="sans-serif"'
    parts = [f'<svg {svg} font-size="13">', '<rect width="720" height="450" fill="white"/>']

    def x(second: float) -> float:
        return round(60 + 640 * second / END)

    def text(left: float, top: float, words: str, more: str = "") -> None:
        parts.append(f'<text x="{left}" y="{top}" {more}>{words}</text>')

    for panel, title in enumerate(("Writes per second", "p99 of a write, in ms")):
        base = 200 + 215 * panel
        text(60, base - 172, title)
        parts.append(f'<path d="M{x(SLOW)} {base}v-160H{x(RECOVERED)}v160z" fill="#eee"/>')
        for power in range(5):
            parts.append(f'<path d="M60 {base - 40 * power}H700" stroke="#ccc"/>')
            text(54, base - 40 * power + 4, f"{10**power:,}", 'text-anchor="end"')
        for name, writes in results.items():
            windows = {it: summary(writes, it, it + WINDOW)[panel] for it in range(0, END, WINDOW)}
            points = " ".join(
                f"{x(it + WINDOW / 2)},{base - 40 * math.log10(min(max(1, value), 10**4)):.0f}"
                for it, value in windows.items()
                if value is not None
            )
            line = f'fill="none" stroke-width="2" stroke="{COLORS[name]}"'
            parts.append(f'<polyline points="{points}" {line}/>')
    for column, name in enumerate(results):
        text(500 + 75 * column, 28, name, f'fill="{COLORS[name]}"')
    for second in range(0, END + 1, 15):
        text(x(second), 435, f"{second} s", 'text-anchor="middle"')
    text(x((SLOW + RECOVERED) / 2), 28, "the first leader's disk is slow", 'text-anchor="middle"')
    return "\n".join([*parts, "</svg>\n"])


def compare(delay_ms: int, path: pathlib.Path) -> None:
    results = {name: measure(name, delay_ms) for name in COLORS}
    path.write_text(plot(results))
    heading("Writes/s (p99 ms)", *PHASES, "Failed", "Seconds to half the rate")
    for name, writes in results.items():
        phases = [summary(writes, *it) for it in PHASES.values()]
        seconds = range(SLOW + 1, END)
        halved = (it - SLOW for it in seconds if phases[0][0] <= 2 * summary(writes, it, it + 1)[0])
        cells = (f"{rate:,.0f} ({p99 or math.nan:,.0f})" for rate, p99 in phases)
        row(name, *cells, sum(not it[2] for it in writes), next(halved, None))


def busy_host(seconds: int, rate: int, mib: int = 200) -> None:
    """The leader gets writes, which cause checkpoints and merges, and a standby as many reads."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(unstarted())
        cluster.form(1, 1).mount_kv()
        leader, standby, token = cluster.await_active(), cluster.standbys()[0], cluster.root_token
        state.load(leader, token, mib)
        send_all(leader.port, token, [("PUT", f"/v1/kv/r{n}", state.SECRET) for n in range(1000)])
        contenders.spawn(stack, "sha256sum", "/dev/zero")

        def count(text: str) -> int:
            return sum(node.log.read_text().count(text) for node in cluster.nodes)

        elections, chosen = count("elected leader"), random.Random(1)
        source, latencies = soak.calls(state.secrets_in(mib)), []
        pool, end = stack.enter_context(ThreadPoolExecutor(1)), time.monotonic() + seconds
        while time.monotonic() < end:
            window = [next(source) for _ in range(rate * 30)]
            reads = [("GET", f"/v1/kv/r{chosen.randrange(1000)}", None) for _ in window]
            reading = pool.submit(send_all, standby.port, token, reads, rate=rate)
            latencies += send_all(leader.port, token, window, rate=rate)
            reading.result()
            print(len(latencies), "writes;", count("this node is"), "warnings", file=sys.stderr)
        latencies.sort()
        handovers = count("because this node is sick")
        heading("Writes", "p99 ms", "Slowest ms", "Sick parts", "Elections", "Handovers")
        p99, ailments = latencies[len(latencies) * 99 // 100], count("a part of this node is")
        elections = count("elected leader") - elections
        row(len(latencies), p99, latencies[-1], ailments, elections, handovers)
        lines = (it for node in cluster.nodes for it in node.log.read_text().splitlines())
        print(*(it for it in lines if "this node is" in it), sep="\n", file=sys.stderr)
        if handovers:
            raise SystemExit("a busy host caused a handover")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--delay-ms", type=int, default=500)
    parser.add_argument("--plot", type=pathlib.Path, default="target/slow-disk.svg")
    parser.add_argument("--busy-host", type=int, metavar="SECONDS")
    parser.add_argument("--rate", type=int, default=400, help="writes per second on a busy host")
    options = parser.parse_args()
    if options.busy_host:
        busy_host(options.busy_host, options.rate)
    else:
        compare(options.delay_ms, options.plot)


if __name__ == "__main__":
    main()
