"""The AppRole, JWT and Kubernetes auth methods, and the token fields that all methods share."""

import contextlib
import hmac
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import running
from logins import Key, Mount, Provider, encode
from servers import Cluster, Tls
from waiting import await_that

KEY = Key()
JWT_ROLE = {"role_type": "jwt", "user_claim": "sub", "bound_subject": "job"}
POD_ROLE = {"bound_service_account_names": "w*", "bound_service_account_namespaces": "prod"}
REVIEWS = "/apis/authentication.k8s.io/v1/tokenreviews"
KINDS = ["userpass", "approle", "jwt", "kubernetes"]
FAR = "192.0.2.0/24"


@pytest.fixture(scope="module")
def openbao(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("openbao"), 1, "openbao")) as cluster:
        yield cluster.form(1, 1)


@pytest.fixture
def provider(tls):
    with serving_provider(tls) as provider:
        yield provider


@contextlib.contextmanager
def serving_provider(tls):
    with Provider(tls) as provider:
        user = {"username": "system:serviceaccount:prod:web", "uid": "u1"}
        provider.documents = {
            "/keys": {"keys": [KEY.jwk]},
            REVIEWS: {"status": {"authenticated": True, "user": user, "audiences": ["api"]}},
        }
        yield provider


def pod_token(name="web", namespace="prod", uid="u1", **claims):
    account = {"namespace": namespace, "serviceaccount": {"name": name, "uid": uid}}
    return KEY.token(**{"kubernetes.io": account, "aud": ["api"]} | claims)


class Ready(Mount):
    """A mount with the role or user `r`, and credentials for it."""

    def __init__(self, cluster, kind, provider=None, **fields):
        super().__init__(cluster, kind)
        self.role, self.login_path, self.base = "role/r", "login", {}
        if kind == "userpass":
            self.role, self.login_path = "users/r", "login/r"
            self.base = self.credentials = {"password": "test"}
        elif kind == "jwt":
            self.base, self.credentials = JWT_ROLE, {"role": "R", "jwt": KEY.token()}
            self.put("config", jwks_url=f"{provider.url}/keys", jwks_ca_pem=provider.ca)
        elif kind == "kubernetes":
            self.base, self.credentials = POD_ROLE, {"role": "R", "jwt": pod_token()}
            self.config = {"kubernetes_host": provider.url, "kubernetes_ca_cert": provider.ca}
            self.config |= {"disable_local_ca_jwt": True, "token_reviewer_jwt": "reviewer"}
            self.put("config", **self.config)
        self.change(**fields)
        if kind == "approle":
            self.credentials = self.get("role/r/role-id") | {"secret_id": self.secret_id()}

    def change(self, **fields):
        self.put(self.role, **self.base | fields)

    def secret_id(self, **fields):
        return self.put("role/r/secret-id", **fields)["secret_id"]

    def log_in(self, **fields):
        return self.put(self.login_path, **self.credentials | fields)

    def attempt(self, **fields):
        return self.status(self.login_path, **self.credentials | fields)


def outcome(answer):
    """The status and content of a response, without what is random."""
    body = answer.json() if answer.status_code == 200 else {}
    content = body.get("auth") or body.get("data") or {}
    varying = ("accessor", "_time", "client_token", "entity_id")
    # Holdfast warns of an unknown field also where OpenBao's response has no body.
    status = 204 if not content and "unrecognized" in answer.text else answer.status_code
    return status, {k: v for k, v in content.items() if not k.endswith(varying)}


def assert_same(mounts, steps):
    different = []
    for method, path, body in steps:
        ours, theirs = (outcome(mount.send(method, path, **body)) for mount in mounts)
        if ours != theirs:
            different.append(f"{method} {path} {body}\n  {ours}\n  {theirs}")
    assert not different, "\n".join(different)


@pytest.mark.parametrize("kind", KINDS)
def test_renewal_follows_the_role(cluster, provider, kind):
    mount = Ready(cluster, kind, provider, token_ttl="1h")
    token = mount.log_in()["client_token"]
    mount.change(token_ttl="5m")
    assert mount.put("/auth/token/renew", token=token)["lease_duration"] == 300
    assert mount.put("/auth/token/renew", token=token, increment=900)["lease_duration"] == 900
    assert mount.put("/auth/token/renew", token=token)["lease_duration"] == 300
    mount.change(token_bound_cidrs=FAR)
    if kind == "approle":
        assert (
            cluster.nodes[0].read("auth/token/lookup-self", mount.log_in()["client_token"]) == 403
        )
    else:
        assert mount.attempt() == 403
    assert mount.send("DELETE", mount.role).ok
    assert mount.status("/auth/token/renew", token=token) != 200


