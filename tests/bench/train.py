"""The work that guides the optimization of `make dist`: a day's mix of requests on three nodes.

It shares no workload with the benchmarks, so that their figures say what other users get.
The compiler optimizes code that does not run here for size, so backups and restarts run too.
"""

import base64
import json
import random
import ssl
import string
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPSConnection

from measuring import put, unstarted
from servers import Cluster, Node, Tls, free_port
from waiting import await_that

TEAMS, SECRETS, CLIENTS, STEPS = 6, 400, 24, 2500
FIELDS = ("username", "password", "url", "api_key", "certificate", "notes")
POLICY = """
path "apps/+/{team}/*" {{ capabilities = ["create", "read", "update", "patch", "delete", "list"] }}
path "legacy/{team}/*" {{ capabilities = ["create", "read", "update", "delete", "list"] }}
path "transit/+/{team}" {{ capabilities = ["update"] }}
path "pki/issue/service" {{ capabilities = ["update"] }}
"""


class Application:
    """One client with one connection. Its requests follow from its seed."""

    def __init__(self, seed: int, connection: HTTPConnection) -> None:
        self.random, self.connection = random.Random(seed), connection
        self.team, self.token = f"team{seed % TEAMS}", ""

    def call(self, method: str, path: str, body: dict | None = None, also: int = 0) -> dict:
        """`also` is a status that is as good as success."""
        headers = {"X-Vault-Token": self.token, "User-Agent": "training", "Accept": "*/*"}
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers["Content-Type"] = f"application/{kind}"
        self.connection.request(method, f"/v1/{path}", body and json.dumps(body).encode(), headers)
        response = self.connection.getresponse()
        text = response.read()
        assert response.status < 300 or response.status == also, (path, response.status, text)
        return json.loads(text or "{}")

    def name(self) -> str:
        number = int(self.random.paretovariate(0.4)) % SECRETS
        return f"{self.team}/service{number % 7}/secret{number}"

    def text(self) -> str:
        length = min(int(self.random.lognormvariate(3.5, 1.3)), 8000)
        return "".join(self.random.choices(string.ascii_letters + '0123456789-_/+ \n"', k=length))

    def secret(self) -> dict[str, str]:
        return {it: self.text() for it in self.random.sample(FIELDS, self.random.randint(1, 5))}

    def log_in(self) -> None:
        self.token = ""
        login = {"role_id": self.team, "secret_id": f"secret-of-{self.team}"}
        self.token = self.call("POST", "auth/approle/login", login)["auth"]["client_token"]

    def log_in_again(self) -> None:
        self.call("POST", "auth/token/revoke-self")
        self.log_in()

    def encrypt_and_decrypt(self) -> None:
        body = {"plaintext": base64.b64encode(self.text().encode()).decode()}
        encrypted = self.call("POST", f"transit/encrypt/{self.team}", body)["data"]["ciphertext"]
        self.call("POST", f"transit/decrypt/{self.team}", {"ciphertext": encrypted})

    def run(self) -> None:
        call, name, secret = self.call, self.name, self.secret
        mix: list[tuple[int, Callable[[], object]]] = [
            (40, lambda: call("GET", f"apps/data/{name()}", also=404)),
            (14, lambda: call("POST", f"apps/data/{name()}", {"data": secret()})),
            (2, lambda: call("PATCH", f"apps/data/{name()}", {"data": secret()}, also=404)),
            (1, lambda: call("DELETE", f"apps/data/{name()}")),
            (2, lambda: call("GET", f"apps/metadata/{name()}", also=404)),
            (2, lambda: call("LIST", f"apps/metadata/{self.team}/service1/", also=404)),
            (12, lambda: call("GET", f"legacy/{name()}", also=404)),
            (6, lambda: call("PUT", f"legacy/{name()}", secret())),
            (1, lambda: call("DELETE", f"legacy/{name()}")),
            (1, lambda: call("GET", "apps/data/other/secret", also=403)),
            (4, lambda: call("GET", "auth/token/lookup-self")),
            (2, lambda: call("POST", "auth/token/renew-self")),
            (2, lambda: call("GET", "sys/health?standbyok=true")),
            (1, lambda: call("POST", "pki/issue/service", {"common_name": "web.example.com"})),
            (7, self.encrypt_and_decrypt),
            (3, self.log_in_again),
        ]
        self.log_in()
        weights, steps = zip(*mix, strict=True)
        for step in self.random.choices(steps, weights, k=STEPS):
            step()


def configure(node: Node, root: str) -> None:
    for path, kind in {"apps": "kv-v2", "legacy": "kv", "transit": "transit", "pki": "pki"}.items():
        put(node, root, f"sys/mounts/{path}", type=kind)
    put(node, root, "sys/auth/approle", type="approle")
    put(node, root, "pki/root/generate/internal", common_name="CA", key_type="ec", ttl="48h")
    put(node, root, "pki/roles/service", allow_any_name=True, key_type="ec", ttl="1h")
    for team in (f"team{number}" for number in range(TEAMS)):
        role = f"auth/approle/role/{team}"
        put(node, root, f"sys/policies/acl/{team}", policy=POLICY.format(team=team))
        put(node, root, f"transit/keys/{team}")
        put(node, root, role, role_id=team, token_policies=[team], token_ttl="1h")
        put(node, root, f"{role}/custom-secret-id", secret_id=f"secret-of-{team}")


def back_up_and_restore(cluster: Cluster) -> None:
    leader, root, path = cluster.await_active(), cluster.root_token, "sys/storage/raft/snapshot"
    standby = cluster.standbys()[0]
    standby.stop()
    for number in range(1500):
        put(leader, root, f"legacy/files/{number}", content=random.randbytes(20_000).hex())
    standby.start().unseal(cluster.keys)
    saved = leader.request("GET", path, root, timeout=300)
    saved.raise_for_status()
    leader.request("POST", path, root, data=saved.content, timeout=300).raise_for_status()
    cluster.await_everywhere("legacy/files/1499", leader.read("legacy/files/1499", root))


def main() -> None:
    with unstarted(3) as cluster:
        tls, tls_ports = Tls(cluster.nodes[0].directory), {}
        for node in cluster.nodes:
            tls_ports[node] = free_port()
            # The binary that counts is slow, and an election would fail some requests.
            patient = 'storage "raft" {\n  performance_multiplier = 10'
            node.config.write_text(node.config.read_text().replace('storage "raft" {', patient))
            with node.config.open("a") as config:
                config.write(f"""listener "tcp" {{
                  address = "127.0.0.1:{tls_ports[node]}"
                  cluster_address = "127.0.0.1:{free_port()}"
                  tls_cert_file = "{tls.certificate}"
                  tls_key_file = "{tls.key}"
                }}
                audit "file" "log" {{ options {{ file_path = "{node.directory}/audit" }} }}\n""")
        leader = cluster.form(1, 1).await_active()
        configure(leader, cluster.root_token)
        await_that("KV v2", lambda: leader.request("GET", "apps/config", cluster.root_token).ok)
        trust = ssl.create_default_context(cafile=tls.certificate)

        def run(seed: int) -> None:
            node = cluster.nodes[seed % 5] if seed % 5 < len(cluster.nodes) else leader
            secure = HTTPSConnection("127.0.0.1", tls_ports[node], timeout=300, context=trust)
            plain = HTTPConnection("127.0.0.1", node.port, timeout=300)
            Application(seed, secure if seed % 4 else plain).run()

        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(run, range(CLIENTS)))
        back_up_and_restore(cluster)
        # A server writes its counts only when it exits normally.
        for node in cluster.nodes:
            node.stop()


if __name__ == "__main__":
    main()
