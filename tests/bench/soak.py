"""Overwrites and churns a large state on Holdfast and on OpenBao, and plots what that costs over
time. They run in turn at the same fixed rate, because each would stall the other on a shared disk.
Fails unless Holdfast's curves stay flat."""

import argparse
import contextlib
import pathlib
import random
import statistics
import sys
import time
from collections.abc import Iterator

import state
from measuring import Call, heading, row, send_all, unstarted
from servers import Cluster

MEASURES = ("Disk MiB", "Tables", "Heap MiB", "p99 ms")
COLORS = {"holdfast": "#0b62a4", "openbao": "#d9730d"}
WINDOW_SECONDS = 30
# The last third may exceed the middle third by this share, and by these amounts.
GROWTH_MAX = 0.25
NOISE = (0, 4, 0, 5)

Samples = list[list[float]]


def calls(count: int) -> Iterator[Call]:
    """Overwrites random secrets, and replaces the oldest secret with a new one."""
    chosen, oldest = random.Random(1), 0
    while True:
        for _ in range(2):
            yield "PUT", f"/v1/kv/s{oldest + chosen.randrange(1, count)}", state.SECRET
        yield "PUT", f"/v1/kv/s{oldest + count}", state.SECRET
        yield "DELETE", f"/v1/kv/s{oldest}", None
        oldest += 1


def prepare(stack: contextlib.ExitStack, kind: str, mib: int) -> Cluster:
    cluster = stack.enter_context(unstarted(1, kind))
    node = cluster.nodes[0]
    tuned = node.config.read_text().replace("node_id", "performance_multiplier = 1\n  node_id")
    node.config.write_text(tuned)
    cluster.form(1, 1).mount_kv()
    state.load(node, cluster.root_token, mib)
    return cluster


def soak(cluster: Cluster, options: argparse.Namespace) -> Samples:
    node, source, samples = cluster.nodes[0], calls(state.secrets_in(options.mib)), []
    end = time.monotonic() + options.seconds
    while time.monotonic() < end:
        window = [next(source) for _ in range(options.rate * WINDOW_SECONDS)]
        latencies = send_all(node.port, cluster.root_token, window, rate=options.rate)
        tables = len(list(node.data.glob("snapshots/*.tbl")))
        p99 = latencies[len(latencies) * 99 // 100]
        samples.append([state.disk_mib(node), tables, state.heap_mib(node), p99])
        print(*(f"{it:.0f}" for it in samples[-1]), sep="\t", file=sys.stderr)
    return samples


def plot(results: dict[str, Samples], seconds: int) -> str:
    parts = ['<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 720 640" font-size="13">']
    for panel, name in enumerate(MEASURES):
        top = max(it[panel] for samples in results.values() for it in samples) or 1
        base = 160 * panel + 145
        parts.append(f'<text x="10" y="{base - 128}">{name}: 0 to {top:,.0f}, {seconds} s</text>')
        parts.append(f'<path d="M10 {base - 120}V{base}H710" fill="none" stroke="gray"/>')
        for column, (kind, samples) in enumerate(results.items()):
            step, color = 700 / max(1, len(samples) - 1), COLORS[kind]
            points = (
                f"{10 + n * step:.0f},{base - 120 * it[panel] / top:.0f}"
                for n, it in enumerate(samples)
            )
            parts.append(f'<polyline points="{" ".join(points)}" fill="none" stroke="{color}"/>')
            parts.append(f'<text x="{570 + 70 * column}" y="{base - 128}" fill="{color}">')
            parts.append(f"{kind}</text>")
    return "\n".join([*parts, "</svg>\n"])


def thirds(samples: Samples, panel: int) -> list[float]:
    third = max(1, len(samples) // 3)
    return [statistics.fmean(it[panel] for it in samples[n * third :][:third]) for n in range(3)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--seconds", type=int, default=3600)
    parser.add_argument("--rate", type=int, default=400, help="requests per second")
    parser.add_argument("--alone", action="store_true", help="leave out OpenBao")
    parser.add_argument("--plot", type=pathlib.Path, default="target/soak.svg")
    options = parser.parse_args()
    results = {}
    for kind in ["holdfast"] if options.alone else COLORS:
        print(f"{kind}: {', '.join(MEASURES)}", file=sys.stderr)
        with contextlib.ExitStack() as stack:
            results[kind] = soak(prepare(stack, kind, options.mib), options)
    options.plot.write_text(plot(results, options.seconds))
    heading("Mean", *(f"{kind}, third {n}" for kind in results for n in (1, 2, 3)))
    growing = []
    for panel, name in enumerate(MEASURES):
        row(name, *(mean for samples in results.values() for mean in thirds(samples, panel)))
        _, middle, last = thirds(results["holdfast"], panel)
        growing += [name] * (last > middle * (1 + GROWTH_MAX) + NOISE[panel])
    if growing:
        raise SystemExit(f"not flat: {', '.join(growing)}")


if __name__ == "__main__":
    main()
