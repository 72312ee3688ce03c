"""The library's example in three processes, set up by the commands of its README."""

import contextlib
import itertools
import os
import re
import subprocess

import pytest
import requests
from servers import REPOSITORY, free_port
from waiting import await_that

CRATE = REPOSITORY / "src" / "node"
EXAMPLES = REPOSITORY / "target" / "debug" / "examples"
PROGRAM = os.environ.get("HOLDFAST_EXAMPLE", EXAMPLES / "map")


def commands():
    """The README's scripts: certificates, processes, the map's cluster, and the bank's."""
    return re.findall("```sh\n(.*?)```", (CRATE / "README.md").read_text(), re.DOTALL)


def shell(folder, script, nodes=()):
    """Runs one of them, with the ports of `nodes` in place of the README's."""
    if nodes:
        ports = " ".join(it.http for it in nodes)
        script = script.replace('127.0.0.1:720"$@"', '"${at[${1%%/*}]}/${1#*/}" "${@:2}"')
        script = f"at=(none {ports})\n{script}"
    command = ["bash", "-eo", "pipefail", "-c", script]
    return subprocess.check_output(command, cwd=folder, text=True, timeout=120)


class Replica:
    def __init__(self, folder, name, program=PROGRAM):
        self.program = program
        self.folder, self.name, self.process = folder, name, None
        self.raft, self.http = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self.log, self.data = folder / f"{name}.log", folder / f"{name}.data"

    def start(self):
        with self.log.open("w") as log:
            command = [self.program, self.name, self.raft, self.http]
            self.process = subprocess.Popen(command, cwd=self.folder, stderr=log)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def call(self, method, path, body=None):
        """Retries while the cluster is unavailable. A stale answer is not retried."""
        responses = []

        def attempt():
            assert self.process.poll() is None, self.log.read_text()
            try:
                url = f"http://{self.http}/{path}"
                responses.append(requests.request(method, url, data=body, timeout=30))
            except (requests.ConnectionError, requests.TooManyRedirects):
                return False
            return responses[-1].status_code < 500

        await_that(f"{method} {path} on {self.name}", attempt)
        return responses[-1].json()

    def leads(self):
        return any(
            it["is_leader"] and it["name"] == self.name for it in self.call("GET", "members")
        )


@contextlib.contextmanager
def started(folder, first_port=None, is_new=True):
    """Three replicas with new certificates. They have fixed Raft ports from `first_port` on."""
    certificates, _, forming, _ = commands()
    nodes = [Replica(folder, f"n{n}") for n in (1, 2, 3)]
    shell(folder, certificates)
    try:
        for number, node in enumerate(nodes):
            if first_port:
                node.raft = f"127.0.0.1:{first_port + number}"
            node.start()
        if is_new:
            assert '"blue"' in shell(folder, forming, nodes).splitlines()

        def all_vote():
            return [it["suffrage"] for it in nodes[0].call("GET", "members")] == ["Voter"] * 3

        await_that("three voters", all_vote)
        yield nodes
    finally:
        for node in nodes:
            node.kill()


@pytest.fixture
def replicas(tmp_path):
    with started(tmp_path) as nodes:
        yield nodes


def test_example_is_short():
    assert len((CRATE / "examples" / "map.rs").read_text().splitlines()) <= 300


def test_every_node_reads_the_last_write_across_kills(replicas):
    for turn in range(3):
        leader = await_that("a leader", lambda: next((it for it in replicas if it.leads()), None))
        leader.kill()
        others = [it for it in replicas if it is not leader]
        others[0].call("PUT", "keys/turn", str(turn))
        leader.start()
        assert [it.call("GET", "keys/turn") for it in replicas] == [str(turn)] * 3
    for n, (writer, reader) in enumerate(list(itertools.product(replicas, repeat=2)) * 5):
        writer.call("PUT", "keys/last", str(n))
        assert reader.call("GET", "keys/last") == str(n)
    for step in (Replica.kill, Replica.start):
        for node in replicas:
            step(node)
    assert [it.call("GET", "keys/last") for it in replicas] == ["44"] * 3


def test_node_that_missed_the_log_installs_a_snapshot(replicas):
    first, _, absent = replicas
    absent.kill()
    for n in range(450):
        first.call("PUT", f"keys/{n}", f"<{n}>" * 500)
    for _restart in range(2):
        absent.start()
        for n in (0, 225, 449):
            assert absent.call("GET", f"keys/{n}") == f"<{n}>" * 500
        absent.kill()
    assert not any(b"<50><50>" in it.read_bytes() for it in (absent.data / "wal").iterdir())


def test_corrupt_log_is_repaired_from_peers(replicas):
    first, second, victim = replicas
    for n in range(30):
        first.call("PUT", f"keys/{n}", f"<value {n}>")
        assert victim.call("GET", f"keys/{n}") == f"<value {n}>"
    victim.kill()
    segments = [it for it in (victim.data / "wal").iterdir() if b"<value 7>" in it.read_bytes()]
    assert segments
    for segment in segments:
        segment.write_bytes(segment.read_bytes().replace(b"<value 7>", b"<VALUE 7>"))
    victim.start()
    assert victim.call("GET", "keys/7") == "<value 7>"
    assert "log repair completed" in victim.log.read_text()
    second.kill()
    victim.call("PUT", "keys/after", "it votes again")
    assert first.call("GET", "keys/after") == "it votes again"
