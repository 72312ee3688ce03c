"""`events subscribe` and `kv watch`."""

import json
import signal
import subprocess

import pytest
import requests
from conftest import running
from proxies import proxy
from replicas import post, restart, restore, save
from servers import Cluster, free_port, program_of
from sessions import root_of
from streams import grant, subscriber
from table_files import SMALL
from test_cli import Holdfast
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("has no events")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("events"), 1)) as it:
        it.form(1, 1).mount_kv()
        post(it, "sys/mounts/team/v2", type="kv-v2")
        yield it


@pytest.fixture
def cli(cluster):
    return Holdfast(cluster.await_active(), cluster.root_token)


class Follower(subprocess.Popen):
    def __init__(self, arguments, environment, file):
        self.output, self.log = file, file.with_suffix(".log")
        with self.output.open("w") as output, self.log.open("w") as log:
            command = [program_of("holdfast"), *arguments]
            super().__init__(command, env=environment, stdout=output, stderr=log)

    def lines(self, count):
        await_that(f"{count} lines", lambda: self.output.read_text().count("\n") >= count)
        return self.output.read_text().splitlines()


@pytest.fixture
def follow(cli, tmp_path):
    started = []

    def start(*arguments, **environment):
        it = Follower(arguments, cli.environment | environment, tmp_path / f"f{len(started)}")
        started.append(it)
        assert await_that("the subscription", it.log.read_text).startswith("subscribed")
        return it

    yield start
    for it in started:
        it.kill()
        it.wait()
        print(it.log.read_text())


def paths(lines):
    return [json.loads(line)["data"]["event"]["metadata"]["path"] for line in lines]


def test_subscription_resumes_across_a_restart(cluster, cli, follow):
    follower = follow("events", "subscribe", "kv-v1/*")
    post(cluster, "kv/1", password="hunter2")
    follower.lines(1)
    # The command must not reconnect before the next writes.
    follower.send_signal(signal.SIGSTOP)
    restart(cli.node, cluster.keys)
    cluster.await_active()
    post(cluster, "team/v2/data/other", data={})
    post(cluster, "kv/2", a=1)
    cli.node.kill()
    follower.send_signal(signal.SIGCONT)
    await_that("a failed attempt", lambda: "will retry" in follower.log.read_text())
    restart(cli.node, cluster.keys)
    cluster.await_active()
    post(cluster, "kv/3", a=1)
    lines = follower.lines(3)
    assert paths(lines) == ["kv/1", "kv/2", "kv/3"] and "hunter2" not in str(lines)
    after = json.loads(lines[0])["cursor"]
    again = follow("events", "subscribe", f"-after={after}", "kv-v1/*")
    assert paths(again.lines(2)) == ["kv/2", "kv/3"]


def test_watch_prints_its_secrets_and_resets(cluster, follow):
    archive = save(cluster)
    one = follow("kv", "watch", "kv/app")
    two = follow("kv", "watch", "-format=json", "-mount=team/v2", "app")
    for name in ["apple", "app", "app/db"]:
        post(cluster, f"kv/{name}", a=1)
        post(cluster, f"team/v2/data/{name}", data={"a": 1})
    post(cluster, "team/v2/destroy/app", versions=[1])
    assert [(it["type"], it["path"], it["version"]) for it in map(json.loads, two.lines(3))] == [
        ("kv-v2/data-write", "team/v2/app", 1),
        ("kv-v2/data-write", "team/v2/app/db", 1),
        ("kv-v2/destroy", "team/v2/app", 1),
    ]
    one.lines(2)
    restore(cluster, archive)
    changes = [line.split(" ", 1)[1] for line in one.lines(3)]
    assert changes == ["kv-v1/write kv/app", "kv-v1/write kv/app/db", "reset kv/app"]


