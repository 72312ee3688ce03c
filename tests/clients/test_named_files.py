"""Commands that write or read a named file also take pipes, descriptors, links and `-`."""

import os
import socket
import subprocess

import pytest
from conftest import running
from servers import Cluster, program_of

pytestmark = pytest.mark.beyond_openbao("commands of holdfast")


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("single"), size=1)) as cluster:
        cluster.form().mount_kv()
        yield cluster


@pytest.fixture
def shell(single, tmp_path):
    """Runs a script in which `snapshot` is the command. The link `stdout` stands in for
    /dev/stdout, which a broken command would replace for the whole machine."""
    (tmp_path / "stdout").symlink_to("/proc/self/fd/1")
    environment = {
        "BAO_ADDR": single.nodes[0].address,
        "BAO_TOKEN": single.root_token,
        "HOLDFAST": program_of("holdfast"),
        "PATH": os.environ["PATH"],
    }

    def run(script, code=0, stdout=subprocess.PIPE):
        prelude = 'set -eo pipefail; snapshot() { "$HOLDFAST" operator raft snapshot "$@"; }; '
        done = subprocess.run(
            ["bash", "-c", prelude + script],
            cwd=tmp_path,
            env=environment,
            stdout=stdout,
            stderr=subprocess.PIPE,
            text=True,
            timeout=90,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return (done.stdout or "") + done.stderr

    return run


@pytest.mark.parametrize(
    "script",
    [
        "snapshot save stdout > f",
        "snapshot save - > f",
        "snapshot save - > f 2>&1",
        "snapshot save - | cat > f",
        "snapshot save /dev/fd/5 5> f",
        "{ echo first; snapshot save stdout; } > g; tail -n +2 g > f",
        "echo first > g; snapshot save /dev/fd/5 5>> g; tail -n +2 g > f",
        "mkfifo pipe; cat pipe > f & snapshot save pipe; wait; test -p pipe",
        "echo old > f; ln -s f link; snapshot save link; test -L link",
        "mkdir d; ln -s ../f d/link; snapshot save d/link; test -L d/link",
    ],
)
def test_save_writes_only_the_archive_and_replaces_no_link(shell, tmp_path, script):
    shell(script)
    assert "sound" in shell("gzip --test < f; snapshot verify f")
    assert (tmp_path / "stdout").is_symlink()


def test_save_to_a_socket(shell, tmp_path):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        shell("snapshot save stdout", stdout=theirs)
        theirs.close()
        (tmp_path / "f").write_bytes(ours.makefile("rb").read())
    assert "sound" in shell("snapshot verify f")


def test_failed_save_exits_with_1_and_keeps_the_previous_backup(shell, tmp_path):
    assert "No space left" in shell("snapshot save - > /dev/full", code=1)
    shell("BAO_TOKEN=wrong snapshot save - > f", code=1)
    assert (tmp_path / "f").read_bytes() == b""
    shell("echo old > f; ln -s f link; BAO_TOKEN=wrong snapshot save link", code=1)
    assert (tmp_path / "f").read_text() == "old\n"
    shell("echo killed > f.partial-Ab12Cd; snapshot save f")
    assert sorted(os.listdir(tmp_path)) == ["f", "link", "stdout"]


@pytest.mark.parametrize("command", ["verify", "inspect", "diff f", "restore -dry-run", "restore"])
def test_snapshots_are_read_from_pipes(shell, command):
    shell(f"snapshot save f; cat f | snapshot {command} -; snapshot {command} <(cat f)")


def test_snapshot_is_loaded_from_a_pipe(shell):
    assert "-snapshot-id=" in shell("snapshot save f; snapshot load <(cat f)")


def test_endless_input_that_is_no_snapshot_is_refused(shell):
    assert "damaged" in shell("snapshot verify /dev/zero", code=5)


def test_login_replaces_no_pipe(shell, single):
    login = 'BAO_TOKEN_PATH=/dev/fd/5 "$HOLDFAST" login -no-print "$BAO_TOKEN" 5> f; cat f'
    assert single.root_token in shell(login)


def test_server_removes_no_link_that_is_its_pid_file(fresh_cluster, tmp_path):
    node, link = fresh_cluster(size=1, formed=False).nodes[0], tmp_path / "link"
    link.symlink_to(tmp_path / "pid")
    node.config.write_text(node.config.read_text() + f'pid_file = "{link}"\n')
    node.start().stop()
    assert link.is_symlink()
