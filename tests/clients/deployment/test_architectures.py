"""The packages of x86-64 and arm64 together. `make architectures` builds them and runs this file.

qemu-user runs the binary of the other architecture. It keeps this machine's memory ordering and
kernel, so it tests formats and page arithmetic, but cannot show a race that only Arm allows.
"""

import os
import platform
import random
import re
import tomllib

import pytest
from packages import run
from servers import REPOSITORY
from waiting import await_that

DEBIAN_NAMES = {"x86_64": "amd64", "aarch64": "arm64"}
HOST = platform.machine()
(FOREIGN,) = DEBIAN_NAMES.keys() - {HOST}
DIST = REPOSITORY / "target" / "dist"
MANIFEST = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())
VERSION = MANIFEST["workspace"]["package"]["version"]
# Around the sizes of a block and of each page.
SIZES = (1, 300, 4095, 4097, 16_385, 65_535, 65_537, 200_000)


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("unpacked")
    names = {it: f"holdfast-{VERSION}-linux-{it}" for it in DEBIAN_NAMES}
    for name in names.values():
        run("tar", "-xf", DIST / f"{name}.tar.gz", "-C", directory)
    return {it: directory / name / "bin/holdfast" for it, name in names.items()}


@pytest.mark.parametrize("architecture", DEBIAN_NAMES)
def test_deb_names_its_architecture_and_holds_the_binary_of_the_tarball(
    architecture, programs, tmp_path
):
    deb = DIST / f"holdfast_{VERSION}_{DEBIAN_NAMES[architecture]}.deb"
    assert f"{deb.name}: OK" in run("sha256sum", "--check", "SHA256SUMS", cwd=DIST)
    assert run("dpkg-deb", "--field", deb, "Architecture").strip() == DEBIAN_NAMES[architecture]
    run("dpkg-deb", "--extract", deb, tmp_path)
    assert (tmp_path / "usr/bin/holdfast").read_bytes() == programs[architecture].read_bytes()
    machine = {"x86_64": "X86-64", "aarch64": "AArch64"}[architecture]
    assert machine in run("readelf", "--file-header", programs[architecture])


class Secrets:
    """What the cluster has acknowledged."""

    def __init__(self, cluster):
        self.cluster, self.values, self.random = cluster, {}, random.Random(1)

    def write_through(self, node):
        for size in SIZES * 10:
            path = f"kv/{len(self.values)}"
            value = {"text": self.random.randbytes(size).hex()[:size], "é": -(2**63), "n": 1.5}
            node.request("PUT", path, self.cluster.root_token, json=value).raise_for_status()
            self.values[path] = value

    def check_on(self, node):
        read = lambda path: node.read(path, self.cluster.root_token)
        await_that(f"{node.name} to serve reads", lambda: read("kv/0") == self.values["kv/0"])
        assert [path for path, value in self.values.items() if read(path) != value] == []


@pytest.fixture(params=[(4096, "direct"), (16_384, "cached"), (65_536, "mmap")], ids=str)
def setting(request, programs):
    """The options of a cluster, and a function that gives a stopped node an architecture."""
    page_bytes, wal_io = request.param
    emulator = [f"qemu-{FOREIGN}", "-L", f"/usr/{FOREIGN}-linux-gnu", "-p", str(page_bytes)]
    shown = run(*emulator, "-E", "LD_SHOW_AUXV=1", programs[FOREIGN], "version")
    assert re.search(rf"AT_PAGESZ: +{page_bytes}\n", shown), "use QEMU 8 or older, which honours -p"

    def assign(node, architecture):
        node.launcher = [] if architecture == HOST else emulator
        node.program = programs[architecture]
        return node

    options = {"performance_multiplier": 5, "snapshot_threshold": 50, "trailing_logs": 10}
    return {"formed": False, "wal_io": f'"{wal_io}"', **options}, assign


def is_emulated(node):
    return "qemu" in os.readlink(f"/proc/{node.process.pid}/exe")


@pytest.mark.parametrize("first", [HOST, FOREIGN])
def test_data_directory_opens_on_the_other_architecture(fresh_cluster, setting, first):
    options, assign = setting
    cluster = fresh_cluster(1, **options)
    node, secrets = assign(cluster.nodes[0], first), Secrets(cluster)
    cluster.form(1, 1).mount_kv()
    for architecture in (FOREIGN if first == HOST else HOST, first):
        secrets.write_through(node)
        await_that("a snapshot", lambda: "snapshot written" in node.log.read_text())
        node.kill()
        assign(node, architecture).start().unseal(cluster.keys)
        assert is_emulated(node) == (architecture == FOREIGN)
        secrets.check_on(node)


def test_mixed_cluster_replicates_fails_over_and_restores(fresh_cluster, setting):
    options, assign = setting
    cluster = fresh_cluster(3, **options)
    for node, architecture in zip(cluster.nodes, (HOST, FOREIGN, FOREIGN), strict=True):
        assign(node, architecture)
    cluster.form(1, 1).mount_kv()
    native, secrets, root = cluster.nodes[0], Secrets(cluster), cluster.root_token
    assert cluster.await_active() is native
    secrets.write_through(cluster.nodes[1])
    saved, before = native.request("GET", "sys/storage/raft/snapshot", root), dict(secrets.values)
    saved.raise_for_status()

    native.kill()
    leader = cluster.await_active()
    assert is_emulated(leader)
    # More than the log keeps, so that the old leader needs the other architecture's snapshot.
    for _ in range(2):
        secrets.write_through(leader)
    native.start().unseal(cluster.keys)
    for node in cluster.nodes:
        secrets.check_on(node)

    later, secrets.values = max(secrets.values.keys() - before.keys()), before
    leader.request("POST", "sys/storage/raft/snapshot", root, data=saved.content).raise_for_status()
    cluster.await_everywhere(later, 404)
    for node in cluster.nodes:
        secrets.check_on(node)
        node.await_healthy()
