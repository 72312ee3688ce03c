"""Unusual policies and indirect ways to reach what a policy restricts."""

import pytest
from conftest import running
from servers import Cluster
from test_fail_closed import Client, rule, stricter
from test_loaded_snapshots import load, saved
from waiting import await_that


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("edges"), 1)) as cluster:
        client = Client(cluster, cluster.form(1, 1).await_active())
        client.put("sys/mounts/flat", type="kv")
        client.put("flat/a", admin="yes")
        yield client


@stricter
@pytest.mark.parametrize("value, status", [("x,admin", 403), (" admin", 403), ("x,y", 204)])
def test_denied_value_is_found_in_a_comma_separated_list(client, value, status):
    token = client.token(rule("flat/*", "create update", 'denied_parameters = {v = ["admin"]}'))
    assert client.send("PUT", "flat/b", token, v=value)[0] == status


@pytest.mark.parametrize(
    "text",
    [
        'path "flat/a" { policy = "write"\npolicy = "read" }',
        pytest.param('path "flat/a" { policy = "deny"\npolicy = "write" }', marks=stricter),
        pytest.param('{"path": {"flat/*": {"policy": "write"}, "flat/a": []}}', marks=stricter),
    ],
)
def test_narrower_statement_is_not_lost(client, text):
    assert client.send("PUT", "flat/a", client.token(text), admin="yes")[0] == 403


def test_unwrapping_a_token_in_the_body_needs_a_token(client):
    reply = client.node.request("GET", "flat/a", client.root, headers={"X-Vault-Wrap-TTL": "60"})
    wrapped = reply.json()["wrap_info"]["token"]
    for token, status in [(None, 403), (client.root, 200)]:
        reply = client.node.request("PUT", "sys/wrapping/unwrap", token, json={"token": wrapped})
        assert reply.status_code == status


@stricter
def test_recovery_does_not_bypass_parameter_constraints(client, tmp_path):
    snapshot = load(client.node, client.root, saved(client.node, client.root, tmp_path))
    for capabilities, extra, status in [
        ("update", "denied_parameters = {admin = []}", 403),
        ("update", "allowed_parameters = {v = []}", 403),
        ("update recover", "denied_parameters = {admin = []}", 204),
        ("update", "", 204),
    ]:
        token = client.token(rule("flat/*", capabilities, extra))
        assert client.send("PUT", f"flat/a?recover_snapshot_id={snapshot}", token)[0] == status


@stricter
def test_leases_of_an_unserved_engine_are_dropped_only_by_force(fresh_cluster, tmp_path):
    with running(Cluster(tmp_path / "source", 1, "openbao")) as source:
        client = Client(source, source.form(1, 1).await_active())
        client.put("sys/mounts/ssh", type="ssh")
        client.put("ssh/roles/r", key_type="otp", default_user="u", cidr_list="127.0.0.0/8")
        client.put("ssh/creds/r", ip="127.0.0.1")
        archive = client.node.request("GET", "sys/storage/raft/snapshot", client.root).content
    cluster = fresh_cluster(1)
    node = client.node = cluster.nodes[0]
    assert node.request("PUT", "sys/storage/raft/snapshot-force", cluster.root_token, data=archive)
    await_that("the node to seal", lambda: node.health() == 503)
    node.unseal(source.keys)
    cluster.await_active()
    for method, path, body in [
        ("PUT", "sys/leases/revoke-prefix/ssh", {}),
        ("PUT", "sys/remount", {"from": "ssh", "to": "other"}),
        ("DELETE", "sys/mounts/ssh", {}),
    ]:
        status, reply = client.send(method, path, client.root, **body)
        assert status == 400 and "revoke-force/ssh" in reply["errors"][0]
    client.put("sys/leases/revoke-force/ssh")
    assert client.send("DELETE", "sys/mounts/ssh", client.root)[0] == 204
