"""A storage path that holds another program's or storage type's data looked uninitialized."""

import base64
import json
import shutil
import subprocess

import pytest
from moved_vault import FIXTURE
from servers import Cluster, Node, program_of
from snapshots import entries
from test_ha_only import SharedNode
from test_migration import migrate, raft

pytestmark = pytest.mark.beyond_openbao("opens its own directories")

REMEDIES = {
    "openbao-raft": "snapshot restore",
    "openbao-pebbledb": "bao operator migrate",
    "vault-file": 'storage_source "file"',
    "holdfast-raft": "holdfast operator migrate",
    "holdfast-file": "holdfast operator migrate",
}


def stanza(kind, path, name="storage"):
    return f'{name} "{kind}" {{\n  path = "{path}"\n}}\n'


def initialize(node):
    """Returns the node's cluster, stopped, with one secret."""
    cluster = Cluster(node.directory, size=0)
    cluster.nodes = [node]
    try:
        node.start()
        cluster.initialise(1, 1)
        node.unseal(cluster.keys)
        cluster.mount_kv()
        node.request("PUT", "kv/a", cluster.root_token, json={"v": "1"}).raise_for_status()
        node.stop()
    finally:
        node.kill()
    return cluster


@pytest.fixture(scope="module")
def directories(tmp_path_factory):
    folder = tmp_path_factory.mktemp("foreign")
    found = {name: folder / name / "data" for name in REMEDIES}
    initialize(Node("openbao-raft", folder, "openbao", performance_multiplier=1))
    initialize(Node("holdfast-raft", folder))
    for name in ("openbao-pebbledb", "holdfast-file"):
        kind, storage = name.split("-")
        initialize(SharedNode(name, folder, stanza(storage, found[name]), elects=False, kind=kind))
    # OpenBao no longer has this type. Vault 2.0.1 writes these files, among others.
    (found["vault-file"] / "core").mkdir(parents=True)
    for name in ("_keyring", "_master", "_seal-config"):
        (found["vault-file"] / "core" / name).write_text('{"Value":"AAAAAQI="}\n')
    yield found
    shutil.rmtree(folder)


def listing(directory):
    paths = [directory, *directory.rglob("*")]
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in paths}


def refusal(*arguments):
    command = [program_of("holdfast"), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    "name, kind",
    [(name, kind) for name in REMEDIES for kind in ("raft", "file") if name != f"holdfast-{kind}"],
)
def test_every_use_is_refused_and_changes_nothing(directories, tmp_path, name, kind):
    path, other = directories[name], tmp_path / "other"
    before = listing(path)
    config = SharedNode("n1", tmp_path, stanza(kind, path), elects=False).config
    address = 'cluster_addr = "https://127.0.0.1:8201"\n'
    source = stanza(kind, path, "storage_source") + stanza("file", other, "storage_destination")
    destination = stanza("file", other, "storage_source") + stanza(
        kind, path, "storage_destination"
    )
    texts = [
        refusal("server", f"-config={config}"),
        refusal("operator", "diagnose", f"-config={config}"),
        migrate(tmp_path, destination + address, code=1),
    ]
    if (name, kind) != ("vault-file", "file"):
        texts.append(migrate(tmp_path, source, code=1))
    if kind == "raft":
        texts += [refusal("wal", "repair", path), refusal("operator", "recover", "-apply", path)]
        elections = stanza("file", other) + stanza("raft", path, "ha_storage")
        config = SharedNode("n2", tmp_path, elections, elects=False).config
        assert "give ha_storage an empty path" in refusal("server", f"-config={config}")
    for text in texts:
        assert f"{path} holds" in text and REMEDIES[name] in text, text
    assert listing(path) == before and not other.exists()


def test_raft_directory_is_refused_in_its_other_role(tmp_path):
    outside = stanza("file", tmp_path / "file")
    plain, elector = Node("plain", tmp_path), SharedNode("elector", tmp_path, outside)
    initialize(plain), initialize(elector)
    plain.config.write_text(outside + "ha_" + plain.config.read_text())
    assert "give ha_storage an empty path" in refusal("server", f"-config={plain.config}")
    elector.config.write_text(elector.config.read_text().removeprefix(outside + "ha_"))
    assert "election state" in refusal("server", f"-config={elector.config}")


@pytest.mark.parametrize("kind", ["raft", "file", "both"])
def test_own_data_beside_foreign_files_still_opens(directories, tmp_path, kind):
    outside = "" if kind == "raft" else stanza("file", tmp_path / "n1" / "data")
    node = SharedNode("n1", tmp_path, outside, kind == "both") if outside else Node("n1", tmp_path)
    cluster = initialize(node)
    for name in ("openbao-raft", "vault-file"):
        shutil.copytree(directories[name], node.data, dirs_exist_ok=True)
    try:
        node.start().unseal(cluster.keys)
        cluster.await_everywhere("kv/a", {"v": "1"})
    finally:
        cluster.remove_data()


def test_migration_within_one_directory_is_accepted(tmp_path):
    node = SharedNode("n1", tmp_path, stanza("file", tmp_path / "n1" / "data"), elects=False)
    initialize(node)
    migrate(tmp_path, stanza("file", node.data, "storage_source") + raft("destination", node))


def test_file_storage_of_vault_migrates_and_stays_unchanged(fresh_cluster, tmp_path):
    old, node = tmp_path / "old", fresh_cluster(1, formed=False).nodes[0]
    for key, value in entries(FIXTURE.read_bytes()).items():
        file = (old / key).with_name("_" + key.rsplit("/", 1)[-1])
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps({"Value": base64.b64encode(value).decode()}))
    (old / "core" / "_cut-off").touch()
    config = stanza("file", old, "storage_source") + raft("destination", node)
    (old / "core" / "_damaged").write_text('{"Value":"AAA')
    assert "core/_damaged: not an entry" in migrate(tmp_path, config, code=1)
    (old / "core" / "_damaged").unlink()
    before = listing(old)
    migrate(tmp_path, config)
    assert listing(old) == before
    vault = json.loads(FIXTURE.with_suffix(".json").read_text())
    node.start().unseal(vault["keys"])
    assert "flat/" in node.read("sys/mounts", vault["tokens"]["root"])
