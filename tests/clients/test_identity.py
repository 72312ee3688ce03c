"""Entities, aliases and groups: their API, their effect on tokens, and their stored form."""

import json
import re
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from differential.areas import HASH, PASSWORD
from logins import Key
from test_fail_closed import rule, stricter
from waiting import await_that

BROAD = rule("kv/*", "read") + rule("auth/token/create", "update")


class Admin:
    def __init__(self, cluster):
        self.cluster = cluster

    def send(self, method, path, caller=None, /, **body):
        url = f"{self.cluster.living[-1].address}/v1/{path}"
        headers = {"X-Vault-Token": caller or self.cluster.root_token}
        return requests.request(method, url, headers=headers, json=body or None, timeout=60)

    def ok(self, method, path, caller=None, /, **body):
        answer = self.send(method, path, caller, **body)
        assert answer.ok, answer.text
        return answer.content and (answer.json()["auth"] or answer.json()["data"])

    def put(self, path, caller=None, /, **body):
        return self.ok("PUT", path, caller, **body)

    def policy(self, text):
        name = str(uuid.uuid4())
        self.put(f"sys/policies/acl/{name}", policy=text)
        return name

    def mount(self, path, **options):
        self.put(f"sys/auth/{path}", type="userpass", **options)
        return self.ok("GET", "sys/auth")[f"{path}/"]["accessor"]

    def log_in(self, name, text="# nothing", mount="people", **fields):
        fields |= {"password_hash": HASH, "token_policies": self.policy(text)}
        self.put(f"auth/{mount}/users/{name}", **fields)
        auth = self.put(f"auth/{mount}/login/{name}", password=PASSWORD)
        return auth["client_token"], auth["entity_id"]

    def child(self, token):
        return self.put("auth/token/create", token)["client_token"]

    def may_read(self, token, key):
        """The verdict, which every node must share. No secret exists."""
        (status,) = {node.read(f"kv/{key}", token) for node in self.cluster.living}
        return {404: True, 403: False}[status]


def deny_own(accessor):
    return BROAD + rule("kv/users/{{identity.entity.aliases." + accessor + ".name}}", "deny")


@pytest.fixture(scope="module")
def admin(cluster):
    admin = Admin(cluster)
    admin.accessor = admin.mount("people")
    return admin


def test_templated_deny_survives_revoke_orphan(admin):
    parent, _ = admin.log_in("ada", deny_own(admin.accessor))
    child = admin.child(parent)
    admin.put("auth/token/revoke-orphan", token=parent)
    assert not admin.may_read(child, "users/ada") and admin.may_read(child, "users/bob")


def test_templated_deny_survives_its_auth_mount(admin):
    token, _ = admin.log_in("ada", deny_own(admin.mount("old")), "old", token_type="batch")
    admin.put("sys/remount", **{"from": "auth/old", "to": "auth/new"})
    await_that("the move", lambda: "new/" in admin.ok("GET", "sys/auth"))
    assert not admin.may_read(token, "users/ada")
    admin.ok("DELETE", "sys/auth/new")
    admin.mount("old")
    assert not admin.may_read(token, "users/ada") and admin.may_read(token, "users/bob")


@stricter
def test_narrowing_rule_applies_to_a_name_with_a_plus(admin):
    path = "kv/{{identity.entity.aliases." + admin.accessor + ".name}}"
    token, _ = admin.log_in("a+b", BROAD + rule(path, "list"))
    assert not admin.may_read(token, "a+b") and admin.may_read(token, "ab")


@stricter
@pytest.mark.parametrize("value", ["t/x", "t*", "+/x"])
@pytest.mark.parametrize("narrow", [("list",), ("read", "min_wrapping_ttl = 5"), ("deny",)])
def test_unsafe_value_restricts_but_never_grants(admin, value, narrow):
    path = "kv/{{identity.entity.metadata.t}}"
    narrowed, entity = admin.log_in("eve", BROAD + rule(path, *narrow))
    granted, _ = admin.log_in("eve", rule(path, "read"))
    admin.put(f"identity/entity/id/{entity}", metadata={"t": "plain"})
    assert admin.may_read(narrowed, "t/x") and admin.may_read(granted, "plain")
    admin.put(f"identity/entity/id/{entity}", metadata={"t": value})
    assert not admin.may_read(narrowed, "t/x") and admin.may_read(narrowed, "plain")
    assert not admin.may_read(granted, "t/x") and not admin.may_read(granted, "plain")


