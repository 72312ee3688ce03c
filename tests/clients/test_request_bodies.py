"""Request bodies: their encoding, and the memory that they may take."""

import concurrent.futures
import contextlib
import pathlib
import re
import select
import socket

import pytest

pytestmark = pytest.mark.beyond_openbao("it buffers every body and guesses its encoding")
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


def head(path, token, framing):
    return (
        f"PUT /v1/{path} HTTP/1.1\r\nHost: x\r\nX-Vault-Token: {token}\r\n{framing}\r\n\r\n"
    ).encode()


def send(node, *pieces):
    stream = socket.create_connection(("127.0.0.1", node.port), 60)
    with contextlib.suppress(ConnectionError):
        for piece in pieces:
            stream.sendall(piece)
    return stream


def status(stream):
    with stream:
        return int(stream.recv(12).split()[1])


def peak_bytes(node):
    text = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s*(\d+)", text)[1]) << 10


@pytest.mark.parametrize("is_chunked", [False, True])
def test_large_bodies_without_a_valid_token_take_little_memory(cluster, is_chunked):
    active = cluster.await_active()
    body = b'{"a":"' + b"x" * 30_000_000 + b'"}'
    targets = [("kv/a", "", 403), ("auth/userpass/login/a", "s.bad", 403), ("sys/unseal", "", 400)]

    def put(target):
        path, token, expected = target
        if is_chunked:
            start = head(path, token, "Transfer-Encoding: chunked") + b"%x\r\n" % len(body)
            stream = send(active, start, body, b"\r\n0\r\n\r\n")
        else:
            stream = send(active, head(path, token, f"Content-Length: {len(body)}"), body)
        return status(stream) == expected

    before = peak_bytes(active)
    with concurrent.futures.ThreadPoolExecutor(30) as pool:
        refused = list(pool.map(put, targets * 10))
    print("extra bytes:", peak_bytes(active) - before)
    assert peak_bytes(active) - before < 50_000_000
    assert all(refused)
    assert cluster.await_active() is active


def test_every_node_checks_the_token_first_and_spends_no_use(cluster):
    for node in cluster.nodes:
        assert status(send(node, head("kv/a", "s.bad", "Content-Length: 1000000"))) == 403
        made = node.request("POST", "auth/token/create", cluster.root_token, json={"num_uses": 1})
        token = made.json()["auth"]["client_token"]
        assert node.request("PUT", "kv/a", token, json={"a": "x" * 300_000}).status_code == 204


@pytest.mark.parametrize("has_token, count, size", [(False, 30, 200_000), (True, 5, 20_000_000)])
def test_stalled_senders_give_way_to_other_clients(cluster, has_token, count, size):
    node, token = cluster.await_active(), cluster.root_token if has_token else ""
    start, part = head("kv/a", token, f"Content-Length: {size + 1}"), b" " * size
    with contextlib.ExitStack() as stack:
        stalled = [stack.enter_context(send(node, start, part)) for _ in range(count)]
        answer = node.request("PUT", "kv/b", token, json={"a": "x" * 100_000})
        assert answer.status_code == (204 if has_token else 403)
        evicted, _, _ = select.select(stalled, [], [], 20)
        assert evicted and status(evicted[0]) == 503


@pytest.mark.parametrize("headers", [{}, FORM])
def test_body_is_stored_exactly_or_refused_for_its_encoding(cluster, headers):
    node, token, text = cluster.await_active(), cluster.root_token, '{"a": "é", "b": "2"}'
    node.request("PUT", "kv/text", token, data=text.encode("utf-8-sig"), headers=headers)
    for encoding in ["latin-1", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"]:
        answer = node.request("PUT", "kv/text", token, data=text.encode(encoding), headers=headers)
        assert answer.status_code == 400 and "UTF-8" in answer.text, encoding
    assert node.read("kv/text", token) == {"a": "é", "b": "2"}
