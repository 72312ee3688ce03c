"""`initialize` stanzas. `jepsen run --workload self-init` adds kills and partitions."""

import contextlib
import json
import os
import re
import shutil
import subprocess

import outside
import pytest
from databases import Relay
from released import SEAL
from servers import REPOSITORY, program_of
from sessions import root_of
from streams import Stream, subscriber
from waiting import await_that

database = outside.database

PAGE = (REPOSITORY / "docs/operating/self-init.md").read_text()
ADMIN = re.search(r"```hcl\n(.*?)```", PAGE, re.DOTALL)[1]
PASSWORD = "Correct7-Horse8"


def source(kind, eval_type="string", **keys):
    return {"eval_source": kind, "eval_type": eval_type, **keys}


def earlier(kind, name, *selector, **keys):
    keys |= {"initialize_name": "More", f"{kind}_name": name}
    return source(kind, field_selector=selector, **keys)


def write(path, /, **data):
    return {"operation": "update", "path": path, "data": data}


def configure(node, stanzas=SEAL + ADMIN, **requests):
    """Adds `stanzas` as HCL, and after them `requests` as JSON."""
    node.config = node.directory
    node.environment["ADMIN_PASSWORD"] = PASSWORD
    (node.directory / "init.hcl").write_text(stanzas)
    more = [{"More": {"request": [{name: it} for name, it in requests.items()]}}]
    (node.directory / "more.json").write_text(json.dumps({"initialize": more} if requests else {}))
    return node


def login(node):
    def token():
        node.assert_alive()
        answer = node.request("PUT", "auth/userpass/login/admin", json={"password": PASSWORD})
        return answer.json()["auth"]["client_token"]

    return await_that(f"a login on {node.name}", token)


def diagnose(node):
    command = [program_of("holdfast"), "operator", "diagnose", f"-config={node.config}"]
    options = {"env": os.environ | node.environment, "capture_output": True, "text": True}
    return subprocess.run([*command, "-skip=disk,ports,memory"], check=False, **options)


@pytest.fixture
def node(fresh_cluster):
    return fresh_cluster(1, formed=False).nodes[0]


@pytest.fixture
def three(fresh_cluster):
    cluster = fresh_cluster(formed=False, bootstrap_expect=3)
    for node in cluster.nodes:
        for other in cluster.nodes:
            node.retry_join(leader_api_addr=other.address)
        configure(node)
    return cluster


def test_same_stanzas_give_the_same_result_as_on_openbao(fresh_cluster, tmp_path):
    (tmp_path / "value").write_text("line ü\n")
    values = {
        "file": source("file", path=str(tmp_path / "value")),
        "unset": source("env", env_var="UNSET"),
        "number": source("env", "int", env_var="NUMBER"),
        "list": source("env", "[]string", env_var="NUMBER"),
        "sent": earlier("request", "kv", "map", "type"),
        "unsent": earlier("request", "skipped", "path"),
        "first": earlier("response", "list", "data", "keys", 0),
        "nested": {"yes": True, "items": [1.5, "x"]},
    }
    token = earlier("response", "login", "auth", "client_token")
    results = []
    for kind in ("openbao", "holdfast"):
        node = configure(
            fresh_cluster(1, formed=False, kind=kind).nodes[0],
            # OpenBao has no events.
            SEAL + re.sub(r', "subscribe"|subscribe_event_types.*', "", ADMIN),
            kv=write("/sys/mounts/kv", type="kv", description="first"),
            again=write("sys/mounts/kv", type="kv") | {"allow_failure": True},
            skipped=write("sys/mounts/no", type="kv") | {"when": source("env", env_var="UNSET")},
            absent={"operation": "read", "path": "kv/absent"},
            one=write("kv/one", a="b"),
            list={"operation": "list", "path": "kv/"},
            login=write("auth/token/create", policies=["root"]),
            values=write("kv/a b", **values) | {"token": token},
        )
        node.environment["NUMBER"] = "42"
        admin = login(node.start())
        await_that("the last request", lambda node=node, it=admin: node.read("kv/a b", it) != 404)
        mounts = node.read("sys/mounts", admin) | node.read("sys/auth", admin)
        results.append(
            {path: (it["type"], it["description"]) for path, it in mounts.items()}
            | {path: node.read(path, admin) for path in ("kv/a b", "sys/policies/acl?list=true")}
            | {"policy": node.read("sys/policies/acl/admin", admin)["policy"]}
            | {"shares": node.seal_status()["n"]}
        )
    assert results[1] == results[0]
    assert results[1]["kv/a b"]["number"] == 42
    assert len(node.read("auth/token/accessors?list=true", admin)["keys"]) == 1
    body = {"secret_shares": 1, "secret_threshold": 1}
    assert node.request("PUT", "sys/rotate/recovery/init", admin, json=body).json()["data"]["keys"]
    assert "no way to log in" not in node.log.read_text()


