"""Load from chosen loopback addresses, and the costliest requests that need no token."""

import asyncio
import collections
import contextlib
import http.client
import json
import pathlib
import re
import resource
import threading
import time

from logins import encode

FLOODER, BYSTANDER = "127.0.0.2", "127.0.0.3"
# An object with one member takes 7 bytes to send and about 700 to decode.
NESTED = [{"": 0}] * 2200


def compact(value):
    return json.dumps(value, separators=(",", ":")).encode()


def forged(key, **claims):
    """A JWT of almost 64 KiB of nested objects, under a key that no provider has."""
    header = key.header | {"kid": "unknown"}
    return f"{encode(header)}.{encode(compact(claims | {'n': NESTED * 3}))}.{encode(b's' * 64)}"


def request(method, path, body=b"", token=None):
    head = f"{method} /v1/{path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n"
    return (head + (f"X-Vault-Token: {token}\r\n" if token else "") + "\r\n").encode() + body


def costliest(method, path, fields):
    """The request with the largest query, decoded body and text that the limits allow."""
    if method != "POST":
        target = f"{path}?" + "&".join(map(str, range(10_000)))
        return [request(method, target, token=token) for token in (None, "s.bad")]
    room = (16 << 10) - 100 - len(compact(fields))
    padding = [NESTED[: max(room // 7, 0)], "x" * (250_000 - len(compact(fields))), ""]
    bodies = [compact(fields | {"padding": it}) for it in padding]
    return [request(method, path, body, token) for body in bodies for token in (None, "s.bad")]


def send(node, source, method, path, body=None, token=None):
    """The status and text of the response to one request from the address `source`."""
    connection = http.client.HTTPConnection("127.0.0.1", node.port, 120, (source, 0))
    with contextlib.closing(connection):
        headers = {"X-Vault-Token": token} if token else {}
        connection.request(method, f"/v1/{path}", body and compact(body), headers)
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")


class Flood:
    """`clients` connections from FLOODER that each repeat one of `requests`, or send it once."""

    def __init__(self, node, requests, clients, once=False):
        self.statuses, self.is_over, self.once = collections.Counter(), False, once
        self.thread = threading.Thread(target=asyncio.run, args=[self.run(node, requests, clients)])

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_over = True
        self.thread.join()

    async def run(self, node, requests, clients):
        sent = [requests[number % len(requests)] for number in range(clients)]
        tasks = [asyncio.create_task(self.client(node, it)) for it in sent]
        while not self.is_over:
            await asyncio.sleep(0.02)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    async def client(self, node, sent):
        while True:
            with contextlib.suppress(OSError, EOFError):
                streams = asyncio.open_connection("127.0.0.1", node.port, local_addr=(FLOODER, 0))
                reader, writer = await streams
                with contextlib.closing(writer):
                    await self.repeat(reader, writer, sent)
                    return

    async def repeat(self, reader, writer, sent):
        while True:
            writer.write(sent)
            head = await reader.readuntil(b"\r\n\r\n")
            self.statuses[int(head[9:12])] += 1
            length = re.search(rb"content-length: (\d+)", head)
            if length and not sent.startswith(b"HEAD"):
                await reader.readexactly(int(length[1]))
            if self.once:
                return


class Memory:
    """Watches a node's resident memory, and caps what it can allocate."""

    def __init__(self, node, cap=1 << 30):
        self.process = pathlib.Path(f"/proc/{node.process.pid}")
        limit = self.field("VmData") + cap
        resource.prlimit(node.process.pid, resource.RLIMIT_DATA, (limit, limit))
        # The server returns free pages once a second. Those of the set-up would hide growth.
        time.sleep(2)
        self.baseline = self.field("VmRSS")
        self.reset_peak()

    def field(self, name):
        text = (self.process / "status").read_text()
        return int(re.search(rf"{name}:\s*(\d+)", text)[1]) << 10

    def reset_peak(self):
        (self.process / "clear_refs").write_text("5")

    def growth(self):
        return self.field("VmHWM") - self.baseline
