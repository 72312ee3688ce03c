"""KV version 2 and SCAN on three nodes, and beside a real OpenBao."""

import json
import pathlib
import re
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest
import requests
from servers import Bao, free_port, program_of, start_process
from sessions import Session, restore
from test_loaded_snapshots import load, saved, unload
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("its mounts start asynchronously; some tests run it too")
RECORDING = pathlib.Path(__file__).parent / "testdata" / "kv2.jsonl"
UPGRADE = {"options": {"version": "2"}}


@pytest.fixture
def root(cluster):
    return Session(cluster.standbys()[0], cluster.root_token)


def stable(body):
    """Masks what differs between runs."""
    text = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+Z", "TIME", json.dumps(body))
    text = text.replace(', "mount_type": "kv"', "")  # Only Vault sends it too.
    varying = r'"(request_id|accessor|uuid|running_plugin_version)": "[^"]+"'
    return json.loads(re.sub(varying, r'"\1": ""', text))


def test_recording_of_openbao_replays(root):
    root.put("sys/mounts/secret", type="kv-v2")
    # OpenBao rounds a large integer through a float. Holdfast returns what was written.
    text = RECORDING.read_text().replace("12345678901234567000", "12345678901234567890")
    for line in map(json.loads, text.splitlines()):
        body = None if line["body"] is None else json.dumps(line["body"])
        headers = {"Content-Type": line["type"]}
        answer = root.node.request(
            line["method"], line["path"], root.token, data=body, headers=headers
        )
        seen = answer.status_code, stable(answer.json() if answer.content else None)
        assert seen == (line["status"], stable(line["answer"])), line


def random_request(random):
    name = random.choice(["a", "b", "a/b", "é ü/c/d"])
    values = [1, "x", None, [1], {}, {"n": None}, {"n": {"m": 1}, "o": 2}]
    write = {"data": {key: random.choice(values) for key in random.sample("xyz", 2)}}
    if random.random() < 0.4:
        write["options"] = {"cas": random.choice([0, 1, 2, "3", -1, "x", None])}
    if random.random() < 0.1:
        write[random.choice(["data", "options"])] = random.choice(values)
    settings = {
        "max_versions": [0, 1, 3, "2", "x"],
        "cas_required": [False, False, False, True, "maybe"],
        "delete_version_after": ["1h", 7200, "-5s", "soon"],
        "custom_metadata": [{"k": "v"}, {"l": "é"}, {"k": None}, {"k": "\n"}, {"": "v"}, "x", None],
        "metadata_cas": [0, 1, 2],
    }
    settings = {key: random.choice(options) for key, options in settings.items()}
    metadata = dict(random.sample(list(settings.items()), 2))
    versions = {"versions": random.choice([[1], [2, 3], "1,4", 2, [], [-1], ["x"], [5, 6, 7]])}
    query = f"?version={random.choice([0, 0, 0, 1, 2, 3, -1])}"
    return random.choice(
        [("PUT", f"data/{name}", write)] * 6
        + [("GET", f"data/{name}{query}", None), ("PATCH", f"data/{name}", write)] * 2
        + [("PUT", f"{verb}/{name}", versions) for verb in ("delete", "undelete", "destroy")]
        + [(verb, f"metadata/{name}", metadata) for verb in ("PUT", "PATCH")]
        + [("GET", f"subkeys/{name}{query}&depth={random.randint(-1, 2)}", None)]
        + [("DELETE", f"{random.choice(['data', 'metadata'])}/{name}", None)]
        + [("GET", f"metadata/{name}", None), ("LIST", "detailed-metadata/?after=a&limit=2", None)]
        + [("PUT", "config", dict([random.choice(list(settings.items())[:3])]))]
        + [("GET", "config", None)]
    )


def contents(session):
    secrets = session.ok("SCAN", "v/detailed-metadata/")["key_info"]
    return secrets, {
        (name, number): session.send("GET", f"v/data/{name}?version={number}").json()["data"]
        for name, metadata in secrets.items()
        for number in metadata["versions"]
    }