@pytest.mark.parametrize(
    "file", ["docs/operating/self-init.md", "src/packaging/cluster/initialize.hcl"]
)
def test_shipped_administrator_can_subscribe(cluster, file):
    policy = re.search(r"<<-END\n(.*?)END", (REPOSITORY / file).read_text(), re.DOTALL)[1]
    root = root_of(cluster)
    stream = Stream(subscriber(root, "shipped", policy))
    assert "X-Holdfast-Warning" not in stream.response.headers
    root.put("kv/a", a=1)
    assert stream.paths(1) == ["kv/a"]


def test_three_nodes_form_one_cluster_and_an_emptied_one_joins_it(three):
    first, second, third = three.nodes
    third.start()
    first.start().await_warning(f"{second.address} does not respond")
    body = {"recovery_shares": 1, "recovery_threshold": 1}
    assert "initializes itself" in first.request("PUT", "sys/init", json=body).text
    assert "initializes itself" in first.request("PUT", "sys/storage/raft/snapshot-force").text
    second.start()
    three.root_token = login(first)
    assert [it["voter"] for it in three.servers().values()] == [True] * 3
    for node in three.nodes:
        node.await_healthy()
        timeline = str(node.read("sys/storage/raft/events", three.root_token))
        assert "restore" not in timeline and ("initialized itself" in timeline) == (node is first)

    three.stop_all()
    shutil.rmtree(first.data)
    for node in three.nodes:
        node.environment.clear()
    first.start().await_warning("does not respond")
    assert first.health() == 501
    second.start(), third.start()
    await_that("the old token", lambda: first.request("GET", "sys/auth", three.root_token).ok)


def test_clients_wait_for_all_expected_nodes_or_a_lower_setting(three):
    first, second, third = three.nodes
    configure(third, SEAL.replace("5a", "6b") + ADMIN)
    for node in three.nodes:
        node.start()
    for node in (first, second):
        node.await_outage("serves no client")
        answer = node.request("PUT", "auth/userpass/login/admin", json={"password": PASSWORD})
        assert answer.status_code == 503
        assert node.request("GET", "sys/events/subscribe/*", "any", stream=True).status_code == 503
    three.stop_all()
    for node in (first, second):
        file = node.directory / "config.hcl"
        file.write_text(file.read_text().replace("expect = 3", "expect = 2"))
        node.start()
    assert login(second)


def test_joiner_that_is_killed_before_the_keys_arrive_resumes(fresh_cluster, tmp_path):
    founder, joiner = fresh_cluster(2, formed=False).nodes
    (file := tmp_path / "large").write_text("x" * 500_000)
    large = {f"v{n}": write(f"kv/{n}", a=source("file", path=str(file))) for n in range(8)}
    login(configure(founder, kv=write("sys/mounts/kv", type="kv"), **large).start())
    joiner.retry_join(leader_api_addr=founder.address)
    with contextlib.closing(Relay(joiner.cluster_port)) as relay:
        relay.bytes_max = 2_500_000
        configure(joiner, f'{SEAL}cluster_addr = "https://127.0.0.1:{relay.port}"').start()
        await_that("a part of the log", lambda: relay.bytes_max < relay.bytes_passed)
        joiner.kill()
        relay.bytes_max = float("inf")
        assert login(joiner.start())