@pytest.mark.beyond_openbao("only Vault has alias_metadata")
@pytest.mark.parametrize("kind", KINDS)
def test_alias_metadata_survives_updates_and_reaches_templates(cluster, provider, kind):
    mount = Ready(cluster, kind, provider, alias_metadata={"team": "red"})
    mount.change(token_policies=kind)
    assert mount.get(mount.role).get("alias_metadata") == {"team": "red"}
    alias = "identity.entity.aliases." + mount.get(f"/sys/{mount.path}")["accessor"]
    deny = 'path "kv/{{' + alias + '.custom_metadata.team}}" { policy = "deny" }'
    mount.put(f"/sys/policies/acl/{kind}", policy='path "kv/*" { policy = "read" }\n' + deny)
    token = mount.log_in()["client_token"]
    assert [cluster.nodes[0].read(f"kv/{team}", token) for team in ("red", "blue")] == [403, 404]


CHANGES = {
    "all": [
        {},
        {"policies": "B,a", "period": 60},
        {"token_policies": ["d", "C"], "token_period": 0, "token_max_ttl": "1h"},
        {"token_ttl": "2h"},
        {"ttl": 30, "num_uses": 3, "bound_cidrs": "127.0.0.1/32"},
        {"token_num_uses": -1},
        {"token_type": "other"},
        {"token_type": "batch", "token_period": 5},
        {"period": "9999h"},
        {"token_max_ttl": "9999h"},
        {"token_type": "default-service"},
    ],
    "approle": [
        {"bind_secret_id": False},
        {"secret_id_bound_cidrs": "127.0.0.1"},
        {"bound_cidr_list": "127.0.0.0/8", "secret_id_ttl": "1h"},
        {"secret_id_num_uses": -1},
        {"local_secret_ids": True},
        {"role_id": ""},
    ],
    "jwt": [
        {"role_type": ""},
        {"user_claim": ""},
        {"bound_claims": "text"},
        {"bound_claims": {"a": 1}, "bound_claims_type": "glob"},
        {"claim_mappings": {"a": "role"}},
        {"claim_mappings": {"a": "b"}, "clock_skew_leeway": -1, "bound_audiences": ["a,b"]},
    ],
    "kubernetes": [
        {"bound_service_account_names": "*,a"},
        {"bound_service_account_namespaces": ""},
        {"bound_service_account_namespace_selector": '{"matchExpressions": []}'},
        {"bound_service_account_namespace_selector": "matchLabels:\n  a: b", "audience": "a"},
        {"alias_name_source": "other"},
    ],
}


@pytest.mark.parametrize("kind", KINDS[1:])
def test_roles_are_written_as_in_openbao(cluster, openbao, provider, kind):
    mounts = [Ready(each, kind, provider) for each in (cluster, openbao)]
    steps = [("LIST", "role", {}), ("GET", "config", {}), ("PUT", "config", {})]
    for change in CHANGES[kind] + CHANGES["all"]:
        steps += [("PUT", "role/R", mounts[0].base | change), ("GET", "role/r", {})]
    assert_same(mounts, [*steps, ("PUT", "login", {})])


