"""Runs the README's cluster commands as they are printed, as a non-root user."""

import contextlib
import os
import pathlib
import pwd
import random
import re
import shutil
import socket
import subprocess
import tempfile

import pytest
from servers import PORTS, REPOSITORY, program_of

pytestmark = pytest.mark.beyond_openbao("a command of holdfast")


def commands():
    """The section's code blocks. Only the ports are replaced."""
    readme = (REPOSITORY / "README.md").read_text()
    section = readme.split("\n## A cluster with TLS\n")[1].split("\n## ")[0]
    script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
    port = free_pair()
    return script.replace(":8200", f":{port}").replace(":8201", f":{port + 1}")


def free_pair():
    """The first of two adjacent ports: the cluster port defaults to the API port plus one."""
    for port in random.sample(range(PORTS.start - 1000, PORTS.start, 2), 100):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            socket.create_server(("127.0.0.1", port + 1)).close()
            return port
    raise AssertionError("no free ports on loopback")


def unprivileged(home):
    """Options of `subprocess` for an ordinary user who owns `home`."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam("nobody")
    os.chown(home, nobody.pw_uid, nobody.pw_gid)
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


def test_cluster_with_tls():
    # Not `tmp_path`, and a copy of the program: another user can reach neither.
    with tempfile.TemporaryDirectory() as name:
        home = pathlib.Path(name)
        (home / "bin").mkdir()
        shutil.copy(program_of("holdfast"), home / "bin" / "holdfast")
        script = "trap 'kill $(jobs -p); wait' EXIT\n" + commands()
        done = subprocess.run(
            # `timeout` signals the whole process group, including the servers.
            ["timeout", "-s", "KILL", "120", "bash", "-eu", "-o", "pipefail", "-c", script],
            env={"PATH": f"{home}/bin:/usr/bin:/bin", "HOME": name},
            cwd=home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            **unprivileged(home),
        )
        logs = "".join(log.read_text() for log in sorted(home.glob("*.log")))
        assert done.returncode == 0, done.stdout + done.stderr + logs
        assert (home / "backup.snap").stat().st_uid != 0

    _, joined, after = re.split(r"Node +Address +State +Voter\n", done.stdout)

    def members(table):
        return dict(re.findall(r"^(n\d) +\S+ +\w+ +(true|false)$", table, re.MULTILINE))

    assert sorted(members(joined)) == ["n1", "n2", "n3"]
    assert members(joined)["n3"] == "false"
    assert "\n42Peer removed" in joined
    assert sorted(members(after)) == ["n1", "n2"]