def test_failed_request_is_named_without_its_values_and_leaves_nothing(node):
    secret = source("env", env_var="ADMIN_PASSWORD")
    configure(node, kv=write("sys/mounts/old", type="kv"), bad=write("sys/mounts/x", type=secret))
    node.start().await_warning('request "More.bad" got status 400')
    assert node.health() == 501
    assert node.request("PUT", "auth/userpass/login/admin", json={}).status_code == 503
    shown = node.log.read_text() + node.request("GET", "sys/health").text
    assert "[redacted]" in shown and not re.search("correct7|horse8", shown, re.IGNORECASE)
    node.stop()
    configure(node, kv=write("sys/mounts/new", type="kv")).start()
    mounts = node.read("sys/mounts", login(node))
    assert "new/" in mounts and "old/" not in mounts
    node.await_healthy()


def test_node_retries_until_a_file_appears_and_audits_its_requests(node, tmp_path):
    file, log = tmp_path / "late", tmp_path / "audit.log"
    audit = f'audit "file" "a" {{ options {{ file_path = "{log}" }} }}\n'
    late = write("sys/mounts/kv", type=source("file", path=str(file)))
    report = diagnose(configure(node, SEAL + audit + ADMIN, late=late))
    assert report.returncode == 1 and f"type: failed to read {file}" in report.stdout
    node.start().await_warning('"More.late"')
    file.write_text("kv")
    assert "kv/" in node.read("sys/mounts", login(node))
    assert "auth/userpass/users/admin" in log.read_text() and PASSWORD not in log.read_text()
    file.unlink()
    assert diagnose(node).returncode == 0


