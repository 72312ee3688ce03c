"""The contents of the compatibility fixtures, and the check that they are all there."""

import contextlib
import hashlib
import pathlib
import re
import shutil
import subprocess
from collections.abc import Iterator
from typing import Any

import requests
from databases import Postgres
from logins import Key
from replicas import with_seal
from servers import REPOSITORY, Cluster, Node, program_of
from snapshots import entries
from test_ha_only import SharedNode, in_table

FIXTURES = REPOSITORY / "tests" / "compat" / "testdata"
# Each release has a folder in FIXTURES.
FIRST, SECOND, THIRD, FOURTH = RELEASES = ("95290b9", "e4c60fc", "e18621d5", "cd6b7ffa")
# The fixtures' tokens must not expire.
CENTURY = "876000h"
SEAL = f'seal "static" {{\n  current_key_id = "fixture"\n  current_key = "{"5a" * 32}"\n}}\n'
# A schedule stores its folder's absolute path, and forgets its files if that changes.
BACKUPS = pathlib.Path("/tmp/holdfast-fixture-backups")
# Path parameters for which "x" is unrouted.
SAMPLES = {"form": "pem", "serial": "01"}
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
    call(node, root, "POST", "sys/auth/token/tune", max_lease_ttl=CENTURY)
    tokens = {}
    for kind in ("valid", "revoked"):
        auth = call(node, root, "POST", "auth/token/create", policies=[name], ttl=CENTURY)["auth"]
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


def allowing_audit(cluster: Cluster) -> Cluster:
    """Lets `fill_features` enable an audit device through the API."""
    for node in cluster.nodes:
        node.config.write_text("unsafe_allow_api_audit_creation = true\n" + node.config.read_text())
    return cluster


def fill_features(node: Node, root: str) -> dict[str, Any]:
    """Uses the features that SECOND added, after `fill(node, root, "early")`. Returns the
    credentials that it made, and the responses to reading everything back."""

    def post(path: str, token: str | None = root, /, **body: Any) -> Any:
        answer = call(node, token, "POST", path, **body)
        return answer and (answer["auth"] or answer["data"])

    post("sys/mounts/versions", type="kv-v2", description="versioned")
    post("versions/config", max_versions=5)
    for number in range(1, 7):
        post("versions/data/a/b", data={"number": number})
    post("versions/destroy/a/b", versions=[2])
    post("versions/delete/a/b", versions=[3])
    post("versions/metadata/a/b", cas_required=True, custom_metadata={"owner": "ada"})
    post("sys/rotate")

    # The user's own policy grants nothing in versions/. Only the outer group's does.
    own = "versions/data/{{identity.entity.metadata.team}}/*"
    post("sys/policies/acl/team", policy=f'path "{own}" {{ capabilities = ["read"] }}')
    post("sys/auth/userpass/tune", max_lease_ttl=CENTURY)
    post("auth/userpass/users/ada", password="test", token_ttl=CENTURY)
    login = post("auth/userpass/login/ada", None, password="test")
    post(f"identity/entity/id/{login['entity_id']}", name="ada", metadata={"team": "a"})
    inner = post("identity/group", name="inner", member_entity_ids=[login["entity_id"]])
    post("identity/group", name="outer", member_group_ids=[inner["id"]], policies=["team"])

    post("sys/auth/approle", type="approle")
    post("auth/approle/role/app", token_policies=["early"])
    approle = post("auth/approle/role/app/secret-id")
    key = Key()
    post("sys/auth/jwt", type="jwt")
    post("auth/jwt/config", jwt_validation_pubkeys=[key.pem])
    role = {"role_type": "jwt", "user_claim": "sub", "bound_subject": "job"}
    post("auth/jwt/role/job", token_policies=["early"], **role)
    post("sys/quotas/rate-limit/wide", path="versions/", rate=10_000)
    post("sys/config/cors", allowed_origins=["https://example.com"])
    post("sys/audit/quiet", type="file", options={"file_path": "discard"})
    batch = post("auth/token/create-orphan", type="batch", policies=["early"], ttl=CENTURY)

    paths = [f"versions/data/a/b?version={number}" for number in (4, 5, 6)]
    paths += ["versions/config", "versions/metadata/a/b", "sys/mounts", "sys/auth", "sys/audit"]
    paths += [f"identity/{path}" for path in ("entity/name/ada", "group/name/inner")]
    paths += ["identity/group/name/outer", "auth/userpass/users/ada", "auth/approle/role/app"]
    paths += ["auth/jwt/config", "auth/jwt/role/job", "sys/quotas/rate-limit/wide"]
    paths += ["sys/config/cors"]
    role_id = call(node, root, "GET", "auth/approle/role/app/role-id")["data"]
    return {
        "user": login["client_token"],
        "batch": batch["client_token"],
        "logins": {
            "approle": role_id | {"secret_id": approle["secret_id"]},
            "jwt": {"role": "job", "jwt": key.token(exp=5_000_000_000, iat=1_000_000_000)},
        },
        "responses": {path: call(node, root, "GET", path)["data"] for path in paths},
        "hash": post("sys/audit-hash/quiet", input="text"),
    }


def assert_contains(found: Any, recorded: Any, path: str) -> None:
    """A later release may add fields, and reports its own version."""
    if isinstance(recorded, dict):
        for key in recorded.keys() - {"running_plugin_version"}:
            assert_contains(found[key], recorded[key], f"{path} {key}")
    else:
        assert found == recorded, path


