"""Unusual logins, wrapping, quotas and names, with the results of OpenBao."""

import base64
import gzip
import json
import time

import pytest
import requests
from certificates import Certificate
from conftest import running
from identities import Double
from logins import Key, Mount, encode
from servers import Cluster
from test_audit import put
from test_logins import FAR, JWT_ROLE, KEY, REVIEWS, Ready, serving_provider

KEYS = {"keys": [KEY.jwk]}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("edges"), 1)) as cluster:
        cluster.form(1, 1).mount_kv()
        yield cluster


@pytest.fixture
def provider(tls):
    with serving_provider(tls) as provider:
        yield provider


def jwt_status(cluster, token=None, role=None, **config):
    """The status of a login, or of the configuration if that is refused."""
    mount = Mount(cluster, "jwt")
    status = mount.status("config", **config or {"jwt_validation_pubkeys": KEY.pem})
    mount.put("role/r", **JWT_ROLE | (role or {}))
    return status if status >= 400 else mount.status("login", role="r", jwt=token or KEY.token())


def token_with(cluster, rules):
    name = f"p{time.monotonic_ns()}"
    policy = json.dumps(
        {"path": {path: {"capabilities": it.split()} for path, it in rules.items()}}
    )
    put(cluster, f"sys/policies/acl/{name}", policy=policy)
    return put(cluster, "auth/token/create", policies=[name])["auth"]["client_token"]


def test_wrapped_secret_id_shows_its_accessor_and_survives_a_preflight(cluster):
    node, mount = cluster.nodes[0], Ready(cluster, "approle")
    info = mount.send("PUT", "role/r/secret-id", wrap="60").json()["wrap_info"]
    node.request("GET", "sys/internal/ui/mounts/kv/a", info["token"])
    unwrapped = node.request("PUT", "sys/wrapping/unwrap", info["token"])
    assert unwrapped.json()["data"]["secret_id_accessor"] == info["wrapped_accessor"]


@pytest.mark.parametrize("claims, status", [('"aud":"api"', 200), ('"aud":"x","aud":"api"', 400)])
def test_jwt_has_each_claim_once(cluster, claims, status):
    claims = f'{{"sub":"job","exp":{int(time.time()) + 100},{claims}}}'
    message = f"{encode(KEY.header)}.{encode(claims.encode())}"
    token = f"{message}.{encode(KEY.sign(message.encode()))}"
    assert jwt_status(cluster, token, {"bound_audiences": "api"}) == status


@pytest.mark.parametrize("given, status", [(7, 200), (7.0, 200), (8.0, 400)])
def test_numbers_in_claims_match_by_value(cluster, given, status):
    assert jwt_status(cluster, KEY.token(n=given), {"bound_claims": {"n": 7}}) == status


def test_long_mapped_claim_is_kept_at_every_login(cluster, provider):
    mount = Ready(cluster, "jwt", provider, claim_mappings={"long": "long"})
    for value in ("short", "x" * 600, "x" * 600):
        assert mount.log_in(jwt=KEY.token(long=value))["metadata"]["long"] == value


def test_key_set_may_be_compressed_large_or_behind_a_password(cluster):
    many = {"keys": [Key().jwk for _ in range(299)] + [KEY.jwk]}
    basic = "Basic " + base64.b64encode(b"user:p@ss").decode()

    def answer(asked):
        if asked.path == "/gzip":
            return 200, gzip.compress(json.dumps(KEYS).encode()), {"Content-Encoding": "gzip"}
        if asked.path == "/many":
            return 200, many
        return (200, KEYS) if asked.headers.get("authorization") == basic else (401, {})

    with Double(answer) as issuer:
        for url in ("{}/gzip", "{}/many", "user:p%40ss@{}/private"):
            assert jwt_status(cluster, jwks_url="http://" + url.format(issuer.host)) == 200, url


@pytest.mark.parametrize("days, is_ca, status", [(2, True, 200), (-1, False, 400)])
def test_issuer_certificate_is_judged_as_in_go(cluster, tmp_path, days, is_ca, status):
    authority = Certificate(tmp_path / "ca", is_ca=True, days=days)
    with Double(lambda _: (200, KEYS), Certificate(tmp_path / "leaf", authority, is_ca)) as issuer:
        pem = authority.certificate.read_text()
        assert jwt_status(cluster, jwks_url=issuer.address, jwks_ca_pem=pem) == status


@pytest.mark.parametrize("cost, status", [("04", 400), ("05", 204), ("12", 204), ("16", 400)])
def test_password_hash_has_a_moderate_cost(cluster, cost, status):
    hashed = f"$2a${cost}$7EqJtq98hPqEX7fNZaFWoOhi5Y2yB8q0nIBxWzqzK1GZQ4pGmOZ8y"
    assert Mount(cluster, "userpass").status("users/a", password_hash=hashed) == status


def test_kubernetes_login_from_another_network_asks_nobody(cluster, provider):
    assert Ready(cluster, "kubernetes", provider, token_bound_cidrs=FAR).attempt() == 403
    assert provider.seen == []