def test_approle_settings_and_secret_ids_are_openbaos(cluster, openbao):
    steps = []
    settings = {"policies": "a", "period": 9, "secret-id-num-uses": 2}
    settings |= {"secret-id-ttl": 9, "token-ttl": 9, "token-max-ttl": 9, "token-num-uses": 2}
    for name, value in (settings | {"secret-id-bound-cidrs": FAR}).items():
        path, body = f"role/r/{name}", {name.replace("-", "_"): value, "role_id": "ignored"}
        steps += [("PUT", path, {}), ("PUT", path, body), ("PUT", f"role/none/{name}", body)]
        steps += [(method, path, {}) for method in ("GET", "DELETE", "GET")]
    limits = {"secret_id_num_uses": 3, "secret_id_ttl": 600, "secret_id_bound_cidrs": "127.0.0.0/8"}
    steps += [("GET", "role/r/role-id", {}), ("PUT", "role/r", limits)]
    bodies = [{}, {"num_uses": 1}, {"num_uses": 0}, {"num_uses": 4}, {"ttl": 601}, {"ttl": 300}]
    bodies += [{"metadata": text} for text in ('{"A":"b","role_name":"x"}', "A=B,c=d", "no!")]
    bodies += [{"cidr_list": block} for block in (FAR, "127.0.0.2/32", "127.0.0.1/32", "x")]
    for number, body in enumerate([*bodies, {"token_bound_cidrs": FAR}]):
        named = {"secret_id": f"s{number}"}
        steps += [("PUT", "role/r/custom-secret-id", named | body)] * 2
        steps += [("PUT", "login", named | {"role_id": "id"})]
        steps += [("PUT", f"role/r/secret-id/{v}", named) for v in ("lookup", "destroy") * 2]
    for verb in ("lookup", "destroy"):
        steps += [("PUT", f"role/r/secret-id-accessor/{verb}", {"secret_id_accessor": "none"})]
    steps += [("PUT", "role/other", {"role_id": "id"}), ("PUT", "role/none/secret-id", {})]
    assert_same([Ready(each, "approle", role_id="id") for each in (cluster, openbao)], steps)


@pytest.mark.beyond_openbao("concurrent logins fail with a transaction conflict")
@pytest.mark.parametrize("token_type", ["service", "batch"])
def test_concurrent_logins_get_exactly_the_uses_of_a_secret_id(cluster, token_type):
    mount = Ready(cluster, "approle", secret_id_num_uses=8, token_type=token_type)
    with ThreadPoolExecutor(12) as pool:
        assert sorted(pool.map(lambda _: mount.attempt(), range(12))) == [200] * 8 + [400] * 4


def test_wrapped_secret_id_works_until_its_accessor_or_role_is_gone(cluster):
    mount = Ready(cluster, "approle", role_id="id")
    wrapped = mount.send("PUT", "role/r/secret-id", wrap="60").json()["wrap_info"]
    assert wrapped["creation_path"] == f"{mount.path}/role/r/secret-id"
    secret = mount.put("/sys/wrapping/unwrap", token=wrapped["token"])
    mount.put("role/other")
    assert mount.status("role/other/secret-id-accessor/destroy", **secret) == 403
    assert mount.attempt(**secret) == 200
    mount.put("role/r/secret-id-accessor/destroy", **secret)
    assert mount.attempt(**secret) == 400
    mount.put("role/r/role-id", role_id="new")
    assert [mount.attempt(), mount.attempt(role_id="new")] == [400, 200]
    mount.send("DELETE", "role/r")
    mount.change(role_id="id")
    assert mount.attempt() == 400


def test_expired_secret_ids_fail_and_are_tidied(cluster):
    mount = Ready(cluster, "approle")
    kept, brief = mount.get("role/r/secret-id?list=true"), mount.secret_id(ttl=1)
    mount.put("role/gone")
    orphan = mount.put("role/gone/secret-id")
    mount.send("DELETE", "role/gone")
    await_that("expiry", lambda: mount.attempt(secret_id=brief) == 400)
    assert mount.status("tidy/secret-id") == 202
    await_that("tidying", lambda: mount.get("role/r/secret-id?list=true") == kept, 20)
    await_that("orphans", lambda: mount.status("role/r/secret-id-accessor/lookup", **orphan) == 404)
    assert mount.attempt() == 200


def test_wrong_secret_ids_lock_the_role_id_out(cluster):
    mount = Ready(cluster, "approle", role_id="id")
    assert [mount.attempt(secret_id="wrong") for _ in range(5)] == [400] * 5
    assert [mount.attempt(), mount.attempt(role_id=" id ")] == [403, 403]