def check_features(node: Node, root: str, features: dict[str, Any]) -> None:
    """Checks everything that `fill_features` wrote, and leaves it as it was."""
    for path, recorded in features["responses"].items():
        assert_contains(call(node, root, "GET", path)["data"], recorded, path)
    assert (
        call(node, root, "POST", "sys/audit-hash/quiet", input="text")["data"] == features["hash"]
    )
    again = call(node, None, "POST", "auth/userpass/login/ada", password="test")["auth"]
    for token in (features["user"], again["client_token"]):
        assert node.read("versions/data/a/b", token)["data"] == {"number": 6}
        assert node.read("versions/data/other/b", token) == 403
    for number in (1, 2, 3):
        assert node.read(f"versions/data/a/b?version={number}", root) == 404
    tokens = [features["batch"]]
    for mount, body in features["logins"].items():
        tokens += [call(node, None, "POST", f"auth/{mount}/login", **body)["auth"]["client_token"]]
    for token in tokens:
        assert node.read("kv/early/0", token) == SECRETS["0"]


def on_fixed_ports(cluster: Cluster, first: int = 32_751) -> Cluster:
    """Moves the nodes to the cluster ports of the stored membership, which `free_port` avoids."""
    for port, node in enumerate(cluster.nodes, first):
        address = f"127.0.0.1:{port}"
        node.config.write_text(node.config.read_text().replace(node.cluster_address, address))
        node.cluster_port, node.cluster_address = port, address
    return cluster


def raft_cluster(folder: pathlib.Path) -> Cluster:
    return on_fixed_ports(Cluster(folder, snapshot_threshold=150, trailing_logs=10))


def auto_seal_cluster(folder: pathlib.Path) -> Cluster:
    cluster = raft_cluster(folder)
    for node in cluster.nodes:
        with_seal(node, SEAL)
    return cluster


def dr_pair(folder: pathlib.Path) -> tuple[Cluster, Cluster]:
    east, west = Cluster(folder / "east", size=1), Cluster(folder / "west", size=1)
    return on_fixed_ports(east), on_fixed_ports(west, 32_752)


def tables_cluster(folder: pathlib.Path) -> Cluster:
    return on_fixed_ports(Cluster(folder, size=1, snapshot_threshold=16, trailing_logs=4))


def self_initializing(folder: pathlib.Path, stanzas: str) -> Cluster:
    cluster = on_fixed_ports(
        Cluster(folder, snapshot_threshold=150, trailing_logs=10, bootstrap_expect=3)
    )
    for node in cluster.nodes:
        for other in cluster.nodes:
            node.retry_join(leader_api_addr=other.address)
        with_seal(node, SEAL + stanzas).environment["ADMIN_PASSWORD"] = "test"
    return cluster


@contextlib.contextmanager
def backups() -> Iterator[pathlib.Path]:
    """Removes BACKUPS before and after its use."""
    shutil.rmtree(BACKUPS, ignore_errors=True)
    BACKUPS.mkdir(mode=0o700)
    try:
        yield BACKUPS
    finally:
        shutil.rmtree(BACKUPS, ignore_errors=True)


def digest_of_secrets(archive: bytes) -> str:
    """Of the stored entries of a snapshot's secrets engines."""
    stored = sorted(it for it in entries(archive).items() if it[0].startswith("logical/"))
    return hashlib.sha256(repr(stored).encode()).hexdigest()


def postgresql_cluster(folder: pathlib.Path, database: Postgres) -> Cluster:
    cluster = Cluster(folder, size=0)
    cluster.nodes = [SharedNode("node", folder, in_table(database))]
    return on_fixed_ports(cluster)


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


def with_every_backend(cluster: Cluster, release: str) -> Cluster:
    """Forms a single node and mounts each backend of the release."""
    cluster.form(1, 1).mount_kv()
    node, root = cluster.nodes[0], cluster.root_token
    for kind in ["userpass"] + ["approle", "jwt", "kubernetes"] * (release != FIRST):
        call(node, root, "POST", f"sys/auth/{kind}", type=kind)
    if release != FIRST:
        call(node, root, "POST", "sys/mounts/versions", type="kv-v2")
    if release not in (FIRST, SECOND):
        for kind in ("cert", "oidc"):
            call(node, root, "POST", f"sys/auth/{kind}", type=kind)
        for kind in ("transit", "pki", "database"):
            call(node, root, "POST", f"sys/mounts/{kind}", type=kind)
    return cluster


def probe(cluster: Cluster, method: str, template: str) -> str:
    """The status of an empty request to a route of a single node, with a disposable root token."""
    node = cluster.await_active()
    token = call(node, cluster.root_token, "POST", "auth/token/create")["auth"]["client_token"]
    if template.startswith("/auth/approle/role/{role_name}/"):  # unrouted without the role
        call(node, token, "POST", "auth/approle/role/x", secret_id_bound_cidrs="127.0.0.1/32")
    url = f"{node.address}/v1" + re.sub(r"\{(\w+)\}", lambda it: SAMPLES.get(it[1], "x"), template)
    # The body of sys/monitor never ends.
    options = {"headers": {"X-Vault-Token": token}, "stream": True, "timeout": 60}
    with requests.request(method, url, **options) as answer:
        is_unrouted = not answer.ok and re.search("unsupported path|no handler", answer.text)
    if template == "/sys/seal":
        node.unseal(cluster.keys)
    return "unrouted" if is_unrouted else str(answer.status_code)
