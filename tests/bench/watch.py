"""Event streams beside etcd's watch: latency, and what many subscribers cost a node.

Each subscriber has its own connection. The clients are bare sockets on one thread, so that no
client library's threads or queues are part of a latency. etcd gets gRPC, for writes too.
"""

import argparse
import contextlib
import json
import re
import resource
import select
import socket
import statistics
import struct
import time
from collections.abc import Iterator

import contenders
from measuring import VALUE, cpu_seconds, heading, put, resident_mib, row

TIMEOUT_SECONDS = 30
STREAMS_PER_TOKEN = 1000
WRITERS = 64
TURNS = 10
# The pause between writes, and the share of --seconds that a turn lasts.
PACES = {"20 ms apart": (0.02, 0.4), "back to back": (0, 0.1)}
LATENCIES = ["From ack, p50", "p99", "From request, p50", "p99"]
POLICY = """
path "sys/events/subscribe/*" { capabilities = ["read"] }
path "kv/seen/*" {
  capabilities          = ["list", "subscribe"]
  subscribe_event_types = ["*"]
}
"""
# Each stream has its own entity, and so its own rule.
OWN_POLICY = POLICY.replace("kv/seen/*", "kv/+/{{identity.entity.name}}/*")
UPGRADE = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)
# HTTP/2's frame types and flags (RFC 9113).
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4


class Connection(socket.socket):
    def __init__(self, port: int, token: str) -> None:
        super().__init__()
        self.settimeout(TIMEOUT_SECONDS)
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # A reset leaves no port in TIME_WAIT for the next 10,000 connections.
        self.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connect(("127.0.0.1", port))
        self.token, self.buffer = token, b""

    def receive(self) -> bytes:
        data = self.recv(1 << 16)
        assert data, f"the server closed a connection after {self.buffer!r}"
        return data

    def events(self) -> set[int]:
        """Reads once, and returns the numbers of the latest keys. A key may span two reads."""
        self.buffer = self.buffer[-16:] + self.receive()
        assert b"hidden/" not in self.buffer, self.buffer
        return {int(number) for number in re.findall(rb"seen/(\d+)_", self.buffer)}


class Lines(Connection):
    def request(self, line: str, headers: str = "", body: str = "") -> None:
        headers += f"Host: vault\r\nX-Vault-Token: {self.token}\r\n"
        self.sendall(f"{line} HTTP/1.1\r\n{headers}\r\n{body}".encode())

    def subscribe(self) -> None:
        self.request("GET /v1/sys/events/subscribe/kv*")

    def write(self, key: str) -> None:
        body = json.dumps(VALUE)
        self.request(f"PUT /v1/kv/{key}", f"Content-Length: {len(body)}\r\n", body)

    def is_acknowledged(self) -> bool:
        """Reads once, and returns whether the request has succeeded."""
        self.buffer += self.receive()
        if b"\r\n\r\n" not in self.buffer:
            return False
        assert self.buffer[9:12] in (b"101", b"200", b"204"), self.buffer
        self.buffer = b""
        return True


class WebSocket(Lines):
    def subscribe(self) -> None:
        self.request("GET /v1/sys/events/subscribe/kv*?json=true", UPGRADE)