@pytest.mark.parametrize("algorithm", ["RS256", "PS384", "ES256", "ES384", "ES512", "EdDSA"])
def test_jwt_signatures(cluster, provider, algorithm):
    key = Key(algorithm)
    provider.documents["/keys"] = {"keys": [key.jwk]}
    mount = Ready(cluster, "jwt", provider)
    assert mount.attempt(jwt=key.token()) == 200
    mount.put("config", jwt_validation_pubkeys=[provider.ca, key.pem], default_role="r")
    assert mount.attempt(jwt=key.token(), role="") == 200
    header, claims, _ = key.token().split(".")
    symmetric = f"{encode({'alg': 'HS256'})}.{claims}"
    for token in (
        KEY.token(),
        f"{header}.{claims}.{key.token(sub='other').split('.')[2]}",
        f"{encode({'alg': 'none'})}.{claims}.",
        f"{symmetric}.{encode(hmac.digest(key.pem.encode(), symmetric.encode(), 'sha256'))}",
        "..",
    ):
        assert mount.attempt(jwt=token) == 400
    mount.put("config", jwt_validation_pubkeys=key.pem, jwt_supported_algs="RS512")
    assert mount.attempt(jwt=key.token()) == 400


def test_jwt_claims_get_openbaos_verdict(cluster, openbao, provider):
    now = int(time.time())
    times = [None, now - 900, now + 900]
    cases = [({}, [{"iat": i, "nbf": n, "exp": e} for i in times for n in times for e in times])]
    values = [None, "a", "ab", ["x", "a"], [], True, 1, {"b": "a"}]
    roles = [{"bound_claims": {"c": bound}} for bound in ("a", "a*", ["a", "ab"], [], True, 1)]
    roles += [{"bound_claims": {"c": "a*"}, "bound_claims_type": "glob"}, {"groups_claim": "c"}]
    roles += [{"bound_claims": {"/c/b": "a"}, "claim_mappings": {"/c/b": "m"}}, {"user_claim": "c"}]
    roles += [{"user_claim": "/c/b", "user_claim_json_pointer": True}]
    cases += [(role, [{"c": value} for value in values]) for role in roles]
    cases += [(role, [{"aud": v} for v in values]) for role in ({}, {"bound_audiences": "a,b"})]
    cases += [({"clock_skew_leeway": leeway}, [{"exp": now - 2}]) for leeway in (-1, 600)]
    cases += [({"expiration_leeway": 2000}, [{"iat": now - 900, "exp": None}])]
    cases += [({}, [{"sub": "other"}, {"iss": "other"}, {"iss": None}, {"exp": "never"}])]
    steps = [("PUT", "config", {"jwt_validation_pubkeys": KEY.pem, "bound_issuer": "ci"})]
    for number, (role, claim_sets) in enumerate(cases):
        steps += [("PUT", f"role/{number}", JWT_ROLE | role)]
        tokens = [KEY.token(**{"iss": "ci"} | claims) for claims in claim_sets]
        steps += [("PUT", "login", {"role": number, "jwt": token}) for token in tokens]
    assert_same([Ready(each, "jwt", provider) for each in (cluster, openbao)], steps)


def test_discovery_checks_the_issuer_and_follows_key_rotation(cluster, provider, tmp_path):
    mount, rotated = Ready(cluster, "jwt", provider), Key()
    document = {"issuer": f"{provider.url}/other", "jwks_uri": f"{provider.url}/keys"}
    provider.documents["/.well-known/openid-configuration"] = document
    config = {"oidc_discovery_url": provider.url, "oidc_discovery_ca_pem": provider.ca}
    assert mount.status("config", **config) == 400
    document["issuer"] = provider.url
    untrusted = {"oidc_discovery_ca_pem": Tls(tmp_path).certificate.read_text()}
    assert mount.status("config", **config | untrusted) == 400
    mount.put("config", **config)
    assert mount.attempt() == 200
    provider.documents["/keys"] = {"keys": [rotated.jwk]}
    assert [mount.attempt(jwt=rotated.token()), mount.attempt()] == [200, 400]