def test_changes_apply_at_once_on_every_node(admin):
    (token, entity), policy = admin.log_in("bob"), admin.policy(BROAD)
    inner = admin.put("identity/group", member_entity_ids=entity)["id"]
    for members in [[], [inner]] * 3:
        admin.put("identity/group/name/outer", policies=policy, member_group_ids=members)
        assert admin.may_read(token, "a") == bool(members)
    assert admin.ok("GET", "auth/token/lookup-self", token)["identity_policies"] == [policy]
    assert policy in admin.put("auth/people/login/BOB", password=PASSWORD)["policies"]
    for disabled in (True, False):
        admin.put(f"identity/entity/id/{entity}", disabled=disabled)
        assert admin.may_read(token, "a") != disabled
        assert admin.send("PUT", "auth/people/login/bob", password=PASSWORD).ok != disabled
    heir = admin.put("identity/entity", name="Robert")["id"]
    admin.put("identity/entity/merge", to_entity_id=heir, from_entity_ids=entity)
    assert admin.may_read(token, "a")
    assert admin.ok("GET", "identity/entity/name/Robert", token)["id"] == heir
    admin.ok("DELETE", f"identity/entity/id/{heir}")
    assert admin.send("GET", "auth/token/lookup-self", token).status_code == 403


@stricter
@pytest.mark.parametrize("kind", ["entity", "group"])
@pytest.mark.parametrize("name", ["admin", "Boss"])
def test_deny_covers_every_spelling_of_a_name(admin, kind, name):
    folder = f"identity/{kind}/name"
    protected = admin.put(f"{folder}/{name}")["id"]
    text = rule(f"{folder}/*", "read update delete") + rule(f"{folder}/{name}", "deny")
    token, _ = admin.log_in("mallory", text)
    for method in ("GET", "PUT", "DELETE"):
        for spelling in (name.lower(), name.upper()):
            assert admin.send(method, f"{folder}/{spelling}", token).status_code == 403
    assert admin.send("PUT", f"{folder}/other", token, id=protected).status_code == 400


@pytest.mark.parametrize("kind", ["service", "batch"])
def test_token_role_assigns_one_entity_per_alias(admin, kind):
    admin.put("auth/token/roles/jobs", allowed_entity_aliases="Job-*")
    path, body = "auth/token/create/jobs", {"policies": ["default"], "type": kind}
    assert admin.send("PUT", path, entity_alias="boss", **body).status_code == 400
    names = [f"job-{kind}-{number // 2}" for number in range(48)]
    with ThreadPoolExecutor(24) as pool:
        made = list(pool.map(lambda name: admin.put(path, entity_alias=name, **body), names))
    ids, token = [auth["entity_id"] for auth in made], made[0]["client_token"]
    assert ids[::2] == ids[1::2] and len(set(ids)) == 24
    admin.put(f"identity/entity/id/{ids[0]}", policies=admin.policy(BROAD))
    assert admin.may_read(token, "a")
    admin.put("identity/entity/batch-delete", entity_ids=ids[2:])
    assert set(ids) & set(admin.ok("LIST", "identity/entity/id")["keys"]) == {ids[0]}


def test_logins_update_external_groups_and_alias_metadata(admin):
    key = Key()
    admin.put("sys/auth/jwt", type="jwt")
    accessor = admin.ok("GET", "sys/auth/jwt")["accessor"]
    admin.put("auth/jwt/config", jwt_validation_pubkeys=key.pem)
    claims = {"user_claim": "sub", "groups_claim": "groups", "claim_mappings": {"team": "team"}}
    admin.put("auth/jwt/role/r", role_type="jwt", bound_subject="job", **claims)
    path = "kv/{{identity.entity.aliases." + accessor + ".metadata.team}}"
    group = admin.put("identity/group-alias", name="ops", mount_accessor=accessor)["canonical_id"]
    admin.put("identity/group", member_group_ids=group, policies=admin.policy(rule(path, "read")))

    def log_in(team, *groups):
        return admin.put("auth/jwt/login", role="r", jwt=key.token(team=team, groups=groups))

    first = log_in("red", "OPS", "unknown")
    token, entity = first["client_token"], first["entity_id"]
    other = {"mount_accessor": admin.accessor, "canonical_id": entity}
    admin.put("identity/entity-alias", name="job", **other)
    assert admin.log_in("job")[1] == entity and admin.may_read(token, "red")
    log_in("blue", "ops")
    assert admin.may_read(token, "blue") and not admin.may_read(token, "red")
    log_in("blue")
    assert not admin.may_read(token, "blue")


@stricter
def test_mfa_and_oidc_are_refused_by_name(admin):
    for path, name in [("mfa/login-enforcement/x", "login MFA"), ("oidc/key/x", "OIDC")]:
        answer = admin.send("PUT", f"identity/{path}")
        assert answer.status_code == 400 and name in answer.text


