"""Rate-limit quotas, CORS, locked users, and the endpoints' share of the pipeline."""

import pytest
import requests
from conftest import running
from differential.areas import HASH, PASSWORD
from servers import Cluster
from test_audit import put, restore
from test_auth_restrictions import KEY
from waiting import await_that

SNAPSHOT = "sys/storage/raft/snapshot"


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("controls"), 1)) as cluster:
        yield cluster.form(1, 1)


def test_closest_quota_applies_and_follows_its_mount(single):
    node, root = single.nodes[0], single.root_token
    single.mount_kv("q")
    config = {"enable_rate_limit_response_headers": True, "rate_limit_exempt_paths": ["q/free"]}
    put(single, "sys/quotas/config", **config)
    for rate, path in enumerate(["q", "q/a*", "q/ab"], 1):
        put(single, f"sys/quotas/rate-limit/q{rate}", path=path, rate=rate, interval="1h")
    for rate, path in enumerate(["q/x", "q/ax", "q/ab", "q/free"], 1):
        assert [node.read(path, root) for _ in range(4)] == [404] * rate + [429] * (4 - rate)
    put(single, "sys/quotas/config", **config)
    refused = node.request("PUT", "q/x", json={"a": "b"})
    assert refused.json()["errors"] == ['request path "q/x": rate limit quota exceeded']
    assert refused.headers["X-Ratelimit-Limit"] == "1" and int(refused.headers["Retry-After"]) > 60
    for body in ({"rate": 0}, {"path": "absent"}, {"path": "q"}, {"path": "q", "role": "a"}):
        answer = node.request("PUT", "sys/quotas/rate-limit/bad", root, json={"rate": 1} | body)
        assert answer.status_code == 400, body
    put(single, "sys/remount", **{"from": "q", "to": "moved"})
    await_that("the quota to move", lambda: node.read("moved/x", root) == 429)
    assert node.request("DELETE", "sys/mounts/moved", root).ok
    assert node.read("sys/quotas/rate-limit/q1", root) == 404


@pytest.mark.parametrize(
    "kind, same_role, other_role",
    [
        ("approle", [{"role_id": "id"}, {"role_id": " id "}], {"role_id": "other"}),
        ("jwt", [{"role": "web"}, {"role": "WEB"}, {}], {"role": "other"}),
        ("kubernetes", [{"role": "web"}, {"role": "WEB"}], {"role": "other"}),
    ],
)
def test_role_quota_counts_every_spelling_of_its_role(single, kind, same_role, other_role):
    def post(path, body):
        # `Node.request` checks responses against a document that lists no auth mounts.
        url = f"{single.nodes[0].address}/v1/auth/{kind}/{path}"
        headers = {} if path == "login" else {"X-Vault-Token": single.root_token}
        return requests.post(url, json=body, headers=headers, timeout=30)

    def is_limited(body):
        return post("login", body).status_code == 429

    put(single, f"sys/auth/{kind}", type=kind)
    if kind == "approle":
        assert post("role/web", {"role_id": "id"}).ok
    if kind == "jwt":
        assert post("config", {"jwt_validation_pubkeys": KEY.pem, "default_role": "web"}).ok
    quota = {"path": f"auth/{kind}", "role": "web", "rate": 1, "interval": "1h"}
    put(single, f"sys/quotas/rate-limit/{kind}", **quota)
    assert not is_limited(same_role[0])
    assert all(map(is_limited, same_role))
    assert not is_limited(other_role)
    assert single.nodes[0].request("DELETE", f"sys/auth/{kind}", single.root_token).ok


def test_quota_blocks_an_endpoint_for_the_block_interval(single):
    node, root, path = single.nodes[0], single.root_token, "sys/quotas/rate-limit/metrics"
    put(single, "sys/quotas/config", enable_rate_limit_response_headers=True)
    put(single, path, path="sys/metrics", rate=1, interval="1m", block_interval="1h")
    assert node.request("GET", "sys/metrics", root).ok
    assert int(node.request("GET", "sys/metrics", root).headers["Retry-After"]) > 60
    put(single, path, path="sys/metrics", rate=1)
    for status in (200, 429, 200):
        await_that(
            status, lambda s=status: node.request("GET", "sys/metrics", root).status_code == s
        )
    assert node.request("DELETE", path, root).ok


