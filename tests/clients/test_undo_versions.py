"""`kv recover -at` without an archive, from the versions that KV version 2 keeps; `kv search`."""

import json
import subprocess
import time

import pytest
from conftest import running
from replicas import post, read
from servers import Cluster, program_of
from test_cli import Holdfast
from test_first_application import exported  # noqa: F401
from test_point_in_time import now
from test_undo import put, recover, results
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no kv recover")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("versions"), 1)) as it:
        it.form(1, 1).mount_kv("v1")
        post(it, "sys/mounts/v2", type="kv-v2")
        yield it


@pytest.fixture
def cli(cluster):
    return Holdfast(cluster.nodes[0], cluster.root_token)


def test_each_secret_is_recovered_exactly_or_says_why_not(cluster, cli):
    old = {"password": "hunter2", "big": 10**30}
    post(cluster, "v2/metadata/app/trimmed", max_versions=1)
    names = "changed deleted destroyed trimmed same gone buried purged deep/a%20b%3F"
    for name in names.split():
        put(cluster, f"app/{name}", password="older")
        put(cluster, f"app/{name}", **old)
    cli.run("kv", "delete", "v2/app/gone")
    at = f"-at={now()}"
    for name in ["deleted", "buried"]:
        cli.run("kv", "delete", f"v2/app/{name}")
    for name in ["changed", "trimmed", "buried", "new", "deep/a%20b%3F"]:
        put(cluster, f"app/{name}", password="new")
    cli.run("kv", "destroy", "-versions=2", "v2/app/destroyed")
    cli.run("kv", "metadata", "delete", "v2/app/purged")

    plan = cli.run("kv", "recover", at, "-recursive", "-dry-run", "v2/app", code=2)
    assert plan.count("would recover") == 3 and "hunter2" not in plan
    assert "`kv metadata delete`" in plan
    assert read(cluster, "v2/metadata/app/changed")["current_version"] == 3
    assert read(cluster, "v2/metadata/app/deleted")["versions"]["2"]["deletion_time"]

    rows = recover(cli, at, "-recursive", "v2/app", code=2)
    assert results(rows) == {
        **dict.fromkeys(["changed", "deleted", "deep/a b?"], "recovered"),
        **dict.fromkeys(["destroyed", "trimmed", "buried"], "failed"),
        **dict.fromkeys(["gone", "new"], "skipped"),
        "same": "unchanged",
    }
    for name in ["changed", "deleted", "deep/a%20b%3F"]:
        assert read(cluster, f"v2/data/app/{name}")["data"] == old
    for name in ["trimmed", "buried", "new"]:
        assert read(cluster, f"v2/data/app/{name}")["data"] == {"password": "new"}
    assert "-snapshot" in rows["v2/app/destroyed"]["reason"]
    assert "max_versions" in rows["v2/app/trimmed"]["reason"]
    cli.run(*rows["v2/app/buried"]["reason"].split("`")[1].split()[1:], "v2/app/buried")
    assert results(recover(cli, at, "v2/app/buried")) == {"buried": "recovered"}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_expired_version_stays_expired(cluster, cli, is_deleted):
    post(cluster, "v2/metadata/app2/brief", delete_version_after="2s")
    put(cluster, "app2/brief", a=1)
    at, expiry = f"-at={now()}", time.time() + 2
    if is_deleted:
        cluster.nodes[0].request("DELETE", "v2/data/app2/brief", cluster.root_token)

    def get():
        return cluster.nodes[0].request("GET", "v2/data/app2/brief", cluster.root_token)

    await_that("the version to expire", lambda: expiry < time.time())
    assert "expired" in cli.run("kv", "recover", at, "v2/app2/brief", code=2)
    assert get().status_code == 404


def test_token_needs_only_the_secrets_own_paths(cluster):
    rules = """path "v2/data/own" { capabilities = ["read", "update"] }
               path "v2/metadata/own" { capabilities = ["read"] }"""
    post(cluster, "sys/policies/acl/own", policy=rules)
    token = post(cluster, "auth/token/create", policies=["own"])["auth"]["client_token"]
    put(cluster, "own", a=1)
    at = f"-at={now()}"
    put(cluster, "own", a=2)
    cli = Holdfast(cluster.nodes[0], token)
    assert recover(cli, "-at=0s", "v2/own")["v2/own"]["result"] == "unchanged"
    assert recover(cli, at, "v2/own")["v2/own"]["version"] == 3
    assert read(cluster, "v2/data/own")["data"] == {"a": 1}
    at = f"-at={now()}"
    cluster.nodes[0].request("DELETE", "v2/data/own", cluster.root_token)
    assert "kv undelete -versions=3" in recover(cli, at, "v2/own", code=2)["v2/own"]["reason"]


def test_folder_needs_no_grant_on_its_own_name(cluster):
    rules = """path "v2/data/*" { capabilities = ["read", "update"] }
               path "v2/metadata/team/*" { capabilities = ["read", "list"] }"""
    post(cluster, "sys/policies/acl/team", policy=rules)
    token = post(cluster, "auth/token/create", policies=["team"])["auth"]["client_token"]
    put(cluster, "team/a", a=1)
    rows = recover(Holdfast(cluster.nodes[0], token), "-at=0s", "-recursive", "v2/team")
    assert results(rows) == {"a": "unchanged"}


def test_delete_is_undone_on_a_dev_server(exported, tmp_path):  # noqa: F811
    def run(*arguments):
        command, env = [program_of("holdfast"), *arguments], {**exported, "HOME": str(tmp_path)}
        return subprocess.check_output(command, env=env, text=True, timeout=60)

    run("secrets", "enable", "-path=apps", "kv-v2")
    run("kv", "put", "apps/db", "password=old")
    at = f"-at={now()}"
    run("kv", "delete", "apps/db")
    assert "undeletes version 1" in run("kv", "recover", at, "apps/db")
    assert run("kv", "get", "-field=password", "apps/db") == "old"


def test_search_finds_every_word_on_every_page(cluster):
    for name in ["a/DB-prod", "a/db-test", "prod/web/db", "z/prod-db"]:
        put(cluster, f"find/{name}", a=1)
    rules = 'path "v2/metadata/find/*" { capabilities = ["scan"], pagination_limit = 1 }'
    post(cluster, "sys/policies/acl/find", policy=rules)
    token = post(cluster, "auth/token/create", policies=["find"])["auth"]["client_token"]
    cli = Holdfast(cluster.nodes[0], token)
    found = json.loads(cli.run("kv", "search", "-format=json", "v2/find", "Prod", "db"))
    assert found == ["v2/find/a/DB-prod", "v2/find/prod/web/db", "v2/find/z/prod-db"]
    assert "No secret below v2/find" in cli.run("kv", "search", "v2/find", "find", code=2)


def test_refusal_says_what_would_have_worked(cluster, cli):
    put(cluster, "young", a=1)
    for command, text in [
        ("-at=1s v1/a", "use -snapshot, or -at on a KV version 2 mount"),
        ("-index=5 v2/young", "continuous=true"),
        ("-at=2d v2/young", "its first version is later"),
        ("-at=1s v2/absent", "-snapshot with an earlier backup"),
        ("-at=2100-01-01T00:00:00Z v2/young", "in the future"),
    ]:
        assert text in cli.run("kv", "recover", *command.split(), code=2), command
