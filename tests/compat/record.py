"""Records testdata/COMMIT from that release's binary. Never run it with another one.

    HOLDFAST_PROGRAM=<binary> HOLDFAST_EXAMPLE=<its example map> PYTHONPATH=tests/clients \\
        python tests/compat/record.py COMMIT

The unseal keys and tokens that it stores protect nothing but these fixtures.
"""

import contextlib
import json
import pathlib
import re
import shutil
import sys
import tarfile
import tempfile
from typing import Any

import conftest
import released
import replicas
import test_library_example as library
import test_point_in_time as continuous
from databases import Postgres
from released import (
    CENTURY,
    FIRST,
    FIXTURES,
    SECOND,
    THIRD,
    call,
    fill,
    fill_features,
    help_of,
    probe,
)
from released_engines import fill_engines
from servers import Cluster
from sessions import root_of
from streams import Stream
from table_files import push_out, tables
from test_self_init import ADMIN
from waiting import await_that

RELEASE = sys.argv[1]
OUTPUT = FIXTURES / RELEASE


def running(cluster: Cluster) -> contextlib.AbstractContextManager[Cluster]:
    return conftest.running(cluster if RELEASE == FIRST else released.allowing_audit(cluster))


def pack(folder: pathlib.Path, name: str, cluster: Cluster, **access: Any) -> None:
    cluster.stop_all()
    with tarfile.open(OUTPUT / f"{name}.tar.xz", "w:xz", preset=1) as archive:
        for path in sorted([*folder.rglob("data"), *folder.glob("*.sql"), *folder.glob("backups")]):
            archive.add(path, path.relative_to(folder))
    access = {"keys": cluster.keys, "root": cluster.root_token, **access}
    (OUTPUT / f"{name}.json").write_text(json.dumps(access, indent=1) + "\n")


def contents(cluster: Cluster) -> dict[str, Any]:
    node, root = cluster.await_active(), cluster.root_token
    access = {"filled": {"early": fill(node, root, "early")}}
    if RELEASE not in (FIRST, SECOND):
        access["engines"] = fill_engines(node, root)
    return access if RELEASE == FIRST else access | {"features": fill_features(node, root)}


def pack_raft(folder: pathlib.Path, name: str, cluster: Cluster) -> None:
    access, active, root = contents(cluster), cluster.await_active(), cluster.root_token

    def snapshots() -> list[list[pathlib.Path]]:
        return [list(node.data.rglob("*.snap")) for node in cluster.nodes]

    # "early" ends up in a snapshot, "late" only in the log.
    assert not any(snapshots())
    await_that("snapshots", lambda: call(active, root, "PUT", "kv/pad", a=1) or all(snapshots()))
    before = snapshots()
    access["filled"]["late"] = fill(active, root, "late")
    (OUTPUT / "archive.snap").write_bytes(replicas.save(cluster))
    pack(folder, name, cluster, **access)
    assert snapshots() == before


def record_raft(folder: pathlib.Path) -> None:
    with running(released.raft_cluster(folder)) as cluster:
        cluster.form(3, 2).mount_kv()
        pack_raft(folder, "raft", cluster)


def record_auto_seal(folder: pathlib.Path) -> None:
    with running(released.auto_seal_cluster(folder)) as cluster:
        first, *others = cluster.nodes
        made = call(first.start(), None, "PUT", "sys/init", recovery_shares=3, recovery_threshold=2)
        cluster.root_token, cluster.keys = made["root_token"], made["recovery_keys_base64"]
        cluster.mount_kv()
        cluster.add(others, threshold=0)
        pack_raft(folder, "auto-seal", cluster)


def start_shared(cluster: Cluster) -> dict[str, Any]:
    node = cluster.nodes[0].start()
    cluster.initialise(3, 2)
    node.unseal(cluster.keys[:2])
    cluster.mount_kv()
    return contents(cluster)


def record_file(folder: pathlib.Path) -> None:
    with running(released.file_cluster(folder)) as cluster:
        pack(folder, "file", cluster, **start_shared(cluster))


def record_postgresql(folder: pathlib.Path) -> None:
    with (
        contextlib.closing(Postgres()) as database,
        running(released.postgresql_cluster(folder, database.start())) as cluster,
    ):
        access = start_shared(cluster)
        cluster.stop_all()
        url = database.url.partition("?")[0] + "?sslmode=disable"
        database._run("pg_dump", url, "--inserts", "--no-owner", "--file", "dump")
        # Comments, settings and psql commands depend on the version of pg_dump.
        dump = re.sub(r"(?m)^(--|SET |\\).*\n", "", (database.directory / "dump").read_text())
        (folder / "database.sql").write_text(dump)
        pack(folder, "postgresql", cluster, **access)


