"""The contents of the compatibility fixtures, and the check that they are all there."""

import hashlib
import pathlib
import re
import subprocess
from typing import Any

import requests
from servers import REPOSITORY, Cluster, Node, program_of
from test_ha_only import SharedNode

FIXTURES = REPOSITORY / "tests" / "compat" / "testdata"
POLICY = """path "kv/*" { capabilities = ["read"] }
path "kv/early/1" { capabilities = ["deny"] }
"""
SECRETS = {
    **{str(n): {"value": hashlib.sha256(bytes(n)).hexdigest()} for n in range(10)},
    "Käse und Brot": {"nested": {"list": [1, 2.5, None, True]}, "text": "€" * 1500},
}


def call(node: Node, token: str | None, method: str, path: str, /, **body: Any) -> Any:
    # Node.request would check the path against an OpenAPI document that has no userpass mount.
    url, headers = f"{node.address}/v1/{path}", {"X-Vault-Token": token}
    answer = requests.request(method, url, headers=headers, json=body or None, timeout=60)
    assert answer.status_code in (200, 204), f"{method} {path}: {answer.text}"
    return answer.json() if answer.content else None


def fill(node: Node, root: str, name: str) -> dict[str, str]:
    """Writes secrets, a policy, a user and tokens under `name`. Returns the tokens."""
    for key, value in {**SECRETS, "deleted": {"a": "b"}}.items():
        call(node, root, "PUT", f"kv/{name}/{key}", **value)
    call(node, root, "DELETE", f"kv/{name}/deleted")
    call(node, root, "PUT", f"sys/policies/acl/{name}", policy=POLICY)
    if "userpass/" not in node.read("sys/auth", root):
        call(node, root, "POST", "sys/auth/userpass", type="userpass")
    call(node, root, "POST", f"auth/userpass/users/{name}", password="test", token_policies=[name])
    # The fixtures' tokens must not expire.
    century = "876000h"
    call(node, root, "POST", "sys/auth/token/tune", max_lease_ttl=century)
    tokens = {}
    for kind in ("valid", "revoked"):
        auth = call(node, root, "POST", "auth/token/create", policies=[name], ttl=century)["auth"]
        assert auth["lease_duration"] > 875_000 * 3600, auth
        tokens[kind] = auth["client_token"]
    call(node, tokens["valid"], "PUT", "cubbyhole/own", value=name)
    call(node, root, "POST", "auth/token/revoke", token=tokens["revoked"])
    return tokens


def check(node: Node, root: str, filled: dict[str, dict[str, str]]) -> None:
    """Checks everything that `fill` wrote; `filled` maps its names to its results."""
    assert filled
    for name, tokens in filled.items():
        keys = call(node, root, "LIST", f"kv/{name}")["data"]["keys"]
        assert {key: node.read(f"kv/{name}/{key}", root) for key in keys} == SECRETS
        assert node.read(f"sys/policies/acl/{name}", root)["policy"] == POLICY
        login = call(node, None, "POST", f"auth/userpass/login/{name}", password="test")
        for token in (tokens["valid"], login["auth"]["client_token"]):
            assert node.read(f"kv/{name}/0", token) == SECRETS["0"]
            assert node.read("kv/early/1", token) == 403
        assert node.read("cubbyhole/own", tokens["valid"]) == {"value": name}
        assert node.read(f"kv/{name}/0", tokens["revoked"]) == 403


def raft_cluster(folder: pathlib.Path) -> Cluster:
    """Three nodes on the cluster ports of the stored membership, which `free_port` avoids."""
    cluster = Cluster(folder, snapshot_threshold=150, trailing_logs=10)
    for port, node in enumerate(cluster.nodes, 32_751):
        address = f"127.0.0.1:{port}"
        node.config.write_text(node.config.read_text().replace(node.cluster_address, address))
        node.cluster_port, node.cluster_address = port, address
    return cluster


def file_cluster(folder: pathlib.Path) -> Cluster:
    cluster = Cluster(folder, size=0)
    storage = f'storage "file" {{ path = "{folder}/node/data" }}\n'
    cluster.nodes = [SharedNode("node", folder, storage, elects=False)]
    return cluster


def help_of(arguments: list[str]) -> str:
    """The parser rejects an unknown command or flag before it reaches `--help`."""
    command = [program_of("holdfast"), *arguments, "--help"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, f"{arguments}: {done.stderr}"
    return done.stdout


def probe(cluster: Cluster, method: str, template: str) -> str:
    """The status of an empty request to a route of a single node, with a disposable root token."""
    node = cluster.await_active()
    token = call(node, cluster.root_token, "POST", "auth/token/create")["auth"]["client_token"]
    url = f"{node.address}/v1" + re.sub(r"\{\w+\}", "x", template)
    answer = requests.request(method, url, headers={"X-Vault-Token": token}, timeout=60)
    if template == "/sys/seal":
        node.unseal(cluster.keys)
    is_unrouted = not answer.ok and re.search("unsupported path|no handler", answer.text)
    return "unrouted" if is_unrouted else str(answer.status_code)