def test_random_requests_match_openbao_before_and_after_exchanging_snapshots(fresh_cluster):
    clusters = [fresh_cluster(1, kind=kind) for kind in ("holdfast", "openbao")]
    sessions = [Session(each.nodes[0], each.root_token) for each in clusters]
    for session in sessions:
        session.mount_versioned("unused")
        session.mount_versioned("v")
    random = Random(1)

    def compare():
        for _ in range(600):
            method, path, body = random_request(random)
            answers = [session.send(method, f"v/{path}", body) for session in sessions]
            ours, theirs = (
                (a.status_code, stable(json.loads(a.text or "{}").get("data"))) for a in answers
            )
            if "instead of its own" in answers[0].text:
                ours = (204, None) if theirs[0] == 204 else ours
            assert ours == theirs, (method, path, body, [answer.text for answer in answers])

    compare()
    states = [
        (session.snapshot(), each.keys[:3], each.root_token)
        for session, each in zip(sessions, clusters, strict=True)
    ]
    before = [contents(session) for session in reversed(sessions)]
    sessions = [
        restore(each, *state) for each, state in zip(clusters, reversed(states), strict=True)
    ]
    assert [contents(session) for session in sessions] == before
    compare()
    for session in sessions:
        session.put("unused/data/first", data={"a": 1})
        assert session.get("unused/data/first")["data"] == {"a": 1}


def test_limit_that_the_mount_overrides_gets_a_warning(root):
    root.mount_versioned("limits")
    root.put("limits/config", max_versions=5, delete_version_after="1h")
    for body, value in (({"max_versions": 1}, "5"), ({"delete_version_after": "2h"}, "1h")):
        (warning,) = root.send("PUT", "limits/metadata/a", body).json()["warnings"]
        assert f"the mount's {next(iter(body))}" in warning and value in warning
    for body in ({"cas_required": True}, {"max_versions": 0}, {"max_versions": 5}):
        assert root.status("PUT", "limits/metadata/a", body) == 204


def test_every_bao_kv_command(root):
    def kv(line, code=0):
        return Bao(root.node, root.token).run("kv", *line.split(), code=code).strip()

    root.put("sys/mounts/cli", type="generic")
    kv("put cli/app/db a=1")
    kv("enable-versioning cli")
    kv("put -cas=1 -mount=cli app/db a=2")
    kv("patch cli/app/db b=3")
    assert "Code: 404" in kv("patch cli/none b=3", code=2)
    assert root.get("cli/data/app/db")["data"] == {"a": "2", "b": "3"}
    kv("rollback -version=1 cli/app/db")
    kv("delete cli/app/db")
    assert root.status("GET", "cli/data/app/db") == 404
    kv("undelete -versions=4 cli/app/db")
    assert kv("get -field=a cli/app/db") == "1"
    kv("destroy -versions=2 cli/app/db")
    kv("metadata put -custom-metadata=k=v cli/app/db")
    kv("metadata patch -custom-metadata=l=w cli/app/db")
    metadata = json.loads(kv("metadata get -format=json cli/app/db"))["data"]
    assert metadata["custom_metadata"] == {"k": "v", "l": "w"}
    assert metadata["versions"]["2"]["destroyed"]
    assert kv("list cli").endswith("app/") and kv("scan cli").endswith("app/db")
    kv("metadata delete cli/app/db")
    assert root.status("LIST", "cli/metadata") == 404


def test_concurrent_writers_get_distinct_versions_and_one_wins_a_cas(cluster, root):
    root.mount_versioned("race")

    def write(number, **options):
        body = {"data": {f"k{number}": number}, "options": options}
        return Session(cluster.nodes[number % 3], root.token).send(
            "PUT" if options else "PATCH", "race/data/a", body
        )

    with ThreadPoolExecutor(12) as pool:
        assert (
            sorted(pool.map(lambda n: write(n, cas=0).status_code, range(12))) == [200] + [400] * 11
        )
        assert sorted(a.json()["data"]["version"] for a in pool.map(write, range(36))) == [
            *range(2, 38)
        ]
    for node in cluster.nodes:
        assert len(node.read("race/data/a", root.token)["data"]) == 36


