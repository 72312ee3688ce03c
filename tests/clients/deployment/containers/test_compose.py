"""The Compose file under Docker Compose and Podman. `make container-test` runs this file."""

import os
import shutil
import subprocess

import hvac
import pytest
from engine import Container
from packages import PACKAGING, run
from waiting import await_that
from workload import assert_serves, connect, initialize, locked_kib, write_20_mib

PORTS = {"holdfast-1": 8200, "holdfast-2": 8210, "holdfast-3": 8220}


class Project:
    def __init__(self, engine, directory):
        self.engine, self.directory, self.secrets = engine, directory, directory / "secrets"
        shutil.copytree(PACKAGING / "cluster", directory, ignore=shutil.ignore_patterns("secrets"))
        run("./make-secrets.sh", "secrets", cwd=directory)
        self.nodes = {name: Container(engine, f"holdfast-{name}-1") for name in PORTS}
        self.token = ""

    def compose(self, *arguments, **variables):
        variables |= {"PATH": os.environ["PATH"], "HOME": self.directory}
        command = ["docker-compose", f"--host={self.engine.socket}", *arguments]
        return run(*command, cwd=self.directory, env=variables)

    def await_health(self):
        for name, node in self.nodes.items():
            await_that(f"{name} to be healthy", node.is_healthy)

    def client(self, name="holdfast-1"):
        return connect(PORTS[name], self.secrets, self.token)

    def secret(self, name):
        return (self.secrets / name).read_text()

    def voters(self):
        servers = self.client().sys.read_raft_config()["data"]["config"]["servers"]
        return {server["node_id"] for server in servers if server["voter"]}

    def leader(self):
        (name,) = [name for name in PORTS if self.client(name).sys.read_leader_status()["is_self"]]
        return name

    def assert_serves(self, values):
        self.await_health()
        await_that("three voters", lambda: self.voters() == set(PORTS))
        for name in PORTS:
            assert_serves(self.client(name), values)

    def stop(self):
        self.compose("stop")
        assert [node.state()["ExitCode"] for node in self.nodes.values()] == [0, 0, 0]


@pytest.fixture
def project(engine, tmp_path):
    return Project(engine, tmp_path / "project")


def test_secrets_are_private_random_and_never_replaced(tmp_path):
    script, first, second = PACKAGING / "cluster/make-secrets.sh", tmp_path / "a", tmp_path / "b"
    run(script, first)
    run(script, second, "secrets.example")
    contents = {path.read_text() for path in tmp_path.glob("*/*")}
    assert len(contents) == 14
    assert first.stat().st_mode & 0o777 == 0o700
    assert "DNS:secrets.example" in run("openssl", "x509", "-text", "-in", second / "tls.crt")
    assert subprocess.run([script, first], check=False).returncode == 1
    assert {path.read_text() for path in tmp_path.glob("*/*")} == contents


def test_empty_volumes_become_a_cluster_that_survives_faults(project):
    project.compose("up", "--detach")
    for name, node in project.nodes.items():
        await_that(f"{name} to be healthy", node.is_healthy)
        app = project.client(name)
        app.auth.approle.login(project.secret("role-id"), project.secret("secret-id"))
        assert app.read("secret/data/app/hello")["data"]["data"] == {"message": "hello"}
        with pytest.raises(hvac.exceptions.Forbidden):
            app.read("secret/data/other")
    greeting = project.nodes["holdfast-2"].sh("""
        cd /openbao; export BAO_ADDR=https://holdfast:8200
        holdfast login -no-print $(holdfast write -field=token auth/approle/login \
            role_id=@secrets/role-id secret_id=@secrets/secret-id)
        holdfast kv get -field=message secret/app/hello
    """)
    assert greeting == "hello"
    admin = project.client()
    admin.auth.userpass.login("admin", project.secret("admin-password"))
    project.token = admin.token
    assert project.voters() == set(PORTS)
    values = write_20_mib(admin)

    project.compose("kill", "--signal=HUP")
    for name, node in project.nodes.items():
        node.await_log("certificates reloaded")
        assert locked_kib(node.sh("cat /proc/1/status")) > 20 << 10
        assert len(project.client(name).sys.take_raft_snapshot().content) > 20 << 20
        for secret in ("seal-key", "admin-password", "secret-id"):
            assert project.secret(secret) not in node.log()

    leader = project.leader()
    project.compose("kill", leader)
    survivor = project.client(min(set(PORTS) - {leader}))
    await_that("a failover", lambda: survivor.write_data("bulk/more", data={"value": "2"}))
    project.compose("up", "--detach")
    project.assert_serves(values)

    project.stop()
    project.compose("down")
    # The node that bootstrapped the cluster loses its data.
    project.engine.podman("volume", "rm", "holdfast_data-1")
    project.compose("up", "--detach")
    project.assert_serves(values)


def test_cluster_of_the_last_release_upgrades_node_by_node(project):
    requests = project.directory / "initialize.hcl"
    stanzas = requests.read_text()
    requests.write_text("")
    project.compose("up", "--detach", HOLDFAST_IMAGE="localhost/released")
    project.token = await_that("the nodes to meet", lambda: initialize(project.client()))
    project.await_health()
    values = write_20_mib(project.client())
    project.assert_serves(values)

    requests.write_text(stanzas)
    for name, node in reversed(project.nodes.items()):
        before = node.sh("cksum /usr/local/bin/holdfast")
        project.compose("up", "--detach", name)
        assert node.sh("cksum /usr/local/bin/holdfast") != before
        project.assert_serves(values)
    assert list(project.client().sys.list_auth_methods()["data"]) == ["token/"]
    project.stop()
