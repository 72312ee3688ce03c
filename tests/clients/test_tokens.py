"""Tokens, cubbyholes and wrapped replies through the real `bao` and hvac: on any
node, and while nodes change their roles."""

import subprocess
import time

import hvac
import pytest

from servers import Bao, program_of
from waiting import await_that


def client_of(node, token=None):
    return hvac.Client(url=node.address, token=token, verify=node.verify)


def is_refused(node, token):
    return not client_of(node, token).is_authenticated()


def test_life_of_a_token_on_the_command_line(bao, cluster):
    made = bao.json(
        *("token", "create", "-format=json", "-policy=default", "-ttl=1h", "-explicit-max-ttl=2h"),
        *("-display-name=ann", "-metadata=team=blue"),
    )["auth"]
    token, accessor = made["client_token"], made["accessor"]
    found = bao.json("token", "lookup", "-format=json", token)["data"]
    assert (found["display_name"], found["meta"]) == ("token-ann", {"team": "blue"})
    assert bao.json("token", "lookup", "-format=json", "-accessor", accessor)["data"]["id"] == ""
    own = Bao(cluster.standbys()[0], token)
    assert own.json("token", "lookup", "-format=json")["data"]["policies"] == ["default"]
    renewed = own.json("token", "renew", "-format=json", "-increment=10m")["auth"]
    assert renewed["lease_duration"] == 600
    assert accessor in bao.run("list", "auth/token/accessors")
    bao.run("token", "revoke", "-accessor", accessor)
    assert all(is_refused(node, token) for node in cluster.nodes)
    assert accessor not in bao.run("list", "auth/token/accessors")


def test_token_may_do_what_its_policies_say(bao, cluster):
    rules = 'path "kv/app/*" { capabilities = ["create", "update", "read"] }'
    bao.run("policy", "write", "app", "-", stdin=rules)
    token = bao.json("token", "create", "-format=json", "-policy=app", "-ttl=1h")["auth"]["client_token"]
    assert bao.run("token", "capabilities", token, "kv/app/x").strip() == "create, read, update"
    for node in cluster.nodes:
        own = Bao(node, token)
        own.run("kv", "put", "kv/app/x", f"by={node.name}")
        assert own.json("kv", "get", "-format=json", "kv/app/x")["data"] == {"by": node.name}
        assert own.run("token", "capabilities", "kv/other").strip() == "deny"
        for refused in (("kv", "get", "kv/other"), ("kv", "list", "kv/app"), ("token", "create")):
            assert "permission denied" in own.run(*refused, code=2)
    bao.run("token", "revoke", token)
    bao.run("policy", "delete", "app")


def test_role_on_the_command_line(bao):
    bao.run("write", "auth/token/roles/ci", "allowed_policies=default", "orphan=true", "token_period=1h")
    made = bao.json("token", "create", "-format=json", "-role=ci")["auth"]
    assert (made["orphan"], made["lease_duration"]) == (True, 3600)
    assert "subset of the role's" in bao.run("token", "create", "-role=ci", "-policy=other", code=2)
    assert bao.json("list", "-format=json", "auth/token/roles") == ["ci"]
    bao.run("delete", "auth/token/roles/ci")
    bao.run("token", "revoke", made["client_token"])


def test_batch_token_on_the_command_line(bao, cluster):
    arguments = ("token", "create", "-format=json", "-type=batch", "-policy=default", "-ttl=1h")
    token = bao.json(*arguments)["auth"]["client_token"]
    assert client_of(cluster.standbys()[0], token).lookup_token()["data"]["type"] == "batch"
    assert "batch tokens cannot be revoked" in bao.run("token", "revoke", token, code=2)


def test_secret_is_handed_over_once_on_the_command_line(bao, cluster):
    bao.run("write", "kv/handed-over", "password=x")
    wrapped = bao.json("read", "-format=json", "-wrap-ttl=5m", "kv/handed-over")["wrap_info"]
    assert (wrapped["ttl"], wrapped["creation_path"]) == (300, "kv/handed-over")
    # Whoever gets it has nothing else.
    receiver = Bao(cluster.standbys()[0], wrapped["token"])
    assert receiver.json("unwrap", "-format=json")["data"] == {"password": "x"}
    assert "wrapping token is not valid or does not exist" in receiver.run("unwrap", code=2)
    assert "wrapping token is not valid" in bao.run("unwrap", wrapped["token"], code=2)


