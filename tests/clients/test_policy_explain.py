"""`policy explain` and `sys/policies/explain`."""

import json
import random

import pytest
from conftest import running
from replicas import post
from servers import Cluster
from test_cli import Holdfast

pytestmark = pytest.mark.beyond_openbao("has no policy explain")

ROUTE = "sys/policies/explain"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("explain"), 1)) as it:
        it.form(1, 1)
        post(it, "sys/mounts/secret", type="kv-v2")
        post(it, "sys/mounts/v1", type="kv")
        post(it, "sys/auth/userpass", type="userpass")
        yield it


def policy(cluster, name, rules):
    """`rules` maps a path to its capabilities, or to the whole rule."""
    rules = {
        path: rule if isinstance(rule, dict) else {"capabilities": rule.split()}
        for path, rule in rules.items()
    }
    post(cluster, f"sys/policies/acl/{name}", policy=json.dumps({"path": rules}))


def token(cluster, *policies, **fields):
    return post(cluster, "auth/token/create", policies=policies, **fields)["auth"]


def ask(cluster, caller, path, **fields):
    caller = caller["client_token"] if caller else cluster.root_token
    return cluster.nodes[0].request("POST", ROUTE, caller, json={"path": path, **fields})


def explain(cluster, path, caller=None, **fields):
    response = ask(cluster, caller, path, **fields)
    assert response.ok, response.text
    return response.json()["data"]


@pytest.mark.parametrize(
    ("path", "winner", "loser", "reason"),
    [
        ("v1/a/b", "v1/a/b", "v1/a/*", "has no wildcard"),
        ("v1/a/b", "v1/a/*", "v1/+/b", "further right"),
        ("v1/a/b", "v1/+/b", "v1/+/*", "does not end in *"),
        ("v1/a/b", "v1/+/b", "v1/+/+", "fewer +"),
        ("v1/a/bc", "v1/+/bc*", "v1/+/b*", "is longer"),
        ("v1/a/", "v1/*", "v1/+", "final slash"),
        ("v1/a/", "v1/a/", "v1/a", "final slash"),
    ],
)
def test_losing_rule_says_why(cluster, path, winner, loser, reason):
    policy(cluster, "one", {loser: "update", "elsewhere/*": "read"})
    policy(cluster, "two", {winner: "read"})
    found = explain(cluster, path, policies=["one", "two"])
    assert found["capabilities"] == ["read"]
    assert found["summary"] == f'The rule "{winner}" in the policy two decides.'
    rules = [(it["policy"], it["path"], it["decides"]) for it in found["rules"]]
    assert rules == [("two", winner, True), ("one", loser, False)]
    assert reason in found["rules"][1]["reason"]


@pytest.mark.parametrize("seed", range(3))
def test_deciding_rules_give_what_requests_get(cluster, seed):
    rng, outcomes = random.Random(seed), set()

    def path(parts, ends):
        return "/".join(["v1", *rng.choices(parts, k=rng.randint(1, 2))]) + rng.choice(ends)

    for _ in range(10):
        for name in "abc":
            grants = ["read", "delete", "read delete", "deny"]
            paths = [path("ab+", ["", "/a*", "/*"]) for _ in range(3)]
            policy(cluster, name, {it: rng.choice(grants) for it in paths})
        holder = token(cluster, *"abc")
        for asked in {path("ab", [""]) for _ in range(6)}:
            found = explain(cluster, asked, accessor=holder["accessor"])
            deciding = [it for it in found["rules"] if it["decides"]]
            granted = {name for it in deciding for name in it["capabilities"]}
            assert sorted(granted or {"deny"}) == found["capabilities"], found
            for method, name in [("GET", "read"), ("DELETE", "delete")]:
                status = cluster.nodes[0].request(method, asked, holder["client_token"]).status_code
                assert (status != 403) == (name in granted), found
                outcomes.add(status == 403)
    assert outcomes == {True, False}


def test_sources_and_templates_of_a_login(cluster):
    policy(cluster, "own", {"v1/{{identity.entity.name}}/*": "read"})
    policy(cluster, "team", {"v1/{{identity.entity.metadata.team}}/*": "update"})
    policy(cluster, "freeze", {"v1/ada/*": "deny"})
    post(cluster, "auth/userpass/users/ada", password="p", token_policies="own,absent")
    login = post(cluster, "auth/userpass/login/ada", password="p")["auth"]
    post(cluster, f"identity/entity/id/{login['entity_id']}", name="ada", policies=["team", "own"])
    inner = post(cluster, "identity/group", name="inner", member_entity_ids=[login["entity_id"]])
    members = [inner["data"]["id"]]
    post(cluster, "identity/group", name="outer", member_group_ids=members, policies=["freeze"])
    found = explain(cluster, "v1/ada/x", accessor=login["accessor"])
    assert found["capabilities"] == ["deny"]
    assert [(it["policy"], it["path"], it["decides"]) for it in found["rules"]] == [
        ("freeze", "v1/ada/*", True),
        ("own", "v1/ada/*", False),
    ]
    policies = {it["name"]: it for it in found["policies"]}
    assert policies["own"]["sources"] == ["token", "entity ada"]
    assert policies["freeze"]["sources"] == ["group outer"]
    assert "does not exist" in policies["absent"]["note"]
    assert "{{identity.entity.metadata.team}}" in policies["team"]["note"]
    policy(cluster, "auditor", {"sys/policy/freeze": "read", "sys/capabilities-accessor": "update"})
    auditor = token(cluster, "auditor")
    assert ask(cluster, auditor, "a", accessor=login["accessor"]).status_code == 403
    policy(cluster, "lookup", {"auth/token/lookup-accessor": "update"})
    auditor = token(cluster, "auditor", "lookup")
    limited = explain(cluster, "v1/ada/x", auditor, accessor=login["accessor"])
    assert [it["sources"] for it in limited["policies"]] == [["group that you may not read"]]

    policy(cluster, "freeze", {"v1/{{identity.entity.metadata.team}}/x": "deny"})
    post(cluster, f"identity/entity/id/{login['entity_id']}", metadata={"team": "a*"})
    found = explain(cluster, "v1/ada/x", accessor=login["accessor"])
    assert found["capabilities"] == ["deny"] and "removes capabilities" in found["summary"]