def test_watch_resets_when_its_node_catches_up_from_a_snapshot(fresh_cluster, follow):
    cluster = fresh_cluster(**SMALL)
    cluster.mount_kv()
    node = cluster.standbys()[0]
    access = {"BAO_ADDR": node.address, "BAO_TOKEN": cluster.root_token}
    watch = follow("kv", "watch", "-exec=/bin/echo ran", "kv/app", **access)
    events = follow("events", "subscribe", "kv*", **access)
    cursor = watch.log.read_text().split()[-1]
    node.kill()
    post(cluster, "kv/app", a=1)
    for number in range(150):
        post(cluster, "kv/pad", pad="x" * 400_000, number=number)
    restart(node, cluster.keys[:3])
    assert [it.split(" ", 1)[-1] for it in watch.lines(2)] == ["reset kv/app", "ran"]
    assert json.loads(events.lines(1)[0])["data"]["event_type"] == "reset"
    post(cluster, "kv/app", a=2)
    assert watch.lines(4)[2].endswith("kv-v1/write kv/app")
    late = Holdfast(node, cluster.root_token)
    assert "reset kv/app" in late.run("kv", "watch", "-timeout=1s", f"-after={cursor}", "kv/app")


@pytest.mark.parametrize("name", ["nginx", "haproxy"])
def test_streams_pass_through_a_proxy(cluster, cli, follow, name, tmp_path):
    with proxy(name, cli.node, tmp_path) as address:
        watch = follow("kv", "watch", "kv/proxied", BAO_ADDR=address)
        post(cluster, "kv/proxied", a=1)
        assert watch.lines(1)[0].endswith("kv-v1/write kv/proxied")
        options = {"headers": {"X-Vault-Token": cluster.root_token}, "stream": True, "timeout": 20}
        with requests.get(f"{address}/v1/sys/monitor", **options) as log:
            post(cluster, "sys/rotate")
            assert next(log.iter_lines(None))


def test_exec_uses_no_shell_and_survives_a_failure(cluster, follow):
    echo = follow("kv", "watch", "-exec=/bin/echo 'a  b' $HOME; *", "kv/run")
    failing = follow("kv", "watch", "-exec=/usr/bin/printenv HOLDFAST_EVENT_PATH UNSET", "kv/run")
    absent = follow("kv", "watch", "-exec=/absent", "kv/run")
    for name in ["$(id)", "b"]:
        post(cluster, f"kv/run/{name}", a=1)
    assert echo.lines(4)[1::2] == ["a  b $HOME; *"] * 2
    assert failing.lines(4)[1::2] == ["kv/run/$(id)", "kv/run/b"]
    assert "printenv failed" in failing.log.read_text()
    assert absent.wait(60) == 1 and "run /absent" in absent.log.read_text()


def test_commands_warn_of_a_missing_grant(cluster, cli):
    rules = grant("team/v2/data/own/*") + grant("team/v2/data/half", "[]") + grant("kv/own")
    token = subscriber(root_of(cluster), "watcher", rules).token
    for command, expected in [
        ("kv watch team/v2/own", None),
        ("kv watch team/v2/other", "it needs the capabilities list and subscribe"),
        ("kv watch team/v2/half", "subscribe_event_types"),
        ("kv watch kv/other", "needs list and subscribe on kv/other"),
        ("events subscribe database/*", "subscribe_event_types"),
    ]:
        *words, argument = command.split()
        output = cli.run(*words, "-timeout=1ms", argument, BAO_TOKEN=token)
        assert output.count("warning") == bool(expected) and (expected or "") in output, command


def test_revocation_ends_the_command(cli, follow):
    token = cli.run("token", "create", "-field=token")
    follower = follow("events", "subscribe", "*", BAO_TOKEN=token)
    cli.run("token", "revoke", token)
    assert follower.wait(60) == 2 and "Code: 403" in follower.log.read_text()


def test_refusals_are_not_retried(cli, fresh_cluster):
    other = fresh_cluster(1, formed=False).form(1, 1)
    elsewhere = Holdfast(other.await_active(), other.root_token)
    foreign = elsewhere.run("events", "subscribe", "-timeout=1ms", "*").split()[-1]
    for command, code, text in [
        (f"events subscribe -after={foreign} *", 2, "changes were missed"),
        (f"events subscribe -address=http://127.0.0.1:{free_port()} *", 2, "refused"),
        ("events subscribe -filter=a *", 2, "filter"),
        ("events subscribe -field=index *", 1, "-field"),
        ("kv watch -exec='a kv/a", 1, "balanced quotes"),
        ("kv watch cubbyhole/a", 1, "not in a KV mount"),
    ]:
        assert text in cli.run(*command.split(), code=code), command
