"""Records testdata/ from the released binary. Never run it with a newer one.

    HOLDFAST_PROGRAM=<released binary> PYTHONPATH=tests/clients python tests/compat/record.py

The unseal keys and tokens that it stores protect nothing but these fixtures.
"""

import json
import pathlib
import re
import tarfile
import tempfile

from conftest import running
from released import FIXTURES, call, file_cluster, fill, help_of, probe, raft_cluster
from servers import Cluster
from waiting import await_that


def pack(cluster: Cluster, name: str, filled: dict[str, dict[str, str]]) -> None:
    cluster.stop_all()
    with tarfile.open(FIXTURES / f"{name}.tar.xz", "w:xz", preset=1) as archive:
        for node in cluster.nodes:
            archive.add(node.data, f"{node.name}/data")
    access = {"keys": cluster.keys, "root": cluster.root_token, "filled": filled}
    (FIXTURES / f"{name}.json").write_text(json.dumps(access, indent=1) + "\n")


def record_raft(cluster: Cluster) -> None:
    cluster.form(3, 2).mount_kv()
    active, root = cluster.await_active(), cluster.root_token
    filled = {"early": fill(active, root, "early")}

    def snapshots() -> list[list[pathlib.Path]]:
        return [list(node.data.rglob("*.snap")) for node in cluster.nodes]

    # "early" ends up in a snapshot, "late" only in the log.
    assert not any(snapshots())
    await_that("snapshots", lambda: call(active, root, "PUT", "kv/pad", a=1) or all(snapshots()))
    before = snapshots()
    filled["late"] = fill(active, root, "late")
    saved = active.request("GET", "sys/storage/raft/snapshot", root)
    saved.raise_for_status()
    (FIXTURES / "archive.snap").write_bytes(saved.content)
    pack(cluster, "raft", filled)
    assert snapshots() == before


def record_file(cluster: Cluster) -> None:
    node = cluster.nodes[0].start()
    cluster.initialise(3, 2)
    node.unseal(cluster.keys[:2])
    cluster.mount_kv()
    pack(cluster, "file", {"early": fill(node, cluster.root_token, "early")})


def record_routes(cluster: Cluster) -> None:
    cluster.form(1, 1).mount_kv()
    node, root = cluster.nodes[0], cluster.root_token
    call(node, root, "POST", "sys/auth/userpass", type="userpass")
    lines = []
    for path, item in call(node, root, "GET", "sys/internal/specs/openapi")["paths"].items():
        for verb in ("post", "patch", "get", "head", "delete"):
            if verb in item:
                parameters = item[verb].get("parameters", [])
                lists = any(p["name"] == "list" and p.get("required") for p in parameters)
                method = "LIST" if lists else verb.upper()
                lines.append(f"{method} {path} {probe(cluster, method, path)}\n")
    (FIXTURES / "routes.txt").write_text("".join(lines))


def flags(command: list[str]) -> str:
    text = help_of(command)
    found = re.findall(r"^ {2,6}(?:-\w, )?(--[\w-]+)( <)?", text, re.MULTILINE)
    names = [name + "=" * bool(value) for name, value in found if name != "--help"]
    if command == ["server"]:  # hidden from the help
        names += ["--dev-root-token-id=", "--dev-no-store-token", "--exit-with-parent="]
    children = re.findall(
        r"^  (\w\S*)", text.partition("Commands:")[2].split("\n\n")[0], re.MULTILINE
    )
    below = "".join(flags([*command, child]) for child in children if child != "help")
    return below or " ".join(command + names) + "\n"


if __name__ == "__main__":
    (FIXTURES / "flags.txt").write_text(flags([]))
    for make, record in (
        (raft_cluster, record_raft),
        (file_cluster, record_file),
        (lambda folder: Cluster(folder, size=1), record_routes),
    ):
        with tempfile.TemporaryDirectory() as folder, running(make(pathlib.Path(folder))) as made:
            record(made)
