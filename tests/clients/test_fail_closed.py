"""Restrictions that a client must not get around. `make calibrate` runs them on OpenBao."""

import json
import uuid
from http.client import HTTPConnection

import pytest

ALL = "create read update delete list sudo"
GROUP = 'control_group { factor "f" { identity { group_names = ["g"] approvals = 1 } } }'
FILTER = 'list_scan_response_keys_filter_path = "{{ .path }}{{ .key }}"'
stricter = pytest.mark.beyond_openbao("Holdfast follows Vault or is stricter")


def rule(path, capabilities, extra=""):
    return f'path "{path}" {{ capabilities = {json.dumps(capabilities.split())}\n{extra} }}\n'


class Client:
    def __init__(self, cluster, node):
        self.node, self.root = node, cluster.root_token
        self.put("sys/auth/userpass", type="userpass")

    def send(self, method, path, token, source="127.0.0.1", **body):
        connection = HTTPConnection("127.0.0.1", self.node.port, 30, (source, 0))
        data = json.dumps(body) if method == "PUT" else None
        connection.request(method, f"/v1/{path}", data, {"X-Vault-Token": token})
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "{}")

    def put(self, path, **body):
        status, reply = self.send("PUT", path, self.root, **body)
        assert status < 300, reply
        return reply

    def policies(self, *texts):
        names = [f"{index}-{uuid.uuid4()}" for index in range(len(texts))]
        for name, text in zip(names, texts, strict=True):
            self.put(f"sys/policies/acl/{name}", policy=text)
        return names

    def token(self, *texts):
        made = self.put("auth/token/create", policies=self.policies(*texts), no_default_policy=True)
        return made["auth"]["client_token"]

    def log_in(self, name, source="127.0.0.1", **fields):
        self.put(f"auth/userpass/users/{name}", password="test", **fields)
        return self.send("PUT", f"auth/userpass/login/{name}", "", source, password="test")

    def family(self, name, text, source="127.0.0.1", **fields):
        """The token of a login, with a service and a batch child."""
        names = self.policies(rule("kv/*", ALL) + rule("auth/token/create", ALL) + text)
        token = self.log_in(name, source, token_policies=names, **fields)[1]["auth"]["client_token"]
        made = [self.send("PUT", "auth/token/create", token, source, type=t) for t in ("", "batch")]
        return [token, *(reply["auth"]["client_token"] for _, reply in made)]


@pytest.fixture(scope="module")
def client(cluster):
    client = Client(cluster, cluster.standbys()[0])
    client.put("auth/userpass/users/admin", password="test")
    client.put("kv/a/b", v="x")
    return client


@pytest.mark.parametrize(
    "denied, method, spelling",
    [
        ("sys/policies/acl/admin", "PUT", "sys/policies/acl/ADMIN"),
        ("sys/policies/acl/admin", "PUT", "sys/policies/acl/admin%20"),
        ("sys/policy/admin", "DELETE", "sys/policy/%20Admin"),
        ("auth/userpass/users/admin", "PUT", "auth/userpass/users/ADMIN"),
        ("sys/mounts/kv/tune", "PUT", "sys/mounts/kv/tune/"),
        pytest.param("sys/mounts/gone", "DELETE", "sys/mounts/gone/", marks=stricter),
        pytest.param(
            "auth/+/+/admin/*", "PUT", "auth/userpass/users/ADMIN/password", marks=stricter
        ),
    ],
)
def test_deny_covers_every_spelling(client, denied, method, spelling):
    token = client.token(rule("*", ALL) + rule(denied, "deny"))
    status, _ = client.send(method, spelling, token, policy="# empty", password="x")
    assert status == (400 if spelling.endswith("tune/") else 403)


@pytest.mark.parametrize("outer, inner, status", [("list", "create", 403), ("read", "list", 200)])
def test_list_takes_the_most_specific_glob(client, outer, inner, status):
    token = client.token(rule("kv/*", outer) + rule("kv/a/*", inner))
    assert client.send("LIST", "kv/a", token)[0] == status