def test_retry_keeps_what_a_pipe_gave_and_ignores_its_own_rate_limit(node, tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    values = {name: source("file", path=str(tmp_path / name)) for name in ("pipe", "second")}
    configure(
        node,
        kv=write("sys/mounts/kv", type="kv"),
        quota=write("sys/quotas/rate-limit/kv", path="kv/", rate=1, interval="1h"),
        first=write("kv/a", a="b"),
        values=write("kv/b", **values),
    ).start()
    pipe.write_text("once")
    node.await_warning('"More.values"')
    (tmp_path / "second").write_text("late")
    assert node.read("kv/b", login(node)) == {"pipe": "once", "second": "late"}


def test_restored_cluster_does_not_run_the_requests(node, fresh_cluster):
    token = login(configure(node).start())
    snapshot = node.request("GET", "sys/storage/raft/snapshot", token).content
    copy = configure(fresh_cluster(1, formed=False).nodes[0], SEAL).start()
    assert copy.request("POST", "sys/storage/raft/snapshot-force", data=snapshot).ok
    login(copy)
    copy.stop()
    configure(copy, kv=write("sys/mounts/kv", type="kv")).start().await_healthy()
    assert "kv/" not in copy.read("sys/mounts", token)
    assert "self-initialization" not in copy.log.read_text()


def test_nothing_outside_changes_before_the_cluster_exists(node, database, tmp_path):
    (backups := tmp_path / "backups").mkdir()
    schedule = {"storage_type": "local", "path_prefix": str(backups), "local_max_space": 10**9}
    schedule |= {"interval": "1h", "continuous": True}
    url = database.url.replace(f"vault:{database.password}", "{{username}}:{{password}}")
    connection = {"connection_url": url, "username": "vault", "password": database.password}
    requests = {
        "schedule": write("sys/storage/raft/snapshot-auto/config/main", **schedule),
        "mount": write("sys/mounts/db", type="database"),
        "config": write("db/config/pg", plugin_name="postgresql-database-plugin", **connection),
    }
    configure(node, **requests, rotate=write("db/rotate-root/pg")).start()
    node.await_warning('"More.rotate"')
    assert "changes nothing in a database" in node.log.read_text()
    assert database.query("SELECT 1") == ["1"] and not list(backups.iterdir())
    node.stop()
    assert node.request("GET", "db/config/pg", login(configure(node, **requests).start())).ok
    await_that("a backup", lambda: list(backups.glob("**/*.snap")))


@pytest.mark.parametrize("kind", ["file", "postgresql"])
def test_storage_without_raft(node, database, kind):
    place = f'path = "{node.data}"' if kind == "file" else f'connection_url = "{database.url}"'
    _, rest = node.config.read_text().split("}\n", 1)
    node.config.write_text(f'storage "{kind}" {{ {place} }}\n{rest}')
    token = login(configure(node).start())
    node.kill()
    node.start().await_healthy()
    assert "userpass/" in node.read("sys/auth", token)


def root_by_seal(node, config=None):
    command = [program_of("holdfast"), "operator", "generate-root", f"-address={node.address}"]
    command.append(f"-seal-config={config or node.config}")
    return subprocess.run(command, check=False, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("stanzas", "password", "slip"),
    [
        (ADMIN[: ADMIN.index('  request "user" ')] + "}", PASSWORD, "no way to log in"),
        (ADMIN.replace('["admin"]', '["admins"]'), PASSWORD, "admins.*, which does not exist"),
        (ADMIN, PASSWORD + "\n", "admin.user.* ends with a newline"),
    ],
    ids=["no login", "policy name", "echo"],
)
def test_slip_that_locks_the_operator_out_is_named(node, stanzas, password, slip):
    configure(node, SEAL + stanzas).environment["ADMIN_PASSWORD"] = password
    report = diagnose(node)
    assert report.returncode == 2 and re.search(slip, report.stdout)
    node.start().await_warning("-seal-config")
    health = node.request("GET", "sys/health").text
    assert re.search(slip, health) and PASSWORD not in health + report.stdout
    await_that("the log", lambda: re.search(slip, node.log.read_text()))
    node.stop()
    node.start().await_warning("-seal-config")
    token = root_by_seal(node).stdout.strip()
    assert node.read("auth/token/lookup-self", token)["policies"] == ["root"]
    node.await_healthy()


def test_warning_is_on_every_node_until_a_policy_is_written(three):
    for node in three.nodes:
        configure(node, other=write("auth/userpass/users/other", password="a\r\n")).start()
    for node in three.nodes:
        node.await_warning('"More.other" ends with a newline')
    body = {"policy": 'path "a" { capabilities = ["read"] }'}
    assert node.request("PUT", "sys/policies/acl/a", login(node), json=body).ok
    for node in three.nodes:
        node.await_healthy()


def test_only_the_seal_yields_a_root_token_and_only_without_recovery_keys(three, tmp_path):
    for node in three.nodes:
        log = tmp_path / "audit.log"
        configure(node, f'{SEAL}{ADMIN}audit "file" "a" {{ options {{ file_path = "{log}" }} }}')
        node.start()
    login(node)
    (other := tmp_path / "other.hcl").write_text(SEAL.replace("5a", "6b"))
    refused = root_by_seal(node, other)
    assert refused.returncode == 1 and "failed to decrypt" in refused.stderr

    def send(step, **body):
        return node.request("PUT", f"sys/generate-root-token/seal/{step}", json=body)

    challenge = send("challenge").json()["data"]["challenge"]
    for answer in ("", challenge, "A" * 43):
        assert send("answer", answer=answer).status_code == 400
    assert send("challenge").json()["data"]["challenge"] == challenge

    (own := tmp_path / "own.hcl").write_text(SEAL)
    token = root_by_seal(node, own).stdout.strip()
    assert send("challenge").json()["data"]["challenge"] != challenge
    records = [json.loads(it) for it in log.read_text().splitlines()]
    (record,) = [it for it in records if "encoded_token" in json.dumps(it.get("response"))]
    assert record["request"]["path"] == "sys/generate-root-token/seal/answer"
    assert record["response"]["data"]["encoded_token"].startswith("hmac-sha256:")

    body = {"secret_shares": 1, "secret_threshold": 1}
    assert node.request("PUT", "sys/rotate/recovery/init", token, json=body).ok
    assert "has unseal or recovery keys" in root_by_seal(node).stderr
    assert "has unseal or recovery keys" in send("answer", answer="").text


def test_stanzas_on_the_first_node_give_one_cluster_that_survives_its_volume(fresh_cluster):
    cluster = fresh_cluster(formed=False)
    first, *others = cluster.nodes
    for node in cluster.nodes:
        for other in cluster.nodes:
            node.retry_join(leader_api_addr=other.address)
        configure(node, SEAL + ADMIN if node is first else SEAL)
    report = diagnose(first)
    assert report.returncode == 2 and "whenever its volume is empty" in report.stdout
    for node in cluster.nodes:
        node.start()
    cluster.root_token = login(first)
    await_that("voters", lambda: [it["voter"] for it in cluster.servers().values()] == [True] * 3)
    first.stop()
    first.start().await_healthy()

    cluster.stop_all()
    shutil.rmtree(first.data)
    first.start().await_warning("does not respond")
    for node in others:
        node.start()
    await_that("the old token", lambda: first.request("GET", "sys/auth", cluster.root_token).ok)


def test_template_error_quotes_no_value(node):
    fields = {"known": {"a": 1}, "key": source("env", env_var="ADMIN_PASSWORD")}
    value = source("template", template="{{ index .known .key }}", data=fields)
    configure(node, bad=write("sys/mounts/kv", type=value)).start().await_warning('"More.bad"')
    assert "finds no value" in node.log.read_text() and PASSWORD not in node.log.read_text()


def test_node_with_ha_storage_starts_but_creates_no_cluster(node, tmp_path):
    storage = f'storage "file" {{ path = "{tmp_path}/entries" }}\nha_storage "raft"'
    node.config.write_text(node.config.read_text().replace('storage "raft"', storage))
    configure(node).start().await_warning("not supported with ha_storage")
    assert node.health() == 501


@pytest.mark.parametrize("kind", ["openbao", "holdfast"])
def test_template_puts_an_accessor_into_a_policy(fresh_cluster, kind):
    text = """{{/* a comment */}}{{ $up := index .responses.More.auth.data "people/" -}}
        path "{{ .mount }}/{{ "{{" }}identity.entity.aliases.{{ $up.accessor }}.name{{ `}}` }}" {
        {{- printf "\\ncapabilities = [\\"%s\\"]" (index .requests.More "auth").operation }} }"""
    policy = source("template", template=text, data={"mount": "kv"})
    node = configure(
        fresh_cluster(1, formed=False, kind=kind).nodes[0],
        SEAL + re.sub(r', "subscribe"|subscribe_event_types.*', "", ADMIN),
        mount=write("sys/auth/people", type="userpass"),
        auth={"operation": "read", "path": "sys/auth"},
        policy=write("sys/policies/acl/own", policy=policy),
    )
    assert "6 requests have their values" in diagnose(node).stdout
    admin = login(node.start())
    await_that("the last request", lambda: node.read("sys/policies/acl/own", admin) != 404)
    accessor = node.read("sys/auth", admin)["people/"]["accessor"]
    path = "kv/{{identity.entity.aliases." + accessor + ".name}}"
    expected = f'path "{path}" {{\ncapabilities = ["read"] }}'
    assert node.read("sys/policies/acl/own", admin)["policy"] == expected


@pytest.mark.parametrize(
    ("stanzas", "request_", "expected"),
    [
        ("", write("a"), "requires an auto seal"),
        (SEAL, write("a", b=source("cel", expression="1")), "CEL expressions are not supported"),
        (SEAL, write("a", b=source("template", template="{{if 1}}")), "if is not supported"),
        (SEAL, write("a", b=earlier("response", "one", "data")), "an earlier request"),
        (SEAL, write("a", b={"eval_source": "env", "env_var": "A"}), "eval_type"),
        (SEAL, {"operation": "write", "path": "a"}, "expected create, update"),
        (SEAL, {"operation": "read"}, '"path" in request "More.one"'),
        (SEAL + 'initialize "More" {}', write("a"), "a unique name"),
    ],
    ids=range(8),
)
def test_invalid_configuration_is_refused(node, stanzas, request_, expected):
    report = diagnose(configure(node, stanzas, one=request_))
    assert report.returncode == 1 and expected in report.stdout
