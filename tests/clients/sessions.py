"""One token's requests to one node, over a persistent connection."""

import json
import uuid

import requests
from servers import Cluster, Node
from waiting import await_that


class Session:
    def __init__(self, node: Node, token: str) -> None:
        self.node, self.token = node, token
        self.http = requests.Session()
        self.http.trust_env = False
        self.http.headers["X-Vault-Token"] = token

    def send(self, method: str, path: str, body: dict | None = None) -> requests.Response:
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        url = f"{self.node.address}/v1/{path}"
        return self.http.request(method, url, json=body, headers=headers, timeout=60)

    def status(self, method: str, path: str, body: dict | None = None) -> int:
        return self.send(method, path, body).status_code

    def ok(self, method: str, path: str, body: dict | None = None) -> dict:
        """The `auth` or `data` of a request that must succeed."""
        answer = self.send(method, path, body)
        assert answer.ok, (method, path, answer.status_code, answer.text)
        envelope = json.loads(answer.text or "{}")
        return envelope.get("auth") or envelope.get("data") or {}

    def get(self, path: str) -> dict:
        return self.ok("GET", path)

    def put(self, path: str, /, **body: object) -> dict:
        return self.ok("PUT", path, body)

    def mount_versioned(self, path: str) -> None:
        self.put(f"sys/mounts/{path}", type="kv-v2")
        # OpenBao prepares the mount in the background.
        await_that(f"the mount {path}", lambda: self.get(f"{path}/config"))

    def policy(self, capabilities: dict[str, list[str]]) -> str:
        rules = {path: {"capabilities": names} for path, names in capabilities.items()}
        name = uuid.uuid4().hex
        self.put(f"sys/policies/acl/{name}", policy=json.dumps({"path": rules}))
        return name

    def holder(self, capabilities: dict[str, list[str]]) -> "Session":
        """The session of a new token with these capabilities."""
        auth = self.put("auth/token/create", policies=[self.policy(capabilities)])
        return Session(self.node, auth["client_token"])

    def snapshot(self) -> bytes:
        return self.send("GET", "sys/storage/raft/snapshot").content


def restore(cluster: Cluster, archive: bytes, keys: list[str], root_token: str) -> Session:
    """Restores another cluster's snapshot and unseals with that cluster's keys."""
    path = "sys/storage/raft/snapshot-force"
    assert cluster.await_active().request("POST", path, cluster.root_token, data=archive).ok
    await_that("all to seal", lambda: all(node.health() == 503 for node in cluster.nodes))
    cluster.keys, cluster.root_token = keys, root_token
    for node in cluster.nodes:
        if cluster.kind == "openbao":
            # It reads the restored seal configuration only at startup.
            node.kill()
            node.start()
        node.unseal(keys)
    return Session(cluster.await_active(), root_token)


def root_of(cluster: Cluster, index: int = -1) -> Session:
    """The root token at a living node; by default the last, which is usually a standby."""
    return Session(cluster.living[index], cluster.root_token)


def mount(root: Session, kind: str, **config: object) -> str:
    """Mounts a secrets engine at a new path."""
    path = f"{kind}-{uuid.uuid4().hex[:8]}"
    root.put(f"sys/mounts/{path}", type=kind, config=config)
    return path