# Each line is a write. `$x` is the id that the line labelled x returned, or a mount's accessor.
SCRIPT = """
a  entity name=Alice policies=B,a metadata=k=v
b  entity/name/bob disabled=true
c  entity/name/c/d
d  entity/name/doomed
-  entity/id/$b name=ALICE
-  entity/id/unknown name=x
-  entity/id/$a policies=ROOT
-  entity/id/$a metadata=vault-x=y
aa entity-alias name=Al mount_accessor=$people canonical_id=$a custom_metadata=x=y
al entity-alias name=al mount_accessor=$local canonical_id=$a
ba entity-alias name=bo mount_accessor=$people canonical_id=$b
-  entity-alias name=second mount_accessor=$people canonical_id=$a
-  entity-alias name=x mount_accessor=unknown
-  entity-alias/id/$ba name=AL
-  entity-alias/id/$al canonical_id=$b
-  entity-alias/id/$ba canonical_id=$c
-  entity-alias/id/$ba name=bo
g  group name=inner member_entity_ids=$a,$c,$d policies=p
x  group/name/External type=external
y  group/name/other type=external
h  group/name/outer member_group_ids=$g,$x
-  group/id/$g member_group_ids=$h
-  group/id/$g member_group_ids=$g
-  group/id/$g member_entity_ids=unknown
-  group/id/$g type=external
-  group/id/$x member_entity_ids=$a
-  group type=odd
xa group-alias name=ops mount_accessor=$people canonical_id=$y
-  group-alias name=OPS mount_accessor=$people canonical_id=$x
-  group-alias name=x mount_accessor=$people canonical_id=$g
-  group-alias name=x mount_accessor=$local canonical_id=$x
-  group-alias/id/$xa name=dev mount_accessor=$people canonical_id=$x
-  entity/merge to_entity_id=$a from_entity_ids=$c
-  entity/merge to_entity_id=$b from_entity_ids=$c
-  entity/batch-delete entity_ids=$d,unknown
-  lookup/entity alias_name=AL alias_mount_accessor=$people
-  lookup/entity alias_name=al
-  lookup/entity name=doomed
-  lookup/group alias_id=$xa
-  lookup/group id=$g name=inner
"""


def normalized(value, ignored=()):
    """Without order, and without the empty values that OpenBao spells in several ways."""
    if isinstance(value, dict):
        return {k: normalized(v, ignored) for k, v in value.items() if v and k not in ignored}
    if isinstance(value, list):
        return sorted((normalized(item, ignored) for item in value), key=str)
    return value


def contents(admin):
    found = {}
    for kind in ("entity", "entity-alias", "group", "group-alias"):
        found[kind] = admin.ok("LIST", f"identity/{kind}/id")
        found |= {key: admin.ok("GET", f"identity/{kind}/id/{key}") for key in found[kind]["keys"]}
    # OpenBao increments modify_index when it loads a group.
    return normalized(found, ["modify_index"])


def play(admin, accessors):
    ids, seen = dict(accessors), {}
    for line in SCRIPT.strip().splitlines():
        label, path, *fields = re.sub(r"\$(\w+)", lambda name: ids[name[1]], line).split()
        answer = admin.send("PUT", f"identity/{path}", **dict(f.split("=", 1) for f in fields))
        seen[line] = answer.json()["data"] if answer.status_code == 200 else answer.status_code
        if label != "-":
            ids[label] = seen[line]["id"]
    text = json.dumps(seen | contents(admin))
    for label, generated in ids.items():
        text = text.replace(generated, label)
    return normalized(json.loads(text), ["creation_time", "last_update_time", "modify_index"])


def move(source, target):
    archive = source.send("GET", "sys/storage/raft/snapshot").content
    cluster, node = target.cluster, target.cluster.nodes[0]
    path = "sys/storage/raft/snapshot-force"
    assert node.request("POST", path, cluster.root_token, data=archive).ok
    if cluster.keys != source.cluster.keys:
        await_that("the node to seal", lambda: node.seal_status()["sealed"])
        cluster.keys, cluster.root_token = source.cluster.keys, source.cluster.root_token
        node.unseal(cluster.keys)
    cluster.await_active()


def test_api_and_storage_match_openbao(fresh_cluster):
    ours, theirs = (Admin(fresh_cluster(1, kind=kind)) for kind in ("holdfast", "openbao"))
    accessors = {"people": theirs.mount("people"), "local": theirs.mount("local", local=True)}
    move(theirs, ours)
    assert play(ours, accessors) == play(theirs, accessors)
    token, entity = ours.log_in("carol")
    move(ours, theirs)
    await_that("the restore", lambda: theirs.send("GET", f"identity/entity/id/{entity}").ok)
    assert contents(theirs) == contents(ours)
    assert theirs.ok("GET", f"identity/entity/id/{entity}", token)["aliases"][0]["name"] == "carol"
    theirs.put(f"identity/entity/id/{entity}", disabled=True)
    theirs.ok("DELETE", "identity/group/name/outer")
    move(theirs, ours)
    assert contents(ours) == contents(theirs)
    assert ours.send("GET", "auth/token/lookup-self", token).status_code == 403
