"""What every route gets from the request pipeline: queued writes and help."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

CLIENTS = 256


@pytest.mark.parametrize(
    "path, body",
    [
        ("sys/mounts/busy{}", {"type": "kv"}),
        ("sys/mounts/kv/tune", {"description": "busy"}),
        ("auth/token/renew-self", {}),
        ("auth/token/roles/busy", {"orphan": True}),
        ("sys/policies/acl/busy", {"policy": "# busy"}),
    ],
)
def test_writers_of_one_key_all_succeed(cluster, path, body):
    node = cluster.await_active()
    made = node.request("PUT", "auth/token/create", cluster.root_token, json={"ttl": "1h"})
    token = made.json()["auth"]["client_token"]

    def write(number):
        answer = cluster.nodes[number % 3].request("PUT", path.format(number), token, json=body)
        return "ok" if answer.ok else answer.text

    with ThreadPoolExecutor(CLIENTS) as pool:
        assert Counter(pool.map(write, range(CLIENTS))) == {"ok": CLIENTS}


def test_acknowledged_delete_survives_a_key_rotation(cluster):
    node, root = cluster.await_active(), cluster.root_token
    paths = [f"sys/policies/acl/doomed{number}" for number in range(100)]
    for path in paths:
        assert node.request("PUT", path, root, json={"policy": "# doomed"}).ok
    calls = [call for path in paths for call in [("PUT", "sys/rotate"), ("DELETE", path)]]
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda call: node.request(*call, root), calls))
    assert [path for path in paths if node.read(path, root) != 404] == []
    assert [answer.text for answer in answers if not answer.ok] == []


def test_path_help_describes_fields_and_routes(bao):
    assert "no_default_policy" in bao.run("path-help", "auth/token/create")
    assert "lookup-self" in bao.run("path-help", "auth/token")
    assert "secret" in bao.run("path-help", "kv/a")
    assert "unsupported path" in bao.run("path-help", "sys/nothing", code=2)
