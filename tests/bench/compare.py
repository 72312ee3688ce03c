"""Measures Holdfast beside OpenBao, Vault, etcd and bare hyper, in alternating slices.

OpenBao and Vault run with `performance_multiplier = 1`; the other settings are the defaults.
"""

import argparse
import contextlib
import os
import pathlib
import signal
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import contenders
import requests
from contenders import Contender
from measuring import VALUE, cpu_seconds, heading, resident_mib, row, send_all, wrk
from waiting import await_that, relisting

NAMES = ("Holdfast", "OpenBao", "Vault", "etcd")
# Label, calls, clients, and the port that takes them.
WORKLOADS = [
    ("Writes, 1 client", "write", 1, "leader"),
    ("Writes", "write", 64, "leader"),
    ("Writes, 256 clients", "write", 256, "leader"),
    ("Writes through a standby", "write", 64, "standby"),
    ("Writes, TLS", "write", 64, "tls"),
    ("Reads", "read", 64, "leader"),
    ("Reads, TLS", "read", 64, "tls"),
]
VERSIONED = [("Writes, KV v2", "write v2", 64, "leader"), ("Reads, KV v2", "read v2", 64, "leader")]
# With a token that has a policy, and with a file audit device.
DEPLOYED = [(f"{it.title()}s, as deployed", f"{it} v2", 64, "tls") for it in ("write", "read")]