class Grpc(Connection):
    """As much HTTP/2 as one call at a time needs. Only a successful call returns a message."""

    def __init__(self, port: int, token: str) -> None:
        super().__init__(port, token)
        self.stream, self.frames = -1, b""
        window = struct.pack(">I", 1 << 30)
        settings = frame(SETTINGS, 0, 0, b"\0\4" + window) + frame(WINDOW_UPDATE, 0, 0, window)
        self.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings)

    def call(self, method: str, message: bytes, flags: int) -> None:
        self.stream += 2
        headers = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.{method}"}
        headers |= {":authority": "etcd", "content-type": "application/grpc", "te": "trailers"}
        block = "".join(f"\0{len(k):c}{k}{len(v):c}{v}" for k, v in headers.items()).encode()
        body = frame(DATA, flags, self.stream, struct.pack(">xI", len(message)) + message)
        self.sendall(frame(HEADERS, END_HEADERS, self.stream, block) + body)

    def subscribe(self) -> None:
        self.call("Watch/Watch", protobuf(protobuf(b"seen/", b"seen0")), 0)

    def write(self, key: str) -> None:
        self.call("KV/Put", protobuf(key.encode(), VALUE["value"].encode()), END_STREAM)

    def is_acknowledged(self) -> bool:
        return bool(self.receive())

    def receive(self) -> bytes:
        self.frames += super().receive()
        data = b""
        while (end := 9 + int.from_bytes(self.frames[:3])) <= len(self.frames):
            (kind, flags), payload = self.frames[3:5], self.frames[9:end]
            self.frames = self.frames[end:]
            assert kind not in (RST_STREAM, GOAWAY), payload
            if kind == DATA:
                data += payload
            elif kind in (SETTINGS, PING) and not flags & ACK:
                self.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
        return data


Client = Lines | Grpc


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


def protobuf(*fields: bytes) -> bytes:
    """A message with the fields 1, 2 and so on, each below 16 KiB."""
    return b"".join(
        bytes([number << 3 | 2, len(field) & 127 | 128, len(field) >> 7]) + field
        for number, field in enumerate(fields, 1)
    )


class Poller:
    def __init__(self, clients: list[Client]) -> None:
        self.epoll, self.clients = select.epoll(), {client.fileno(): client for client in clients}
        for client in clients:
            self.epoll.register(client, select.EPOLLIN)

    def ready(self, since: float) -> Iterator[tuple[Client, float]]:
        """The readable clients, all with the same time, so that their order does not count."""
        events, now = self.epoll.poll(0.1), time.monotonic()
        assert now < since + TIMEOUT_SECONDS, "timed out waiting for a response or an event"
        return ((self.clients[descriptor], now) for descriptor, _ in events)