def test_leases_on_the_command_line(bao, cluster):
    made = [bao.json("token", "create", "-format=json", "-ttl=1h")["auth"] for _ in range(3)]
    bao.run("lease", "revoke", "-prefix", "-sync", "auth/token/create")
    assert all(is_refused(cluster.nodes[0], auth["client_token"]) for auth in made)


def test_tokens_of_hvac(cluster):
    client = client_of(cluster.await_active(), cluster.root_token)
    tokens = client.auth.token
    made = tokens.create(policies=["default"], ttl="1h", num_uses=2)["auth"]
    limited = client_of(cluster.standbys()[0], made["client_token"])
    assert limited.lookup_token()["data"]["num_uses"] == 1
    assert limited.lookup_token()["data"]["policies"] == ["default"]
    with pytest.raises(hvac.exceptions.Forbidden):
        limited.lookup_token()

    orphan = tokens.create_orphan(policies=["default"], ttl="1h")["auth"]
    assert tokens.lookup_accessor(orphan["accessor"])["data"]["orphan"] is True
    assert tokens.renew(orphan["client_token"], increment="2h")["auth"]["lease_duration"] == 7200
    assert tokens.renew_accessor(orphan["accessor"])["auth"]["renewable"] is True
    assert orphan["accessor"] in tokens.list_accessors()["data"]["keys"]
    own = client_of(cluster.nodes[0], orphan["client_token"])
    own.auth.token.renew_self(increment="10m")
    own.auth.token.revoke_self()
    with pytest.raises(hvac.exceptions.Forbidden):
        tokens.lookup(orphan["client_token"])


def test_wrapping_of_hvac(cluster):
    client = client_of(cluster.await_active(), cluster.root_token)
    wrapped = client.sys.wrap(payload={"a": "b"}, ttl=100)["wrap_info"]
    assert client.write("sys/wrapping/lookup", token=wrapped["token"])["data"]["creation_ttl"] == 100
    assert client.sys.unwrap(wrapped["token"])["data"] == {"a": "b"}
    wrapped = client.auth.token.create(policies=["default"], ttl="1h", wrap_ttl="1m")["wrap_info"]
    made = client_of(cluster.nodes[0], wrapped["token"]).sys.unwrap()["auth"]
    assert made["accessor"] == wrapped["wrapped_accessor"]
    assert not is_refused(cluster.nodes[0], made["client_token"])


def test_token_ends_everywhere_whoever_is_active(fresh_cluster):
    cluster = fresh_cluster()
    tokens = client_of(cluster.await_active(), cluster.root_token).auth.token
    parent = tokens.create(ttl="6s")["auth"]["client_token"]
    child = client_of(cluster.nodes[0], parent).auth.token.create(ttl="1h")["auth"]
    lasting = tokens.create(ttl="1h")["auth"]["client_token"]
    begun = time.monotonic()
    active = cluster.await_active()
    active.request("PUT", "sys/step-down", cluster.root_token)
    active = cluster.await_active()
    time.sleep(max(0, begun + 6.1 - time.monotonic()))
    assert all(is_refused(node, parent) for node in cluster.nodes)
    await_that("the child to go", lambda: is_refused(active, child["client_token"]))

    def accessors():
        tokens = client_of(active, cluster.root_token).auth.token
        return tokens.list_accessors()["data"]["keys"]

    await_that("nothing to be left", lambda: len(accessors()) == 2)
    assert not any(is_refused(node, lasting) for node in cluster.nodes)


def test_own_command_line_sends_a_token_that_is_not_ascii(bao, cluster):
    bao.run("token", "create", "-policy=default", "-id=clé")
    command = [program_of("holdfast"), "token", "lookup", "-header=X-Site=Zürich"]
    node = cluster.await_active()
    settings = {"VAULT_ADDR": node.address, "VAULT_TOKEN": "clé", "VAULT_CACERT": node.verify}
    environment = {name: it for name, it in settings.items() if isinstance(it, str)}
    assert "clé" in subprocess.check_output(command, env=environment, text=True)
