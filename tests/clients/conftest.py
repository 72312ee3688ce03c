"""Fixtures: clusters of real processes, ended whatever a test does."""

import collections
import contextlib

import pytest

from browsers import chromium
from described import assert_described, learn
from outside import database, single, world  # noqa: F401
from servers import KIND, Bao, Cluster, Tls

# These run only when named, by their own make targets.
collect_ignore = ["deployment", "test_dr_runbook.py", "test_real_kubernetes.py", "test_real_vault.py"]
collect_ignore += ["test_many_files.py"]

# Files with few tests that each run long.
LONG = ("conformance", "differential", "interrupted_restores", "keyring", "openapi", "recordings")


def longest_files_first(items):
    """Lets parallel workers finish together. Starting clusters takes most of the time,
    so a test with a directory of its own counts as ten that share a cluster."""
    cost = collections.Counter({f"test_{name}": 80 for name in LONG})
    for item in items:
        cost[item.path.stem] += 10 if "tmp_path" in item.fixturenames else 1
    items.sort(key=lambda item: (-cost[item.path.stem], item.path))


def pytest_collection_modifyitems(items):
    longest_files_first(items)
    if KIND != "openbao":
        return
    for item in items:
        mark = item.get_closest_marker("beyond_openbao")
        if mark:
            item.add_marker(pytest.mark.skip(reason=f"OpenBao: {mark.args[0]}"))


def pytest_report_header():
    return f"server under test: {KIND}"


@contextlib.contextmanager
def running(cluster):
    """Shows the servers' logs if the test fails; ends the processes anyway.
    Every answer must be one that the OpenAPI document describes."""
    try:
        yield cluster
        assert_described()
        cluster.remove_data()
    except BaseException:
        for node in cluster.nodes:
            if node.log.exists():
                print(f"--- log of {node.name}\n{node.log_tail()}")
        raise
    finally:
        cluster.stop_all()


@pytest.fixture(scope="session", autouse=True)
def openapi_document(tmp_path_factory):
    """Fetches it before the first test, so that no test's result depends on the order."""
    if KIND == "holdfast":
        with running(Cluster(tmp_path_factory.mktemp("document"), 1)) as cluster:
            learn(cluster.form(1, 1).nodes[0], cluster.root_token)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three voters with a KV v1 mount at kv/, shared by a file's tests: those
    leave it as they found it, apart from secrets."""
    directory = tmp_path_factory.mktemp("cluster")
    # Tests expect one leader throughout, even if a busy host stalls a node for a second.
    with running(Cluster(directory, performance_multiplier=4)) as cluster:
        cluster.form()
        cluster.mount_kv()
        yield cluster


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    """Headless Chromium, shared by a file's tests."""
    with chromium(tmp_path_factory.mktemp("chromium")) as browser:
        yield browser


@pytest.fixture
def fresh_cluster(tmp_path):
    """A function that makes clusters: formed, private to one test."""
    with contextlib.ExitStack() as stack:
        count = 0

        def make(size=3, formed=True, **options):
            nonlocal count
            count += 1
            cluster = stack.enter_context(running(Cluster(tmp_path / str(count), size, **options)))
            return cluster.form() if formed else cluster

        yield make


@pytest.fixture(scope="session")
def tls(tmp_path_factory):
    return Tls(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def bao(cluster):
    """The CLI with the root token at the active node."""
    return Bao(cluster.await_active(), cluster.root_token)
