"""Policies, mounts and tools through the real CLI, hvac and plain HTTP."""

import hvac
import pytest

from servers import Bao

APP = """
path "kv/app/*" { capabilities = ["create", "read", "list"] }
path "kv/+/shared" { capabilities = ["update"] }
"""


def test_cli_writes_reads_lists_and_deletes(bao):
    written = bao.run("policy", "write", "App", "-", stdin=APP)
    assert "Uploaded policy: app" in written
    assert bao.run("policy", "read", "app").strip() == APP.strip()
    assert bao.run("policy", "list").split() == ["app", "default", "root"]
    refused = bao.run("policy", "write", "app", "-", stdin='path "x" { capabilities = ["frob"] }', code=2)
    assert 'invalid capability "frob"' in refused
    refused = bao.run("policy", "write", "app", "-", stdin='path "x" {\n  capabilities = [read]\n}', code=2)
    assert "failed to parse policy" in refused
    bao.run("policy", "delete", "app")
    bao.run("policy", "read", "app", code=2)
    bao.run("policy", "delete", "default", code=2)


def test_hvac_knows_both_generations(cluster):
    system = hvac.Client(cluster.nodes[0].address, cluster.root_token).sys
    system.create_or_update_acl_policy("one", policy=APP)
    assert system.read_acl_policy("one")["data"] == {"name": "one", "policy": APP}
    assert system.list_acl_policies()["data"]["keys"] == ["default", "one", "root"]
    system.create_or_update_policy("two", policy={"path": {"kv/*": {"capabilities": ["read"]}}})
    assert system.read_policy("two")["data"]["name"] == "two"
    assert system.list_policies()["data"]["policies"] == ["default", "one", "root", "two"]
    system.delete_acl_policy("one")
    system.delete_policy("two")
    with pytest.raises(hvac.exceptions.InvalidPath):
        system.read_acl_policy("one")


def test_capabilities_of_the_root_token(bao, cluster):
    assert bao.run("token", "capabilities", "kv/x").strip() == "root"
    client = hvac.Client(cluster.nodes[1].address, cluster.root_token)
    assert client.sys.get_capabilities(["kv/x"])["data"]["kv/x"] == ["root"]


def test_mount_moves_with_its_secrets_and_every_node_knows(bao, cluster):
    bao.run("secrets", "enable", "-version=1", "-path=before", "kv")
    bao.run("kv", "put", "before/x", "a=1")
    standby = Bao(cluster.standbys()[0], cluster.root_token)
    assert "Success! Finished moving" in standby.run("secrets", "move", "before", "after")
    for node in cluster.nodes:
        answer = node.request("GET", "after/x", cluster.root_token)
        assert answer.json()["data"] == {"a": "1"}
        assert node.request("GET", "before/x", cluster.root_token).status_code == 404
    bao.run("secrets", "move", "after", "kv", code=2)
    bao.run("secrets", "disable", "after")


def test_mounts_are_tuned(bao):
    bao.run("secrets", "enable", "-version=1", "-path=tuned", "kv")
    bao.run("secrets", "tune", "-description=mine", "-default-lease-ttl=2h", "tuned")
    tuned = bao.json("read", "-format=json", "sys/mounts/tuned/tune")["data"]
    assert (tuned["description"], tuned["default_lease_ttl"]) == ("mine", 7200)
    bao.run("secrets", "tune", "-default-lease-ttl=2h", "sys", code=2)
    bao.run("secrets", "disable", "tuned")


def test_ways_to_authenticate_come_and_go(bao):
    bao.run("auth", "enable", "-path=people", "-listing-visibility=unauth", "userpass")
    assert {"people/", "token/"} == set(bao.json("auth", "list", "-format=json"))
    answer = bao.node.request("GET", "sys/internal/ui/mounts").json()["data"]
    assert list(answer["auth"]) == ["people/"]
    bao.run("auth", "tune", "-max-lease-ttl=1h", "people")
    assert bao.json("read", "-format=json", "sys/auth/people/tune")["data"]["max_lease_ttl"] == 3600
    bao.run("auth", "enable", "-path=people", "userpass", code=2)
    assert "nope" in bao.run("auth", "enable", "nope", code=2)
    bao.run("auth", "disable", "people")
    bao.run("auth", "disable", "token", code=2)


def test_tools(bao):
    told = bao.json("write", "-format=json", "-f", "sys/tools/random/16", "format=hex")
    assert len(told["data"]["random_bytes"]) == 32
    told = bao.json("write", "-format=json", "sys/tools/hash/sha2-256", "input=YWJj")
    assert told["data"]["sum"].startswith("ba7816bf")


def test_people_log_in_and_get_what_their_policies_say(bao, cluster):
    bao.run("policy", "write", "app", "-", stdin=APP)
    bao.run("auth", "enable", "userpass")
    bao.run("write", "auth/userpass/users/Ada", "password=correct horse", "token_policies=app", "token_ttl=1h")
    standby = cluster.standbys()[0]
    login = ("login", "-token-only", "-method=userpass", "username=ada", "password=correct horse")
    own = Bao(standby, Bao(standby, "").run(*login).strip())
    told = own.json("token", "lookup", "-format=json")["data"]
    assert told["policies"] == ["app", "default"] and told["creation_ttl"] == 3600
    assert told["meta"] == {"username": "ada"} and told["orphan"]
    own.run("write", "kv/app/x", "a=1")
    # It may create there, and not replace.
    assert "permission denied" in own.run("write", "kv/app/x", "a=2", code=2)
    assert "permission denied" in own.run("read", "kv/other", code=2)
    assert own.run("token", "capabilities", "kv/app/x").strip() == "create, list, read"
    own.run("token", "renew")
    # Whoever may do something else now has to log in again.
    bao.run("write", "auth/userpass/users/ada/policies", "token_policies=other")
    assert "policies have changed" in own.run("token", "renew", code=2)
    bao.run("auth", "disable", "userpass")
    assert standby.request("GET", "auth/token/lookup-self", told["id"]).status_code == 403


def test_hvac_keeps_users_and_guessing_is_stopped(cluster):
    client = hvac.Client(cluster.nodes[0].address, cluster.root_token)
    client.sys.enable_auth_method("userpass", path="people")
    users = client.auth.userpass
    users.create_or_update_user("bob", "right", policies="app", mount_point="people")
    assert users.list_user(mount_point="people")["data"]["keys"] == ["bob"]
    assert users.read_user("bob", mount_point="people")["data"]["token_policies"] == ["app"]
    users.update_password_on_user("bob", "newer", mount_point="people")
    stranger = hvac.Client(cluster.nodes[1].address)
    stranger.auth.userpass.login("bob", "newer", mount_point="people")
    assert stranger.is_authenticated()
    for name in ("bob", "nobody"):
        for _ in range(5):
            with pytest.raises(hvac.exceptions.InvalidRequest, match="invalid username or password"):
                stranger.auth.userpass.login(name, "wrong", mount_point="people")
        with pytest.raises(hvac.exceptions.Forbidden):
            stranger.auth.userpass.login(name, "newer", mount_point="people")
    users.delete_user("bob", mount_point="people")
    client.sys.disable_auth_method("people")
