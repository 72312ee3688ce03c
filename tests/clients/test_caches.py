"""A change takes effect at once on every node, however warm its caches are."""

import itertools
import random

import pytest
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("its standbys do not serve linearizable reads")
ALIASES = itertools.count()
READ = 'path "kv/*" { capabilities = ["read"] }'


def call(cluster, method, path, **body):
    response = cluster.nodes[0].request(method, path, cluster.root_token, json=body or None)
    assert response.ok, response.text
    return response.json() if response.content else None


def statuses(cluster, token, path="kv/secret"):
    """The second read of each node finds everything cached."""
    return {node.request("GET", path, token).status_code for node in cluster.nodes * 2}


def token_of(cluster, name, policy=READ):
    """A token with the policy `name`, and an entity of its own."""
    call(cluster, "PUT", "kv/secret", value="1")
    call(cluster, "PUT", f"sys/policies/acl/{name}", policy=policy)
    call(cluster, "PUT", "auth/token/roles/any", allowed_entity_aliases="*")
    alias = f"{name}{next(ALIASES)}"
    return call(cluster, "PUT", "auth/token/create/any", policies=[name], entity_alias=alias)[
        "auth"
    ]


@pytest.mark.parametrize("change", ["revoke", "policy", "disable", "group"])
def test_lost_access_ends_with_the_next_request(cluster, change):
    auth = token_of(cluster, change)
    assert statuses(cluster, auth["client_token"]) == {200}
    if change == "revoke":
        call(cluster, "PUT", "auth/token/revoke", token=auth["client_token"])
    elif change == "policy":
        call(cluster, "DELETE", "sys/policies/acl/policy")
    elif change == "disable":
        call(cluster, "PUT", f"identity/entity/id/{auth['entity_id']}", disabled=True)
    else:
        call(cluster, "PUT", "sys/policies/acl/deny", policy=READ.replace("read", "deny"))
        members = [auth["entity_id"]]
        call(
            cluster, "PUT", "identity/group/name/denied", policies="deny", member_entity_ids=members
        )
    assert statuses(cluster, auth["client_token"]) == {403}


def test_shortened_lease_is_seen(cluster):
    token = token_of(cluster, "lease")["client_token"]
    assert statuses(cluster, token) == {200}
    call(cluster, "PUT", "auth/token/renew", token=token, increment=300)
    for node in cluster.nodes:
        assert node.read("auth/token/lookup-self", token)["ttl"] <= 300


@pytest.mark.parametrize("capability", ["read", "deny"])
def test_entities_do_not_share_templated_rules(cluster, capability):
    own = f'path "kv/{{{{identity.entity.id}}}}" {{ capabilities = ["{capability}"] }}\n'
    policy = own + READ * (capability == "deny")
    pair = [token_of(cluster, capability, policy) for _ in range(2)]
    for reader in pair:
        for owner in pair:
            is_own, entity = reader is owner, owner["entity_id"]
            expected = 404 if is_own == (capability == "read") else 403
            assert statuses(cluster, reader["client_token"], f"kv/{entity}") == {expected}


def test_entities_that_share_an_acl_read_only_their_own_record(cluster):
    pair = [token_of(cluster, "shared") for _ in range(2)]
    for reader in pair:
        assert statuses(cluster, reader["client_token"]) == {200}
        for owner in pair:
            path = f"identity/entity/id/{owner['entity_id']}"
            assert statuses(cluster, reader["client_token"], path) == {
                200 if reader is owner else 403
            }


def test_list_of_a_large_folder_follows_every_change(fresh_cluster):
    cluster = fresh_cluster(size=1, snapshot_threshold=100)
    node, paths, seeded = cluster.nodes[0], {str(n) for n in range(200)}, random.Random(1)
    call(cluster, "PUT", "sys/mounts/v2", type="kv-v2")
    # Only a state of more than 8 MiB has tables, and with them a record of its changes.
    for path in paths:
        call(cluster, "PUT", f"v2/data/{path}", data={"a": "b" * 100_000})
    await_that("a table", lambda: list(node.data.rglob("table-*")))
    for _ in range(150):
        path = seeded.choice(["0", "1", "new", "new/a", "new/b/c"])
        if path in paths:
            call(cluster, "DELETE", f"v2/metadata/{path}")
        else:
            call(cluster, "PUT", f"v2/data/{path}", data={"a": "b"})
        paths ^= {path}
        names = {"".join(path.partition("/")[:2]) for path in paths}
        assert call(cluster, "LIST", "v2/metadata")["data"]["keys"] == sorted(names)