def test_no_policy_reaches_a_token_that_may_not_read_it(cluster):
    policy(cluster, "covert", {"v1/cov*": "deny", "secret/covert": "read"})
    policy(cluster, "open", {"v1/*": "read", "sys/policies/acl/open": "read"})
    holder, other = token(cluster, "covert", "open"), token(cluster, "covert")
    found = explain(cluster, "v1/cove", holder)
    assert found["capabilities"] == ["deny"]
    assert [it["reason"] for it in found["rules"]] == ["a rule that you may not read wins"]
    assert "may not read 2 of" in found["hints"][0]
    assert "covert" not in json.dumps(found) and "cov*" not in json.dumps(found)
    assert "version 2" not in ask(cluster, holder, "secret/data/covert").text
    assert explain(cluster, "v1/a", holder, policies="OPEN")["capabilities"] == ["read"]
    for fields in [
        {"policies": ["open", "covert"]},
        {"policies": ["absent"]},
        {"policies": ["open/../covert"]},
        {"accessor": other["accessor"]},
    ]:
        assert ask(cluster, holder, "v1/a", **fields).status_code == 403, fields
    policy(cluster, "mute", {ROUTE: "deny"})
    for caller in [
        token(cluster, "open", no_default_policy=True),
        token(cluster, "open", num_uses=5),
        token(cluster, "mute"),
    ]:
        assert ask(cluster, caller, "v1/a").status_code == 403


def test_mounts_are_not_disclosed(cluster):
    policy(cluster, "similar", {"secret-not/*": "read"})
    caller = token(cluster, "similar")
    hints = [explain(cluster, it, caller)["hints"] for it in ["secret/a", "secret", "unmounted/a"]]
    assert hints[0] == hints[1] == hints[2]


@pytest.mark.parametrize(
    ("path", "rules", "hint"),
    [
        ("secret/app", {"secret/data/*": "read"}, "secret/data/app (capabilities: read)"),
        ("secret/data/app/db", {"secret/app/*": "read"}, "Insert data/ after the mount"),
        ("sys/audit", {"sys/audit": "read"}, "sudo"),
        ("sys/health", {"a": "read"}, "needs no token"),
        ("v1/a", {"v1/a": {"capabilities": ["read"], "min_wrapping_ttl": "1s"}}, "wrapping"),
        ("v1/a", {"v1/a": {"capabilities": ["create"], "required_parameters": ["a"]}}, "to create"),
        ("sys/internal/ui/mounts", {"a": "read"}, "needs no grant"),
        ("v1/a", {"v1/a/*": "scan"}, "checked at v1/a/"),
        ("v1/a", {"v1/a/*": "list"}, "checked at v1/a/"),
        ("unmounted/a", {"unmounted/*": "read"}, "Nothing is mounted"),
        ("sys/policy/A", {"sys/policy/A": "read", "sys/policy/a": "deny"}, "another spelling"),
    ],
)
def test_hint_names_what_the_rules_do_not(cluster, path, rules, hint):
    policy(cluster, "p", rules)
    (found,) = explain(cluster, path, policies=["p"])["hints"]
    assert hint in found


def test_bad_input_is_refused(cluster):
    for path, fields in [
        ("", {}),
        ("v1/./a", {}),
        ("a" * 5000, {}),
        ("a", {"accessor": ""}),
        ("a", {"accessor": "x", "policies": ["a"]}),
        ("a", {"policies": []}),
        ("a", {"policies": [str(it) for it in range(101)]}),
    ]:
        assert ask(cluster, None, path, **fields).status_code == 400, fields
    assert explain(cluster, "a")["capabilities"] == ["root"]


def test_denial_in_the_cli_leads_to_the_explanation(cluster):
    policy(cluster, "app", {"secret/app/*": "read", "sys/policies/acl/app": "read"})
    cli = Holdfast(cluster.nodes[0], token(cluster, "app")["client_token"])
    command = cli.run("kv", "get", "secret/app/db", code=2).split("`")[1].split()
    assert command == ["holdfast", "policy", "explain", "secret/data/app/db"]
    output = cli.run(*command[1:])
    assert "Capabilities on secret/data/app/db: deny" in output and "Insert data/" in output
    assert "explain secret/metadata/app/`" in cli.run("kv", "list", "secret/app", code=2)
    assert "each -policy" in cli.run("policy", "explain", "-policy=default", "a", code=2)
    assert "not both" in cli.run("policy", "explain", "-policy=a", "-accessor=b", "a", code=1)