class Bench:
    """A new cluster, so that no measurement reuses memory that another freed."""

    def __init__(self, stack: contextlib.ExitStack, kind: type[Client]) -> None:
        self.stack, self.kind = stack, kind
        self.server = (
            contenders.etcd(stack) if kind is Grpc else contenders.vault(stack, "holdfast")
        )
        leader, token = self.server.ports[0], self.server.token
        self.writers = [stack.enter_context(kind(leader, token)) for _ in range(WRITERS)]
        # Holdfast closes a connection that sends no first request within ten seconds.
        self.hidden_rate([], 0)

    def token(self) -> str:
        if not self.server.cluster:
            return ""
        node, root = self.server.cluster.nodes[0], self.server.token
        put(node, root, "sys/policies/acl/watch", policy=POLICY)
        return put(node, root, "auth/token/create", policies=["watch"])["auth"]["client_token"]

    def log_in(self, name: str) -> str:
        """Creates an entity, as a first login does, and returns its token."""
        node, root = self.server.cluster.nodes[0], self.server.token
        created = put(node, root, "auth/token/create/own", entity_alias=name, policies=["own"])
        return created["auth"]["client_token"]

    def subscribe(self, node: int, count: int, tokens: list[str] | None = None) -> list[Client]:
        tokens = tokens or [self.token() for _ in range(0, count, STREAMS_PER_TOKEN)]
        clients = []
        for first in range(0, count, 50):
            for number in range(first, min(first + 50, count)):
                client = self.kind(self.server.ports[node], tokens[number % len(tokens)])
                clients.append(self.stack.enter_context(client))
                client.subscribe()
            for client in clients[first:]:
                while not client.is_acknowledged():
                    pass
        return clients

    def latencies(self, node: int, pause: float, seconds: float) -> list[tuple[float, float]]:
        """Each event's delay from its acknowledgement, which may be negative, and from its request.
        The first event is left out: a node's first stream waits until the history is decrypted."""
        (subscriber,), writer = self.subscribe(node, 1), self.writers[0]
        self.fan_out_ms([subscriber], 0)
        sent, acknowledged, seen = [], [], {}
        due = time.monotonic()
        end = due + seconds
        while due < end or min(len(seen), len(acknowledged)) < len(sent):
            wait = due - time.monotonic() if due < end else 1
            if wait <= 0:
                sent.append(time.monotonic())
                writer.write(f"seen/{len(acknowledged)}_")
                due = end
                continue
            ready, now = select.select([subscriber, writer], [], [], wait)[0], time.monotonic()
            assert now < end + TIMEOUT_SECONDS, f"{len(seen)} events for {len(sent)} writes"
            for number in subscriber.events() if subscriber in ready else []:
                seen.setdefault(number, now)
            if writer in ready and writer.is_acknowledged():
                acknowledged.append(now)
                due = sent[-1] + pause
        subscriber.close()
        return [(at - acknowledged[number], at - sent[number]) for number, at in seen.items()]

    def hidden_rate(self, subscribers: list[Client], seconds: float) -> float:
        """Writes per second to keys outside the subscribers' policy, or in etcd their range."""
        poller, busy = Poller(self.writers + subscribers), set(self.writers)
        start, count = time.monotonic(), 0
        for writer in busy:
            writer.write(f"hidden/{writer.fileno()}")
        while busy:
            for client, now in poller.ready(start + seconds):
                if client not in busy:
                    client.events()
                elif client.is_acknowledged():
                    count += 1
                    if now < start + seconds:
                        client.write(f"hidden/{client.fileno()}")
                    else:
                        busy.remove(client)
        return count / (time.monotonic() - start)

    def fan_out_ms(self, subscribers: list[Client], number: int) -> float:
        """From a write's request until this process has read its event on every connection."""
        poller, waiting, writer = Poller(subscribers), set(subscribers), self.writers[0]
        start = time.monotonic()
        writer.write(f"seen/{number}_")
        while waiting:
            waiting -= {client for client, _ in poller.ready(start) if number in client.events()}
        elapsed = time.monotonic() - start
        while not writer.is_acknowledged():
            pass
        return elapsed * 1000

    def idle_percent(self, seconds: float) -> float:
        before = cpu_seconds(self.server.pids[0])
        time.sleep(seconds)
        return (cpu_seconds(self.server.pids[0]) - before) / seconds * 100

    def crowd(self, count: int, seconds: float) -> dict[str, float]:
        """What `count` subscribers cost the leader."""
        pid = self.server.pids[0]
        # The cluster may still be busy with its first writes.
        time.sleep(seconds / 5)
        idle, before = self.idle_percent(seconds / 4), resident_mib(pid)
        subscribers = self.subscribe(0, count)
        fan_outs = [self.fan_out_ms(subscribers, number) for number in range(5)]
        figures = {
            "One event reaches all, median ms": statistics.median(fan_outs),
            # By default, this covers one report of progress to each stream.
            "Idle CPU, % of a core": self.idle_percent(2 * seconds),
            "Idle CPU without them": idle,
            "Resident KiB per subscriber": (resident_mib(pid) - before) * 1024 / count,
            "Hidden writes per second": self.hidden_rate(subscribers, seconds * 0.6),
        }
        # Fails if the load ended a stream.
        self.fan_out_ms(subscribers, len(fan_outs))
        for subscriber in subscribers:
            subscriber.close()
        time.sleep(seconds * 0.4)
        return figures | {"Hidden writes without them": self.hidden_rate([], seconds * 0.6)}

    def login_ms(self, name: str, seconds: float) -> float:
        """The leader's CPU time for a first login and the next write, less its idle time."""
        pid, count = self.server.pids[0], 20
        idle = self.idle_percent(seconds) / 100
        start, before = time.monotonic(), cpu_seconds(pid)
        for number in range(count):
            self.log_in(f"{name}{number}")
            put(self.server.cluster.nodes[0], self.server.token, "kv/hidden/0", **VALUE)
            time.sleep(seconds / count)
        return (cpu_seconds(pid) - before - idle * (time.monotonic() - start)) * 1000 / count

    def own_rules(self, count: int, seconds: float) -> None:
        """What streams cost that each have a rule such as `kv/+/app7/*`."""
        node, root = self.server.cluster.nodes[0], self.server.token
        put(node, root, "sys/policies/acl/own", policy=OWN_POLICY)
        put(node, root, "auth/token/roles/own", allowed_entity_aliases="*")
        tokens = [self.log_in(f"app{number}") for number in range(count)]
        rates: dict[bool, list[float]] = {False: [], True: []}
        logins: dict[bool, list[float]] = {False: [], True: []}
        for turn, has_streams in enumerate([False, True] * 3):
            self.hidden_rate([], 0)
            subscribers = self.subscribe(0, count, tokens) if has_streams else []
            rates[has_streams].append(self.hidden_rate(subscribers, seconds * 0.6))
            logins[has_streams].append(self.login_ms(f"new{turn}-", seconds * 0.6))
            for subscriber in subscribers:
                subscriber.close()
            time.sleep(seconds * 0.4)
        heading("Each with its own `+` rule", f"{count:,} streams", "None")
        for name, figures in [("Hidden writes per second", rates), ("First login, CPU ms", logins)]:
            row(name, *(statistics.median(figures[it]) for it in (True, False)))


