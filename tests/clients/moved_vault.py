"""Fills a Vault or OpenBao server with what a migration must keep enforcing.

`python moved_vault.py PATH_TO_VAULT` regenerates testdata/vault-2.0.1.{snap,json}."""

import json
import os
import pathlib
import sys
import tempfile

from servers import Cluster

FIXTURE = pathlib.Path(__file__).parent / "testdata" / "vault-2.0.1.snap"
# Tokens in the committed snapshot must not expire.
CONFIG = """
default_lease_ttl = "876000h"
max_lease_ttl = "876000h"
unsafe_allow_api_audit_creation = true
"""
POLICIES = {
    "all": 'path "flat/*" { capabilities = ["read"] } path "auth/token/create" { policy="write" }',
    "except": r'path "flat/\x63losed" { capabilities = ["deny"] }',
    "not-mine": 'path "flat/about/{{identity.entity.name}}" { capabilities = ["deny"] }',
    "guarded": 'path "flat/open" { capabilities = ["read"] mfa_methods = ["totp"] }',
}


def fill(cluster: Cluster) -> tuple[bytes, dict]:
    """Starts a one-node cluster. Returns its snapshot, and its keys and tokens."""
    node = cluster.nodes[0]
    node.config.write_text(node.config.read_text() + CONFIG)
    cluster.form(1, 1)
    tokens = {"root": cluster.root_token}

    def put(path: str, **body: object) -> dict:
        answer = node.request("PUT", path, cluster.root_token, json=body)
        assert answer.ok, answer.text
        return answer.json() if answer.content else {}

    def user(name: str, policies: str, mount: str = "userpass", **fields: str) -> str:
        put(f"auth/{mount}/users/{name}", password="test", token_policies=policies, **fields)
        auth = put(f"auth/{mount}/login/{name}", password="test")["auth"]
        tokens[name] = auth["client_token"]
        put(f"identity/entity/id/{auth['entity_id']}", name=name)
        return auth["entity_id"]

    def group(name: str, **fields: str) -> str:
        return put("identity/group", name=name, **fields)["data"]["id"]

    put("sys/mounts/versioned", type="kv-v2")
    if cluster.kind == "openbao":
        put("sys/mounts/totp", type="totp")
    put("sys/mounts/flat", type="kv")
    for name in ("open", "closed", "about/templated"):
        put(f"flat/{name}", value=name)
    for name, text in POLICIES.items():
        put(f"sys/policies/acl/{name}", policy=text)
    put("sys/auth/userpass", type="userpass")
    put("sys/auth/local", type="userpass", local=True)
    put("sys/auth/approle", type="approle")

    members = [user("grouped", "all"), user("local", "all", "local")]
    members.append(user("batch", "all", token_type="batch"))
    inner = group("inner", member_entity_ids=user("nested", "all"))
    group("outside", policies="except", member_entity_ids=",".join(members), member_group_ids=inner)
    group("inside", policies="all", member_entity_ids=user("granted", "default"))
    put(f"identity/entity/id/{user('disabled', 'all')}", disabled=True)
    user("templated", "all,not-mine")
    put(
        "identity/mfa/login-enforcement/strict",
        mfa_method_ids=put("identity/mfa/method/totp", issuer="example")["data"]["method_id"],
        identity_entity_ids=user("twofactor", "all"),
        identity_group_ids=group("careful", member_entity_ids=user("careful", "all")),
    )
    put("auth/token/roles/far", token_bound_cidrs="192.0.2.0/24")
    tokens["far"] = put("auth/token/create/far", policies="all")["auth"]["client_token"]
    put("sys/quotas/rate-limit/global", rate=1000)
    put("sys/audit/trail", type="file", options={"file_path": "discard"})
    snapshot = node.request("GET", "sys/storage/raft/snapshot", cluster.root_token).content
    return snapshot, {"keys": cluster.keys, "tokens": tokens}


if __name__ == "__main__":
    os.environ["HOLDFAST_PROGRAM"] = sys.argv[1]
    with tempfile.TemporaryDirectory() as directory:
        source = Cluster(pathlib.Path(directory), 1, kind="vault")
        archive, secrets = fill(source)
        source.stop_all()
    FIXTURE.write_bytes(archive)
    FIXTURE.with_suffix(".json").write_text(json.dumps(secrets, indent=2) + "\n")