def test_versions_expire_and_rejected_writes_change_nothing(root):
    root.mount_versioned("brief")
    root.put("brief/config", delete_version_after="1s")
    root.put("brief/data/a", data={"a": 1})
    before = root.get("brief/metadata/a")
    assert root.status("PUT", "brief/data/a", {"data": {"a": "x" * 2**20}}) == 500
    for path in ("a/", "a/" * 600 + "a"):
        assert root.status("PUT", f"brief/data/{path}", {"data": {}}) == 400
    assert root.get("brief/metadata/a") == before
    await_that("the version to expire", lambda: root.status("GET", "brief/data/a") == 404)


def test_policies_cover_every_spelling_and_tell_create_from_update(root):
    root.mount_versioned("acl")
    root.put("acl/data/a/closed", data={"a": 1})
    user = root.holder(
        {
            "acl/*": ["create", "read", "delete", "list"],
            "acl/data/a/closed": ["deny"],
            "acl/metadata/a/closed": ["deny"],
        }
    )
    for name in ("a/closed", "a/closed/", "a/%2Fclosed", "%2Fa/closed", "a/closed%2F%2F"):
        for method in ("GET", "DELETE"):
            assert [user.status(method, f"acl/{kind}/{name}") for kind in ("data", "metadata")] == [
                403
            ] * 2
    assert [
        user.status("PUT", f"acl/data/{name}", {"data": {}}) for name in ("n", "n", "%2Fn")
    ] == [200, 403, 403]


@pytest.mark.parametrize("version", [1, 2])
def test_lists_and_scans_are_paged_and_need_their_own_capability(root, version):
    mount = f"pages{version}"
    root.put(f"sys/mounts/{mount}", type="kv", options={"version": version})
    data, folder = (mount, mount) if version == 1 else (f"{mount}/data", f"{mount}/metadata")
    paths = sorted(["a", "a-b", "a/a", "a/b/c", "a/b/d", "a/c", "a0", "b/a", "é"])
    for path in paths:
        root.put(f"{data}/{path}", data={"a": 1})
    for method, names in [("SCAN", paths), ("LIST", ["a", "a-b", "a/", "a0", "b/", "é"])]:
        for after in [*paths, "", "a/", "a/b/", "a//", "../x", "z/z"]:
            page = root.send(method, f"{folder}/?limit=2&after={after}").json()
            assert (
                page.get("data", {}).get("keys", []) == [name for name in names if name > after][:2]
            )
    assert root.ok("SCAN", f"{folder}/a")["keys"] == ["a", "b/c", "b/d", "c"]
    lister, scanner = (root.holder({f"{folder}/*": ["read", name]}) for name in ("list", "scan"))
    assert lister.status("SCAN", folder) == lister.status("GET", f"{folder}?scan=1") == 403
    assert "a/" in lister.ok("LIST", f"{folder}?scan=true")["keys"]
    assert scanner.status("LIST", folder) == 403
    assert scanner.get(f"{folder}?scan=true")["keys"] == paths
    assert root.status("SCAN", "sys/policies/acl") == 405


