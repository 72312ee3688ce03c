"""The keys by which nodes know each other are renewed while they run, whoever
leads, dies, is away or has a wrong clock."""

import collections
import contextlib
import random
import subprocess
import threading
import time

import pytest

from servers import Bao
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("its period is fixed, and nothing shows the keyring")

PERIOD = 2
RNG = random.Random(1)
YEAR = 365 * 24 * 3600

# Every clock that tells the date; none that measures time.
CLOCK = r"""
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, clock, now);
    const char *error = getenv("CLOCK_ERROR_SECONDS");
    if (!failed && error && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += atol(error);
    return failed;
}
"""


@pytest.fixture(scope="module")
def wrong_clock(tmp_path_factory):
    """The environment of a process whose clock is wrong by some seconds."""
    directory = tmp_path_factory.mktemp("clock")
    (directory / "clock.c").write_text(CLOCK)
    library = directory / "clock.so"
    command = ["cc", "-shared", "-fPIC", "-o", library, directory / "clock.c"]
    subprocess.run(command, check=True)
    return lambda seconds: {"LD_PRELOAD": str(library), "CLOCK_ERROR_SECONDS": str(seconds)}


class Writers:
    """Clients that keep writing, each to a node that lives. A write
    that fails may only do so while a leader is being replaced."""

    def __init__(self, cluster, count=3):
        self.cluster = cluster
        self.disturbances = 0  # odd while there is one
        self.away = []
        self.stopped = threading.Event()
        self.written = collections.Counter()
        self.failures = []
        self.threads = [threading.Thread(target=self.write, args=(n,)) for n in range(count)]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    @contextlib.contextmanager
    def disturbed(self):
        self.disturbances += 1
        yield
        self.disturbances += 1

    def kill(self, node):
        with self.disturbed():
            self.away.append(node)
            node.kill()
            self.cluster.await_active()

    def bring_back(self, node):
        node.start()
        node.unseal(self.cluster.keys[:3])
        self.away.remove(node)
        await_that("all to follow", lambda: keyring(self.cluster)["waiting_for"] == [])

    def write(self, number):
        while not self.stopped.is_set():
            before = self.disturbances
            value = self.written[number] + 1
            try:
                node = RNG.choice([n for n in self.cluster.living if n not in self.away])
                answer = node.request(
                    "PUT", f"kv/w{number}", self.cluster.root_token, json={"n": value}
                )
                problem = None if answer.status_code == 204 else answer.text
            except Exception as error:
                problem = repr(error)
            if problem is None:
                self.written[number] = value
            elif before % 2 == 0 and before == self.disturbances:
                self.failures.append((node.name, problem))
            time.sleep(0.05)

    def check(self):
        assert self.failures == []
        before = dict(self.written)
        await_that(
            "all writers to write", lambda: all(self.written[n] > before[n] for n in before)
        )


def keyring(cluster):
    answer = cluster.await_active().request("GET", "sys/storage/raft/keyring", cluster.root_token)
    assert answer.status_code == 200, answer.text
    return answer.json()["data"]


def await_rotations(cluster, count):
    """Waits until the peers have called each other with as many new keys."""
    for _ in range(count):
        before = keyring(cluster)["active_key_id"]
        await_that("a new key", lambda: keyring(cluster)["active_key_id"] != before)


def offers(cluster):
    """New keys that any node has offered since the beginning."""
    logs = [node.log.read_text(errors="replace") for node in cluster.nodes]
    return sum(log.count("a new key is offered") for log in logs)


def test_keys_are_renewed_under_load_whatever_happens(fresh_cluster, wrong_clock, tmp_path):
    cluster = fresh_cluster(formed=False, keyring_rotation_period=f'"{PERIOD}s"')
    cluster.nodes[1].environment = wrong_clock(10 * YEAR)
    cluster.nodes[2].environment = wrong_clock(-30 * YEAR)
    cluster.form()
    cluster.mount_kv()
    began = time.monotonic()
    Bao(cluster.await_active(), cluster.root_token).run(
        "operator", "raft", "snapshot", "save", tmp_path / "old.snap"
    )
    old = keyring(cluster)["active_key_id"]
    with Writers(cluster) as writers:
        await_rotations(cluster, 1)
        writers.check()

        # A member is away while its keys are given up, and comes back.
        absent = cluster.standbys()[0]
        writers.kill(absent)
        await_rotations(cluster, 2)
        writers.check()
        writers.bring_back(absent)
        assert "adopted a peer's keyring" in absent.log.read_text()

        # The leader dies at any step; the next one goes on from storage.
        for _ in range(2):
            time.sleep(RNG.uniform(0, PERIOD))
            leader = cluster.await_active()
            writers.kill(leader)
            writers.bring_back(leader)
        await_rotations(cluster, 1)
        writers.check()

    # Clocks that are decades apart cost a rotation a leader, no storm.
    assert offers(cluster) <= (time.monotonic() - began) / PERIOD + 6

    # A key that was given up is not good again because a backup has it.
    Bao(cluster.await_active(), cluster.root_token).run(
        "operator", "raft", "snapshot", "restore", tmp_path / "old.snap"
    )
    assert old not in [key["id"] for key in keyring(cluster)["keys"]]
    for node in cluster.nodes:
        answer = node.request("PUT", f"kv/{node.name}", cluster.root_token, json={"v": "1"})
        assert answer.status_code == 204, answer.text


def test_key_is_renewed_on_request(cluster):
    before = keyring(cluster)
    assert before["phase"] == "settled" and before["rotation_period"] == 24 * 3600
    standby = cluster.standbys()[0]
    answer = standby.request("POST", "sys/storage/raft/keyring/rotate", cluster.root_token)
    assert answer.status_code == 204, answer.text

    def settled():
        now = keyring(cluster)
        return now["phase"] == "settled" and now["active_key_id"] != before["active_key_id"]

    await_that("another key", settled)
    shown = standby.request("GET", "sys/storage/raft/keyring", cluster.root_token).text
    assert "cluster_key_params" not in shown and "cluster_cert" not in shown
    assert standby.request("GET", "sys/storage/raft/keyring").status_code == 403