def test_cors(single):
    node, root, origin = single.nodes[0], single.root_token, "https://a.example"

    def ask(method, origin, wanted="PUT"):
        headers = {"Origin": origin, "Access-Control-Request-Method": wanted}
        return requests.request(method, f"{node.address}/v1/sys/health", headers=headers)

    put(single, "sys/config/cors", allowed_origins=origin, allowed_headers="X-Mine")
    assert ask("GET", origin).headers["Access-Control-Allow-Origin"] == origin
    assert "X-Mine" in ask("OPTIONS", origin).headers["Access-Control-Allow-Headers"]
    assert ask("OPTIONS", origin, "TRACE").status_code == 405
    assert ask("GET", origin + ".org").status_code == 403
    assert node.request("DELETE", "sys/config/cors", root).ok
    assert "Access-Control-Allow-Origin" not in ask("GET", origin).headers


def test_endpoints_apply_parameter_constraints(single):
    rule = 'path "sys/metrics" { capabilities = ["read"] denied_parameters = { format = [] } }'
    put(single, "sys/policies/acl/metrics", policy=rule)
    token = put(single, "auth/token/create", policies=["metrics"])["auth"]["client_token"]
    assert single.nodes[0].request("GET", "sys/metrics", token).ok
    assert single.nodes[0].request("GET", "sys/metrics?format=prometheus", token).status_code == 403


@pytest.mark.beyond_openbao("has no dry run")
def test_endpoints_count_one_use_for_each_request(single):
    rule = f'path "{SNAPSHOT}" {{ policy = "write" required_parameters = ["dry_run"] }}'
    put(single, "sys/policies/acl/dry", policy=rule)
    token = put(single, "auth/token/create", policies=["dry"], num_uses=4)["auth"]["client_token"]
    node, dry = single.nodes[0], f"{SNAPSHOT}?dry_run=true"
    archive = node.request("GET", dry, token).content
    answers = [
        node.request("POST", path, token, data=archive) for path in (SNAPSHOT, dry, dry, dry)
    ]
    assert [answer.status_code for answer in answers] == [403, 200, 200, 403]


def log_in(node, password=PASSWORD):
    url = f"{node.address}/v1/auth/userpass/login/ann"
    return requests.put(url, json={"password": password}).status_code


@pytest.fixture(scope="module")
def restored(tmp_path_factory):
    directory = tmp_path_factory.mktemp("restored")
    with (
        running(Cluster(directory / "a", 1, "openbao")) as bao,
        running(Cluster(directory, 1)) as ours,
    ):
        node = bao.form(1, 1).nodes[0]
        put(bao, "sys/auth/userpass", type="userpass")
        put(bao, "auth/userpass/users/ann", password_hash=HASH)
        await_that("the lockout", lambda: log_in(node, "wrong") == 403)
        put(bao, "sys/rotate/config", interval="48h")
        headers = {"X-Vault-Wrap-TTL": "1h", "X-Vault-Wrap-Format": "jwt"}
        assert node.request("PUT", "auth/token/create", bao.root_token, headers=headers).ok
        locked = node.read("sys/locked-users", bao.root_token)
        yield restore(bao, ours.form(1, 1)), bao.root_token, locked


def test_restored_lockout_holds_until_it_is_lifted(restored):
    node, root, locked = restored
    assert log_in(node) == 403
    assert node.read("sys/locked-users", root) == locked
    accessor = locked["by_namespace"][0]["mount_accessors"][0]["mount_accessor"]
    assert node.request("PUT", f"sys/locked-users/{accessor}/unlock/ann", root).ok
    assert node.read("sys/locked-users", root) == {"total": 0, "by_namespace": []}
    assert log_in(node) == 200


@pytest.mark.beyond_openbao("it serves both")
def test_key_rotation_is_served_and_jwt_wrapping_is_reported(restored):
    node, root, _ = restored
    listed = node.read("sys/storage/raft/restore/status", root)["unsupported"]
    assert {"sys/rotate/config", "jwt"} & {item["name"] for item in listed} == {"jwt"}
    assert node.read("sys/rotate/config", root)["interval"] == "48h0m0s"
