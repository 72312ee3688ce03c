"""Unusual input and later changes must not lift a restriction that OpenBao keeps."""

import pytest
from logins import Key
from test_fail_closed import rule
from test_identity import Admin

KEY = Key()
JWT_ROLE = {"role_type": "jwt", "bound_subject": "job", "user_claim": "sub"}


@pytest.fixture(scope="module")
def admin(cluster):
    admin = Admin(cluster)
    for kind in ("approle", "jwt"):
        admin.put(f"sys/auth/{kind}", type=kind)
    admin.put("auth/jwt/config", jwt_validation_pubkeys=KEY.pem)
    return admin


@pytest.mark.parametrize(
    "path, field",
    [
        ("auth/approle/role/commas", "token_policies"),
        ("auth/token/roles/commas", "allowed_policies"),
        ("identity/entity/name/commas", "policies"),
    ],
)
def test_an_array_item_is_one_policy(admin, path, field):
    for sent, stored in [(["a,b"], ["a,b"]), ("a, b", ["a", "b"])]:
        admin.put(path, **{field: sent})
        assert admin.ok("GET", path)[field] == stored


@pytest.mark.parametrize("field", ["secret_id_bound_cidrs", "token_bound_cidrs"])
def test_blank_cidrs_are_refused(admin, field):
    path = "auth/approle/role/blank"
    admin.put(path, **{field: "127.0.0.0/8"})
    for blank in ([""], " ", ","):
        assert not admin.send("PUT", path, **{field: blank}).ok
    assert admin.ok("GET", path)[field] == ["127.0.0.0/8"]
    admin.put(path, **{field: ""})
    assert not admin.ok("GET", path)[field]


@pytest.mark.parametrize(
    "path, field, required",
    [
        ("auth/approle/role/null", "secret_id_ttl", {}),
        ("auth/approle/role/null", "token_max_ttl", {}),
        ("auth/token/roles/null", "token_explicit_max_ttl", {}),
        ("auth/jwt/role/null", "clock_skew_leeway", JWT_ROLE),
    ],
)
def test_null_keeps_a_duration(admin, path, field, required):
    for sent, stored in [(5, 5), (None, 5), (0, 0)]:
        admin.put(path, **required, **{field: sent})
        assert admin.ok("GET", path)[field] == stored


def test_only_a_delete_resets_a_single_duration(admin):
    role = "auth/approle/role/single"
    admin.put(role, secret_id_ttl=60)
    assert admin.send("PUT", f"{role}/secret-id-ttl", secret_id_ttl=None).status_code == 400
    assert admin.put(f"{role}/secret-id", ttl=None)["secret_id_ttl"] == 60
    admin.ok("DELETE", f"{role}/secret-id-ttl")
    assert admin.ok("GET", role)["secret_id_ttl"] == 0


@pytest.mark.parametrize(
    "role, claims",
    [
        ({"bound_audiences": " "}, {}),
        ({"claim_mappings": {"n": "n"}}, {"n": 1}),
        ({"claim_mappings": {"n": "n"}}, {"n": True}),
        ({}, {"iss": 5}),
        ({}, {"jti": []}),
        ({}, {"exp": 1e300}),
    ],
)
def test_jwt_is_refused(admin, role, claims):
    admin.ok("DELETE", "auth/jwt/role/r")
    admin.put("auth/jwt/role/r", **JWT_ROLE)
    admin.put("auth/jwt/login", role="r", jwt=KEY.token())
    admin.put("auth/jwt/role/r", **JWT_ROLE, **role)
    assert admin.send("PUT", "auth/jwt/login", role="r", jwt=KEY.token(**claims)).status_code == 400


def test_renewal_leaves_the_groups_whose_alias_is_gone(admin):
    names = ["kept", "deleted", "renamed", "late"]
    policies = {name: admin.policy(rule(f"kv/{name}", "read")) for name in names}
    mount = {"mount_accessor": admin.ok("GET", "sys/auth/jwt")["accessor"]}

    def alias(name):
        group = admin.put("identity/group", type="external", policies=policies[name])["id"]
        created = admin.put("identity/group-alias", name=name, canonical_id=group, **mount)
        return f"identity/group-alias/id/{created['id']}", group

    _, (deleted, _), (renamed, group) = map(alias, names[:3])
    admin.put("auth/jwt/role/groups", **JWT_ROLE, groups_claim="g")
    token = admin.put("auth/jwt/login", role="groups", jwt=KEY.token(g=names))["client_token"]
    admin.ok("DELETE", deleted)
    admin.put(renamed, name="other", canonical_id=group, **mount)
    alias("late")
    assert admin.put("auth/token/renew-self", token)["identity_policies"] == [policies["kept"]]
    assert [name for name in names if admin.may_read(token, name)] == ["kept"]


@pytest.mark.parametrize("table, kind", [("auth", "userpass"), ("mounts", "kv")])
def test_a_mount_can_be_local(admin, table, kind):
    admin.put(f"sys/{table}/near", type=kind, local="true", seal_wrap="true")
    mount = admin.ok("GET", f"sys/{table}/near")
    assert mount["local"] and mount["seal_wrap"]
    if table == "auth":
        token, entity = admin.log_in("ada", rule("kv/*", "read"), "near")
        assert admin.may_read(token, "x")
        assert admin.ok("GET", f"identity/entity/id/{entity}")["aliases"][0]["local"]
    admin.ok("DELETE", f"sys/{table}/near")
    assert "near/" not in admin.ok("GET", f"sys/{table}")