def record_dr(folder: pathlib.Path) -> None:
    """The secondary is stopped before the primary writes "late"."""
    east, west = released.dr_pair(folder)
    with running(east), running(west):
        east.form(3, 2).mount_kv()
        replicas.replicate(east, west.form(1, 1))
        access = contents(east)
        body = {"type": "batch", "policies": ["dr"], "ttl": CENTURY}
        token = replicas.post(east, "auth/token/create-orphan", **body)["auth"]["client_token"]
        replicas.await_sync(east, west)
        west.stop_all()
        access["filled"]["late"] = fill(east.nodes[0], east.root_token, "late")
        pack(folder, "dr", east, operation_token=token, **access)


def record_tables(folder: pathlib.Path) -> None:
    """Its one node was renamed to node1, and so has version 3 of node.json."""
    with running(released.tables_cluster(folder)) as cluster:
        node = cluster.nodes[0]
        config = node.config.read_text()
        node.config.write_text(config.replace('"node1"', '"former"'))
        cluster.form(3, 2).mount_kv()
        access = contents(cluster)
        node.stop()
        node.config.write_text(config)
        (node.data / "raft").mkdir(exist_ok=True)
        peers = [{"id": node.name, "address": node.cluster_address}]
        (node.data / "raft" / "peers.json").write_text(json.dumps(peers))
        node.start().unseal(cluster.keys[:2])
        push_out(cluster)
        access["filled"]["late"] = fill(node, cluster.root_token, "late")
        node.stop()
        assert 1 < len(tables(node))
        assert json.loads((node.data / "node.json").read_text())["version"] == 3
        pack(folder, "tables", cluster, **access)


def record_changes(folder: pathlib.Path) -> None:
    """A restore of the first moment separates two streams. Each has several bases."""
    with released.backups() as backups, running(released.tables_cluster(folder)) as cluster:
        node, root = cluster.form(3, 2).nodes[0], cluster.root_token
        cluster.mount_kv()
        filled, moments = {"early": fill(node, root, "early")}, []

        def schedule(interval: str) -> None:
            settings = {"continuous": True, "interval": interval, "retain": 20}
            replicas.post(cluster, continuous.CONFIG, **settings, **continuous.local(backups))

        def write() -> bytes:
            time, archive = continuous.write(cluster, len(moments)), replicas.save(cluster)
            moments.append({"at": time, "digest": released.digest_of_secrets(archive)})
            return archive

        def add_base() -> None:
            count = len(list(backups.glob("*/*.base")))
            schedule("1s")
            await_that("a base", lambda: count < len(list(backups.glob("*/*.base"))))
            schedule(CENTURY)

        schedule(CENTURY)
        continuous.await_windows(cluster)
        first = write()
        write()
        add_base()
        write()
        continuous.await_windows(cluster)
        replicas.restore(cluster, first)
        continuous.await_windows(cluster, 2)
        write()
        add_base()
        filled["late"] = fill(node, root, "late")
        write()
        continuous.await_windows(cluster, 2)
        node.stop()
        shutil.copytree(backups, folder / "backups")
        pack(folder, "changes", cluster, filled=filled, moments=moments)


def record_self_init(folder: pathlib.Path) -> None:
    """A watcher's cursor precedes events that are in the notes of a snapshot, and in the log."""
    with running(released.self_initializing(folder, ADMIN)) as cluster:
        for node in cluster.nodes:
            node.start()

        def log_in() -> str:
            login = call(node, None, "POST", "auth/userpass/login/admin", password="test")
            return login["auth"]["client_token"]

        admin = await_that("a login", log_in)
        call(node, admin, "POST", "sys/auth/token/tune", max_lease_ttl=CENTURY)
        lasting = call(node, admin, "POST", "auth/token/create-orphan", ttl=CENTURY)
        root = cluster.root_token = lasting["auth"]["client_token"]
        rules = """path "*" {
          capabilities = ["create", "read", "update", "delete", "list", "sudo", "subscribe"]
          subscribe_event_types = ["*"]
        }"""
        call(node, root, "PUT", "sys/policies/acl/admin", policy=rules)
        passwords = 'length = 9\nrule "charset" { charset = "ab" }'
        call(node, root, "PUT", "sys/policies/password/short", policy=passwords)
        cluster.mount_kv()
        session = root_of(cluster)
        session.mount_versioned("versions")
        stream, events = Stream(session), []

        def write() -> None:
            for path in ("kv/watched", "versions/data/watched"):
                session.put(path, data={"number": len(events)})
                events.append(stream.next())

        def notes() -> list[pathlib.Path]:
            return list(folder.glob("*/data/raft/notes"))

        await_that("notes", lambda: write() or len(notes()) == len(cluster.nodes))
        write()
        watched = {"cursor": stream.start, "count": len(events), "events": events[:2] + events[-2:]}
        filled = {"early": fill(node, root, "early")}
        pack(folder, "self-init", cluster, stanzas=ADMIN, filled=filled, watched=watched)


