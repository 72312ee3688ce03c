"""`holdfast operator migrate`: a vault moves from OpenBao's database into raft
and back, with the real server at both ends."""

import contextlib
import signal
import subprocess

import pytest

from conftest import running
from databases import Postgres
from servers import Cluster, Node, program_of, start_process
from test_ha_only import SharedNode, in_table, put, value_at
from waiting import await_that

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")


@pytest.fixture(scope="module")
def database():
    with contextlib.closing(Postgres()) as database:
        yield database.start()


def table(kind, database, name):
    return in_table(database, name).replace("storage", f"storage_{kind}", 1)


def raft(kind, node):
    stanza = f'storage_{kind} "raft" {{\n  path = "{node.data}"\n  node_id = "{node.name}"\n}}\n'
    return stanza + f'cluster_addr = "https://{node.cluster_address}"\n'


def migrate(directory, text, *flags, code=0):
    """Runs it to its end; returns what it printed."""
    config = directory / "migrate.hcl"
    config.write_text(text)
    command = [program_of("holdfast"), "operator", "migrate", f"-config={config}", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_vault_moves_from_openbao_into_raft_and_back(database, tmp_path):
    old = SharedNode("old", tmp_path, in_table(database, "moved"), elects=False, kind="openbao")
    first, second = (Node(name, tmp_path) for name in ("first", "second"))
    back = SharedNode("back", tmp_path, in_table(database, "returned"), elects=False, kind="openbao")
    cluster = Cluster(tmp_path, size=0)
    cluster.nodes = [old, first, second, back]
    with running(cluster):
        old.start()
        cluster.initialise(3, 2)
        old.unseal(cluster.keys[:2])
        cluster.mount_kv()
        token = cluster.root_token
        for number in range(30):
            assert put(old, token, f"many/{number}", "x" * 100_000).status_code == 204
        old.stop()

        told = migrate(tmp_path, table("source", database, "moved") + raft("destination", first))
        assert "Success! All of the keys have been migrated." in told
        cluster.nodes = [first, second]
        first.start().unseal(cluster.keys[:2])
        assert value_at(first, token, "many/29") == "x" * 100_000
        cluster.add([second], 2)
        assert put(second, token, "made/by", "raft").status_code == 204
        locked = table("destination", database, "returned") + raft("source", first)
        assert "held by process" in migrate(tmp_path, locked, code=1)
        cluster.stop_all()

        told = migrate(tmp_path, locked)
        assert "Success!" in told
        cluster.nodes = [back]
        back.start().unseal(cluster.keys[:2])
        assert value_at(back, token, "made/by") == "raft"
        assert value_at(back, token, "many/0") == "x" * 100_000
        assert database.query("SELECT count(*) FROM moved WHERE key = 'migration'") == ["0"]


def test_killed_copy_is_no_storage_until_it_is_gone_on_with(database, tmp_path):
    node = SharedNode("node", tmp_path, in_table(database, "killed"), elects=False)
    new = SharedNode("new", tmp_path, in_table(database, "copy"), elects=False)
    cluster = Cluster(tmp_path, size=0)
    cluster.nodes = [node]
    text = table("source", database, "killed") + table("destination", database, "copy")
    with running(cluster):
        node.start()
        cluster.initialise(1, 1)
        node.unseal(cluster.keys)
        cluster.mount_kv()
        token = cluster.root_token
        for number in range(60):
            assert put(node, token, f"many/{number}", "x" * 800_000).status_code == 204
        assert "a server is active on this storage" in migrate(tmp_path, text, code=1)
        assert put(node, token, "still/there", "x").status_code == 204
        node.stop()

        with (tmp_path / "killed.log").open("wb") as log:
            command = [program_of("holdfast"), "operator", "migrate", f"-config={tmp_path}/migrate.hcl", "-max-parallel=1"]
            process = start_process(command, log)
        count = "SELECT count(*) FROM copy"
        await_that("some of it", lambda: int((database.query(count, None) or ["0"])[0]) > 8, seconds=60)
        process.send_signal(signal.SIGKILL)
        process.wait()
        for server, said in ((new, "unfinished copy"), (node, "-reset")):
            with server.log.open("wb") as log:
                process = start_process([program_of("holdfast"), "server", f"-config={server.config}"], log)
            assert process.wait(timeout=60) == 1
            assert said in server.log.read_text()

        assert "resuming the copy" in migrate(tmp_path, text)
        cluster.nodes = [new]
        new.start().unseal(cluster.keys)
        assert value_at(new, token, "many/59") == "x" * 800_000