def test_kubernetes_logins_get_openbaos_verdict(cluster, openbao, provider):
    mounts = [Ready(each, "kubernetes", provider) for each in (cluster, openbao)]
    provider.documents["/api/v1/namespaces/prod"] = {"metadata": {"labels": {"tier": "a"}}}
    legacy = {"namespace": "prod", "service-account.name": "web", "service-account.uid": "u1"}
    legacy = {f"kubernetes.io/serviceaccount/{name}": value for name, value in legacy.items()}
    tokens = [pod_token(), pod_token("db"), pod_token("www"), pod_token(namespace="dev"), "junk"]
    tokens += [pod_token(uid="u2"), pod_token(aud=["other"]), pod_token(exp=1)]
    tokens += [KEY.token(iat=None, exp=None, **legacy)]
    logins = [("PUT", "login", {"role": "r", "jwt": token}) for token in tokens]
    steps = []
    for tier in "ab":
        role = {"bound_service_account_namespace_selector": f"matchLabels:\n  tier: {tier}"}
        steps += [("PUT", "role/r", role | {"bound_service_account_namespaces": []}), *logins]
    for audience in ("api", "other", ""):
        steps += [("PUT", "role/r", POD_ROLE | {"audience": audience}), *logins]
    issuer = {"issuer": "other", "disable_iss_validation": False}
    for config in ({"pem_keys": Key().pem}, issuer, {"pem_keys": KEY.pem}):
        steps += [("PUT", "config", mounts[0].config | config), logins[0]]
    assert_same(mounts, steps)
    assert set(provider.seen) == {"Bearer reviewer"}
    issued = [mount.log_in()["client_token"] for mount in mounts]
    provider.documents[REVIEWS]["status"]["authenticated"] = False
    for mount, token in zip(mounts, issued, strict=True):
        assert [mount.attempt(), mount.status("/auth/token/renew", token=token)] == [403, 403]


@pytest.mark.beyond_openbao("it waits for the provider until the request times out")
def test_a_hanging_provider_fails_only_the_logins_that_need_it(cluster, provider):
    people, machines, jobs, pods = (Ready(cluster, kind, provider) for kind in KINDS)
    provider.responsive.clear()
    provider.seen.clear()
    with ThreadPoolExecutor(8) as pool:
        hanging = [pool.submit(jobs.attempt, jwt=Key().token()) for _ in range(4)]
        hanging += [pool.submit(pods.attempt) for _ in range(4)]
        await_that("four reviews and one shared fetch", lambda: len(provider.seen) == 5)
        assert [mount.attempt() for mount in (people, machines, jobs)] == [200] * 3
        assert not any(login.done() for login in hanging)
        assert [login.result() for login in hanging] == [400] * 4 + [403] * 4


@pytest.mark.beyond_openbao("a login blocks changes to its role")
def test_a_role_that_changes_during_the_review_applies(cluster, provider):
    mount = Ready(cluster, "kubernetes", provider)
    provider.responsive.clear()
    with ThreadPoolExecutor(1) as pool:
        login = pool.submit(mount.attempt)
        await_that("the review", lambda: provider.seen)
        mount.change(bound_service_account_names="db")
        provider.responsive.set()
        assert login.result() == 403


def move(source, target, mounts):
    """Restores a snapshot of one single-node cluster into another."""
    path, node = "sys/storage/raft/snapshot", target.nodes[0]
    archive = source.nodes[0].request("GET", path, source.root_token).content
    assert node.request("POST", f"{path}-force", target.root_token, data=archive).ok
    await_that("the seal", lambda: node.health() == 503)
    node.kill()
    node.start().unseal(source.keys)
    target.keys, target.root_token = source.keys, source.root_token
    target.await_active()
    for mount in mounts:
        mount.cluster = target


@pytest.mark.beyond_openbao("it moves data between the two servers")
def test_credentials_and_tokens_move_from_openbao_and_back(openbao, fresh_cluster, provider):
    mounts = [Ready(openbao, kind, provider, token_ttl=600) for kind in KINDS]
    counted = Ready(openbao, "approle", secret_id_num_uses=2, local_secret_ids=True)
    templated = Ready(
        openbao, "jwt", provider, token_policies_template_claims=True, poll_interval=7
    )
    tokens = [mount.log_in()["client_token"] for mount in mounts]

    def use_everything():
        for mount in mounts:
            mount.change(token_max_ttl="1h")
            tokens.append(mount.log_in()["client_token"])
        for token in tokens:
            assert counted.put("/auth/token/renew", token=token)["lease_duration"] == 600
        assert counted.attempt() == 200

    here = fresh_cluster(1)
    move(openbao, here, [*mounts, counted, templated])
    mounts += [Ready(here, kind, provider, token_ttl=600) for kind in KINDS]
    use_everything()
    templated.change(token_ttl=60)
    refused = templated.send("PUT", "login", **templated.credentials)
    assert refused.status_code == 400 and "token_policies_template_claims" in refused.text

    move(here, fresh_cluster(1, kind="openbao"), [*mounts, counted, templated])
    use_everything()
    assert counted.attempt() == 400
    assert templated.get("role/r")["poll_interval"] == 7
