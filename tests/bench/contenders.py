"""The servers that `compare.py` measures, behind one interface."""

import base64
import contextlib
import pathlib
import subprocess
import tempfile
from collections.abc import Callable
from dataclasses import dataclass

import requests
from measuring import VALUE, Call, put, rule, send_all, unstarted
from servers import Cluster, Tls, free_port, program_of, start_process
from waiting import await_that

KEYS = range(1000)


@dataclass
class Contender:
    """The leader is first in `ports` and `pids`."""

    ports: list[int]
    pids: list[int]
    calls: dict[str, list[Call]]
    token: str = "none"
    tls_port: int = 0
    data: pathlib.Path | None = None
    cluster: Cluster | None = None
    # Whether the node at a port leads now.
    leads: Callable[[int], bool] | None = None


def vault(stack: contextlib.ExitStack, kind: str, audited: bool = False) -> Contender:
    cluster = stack.enter_context(unstarted(3, kind))
    # Holdfast's default, and OpenBao's advice for production. The peers default to 5.
    tuned = 'storage "raft" {\n  performance_multiplier = 1'
    for node in cluster.nodes:
        node.config.write_text(node.config.read_text().replace('storage "raft" {', tuned))
    first, tls_port = cluster.nodes[0], free_port()
    tls = Tls(first.directory)
    extra = f"""listener "tcp" {{
      address = "127.0.0.1:{tls_port}"
      cluster_address = "127.0.0.1:{free_port()}"
      tls_cert_file = "{tls.certificate}"
      tls_key_file = "{tls.key}"
    }}\n"""
    first.config.write_text(first.config.read_text() + extra)
    log = f"{first.directory}/audit"
    audit = f'audit "file" "log" {{ options {{ file_path = "{log}" }} }}\n'
    for node in cluster.nodes if audited and kind != "vault" else []:
        node.config.write_text(node.config.read_text() + audit)
    cluster.form(1, 1).mount_kv()
    assert cluster.await_active() is first
    token = cluster.root_token
    put(first, token, "sys/mounts/v2", type="kv-v2")
    calls: dict[str, list[Call]] = {
        "write": [("PUT", f"/v1/kv/{n}", VALUE) for n in KEYS],
        "read": [("GET", f"/v1/kv/{n}", None) for n in KEYS],
        "write v2": [("PUT", f"/v1/v2/data/{n}", {"data": VALUE}) for n in KEYS],
        "read v2": [("GET", f"/v1/v2/data/{n}", None) for n in KEYS],
    }
    await_that("KV v2", lambda: first.request("GET", "v2/config", token).ok)
    send_all(first.port, token, calls["write"] + calls["write v2"])
    if audited and kind == "vault":
        put(first, token, "sys/audit/file", type="file", options={"file_path": log})
    if audited:
        put(first, token, "sys/policies/acl/app", policy=rule("v2/data/*"))
        token = put(first, token, "auth/token/create", policies=["app"])["auth"]["client_token"]
    ports, pids = zip(*((node.port, node.process.pid) for node in cluster.nodes), strict=True)

    def leads(port: int) -> bool:
        return cluster.nodes[ports.index(port)].health() == 200

    return Contender(list(ports), list(pids), calls, token, tls_port, first.data, cluster, leads)


def spawn(stack: contextlib.ExitStack, *command: str) -> int:
    process = stack.enter_context(start_process(command, subprocess.DEVNULL))
    stack.callback(process.kill)
    return process.pid


def etcd(stack: contextlib.ExitStack) -> Contender:
    directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    peers = {free_port(): f"http://127.0.0.1:{free_port()}" for _ in range(3)}
    pids = {
        port: spawn(
            stack,
            "etcd",
            f"--name={port}",
            f"--data-dir={directory}/{port}",
            f"--listen-client-urls=http://127.0.0.1:{port}",
            f"--advertise-client-urls=http://127.0.0.1:{port}",
            f"--listen-peer-urls={url}",
            f"--initial-advertise-peer-urls={url}",
            "--initial-cluster=" + ",".join(f"{name}={peer}" for name, peer in peers.items()),
        )
        for port, url in peers.items()
    }

    def leads(port: int) -> bool:
        url = f"http://127.0.0.1:{port}/v3/maintenance/status"
        status = requests.post(url, json={}, timeout=30).json()
        return status.get("leader") == status["header"]["member_id"]

    def encoded(**fields: object) -> dict[str, str]:
        return {name: base64.b64encode(str(v).encode()).decode() for name, v in fields.items()}

    await_that("an etcd leader", lambda: any(map(leads, peers)))
    ports = sorted(peers, key=leads, reverse=True)
    calls: dict[str, list[Call]] = {
        "write": [("POST", "/v3/kv/put", encoded(key=n, **VALUE)) for n in KEYS],
        "read": [("POST", "/v3/kv/range", encoded(key=n)) for n in KEYS],
    }
    send_all(ports[0], "none", calls["write"])
    data = directory / str(ports[0])
    return Contender(ports, [pids[port] for port in ports], calls, data=data, leads=leads)


def ceiling(stack: contextlib.ExitStack) -> Contender:
    port, program = free_port(), pathlib.Path(program_of("holdfast")).parent / "examples/ceiling"
    pid = spawn(stack, str(program), str(port))
    await_that("hyper", lambda: requests.get(f"http://127.0.0.1:{port}", timeout=5).ok)
    return Contender([port], [pid], {"read": [("GET", "/", None)]})