def test_recovery_adds_a_version_and_needs_read_on_the_source(root, tmp_path):
    root.mount_versioned("lost")
    root.put("sys/mounts/older", type="kv")
    root.put("older/a", v="flat")
    root.put("lost/data/a", data={"v": "old"})
    snapshot = load(root.node, root.token, saved(root.node, root.token, tmp_path))
    root.put("lost/data/a", data={"v": "new"})
    root.put("lost/destroy/a", versions=[1])
    assert root.get(f"lost/data/a?read_snapshot_id={snapshot}")["data"] == {"v": "old"}
    assert root.ok("LIST", f"lost/metadata?read_snapshot_id={snapshot}")["keys"] == ["a"]
    query = f"?recover_snapshot_id={snapshot}"
    assert root.put(f"lost/data/a{query}")["version"] == 3
    assert [root.get(f"lost/data/a?version={n}")["data"]["v"] for n in (2, 3)] == ["new", "old"]
    assert (
        root.status("PUT", f"lost/data/none{query}")
        == root.status("PUT", f"lost/metadata/a{query}")
        == 400
    )
    user = root.holder({"lost/*": ["create", "read", "recover"], "lost/data/a": ["deny"]})
    copy = f"lost/data/copy{query}&recover_source_path="
    for source in (
        "lost/data/a",
        "lost/data//a",
        "lost/data/a/",
        "lost/metadata/a",
        "//lost/data/a",
    ):
        assert user.status("PUT", copy + source) in (400, 403)
    assert root.put(copy + "lost/data/a")["version"] == 1
    root.put("sys/mounts/older/tune", **UPGRADE)
    root.ok("DELETE", "older/metadata/a")
    root.put(f"older/data/a{query}")
    assert root.get("older/data/a")["data"] == {"v": "flat"}
    unload(root.node, root.token, snapshot)


def test_upgrade_is_refused_if_it_would_lose_a_secret(root):
    root.put("sys/mounts/odd", type="kv")
    for path, value in [("a/%2Fb", "x"), ("large", "x" * (2**20 - 45)), ("a/" * 600 + "a", "x")]:
        root.put(f"odd/{path}", v=value)
        assert "cannot upgrade" in root.send("PUT", "sys/mounts/odd/tune", UPGRADE).text
        assert root.get(f"odd/{path}") == {"v": value}
        root.ok("DELETE", f"odd/{path}")
    root.put("sys/mounts/odd/tune", **UPGRADE)
    assert root.status("PUT", "sys/mounts/odd/tune", {"options": {"version": "1"}}) == 400
    assert root.status("PUT", "sys/auth/token/tune", UPGRADE) == 400


def test_new_leader_finishes_an_upgrade(cluster, root):
    leader = Session(cluster.await_active(), root.token)
    leader.put("sys/mounts/big", type="kv")
    paths = sorted([f"many/{n}" for n in range(1300)] + ["config", "data/a", "metadata/a", "salt"])
    for path in paths:
        leader.put(f"big/{path}", path=path)
    assert root.ok("SCAN", "big")["keys"] == paths
    # The response comes after 500 secrets.
    leader.put("sys/mounts/big/tune", **UPGRADE)
    leader.node.kill()
    listed = await_that("the upgrade", lambda: root.ok("SCAN", "big/detailed-metadata"))
    assert listed["keys"] == paths
    assert {secret["current_version"] for secret in listed["key_info"].values()} == {1}
    for path in paths[:3] + paths[::-20]:
        assert root.get(f"big/data/{path}")["data"] == {"path": path}
    leader.node.start().unseal(cluster.keys[:3])


@pytest.mark.parametrize(
    ("flags", "version", "token"),
    [
        ("-dev", 1, "variable"),
        ("-dev -dev-kv-v2", 2, "variable"),
        ("-dev -dev-root-token-id=root", 2, "root"),
        ("-dev -dev-root-token-id=root -dev-kv-v1", 1, "root"),
    ],
)
def test_development_server_takes_vaults_flags_and_variables(flags, version, token, tmp_path):
    # It also binds the next port, which another test may use on 127.0.0.1.
    address = f"127.0.0.22:{free_port()}"
    environment = {"VAULT_DEV_LISTEN_ADDRESS": address, "BAO_DEV_ROOT_TOKEN_ID": "variable"}
    command = [program_of("holdfast"), "server", *flags.split()]
    log = tmp_path / "server.log"
    with log.open("wb") as output, start_process(command, output, environment) as server:
        try:
            await_that("the banner", lambda: f"is KV version {version}" in log.read_text())
            url, headers = f"http://{address}/v1/secret/data/a", {"X-Vault-Token": token}
            assert (
                requests.put(url, json={"data": {}}, headers=headers).status_code
                == {1: 204, 2: 200}[version]
            )
        finally:
            server.kill()
