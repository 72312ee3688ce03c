"""Durability and fencing behind PgBouncer in transaction mode."""

import concurrent.futures
import contextlib
import signal

import pytest
from conftest import running
from databases import PgBouncer, Postgres
from servers import Cluster
from test_ha_only import SharedCluster, SharedNode, check_frozen_leaders, in_table, put, value_at
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("it neither forces synchronous commits nor fences writes")

# A crash loses the last ten seconds of commits, unless the client asks for fsync.
LOSSY = {"synchronous_commit": "off", "wal_writer_delay": "10s"}


@pytest.fixture(scope="module")
def database():
    with contextlib.closing(Postgres()) as database:
        database.start(**LOSSY).query("CREATE SCHEMA own")
        yield database


@pytest.fixture(scope="module")
def pooler(database):
    with contextlib.closing(PgBouncer(database)) as pooler:
        yield pooler


def with_parameters(pooler, table):
    return in_table(pooler, table).replace("?", "?search_path=own&lock_timeout=200&")


@pytest.fixture(params=[in_table, with_parameters])
def pair(request, pooler, tmp_path):
    """Two servers on one table, the first one active. Without Raft, only the fence
    can stop a former writer."""
    # Just after a restart of the database, PgBouncer may still drop a client.
    storage = request.param(pooler, tmp_path.name).replace("\n}", "\n  max_connect_retries = 10\n}")
    with running(Cluster(tmp_path, size=0)) as cluster:
        cluster.nodes = [SharedNode(name, tmp_path, storage, elects=False) for name in "ab"]
        cluster.nodes[0].start()
        cluster.initialise(1, 1)
        cluster.nodes[0].unseal(cluster.keys)
        cluster.mount_kv()
        yield cluster


def test_acknowledged_writes_survive_a_database_crash(pair, database):
    (first, second), token = pair.nodes, pair.root_token
    database.query("CHECKPOINT")
    keys = [str(number) for number in range(20)]
    for key in keys:
        assert put(first, token, key, key).status_code == 204
    database.kill()
    first.kill()
    database.start(**LOSSY)
    second.start().unseal(pair.keys)
    assert [value_at(second, token, key) for key in keys] == keys


def test_former_writer_is_fenced(pair):
    (first, second), token = pair.nodes, pair.root_token
    second.start().unseal(pair.keys)
    assert put(second, token, "key", "new").status_code == 204
    assert put(first, token, "key", "stale").status_code in (500, 503)
    assert "another leader" in first.log.read_text()
    assert value_at(second, token, "key") == "new"


def test_successor_evicts_a_write_that_holds_the_fence(pair, database, tmp_path):
    (first, second), token = pair.nodes, pair.root_token
    database.query(
        "SET search_path = public, own; CREATE OR REPLACE FUNCTION stall() RETURNS trigger "
        "AS 'BEGIN PERFORM pg_sleep(600); RETURN NEW; END' LANGUAGE plpgsql; "
        f"CREATE TRIGGER stall AFTER INSERT ON {tmp_path.name} FOR EACH ROW "
        "WHEN (length(NEW.value) > 50000) EXECUTE FUNCTION stall()"
    )
    stalled = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    second.start()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        write = pool.submit(put, first, token, "key", "stale" * 20_000, timeout=90)
        await_that("the write to stall", lambda: database.query(stalled))
        first.process.send_signal(signal.SIGSTOP)
        second.unseal(pair.keys)
        await_that("a takeover", lambda: put(second, token, "key", "new").status_code == 204)
        first.process.send_signal(signal.SIGCONT)
        assert write.result().status_code in (500, 503)
    assert not database.query(stalled)
    assert value_at(second, token, "key") == "new"


def test_frozen_leader_of_three_is_fenced(pooler, database, tmp_path):
    storage, quick = with_parameters(pooler, "three"), '{ server_stabilization_time = "1s" }'
    with running(SharedCluster(tmp_path, storage, autopilot=quick)) as cluster:
        check_frozen_leaders(cluster.form(), attempts=1)
    assert database.query("SELECT schemaname FROM pg_tables WHERE tablename = 'three'") == ["own"]