@pytest.mark.parametrize(
    "text, status",
    [
        (rule("a", "read") + "/* " + rule("b", "deny"), 400),
        ('path a { capabilities = ["read"] }', 204),
        (rule(r"\x41", "read"), 204),
        (rule("a", "list", 'pagination_limit = "5"'), 204),
        (json.dumps({"path": {"a": {"capabilities": ["read"], "comment": "\U0001f600"}}}), 204),
        pytest.param(rule("a", "recover"), 204, marks=stricter),
        pytest.param(rule("a", "subscribe", 'subscribe_event_types = ["*"]'), 204, marks=stricter),
    ],
)
def test_policy_syntax(client, text, status):
    assert client.send("PUT", "sys/policies/acl/syntax", client.root, policy=text)[0] == status


@stricter
@pytest.mark.parametrize("guard", [GROUP, FILTER, 'mfa_methods = ["totp"]'])
def test_guard_survives_a_second_policy_and_is_named(client, guard):
    texts = [rule("kv/*", "list", guard), rule("kv/*", "list")]
    for token in (client.token(*texts), client.token(*reversed(texts))):
        status, reply = client.send("LIST", "kv/a", token)
        assert status == 403 and guard.split()[0] in reply["errors"][0]


@pytest.mark.parametrize("granted, statuses", [("create", [204, 403]), ("update", [403, 403])])
def test_existence_decides_in_the_cubbyhole(client, granted, statuses):
    token = client.token(rule("cubbyhole/*", granted))
    assert [client.send("PUT", "cubbyhole/a", token, v="x")[0] for _ in statuses] == statuses


def test_login_cannot_get_the_wrapping_policy(client):
    assert client.log_in("wrapper", token_policies="response-wrapping")[0] == 400


def test_templated_deny_applies_to_a_login_and_its_children(client):
    accessor = client.node.read("sys/auth/userpass", client.root)["accessor"]
    text = rule("kv/{{identity.entity.aliases." + accessor + ".name}}", "deny")
    for token in client.family("ada", text):
        assert [client.send("GET", f"kv/{key}", token)[0] for key in ("ada", "a/b")] == [403, 200]


@pytest.mark.parametrize(
    "field, value", [("token_strictly_bind_ip", True), ("token_bound_cidrs", "127.0.0.2/31")]
)
def test_bound_token_works_only_from_its_address(client, field, value):
    for token in client.family(field, "", "127.0.0.2", **{field: value}):
        for source, statuses in [("127.0.0.2", [200, 204]), ("127.0.0.1", [403, 403])]:
            sent = [client.send(verb, "kv/a/b", token, source, v="x") for verb in ("GET", "PUT")]
            assert [status for status, _ in sent] == statuses
    assert client.log_in("far", token_bound_cidrs="192.0.2.0/24")[0] == 403


def test_generic_is_kv(client):
    client.put("sys/mounts/old", type="generic")
    client.put("old/a", v="x")
    assert client.node.read("old/a", client.root) == {"v": "x"}


def test_server_limits_apply_to_tokens_and_logins(fresh_cluster):
    cluster = fresh_cluster(1, formed=False)
    node = cluster.nodes[0]
    limits = 'default_lease_ttl = "1h"\nmax_lease_ttl = "8h"\n'
    limits += 'user_lockout "all" { lockout_threshold = "2" }\n'
    node.config.write_text(node.config.read_text() + limits)
    client = Client(cluster.form(), node)
    for ttl, hours in [("", 1), ("48h", 8)]:
        made = client.put("auth/token/create", policies="default", ttl=ttl)
        assert made["auth"]["lease_duration"] == hours * 3600
    assert client.log_in("ada", token_ttl="48h")[1]["auth"]["lease_duration"] == 8 * 3600
    tries = [client.send("PUT", "auth/userpass/login/ada", "", password=p) for p in (1, 2, "test")]
    assert [status for status, _ in tries] == [400, 400, 403]
