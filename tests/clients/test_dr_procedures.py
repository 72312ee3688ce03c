"""DR replication in combination with other procedures and with failures."""

import pytest
from replicas import (
    DR,
    activation,
    await_sync,
    batch_token,
    form,
    post,
    read,
    rekey,
    replicate,
    restart,
    restore,
    save,
    status,
    token_from_shares,
)
from test_auto_unseal import static

pytestmark = pytest.mark.beyond_openbao("has no replication")
PROMOTE, DEMOTE = DR + "secondary/promote", DR + "primary/demote"
UPDATE, REINDEX = DR + "secondary/update-primary", DR + "secondary/reindex"


@pytest.fixture
def single(fresh_cluster):
    def make(seal="", shares=3, **options):
        return form(fresh_cluster(1, formed=False, **options), seal, shares)

    return make


def follow(primary, secondary, name):
    post(secondary, DR + "secondary/enable", token=activation(primary, name))
    await_sync(primary, secondary)
    secondary.root_token, secondary.keys = primary.root_token, primary.keys
    return secondary


def reader_token(cluster):
    post(cluster, "sys/policy/reader", policy='path "kv/*" { capabilities = ["read"] }')
    created = post(cluster, "auth/token/create-orphan", type="batch", policies=["reader"])
    return created["auth"]["client_token"]


def reads(cluster, token):
    return cluster.nodes[0].read("kv/a", token) != 403


@pytest.mark.parametrize("cut", ["revoke-secondary", "disable"])
def test_rotation_rejects_the_batch_tokens_of_a_former_secondary(single, cut):
    east, west, north = single(), single(), single()
    operator, earlier = replicate(east, west), reader_token(east)
    follow(east, north, "north")
    post(east, "sys/rotate")
    assert reads(east, earlier), "an ordinary rotation keeps batch tokens"
    await_sync(east, west)
    post(east, DR + "primary/" + cut, id="west")
    post(west, DR + "secondary/disable", dr_operation_token=operator)
    forged = reader_token(west)
    restart(east.nodes[0], east.keys)
    rekey(east)
    for path in ("sys/rotate", "sys/rotate/root"):
        post(east, path)
    assert not reads(east, forged)
    later = reader_token(east)
    post(east, "sys/rotate")
    assert reads(east, later)
    if cut == "revoke-secondary":
        await_sync(east, north)
        post(north, REINDEX, (403,), dr_operation_token=batch_token(west))
        post(north, REINDEX, dr_operation_token=batch_token(east))
    post(east, "sys/rotate", revoke_batch_tokens=True)
    assert not reads(east, later)