def test_kubernetes_logins_share_connections_and_renewals_survive_an_outage(cluster, provider, tls):
    statuses, connections = [200], []
    with Double(lambda _: (statuses[-1], provider.documents[REVIEWS]), tls) as api:
        api.server.verify_request = lambda _, peer: connections.append(peer) or True
        mount = Ready(cluster, "kubernetes", provider)
        mount.put("config", **mount.config | {"kubernetes_host": api.address})
        tokens = [mount.log_in()["client_token"] for _ in range(50)]
        assert len(connections) <= 10
        outage = 500 if cluster.kind == "holdfast" else 403
        for status, expected in [(503, outage), (200, 200)]:
            statuses.append(status)
            assert mount.status("/auth/token/renew", token=tokens[0]) == expected


@pytest.mark.beyond_openbao("these are Vault's results")
@pytest.mark.parametrize("pem, status", [("", 204), ("not PEM", 400)])
def test_kubernetes_ca_is_optional_but_must_be_pem(cluster, provider, pem, status):
    config = {"kubernetes_host": provider.url, "disable_local_ca_jwt": True}
    assert Mount(cluster, "kubernetes").status("config", kubernetes_ca_cert=pem, **config) == status


def test_quota_counts_malformed_bodies_and_exempts_by_prefix(fresh_cluster):
    cluster = fresh_cluster(1)
    node, root = cluster.nodes[0], cluster.root_token
    cluster.mount_kv()
    put(cluster, "sys/quotas/config", rate_limit_exempt_paths=["kv/app"])
    put(cluster, "sys/quotas/rate-limit/all", rate=2, interval="1h")
    statuses = [node.request("PUT", "kv/a", root, data="{").status_code for _ in range(3)]
    assert statuses == [400, 400, 429]
    paths = ["kv/app", "kv/app/a", "kv/apple", "kv/ap"]
    assert [node.read(path, root) for path in paths] == [404, 404, 404, 429]


def folder_of(cluster, kind):
    """The path below which objects of a kind are named, and a body that creates one."""
    if kind in ("group", "entity"):
        return f"identity/{kind}/name/", {"metadata": {"a": "b"}}
    if kind == "policy":
        return "sys/policies/acl/", {"policy": "#"}
    pod = {"bound_service_account_names": "a", "bound_service_account_namespaces": "a"}
    bodies = {"userpass": {"password": "a"}, "jwt": JWT_ROLE, "kubernetes": pod}
    folder = "users" if kind == "userpass" else "role"
    return f"{Mount(cluster, kind).path}/{folder}/", bodies.get(kind, {"token_ttl": 60})


def writes(cluster, token, path, body):
    address, headers = cluster.nodes[0].address, {"X-Vault-Token": token}
    status = requests.put(
        f"{address}/v1/{path}", json=body, headers=headers, timeout=30
    ).status_code
    assert status in (200, 204, 403), path
    return status != 403


NAMED = {"group": "Team", "entity": "Team", "jwt": "Team"}
NAMED |= {"approle": "team", "kubernetes": "team", "userpass": "team", "policy": "team"}


@pytest.mark.parametrize("kind", NAMED)
def test_rule_allows_the_spelling_that_openbao_checks(cluster, kind):
    folder, body = folder_of(cluster, kind)
    for spelling in ("Team", "team"):
        token = token_with(
            cluster, {f"{folder}{spelling}-*": "create update", f"{folder}*": "read"}
        )
        assert writes(cluster, token, f"{folder}Team-A", body) == (spelling == NAMED[kind])


@pytest.mark.beyond_openbao("another spelling gets around its deny")
@pytest.mark.parametrize("kind", NAMED)
def test_deny_covers_every_spelling(cluster, kind):
    folder, body = folder_of(cluster, kind)
    for denied in ("Admins", "admins", "ADM*"):
        token = token_with(cluster, {f"{folder}*": "create update", folder + denied: "deny"})
        assert writes(cluster, token, f"{folder}other", body)
        for name in ("Admins", "admins", "aDMINS"):
            assert not writes(cluster, token, folder + name, body), (denied, name)


@pytest.mark.beyond_openbao("another spelling gets around its rule")
def test_read_only_rule_covers_every_spelling(cluster):
    folder, body = folder_of(cluster, "group")
    put(cluster, f"{folder}Readers", **body)
    token = token_with(cluster, {f"{folder}*": "update", f"{folder}Readers": "read"})
    for name in ("Readers", "readers", "READERS"):
        assert not writes(cluster, token, folder + name, body)


@pytest.mark.beyond_openbao("another spelling gets around its deny")
@pytest.mark.parametrize("kind", NAMED)
def test_narrower_rule_lifts_a_deny_only_for_what_it_grants(cluster, kind):
    folder, body = folder_of(cluster, kind)
    rules = {"*": "create update", "PROD-*": "deny", "PROD-A": "read"}
    token = token_with(cluster, {folder + name: rule for name, rule in rules.items()})
    assert not writes(cluster, token, f"{folder}prod-a", body)