def compare_latencies(benches: dict[str, Bench], seconds: float) -> None:
    """The servers take turns, because the host's speed varies."""
    heading("Node", "Writes", "Stream", *LATENCIES)
    for node, role in enumerate(["leader", "follower"]):
        for pace, (pause, share) in PACES.items():
            samples: dict[str, list[tuple[float, float]]] = {name: [] for name in benches}
            for name in [*benches] * TURNS:
                samples[name] += benches[name].latencies(node, pause, seconds * share)
            for name, delays in samples.items():
                columns = (statistics.quantiles(it, n=100) for it in zip(*delays, strict=True))
                row(role, pace, name, *(it[rank - 1] * 1000 for it in columns for rank in (50, 99)))
    assert all(it.server.leads(it.server.ports[0]) for it in benches.values()), "a leader changed"


def main() -> None:
    kinds = {"lines": Lines, "websocket": WebSocket, "etcd": Grpc}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--subscribers", type=int, default=10_000)
    parser.add_argument("--rules", type=int, default=3000, help="streams with their own rule")
    parser.add_argument("--only-rules", action="store_true", help="measure only those")
    parser.add_argument("--seconds", type=float, default=5, help="scales every measurement")
    parser.add_argument("--streams", nargs="+", choices=kinds, default=list(kinds))
    options = parser.parse_args()
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if not 0 < options.subscribers <= files - 500 or options.seconds <= 0:
        parser.error(f"--subscribers must be 1 to {files - 500} (ulimit -n), --seconds positive")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))

    with contextlib.ExitStack() as stack:
        Bench(stack, Lines).own_rules(options.rules, options.seconds)
    if options.only_rules:
        return
    with contextlib.ExitStack() as stack:
        benches = {name: Bench(stack, kinds[name]) for name in options.streams}
        compare_latencies(benches, options.seconds)
    crowds = {}
    for name in options.streams:
        with contextlib.ExitStack() as stack:
            bench = Bench(stack, kinds[name])
            crowds[name] = bench.crowd(options.subscribers, options.seconds)
            assert bench.server.leads(bench.server.ports[0]), "the leader changed"
    heading(f"{options.subscribers:,} subscribers on the leader", *crowds)
    for figure in crowds[options.streams[0]]:
        row(figure, *(crowd[figure] for crowd in crowds.values()))


if __name__ == "__main__":
    main()