class Bench:
    def __init__(self, seconds: int, slices: int) -> None:
        self.seconds, self.slices = seconds, slices
        self.rates: dict[str, list[float | None]] = {}

    def once(self, server: Contender, calls: str, clients: int, via: str) -> tuple[float, float]:
        """Requests per second, and CPU µs per request over all nodes."""
        port = {"leader": server.ports[0], "standby": server.ports[-1], "tls": server.tls_port}[via]
        address = f"{'https' if via == 'tls' else 'http'}://127.0.0.1:{port}"
        before = sum(map(cpu_seconds, server.pids))
        load = wrk(address, server.token, server.calls[calls], clients, self.seconds)
        assert load.refused + load.broken <= load.succeeded / 100, load
        return load.rate, (sum(map(cpu_seconds, server.pids)) - before) / load.succeeded * 1e6

    def throughput(self, servers: list[Contender], workloads: list[tuple]) -> None:
        for label, calls, clients, via in workloads:
            samples: list[list[tuple[float, float]]] = [[] for _ in NAMES]
            for _ in range(self.slices):
                for server, taken in zip(servers, samples, strict=False):
                    if calls in server.calls and (via != "tls" or server.tls_port):
                        taken.append(self.once(server, calls, clients, via))
            rates, cpu = (
                [
                    statistics.median(s[column] for s in taken) if taken else None
                    for taken in samples
                ]
                for column in (0, 1)
            )
            self.rates[label] = rates
            row(label, *rates, rates[0] / rates[1], *cpu)

    def latencies(self, server: Contender) -> tuple[float, float]:
        calls = (server.calls["write"] * self.seconds)[: 300 * self.seconds]
        ms = send_all(server.ports[0], server.token, calls, rate=100)
        return ms[len(ms) // 2], ms[len(ms) * 99 // 100]

    def non_voters(self, server: Contender) -> None:
        def leader_cost(nodes: list) -> float:
            def read(node) -> float:
                calls, clients = server.calls["read"], 64 // len(nodes)
                return wrk(node.address, server.token, calls, clients, self.seconds).succeeded

            before = cpu_seconds(server.pids[0])
            with ThreadPoolExecutor(len(nodes)) as pool:
                reads = sum(pool.map(read, nodes))
            return (cpu_seconds(server.pids[0]) - before) / reads * 1e6

        cluster = server.cluster
        heading(
            "Non-voters serving reads", "Leader CPU µs per read", "Ratio", "Write p50 ms", "p99"
        )
        own = leader_cost(cluster.nodes[:1])
        row("none", own, 1, *self.latencies(server))
        for count in range(1, 5):
            node = cluster.node(f"reader{count}").start()
            body = {"leader_api_addr": cluster.nodes[0].address, "non_voter": True}
            node.request("POST", "sys/storage/raft/join", json=body).raise_for_status()
            node.unseal(cluster.keys)
            cluster.await_everywhere("kv/0", VALUE)
            if count != 3:
                cost = leader_cost(cluster.nodes[3:])
                row(count, cost, cost / own, *self.latencies(server))


@relisting
def disk_mib(server: Contender) -> float:
    return sum(file.stat().st_blocks for file in server.data.rglob("*")) / 2048


def failover_seconds(server: Contender, fault: signal.Signals) -> float:
    """From a signal to the leader until another node acknowledges a write."""

    def leader() -> int | None:
        leaders = list(filter(server.leads, server.ports))
        return leaders[0] if len(leaders) == 1 else None

    position = server.ports.index(await_that("one leader", leader))
    method, path, body = server.calls["write"][0]
    url = f"http://127.0.0.1:{server.ports[position - 1]}{path}"
    options = {"json": body, "headers": {"X-Vault-Token": server.token}, "timeout": 0.1}
    os.kill(server.pids[position], fault)
    start = time.monotonic()
    while True:
        assert time.monotonic() < start + 120, "no node took over"
        with contextlib.suppress(requests.RequestException):
            if requests.request(method, url, **options).ok:
                break
        time.sleep(0.01)
    seconds = time.monotonic() - start
    if fault == signal.SIGSTOP:
        os.kill(server.pids[position], signal.SIGCONT)
        # The former leader catches up before the next fault.
        time.sleep(10)
    return seconds


def plot(rates: dict[str, list[float | None]]) -> str:
    """An SVG bar chart of requests per second."""
    colours, shapes, y = ("#0072b2", "#e69f00", "#009e73", "#999"), [], 44
    scale = 440 / max(rate or 0 for values in rates.values() for rate in values)
    shapes.append('<text x="190" y="22" text-anchor="end">Requests per second</text>')
    for number, (name, colour) in enumerate(zip(NAMES, colours, strict=True)):
        shapes.append(f'<text x="{200 + 90 * number}" y="22" fill="{colour}">■ {name}</text>')
    for label, values in sorted(rates.items()):
        shapes.append(f'<text x="190" y="{y + 11}" text-anchor="end">{label}</text>')
        for rate, colour in zip(filter(None, values), colours, strict=False):
            width = round(rate * scale)
            shapes.append(f'<rect x="200" y="{y}" width="{width}" height="12" fill="{colour}"/>')
            shapes.append(f'<text x="{205 + width}" y="{y + 11}">{rate:,.0f}</text>')
            y += 14
        y += 10
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="710" height="{y}" font-size="12" '
        'font-family="sans-serif"><rect width="100%" height="100%" fill="white"/>\n'
        + "\n".join(shapes)
        + "\n</svg>\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=3, help="duration of one slice")
    parser.add_argument("--slices", type=int, default=3, help="slices per workload and server")
    parser.add_argument("--only-deployed", action="store_true", help="stop after the first rows")
    parser.add_argument("--plot", type=pathlib.Path, default="target/bench.svg")
    arguments = parser.parse_args()
    bench = Bench(arguments.seconds, arguments.slices)
    kinds = ("holdfast", "openbao", "vault")
    heading("Requests/s", *NAMES, "× OpenBao", *(f"CPU µs, {name}" for name in NAMES))
    with contextlib.ExitStack() as stack:
        bench.throughput([contenders.vault(stack, kind, audited=True) for kind in kinds], DEPLOYED)
    if arguments.only_deployed:
        return
    with contextlib.ExitStack() as stack:
        servers = [*(contenders.vault(stack, kind) for kind in kinds), contenders.etcd(stack)]

        def each(measure: Callable, *options: object) -> list:
            return [measure(server, *options) for server in servers]

        bench.throughput(servers, WORKLOADS)
        # Before KV v2, where a faster server stores more versions.
        memory, disk = each(lambda server: resident_mib(server.pids[0])), each(disk_mib)
        bench.throughput(servers, VERSIONED)
        rate, cpu = bench.once(contenders.ceiling(stack), "read", 64, "leader")
        row("Bare hyper server", rate, None, None, None, None, cpu, None, None, None)
        p50, p99 = zip(*each(bench.latencies), strict=True)
        bench.non_voters(servers[0])
        heading("", *NAMES, "× OpenBao")
        for label, values in [
            ("Write p50 ms at 100/s", p50),
            ("Write p99 ms at 100/s", p99),
            ("Leader's resident MiB", memory),
            ("Leader's disk MiB", disk),
            ("Leader frozen to next write, s", each(failover_seconds, signal.SIGSTOP)),
            ("Leader killed to next write, s", each(failover_seconds, signal.SIGKILL)),
        ]:
            row(label, *values, values[0] / values[1])
    arguments.plot.write_text(plot(bench.rates))


if __name__ == "__main__":
    main()