@pytest.mark.beyond_openbao("its user names are ASCII")
@pytest.mark.parametrize("denied, name", [("ΝΙΚΟΣ*", "Νικος"), ("İpek", "İPEK")])
def test_deny_covers_letters_with_two_lowercase_forms(cluster, denied, name):
    folder, body = folder_of(cluster, "userpass")
    token = token_with(cluster, {f"{folder}*": "create update", folder + denied: "deny"})
    assert writes(cluster, token, f"{folder}Ωmega", body)
    assert not writes(cluster, token, folder + name, body)


@pytest.mark.beyond_openbao("it checks one spelling")
def test_rule_for_another_spelling_lifts_no_pagination_limit(cluster):
    folder, body = folder_of(cluster, "policy")
    for name in "abc":
        put(cluster, f"{folder}paged/{name}", **body)
    rules = {
        f"{folder}*": {"capabilities": ["list"], "pagination_limit": 2},
        "sys/*": {"capabilities": ["deny"]},
        f"{folder}Paged/": {"capabilities": ["list"]},
    }
    put(cluster, "sys/policies/acl/pages", policy=json.dumps({"path": rules}))
    token = put(cluster, "auth/token/create", policies=["pages"])["auth"]["client_token"]
    url = f"{cluster.nodes[0].address}/v1/{folder}paged/?limit=max"
    page = requests.request("LIST", url, headers={"X-Vault-Token": token}, timeout=30)
    assert len(page.json()["data"]["keys"]) == 2


@pytest.mark.parametrize("below", ["secret-id", "token-ttl"])
def test_paths_below_an_approle_role_are_checked_in_lowercase(cluster, below):
    folder, body = folder_of(cluster, "approle")
    assert writes(cluster, cluster.root_token, f"{folder}ab", body)
    for spelling in ("Ab", "ab"):
        token = token_with(cluster, {f"{folder}{spelling}/*": "create update"})
        assert writes(cluster, token, f"{folder}Ab/{below}", body) == (spelling == "ab")


@pytest.mark.beyond_openbao("another spelling gets around its rule")
@pytest.mark.parametrize("kind", ["group", "entity"])
def test_write_by_name_keeps_the_stored_spelling(cluster, kind):
    folder, body = folder_of(cluster, kind)
    made = put(cluster, f"{folder}Boss", **body)["data"]
    put(cluster, f"{folder}boss", id=made["id"])
    assert cluster.nodes[0].read(f"{folder}boss", cluster.root_token)["name"] == "Boss"


@pytest.mark.beyond_openbao("another spelling gets around its deny")
@pytest.mark.parametrize("granted, name", [("σ", "ς"), ("z", "z\u0307")])
def test_rule_for_a_similar_name_lifts_no_deny(cluster, granted, name):
    folder, body = folder_of(cluster, "group")
    rules = {"*": "create update", "prod-*": "deny", f"prod-{granted}": "create update"}
    token = token_with(cluster, {folder + name: rule for name, rule in rules.items()})
    assert writes(cluster, token, f"{folder}prod-{granted}", body)
    assert not writes(cluster, token, f"{folder}PROD-{name}", body)


def test_rule_with_capitals_does_not_restrict_a_list_of_policies(cluster):
    folder, body = folder_of(cluster, "policy")
    put(cluster, f"{folder}team/a", **body)
    token = token_with(cluster, {f"{folder}*": "list", f"{folder}Team/*": "read"})
    url = f"{cluster.nodes[0].address}/v1/{folder}team/"
    assert requests.request("LIST", url, headers={"X-Vault-Token": token}, timeout=30).ok


@pytest.mark.beyond_openbao("it checks one spelling")
@pytest.mark.parametrize("route", ["metadata", "detailed-metadata"])
def test_extra_slashes_lift_no_deny_on_a_list(cluster, route):
    put(cluster, f"sys/mounts/{route}-kv", type="kv-v2")
    folder = f"{route}-kv/{route}/"
    for name in ("hr", "open"):
        put(cluster, f"{route}-kv/data/{name}/a", data={"a": 1})
    token = token_with(cluster, {f"{folder}*": "list", f"{folder}hr/": "deny"})

    def lists(name):
        url = f"{cluster.nodes[0].address}/v1/{folder}{name}"
        return requests.request("LIST", url, headers={"X-Vault-Token": token}, timeout=30).ok

    assert lists("open")
    assert [count for count in range(5) if lists("hr" + "%2F" * count)] == []


def test_only_the_name_ignores_case(cluster):
    folder, body = folder_of(cluster, "group")
    token = token_with(cluster, {f"{folder}*": "create update", f"{folder.upper()}*": "deny"})
    assert writes(cluster, token, f"{folder}Kept", body)


def test_exact_rule_allows_a_list_below_a_denied_folder(cluster):
    folder = Ready(cluster, "approle").path + "/role/"
    token = token_with(cluster, {f"{folder}*": "deny", f"{folder}r/secret-id": "list"})
    url = f"{cluster.nodes[0].address}/v1/{folder}r/secret-id"
    assert requests.request("LIST", url, headers={"X-Vault-Token": token}, timeout=30).ok