def record_drill(folder: pathlib.Path) -> None:
    with running(released.tables_cluster(folder)) as cluster:
        node = cluster.form(3, 2).nodes[0]
        cluster.mount_kv()
        replicas.post(cluster, "sys/storage/raft/drill", enabled=True)
        pack(folder, "drill", cluster, filled={"early": fill(node, cluster.root_token, "early")})


def record_library(folder: pathlib.Path) -> None:
    """The example's first keys are in a snapshot, and the last only in the log."""
    with library.started(folder, first_port=32_751) as nodes:
        for number in range(450):
            nodes[0].call("PUT", f"keys/{number}", f"<{number}>")
        nodes[0].call("DELETE", "keys/7")
        assert all(node.call("GET", "keys/449") for node in nodes)
        await_that("snapshots", lambda: all(list(it.data.rglob("*.snap")) for it in nodes))
    with tarfile.open(OUTPUT / "library.tar.xz", "w:xz", preset=1) as archive:
        for node in nodes:
            archive.add(node.data, node.data.name)


def record_routes(folder: pathlib.Path) -> None:
    with conftest.running(Cluster(folder, size=1)) as cluster:
        node, lines = released.with_every_backend(cluster, RELEASE).nodes[0], []
        document = call(node, cluster.root_token, "GET", "sys/internal/specs/openapi")
        for path, item in document["paths"].items():
            for verb in ("post", "patch", "get", "head", "delete"):
                if verb in item:
                    parameters = item[verb].get("parameters", [])
                    lists = any(p["name"] == "list" and p.get("required") for p in parameters)
                    method = "LIST" if lists else verb.upper()
                    lines.append(f"{method} {path} {probe(cluster, method, path)}\n")
    (OUTPUT / "routes.txt").write_text("".join(lines))


def flags(command: list[str]) -> str:
    """A line per command. `=` follows a flag that takes a value, then any example values."""
    text, names = help_of(command), []
    for short, name, value, rest in re.findall(
        r"(?m)^ {2,6}(?:(-\w), )?(--[\w-]+)(?: <(\S+)>)?(.*)", text
    ):
        listed = re.search(r"\[possible values: (.*?)\]", rest)
        suffix = "=" + listed[1].replace(", ", "|") if listed else "=" * bool(value)
        suffix += "a=b" * ("=" in value)
        names += [flag + suffix for flag in (name, short) if flag and name != "--help"]
    if command == ["server"]:  # hidden from the help
        hidden = ["--dev-root-token-id=", "--dev-no-store-token", "--exit-with-parent="]
        names += [name for name in hidden if name not in names]
    names += ["--namespace="] * ("--non-interactive" in names)  # hidden too
    children = re.findall(
        r"^  (\w\S*)", text.partition("Commands:")[2].split("\n\n")[0], re.MULTILINE
    )
    below = "".join(flags([*command, child]) for child in children if child != "help")
    return (" ".join(command + names) + "\n") * bool(names or not below) + below


if __name__ == "__main__":
    OUTPUT.mkdir(exist_ok=True)
    (OUTPUT / "flags.txt").write_text(flags([]))
    later = [record_auto_seal, record_dr, record_postgresql]
    later += [record_tables, record_changes] * (RELEASE != SECOND)
    later += [record_self_init, record_drill, record_library] * (RELEASE not in (SECOND, THIRD))
    for record in (record_file, record_routes, *([record_raft] if RELEASE == FIRST else later)):
        with tempfile.TemporaryDirectory() as temporary:
            record(pathlib.Path(temporary))
