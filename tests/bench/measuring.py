"""Load generation and process accounting for the benchmarks."""

import contextlib
import itertools
import json
import pathlib
import re
import resource
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPConnection

from servers import Cluster, Node

Call = tuple[str, str, dict | None]
VALUE = {"value": "x" * 256}


@dataclass
class Load:
    succeeded: float
    refused: float
    broken: float
    seconds: float
    p50_ms: float
    p99_ms: float

    @property
    def rate(self) -> float:
        return self.succeeded / self.seconds


def wrk(address: str, token: str, calls: Iterable[Call], clients: int, seconds: int) -> Load:
    """Each client sends its next request as soon as it has a response."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with tempfile.NamedTemporaryFile("w") as file:
        for method, path, body in calls:
            print(method, path, json.dumps(body) if body else "", file=file)
        file.flush()
        script = str(pathlib.Path(__file__).with_name("requests.lua"))
        command = ["wrk", "-t1", f"-c{clients}", f"-d{seconds}", "--timeout=30", "-s", script]
        command += ["-H", f"X-Vault-Token: {token}", address, "--", file.name]
        output = subprocess.check_output(command, text=True)
    return Load(*map(float, output.splitlines()[-1].split()))


def send_all(
    port: int, token: str, calls: Iterable[Call], clients: int = 16, rate: float = 0
) -> list[float]:
    """Sends each call once and returns the sorted latencies in ms. With a rate, latency
    counts from the scheduled time, so a stall is charged to every request that it delays."""
    numbered, start = list(enumerate(calls)), time.monotonic() + 0.1

    def client(first: int) -> list[float]:
        connection, latencies = HTTPConnection("127.0.0.1", port, 300), []
        for number, (method, path, body) in numbered[first::clients]:
            due = start + number / rate if rate else time.monotonic()
            time.sleep(max(0, due - time.monotonic()))
            data = json.dumps(body).encode() if body else None
            connection.request(method, path, data, {"X-Vault-Token": token})
            response = connection.getresponse()
            text = response.read()
            assert response.status < 300, (path, response.status, text)
            latencies.append((time.monotonic() - due) * 1000)
        return latencies

    with ThreadPoolExecutor(clients) as pool:
        return sorted(ms for part in pool.map(client, range(clients)) for ms in part)


def exchange(port: int, calls: Iterable[tuple[str, Call]], clients: int) -> list[bytes]:
    """Sends each call with its token and returns the bodies. `http.client` would spend more
    CPU on a request than the server does."""
    bodies, calls = [], iter(calls)
    with contextlib.ExitStack() as stack:
        files = []
        for _ in range(clients):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), 300))
            files.append(stack.enter_context(connection.makefile("rwb")))
        while batch := list(zip(files, calls, strict=False)):
            for file, (token, (method, path, body)) in batch:
                data = json.dumps(body) if body else ""
                headers = f"Host: vault\r\nX-Vault-Token: {token}\r\nContent-Length: {len(data)}"
                file.write(f"{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{data}".encode())
                file.flush()
            for file, (_, call) in batch:
                head = b"".join(itertools.takewhile(bytes.strip, file))
                length = re.search(rb"(?i)content-length: (\d+)", head)
                bodies.append(file.read(int(length[1]) if length else 0))
                assert head.startswith(b"HTTP/1.1 2"), (call, head, bodies[-1])
    return bodies


def cpu_seconds(pid: int) -> float:
    # The id of a process's CPU-time clock, as clock_getcpuclockid(3) computes it.
    return time.clock_gettime(~pid << 3 | 2)


def counter(pid: int, file: str, name: str) -> int:
    return int(re.findall(rf"{name}:\s+(\d+)", pathlib.Path(f"/proc/{pid}/{file}").read_text())[0])


def resident_mib(pid: int) -> float:
    return counter(pid, "status", "VmRSS") / 1024


def put(node: Node, token: str, path: str, /, **body: object) -> dict:
    response = node.request("PUT", path, token, json=body, timeout=300)
    assert response.ok, (path, response.text)
    return response.json() if response.content else {}


def rule(path: str) -> str:
    return f'path "{path}" {{ capabilities = ["create", "read", "update"] }}\n'


@contextlib.contextmanager
def unstarted(size: int = 3, kind: str = "holdfast") -> Iterator[Cluster]:
    """A cluster with its server's default settings."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(pathlib.Path(directory), size, kind)
        for node in cluster.nodes:
            tuning = r".*(performance_multiplier|disable_standby_reads).*\n"
            node.config.write_text(re.sub(tuning, "", node.config.read_text()))
        try:
            yield cluster
        finally:
            cluster.stop_all()


def row(*cells: object) -> None:
    def text(cell: object) -> str:
        if isinstance(cell, float):
            return f"{cell:,.0f}" if cell >= 100 else f"{cell:.3g}"
        return "" if cell is None else str(cell)

    print("|", " | ".join(map(text, cells)), "|", flush=True)


def heading(*names: str) -> None:
    print()
    row(*names)
    print("|---" * len(names) + "|")
